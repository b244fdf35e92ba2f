//! `izar sites leave`, `declare-lost` and `retire`, and the lines of `izar sites` that say where the sites stand.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use izar_admin_types::site_standing::{
    DeclareSiteLostResponse, MAX_LEAVE_GRACE_S, PartnerStanding, RecoveryPoint, RetireSiteResponse,
    SiteLeavePhase, SiteLeaveProgress, SiteLeaveStatus, SiteStandingReport,
};
use izar_admin_types::sites::SitesOverview;
use izar_admin_types::survival::SurvivalAnswer;
use izar_client::admin::AdminClient;
use izar_common::id::SiteId;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::consent::{ConsentArgs, Loss};
use crate::{GlobalArgs, show};

const LEAVE_ROUTE: &str = "/v1/sites/leave";
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two lines of progress within a phase.
const LEAVE_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the controller may fail to answer, as it does during an election.
const LEAVE_POLL_FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
/// Asking the other site whether it could carry on alone includes its KMS, guards and providers.
const LEAVE_BEGIN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub struct SiteLeaveArgs {
    /// Seconds for which new requests are still answered after /readyz begins to fail, at most 3600 [default: 5]
    #[arg(long, value_name = "SECONDS", conflicts_with = "cancel", value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_LEAVE_GRACE_S)))]
    grace_s: Option<u32>,
    /// Take this site back into service without restarting it
    #[arg(long)]
    cancel: bool,
}

#[derive(Debug, Args)]
pub struct SiteRetireArgs {
    /// Name of the other site
    site: SiteId,
    #[command(flatten)]
    consent: ConsentArgs,
}

pub async fn leave(args: SiteLeaveArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    if args.cancel {
        let begun = admin.delete(LEAVE_ROUTE).await?;
        let is_back = |progress: &SiteLeaveProgress| progress.phase != SiteLeavePhase::Returning;
        let status = follow(&admin, begun, is_back).await?;
        ensure!(status.leave.is_none(), "another leave has begun meanwhile");
        if let Some(partner) = &status.partner
            && !status.is_partner_reachable
        {
            eprintln!(
                "warning: site {partner} is unreachable, and keeps any quotas that it took over; \
                 if it is off, run: izar sites declare-lost {partner}"
            );
        }
        return show::print(globals.json, &status, |status| {
            format!("site {} is in service\n", status.site)
        });
    }

    let request = json!({"grace_s": args.grace_s});
    let begun: SiteLeaveStatus = admin
        .post_with_timeout(LEAVE_ROUTE, &request, LEAVE_BEGIN_TIMEOUT)
        .await?;
    for deployment in &begun.deployments_only_here {
        eprintln!(
            "warning: deployment {deployment} runs only at site {}, so its requests fail until the site returns; \
             to avoid that, deploy it with --all-sites, or run: izar sites leave --cancel",
            begun.site
        );
    }
    let has_ended = |progress: &SiteLeaveProgress| {
        progress.can_stop || progress.phase == SiteLeavePhase::Returning
    };
    let status = follow(&admin, begun, has_ended).await?;
    let site = &status.site;
    if !status.leave.as_ref().is_some_and(|leave| leave.can_stop) {
        bail!(
            "site {site} has not left, so do not stop it: the leave was cancelled, most controllers were restarted, \
             or the other site became unreachable; see: izar sites"
        );
    }
    let partner = show::or_dash(status.partner.as_ref());
    ensure!(status.is_partner_reachable, describe_outage(site, &partner));
    check_partner_serves(&admin, site).await?;
    show::print(globals.json, &status, |_| {
        format!(
            "site {site} has left, and {partner} has taken over its quotas and batches: you can stop it now\n\
             it returns when its controllers are started again, or with: izar sites leave --cancel\n"
        )
    })
}

pub async fn declare_lost(site: SiteId, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = format!("/v1/sites/{site}/lost");
    let lost: DeclareSiteLostResponse = globals.admin().post(&path, &json!({})).await?;
    show::print(globals.json, &lost, |lost| {
        format!(
            "site {site} is declared lost: nothing waits for it, and this site takes over what is left of its quotas\n{}\n",
            describe_recovery_point(&site, lost.recovery_point)
        )
    })
}

