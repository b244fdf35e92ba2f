//! `izar alerts`: what is wrong, silences, and a test of the receivers.

use anyhow::ensure;
use clap::Subcommand;
use izar_admin_types::alerts::{
    AlertId, AlertListing, AlertReceiverTestResult, AlertRuleView, AlertSilence, AlertThreshold,
    AlertView,
};
use izar_common::clock::wall_ms;
use serde_json::json;

use crate::{GlobalArgs, names, printable, show};

/// The columns of [`alert_row`].
pub const ALERT_TABLE_HEADERS: [&str; 6] =
    ["ALERT", "SUBJECT", "STATUS", "SEVERITY", "FOR", "DETAIL"];

#[derive(Debug, Subcommand)]
pub enum AlertsCommand {
    /// List alerts and silences
    List,
    /// List the rules that are enabled
    Rules,
    /// Stop the notifications of a rule at this site for some time
    Silence {
        #[command(flatten)]
        target: AlertSilenceTargetArgs,
        /// How long, such as 30m, 2h or 7d; at most 30 days
        #[arg(long = "for", value_name = "TIME", default_value = "2h", value_parser = crate::duration::parse_seconds)]
        seconds: u32,
        /// Why, for your colleagues and the audit trail
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// End a silence early
    Unsilence(AlertSilenceTargetArgs),
    /// Send a test notification from this controller to every receiver
    Test,
}

#[derive(Debug, clap::Args)]
pub struct AlertSilenceTargetArgs {
    /// The rule, such as IzarGpuBusy
    rule: String,
    /// One subject, as shown by `izar alerts list` [default: all]
    subject: Option<String>,
}

pub async fn run(command: AlertsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let json = globals.json;
    match command {
        AlertsCommand::List => show::print(json, &admin.get("/v1/alerts").await?, format_listing),
        AlertsCommand::Rules => {
            let all: Vec<AlertRuleView> = admin.get("/v1/alerts/rules").await?;
            show::print(json, &all, |all| format_rules(all))
        }
        AlertsCommand::Silence {
            target,
            seconds,
            reason,
        } => {
            let body = json!({
                "rule": target.rule, "subject": target.subject.unwrap_or_default(),
                "seconds": seconds, "reason": reason,
            });
            let silence: AlertSilence = admin.post("/v1/alerts/silence", &body).await?;
            if let Ok(listing) = admin.get("/v1/alerts").await {
                warn_if_unmatched(&silence.name, &listing);
            }
            show::print(json, &silence, |silence| {
                let until = show::time(silence.until_ms);
                format!(
                    "{} is silenced until {until} UTC\n",
                    format_alert_id(&silence.name)
                )
            })
        }
        AlertsCommand::Unsilence(AlertSilenceTargetArgs { rule, subject }) => {
            let body = json!({ "rule": rule, "subject": subject.unwrap_or_default() });
            let name: AlertId = admin.post("/v1/alerts/unsilence", &body).await?;
            show::print(json, &name, |name| {
                format!("the silence of {} has ended\n", format_alert_id(name))
            })
        }
        AlertsCommand::Test => {
            let all: Vec<AlertReceiverTestResult> =
                admin.post("/v1/alerts/test", &json!({})).await?;
            let row = |result: &AlertReceiverTestResult| {
                vec![
                    result.receiver.clone(),
                    result.error.clone().unwrap_or("sent".into()),
                ]
            };
            let rows: Vec<_> = all.iter().map(row).collect();
            show::print(json, &all, |_| show::table(&["RECEIVER", "RESULT"], &rows))?;
            let failed = all.iter().filter(|result| result.error.is_some()).count();
            ensure!(failed == 0, "{failed} of {} receivers failed", all.len());
            Ok(())
        }
    }
}

/// A silence may come before its alert, but a mistyped subject silences nothing.
fn warn_if_unmatched(alert_id: &AlertId, listing: &AlertListing) {
    let alerts = listing
        .alerts
        .iter()
        .filter(|alert| alert.name.rule == alert_id.rule);
    let hint = names::did_you_mean(
        &alert_id.subject,
        alerts.map(|alert| alert.name.subject.as_str()),
    );
    if !hint.is_empty() {
        eprintln!(
            "warning: no alert has this subject now{}",
            printable::line(&hint)
        );
    }
}

pub fn alert_row(alert: &AlertView, now_ms: u64) -> Vec<String> {
    vec![
        alert.name.rule.clone(),
        alert.name.subject.clone(),
        alert.status.as_str().to_owned(),
        alert.severity.as_str().to_owned(),
        show::duration(now_ms.saturating_sub(alert.since_ms)),
        alert.detail.clone(),
    ]
}

fn format_listing(listing: &AlertListing) -> String {
    let rows: Vec<_> = listing
        .alerts
        .iter()
        .map(|alert| alert_row(alert, wall_ms()))
        .collect();
    let mut text = if rows.is_empty() {
        "There are no alerts.\n".to_owned()
    } else {
        show::table(&ALERT_TABLE_HEADERS, &rows)
    };
    if !listing.silences.is_empty() {
        let row = |silence: &AlertSilence| {
            vec![
                format_alert_id(&silence.name),
                show::time(silence.until_ms),
                silence.author.clone(),
                silence.reason.clone(),
            ]
        };
        let rows: Vec<_> = listing.silences.iter().map(row).collect();
        text += &format!(
            "\n{}",
            show::table(&["SILENCE", "UNTIL (UTC)", "BY", "REASON"], &rows)
        );
    }
    if listing.receivers.is_empty() {
        text += "\nNobody is notified, because no receiver is configured; see docs/alerts.md.\n";
    }
    for problem in &listing.problems {
        text += &format!("\nproblem: {problem}\n");
    }
    text
}

fn format_rules(rules: &[AlertRuleView]) -> String {
    let row = |rule: &AlertRuleView| {
        vec![
            rule.name.clone(),
            rule.severity.as_str().to_owned(),
            match rule.threshold {
                AlertThreshold::None => "-".to_owned(),
                AlertThreshold::Seconds(seconds) => format!("{seconds} s"),
                AlertThreshold::Ratio(ratio) => ratio.to_string(),
            },
            format!("{} s", rule.for_s),
            rule.title[0].clone(),
        ]
    };
    let rows: Vec<_> = rules.iter().map(row).collect();
    show::table(&["RULE", "SEVERITY", "THRESHOLD", "FOR", "MEANING"], &rows)
}

fn format_alert_id(alert_id: &AlertId) -> String {
    format!("{} {}", alert_id.rule, alert_id.subject)
        .trim_end()
        .to_owned()
}
