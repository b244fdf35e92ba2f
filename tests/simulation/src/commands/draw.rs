//! Generators of the commands whose effect no client checks. They use few names, so that commands meet.

mod cluster;

use izar_common::health::gpu::{
    GpuHealthHold, GpuRepairAction, GpuRepairOutcome, RequiredGpuRepair,
};
use izar_common::id::{ContextId, DeploymentId, Hash, ItemId, ProjectId, TurnId};
use izar_common::wire::Extensible;
use izar_state::access::external_services::{ProjectGuardRule, ProviderAccess};
use izar_state::access::filters::ProjectWordList;
use izar_state::access::keys;
use izar_state::access::nonces::RequestNonce;
use izar_state::access::policy::{ApiOperationScope, Policy};
use izar_state::access::removals::RemovedTenantOrProjectId;
use izar_state::access::safeguards::AdminSafeguards;
use izar_state::access::tenants::DisplayNameOwner;
use izar_state::base::text::SealedTextId;
use izar_state::cluster::alerts;
use izar_state::command::{Command, CommandRejection, import_exchanges, import_part};
use izar_state::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::deployments::repairs::GpuRepairTarget;
use izar_state::deployments::rollouts::{RolloutFailure, RolloutStatus};
use izar_state::deployments::routes::ModelRoute;
use izar_state::deployments::scaling::ScalingChange;
use izar_state::erasures::ErasureRecord;
use izar_state::fixture::{self, name};
use izar_state::items::objects::{self, ObjectStoreNamespaceId, ObjectStoreTaskKind};
use izar_state::items::{self, ItemKind, ItemKindDiscriminant, ProjectItem, ProjectItemPart};
use izar_state::preconditions::CommandPrecondition;
use izar_state::turns::facts::RequestRoutingFacts;
use izar_state::turns::quota::{QuotaExceeded, TurnlessRateLimitCharge};
use izar_state::turns::release::TurnTokenReservationRelease;
use izar_state::turns::usage::QuotaAccountId;
use izar_state::turns::user::EndUserDigest;
use izar_state::turns::{IdempotencyHashes, TurnOpening, TurnOutcome};
use izar_state::{
    ApiKey, ApiKeyCredential, Deployment, Project, ReplicatedConfig, ReplicatedState, Tenant, audit,
};
use rand::seq::IteratorRandom;
use rand::{random, random_range};

use super::TENANT;
use crate::clients;
use crate::controller::Controller;
use crate::history::pick;

type Drawn = Option<Vec<Command>>;

/// What a generator works with.
pub struct Draw {
    controller: Controller,
    config: ReplicatedConfig,
    project: ProjectId,
    now_ms: u64,
}

/// Asks the other site for a part of its quota, as a request does that is refused for the lack of one.
pub async fn ask_for_share(controller: &Controller, rejection: &CommandRejection) {
    if let CommandRejection::Quota(QuotaExceeded::Share(need)) = rejection {
        controller.sites.request_quota_transfer(need).await;
    }
}

fn one(command: Command) -> Drawn {
    Some(vec![command])
}

fn any<T>(choices: impl IntoIterator<Item = T>) -> Option<T> {
    choices.into_iter().choose(&mut rand::rng())
}

/// One of two names with this beginning.
fn either<T: std::str::FromStr<Err: std::fmt::Debug>>(beginning: &str) -> T {
    name(&format!("{beginning}-{}", random_range(0..2)))
}

impl Draw {
    pub fn new(controller: &Controller) -> Self {
        Self {
            controller: controller.clone(),
            config: controller
                .raft
                .state()
                .read(ReplicatedState::config_snapshot),
            project: name(TENANT),
            now_ms: controller.raft.clock().now().ms(),
        }
    }

    fn state<T>(&self, look: impl FnOnce(&ReplicatedState) -> T) -> T {
        self.controller.raft.state().read(look)
    }

    /// Encrypted bytes, as the master key's replacement expects them.
    fn seal(&self, context: &[u8]) -> Vec<u8> {
        let key = self.controller.master_key.derive_for_tenant(&name(TENANT));
        key.seal(context, b"some text")
    }
}

