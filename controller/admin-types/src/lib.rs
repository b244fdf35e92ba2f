//! The JSON responses of the admin API, which `izar` and scripts read. Pure.
//!
//! Field names do not change, but new fields may be added. Times are Unix milliseconds. Controllers also
//! send some of these types to each other.
//!
//! The crates that produce a report use its type from here, and `izar-admin` builds the other responses. Uses only
//! `izar-common`, `izar-config` and `izar-state`. A stored type that is also public JSON, such as a policy or an audit
//! record, is defined once, there, and re-exported for clients.
#![forbid(unsafe_code)]

pub mod access;
mod agents;
pub mod alerts;
pub mod audit;
pub mod calendar;
pub mod clock;
pub mod controllers;
mod deployments;
pub mod filters;
pub mod gpus;
pub mod guards;
pub mod history;
pub mod knowledge;
pub mod logs;
pub mod master_key;
pub mod overview;
pub mod project_restore;
pub mod reader;
mod requests;
pub mod routes;
pub mod site_standing;
pub mod sites;
pub mod storage;
pub mod survival;
pub mod trace;
pub mod users;

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ApiKeyId, DeploymentId, Hash, NodeId, ProjectId, SiteId, TenantId};
use izar_common::seal::{HmacPepper, PepperRotationSlot};
use izar_common::wire::peer::ControllerLifecycle;
use izar_state::ApiKey;
pub use izar_state::access::keys::access_key;
use izar_state::access::keys::{AdminRole, ApiKeyCredential};
pub use izar_state::access::policy::Policy;
use izar_state::cluster::last_backup::LastBackup;
use izar_state::cluster::level::ProgramVersion;
pub use izar_state::cluster::new_life::{MAX_RAFT_TERMS_PER_SITE_LIFE, RAFT_INDEXES_PER_SITE_LIFE};
pub use izar_state::reports::{
    ConversationListEntry, ConversationListPage, QuotaUsage, UsageGap, UsageGapReason, UsageLine,
};
use izar_state::turns::last_use::ApiKeyLastUse;
pub use izar_state::{ApiKeyStatus, Project, Tenant};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use agents::{AgentDetail, AgentList, AgentSummary, Standing, agent_state};
pub use deployments::{
    AgentFilePruneResult, AutoscalingView, DeployResult, DeploymentList, DeploymentPlan,
    DeploymentView, FailedDeploymentChange, ModelList, ModelPruneResult, ModelPullUploadSession,
    ModelView, ReplicaSplitSetting, ReplicaState, ReplicaView, SamplingDefaultsView,
    ServingOptions, SettingChange,
};
pub use requests::{
    ControllerRequestTrace, MAX_RETAINED_CLOSED_TURNS, RunningTurnList, RunningTurnView,
    TurnExplanation, TurnList, TurnStage, TurnView,
};

