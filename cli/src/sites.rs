//! `izar sites`: the link between two sites, and what operators and auditors do with it.

mod audit;
mod drill;
mod standing;
mod survival;

use anyhow::ensure;
use clap::{Args, Subcommand};
use izar_admin_types::ControllerStatus;
use izar_admin_types::site_standing::PartnerStanding;
use izar_admin_types::sites::{
    PartnerSiteReport, ReplicationBacklog, SiteDigestComparison, SitesOverview,
};
use izar_client::admin::percent_encode;
use izar_common::id::SiteId;
use serde_json::{Value, json};

use crate::{GlobalArgs, show};
pub use standing::require_revoked_everywhere;

#[derive(Debug, Args)]
pub struct SitesArgs {
    #[command(subcommand)]
    command: Option<SitesCommand>,
}

#[derive(Debug, Subcommand)]
enum SitesCommand {
    /// Compare the data of both sites now; fails if it differs
    Compare,
    /// Verify the audit trails of both sites as stored here, and list conflicts; needs the audit role
    Audit(audit::SitesAuditArgs),
    /// Declare that the other site is switched off, so that nothing waits for it any more
    DeclareLost {
        /// Name of the other site
        site: SiteId,
    },
    /// Prepare this site for a planned stop: finish its answers, and hand its work to the other site
    Leave(standing::SiteLeaveArgs),
    /// End the other site for good, after it was switched off
    Retire(standing::SiteRetireArgs),
    /// Replicate with another life of the other site: confirm a new one, or take back a displaced one
    Adopt {
        /// The life, as `izar sites` shows it
        life: String,
    },
    /// Accept that a site lacks something to carry on alone: for the alert, for leaving and for /readyz
    Accept(survival::AcceptLackArgs),
    /// Disconnect or stop the other site of a dev or staging cluster, and report recovery and loss
    Drill(Box<drill::SiteDrillArgs>),
}

pub async fn run(args: SitesArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    match args.command {
        None => show::print(
            globals.json,
            &admin.get("/v1/sites").await?,
            format_overview,
        ),
        Some(SitesCommand::Compare) => {
            let comparison: SiteDigestComparison = admin.get("/v1/sites/comparison").await?;
            show::print(
                globals.json,
                &comparison,
                |SiteDigestComparison {
                     differing,
                     unsettled,
                 }| {
                    format!(
                        "buckets that differ: {differing}; not compared because changes are under way: {unsettled}\n"
                    )
                },
            )?;
            ensure!(
                comparison.differing == 0,
                "the sites differ; a lasting difference is repaired within minutes"
            );
            Ok(())
        }
        Some(SitesCommand::Audit(options)) => audit::run(options, globals).await,
        Some(SitesCommand::DeclareLost { site }) => standing::declare_lost(site, globals).await,
        Some(SitesCommand::Leave(options)) => standing::leave(options, globals).await,
        Some(SitesCommand::Retire(options)) => standing::retire(options, globals).await,
        Some(SitesCommand::Adopt { life }) => {
            let path = format!("/v1/sites/adopt/{}", percent_encode(&life));
            let adopted: Value = admin.post(&path, &json!({})).await?;
            show::print(globals.json, &adopted, |_| {
                format!(
                    "this site now replicates with life {life}; stop every other cluster that runs as the other site\n"
                )
            })
        }
        Some(SitesCommand::Accept(options)) => survival::accept(options, globals).await,
        Some(SitesCommand::Drill(options)) => drill::run(*options, globals).await,
    }
}

fn format_overview(
    SitesOverview {
        site,
        partner,
        partner_status,
        standing,
        alone,
        accepted_lacks,
    }: &SitesOverview,
) -> String {
    let contact = partner
        .as_ref()
        .map(|report| (&report.site, report.connected));
    let standing_lines = standing::describe(site, contact, standing);
    let Some(report) = partner else {
        let alone = format!("site {site} has no partner; docs/sites.md explains how to add one");
        return [vec![alone], standing_lines].concat().join("\n") + "\n";
    };
    let partner_site = &report.site;
    let link = match (report.connected, report.declared_lost) {
        (true, _) => "connected",
        (false, true) if standing.standing == Some(PartnerStanding::Away) => "away",
        (false, true) => "declared lost",
        (false, false) => "disconnected",
    };
    let direction = |from, to, backlog: Option<ReplicationBacklog>| {
        // Without a link, the other site may have any number of changes.
        let counts = backlog.filter(|_| report.connected || from == site);
        vec![
            format!("{from} -> {to}"),
            link.to_owned(),
            show::or_dash(counts.map(|backlog| backlog.rows)),
            show::or_dash(counts.map(|backlog| backlog.records)),
            show::or_dash(backlog.map(|backlog| show::duration(backlog.lag_ms))),
        ]
    };
    let directions = [
        direction(site, partner_site, Some(report.outgoing)),
        direction(partner_site, site, report.incoming),
    ];

    let mut lines = vec![show::table(
        &["DIRECTION", "LINK", "ROWS", "RECORDS", "LAG AT MOST"],
        &directions,
    )];
    lines.extend(standing_lines);
    if standing.is_retired {
        // The other lines would advise how to serve again.
        return lines.join("\n") + "\n";
    }
    lines.extend(detail_lines(report));
    lines.extend(
        partner_status
            .iter()
            .map(|status| format!("at {partner_site}: {}", describe_fleet(status))),
    );
    lines.extend(
        report
            .problems
            .iter()
            .map(|problem| format!("problem: {problem}")),
    );
    lines.extend(survival::describe(alone, accepted_lacks));
    lines.join("\n") + "\n"
}

fn detail_lines(report: &PartnerSiteReport) -> Vec<String> {
    let PartnerSiteReport {
        site,
        pending_erasures,
        conflicts,
        repairs,
        ..
    } = report;
    let keys: Vec<_> = report
        .pending_revocations
        .iter()
        .map(|key| key.as_str())
        .collect();
    let keys = if keys.is_empty() {
        "0".to_owned()
    } else {
        keys.join(", ")
    };
    let mut lines = vec![
        format!("revocations pending at {site}: {keys}"),
        format!("erasures pending at {site}: {pending_erasures}"),
        format!("conflicts: {conflicts}; repairs: {repairs}"),
    ];
    if report.catching_up {
        lines.push(format!("this site refuses requests until it has the data from {site}; if that site is gone for good: izar sites declare-lost {site}"));
    }
    if report.joining && !report.declared_lost {
        lines.push(format!(
            "nothing waits for {site} until it has joined and caught up; strict projects are answered, and recorded as unacknowledged"
        ));
    } else if !report.synchronous && !report.declared_lost {
        lines.push(format!(
            "turns do not wait for {site} until it has caught up; strict projects get 503"
        ));
    }
    lines
}

fn describe_fleet(status: &ControllerStatus) -> String {
    let connected = status.agents.iter().filter(|agent| agent.connected).count();
    let agents = format!("{connected} of {} agents connected", status.agents.len());
    let deployments = status.deployments.iter().map(|d| {
        let note = show::outdated_note(d.serving_outdated);
        format!(
            "; {}: {} of {} replicas ready{note}",
            d.name,
            d.serving(),
            d.wanted
        )
    });
    agents + &deployments.collect::<String>()
}