pub async fn retire(args: SiteRetireArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let site = args.site;
    let effect = format!(
        "retires site {site}: it can never return, not even from a backup, and what only it has stored is lost"
    );
    args.consent
        .require(Loss::new(effect), globals.json)
        .await?;
    let path = format!("/v1/sites/{site}/retire");
    let retired: RetireSiteResponse = globals.admin().post(&path, &json!({})).await?;
    show::print(globals.json, &retired, |retired| {
        format!(
            "site {site} is retired: nothing waits for it, and it cannot return\n{}\n\
             destroy its disks, its object store and its backups now, because erasures no longer reach them\n",
            describe_recovery_point(&site, retired.recovery_point)
        )
    })
}

/// Fails if a revocation is pending at the other site, unless that site is declared to be switched off.
pub async fn require_revoked_everywhere(
    pending_at: Option<&SiteId>,
    admin: &AdminClient,
) -> anyhow::Result<()> {
    let Some(site) = pending_at else {
        return Ok(());
    };
    let overview: anyhow::Result<SitesOverview> = admin.get("/v1/sites").await;
    ensure!(
        overview.is_ok_and(|sites| sites.standing.standing == Some(PartnerStanding::Lost)),
        "site {site} has not confirmed the revocation, so what you revoked may still work there until it does; see: izar sites"
    );
    Ok(())
}

/// The lines for `izar sites`. `partner` is the other site, and whether it is connected.
pub fn describe(
    site: &SiteId,
    partner: Option<(&SiteId, bool)>,
    report: &SiteStandingReport,
) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(((partner, is_connected), standing)) = partner.zip(report.standing) {
        let since = show::or_dash(report.absent_since_ms.map(utc));
        let detail = match (standing, report.partner_leave) {
            (PartnerStanding::Lost, _) => format!(", declared at {since}"),
            (_, Some(SiteLeavePhase::Returning)) => ", and returning".to_owned(),
            (PartnerStanding::Away, _) => format!(" for a planned stop since {since}"),
            (_, Some(_)) => ", and leaving".to_owned(),
            _ => String::new(),
        };
        lines.push(format!("standing of {partner}: {standing}{detail}"));
        if !is_connected && standing != PartnerStanding::Expected {
            lines.push(describe_recovery_point(partner, report.recovery_point));
        }
    }
    for retired in &report.retired_sites {
        let at = utc(retired.at_ms);
        lines.push(format!("site {} was retired at {at}", retired.site));
    }
    if let (Some(PartnerStanding::Retired), Some(latest)) =
        (report.standing, report.retired_sites.last())
    {
        lines.push(describe_recovery_point(&latest.site, report.recovery_point));
    }
    if report.retired_site_answers {
        lines.push("problem: the retired site still runs, and is refused; switch it off, and destroy its disks".to_owned());
    }
    if let Some(progress) = &report.leave {
        lines.push(match partner {
            Some((partner, false)) if progress.can_stop => {
                format!("problem: {}", describe_outage(site, partner.as_str()))
            }
            _ => describe_progress(site, progress),
        });
    }
    if report.is_retired {
        lines.push(format!(
            "this site, {site}, has been retired, and refuses requests; switch it off, and destroy its disks"
        ));
    }
    lines
}

