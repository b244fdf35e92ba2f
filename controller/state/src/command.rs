//! The commands that change the replicated state, and its replies.
//!
//! A command carries every time and every random value that it needs, so `State::apply` has the
//! same result on every member. Commands travel in batches: one fsync serves many requests.

pub(crate) mod footprint;

use izar_common::clock::Hlc;
use izar_common::health::gpu::{Action, Hold, RepairOutcome};
use izar_common::id::{DeploymentId, GpuId, Hash, KeyId, NodeId, ProjectId, TenantId, TurnId};
use izar_common::manifest::Manifest;
use izar_common::tls::Revocation;
use izar_common::wire::level::{FIRST, FOURTH};
use izar_common::wire::peer::raw;
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use crate::access::authority::Authority;
use crate::access::controls::{Access, Guard};
use crate::access::filters::Filter;
use crate::access::keys::Key;
use crate::access::policy::Policy;
use crate::access::safeguards::Safeguards;
use crate::access::tenants::{Project, Tenant};
use crate::audit::acts::Call;
use crate::base::head::Program;
pub use crate::base::journal::Reply;
use crate::base::names::{Named, Removal};
pub use crate::base::rejection::Rejection;
use crate::cluster::last_backup::LastBackup;
use crate::cluster::members::Membership;
use crate::cluster::{alerts, master_keys};
use crate::conversations::Exchange;
use crate::conversations::background::{Background, Stop};
use crate::deployments::Deployment;
use crate::deployments::options::{DeploymentOptions, Options};
use crate::deployments::plan::{Plan, Standing};
use crate::deployments::repairs::Target;
use crate::deployments::rollouts::Rollout;
use crate::deployments::routes::Route;
use crate::deployments::scaling::ScalingChange;
use crate::erasures::Erasure;
use crate::expected::Expected;
use crate::items::{self, Part};
use crate::sites::Order;
pub use crate::turns::Origin;
use crate::turns::release::Release;
use crate::turns::user::UserDigest;
use crate::turns::{Course, Opening, Outcome, quota};
use crate::{audit, retention};

/// Commands of one controller that are decided together, as one Raft entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    pub origin: Origin,
    /// Counts the batches of an origin from 1. A batch that is proposed twice takes effect once.
    pub seq: u64,
    /// Every batch with a lower number has been answered and will not be sent again.
    pub floor: u64,
    pub at: Hlc,
    pub commands: Vec<Command>,
}

impl Wire for Batch {
    const TYPE: u16 = 64;
    const LIMIT: usize = 8 << 20;
}

