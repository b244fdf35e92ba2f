//! The commands that change the replicated state, and its replies.
//!
//! A command carries every time and every random value that it needs, so `ReplicatedState::apply` has the
//! same result on every member. Commands travel in batches: one fsync serves many requests.

pub(crate) mod footprint;
mod served_level;

use izar_common::clock::Hlc;
use izar_common::health::gpu::{GpuHealthHold, GpuRepairAction, GpuRepairOutcome};
use izar_common::id::{ApiKeyId, DeploymentId, GpuId, Hash, NodeId, ProjectId, TenantId, TurnId};
use izar_common::manifest::ModelManifest;
use izar_common::tls::Revocation;
use izar_common::wire::level::{
    FEATURE_LEVEL_1, FEATURE_LEVEL_2, FEATURE_LEVEL_5, FEATURE_LEVEL_6,
};
use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use crate::access::authority::CallerAndRequiredScope;
use crate::access::external_services::{ProjectGuardRule, ProviderAccess};
use crate::access::filters::ProjectWordList;
use crate::access::keys::ApiKey;
use crate::access::policy::Policy;
use crate::access::safeguards::AdminSafeguards;
use crate::access::tenants::{Project, Tenant};
use crate::audit::acts::AdminCallActorAndRequest;
use crate::base::head::ProgramVersion;
pub use crate::base::journal::CommandReply;
use crate::base::names::{DisplayNameOwner, QuotaAccountId, RemovedTenantOrProjectId};
pub use crate::base::rejection::CommandRejection;
use crate::cluster::last_backup::LastBackup;
use crate::cluster::members::RaftMembership;
use crate::cluster::{alerts, master_keys};
use crate::conversations::ConversationExchange;
use crate::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use crate::deployments::Deployment;
use crate::deployments::options::{DeploymentOptions, ServingOptions};
use crate::deployments::plan::{PlacementPlan, Standing};
use crate::deployments::repairs::GpuRepairTarget;
use crate::deployments::rollouts::RolloutStatus;
use crate::deployments::routes::ModelRoute;
use crate::deployments::scaling::ScalingChange;
use crate::erasures::ErasureRecord;
use crate::items::{self, ProjectItemPart};
use crate::preconditions::CommandPrecondition;
use crate::prohibitions::ProhibitionBatch;
use crate::sites::PartnerSiteCommand;
pub use crate::turns::ControllerIncarnation;
use crate::turns::release::TurnTokenReservationRelease;
use crate::turns::user::EndUserDigest;
use crate::turns::{TurnAnswerAuditDetails, TurnOpening, TurnOutcome, quota};
use crate::{audit, retention};

/// Commands of one controller that are committed together, as one Raft entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommandBatch {
    pub origin: ControllerIncarnation,
    /// Counts the batches of an origin from 1. A batch that is proposed twice takes effect once.
    pub seq: u64,
    /// Every batch with a lower number has been answered and will not be sent again.
    #[serde(rename = "floor")]
    pub oldest_in_flight_seq: u64,
    /// The proposer's clock when it made the batch.
    #[serde(rename = "at")]
    pub proposed_at: Hlc,
    pub commands: Vec<Command>,
}

