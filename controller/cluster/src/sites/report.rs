//! The state of the link as one controller sees it, for `izar sites` and for metrics. It needs no quorum.

use std::time::Duration;

use izar_admin_types::sites::PartnerSiteReport;
use izar_common::clock::wall_ms;
use izar_common::id::SiteId;
use izar_state::ReplicatedState;
use izar_state::calendar::ZonedDayCache;
use izar_state::partner::leaves::SiteLeavePhase;
use izar_state::sites::feed::{CrossSiteRowId, ReplicationBacklog};
use izar_state::turns::usage::CalendarDay;

use super::contacts::PartnerConnection;
use super::{PartnerLinkShared, PartnerSiteLink};
use crate::metrics::{ControllerMetrics, MetricKind};

/// A controller that responded this recently counts as running: the idle timeout of its connection.
const PARTNER_LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);
/// Clocks that differ by more are reported.
const CLOCK_SKEW_WARNING_MS: u64 = 500;
/// Covers today and yesterday in every time zone.
const SITE_REPORT_QUOTA_LOOKBACK_MS: u64 = 2 * 86_400_000;
/// The most dangling references that are listed.
const MAX_LISTED_DANGLING_REFERENCES: usize = 100;
const NO_PARTNER_SETTING_PROBLEM: &str =
    "this controller's configuration has no [partner]; add it, or declare the other site lost";

impl PartnerSiteLink {
    /// `None` without a partner.
    pub fn report(&self) -> Option<PartnerSiteReport> {
        let mut report = self.report_without_problems()?;
        report.problems = match &self.link {
            Some(link) => link.problems(&report),
            None if report.declared_lost => Vec::new(),
            None => vec![NO_PARTNER_SETTING_PROBLEM.to_owned()],
        };
        self.raft.state().read(|state| {
            // While the link works, the partner counts these records in its backlog.
            let stranded = describe_unreturned_records(state).filter(|_| !report.connected);
            report.problems.extend(stranded);
            report.problems.extend(
                describe_unsent_texts(state)
                    .into_iter()
                    .chain(state.dangling_references())
                    .chain(describe_overdrafts(state))
                    .take(MAX_LISTED_DANGLING_REFERENCES),
            )
        });
        Some(report)
    }

    /// Whether any controller of a site responds, with or without a quorum. Only the site in the settings can.
    pub fn is_site_alive(&self, site: &SiteId) -> bool {
        let link = self.link.as_ref();
        let Some(link) = link.filter(|link| link.settings.site == *site) else {
            return false;
        };
        let last_seen = link.contacts.history().last_seen;
        self.is_connected() || last_seen.is_some_and(|at| at.elapsed() < PARTNER_LIVENESS_TIMEOUT)
    }

    /// Adds the link's metrics. They have no samples without a partner.
    pub fn register_metrics(&self, metrics: &ControllerMetrics) {
        let add = |name, kind, help, read_value: fn(&PartnerSiteReport) -> f64| {
            let partner_link = self.clone();
            metrics.register_labeled(name, help, kind, move |samples| {
                if let Some(report) = partner_link
                    .report_without_problems()
                    .filter(|report| partner_link.link.is_some() || !report.declared_lost)
                {
                    samples(&[("partner", report.site.as_str())], read_value(&report));
                }
            });
        };
        add(
            "izar_partner_connected",
            MetricKind::Gauge,
            "Whether this controller can replicate with the other site.",
            |report| report.connected.into(),
        );
        add(
            "izar_partner_lost",
            MetricKind::Gauge,
            "Whether the other site is declared lost.",
            |report| report.declared_lost.into(),
        );
        add(
            "izar_partner_catching_up",
            MetricKind::Gauge,
            "Whether this site refuses requests until it has the other site's data.",
            |report| report.catching_up.into(),
        );
        add(
            "izar_partner_lag_seconds",
            MetricKind::Gauge,
            "Upper bound on the age of changes that the other site lacks.",
            |report| report.outgoing.lag_ms as f64 / 1000.0,
        );
        add(
            "izar_partner_backlog",
            MetricKind::Gauge,
            "Rows and audit records that the other site lacks.",
            |report| (report.outgoing.rows + report.outgoing.records) as f64,
        );
        add(
            "izar_partner_pending_withdrawals",
            MetricKind::Gauge,
            "Revocations and erasures that the other site lacks.",
            |report| (report.pending_revocations.len() + report.pending_erasures) as f64,
        );
        add(
            "izar_partner_clock_ahead_seconds",
            MetricKind::Gauge,
            "How far the other site's clock is ahead of this one.",
            |report| report.clock_ahead_ms as f64 / 1000.0,
        );
        add(
            "izar_partner_conflicts_total",
            MetricKind::Counter,
            "Values that lost against a concurrent change.",
            |report| report.conflicts as f64,
        );
        add(
            "izar_partner_repairs_total",
            MetricKind::Counter,
            "Times that rows were sent again because the sites differed.",
            |report| report.repairs as f64,
        );
    }