/// One change that a controller proposes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    CreateKey(Key),
    RevokeKey(KeyId),
    RegisterModel(Manifest),
    Deploy(Deployment),
    Undeploy(DeploymentId),
    /// The leader's plan: which worker runs where. It is refused if `based_on`, the version of the
    /// plan that it was computed from, is no longer the current one.
    SetPlan {
        based_on: u64,
        plan: Plan,
    },
    OpenTurn(Opening),
    CloseTurn {
        turn: TurnId,
        outcome: Outcome,
    },
    /// Closes as abandoned the turns that earlier incarnations of a controller left open.
    CloseOrphans {
        node: NodeId,
        before_incarnation: u64,
    },
    /// States that every voter has the log up to here on disk, so that it may be dropped. Only the
    /// leader knows how far the others are, so only the leader proposes it.
    CompactLog {
        through: u64,
    },
    /// Lets another controller continue an unfinished turn of a key. From then on, only that
    /// controller can close it.
    ResumeTurn {
        turn: TurnId,
        key: KeyId,
        origin: Origin,
    },
    /// Creates a tenant, or changes it.
    PutTenant(Tenant),
    /// Creates a project, or changes it. Its tenant never changes.
    PutProject(Project),
    /// Gives a deployment another name; `None` removes the alias.
    SetAlias {
        alias: DeploymentId,
        deployment: Option<DeploymentId>,
    },
    /// Cordons or drains an agent; `None` returns it to normal work.
    SetStanding {
        agent: NodeId,
        standing: Option<Standing>,
    },
    /// Cordons or quarantines a GPU, and may record that it fell off the bus. Proposed by the
    /// leader.
    HoldGpu {
        agent: NodeId,
        hold: Hold,
        fell_ms: Option<u64>,
    },
    /// Releases a GPU. Only an operator can release one from quarantine.
    ReleaseGpu {
        gpu: GpuId,
        reason: String,
        operator: bool,
    },
    /// Readmits a member that lost its data: whatever its earlier processes still propose is
    /// refused. The entry also comes after everything that they can have acknowledged
    /// (`consensus/rejoin`).
    Readmit {
        node: NodeId,
    },
    /// Records that a backup was stored.
    NoteBackup(LastBackup),
    /// Orders an agent to repair GPUs; refused beyond the budget. Proposed by the leader.
    OrderRepair {
        agent: NodeId,
        action: Action,
        gpus: Vec<Target>,
    },
    /// Ends an order, with the outcome that its agent reported or because no report came.
    EndRepair {
        id: u64,
        outcome: RepairOutcome,
        reason: String,
    },
    /// Replaces a deployment. Refused if it is no longer equal to `was`, so that two operators do
    /// not undo each other's changes.
    Redeploy {
        was: Deployment,
        deployment: Deployment,
    },
    /// Reports which program its proposer runs; `members` are all controllers of the site.
    ReportProgram {
        program: Program,
        members: Vec<NodeId>,
    },
    /// Deletes a revoked key.
    DeleteKey(KeyId),
    /// Refuses the certificates that a node had before its current one.
    RevokeCertificates(Revocation),
    /// Stores a key's hash under another pepper: the key was just used, and the pepper is the
    /// current one.
    RehashKey {
        key: KeyId,
        secret_hash: Hash,
        pepper: Hash,
    },
    /// Deletes a model revision; refused while anything uses it.
    RemoveModel(Hash),
    /// Replaces the scopes and quotas of a key.
    SetPolicy {
        key: KeyId,
        policy: Policy,
    },
    /// Gives a key pair a second secret, sealed under the master key.
    AddSecret {
        key: KeyId,
        sealed: Vec<u8>,
    },
    /// Withdraws the older of a key pair's two secrets.
    RetireSecret(KeyId),
    /// Counts a request that opens no turn against rate limits, and uses up its nonce.
    CountRequest(quota::Request),
    /// Closes a finished turn, and appends its sealed messages to its context.
    AppendTurn {
        turn: TurnId,
        outcome: Outcome,
        #[serde(with = "raw")]
        sealed: Vec<u8>,
    },
    /// Erases a stored turn and all that follow from it; `None` erases all of the project's.
    Erase {
        project: ProjectId,
        turn: Option<TurnId>,
    },
    /// Removes some of what has expired. Proposed by the leader.
    Expire,
    /// Like `CompactLog`, and every member also removes what is left of the entries in its file.
    PurgeLog {
        through: u64,
    },
    /// Applies erasures that were stored next to a backup.
    RepeatErasures(Vec<Erasure>),
    /// Adds exchanges with their sealed texts from a tenant's backup, parents first.
    ImportExchanges(Vec<(Exchange, Vec<u8>)>),
    /// Accepts a request that is answered in the background.
    Submit {
        request: Background,
        #[serde(with = "raw")]
        sealed: Vec<u8>,
    },
    /// Gives up such a request.
    StopBackground {
        project: ProjectId,
        turn: TurnId,
        stop: Stop,
    },
    /// Carries out and records a call of the admin API.
    Administer {
        call: Call,
        effect: Effect,
    },
    /// Like `ResumeTurn`, for a turn that began at the other site.
    AdoptTurn(Opening),
    Sites(Order),
    Alerts(alerts::Order),
    /// Gives a project a word list, or replaces its list.
    PutFilter(Filter),
    RemoveFilter(ProjectId),
    Audit(audit::Order),
    Items(items::Order),
    /// Replaces the options of a deployment. Refused if they are no longer equal to `was`.
    SetOptions {
        was: Tagged<Options>,
        new: DeploymentOptions,
    },
    /// Makes this site's cached answers unreachable: those of one tenant, or all.
    ClearCache(Option<TenantId>),
    SetSafeguards(Tagged<Safeguards>),
    SetNote {
        key: KeyId,
        note: String,
    },
    Remove(Removal),
    /// Unloads an idle deployment at this site, or loads it again.
    SetAsleep {
        deployment: DeploymentId,
        asleep: bool,
    },
    UpdateMasterKeys(Tagged<master_keys::Update>),
    ResealSecrets(Vec<Tagged<master_keys::Resealed>>),
    /// Replaces the list of this site's controllers. Refused unless it has the next version.
    SetMembers(Tagged<Membership>),
    Objects(crate::items::objects::Order),
    Erasures(crate::retention::Order),
    History(crate::cluster::histories::Order),
    Ageing(crate::ageing::Order),
    /// Runs `command` only if the caller's key still allows it at `now_ms`, the proposer's wall clock.
    Authorized {
        authority: Tagged<Authority>,
        now_ms: u64,
        command: Box<Command>,
    },
    /// Gives a project a guard service; `None` removes it.
    SetGuard {
        project: ProjectId,
        guard: Option<Tagged<Guard>>,
    },
    /// Lets a project reach a hosted provider; `None` withdraws that.
    SetProviderAccess {
        project: ProjectId,
        provider: String,
        access: Option<Tagged<Access>>,
    },
    /// Creates or replaces a route; `None` removes it.
    SetRoute {
        name: DeploymentId,
        route: Option<Tagged<Route>>,
    },
    /// Like `Submit`, for a request that is erased with its end user.
    SubmitForUser {
        user: UserDigest,
        request: Background,
        #[serde(with = "raw")]
        sealed: Vec<u8>,
    },
    /// Changes the number of replicas at this site, within the deployment's bounds.
    Scale(Tagged<ScalingChange>),
    /// `None` removes it.
    SetDisplayName {
        of: Named,
        name: Option<String>,
    },
    /// Gives back the tokens that an abandoned turn cannot have used. Proposed by the leader.
    ReleaseTokens(Tagged<Release>),
    /// Records how a deployment's changes have fared at this site; `None` forgets it.
    SetRollout {
        deployment: DeploymentId,
        rollout: Option<Box<Tagged<Rollout>>>,
    },
    /// Runs `command` only if what it was computed from has not changed since.
    IfUnchanged {
        expected: Vec<Expected>,
        command: Box<Command>,
    },
}

