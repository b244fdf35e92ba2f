//! The replicated state: `apply(entry) -> (replies, changes, audit records)`, the same on every member.
//!
//! Uses `izar-common`, `izar-filter` and `izar-tables`. Pure, except that the last reads from disk: no
//! clock, no randomness, no floating point, no I/O. Only Raft's driver calls `apply`.
//!
//! What `apply` changes is a **feed of rows**. Folding the feed from its beginning gives the whole
//! state, so `izar-disk` only has to write what the feed says.
//!
//! Each **subject** is a folder with its rows, the handling of its commands, and its rules. It may use
//! [`base`] and the subjects before it:
//!
//! | subject | owns |
//! | --- | --- |
//! | [`site_date`] | the date by which data ages |
//! | [`partner`] | who the other site is, and whether it is lost |
//! | [`access`] | tenants, projects, keys, policies, nonces |
//! | [`deployments`] | models, deployments, the plan, GPUs and their repairs |
//! | [`turns`] | the records of requests, usage, quotas |
//! | [`cluster`] | controllers, the feature level, master keys, backups, alerts |
//! | [`erasures`] | the records of what was erased |
//! | [`audit`] | checkpoints, legal holds, the keys of full texts |
//! | [`items`] | files, knowledge bases, jobs, the object store, the storage limit |
//! | [`conversations`] | stored contexts, background requests |
//! | [`retention`] | removing what was erased or has expired |
//! | [`sites`] | shipping rows to the other site, and merging its rows |
//!
//! Above them, [`command`] lists all commands, `apply` dispatches them, and `tables` lists all rows.
//! [`ReplicatedState`], [`ReplicatedConfig`] and [`AuditEvent`] have a part for each subject, and subjects add their
//! methods to the first two. `tests/stories/conventions/subjects.rs` checks the order, and lists the few calls that go
//! against it.
#![forbid(unsafe_code)]
// The order of a hash map differs between members.
#![deny(clippy::iter_over_hash_type)]

pub mod access;
mod apply;
pub mod audit;
pub mod base;
pub mod calendar;
pub mod cluster;
pub mod command;
mod config;
pub mod conversations;
pub mod deployments;
pub mod erasures;
pub mod fixture;
pub mod items;
pub mod partner;
pub mod preconditions;
pub mod prohibitions;
pub mod reports;
pub mod retention;
pub mod site_date;
pub mod sites;
mod tables;
pub mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLock};

use izar_common::health::gpu::GpuRepairOutcome;
use izar_common::id::{
    ApiKeyId, DeploymentId, GpuId, Hash, ItemId, LegalHoldId, NodeId, ProjectId, SiteId, TenantId,
    TurnId,
};
use izar_common::tls::{Revocation, RevocationList};
use izar_common::wire::Extensible;
use izar_common::wire::level::FEATURE_LEVEL_5;
pub use izar_filter as filter;
use izar_tables::BulkRowTable;
use serde::{Deserialize, Serialize};

use access::filters::ProjectWordList;
use access::keys::ApiKeyTable;
pub use access::keys::{ApiKey, ApiKeyCredential, ApiKeyStatus};
use access::policy::Policy;
use access::safeguards::AdminSafeguards;
pub use access::tenants::{Project, Tenant};
use audit::acts::AdminCallAuditRecord;
use audit::{AuditTextEncryptionKey, AuditedApiCall, AuditedTextPart, LegalHold};
use base::head::StateCountersRow;
pub use base::journal::{ApplyOutput, RowChange, StateWriteBatch};
use base::merkle::AuditCheckpoint;
use base::names::{
    DeclaredSiteOutage, FailureDrill, MergeConflict, QuotaAccountId, RemovedTenantOrProjectId,
    SettingId, SiteLife,
};
use cluster::last_backup::LastBackup;
use cluster::master_keys::MasterKeyFingerprints;
use cluster::members::RaftMembership;
pub use deployments::gpus::GpuHealthRecord;
pub use deployments::models::RegisteredModel;
use deployments::options::DeploymentOptions;
pub use deployments::plan::{PlacementPlan, Standing, WorkerPlacement};
use deployments::repairs::OpenGpuRepair;
pub use deployments::{Deployment, MAX_DEPLOYMENT_REPLICAS, PlacementConstraints};
pub use tables::{
    StateDigest, StoredRowMetadata, describe_row, is_bulk_row, outline_key_ranges,
    resident_key_ranges,
};
use turns::{TurnClosing, TurnOpening, TurnRecord};

