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
//! | [`ageing`] | the date by which data ages |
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
//! [`State`], [`Config`] and [`Event`] have a part for each subject, and subjects add their methods to
//! the first two. `tests/stories/conventions/subjects.rs` checks the order, and lists the few calls
//! that go against it.
#![forbid(unsafe_code)]
// The order of a hash map differs between members.
#![deny(clippy::iter_over_hash_type)]

pub mod access;
pub mod ageing;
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
pub mod expected;
pub mod fixture;
pub mod items;
pub mod partner;
pub mod reports;
pub mod retention;
pub mod sites;
mod tables;
pub mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLock};

use izar_common::health::gpu::RepairOutcome;
use izar_common::id::{
    DeploymentId, GpuId, Hash, HoldId, ItemId, KeyId, NodeId, ProjectId, SiteId, TenantId, TurnId,
};
use izar_common::tls::{Revocation, Revoked};
use izar_common::wire::Tagged;
use izar_common::wire::level::FIRST;
pub use izar_filter as filter;
use izar_tables as bulk;
use serde::{Deserialize, Serialize};

use access::filters::Filter;
use access::keys::Keys;
pub use access::keys::{Credential, Key, KeyStatus};
use access::policy::Policy;
use access::safeguards::Safeguards;
pub use access::tenants::{Project, Tenant};
use audit::acts::Act;
use audit::{Call, LegalHold, Text, TextKey};
use base::head::Head;
pub use base::journal::{Applied, Change, Write};
use base::merkle::Checkpoint;
use base::names::{Conflict, Drill, Life, Loss, Removal, Subject};
use cluster::last_backup::LastBackup;
use cluster::master_keys::MasterKeys;
use cluster::members::Membership;
pub use deployments::gpus::GpuRecord;
pub use deployments::models::Model;
use deployments::options::DeploymentOptions;
pub use deployments::plan::{Placement, Plan, Standing};
use deployments::repairs::OpenRepair;
pub use deployments::{Constraints, Deployment, REPLICA_LIMIT};
pub use tables::{Described, Digest, describe, is_bulk, outline_spans, resident_spans};
use turns::{Closing, Opening, Turn};

/// Everything that is replicated. What grows without bound is in `bulk`, and the rest is in memory.
#[derive(Debug)]
pub struct State {
    head: Head,
    /// Its rows alone; [`State::config_snapshot`] adds what is computed from them.
    config: Config,
    bulk: bulk::Bulk,
    ageing: ageing::Ageing,
    partner: Option<partner::Partner>,
    losses: partner::losses::Losses,
    nonces: access::nonces::Nonces,
    epochs: BTreeMap<TenantId, access::caching::Epoch>,
    turns: turns::Turns,
    locks: turns::Locks,
    remote: turns::remote::Remote,
    ledger: turns::usage::Ledger,
    meters: turns::quota::Meters,
    grants: turns::rights::Grants,
    cluster: cluster::Cluster,
    items: items::Items,
    storage: items::storage::Storage,
    objects: items::objects::Objects,
    chain_cache: conversations::chains::Cache,
    backgrounds: conversations::background::Backgrounds,
    sites: sites::Sites,
    /// Index of the last entry that was applied. Not part of the rows: the store keeps it.
    applied: u64,
}

impl State {
    /// The state every site begins with: one tenant and one project, both named `default`.
    pub fn new(site: SiteId) -> Self {
        let tenant = Tenant::new(TenantId::new(access::tenants::DEFAULT).expect("a valid name"));
        let project = Project::new(
            ProjectId::new(access::tenants::DEFAULT).expect("a valid name"),
            tenant.id.clone(),
        );
        Self {
            head: Head::new(site),
            config: Config {
                tenants: BTreeMap::from([(tenant.id.clone(), tenant)]),
                projects: BTreeMap::from([(project.id.clone(), project)]),
                ..Config::default()
            },
            bulk: Default::default(),
            ageing: Default::default(),
            partner: Default::default(),
            losses: Default::default(),
            nonces: Default::default(),
            epochs: Default::default(),
            turns: Default::default(),
            locks: Default::default(),
            remote: Default::default(),
            ledger: Default::default(),
            meters: Default::default(),
            grants: Default::default(),
            cluster: Default::default(),
            items: Default::default(),
            storage: Default::default(),
            objects: Default::default(),
            chain_cache: Default::default(),
            backgrounds: Default::default(),
            sites: Default::default(),
            applied: 0,
        }
    }