impl WireMessage for CommandBatch {
    const MESSAGE_TYPE: u16 = 64;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// One change that a controller proposes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    CreateKey(ApiKey),
    RevokeKey(ApiKeyId),
    RegisterModel(ModelManifest),
    Deploy(Deployment),
    Undeploy(DeploymentId),
    /// The leader's plan: which worker runs where. It is refused if `based_on`, the version of the plan that it was
    /// computed from, is no longer the current one.
    SetPlan {
        based_on: u64,
        plan: PlacementPlan,
    },
    OpenTurn(TurnOpening),
    CloseTurn {
        turn: TurnId,
        outcome: TurnOutcome,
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
        key: ApiKeyId,
        origin: ControllerIncarnation,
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
        hold: GpuHealthHold,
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
        action: GpuRepairAction,
        gpus: Vec<GpuRepairTarget>,
    },
    /// Ends a repair, with the outcome that its agent reported or because no report came.
    EndRepair {
        id: u64,
        outcome: GpuRepairOutcome,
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
        program: ProgramVersion,
        members: Vec<NodeId>,
    },
    /// Deletes a revoked key.
    DeleteKey(ApiKeyId),
    /// Refuses the certificates that a node had before its current one.
    RevokeCertificates(Revocation),
    /// Stores a key's hash under another pepper: the key was just used, and the pepper is the
    /// current one.
    RehashKey {
        key: ApiKeyId,
        secret_hash: Hash,
        pepper: Hash,
    },
    /// Deletes a model revision; refused while anything uses it.
    RemoveModel(Hash),
    /// Replaces the scopes and quotas of a key.
    SetPolicy {
        key: ApiKeyId,
        policy: Policy,
    },
    /// Gives a key pair a second secret, sealed under the master key.
    AddSecret {
        key: ApiKeyId,
        sealed: Vec<u8>,
    },
    /// Withdraws the older of a key pair's two secrets.
    RetireSecret(ApiKeyId),
    /// Counts a request that opens no turn against rate limits, and uses up its nonce.
    CountRequest(quota::TurnlessRateLimitCharge),
    /// Closes a finished turn, and appends its sealed messages to its context.
    AppendTurn {
        turn: TurnId,
        outcome: TurnOutcome,
        #[serde(with = "raw_bytes")]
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
    RepeatErasures(Vec<ErasureRecord>),
    /// Adds exchanges with their sealed texts from a tenant's backup, parents first.
    ImportExchanges(Vec<(ConversationExchange, Vec<u8>)>),
    /// Accepts a request that is answered in the background.
    Submit {
        request: BackgroundRequest,
        #[serde(with = "raw_bytes")]
        sealed: Vec<u8>,
    },
    /// Cancels a background request, or records that it failed.
    StopBackground {
        project: ProjectId,
        turn: TurnId,
        stop: BackgroundRequestStopReason,
    },
    /// Carries out and records a call of the admin API.
    Administer {
        call: AdminCallActorAndRequest,
        effect: AdminCallEffect,
    },
    /// Like `ResumeTurn`, for a turn that began at the other site.
    AdoptTurn(TurnOpening),
    Sites(PartnerSiteCommand),
    Alerts(alerts::AlertCommand),
    /// Gives a project a word list, or replaces its list.
    PutFilter(ProjectWordList),
    RemoveFilter(ProjectId),
    Audit(audit::AuditCommand),
    Items(items::ItemCommand),
    /// Replaces the options of a deployment. Refused if they are no longer equal to `was`.
    SetOptions {
        was: Extensible<ServingOptions>,
        new: DeploymentOptions,
    },
    /// Makes this site's cached answers unreachable: those of one tenant, or all.
    ClearCache(Option<TenantId>),
    SetSafeguards(Extensible<AdminSafeguards>),
    SetNote {
        key: ApiKeyId,
        note: String,
    },
    Remove(RemovedTenantOrProjectId),
    /// Unloads an idle deployment at this site, or loads it again.
    SetAsleep {
        deployment: DeploymentId,
        asleep: bool,
    },
    UpdateMasterKeys(Extensible<master_keys::MasterKeyFingerprintsUpdate>),
    ResealSecrets(Vec<Extensible<master_keys::ResealedSecret>>),
    /// Replaces the list of this site's controllers. Refused unless it has the next version.
    SetMembers(Extensible<RaftMembership>),
    Objects(crate::items::objects::ObjectStoreCommand),
    Erasures(crate::retention::ErasureCommand),
    History(crate::cluster::histories::BackupLineageCommand),
    /// Advances or confirms the site's date, by which stored data expires.
    Ageing(crate::site_date::SiteClockOrAuditExpiryCommand),
    /// Runs `command` only if the caller's key still allows it at `now_ms`, the proposer's wall clock.
    Authorized {
        authority: Extensible<CallerAndRequiredScope>,
        now_ms: u64,
        command: Box<Command>,
    },
    /// Gives a project a guard service; `None` removes it.
    SetGuard {
        project: ProjectId,
        guard: Option<Extensible<ProjectGuardRule>>,
    },
    /// Lets a project reach a hosted provider; `None` withdraws that.
    SetProviderAccess {
        project: ProjectId,
        provider: String,
        access: Option<Extensible<ProviderAccess>>,
    },
    /// Creates or replaces a route; `None` removes it.
    SetRoute {
        name: DeploymentId,
        route: Option<Extensible<ModelRoute>>,
    },
    /// Like `Submit`, for a request that is erased with its end user.
    SubmitForUser {
        user: EndUserDigest,
        request: BackgroundRequest,
        #[serde(with = "raw_bytes")]
        sealed: Vec<u8>,
    },
    /// Changes the number of replicas at this site, within the deployment's bounds.
    Scale(Extensible<ScalingChange>),
    /// Sets the display name of a tenant or project; `None` removes it.
    SetDisplayName {
        of: DisplayNameOwner,
        name: Option<String>,
    },
    /// Gives back the tokens that an abandoned turn cannot have used. Proposed by the leader.
    ReleaseTokens(Extensible<TurnTokenReservationRelease>),
    /// Records whether a deployment's changes have started at this site; `None` removes the record.
    SetRollout {
        deployment: DeploymentId,
        rollout: Option<Box<Extensible<RolloutStatus>>>,
    },
    /// Runs `command` only if what it was computed from has not changed since.
    IfUnchanged {
        expected: Vec<CommandPrecondition>,
        command: Box<Command>,
    },
    /// Lets the projects of a tenant share one prefix cache, or separates them again.
    SharePrefixCache {
        tenant: TenantId,
        is_shared: bool,
    },
    /// Sets the tokens that a tenant or a project may use in a month; `None` lifts the limit.
    SetMonthlyBudget {
        account: QuotaAccountId,
        tokens: Option<u64>,
    },
    /// Applies prohibitions that were stored next to a backup.
    RepeatProhibitions(ProhibitionBatch),
}

/// What a call of the admin API does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AdminCallEffect {
    Change(Box<Command>),
    /// It changes nothing that is replicated. The two texts describe what it does change.
    Local {
        before: String,
        after: String,
    },
    Refused(String),
}