/// The Raft state machine: everything that is replicated. What grows without bound is in `bulk`, and the rest is in
/// memory.
#[derive(Debug)]
pub struct ReplicatedState {
    head: StateCountersRow,
    /// The stored rows only; [`ReplicatedState::config_snapshot`] adds what is computed from them.
    config: ReplicatedConfig,
    bulk: BulkRowTable,
    site_date: site_date::SiteClockState,
    partner: Option<partner::PartnerSite>,
    losses: partner::losses::DeclaredSiteOutageTable,
    leaves: BTreeMap<SiteId, partner::leaves::SiteLeave>,
    standing: partner::standing::SiteStandingNotes,
    joining: partner::joining::JoiningMarkTable,
    share_facts: partner::share_facts::QuotaShareFactTable,
    nonces: access::nonces::RecentNonces,
    cache_epochs: BTreeMap<TenantId, access::caching::TenantAnswerCacheEpoch>,
    turns: turns::TurnTable,
    context_locks: turns::ConversationLocks,
    partner_turns: turns::remote::PartnerTurnMirror,
    ledger: turns::usage::UsageLedger,
    meters: turns::quota::RateLimitAndActivityMeters,
    quota_grants: turns::quota_shares::QuotaTransferTable,
    cluster: cluster::LocalSiteOperationalState,
    items: items::ItemChangeCounter,
    storage_usage: items::storage::TenantStorageUsage,
    objects: items::objects::ObjectStoreState,
    chain_cache: conversations::chains::ConversationExchangeCache,
    background_requests: conversations::background::BackgroundRequestTable,
    sites: sites::SiteMergeState,
    /// Index of the last entry that was applied. Not part of the rows: the store keeps it.
    applied_index: u64,
}

impl ReplicatedState {
    /// The state every site begins with: one tenant and one project, both named `default`.
    pub fn new(site: SiteId) -> Self {
        let tenant = Tenant::new(
            TenantId::new(access::tenants::DEFAULT_TENANT_AND_PROJECT).expect("a valid name"),
        );
        let project = Project::new(
            ProjectId::new(access::tenants::DEFAULT_TENANT_AND_PROJECT).expect("a valid name"),
            tenant.id.clone(),
        );
        Self {
            head: StateCountersRow::new(site),
            config: ReplicatedConfig {
                tenants: BTreeMap::from([(tenant.id.clone(), tenant)]),
                projects: BTreeMap::from([(project.id.clone(), project)]),
                ..ReplicatedConfig::default()
            },
            bulk: Default::default(),
            site_date: Default::default(),
            partner: Default::default(),
            losses: Default::default(),
            leaves: Default::default(),
            standing: Default::default(),
            joining: Default::default(),
            share_facts: Default::default(),
            nonces: Default::default(),
            cache_epochs: Default::default(),
            turns: Default::default(),
            context_locks: Default::default(),
            partner_turns: Default::default(),
            ledger: Default::default(),
            meters: Default::default(),
            quota_grants: Default::default(),
            cluster: Default::default(),
            items: Default::default(),
            storage_usage: Default::default(),
            objects: Default::default(),
            chain_cache: Default::default(),
            background_requests: Default::default(),
            sites: Default::default(),
            applied_index: 0,
        }
    }

    /// A copy with only the tenants, the projects and the bulk rows, for long reads without the lock. It
    /// costs as much as the changes that are not durable yet.
    pub fn detached_copy(&self) -> Self {
        let mut copy = Self::new(self.site().clone());
        copy.head = self.head.clone();
        copy.config.tenants = self.config.tenants.clone();
        copy.config.projects = self.config.projects.clone();
        copy.site_date = self.site_date.clone();
        copy.bulk = self.bulk.clone();
        copy.applied_index = self.applied_index;
        copy
    }

    /// The bulk rows and their indexes, for the store.
    pub fn bulk_mut(&mut self) -> &mut BulkRowTable {
        &mut self.bulk
    }
}

/// The state behind a lock, for readers. Only the Raft applier writes it, for microseconds at a time; never hold it
/// over an await.
#[derive(Debug, Clone)]
pub struct SharedReplicatedState(Arc<RwLock<ReplicatedState>>);