/// Keys, tenants and projects.
impl Draw {
    fn key_pair(&self) -> Option<&ApiKey> {
        any(self
            .config
            .keys
            .values()
            .filter(|key| key.id.as_str().starts_with("key-pair")))
    }

    fn secret(&self, key: &ApiKey) -> Vec<u8> {
        let context = keys::access_key(&key.id);
        self.controller
            .master_key
            .seal(context.as_bytes(), &random::<[u8; 16]>())
    }

    pub fn create_key_pair(&self) -> Drawn {
        let Command::CreateKey(mut key) =
            clients::key(&format!("key-pair{}", random::<u32>()), TENANT)
        else {
            unreachable!("it creates a key");
        };
        key.credential = ApiKeyCredential::Pair {
            secrets: vec![self.secret(&key)],
        };
        one(Command::CreateKey(key))
    }

    pub fn delete_key(&self) -> Drawn {
        let key = self.key_pair()?.id.clone();
        Some(vec![
            Command::RevokeKey(key.clone()),
            Command::DeleteKey(key),
        ])
    }

    pub fn rehash_key(&self) -> Drawn {
        one(Command::RehashKey {
            key: name(TENANT),
            secret_hash: Hash(random()),
            pepper: Hash(random()),
        })
    }

    pub fn set_policy(&self) -> Drawn {
        one(Command::SetPolicy {
            key: self.key_pair()?.id.clone(),
            policy: Policy {
                burst: Some(random_range(1..100)),
                operations: rand::random_bool(0.3).then(|| {
                    vec![
                        ApiOperationScope::Chat,
                        ApiOperationScope::Files,
                        ApiOperationScope::Documents,
                    ]
                }),
                ..Policy::default()
            },
        })
    }

    pub fn set_note(&self) -> Drawn {
        one(Command::SetNote {
            key: name(TENANT),
            note: random::<u16>().to_string(),
        })
    }

    pub fn add_secret(&self) -> Drawn {
        let key = self.key_pair()?;
        one(Command::AddSecret {
            key: key.id.clone(),
            sealed: self.secret(key),
        })
    }

    pub fn retire_secret(&self) -> Drawn {
        one(Command::RetireSecret(self.key_pair()?.id.clone()))
    }

    pub fn put_tenant(&self) -> Drawn {
        one(Command::PutTenant(Tenant {
            weight: random_range(1..100),
            ..Tenant::new(either("tenant"))
        }))
    }

    pub fn change_tenant(&self) -> Drawn {
        let id = either("tenant");
        let was = self.config.tenants.get(&id).cloned().map(Box::new);
        one(Command::IfUnchanged {
            expected: vec![CommandPrecondition::Tenant(id, was)],
            command: self.put_tenant()?.pop()?.into(),
        })
    }

    pub fn put_project(&self) -> Drawn {
        let tenant = pick(&mut rand::rng(), &[TENANT, "tenant-0", "tenant-1"]);
        one(Command::PutProject(Project {
            deadline_ms: random_range(0..1_000),
            ..Project::new(either("project"), name(tenant))
        }))
    }

    pub fn remove_project(&self) -> Drawn {
        let project = either("project");
        self.config.projects.get(&project)?;
        one(Command::Remove(RemovedTenantOrProjectId::Project(project)))
    }

    pub fn set_display_name(&self) -> Drawn {
        let Project { id, tenant, .. } = any(self.config.projects.values())?.clone();
        one(Command::SetDisplayName {
            of: any([
                DisplayNameOwner::Tenant(tenant.clone()),
                DisplayNameOwner::Project(id, tenant),
            ])?,
            name: random::<bool>().then_some(either("科室")),
        })
    }

    pub fn share_prefix_cache(&self) -> Drawn {
        one(Command::SharePrefixCache {
            tenant: any(self.config.tenants.keys())?.clone(),
            is_shared: random(),
        })
    }

