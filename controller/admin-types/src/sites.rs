//! The two sites, and pages of their audit trails.

use std::collections::BTreeMap;

use izar_common::id::{ApiKeyId, SiteId};
use izar_state::audit;
pub use izar_state::sites::feed::ReplicationBacklog;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The longest drill, in seconds.
pub const MAX_DRILL_DURATION_S: u64 = 60;

/// `GET /v1/sites`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SitesOverview {
    pub site: SiteId,
    pub partner: Option<PartnerSiteReport>,
    /// The status of one of the partner's controllers, with its agents and deployments.
    pub partner_status: Option<crate::ControllerStatus>,
    #[serde(flatten)]
    pub standing: crate::site_standing::SiteStandingReport,
    /// Whether each site could carry on alone, this one first. Empty without a partner.
    #[serde(default)]
    pub alone: Vec<crate::survival::SurvivalVerdict>,
    /// The names of all accepted lacks, also of those that are over.
    #[serde(default)]
    pub accepted_lacks: Vec<String>,
}

/// This site's view of its partner.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PartnerSiteReport {
    pub site: SiteId,
    /// A controller with a quorum answers, and the two sites have recognized each other.
    pub connected: bool,
    pub declared_lost: bool,
    /// This site refuses requests until it has all the partner's rows.
    pub catching_up: bool,
    /// Turns wait for the partner if their project asks for that.
    pub synchronous: bool,
    /// The partner has never caught up with this site, so no turn waits for it, not even a strict one.
    #[serde(default)]
    pub joining: bool,
    /// What the partner lacks.
    pub outgoing: ReplicationBacklog,
    /// What this site lacks; `None` without any contact since this controller started.
    pub incoming: Option<ReplicationBacklog>,
    pub pending_revocations: Vec<ApiKeyId>,
    pub pending_erasures: usize,
    pub conflicts: u64,
    pub repairs: u64,
    /// How far the partner's clock is ahead; negative if it is behind.
    pub clock_ahead_ms: i64,
    pub problems: Vec<String>,
}

/// The result of comparing digests, in buckets.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct SiteDigestComparison {
    pub differing: usize,
    /// Not compared, because rows are in flight.
    pub unsettled: usize,
}

/// `GET /v1/sites/audit`: the audit records in one segment, with their checksums verified.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SiteAuditSegmentPage {
    pub runs: Vec<AuditRecordRun>,
    /// The value of `from` for the next page, if there is one.
    pub next: Option<u64>,
    /// By life, the ranges of records that were not copied because they have expired, or are in another life's trail.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub omitted: BTreeMap<String, Vec<(u64, u64)>>,
    /// The records that the other site has announced, and that have not arrived.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<crate::audit::MissingAuditRecords>,
}

/// Consecutive records of one trail.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditRecordRun {
    /// The life that wrote them, if they are copies; `None` for this site's own.
    pub life: Option<String>,
    /// One line of JSON for each, exactly as it was written.
    pub lines: String,
}

impl SiteAuditSegmentPage {
    pub fn push(
        &mut self,
        life: Option<String>,
        frame: audit::AuditRecordFrame<'_>,
    ) -> anyhow::Result<()> {
        let lines = format!("{}\n", std::str::from_utf8(frame.payload())?);
        match self.runs.iter_mut().find(|run| run.life == life) {
            Some(run) => run.lines += &lines,
            None => self.runs.push(AuditRecordRun { life, lines }),
        }
        Ok(())
    }
}