/// What a call does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Effect {
    Change(Box<Command>),
    /// It changes nothing that is replicated. The two texts describe what it does change.
    Local {
        before: String,
        after: String,
    },
    Refused(String),
}

impl Command {
    pub fn set_rollout(deployment: DeploymentId, rollout: Option<Rollout>) -> Self {
        let rollout = rollout.map(|rollout| Box::new(Tagged(rollout)));
        Self::SetRollout {
            deployment,
            rollout,
        }
    }

    /// Makes the command depend on what its proposer has read. Below feature level 4, that cannot be compared.
    pub fn expecting(self, expected: Vec<Expected>, usable_level: u16) -> Self {
        if expected.is_empty() || usable_level < FOURTH {
            return self;
        }
        let command = Box::new(self);
        Self::IfUnchanged { expected, command }
    }

    /// The feature level that a group must have before this may be proposed (`state/cluster/level`).
    ///
    /// There is no wildcard, so a new command or order does not compile until it has a level.
    pub fn level(&self) -> u16 {
        match self {
            Command::CreateKey(key) => key.policy.level(),
            Command::PutProject(project) => project.policy.level(),
            Command::SetPolicy { policy, .. } => policy.level(),
            Command::RevokeKey(..)
            | Command::Undeploy(..)
            | Command::SetPlan { .. }
            | Command::OpenTurn(..)
            | Command::CloseTurn { .. }
            | Command::CloseOrphans { .. }
            | Command::CompactLog { .. }
            | Command::ResumeTurn { .. }
            | Command::PutTenant(..)
            | Command::SetAlias { .. }
            | Command::SetStanding { .. }
            | Command::HoldGpu { .. }
            | Command::ReleaseGpu { .. }
            | Command::Readmit { .. }
            | Command::NoteBackup(..)
            | Command::OrderRepair { .. }
            | Command::EndRepair { .. }
            | Command::ReportProgram { .. }
            | Command::DeleteKey(..)
            | Command::RevokeCertificates(..)
            | Command::RehashKey { .. }
            | Command::RemoveModel(..)
            | Command::AddSecret { .. }
            | Command::RetireSecret(..)
            | Command::CountRequest(..)
            | Command::AppendTurn { .. }
            | Command::Erase { .. }
            | Command::Expire
            | Command::PurgeLog { .. }
            | Command::ImportExchanges(..)
            | Command::Submit { .. }
            | Command::StopBackground { .. }
            | Command::AdoptTurn(..)
            | Command::RemoveFilter(..) => FIRST,
            Command::ReleaseTokens(_) => FOURTH,
            Command::PutFilter(filter) => filter.level(),
            Command::Sites(order) => order.level(),
            Command::History(_) => izar_common::wire::level::THIRD,
            Command::Alerts(order) => order.level(),
            Command::Audit(order) => order.level(),
            Command::Items(order) => order.level(),
            Command::Administer { effect, .. } => match effect {
                Effect::Change(command) => command.level(),
                Effect::Local { .. } | Effect::Refused(_) => FIRST,
            },
            Command::Authorized { command, .. } => {
                command.level().max(izar_common::wire::level::THIRD)
            }
            Command::IfUnchanged { command, .. } => command.level().max(FOURTH),
            Command::RegisterModel(manifest) => manifest.level(),
            Command::RepeatErasures(all) => all.iter().map(Erasure::level).fold(FIRST, u16::max),
            Command::Erasures(_) | Command::SubmitForUser { .. } => izar_common::wire::level::THIRD,
            Command::SetOptions { was, new } => was.level().max(new.options.level()),
            Command::Deploy(deployment) => deployment.engine.level(),
            Command::Redeploy { was, deployment } => {
                was.engine.level().max(deployment.engine.level())
            }
            Command::ClearCache(_)
            | Command::UpdateMasterKeys(_)
            | Command::ResealSecrets(_)
            | Command::SetMembers(_)
            | Command::Objects(_)
            | Command::SetNote { .. }
            | Command::Remove(_)
            | Command::SetAsleep { .. } => izar_common::wire::level::SECOND,
            Command::Ageing(_)
            | Command::Scale(_)
            | Command::SetGuard { .. }
            | Command::SetDisplayName { .. }
            | Command::SetProviderAccess { .. }
            | Command::SetRoute { route: None, .. } => izar_common::wire::level::THIRD,
            Command::SetRoute {
                route: Some(route), ..
            } => route.level(),
            Command::SetSafeguards(new) => new.level(),
            Command::SetRollout { .. } => FOURTH,
        }
    }