    pub fn set_monthly_budget(&self) -> Drawn {
        let tenant = name(TENANT);
        one(Command::SetMonthlyBudget {
            account: any(QuotaAccountId::project_and_tenant(&self.project, &tenant))?,
            tokens: random::<bool>().then(|| random_range(100..10_000)),
        })
    }

    pub fn put_filter(&self) -> Drawn {
        let numbers = if random::<bool>() { " bank-card" } else { "" };
        let verdict = any(["block", "block", "pseudonymize"])?;
        let words = format!("[a] {verdict}{numbers}\nword{}\n", random::<u8>());
        one(Command::PutFilter(ProjectWordList::new(
            self.project.clone(),
            &words,
        )))
    }

    pub fn remove_filter(&self) -> Drawn {
        one(Command::RemoveFilter(self.project.clone()))
    }

    pub fn set_guard(&self) -> Drawn {
        let guard = ProjectGuardRule {
            service: either("guard"),
            checks_answers: random(),
            fails_open: random(),
        };
        one(Command::SetGuard {
            project: self.project.clone(),
            guard: random::<bool>().then_some(Extensible(guard)),
        })
    }

    pub fn set_provider_access(&self) -> Drawn {
        let access = ProviderAccess {
            documents: random(),
            real_numbers: random::<bool>().then_some(true),
        };
        one(Command::SetProviderAccess {
            project: self.project.clone(),
            provider: either("provider"),
            access: random::<bool>().then_some(Extensible(access)),
        })
    }

    pub fn set_safeguards(&self) -> Drawn {
        one(Command::SetSafeguards(Extensible(AdminSafeguards {
            separation: random(),
        })))
    }
}

/// Models and GPUs.
impl Draw {
    fn deployment(&self) -> Option<&Deployment> {
        any(self.config.deployments.values())
    }

    pub fn register_model(&self) -> Drawn {
        one(Command::RegisterModel(fixture::manifest()))
    }

    pub fn remove_model(&self) -> Drawn {
        one(Command::RemoveModel(*any(self.config.models.keys())?))
    }

    pub fn deploy(&self) -> Drawn {
        let mut deployment = Deployment {
            id: either("deployment"),
            ..fixture::deployment(random_range(1..4))
        };
        deployment.engine.is_calibrated = deployment.replicas == 3;
        deployment.engine.limits_rounding_loss = deployment.replicas == 2;
        Some(vec![
            Command::RegisterModel(fixture::manifest()),
            Command::Deploy(deployment),
        ])
    }

    pub fn redeploy(&self) -> Drawn {
        let was = self.deployment()?.clone();
        let mut deployment = Deployment {
            replicas: random_range(1..9),
            ..was.clone()
        };
        // Some changes switch the rounding too.
        deployment.engine.is_calibrated ^= deployment.replicas > 6;
        one(Command::Redeploy { was, deployment })
    }

    pub fn undeploy(&self) -> Drawn {
        one(Command::Undeploy(self.deployment()?.id.clone()))
    }

    pub fn set_alias(&self) -> Drawn {
        let target: DeploymentId = self.deployment()?.id.clone();
        one(Command::SetAlias {
            alias: either("alias"),
            deployment: random::<bool>().then_some(target),
        })
    }

    /// Routes have the names of aliases, so that they replace and hide those.
    pub fn set_route(&self) -> Drawn {
        if let Some(name) = any(self.config.routes.keys().cloned()).filter(|_| random()) {
            return one(Command::SetRoute { name, route: None });
        }
        let mut commands = self.deploy()?;
        let Some(Command::Deploy(target)) = commands.last() else {
            unreachable!("it deploys");
        };
        let mut route = ModelRoute {
            fallbacks: Vec::from_iter(self.deployment().map(|one| one.id.clone())),
            hosted: random::<bool>().then_some(name("provider-0/chat")),
            truncate_inputs: random(),
            ..ModelRoute::single_target(target.id.clone())
        };
        if random() {
            route.fallbacks.insert(0, name("provider-1/chat"));
            route.also_hosted.insert(name("provider-1/chat"));
        }
        commands.push(Command::SetRoute {
            name: either("alias"),
            route: Some(Extensible(route)),
        });
        Some(commands)
    }