impl SharedReplicatedState {
    pub fn new(state: ReplicatedState) -> Self {
        Self(Arc::new(RwLock::new(state)))
    }
    /// Calls `reader` with the state at one moment. Keep it short: no entry is applied meanwhile.
    pub fn read<T>(&self, reader: impl FnOnce(&ReplicatedState) -> T) -> T {
        reader(&self.0.read().expect("no panic while the state is held"))
    }
    /// The newest turns that match `predicate`, newest first, `limit` at most.
    pub fn recent_turns(
        &self,
        limit: usize,
        predicate: impl Fn(&TurnRecord) -> bool,
    ) -> Vec<TurnRecord> {
        self.read(|state| {
            state
                .turns()
                .rev()
                .filter(|turn| predicate(turn))
                .take(limit)
                .cloned()
                .collect()
        })
    }
    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.read(ReplicatedState::applied_index)
    }
    /// Reads every row under the lock, so it is only for tests.
    pub fn digest(&self) -> StateDigest {
        self.read(ReplicatedState::digest)
    }
    pub fn write<T>(&self, change: impl FnOnce(&mut ReplicatedState) -> T) -> T {
        change(&mut self.0.write().expect("no panic while the state is held"))
    }
}

// `izar-disk` shares a file of these tests.
#[cfg(test)]
extern crate self as izar_state;

/// The configuration at one moment. It is copied for its readers whenever it changes, and only
/// then.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicatedConfig {
    pub tenants: BTreeMap<TenantId, Tenant>,
    pub projects: BTreeMap<ProjectId, Project>,
    pub removals: BTreeSet<RemovedTenantOrProjectId>,
    /// The tokens that a tenant or a project may use in a month.
    pub monthly_budgets: BTreeMap<QuotaAccountId, u64>,
    pub filters: BTreeMap<ProjectId, ProjectWordList>,
    pub external_services: access::external_services::GuardAndProviderRules,
    pub legal_holds: BTreeMap<LegalHoldId, LegalHold>,
    pub text_keys: BTreeMap<Hash, AuditTextEncryptionKey>,
    pub keys: ApiKeyTable,
    pub models: BTreeMap<Hash, RegisteredModel>,
    pub deployments: BTreeMap<DeploymentId, Deployment>,
    pub options: BTreeMap<DeploymentId, DeploymentOptions>,
    /// Deployments that are unloaded until their next request.
    pub asleep: BTreeSet<DeploymentId>,
    /// Deployments that this site has scaled with their load.
    pub scaled: BTreeMap<DeploymentId, deployments::scaling::AutoscalingState>,
    /// The settings that last started at this site, and changes that did not.
    pub rollouts: BTreeMap<DeploymentId, deployments::rollouts::RolloutStatus>,
    pub aliases: BTreeMap<DeploymentId, DeploymentId>,
    pub routes: BTreeMap<DeploymentId, Extensible<deployments::routes::ModelRoute>>,
    pub cordon_states: BTreeMap<NodeId, Standing>,
    pub gpus: BTreeMap<GpuId, GpuHealthRecord>,
    /// Repairs that agents were told to make, and that have not ended.
    pub repairs: BTreeMap<u64, OpenGpuRepair>,
    /// Certificates of nodes that are refused.
    pub revoked: RevocationList,
    pub master_keys: MasterKeyFingerprints,
    pub plan: PlacementPlan,
    /// Absent until the controllers change for the first time.
    pub members: Option<Extensible<RaftMembership>>,
    pub safeguards: Option<Extensible<AdminSafeguards>>,

    // Everything below is computed for the readers by `ReplicatedState::config_snapshot`.
    /// Deployments that this site does not serve: they are limited to the other site, or their model has not
    /// arrived. Readers find neither them nor their aliases in the maps above.
    pub unserved_deployments: BTreeMap<DeploymentId, Deployment>,
    /// Saved deployments whose workers cannot start. `deployments` has their previous settings instead.
    pub reverted_deployments: BTreeMap<DeploymentId, Deployment>,
    /// This site takes no requests until it has its partner's rows.
    pub is_catching_up: bool,
    /// Whether a leave or a retirement has taken this site out of service.
    pub admission: partner::leaves::SiteAdmission,
    /// Deployments whose workers are being replaced by those of another revision.
    pub rolling_deployments: BTreeSet<DeploymentId>,
    /// Index of the entry that last changed the configuration; with `life_number` it orders assignments.
    pub applied: u64,
    /// The number of the site's current life: 1 at first, and higher after each restore.
    pub life_number: u64,
}