    /// The list of controllers that the command sets. Raft must know, because it counts votes by it.
    pub fn new_members(&self) -> Option<&Membership> {
        match self {
            Command::SetMembers(list) => Some(&list.0),
            Command::Administer {
                effect: Effect::Change(command),
                ..
            }
            | Command::IfUnchanged { command, .. }
            | Command::Authorized { command, .. } => command.new_members(),
            _ => None,
        }
    }

    /// Whether this site's own feature level is enough, because the partner never sees its rows. The date must
    /// advance, and histories must be told apart, whatever the partner runs.
    pub fn is_local(&self) -> bool {
        match self {
            Command::Ageing(order) => order.is_local(),
            Command::SetRollout { .. } => true,
            Command::History(_) | Command::Sites(Order::NoteRival(_) | Order::TakeBack(_)) => true,
            Command::Administer {
                effect: Effect::Change(command),
                ..
            } => command.is_local(),
            _ => false,
        }
    }

    /// Whether the command may wait for the next batch, because no request waits for its reply.
    pub fn may_ride(&self) -> bool {
        matches!(self, Command::CloseTurn { .. })
    }
    /// Estimates how many bytes the command takes in a batch. It may be too high, but hardly ever
    /// too low.
    pub fn weight(&self) -> usize {
        /// Covers the ids (at most 101 bytes each), numbers and hashes of any command.
        const FIXED: usize = 840;
        /// A worker of a plan: an agent's name of at most 63 bytes, a deployment's and a worker's
        /// of 101, a hash, options.
        const WORKER: usize = 400;
        /// What drafting adds to them: named fields, and a hash.
        const DRAFT: usize = 120;
        /// A GPU of an order: its identity and an index.
        const TARGET: usize = 80;
        /// A name and its length.
        const NAME: usize = 64;
        /// A policy whose lists are as long as the admin socket allows.
        const POLICY: usize = 8 << 10;
        /// Two deployments with all their labels and options, and a reason.
        const ROLLOUT: usize = 20 << 10;
        let labels = |deployment: &Deployment| -> usize {
            deployment
                .constraints
                .labels
                .iter()
                .map(|(key, value)| key.len() + value.len() + 20)
                .sum()
        };
        let ending = |outcome: &Outcome| {
            let items =
                |course: &Course| course.hits.len() + course.answers.len() + course.agents.len();
            let reason = match outcome {
                Outcome::Failed { reason, .. } => reason.len(),
                _ => 0,
            };
            reason + outcome.course().map_or(0, items) * NAME
        };
        FIXED
            + match self {
                Command::CreateKey(key) => POLICY + key.note.len(),
                Command::SetPolicy { .. } | Command::PutProject(_) => POLICY,
                Command::PutFilter(filter) => filter.text.len(),
                Command::SetRoute {
                    route: Some(route), ..
                } => (route.listed().count() + route.also_hosted.len()) * WORKER,
                Command::SetMembers(list) => list.members.len() * FIXED,
                Command::OpenTurn(opening) | Command::AdoptTurn(opening) => {
                    (opening.details.hits.len() + opening.details.sources.len()) * NAME
                        + opening.details.parameters.len()
                }
                Command::CloseTurn { outcome, .. } => ending(outcome),
                Command::AppendTurn {
                    outcome, sealed, ..
                } => ending(outcome) + sealed.len(),
                Command::Submit { sealed, .. } | Command::SubmitForUser { sealed, .. } => {
                    sealed.len()
                }
                Command::PutTenant(tenant) => tenant.storage.as_ref().map_or(0, String::len),
                Command::Sites(order) => order.weight(),
                Command::Alerts(order) => order.weight(),
                Command::Audit(order) => order.weight(),
                Command::Items(order) => order.text().map_or(0, <[u8]>::len),
                Command::Objects(order) => order.text().map_or(0, <[u8]>::len),
                Command::RepeatErasures(all) => all.len() * FIXED,
                Command::Erasures(order) => order.weight(),
                Command::ResealSecrets(all) => all.len() * FIXED,
                Command::ImportExchanges(all) => {
                    all.iter().map(|(_, sealed)| FIXED + sealed.len()).sum()
                }
                Command::StopBackground {
                    stop: Stop::Failed { reason },
                    ..
                } => reason.len(),
                Command::Authorized { command, .. } => command.weight(),
                Command::IfUnchanged { expected, command } => {
                    expected.len() * (FIXED + POLICY) + command.weight()
                }
                Command::Administer { call, effect } => {
                    let inner = match effect {
                        Effect::Change(command) => command.weight(),
                        Effect::Local { .. } | Effect::Refused(_) => 0,
                    };
                    call.actor.len() + call.request.len() + inner
                }
                Command::RegisterModel(manifest) => {
                    let files = manifest
                        .all_files()
                        .map(|file| file.name.len() + 64)
                        .sum::<usize>();
                    files + manifest.name.len() + manifest.architecture.len()
                }
                Command::SetRollout { .. } => ROLLOUT,
                Command::Deploy(deployment) => labels(deployment),
                Command::Redeploy { was, deployment } => FIXED + labels(was) + labels(deployment),
                Command::SetPlan { plan, .. } => {
                    let external = plan
                        .workers
                        .values()
                        .filter(|place| place.engine.external.is_some());
                    let places = plan.workers.values();
                    let drafting = places.filter(|place| place.engine.draft.is_some());
                    plan.agents().count() * WORKER
                        + drafting.count() * DRAFT
                        + external.count() * izar_common::wire::external::OPTIONS_BYTES
                }
                Command::HoldGpu { hold, .. } => hold.reason.len() + hold.boot.len(),
                Command::NoteBackup(backup) => backup.kept_as.len(),
                Command::ReleaseGpu { reason, .. } | Command::EndRepair { reason, .. } => {
                    reason.len()
                }
                Command::OrderRepair { gpus, .. } => gpus.len() * TARGET,
                Command::ReportProgram { program, members } => {
                    program.version.len() + members.len() * NAME
                }
                _ => 0,
            }
    }
}