    pub fn set_options(&self) -> Drawn {
        let deployment = self.deployment()?.id.clone();
        let options = Extensible(ServingOptions {
            max_answer_tokens: Some(random_range(1..100)),
            idle_after_s: Some(3_600),
            truncate_inputs: random::<bool>().then_some(true),
            trust_token_ids: random::<bool>().then_some(true),
            max_replicas: any([None, Some(2), Some(6), Some(12)])?,
            scale_up_after_s: any([None, Some(1)])?,
            scale_down_after_s: any([None, Some(1)])?,
            ..ServingOptions::default()
        });
        one(Command::SetOptions {
            was: self.config.options_of(&deployment),
            new: DeploymentOptions {
                deployment,
                options,
            },
        })
    }

    pub fn set_asleep(&self) -> Drawn {
        one(Command::SetAsleep {
            deployment: self.deployment()?.id.clone(),
            asleep: random(),
        })
    }

    /// There are no agents, so the leader soon takes these replicas back.
    pub fn scale(&self) -> Drawn {
        let mut commands = self.set_options()?;
        for deployment in self.config.deployments.values() {
            let from = self.config.desired_replicas(deployment);
            commands.push(Command::Scale(Extensible(ScalingChange {
                deployment: deployment.id.clone(),
                from,
                to: from + random_range(1..3_u32),
                reason: "requests kept waiting".into(),
                at_ms: self.now_ms,
                worker: None,
            })));
        }
        Some(commands)
    }

    pub fn set_rollout(&self) -> Drawn {
        let proven = self.deployment()?.clone();
        let failure = RolloutFailure {
            of: proven.clone(),
            reason: "out of memory".into(),
            is_reverted: random(),
        };
        let failure = random::<bool>().then_some(Extensible(failure));
        let id = proven.id.clone();
        let rollout = RolloutStatus {
            proven,
            failure,
            load_ms: any([None, Some(900_000)])?,
        };
        one(Command::set_rollout(id, Some(rollout)))
    }

    /// There are no agents, so a plan has no workers.
    pub fn set_plan(&self) -> Drawn {
        let mut plan = self.config.plan.clone();
        let based_on = plan.version;
        plan.version += 1;
        one(Command::SetPlan { based_on, plan })
    }

    pub fn hold_gpu(&self) -> Drawn {
        let hold = GpuHealthHold {
            gpu: either("gpu"),
            quarantined: rand::random_bool(0.2),
            reason: "it is too hot".into(),
            repair: RequiredGpuRepair::Reset,
            standing: false,
            boot: "first".into(),
        };
        one(Command::HoldGpu {
            agent: name("agent"),
            hold,
            fell_ms: rand::random_bool(0.2).then_some(self.now_ms),
        })
    }

    pub fn release_gpu(&self) -> Drawn {
        one(Command::ReleaseGpu {
            gpu: any(self.config.gpus.keys())?.clone(),
            reason: "it works".into(),
            operator: random(),
        })
    }

    pub fn order_repair(&self) -> Drawn {
        let record = any(self.config.gpus.values())?;
        one(Command::OrderRepair {
            agent: record.agent.clone(),
            action: GpuRepairAction::Reset,
            gpus: vec![GpuRepairTarget {
                gpu: record.gpu.clone(),
                index: record.index,
            }],
        })
    }

    pub fn end_repair(&self) -> Drawn {
        one(Command::EndRepair {
            id: *any(self.config.repairs.keys())?,
            outcome: any(GpuRepairOutcome::ALL)?,
            reason: "it has ended".into(),
        })
    }
}

/// Turns and conversations.
impl Draw {
    fn opening(&self) -> TurnOpening {
        self.controller.opening(TENANT)
    }

    fn exchange(&self) -> Option<ConversationExchange> {
        self.state(|state| any(state.contexts(&self.project, None).flatten()))
    }