    /// A copy with only the tenants, the projects and the bulk rows, for long reads without the lock. It
    /// costs as much as the changes that are not durable yet.
    pub fn detached(&self) -> Self {
        let mut copy = Self::new(self.site().clone());
        copy.head = self.head.clone();
        copy.config.tenants = self.config.tenants.clone();
        copy.config.projects = self.config.projects.clone();
        copy.ageing = self.ageing.clone();
        copy.bulk = self.bulk.clone();
        copy.applied = self.applied;
        copy
    }

    /// The bulk rows and their indexes, for the store.
    pub fn bulk(&mut self) -> &mut bulk::Bulk {
        &mut self.bulk
    }
}

/// The state for readers. Only the Raft applier writes it, for microseconds at a time; never hold
/// it over an await.
#[derive(Debug, Clone)]
pub struct Shared(Arc<RwLock<State>>);

impl Shared {
    pub fn new(state: State) -> Self {
        Self(Arc::new(RwLock::new(state)))
    }
    /// Lets `look` see the state at one moment. Keep it short: no entry is applied meanwhile.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.0.read().expect("no panic while the state is held"))
    }
    /// The newest turns that `wanted` picks, newest first, `limit` at most.
    pub fn turns(&self, limit: usize, wanted: impl Fn(&Turn) -> bool) -> Vec<Turn> {
        self.read(|state| {
            state
                .turns()
                .rev()
                .filter(|turn| wanted(turn))
                .take(limit)
                .cloned()
                .collect()
        })
    }
    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.read(State::applied)
    }
    /// Reads every row under the lock, so it is only for tests.
    pub fn digest(&self) -> Digest {
        self.read(State::digest)
    }
    pub fn write<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.0.write().expect("no panic while the state is held"))
    }
}

// `izar-disk` shares a file of these tests.
#[cfg(test)]
extern crate self as izar_state;

/// The configuration at one moment. It is copied for its readers whenever it changes, and only
/// then.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub tenants: BTreeMap<TenantId, Tenant>,
    pub projects: BTreeMap<ProjectId, Project>,
    pub removals: BTreeSet<Removal>,
    pub filters: BTreeMap<ProjectId, Filter>,
    pub controls: access::controls::Controls,
    pub holds: BTreeMap<HoldId, LegalHold>,
    pub text_keys: BTreeMap<Hash, TextKey>,
    pub keys: Keys,
    pub models: BTreeMap<Hash, Model>,
    pub deployments: BTreeMap<DeploymentId, Deployment>,
    pub options: BTreeMap<DeploymentId, DeploymentOptions>,
    /// Deployments that are unloaded until their next request.
    pub asleep: BTreeSet<DeploymentId>,
    /// Deployments that this site has scaled with their load.
    pub scaled: BTreeMap<DeploymentId, deployments::scaling::Scaled>,
    /// The settings that last started at this site, and changes that did not.
    pub rollouts: BTreeMap<DeploymentId, deployments::rollouts::Rollout>,
    pub aliases: BTreeMap<DeploymentId, DeploymentId>,
    pub routes: BTreeMap<DeploymentId, Tagged<deployments::routes::Route>>,
    pub standings: BTreeMap<NodeId, Standing>,
    pub gpus: BTreeMap<GpuId, GpuRecord>,
    /// Orders to agents that have not ended.
    pub repairs: BTreeMap<u64, OpenRepair>,
    /// Certificates of nodes that are refused.
    pub revoked: Revoked,
    pub master_keys: MasterKeys,
    pub plan: Plan,
    /// Absent until the controllers change for the first time.
    pub members: Option<Tagged<Membership>>,
    pub safeguards: Option<Tagged<Safeguards>>,

    // Everything below is computed for the readers by `State::config_snapshot`.
    /// Deployments that this site does not serve: they are limited to the other site, or their model has not
    /// arrived. Readers find neither them nor their aliases in the maps above.
    pub elsewhere: BTreeMap<DeploymentId, Deployment>,
    /// Saved deployments whose workers cannot start. `deployments` has their previous settings instead.
    pub reverted: BTreeMap<DeploymentId, Deployment>,
    /// This site takes no requests until it has its partner's rows.
    pub is_catching_up: bool,
    /// Deployments whose workers are being replaced by those of another revision.
    pub rolling: BTreeSet<DeploymentId>,
    /// Index of the entry that last changed the configuration; with `incarnation` it orders
    /// assignments.
    pub applied: u64,
    /// How often the cluster was rebuilt after losing its quorum for good. 1 until then.
    pub incarnation: u64,
}