/// `GET /v1/status`. Also works without a quorum; then `leader` is null.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerStatus {
    pub node: NodeId,
    pub version: String,
    /// `leader`, `follower`, or `alone` while no leader is known.
    pub role: String,
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The last log entry that this node has applied.
    pub applied: u64,
    /// The number of the cluster's life, which starts at 1 and grows with every restore.
    #[serde(default)]
    #[serde(rename = "incarnation")]
    pub life_number: u64,
    /// This controller is an isolated copy, made by `izar restore --drill`.
    #[serde(default)]
    pub drill: bool,
    /// The feature level that all members support.
    #[serde(default)]
    pub level: u16,
    /// What a higher level waits for.
    #[serde(default)]
    pub upgrade: FeatureLevelStatus,
    pub members: Vec<RaftMemberView>,
    pub api: ApiEndpoints,
    pub agents: Vec<AgentSummary>,
    pub deployments: Vec<DeploymentSummary>,
    /// Requests running on this controller.
    pub running: usize,
    /// Clients are being moved to other controllers.
    #[serde(default)]
    pub draining: bool,
    /// This controller has caught up with a leader since its start.
    #[serde(default)]
    pub rejoined: bool,
    /// Members that this node cannot reach.
    #[serde(default)]
    pub away: Vec<UnreachableMember>,
    /// The latest time in any record, as far as a controller's clock has reached it.
    #[serde(default)]
    pub latest_ms: u64,
    /// The newest stored backup that this node knows about.
    #[serde(default)]
    pub last_backup: Option<LastBackup>,
    /// Set while another member copies this one's state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sending_state: Option<SnapshotTransferProgress>,
    /// Refused connections since the start: `peers` with a wrong certificate, role or protocol
    /// version, and callers of this socket (`admin`).
    pub refused: BTreeMap<String, u64>,
    #[serde(default)]
    pub cache: AnswerCacheStats,
    /// The alarms that this controller raises, by kind, each with its cause.
    #[serde(default)]
    pub alarms: BTreeMap<String, String>,
    /// What `/readyz` says.
    #[serde(default)]
    pub ready: bool,
    /// This site is new or restored, and has not yet had all that the other site's clients need.
    #[serde(default)]
    pub warming_up: bool,
    /// This site is out of service for a planned stop.
    #[serde(default)]
    pub is_leaving: bool,
    /// The other site has retired this one, which therefore refuses requests.
    #[serde(default)]
    pub is_retired: bool,
    /// A controller of the retired partner answers, so its disks are not destroyed yet.
    #[serde(default)]
    pub retired_site_answers: bool,
    /// The encrypted revisions that the latest backup with weights lacks, as `MODEL@REVISION`.
    #[serde(default)]
    pub encrypted_without_backup: Vec<String>,
}

/// How this controller's answer cache was used since its start.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct AnswerCacheStats {
    pub hits: u64,
    pub misses: u64,
    /// `None` if Redis is not configured.
    pub redis_up: Option<bool>,
}

/// How far another member has got with copying the state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotTransferProgress {
    pub to: NodeId,
    pub bytes: u64,
}

/// `GET /v1/peers`: the current answers of the other controllers.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PeerControllerList {
    pub peers: Vec<PeerControllerStatus>,
}

/// Another controller. Fields are `None` if it did not answer.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PeerControllerStatus {
    pub node: NodeId,
    pub version: Option<String>,
    /// Whether it serves clients, is draining (`drains`), or is stopping (`stops`).
    #[serde(default)]
    pub presence: Option<ControllerLifecycle>,
    /// How far its clock is ahead of this controller. Negative if it is behind.
    pub ahead_ms: Option<i64>,
}

/// `POST /v1/drain` and `POST /v1/undrain`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerDrainStatus {
    pub node: NodeId,
    pub draining: bool,
    pub leader: Option<NodeId>,
    /// Requests running on this controller.
    pub running: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RaftMemberView {
    pub node: NodeId,
    pub address: String,
    /// Its program version, as reported at its last start.
    #[serde(default)]
    pub program: Option<ProgramVersion>,
}

/// A member that cannot be reached.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UnreachableMember {
    pub node: NodeId,
    pub for_ms: u64,
}

/// The addresses of this controller's API.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ApiEndpoints {
    pub endpoint: String,
    pub plaintext_endpoint: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentSummary {
    pub name: DeploymentId,
    pub revision: Hash,
    pub wanted: u32,
    pub ready: u32,
    /// Replicas with old settings that serve in place of missing ones. They are not part of `ready`.
    #[serde(default)]
    pub serving_outdated: u32,
}

impl DeploymentSummary {
    /// The replicas that answer requests, with current or old settings.
    pub fn serving(&self) -> u32 {
        self.ready + self.serving_outdated
    }
}

/// A key, without its secret.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ApiKeyView {
    pub id: ApiKeyId,
    pub project: ProjectId,
    pub status: ApiKeyStatus,
    pub max_concurrent: u32,
    pub created_ms: u64,
    pub note: String,
    /// The pepper that its hash was made with. Key pairs need none, and show `current`.
    pub pepper: PepperRotationSlot,
    /// Set for key pairs.
    pub access_key: Option<String>,
    /// How many secrets are valid: two during a rotation.
    pub secrets: usize,
    pub policy: Policy,
    #[serde(default)]
    pub roles: BTreeSet<AdminRole>,
    /// In the answer to a revocation: the site that has not confirmed it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_at: Option<SiteId>,
    /// When it was last used, to the minute; absent if no use is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_ms: Option<u64>,
    /// Takes the place of `last_used_ms` if that use was before feature level 3. In the tenant's time zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_day: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ApiKeyList {
    pub keys: Vec<ApiKeyView>,
    /// Whether the previous pepper is still accepted.
    pub previous_pepper: bool,
}