    fn wipes(&self) -> Vec<ErasureRecord> {
        self.state(|state| state.applied_wipes(&name(TENANT), &self.project))
    }

    pub fn store_turn(&self) -> Drawn {
        let mut opening = self.opening();
        let turn = opening.turn;
        let parent = self.exchange().filter(|_| random());
        if let Some(user) = clients::any_user() {
            user.add_to(&mut opening.details.parameters);
        }
        opening.idempotency = Some(IdempotencyHashes {
            key_hash: Hash([random_range(0..20); 32]),
            request: Hash([0; 32]),
        });
        opening
            .details
            .sources
            .extend(self.file().map(|file| file.id).filter(|_| random()));
        opening.admission_terms.link = Some(TurnConversationLink {
            context: parent
                .as_ref()
                .map_or(ContextId(turn), |it| it.link.context),
            parent: parent.map(|it| it.turn),
            branches: true,
        });
        let append = Command::AppendTurn {
            turn,
            outcome: clients::finished(),
            sealed: self.seal(&SealedTextId::exchange(turn).0),
        };
        Some(vec![Command::OpenTurn(opening), append])
    }

    pub fn resume_turn(&self) -> Drawn {
        let unfinished = |state: &ReplicatedState| {
            let turns = state
                .turns()
                .filter(|it| it.opening.project == self.project && !it.is_finished());
            any(turns).map(|turn| turn.opening.clone())
        };
        let TurnOpening { turn, key, .. } = self.state(unfinished)?;
        let origin = self.controller.raft.origin().clone();
        let outcome = clients::finished();
        Some(vec![
            Command::ResumeTurn { turn, key, origin },
            Command::CloseTurn { turn, outcome },
        ])
    }

    /// Releases a part of an abandoned turn's reservation, or abandons a turn for the next time.
    pub fn release_tokens(&self) -> Drawn {
        let unsettled = |state: &ReplicatedState| {
            let turns = state
                .unsettled_turns()
                .filter(|(_, it)| it.opening.project == self.project);
            any(turns).map(|(closing, it)| TurnTokenReservationRelease {
                turn: it.opening.turn,
                closing,
                most_tokens: random_range(0..=it.opening.admission_terms.tokens),
            })
        };
        if let Some(release) = self.state(unsettled) {
            return one(Command::ReleaseTokens(Extensible(release)));
        }
        let opening = self.opening();
        let abandon = Command::CloseTurn {
            turn: opening.turn,
            outcome: TurnOutcome::Abandoned,
        };
        Some(vec![Command::OpenTurn(opening), abandon])
    }

    /// Charges enough days to fill the ledger, so that tallies are archived and come back.
    pub fn use_past_days(&self) -> Drawn {
        let mut openings = Vec::new();
        let mut closings = Vec::new();
        for _ in 0..8 {
            let mut opening = self.opening();
            opening.admission_terms.day.0 = opening
                .admission_terms
                .day
                .0
                .saturating_sub(10 * random_range(1..20_u32));
            closings.push(Command::CloseTurn {
                turn: opening.turn,
                outcome: clients::finished(),
            });
            openings.push(Command::OpenTurn(opening));
        }
        Some([openings, closings].concat())
    }

    pub fn adopt_turn(&self) -> Drawn {
        self.controller.config.partner.as_ref()?;
        one(Command::AdoptTurn(self.opening()))
    }

    pub fn count_request(&self) -> Drawn {
        one(Command::CountRequest(TurnlessRateLimitCharge {
            key: name(TENANT),
            nonce: Some(RequestNonce {
                signed_ms: self.now_ms,
                digest: random_range(0..10),
            }),
            rate_ms: self.now_ms,
        }))
    }

    /// Gives a project a small quota, and uses more than one site's share of it.
    pub fn spend_quota(&self) -> Drawn {
        const OWNER: &str = "frugal";
        let mut project = Project::new(name(OWNER), name(OWNER));
        project.policy.calls_per_day = Some(4);
        let mut commands = vec![
            Command::PutTenant(Tenant::new(name(OWNER))),
            Command::PutProject(project),
        ];
        if !self.config.keys.contains_key(OWNER) {
            // Real ids are random, so a key never has two dates. Both sites may create this one.
            commands.push(clients::key_created_at(OWNER, OWNER, 1_700_000_000_000));
        }
        commands.extend((0..3).map(|_| Command::OpenTurn(self.controller.opening(OWNER))));
        Some(commands)
    }