/// Shows the progress of a leave until it is over, or `has_ended`.
async fn follow(
    admin: &AdminClient,
    mut status: SiteLeaveStatus,
    has_ended: impl Fn(&SiteLeaveProgress) -> bool,
) -> anyhow::Result<SiteLeaveStatus> {
    let mut shown: Option<(SiteLeavePhase, String, Instant)> = None;
    let mut answered_at = Instant::now();
    while let Some(progress) = status.leave.as_ref().filter(|leave| !has_ended(leave)) {
        let line = describe_progress(&status.site, progress);
        let is_news = shown.as_ref().is_none_or(|(phase, shown_line, at)| {
            *phase != progress.phase
                || (*shown_line != line && at.elapsed() >= LEAVE_PROGRESS_INTERVAL)
        });
        if is_news {
            eprintln!("{line}");
            shown = Some((progress.phase, line, Instant::now()));
        }

        sleep(LEAVE_POLL_INTERVAL).await;
        match admin.get(LEAVE_ROUTE).await {
            Ok(current) => {
                status = current;
                answered_at = Instant::now();
            }
            Err(_) if answered_at.elapsed() < LEAVE_POLL_FAILURE_TIMEOUT => {}
            Err(error) => {
                return Err(error)
                    .context("cannot follow the leave; repeat this command on any controller");
            }
        }
    }
    Ok(status)
}

/// The other site was checked when the leave began, which may be an hour ago.
async fn check_partner_serves(admin: &AdminClient, site: &SiteId) -> anyhow::Result<()> {
    let SitesOverview { alone, .. } = admin.get("/v1/sites").await?;
    let failed = alone
        .iter()
        .find(|verdict| verdict.site != *site && verdict.answer == SurvivalAnswer::No);
    if let Some(objection) = failed.and_then(|verdict| verdict.objection()) {
        bail!(
            "site {site} has left, but do not stop it: {objection}; or serve again with: izar sites leave --cancel"
        );
    }
    Ok(())
}

/// For a site that has left, and then lost contact with the one that took over.
fn describe_outage(site: &SiteId, partner: &str) -> String {
    format!(
        "site {site} has left, but {partner} is unreachable, so no site may be serving; \
         check {partner}, or serve again with: izar sites leave --cancel"
    )
}

fn describe_progress(site: &SiteId, progress: &SiteLeaveProgress) -> String {
    let doing = match progress.phase {
        SiteLeavePhase::Announced => "is leaving: it tells the other site".to_owned(),
        SiteLeavePhase::Draining => format!(
            "is leaving: /readyz fails, so that clients move; it answers new requests for another {} s",
            progress.grace_left_s.unwrap_or_default()
        ),
        SiteLeavePhase::Closed => format!(
            "is leaving: it refuses new requests, and {}",
            describe_remaining_work(progress)
        ),
        SiteLeavePhase::Away if progress.can_stop => {
            "has left, and can be stopped; to serve again instead: izar sites leave --cancel"
                .to_owned()
        }
        SiteLeavePhase::Away => "is leaving: it hands over its quotas and batches".to_owned(),
        SiteLeavePhase::Returning | SiteLeavePhase::Over => {
            "is returning: it refuses requests until it has what it missed".to_owned()
        }
    };
    format!("site {site} {doing}")
}

fn describe_remaining_work(progress: &SiteLeaveProgress) -> String {
    let SiteLeaveProgress {
        running_answers,
        background_requests,
        unsent,
        unreadable_texts,
        ..
    } = progress;
    let busy: Vec<_> = progress
        .busy_controllers
        .iter()
        .map(|node| node.as_str())
        .collect();
    if running_answers + background_requests > 0 {
        format!(
            "waits for running answers ({running_answers}) and background requests ({background_requests})"
        )
    } else if !busy.is_empty() {
        format!(
            "waits for other requests and batches at {}",
            busy.join(", ")
        )
    } else if *unreadable_texts > 0 {
        format!("cannot read {unreadable_texts} texts that it has to send; see: izar sites")
    } else {
        format!(
            "sends what is left (rows: {}; records: {})",
            unsent.rows, unsent.records
        )
    }
}

fn describe_recovery_point(site: &SiteId, point: RecoveryPoint) -> String {
    let guarantee = match point.complete_ms {
        Some(ms) => format!("all that {site} had stored by {} is here", utc(ms)),
        None => "unknown".to_owned(),
    };
    let arrival = point.last_data_ms.map_or_else(String::new, |ms| {
        format!("; its last data was received at {}", utc(ms))
    });
    format!("recovery point: {guarantee}{arrival}")
}

fn utc(ms: u64) -> String {
    format!("{} UTC", show::time(ms))
}
