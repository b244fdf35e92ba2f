//! Where the sites stand: planned stops, losses and retirements.

use izar_common::id::{DeploymentId, NodeId, SiteId};
pub use izar_state::partner::leaves::SiteLeavePhase;
pub use izar_state::partner::standing::{PartnerStanding, RecoveryPoint, RetiredSite};
use izar_state::sites::feed::ReplicationBacklog;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How long a leaving site still answers new requests by default, in seconds: a few checks of a load balancer.
pub const DEFAULT_LEAVE_GRACE_S: u32 = 5;
/// The longest such time, in seconds.
pub const MAX_LEAVE_GRACE_S: u32 = 3_600;

/// Where both sites stand, as this one knows it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SiteStandingReport {
    /// Of the other site; `None` if there has never been one.
    pub standing: Option<PartnerStanding>,
    /// Since when the other site is away or lost, in Unix milliseconds.
    pub absent_since_ms: Option<u64>,
    /// How recent the other site's data is here.
    pub recovery_point: RecoveryPoint,
    /// The phase of the other site's leave, if it has one.
    pub partner_leave: Option<SiteLeavePhase>,
    /// This site's own leave, if it has one.
    pub leave: Option<SiteLeaveProgress>,
    /// Oldest first.
    pub retired_sites: Vec<RetiredSite>,
    /// A controller of the retired partner answers, so its disks are not destroyed yet.
    pub retired_site_answers: bool,
    /// The other site has retired this one, which therefore refuses requests.
    pub is_retired: bool,
}

/// How far this site's leave has got, and what it waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteLeaveProgress {
    pub phase: SiteLeavePhase,
    /// In the phase `draining`: for how many more seconds new requests are answered.
    pub grace_left_s: Option<u32>,
    /// The other site has taken over, so this one can be stopped.
    pub can_stop: bool,
    pub running_answers: usize,
    /// Stored requests without an answer. They exist only at this site.
    pub background_requests: usize,
    /// The controllers that still work on requests after the site has closed.
    pub busy_controllers: Vec<NodeId>,
    /// What the other site lacks.
    pub unsent: ReplicationBacklog,
    /// Stored texts that the other site lacks, and that this one cannot read.
    pub unreadable_texts: u64,
}

/// `GET`, `POST` and `DELETE /v1/sites/leave`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SiteLeaveStatus {
    pub site: SiteId,
    pub partner: Option<SiteId>,
    pub is_partner_reachable: bool,
    /// The deployments that the other site does not run, so that their requests fail while this one is away.
    #[serde(default)]
    pub deployments_only_here: Vec<DeploymentId>,
    /// `None` if this site is in service.
    pub leave: Option<SiteLeaveProgress>,
}

/// `POST /v1/sites/{name}/lost`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct DeclareSiteLostResponse {
    pub lost: String,
    /// Empty if another site has taken its place since.
    #[serde(default)]
    pub recovery_point: RecoveryPoint,
}

/// `POST /v1/sites/{name}/retire`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RetireSiteResponse {
    pub retired: SiteId,
    /// Empty if another site has taken its place since.
    pub recovery_point: RecoveryPoint,
}