    pub fn submit(&self) -> Drawn {
        let TurnOpening {
            tenant,
            project,
            key,
            turn,
            ..
        } = self.opening();
        let sealed = self.seal(&SealedTextId::request(turn).0);
        let request = BackgroundRequest {
            tenant,
            project,
            key,
            turn,
            parent: None,
            idempotency: None,
            bytes: sealed.len() as u32,
            expires_ms: 0,
            stop: None,
        };
        one(match clients::any_user() {
            Some(user) => Command::SubmitForUser {
                user,
                request,
                sealed,
            },
            None => Command::Submit { request, sealed },
        })
    }

    pub fn stop_background(&self) -> Drawn {
        let (project, turn) =
            self.state(|state| any(state.unfinished_background_requests()).cloned())?;
        let stop = BackgroundRequestStopReason::Cancelled;
        one(Command::StopBackground {
            project,
            turn,
            stop,
        })
    }

    pub fn erase_project(&self) -> Drawn {
        one(Command::Erase {
            project: self.project.clone(),
            turn: self.exchange().map(|it| it.turn).filter(|_| random()),
        })
    }

    pub fn erase_user(&self) -> Drawn {
        let digests = vec![clients::any_user()?, EndUserDigest([9; 14])];
        let command = izar_state::retention::ErasureCommand::User(self.project.clone(), digests);
        one(Command::Erasures(command))
    }

    pub fn import_turn(&self) -> Drawn {
        let exchange = self.exchange()?;
        let sealed = self.seal(&SealedTextId::exchange(exchange.turn).0);
        one(import_exchanges(&self.wipes(), vec![(exchange, sealed)]))
    }
}

/// Files and the object store.
impl Draw {
    fn file(&self) -> Option<ProjectItem> {
        self.state(|state| any(state.items(&self.project, ItemKindDiscriminant::File, ..)))
    }

    fn new_part(&self) -> (ProjectItemPart, Vec<u8>) {
        let mut part = self.controller.file(TENANT);
        let sealed = self.seal(&part.text_id().0);
        part.bytes = sealed.len() as u32;
        (part, sealed)
    }

    pub fn put_file(&self) -> Drawn {
        let mut commands = Vec::new();
        let mut put = |kind: Option<ItemKind>, owners: &[&[ItemId]]| {
            let (mut part, sealed) = self.new_part();
            part.item.kind = kind.unwrap_or(part.item.kind);
            part.item.owners = owners.concat();
            let lineage = part.item.lineage();
            commands.push(Command::Items(items::ItemCommand::Put(part, sealed)));
            lineage
        };
        // It goes into a knowledge base, where it replaces a document, and both get changed.
        let file = put(None, &[]);
        let known =
            self.state(|state| any(state.items(&self.project, ItemKindDiscriminant::Store, ..)));
        let store = known
            .as_ref()
            .map_or_else(|| put(Some(ItemKind::Store), &[]), ProjectItem::lineage);
        let document = put(Some(ItemKind::Document), &[&store, &file]);
        let old = known.and_then(|it| {
            self.state(|state| any(state.owned_items(&it, ItemKindDiscriminant::Document)))
        });
        if let Some(old) = old {
            put(
                Some(ItemKind::Replacement),
                &[&old.lineage(), &document[1..]],
            );
        }
        put(Some(ItemKind::Passages), &[&document]);
        if random() {
            put(Some(ItemKind::Attributes), &[&document])
        } else {
            put(Some(ItemKind::Settings { space: None }), &[&store])
        };
        let is_withdrawn = random();
        put(Some(ItemKind::Withdrawal { is_withdrawn }), &[&document]);
        put(Some(ItemKind::KnowledgeBaseMark), &[&file]);
        Some(commands)
    }