/// Something that an operator may have to prove later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    TurnOpened {
        opening: Opening,
    },
    TurnClosed(Closing),
    /// The turn had been closed as abandoned because its controller could not be reached. This is
    /// how it really ended.
    TurnCorrected(Closing),
    /// The client resumed its stream on another controller.
    TurnResumed {
        turn: TurnId,
        node: NodeId,
    },
    KeyCreated {
        key: KeyId,
        project: ProjectId,
        policy: Policy,
    },
    PolicySet {
        key: KeyId,
        before: Box<Policy>,
        after: Box<Policy>,
    },
    SecretAdded {
        key: KeyId,
    },
    SecretRetired {
        key: KeyId,
    },
    /// `turn` is `None` if all conversations of the project were erased. `count` is in turns.
    Erased {
        project: ProjectId,
        turn: Option<TurnId>,
        count: u64,
    },
    Administered {
        act: Box<Act>,
    },
    KeyRevoked {
        key: KeyId,
    },
    KeyDeleted {
        key: KeyId,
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
        filter: Filter,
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
        repair: OpenRepair,
    },
    RepairEnded {
        id: u64,
        agent: NodeId,
        outcome: RepairOutcome,
        reason: String,
    },
    /// Every controller now runs a version that knows this feature level.
    LevelRaised {
        level: u16,
    },
    CertificatesRevoked {
        revocation: Revocation,
    },
    /// Records of the other site, byte for byte. It is not one of this site's records: it is never sent
    /// back, and it carries the number of the next one without using it up.
    Envelope {
        life: Life,
        #[serde(skip)]
        frames: Vec<u8>,
    },
    /// These records of the other site expired or were lost before they could be copied.
    TrailGap {
        life: Life,
        first: u64,
        last: u64,
    },
    /// The other site is new, or was restored.
    PartnerMet {
        site: SiteId,
        life: Life,
    },
    /// The other site had not acknowledged this turn's last record when its client was answered.
    TurnUnacknowledged {
        turn: TurnId,
    },
    /// Turns wait for the other site again.
    PartnerCaughtUp,
    /// A site was declared lost, or has come back.
    SiteLoss {
        loss: Loss,
    },
    Conflict {
        subject: Subject,
        conflict: Box<Conflict>,
    },
    /// The digests of the sites differed twice in a row, so rows were sent again.
    SitesDiffered {
        buckets: u64,
    },
    DrillPlanned {
        drill: Drill,
    },
    AlertFired {
        alert: cluster::alerts::Name,
        detail: String,
    },
    AlertResolved {
        alert: cluster::alerts::Name,
    },
    Called {
        #[serde(flatten)]
        call: Call,
        /// Only a refusal has any, from feature level 4 on.
        #[serde(flatten)]
        facts: Box<turns::facts::RequestFacts>,
    },
    /// There were more calls without a turn than can be recorded.
    CallsOmitted {
        count: u64,
    },
    Text(Text),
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
    Checkpoint(Checkpoint),
    /// The records up to `last` have passed their retention, and all controllers remove them.
    TrailExpired {
        last: u64,
        retention_days: u64,
    },
    /// The segment before this record began with a time in the future.
    SegmentBegun,
    ItemStored {
        project: ProjectId,
        key: KeyId,
        item: ItemId,
        kind: items::Kind,
        owners: Vec<ItemId>,
        bytes: u64,
    },
    /// `count` includes what the item owned, and the stored turns that had used it.
    ItemRemoved {
        project: ProjectId,
        key: KeyId,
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
    UsageEstimated(turns::usage::Estimate),
    RefusalsCounted(audit::refusals::Refusals),
}

impl audit::Event {
    /// The feature level that a site must have before it copies this record from its partner.
    pub fn level(&self) -> u16 {
        match self {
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
            | Self::ItemRemoved { .. } => FIRST,
            Self::MasterKeysChanged { .. } => izar_common::wire::level::SECOND,
            Self::TrailExpired { .. } | Self::SegmentBegun | Self::Scaled { .. } => {
                izar_common::wire::level::THIRD
            }
            Self::UsageEstimated(_) => izar_common::wire::level::FOURTH,
            Self::RefusalsCounted(..) => izar_common::wire::level::FOURTH,
            Self::KeyCreated { policy, .. } => policy.level(),
            Self::PolicySet { before, after, .. } => before.level().max(after.level()),
            Self::ProjectSet { project } => project.policy.level(),
            Self::ItemStored { kind, .. } => kind.level(),
            Self::Conflict { subject, .. } => subject.level(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