impl Command {
    pub fn set_rollout(deployment: DeploymentId, rollout: Option<RolloutStatus>) -> Self {
        let rollout = rollout.map(|rollout| Box::new(Extensible(rollout)));
        Self::SetRollout {
            deployment,
            rollout,
        }
    }

    /// Makes the command conditional on what its proposer has read.
    pub fn with_preconditions(self, preconditions: Vec<CommandPrecondition>) -> Self {
        if preconditions.is_empty() {
            return self;
        }
        let command = Box::new(self);
        Self::IfUnchanged {
            expected: preconditions,
            command,
        }
    }

    /// The feature level that a group must have before this may be proposed (`state/cluster/level`).
    ///
    /// There is no wildcard, so a new command or subcommand does not compile until it has a level.
    pub fn level(&self) -> u16 {
        match self {
            Command::CreateKey(_)
            | Command::PutProject(_)
            | Command::SetPolicy { .. }
            | Command::RevokeKey(..)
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
            | Command::NoteBackup(..)
            | Command::OrderRepair { .. }
            | Command::EndRepair { .. }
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
            | Command::RemoveFilter(..)
            | Command::ReleaseTokens(_)
            | Command::PutFilter(_)
            | Command::RegisterModel(_)
            | Command::Erasures(_)
            | Command::SubmitForUser { .. }
            | Command::ClearCache(_)
            | Command::UpdateMasterKeys(_)
            | Command::ResealSecrets(_)
            | Command::Objects(_)
            | Command::SetNote { .. }
            | Command::Remove(_)
            | Command::SetAsleep { .. }
            | Command::Ageing(_)
            | Command::Scale(_)
            | Command::SetGuard { .. }
            | Command::SetDisplayName { .. }
            | Command::SetProviderAccess { access: None, .. }
            | Command::SetRoute { route: None, .. }
            | Command::SetSafeguards(_)
            | Command::SetRollout { .. } => FEATURE_LEVEL_5,
            // A site with old data may need these to rise to the level at which it serves.
            Command::ReportProgram { .. } | Command::Readmit { .. } => FEATURE_LEVEL_1,
            Command::SetMembers(_) => FEATURE_LEVEL_2,
            Command::SharePrefixCache { .. }
            | Command::SetMonthlyBudget { .. }
            | Command::RepeatProhibitions(_) => FEATURE_LEVEL_6,
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                deployment.engine.level()
            }
            Command::SetProviderAccess {
                access: Some(access),
                ..
            } => access.level(),
            Command::SetOptions { new, .. } => new.options.level(),
            Command::SetRoute {
                route: Some(route), ..
            } => route.level(),
            Command::Sites(command) => command.level(),
            Command::History(command) => command.level(),
            Command::Alerts(command) => command.level(),
            Command::Audit(command) => command.level(),
            Command::Items(command) => command.level(),
            Command::Administer { effect, .. } => match effect {
                AdminCallEffect::Change(command) => command.level(),
                AdminCallEffect::Local { .. } | AdminCallEffect::Refused(_) => FEATURE_LEVEL_5,
            },
            Command::Authorized { command, .. } => command.level(),
            Command::IfUnchanged { expected, command } => expected
                .iter()
                .map(CommandPrecondition::level)
                .fold(command.level(), u16::max),
            Command::RepeatErasures(erasures) => erasures
                .iter()
                .map(ErasureRecord::level)
                .fold(FEATURE_LEVEL_5, u16::max),
        }
    }

    /// The membership that the command sets. Raft must know it, because it counts votes by it.
    pub fn new_members(&self) -> Option<&RaftMembership> {
        match self {
            Command::SetMembers(membership) => Some(&membership.0),
            Command::Administer {
                effect: AdminCallEffect::Change(command),
                ..
            }
            | Command::IfUnchanged { command, .. }
            | Command::Authorized { command, .. } => command.new_members(),
            _ => None,
        }
    }

    /// Whether this site's own feature level is enough for the command, because the partner never sees its rows.
    /// Whatever version the partner runs, `Ageing` must advance the site's date so that data expires, and `History`
    /// must give backups the id of the line of data that they belong to.
    pub fn is_site_local(&self) -> bool {
        match self {
            Command::Ageing(command) => command.is_site_local(),
            Command::SetRollout { .. } | Command::Sites(PartnerSiteCommand::AwaitLacks { .. }) => {
                true
            }
            // The other site only gets rows of level 5 from it, and a restored site may not have reached that site yet.
            Command::RepeatProhibitions(_) => true,
            Command::History(_)
            | Command::Sites(
                PartnerSiteCommand::NoteRival(_)
                | PartnerSiteCommand::TakeBack(_)
                | PartnerSiteCommand::Leave(_)
                | PartnerSiteCommand::Retire(_)
                | PartnerSiteCommand::NoteRetired
                | PartnerSiteCommand::NoteComplete(_)
                | PartnerSiteCommand::Join(_),
            ) => true,
            Command::Administer {
                effect: AdminCallEffect::Change(command),
                ..
            } => command.is_site_local(),
            _ => false,
        }
    }

    /// Whether the command may wait for the next batch, because no request waits for its reply.
    pub fn can_wait_for_next_batch(&self) -> bool {
        matches!(self, Command::CloseTurn { .. })
    }
    /// Estimates how many bytes the command takes in a batch. It may be too high, but hardly ever
    /// too low.
    pub fn estimated_bytes(&self) -> usize {
        /// Covers the ids (at most 101 bytes each), numbers and hashes of any command.
        const BASE_COMMAND_BYTES: usize = 840;
        /// A worker of a plan: an agent's name of at most 63 bytes, a deployment's and a worker's
        /// of 101, a hash, options.
        const MAX_ENCODED_PLACEMENT_BYTES: usize = 400;
        /// What a draft model adds to those options: named fields, and a hash.
        const MAX_DRAFT_MODEL_OPTIONS_BYTES: usize = 120;
        /// A GPU of a repair: its id and an index.
        const MAX_ENCODED_REPAIR_GPU_BYTES: usize = 80;
        /// A name and its length.
        const MAX_ENCODED_NAME_BYTES: usize = 64;
        /// A policy whose lists are as long as the admin socket allows.
        const KEY_POLICY_BYTES_ESTIMATE: usize = 8 << 10;
        /// Two deployments with all their labels and options, and a reason.
        const MAX_ROLLOUT_BYTES: usize = 20 << 10;
        let label_bytes = |deployment: &Deployment| -> usize {
            deployment
                .constraints
                .labels
                .iter()
                .map(|(key, value)| key.len() + value.len() + 20)
                .sum()
        };
        let outcome_bytes = |outcome: &TurnOutcome| {
            let name_count = |answer_details: &TurnAnswerAuditDetails| {
                answer_details.hits.len()
                    + answer_details.answer_digests.len()
                    + answer_details.agents.len()
            };
            let reason = match outcome {
                TurnOutcome::Failed { reason, .. } => reason.len(),
                _ => 0,
            };
            reason + outcome.answer_details().map_or(0, name_count) * MAX_ENCODED_NAME_BYTES
        };
        BASE_COMMAND_BYTES
            + match self {
                Command::CreateKey(key) => KEY_POLICY_BYTES_ESTIMATE + key.note.len(),
                Command::SetPolicy { .. } | Command::PutProject(_) => KEY_POLICY_BYTES_ESTIMATE,
                Command::PutFilter(filter) => filter.text.len(),
                Command::SetRoute {
                    route: Some(route), ..
                } => {
                    (route.targets_and_fallbacks().count() + route.also_hosted.len())
                        * MAX_ENCODED_PLACEMENT_BYTES
                }
                Command::SetMembers(membership) => membership.members.len() * BASE_COMMAND_BYTES,
                Command::OpenTurn(opening) | Command::AdoptTurn(opening) => {
                    (opening.details.hits.len() + opening.details.sources.len())
                        * MAX_ENCODED_NAME_BYTES
                        + opening.details.parameters.len()
                }
                Command::CloseTurn { outcome, .. } => outcome_bytes(outcome),
                Command::AppendTurn {
                    outcome, sealed, ..
                } => outcome_bytes(outcome) + sealed.len(),
                Command::Submit { sealed, .. } | Command::SubmitForUser { sealed, .. } => {
                    sealed.len()
                }
                Command::PutTenant(tenant) => tenant.storage.as_ref().map_or(0, String::len),
                Command::History(command) => command.weight(),
                Command::Sites(command) => command.weight(),
                Command::Alerts(command) => command.estimated_bytes(),
                Command::Audit(command) => command.estimated_bytes(),
                Command::Items(command) => command.sealed_text().map_or(0, <[u8]>::len),
                Command::Objects(command) => command.text().map_or(0, <[u8]>::len),
                Command::RepeatErasures(all) => all.len() * BASE_COMMAND_BYTES,
                Command::RepeatProhibitions(batch) => batch.estimated_bytes(),
                Command::Erasures(command) => command.weight(),
                Command::ResealSecrets(all) => all.len() * BASE_COMMAND_BYTES,
                Command::ImportExchanges(all) => all
                    .iter()
                    .map(|(_, sealed)| BASE_COMMAND_BYTES + sealed.len())
                    .sum(),
                Command::StopBackground {
                    stop: BackgroundRequestStopReason::Failed { reason },
                    ..
                } => reason.len(),
                Command::Authorized { command, .. } => command.estimated_bytes(),
                Command::IfUnchanged {
                    expected: preconditions,
                    command,
                } => {
                    preconditions.len() * (BASE_COMMAND_BYTES + KEY_POLICY_BYTES_ESTIMATE)
                        + command.estimated_bytes()
                }
                Command::Administer { call, effect } => {
                    let inner = match effect {
                        AdminCallEffect::Change(command) => command.estimated_bytes(),
                        AdminCallEffect::Local { .. } | AdminCallEffect::Refused(_) => 0,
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
                Command::SetRollout { .. } => MAX_ROLLOUT_BYTES,
                Command::Deploy(deployment) => label_bytes(deployment),
                Command::Redeploy { was, deployment } => {
                    BASE_COMMAND_BYTES + label_bytes(was) + label_bytes(deployment)
                }
                Command::SetPlan { plan, .. } => {
                    let external = plan
                        .workers
                        .values()
                        .filter(|placement| placement.engine.external.is_some());
                    let placements = plan.workers.values();
                    let drafting = placements.filter(|placement| placement.engine.draft.is_some());
                    plan.agents().count() * MAX_ENCODED_PLACEMENT_BYTES
                        + drafting.count() * MAX_DRAFT_MODEL_OPTIONS_BYTES
                        + external.count() * izar_common::wire::external::MAX_ENGINE_OPTIONS_BYTES
                }
                Command::HoldGpu { hold, .. } => hold.reason.len() + hold.boot.len(),
                Command::NoteBackup(backup) => backup.kept_as.len(),
                Command::ReleaseGpu { reason, .. } | Command::EndRepair { reason, .. } => {
                    reason.len()
                }
                Command::OrderRepair { gpus, .. } => gpus.len() * MAX_ENCODED_REPAIR_GPU_BYTES,
                Command::ReportProgram { program, members } => {
                    program.version.len() + members.len() * MAX_ENCODED_NAME_BYTES
                }
                _ => 0,
            }
    }
}

/// Builds the command that restores exchanges from a backup whose site had applied these wipes.
pub fn import_exchanges(
    wipes: &[ErasureRecord],
    exchanges: Vec<(ConversationExchange, Vec<u8>)>,
) -> Command {
    let owners = exchanges
        .iter()
        .map(|(exchange, _)| (&exchange.tenant, &exchange.project));
    match relevant_wipes(wipes, &owners.collect::<Vec<_>>()) {
        Some(wipes) => {
            Command::Erasures(retention::ErasureCommand::ImportExchanges(wipes, exchanges))
        }
        None => Command::ImportExchanges(exchanges),
    }
}

/// Like `import_exchanges`, for a part of an item.
pub fn import_part(wipes: &[ErasureRecord], part: ProjectItemPart, sealed: Vec<u8>) -> Command {
    match relevant_wipes(wipes, &[(&part.item.tenant, &part.item.project)]) {
        Some(wipes) => Command::Erasures(retention::ErasureCommand::ImportPart(
            wipes,
            Box::new(part),
            sealed,
        )),
        None => Command::Items(items::ItemCommand::Import(part, sealed)),
    }
}

fn relevant_wipes(
    wipes: &[ErasureRecord],
    owners: &[(&TenantId, &ProjectId)],
) -> Option<Vec<ErasureRecord>> {
    let is_needed = |wipe: &&ErasureRecord| {
        let mut owners = owners.iter();
        owners.any(|(tenant, project)| wipe.applies_to(tenant, project))
    };
    let needed: Vec<_> = wipes.iter().filter(is_needed).cloned().collect();
    (!needed.is_empty()).then_some(needed)
}