    pub fn import_file(&self) -> Drawn {
        let (part, sealed) = self.new_part();
        let tenant = izar_state::retention::ErasureCommand::Tenant(name(TENANT));
        let mut commands = vec![import_part(&self.wipes(), part, sealed)];
        commands.extend(rand::random_bool(0.3).then_some(Command::Erasures(tenant)));
        Some(commands)
    }

    pub fn abandon_file(&self) -> Drawn {
        let (mut part, sealed) = self.new_part();
        part.item.parts = 2;
        let abandon = items::ItemCommand::Abandon(self.project.clone(), part.item.id);
        Some(
            [items::ItemCommand::Put(part, sealed), abandon]
                .map(Command::Items)
                .into(),
        )
    }

    pub fn remove_file(&self) -> Drawn {
        let ProjectItem {
            key, project, id, ..
        } = self.file()?;
        one(Command::Items(items::ItemCommand::Remove {
            key,
            project,
            item: id,
        }))
    }

    pub fn tag_file(&self) -> Drawn {
        let lifetime_ms = rand::random_bool(0.5).then(|| random_range(1..10_000));
        one(clients::tag(&self.file()?, lifetime_ms))
    }

    pub fn open_space(&self) -> Drawn {
        one(Command::Objects(objects::ObjectStoreCommand::Open(
            ObjectStoreNamespaceId(random()),
        )))
    }

    pub fn adopt_spaces(&self) -> Drawn {
        one(Command::Objects(objects::ObjectStoreCommand::Adopt {
            lost: Vec::new(),
        }))
    }

    pub fn put_object(&self) -> Drawn {
        let (part, sealed) = self.new_part();
        one(Command::Objects(objects::ObjectStoreCommand::Put(
            part, sealed,
        )))
    }

    pub fn move_object(&self) -> Drawn {
        let part = self.state(|state| any(state.exported_parts_of(&self.project)))?;
        let sealed = self.seal(&part.text_id().0);
        one(Command::Objects(objects::ObjectStoreCommand::Moved(
            part, sealed,
        )))
    }

    pub fn end_object_task(&self) -> Drawn {
        let queues = [
            ObjectStoreTaskKind::Moves,
            ObjectStoreTaskKind::FileDeletions,
            ObjectStoreTaskKind::ModelDeletions,
            ObjectStoreTaskKind::Rechecks,
        ];
        let task = self.state(|state| {
            any(queues
                .into_iter()
                .flat_map(|it| state.object_tasks(it, None, 4)))
        })?;
        one(Command::Objects(objects::ObjectStoreCommand::Done(task)))
    }

    pub fn begin_model_file(&self) -> Drawn {
        let hash = fixture::manifest().text.hash;
        one(Command::Objects(
            objects::ObjectStoreCommand::BeginModelFile { hash, bytes: 10 },
        ))
    }

    pub fn complete_model_file(&self) -> Drawn {
        let hash = fixture::manifest().text.hash;
        let began = self.state(|state| Some(state.model_file(&hash)?.began))?;
        one(Command::Objects(
            objects::ObjectStoreCommand::CompleteModelFile { hash, began },
        ))
    }

    pub fn drop_model_files(&self) -> Drawn {
        one(Command::Objects(
            objects::ObjectStoreCommand::DropModelFiles,
        ))
    }
}

/// The audit trail and alerts.
impl Draw {
    fn alert(&self) -> alerts::AlertId {
        alerts::AlertId {
            rule: either("rule"),
            subject: String::new(),
        }
    }

    pub fn count_refusals(&self) -> Drawn {
        one(izar_state::fixture::count_refusals(random(), self.now_ms))
    }

