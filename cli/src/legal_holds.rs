//! `izar audit hold`, `holds` and `release`: legal holds, which keep audit records from expiring.

use anyhow::ensure;
use clap::Args;
use izar_admin_types::audit::{LegalHold, LegalHoldList};
use izar_common::id::LegalHoldId;
use serde_json::{Value, json};

use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;
use crate::{GlobalArgs, period, show};

#[derive(Debug, Args)]
pub struct PlaceHoldArgs {
    /// Name of the legal hold; give each case its own
    name: LegalHoldId,
    /// Why, such as the number of a case
    #[arg(long)]
    reason: String,
    /// Let older records expire: a date or a time [default: keep all]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    #[command(flatten)]
    consent: ConsentArgs,
}

#[derive(Debug, Args)]
pub struct ReleaseHoldArgs {
    /// Name of the legal hold
    name: LegalHoldId,
    #[command(flatten)]
    consent: ConsentArgs,
}

pub async fn place(args: PlaceHoldArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let name = args.name.as_str();
    // The controller refuses a time that cannot be read.
    let since_ms = args.since.as_deref().and_then(period::parse_time_ms);
    ensure!(
        !since_ms.is_some_and(period::is_in_future),
        "--since is in the future, so the hold would keep no existing record"
    );
    let wanted = LegalHold {
        name: args.name.clone(),
        reason: args.reason,
        since_ms: since_ms.unwrap_or(0),
    };

    let mut body = json!({"reason": wanted.reason, "since": args.since});
    let holds_before = ResourceKind::LEGAL_HOLD.read(&admin).await?;
    if let Some(old) = holds_before.parse::<LegalHold>(name)?
        && !wanted.extends(&old)
    {
        let effect = format!(
            "replaces {}; another case needs a name of its own",
            describe(&old)
        );
        args.consent
            .require(Loss::new(effect), globals.json)
            .await?;
        body["replace"] = true.into();
    }
    let hold: LegalHold = admin.put(&format!("/v1/audit/holds/{name}"), &body).await?;
    holds_before.warn_if_similar(name);
    show::print(globals.json, &hold, |hold| {
        holds_before.describe_outcome(name, hold) + &format_holds(std::slice::from_ref(hold))
    })
}

pub async fn list(globals: &GlobalArgs) -> anyhow::Result<()> {
    let all: LegalHoldList = globals.get_listing("/v1/audit/holds").await?;
    show::print(globals.json, &all, |all| format_holds(&all.holds))
}

pub async fn release(args: ReleaseHoldArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let name = args.name.as_str();
    let holds = ResourceKind::LEGAL_HOLD.read(&admin).await?;
    if let Some(hold) = holds.parse::<LegalHold>(name)? {
        let loss = Loss::new(format!("ends {}", describe(&hold)));
        args.consent.require(loss, globals.json).await?;
    }
    let released: Value = admin.delete(&format!("/v1/audit/holds/{name}")).await?;
    show::print(globals.json, &released, |_| format!("released {name}\n"))
}

fn describe(hold: &LegalHold) -> String {
    let kept = match hold.since_ms {
        0 => "all records".to_owned(),
        ms => format!("the records since {} UTC", show::time(ms)),
    };
    format!(
        "legal hold {} ({}), which keeps {kept}",
        hold.name, hold.reason
    )
}

fn format_holds(holds: &[LegalHold]) -> String {
    let row = |hold: &LegalHold| {
        let since = (hold.since_ms > 0).then(|| show::time(hold.since_ms));
        vec![
            hold.name.to_string(),
            show::or_dash(since),
            hold.reason.clone(),
        ]
    };
    show::table(
        &["HOLD", "SINCE (UTC)", "REASON"],
        &holds.iter().map(row).collect::<Vec<_>>(),
    )
}