/// The command that restores exchanges from a backup with these wipes.
pub fn import_exchanges(wipes: &[Erasure], all: Vec<(Exchange, Vec<u8>)>) -> Command {
    let owners = all.iter().map(|(it, _)| (&it.tenant, &it.project));
    match reaching(wipes, &owners.collect::<Vec<_>>()) {
        Some(wipes) => Command::Erasures(retention::Order::ImportExchanges(wipes, all)),
        None => Command::ImportExchanges(all),
    }
}

/// The same for a part of an item.
pub fn import_part(wipes: &[Erasure], part: Part, sealed: Vec<u8>) -> Command {
    match reaching(wipes, &[(&part.item.tenant, &part.item.project)]) {
        Some(wipes) => {
            Command::Erasures(retention::Order::ImportPart(wipes, Box::new(part), sealed))
        }
        None => Command::Items(items::Order::Import(part, sealed)),
    }
}

fn reaching(wipes: &[Erasure], owners: &[(&TenantId, &ProjectId)]) -> Option<Vec<Erasure>> {
    let is_needed = |wipe: &&Erasure| {
        let mut owners = owners.iter();
        owners.any(|(tenant, project)| wipe.reaches(tenant, project))
    };
    let needed: Vec<_> = wipes.iter().filter(is_needed).cloned().collect();
    (!needed.is_empty()).then_some(needed)
}