    pub fn record_call(&self) -> Drawn {
        let call = audit::AuditedApiCall {
            turn: TurnId::random(self.now_ms),
            address: [192, 0, 2, 1].into(),
            project: None,
            key: None,
            request: "GET /v1/models".into(),
            status: 401,
            code: None,
        };
        let facts = RequestRoutingFacts {
            user: Some(EndUserDigest(random())),
            ..RequestRoutingFacts::default()
        };
        let omitted = random_range(0..2);
        one(Command::Audit(if random() {
            audit::AuditCommand::Calls {
                calls: vec![call],
                omitted,
            }
        } else {
            audit::AuditCommand::DescribedCalls {
                calls: vec![(call, Extensible(facts))],
                omitted,
            }
        }))
    }

    pub fn note_estimate(&self) -> Drawn {
        let estimate = izar_state::turns::usage::UnreportedProviderUsage {
            turn: TurnId::random(self.now_ms),
            project: self.project.clone(),
            key: name("key-1"),
            model: name("provider-0/chat"),
            day: Default::default(),
            tokens: random_range(1..1_000),
        };
        one(Command::Audit(audit::AuditCommand::NoteEstimate(
            Extensible(estimate),
        )))
    }

    pub fn note_truncation(&self) -> Drawn {
        let prompt = audit::TruncatedProviderPrompt {
            turn: TurnId::random(self.now_ms),
            project: self.project.clone(),
            key: name("key-1"),
            model: name("provider-0/chat"),
            estimated_tokens: random_range(9_000..90_000),
            reported_tokens: 2_048,
        };
        one(Command::Audit(audit::AuditCommand::NoteTruncation(
            Extensible(prompt),
        )))
    }

    pub fn add_text_key(&self) -> Drawn {
        let id = Hash(random());
        one(Command::Audit(audit::AuditCommand::AddTextKey(
            audit::AuditTextEncryptionKey {
                id,
                tenant: name(TENANT),
                project: self.project.clone(),
                created_ms: self.now_ms,
                sealed: self.seal(&id.0),
            },
        )))
    }

    pub fn record_text(&self) -> Drawn {
        one(Command::Audit(audit::AuditCommand::Text(
            audit::AuditedTextPart {
                turn: TurnId::random(self.now_ms),
                project: self.project.clone(),
                is_answer: random(),
                part: 0,
                sealed_with: *any(self.config.text_keys.keys())?,
                sealed: "AAAA".into(),
            },
        )))
    }

    pub fn hold_trail(&self) -> Drawn {
        one(Command::Audit(audit::AuditCommand::Hold(
            audit::LegalHold {
                name: either("hold"),
                reason: "a lawsuit".into(),
                since_ms: self.now_ms,
            },
        )))
    }

    pub fn release_trail(&self) -> Drawn {
        one(Command::Audit(audit::AuditCommand::Release(
            any(self.config.legal_holds.keys())?.clone(),
        )))
    }

    pub fn note_forwarded(&self) -> Drawn {
        one(Command::Audit(audit::AuditCommand::Forwarded(
            audit::AuditTrailPosition::new(1, 0),
        )))
    }

    pub fn note_model_key(&self) -> Drawn {
        one(Command::Audit(audit::AuditCommand::NoteModelKey {
            agent: name("agent"),
            revision: fixture::manifest().revision(),
        }))
    }

    pub fn update_alerts(&self) -> Drawn {
        one(Command::Alerts(alerts::AlertCommand::Update {
            fire: vec![(self.alert(), "it is too slow".into())],
            resolve: vec![self.alert()],
        }))
    }

    pub fn note_notified(&self) -> Drawn {
        let change = self
            .state(|state| any(state.alerts().alerts.values()).map(alerts::Alert::last_change))?;
        one(Command::Alerts(alerts::AlertCommand::Notified {
            receiver: "mail".into(),
            alerts: vec![change],
        }))
    }

    pub fn silence(&self) -> Drawn {
        one(Command::Alerts(alerts::AlertCommand::Silence(
            alerts::AlertSilence {
                name: self.alert(),
                until_ms: self.now_ms + 60_000,
                reason: "it is known".into(),
                author: "unix:root".into(),
            },
        )))
    }

    pub fn unsilence(&self) -> Drawn {
        one(Command::Alerts(alerts::AlertCommand::Unsilence(
            self.alert(),
        )))
    }
}