/// The content of an audit record: something that an operator may have to prove later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum AuditEvent {
    TurnOpened {
        opening: TurnOpening,
    },
    TurnClosed(TurnClosing),
    /// The turn had been closed as abandoned because its controller could not be reached. This is
    /// how it really ended.
    TurnCorrected(TurnClosing),
    /// The client resumed its stream on another controller.
    TurnResumed {
        turn: TurnId,
        node: NodeId,
    },
    KeyCreated {
        key: ApiKeyId,
        project: ProjectId,
        policy: Policy,
    },
    PolicySet {
        key: ApiKeyId,
        before: Box<Policy>,
        after: Box<Policy>,
    },
    SecretAdded {
        key: ApiKeyId,
    },
    SecretRetired {
        key: ApiKeyId,
    },
    /// `turn` is `None` if all conversations of the project were erased. `count` is in turns.
    Erased {
        project: ProjectId,
        turn: Option<TurnId>,
        count: u64,
    },
    Administered {
        act: Box<AdminCallAuditRecord>,
    },
    KeyRevoked {
        key: ApiKeyId,
    },
    KeyDeleted {
        key: ApiKeyId,
    },
    ModelRegistered {
        revision: Hash,
        name: String,
    },
    ModelRemoved {
        revision: Hash,
        name: String,
    },
    Deployed {
        deployment: DeploymentId,
        revision: Hash,
        replicas: u32,
    },
    Undeployed {
        deployment: DeploymentId,
    },
    TenantSet {
        tenant: Tenant,
    },
    ProjectSet {
        project: Project,
    },
    /// With the whole list, so that an auditor can look up the version in a turn's record.
    FilterSet {
        filter: ProjectWordList,
    },
    FilterRemoved {
        project: ProjectId,
    },
    AliasSet {
        alias: DeploymentId,
        deployment: Option<DeploymentId>,
    },
    StandingSet {
        agent: NodeId,
        standing: Option<Standing>,
    },
    /// The cluster was rebuilt from a backup, or from the data of one member. Whatever followed
    /// `applied` in the previous life is not part of this one.
    ClusterRebuilt {
        incarnation: u64,
        applied: u64,
    },
    GpuHeld {
        gpu: GpuId,
        agent: NodeId,
        quarantined: bool,
        reason: String,
    },
    /// Released by an operator, or because its agent found that the GPU works again.
    GpuReleased {
        gpu: GpuId,
        agent: NodeId,
        reason: String,
        operator: bool,
    },
    /// A controller that had lost its data received the group's state.
    MemberReadmitted {
        node: NodeId,
    },
    BackupKept {
        backup: LastBackup,
    },
    RepairOrdered {
        repair: OpenGpuRepair,
    },
    RepairEnded {
        id: u64,
        agent: NodeId,
        outcome: GpuRepairOutcome,
        reason: String,
    },
    /// Every controller now runs a version that knows this feature level.
    LevelRaised {
        level: u16,
    },
    CertificatesRevoked {
        revocation: Revocation,
    },
    /// Records of another life, byte for byte. It is not one of this site's records: no feed sends
    /// it, and it carries the number of the next one without using it up.
    Envelope {
        life: SiteLife,
        #[serde(skip)]
        frames: Vec<u8>,
    },
    /// These records of the other site expired or were lost before they could be copied.
    TrailGap {
        life: SiteLife,
        first: u64,
        last: u64,
    },
    /// The other site is new, or was restored.
    PartnerMet {
        site: SiteId,
        life: SiteLife,
    },
    /// The other site had not acknowledged this turn's last record when its client was answered.
    TurnUnacknowledged {
        turn: TurnId,
    },
    /// The other site has caught up, so turns wait for its acknowledgement again.
    PartnerCaughtUp,
    /// A site was declared lost, or has come back.
    SiteLoss {
        loss: DeclaredSiteOutage,
        /// How recent the lost site's data is at this one, from feature level 5 on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        recovery_point: Option<partner::standing::RecoveryPoint>,
    },
    Conflict {
        subject: SettingId,
        conflict: Box<MergeConflict>,
    },
    /// The digests of the sites differed twice in a row, so rows were sent again.
    SitesDiffered {
        buckets: u64,
    },
    DrillPlanned {
        drill: FailureDrill,
    },
    AlertFired {
        alert: cluster::alerts::AlertId,
        detail: String,
    },
    AlertResolved {
        alert: cluster::alerts::AlertId,
    },
    Called {
        #[serde(flatten)]
        call: AuditedApiCall,
        /// Only a refusal has any, from feature level 4 on.
        #[serde(flatten)]
        facts: Box<turns::facts::RequestRoutingFacts>,
    },
    /// There were more calls without a turn than can be recorded.
    CallsOmitted {
        count: u64,
    },
    Text(AuditedTextPart),
    /// The texts that this key sealed can no longer be read.
    TextKeyDestroyed {
        id: Hash,
        project: ProjectId,
    },
    /// An agent received the key of an encrypted model.
    ModelKeySent {
        agent: NodeId,
        revision: Hash,
    },
    Checkpoint(AuditCheckpoint),
    /// The records up to `last` have passed their retention, and all controllers remove them.
    TrailExpired {
        last: u64,
        retention_days: u64,
    },
    /// The segment before this record began with a time in the future.
    SegmentBegun,
    ItemStored {
        project: ProjectId,
        key: ApiKeyId,
        item: ItemId,
        kind: items::ItemKind,
        owners: Vec<ItemId>,
        bytes: u64,
    },
    /// `count` includes what the item owned, and the stored turns that had used it.
    ItemRemoved {
        project: ProjectId,
        key: ApiKeyId,
        item: ItemId,
        count: u64,
    },
    /// The fingerprints of the master keys that stored data may be sealed with from now on.
    MasterKeysChanged {
        in_use: Vec<String>,
    },
    /// This site changed the number of replicas by itself.
    Scaled {
        deployment: DeploymentId,
        from: u32,
        to: u32,
        reason: String,
    },
    UsageEstimated(turns::usage::UnreportedProviderUsage),
    RefusalsCounted(audit::refusals::RefusalCounts),
    /// This site's planned stop has entered a phase.
    SiteLeave {
        leave: partner::leaves::SiteLeave,
    },
    /// The other site was ended for good.
    SiteRetired {
        site: SiteId,
    },
    PromptTruncated(audit::TruncatedProviderPrompt),
}