/// The answer to creating or rotating a key, the only one that contains a secret.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedApiKey {
    /// The bearer key, or the secret key of a pair.
    pub key: String,
    #[serde(flatten)]
    pub view: ApiKeyView,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TenantList {
    pub tenants: Vec<TenantView>,
}

/// A tenant with the settings that are stored beside it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct TenantView {
    #[serde(flatten)]
    pub named: WithDisplayName<Tenant>,
    /// Whether its projects share one prefix cache. Left out if they do not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share_prefix_cache: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProjectList {
    pub projects: Vec<WithDisplayName<Project>>,
}

/// A tenant or a project.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct WithDisplayName<T> {
    #[serde(flatten)]
    pub settings: T,
    /// What people call it, if that was set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// Its monthly budget, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens_per_month: Option<u64>,
}

/// `GET /v1/usage`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UsageReport {
    pub usage: Vec<UsageLine>,
    /// The tenant of each project, removed ones included.
    #[serde(default)]
    pub tenants: BTreeMap<String, String>,
    /// The days of the period on which more may have been used.
    #[serde(default)]
    pub incomplete: Vec<UsageGap>,
    /// Display names, also of removed tenants.
    #[serde(default)]
    pub tenant_names: BTreeMap<TenantId, String>,
    /// Display names, also of removed projects.
    #[serde(default)]
    pub project_names: BTreeMap<ProjectId, String>,
}

/// `GET /v1/quotas`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct QuotaList {
    pub quotas: Vec<QuotaUsage>,
}

/// What an erasure deleted, or would.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ErasureSummary {
    pub contexts: usize,
    pub dry_run: bool,
    pub files: usize,
    pub knowledge_bases: usize,
    pub tuning_jobs: usize,
    pub adapters: usize,
    pub batch_jobs: usize,
    /// The projects whose full texts in the audit trail become unreadable.
    pub audit_texts: Vec<ProjectId>,
    /// Those of them whose erasure a legal hold refuses.
    pub held: Vec<ProjectId>,
}

impl ApiKeyView {
    pub fn new(key: &ApiKey, pepper: &HmacPepper, last_use: Option<ApiKeyLastUse>) -> Self {
        let (last_used_ms, last_used_day) = match last_use {
            Some(ApiKeyLastUse::At(ms)) => (Some(ms), None),
            Some(ApiKeyLastUse::On(day)) => (None, Some(day.to_string())),
            None => (None, None),
        };
        let (pepper, access_key, secrets) = match &key.credential {
            ApiKeyCredential::Bearer { pepper: name, .. } => (pepper.generation_of(*name), None, 1),
            ApiKeyCredential::Pair { secrets } => (
                PepperRotationSlot::Current,
                Some(access_key(&key.id)),
                secrets.len(),
            ),
        };
        Self {
            id: key.id.clone(),
            project: key.project.clone(),
            status: key.status,
            max_concurrent: key.max_concurrent,
            created_ms: key.created.ms(),
            note: key.note.clone(),
            pepper,
            access_key,
            secrets,
            policy: key.policy.clone(),
            roles: key.roles.clone(),
            pending_at: None,
            last_used_ms,
            last_used_day,
        }
    }
}

/// `GET /v1/level`. What it says about other controllers can be a few seconds old.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct FeatureLevelStatus {
    /// The level of this site. Programs that do not know it refuse to start.
    pub level: u16,
    /// The level whose features work: the lower one of the two sites.
    pub usable: u16,
    /// The highest level that this controller knows.
    pub newest: u16,
    /// The controllers on which an operator holds the level.
    pub held_by: BTreeSet<NodeId>,
    /// The controllers and agents that must be upgraded, or must connect, before it rises.
    pub waits_for: BTreeSet<NodeId>,
}