    /// The report without its problems.
    pub fn report_without_problems(&self) -> Option<PartnerSiteReport> {
        let contacts = self.link.as_ref().map(|link| &link.contacts);
        let best = contacts.and_then(|contacts| contacts.best());
        let last = best.clone().or_else(|| contacts?.history().leader.clone());
        let age_ms = |contact: &PartnerConnection| contact.polled_at.elapsed().as_millis() as u64;

        self.raft.state().read(|state| {
            let partner = state.partner()?;
            let lives = best.as_ref().and_then(|best| best.status.lives);
            let connected = lives.is_some_and(|lives| Some(lives.reversed()) == partner.lives());
            let mut outgoing = ReplicationBacklog::of(state, self.raft.clock().now().ms());
            if !connected {
                outgoing.lag_ms = outgoing.lag_ms.max(last.as_ref().map_or(0, age_ms));
            }
            Some(PartnerSiteReport {
                site: partner.site.clone(),
                connected,
                declared_lost: state.is_partner_lost(),
                catching_up: partner.is_catching_up
                    || state
                        .own_leave()
                        .is_some_and(|leave| leave.phase == SiteLeavePhase::Returning),
                synchronous: !partner.is_behind && !state.is_partner_joining(),
                joining: state.is_partner_joining(),
                outgoing,
                incoming: last.as_ref().map(|last| ReplicationBacklog {
                    lag_ms: last.status.backlog.lag_ms.saturating_add(age_ms(last)),
                    ..last.status.backlog
                }),
                pending_revocations: state.pending_revocations().cloned().collect(),
                pending_erasures: state.unacknowledged_erasures(),
                conflicts: partner.conflicts,
                repairs: partner.repairs,
                clock_ahead_ms: best.as_ref().map_or(0, |best| best.ahead_ms),
                problems: Vec::new(),
            })
        })
    }
}

impl PartnerLinkShared {
    fn problems(&self, report: &PartnerSiteReport) -> Vec<String> {
        let mut problems = self.contacts.problems();
        let own_version = env!("CARGO_PKG_VERSION");
        problems.extend(self.unconfirmed_lives());
        problems.extend(self.own_life_problem());
        if !report.catching_up
            && self
                .raft
                .state()
                .read(ReplicatedState::may_lack_partner_keys)
        {
            problems.push(format!(
                "this site began empty and has not met site {}, so it answers unknown keys with 503",
                report.site
            ));
        }
        let contacts = self.contacts.by_node();
        if !contacts.is_empty() && self.contacts.best().is_none() {
            problems.push(format!("site {} answers, but has no quorum", report.site));
        }
        for (
            node,
            PartnerConnection {
                status, ahead_ms, ..
            },
        ) in contacts
        {
            if ahead_ms.unsigned_abs() > CLOCK_SKEW_WARNING_MS {
                problems.push(format!("controller {node}: its clock differs by {ahead_ms:+} ms; check NTP at both sites"));
            }
            if status.version != own_version {
                problems.push(format!(
                    "controller {node}: it runs version {}, and this one {own_version}; finish the upgrade",
                    status.version
                ));
            }
        }
        problems
    }
}

/// A day that is over in every time zone.
pub(super) fn recent_day() -> CalendarDay {
    day_over_at(wall_ms())
}

fn day_over_at(ms: u64) -> CalendarDay {
    let earlier_ms = ms.saturating_sub(SITE_REPORT_QUOTA_LOOKBACK_MS);
    ZonedDayCache::default().today("UTC", earlier_ms).day
}

fn describe_unreturned_records(state: &ReplicatedState) -> Option<String> {
    let partner = state.partner()?;
    let count = state.awaited_record_count();
    (count > 0).then(|| {
        format!(
            "{count} audit records of earlier lives have not arrived from site {}; keep its disks and backups",
            partner.site
        )
    })
}

fn describe_unsent_texts(state: &ReplicatedState) -> Option<String> {
    let (count, CrossSiteRowId::Text(project, context, _)) = state.unread_texts()? else {
        return None;
    };
    Some(format!(
        "the leader could not read {count} stored texts, such as one of {context} in project {project}; repair or restore the tenant's storage, or delete the conversations"
    ))
}

/// Describes the quotas that were overdrawn in the last days, or during an outage that has ended in them. A site that
/// returns after weeks brings what it spent on the day it failed.
fn describe_overdrafts(state: &ReplicatedState) -> Vec<String> {
    let now_ms = wall_ms();
    let is_recent = |ms: u64| ms.saturating_add(SITE_REPORT_QUOTA_LOOKBACK_MS) >= now_ms;
    let had_outage = state
        .losses()
        .any(|loss| loss.until_ms.is_none_or(is_recent));
    let just_ended = state
        .losses()
        .filter(|loss| loss.until_ms.is_some_and(is_recent));
    let since_ms = just_ended.map(|loss| loss.from_ms).fold(now_ms, u64::min);
    let describe = |overdraft| {
        format!(
            "{overdraft}; unless the quota was lowered, a site had spent a part that the other could not know of \
             when it took over. See: izar usage"
        )
    };
    let overdrafts = state.quota_overdrafts(day_over_at(since_ms));
    overdrafts
        .into_iter()
        .filter(|overdraft| had_outage || overdraft.has_ended_life)
        .map(describe)
        .collect()
}