impl audit::AuditEvent {
    /// The feature level that a site must have before it copies this record from its partner.
    pub fn level(&self) -> u16 {
        match self {
            Self::ItemStored { kind, .. } => kind.level(),
            Self::Conflict {
                subject: setting_id,
                ..
            } => setting_id.level(),
            Self::TurnOpened { .. }
            | Self::TurnClosed(..)
            | Self::TurnCorrected(..)
            | Self::TurnResumed { .. }
            | Self::SecretAdded { .. }
            | Self::SecretRetired { .. }
            | Self::Erased { .. }
            | Self::Administered { .. }
            | Self::KeyRevoked { .. }
            | Self::KeyDeleted { .. }
            | Self::ModelRegistered { .. }
            | Self::ModelRemoved { .. }
            | Self::Deployed { .. }
            | Self::Undeployed { .. }
            | Self::TenantSet { .. }
            | Self::FilterSet { .. }
            | Self::FilterRemoved { .. }
            | Self::AliasSet { .. }
            | Self::StandingSet { .. }
            | Self::ClusterRebuilt { .. }
            | Self::GpuHeld { .. }
            | Self::GpuReleased { .. }
            | Self::MemberReadmitted { .. }
            | Self::BackupKept { .. }
            | Self::RepairOrdered { .. }
            | Self::RepairEnded { .. }
            | Self::LevelRaised { .. }
            | Self::CertificatesRevoked { .. }
            | Self::Envelope { .. }
            | Self::TrailGap { .. }
            | Self::PartnerMet { .. }
            | Self::TurnUnacknowledged { .. }
            | Self::PartnerCaughtUp
            | Self::SiteLoss { .. }
            | Self::SitesDiffered { .. }
            | Self::DrillPlanned { .. }
            | Self::AlertFired { .. }
            | Self::AlertResolved { .. }
            | Self::Called { .. }
            | Self::CallsOmitted { .. }
            | Self::Text(..)
            | Self::TextKeyDestroyed { .. }
            | Self::ModelKeySent { .. }
            | Self::Checkpoint(..)
            | Self::ItemRemoved { .. }
            | Self::MasterKeysChanged { .. }
            | Self::TrailExpired { .. }
            | Self::SegmentBegun
            | Self::Scaled { .. }
            | Self::UsageEstimated(_)
            | Self::RefusalsCounted(..)
            | Self::SiteLeave { .. }
            | Self::SiteRetired { .. }
            | Self::PromptTruncated(_)
            | Self::KeyCreated { .. }
            | Self::PolicySet { .. }
            | Self::ProjectSet { .. } => FEATURE_LEVEL_5,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
