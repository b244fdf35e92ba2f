//! What simulated operators and clients do.

use izar_common::id::{ContextId, Hash, ProjectId, TurnId};
use izar_common::wire::{Extensible, level};
use rand::prelude::*;

use super::invariants::Fact;
use super::{DAY_MS, Message, World};
use crate::access::external_services::{ProjectGuardRule, ProviderAccess};
use crate::access::filters::ProjectWordList;
use crate::access::keys::{ApiKey, ApiKeyCredential, ApiKeyStatus};
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
use crate::base::journal::CommandReply;
use crate::base::names::{CalendarDay, RequestNonce, TurnConversationLink};
use crate::base::rejection::{CommandRejection, QuotaExceeded};
use crate::command::Command;
use crate::deployments::options::DeploymentOptions;
use crate::deployments::routes::ModelRoute;
use crate::fixture::{close_turn, deployment, manifest, name};
use crate::sites::PartnerSiteCommand;
use crate::turns::{IdempotencyHashes, TurnOpening, TurnOutcome, TurnQuotaCheckInputs};

/// Projects, each with a key of the same name. Conversations are kept, erased, or soon expire; the last
/// project has a quota.
const PROJECTS: [&str; 4] = ["kept", "erased", "brief", "quota"];
/// The most calls a day that it is ever allowed.
pub const QUOTA: u64 = 9;

pub fn key(id: &str, project: &Project) -> ApiKey {
    ApiKey {
        id: name(id),
        tenant: project.tenant.clone(),
        project: project.id.clone(),
        credential: ApiKeyCredential::Pair {
            secrets: vec![id.into()],
        },
        policy: Policy::default(),
        max_concurrent: 1,
        roles: Default::default(),
        status: ApiKeyStatus::Active,
        created: Default::default(),
        note: String::new(),
    }
}

impl World {
    pub fn furnish(&mut self) {
        for id in PROJECTS {
            let context_hours = if id == "brief" { 5 } else { 10_000 };
            let mut project = Project::new(name(id), name(id));
            project.policy.calls_per_day = (id == "quota").then_some(QUOTA);
            self.apply(
                0,
                Command::PutTenant(Tenant {
                    context_hours,
                    ..Tenant::new(name(id))
                }),
            );
            self.apply(0, Command::PutProject(project.clone()));
            self.apply(0, Command::CreateKey(key(id, &project)));
        }
    }

    pub fn administer(&mut self, at: usize) {
        self.counter += 1;
        let change = if self.random.random() {
            self.change_key(at)
        } else {
            self.change_setting(at)
        };
        if let Some((command, fact)) = change
            && self.apply(at, command) == CommandReply::Done
            && let Some(fact) = fact
        {
            self.sites[at].promise(fact);
        }
    }

    fn change_setting(&mut self, at: usize) -> Option<(Command, Option<Fact>)> {
        let config = &self.sites[at].config;
        let new = self.counter;
        let random = &mut self.random;
        let mut tenant = config.tenants["default"].clone();
        let [id, other] = [(); 2].map(|()| name(["m", "n"].choose(random).unwrap()));
        // A site at level 4 can bring a removed deployment back, with the last values that it knows.
        let own_level = self.sites[at].state.level();
        let deployed = config
            .deployment_of_any_site(&id)
            .filter(|_| own_level != level::FEATURE_LEVEL_3)
            .map(|old| Fact::Replaced(old.constraints.gpus));
        Some(match random.random_range(0..13) {
            0..4 => {
                let field = if random.random() {
                    &mut tenant.weight
                } else {
                    &mut tenant.context_mib
                };
                let old = std::mem::replace(field, new);
                (Command::PutTenant(tenant), Some(Fact::Replaced(old)))
            }
            4 => {
                let mut project = config.projects.get("quota")?.clone();
                project.policy.calls_per_day = Some(QUOTA - random.random_range(0..2));
                project.policy.tokens_per_day = Some(random.random_range(50..200));
                (Command::PutProject(project), None)
            }
            5 => (
                Command::PutProject(Project::new(
                    name(&format!("p{}", new / 30)),
                    name(PROJECTS[at]),
                )),
                None,
            ),
            6 | 7 => (Command::RegisterModel(manifest()), None),
            8 => (Command::RemoveModel(manifest().revision()), None),
            9 | 10 => {
                let mut deployment = deployment(1);
                deployment.id = id;
                deployment.constraints.gpus = new;
                (Command::Deploy(deployment), deployed)
            }
            11 => (
                Command::Undeploy(id),
                deployed.filter(|_| own_level < level::FEATURE_LEVEL_3),
            ),
            _ => (
                Command::SetAlias {
                    alias: id,
                    deployment: random.random_bool(0.7).then_some(other),
                },
                None,
            ),
        })
    }

    /// Changes one of the settings that sites have at level 3.
    pub fn change_later_setting(&mut self) {
        let random = &mut self.random;
        let at = self.off.map_or(random.random_range(0..2), |off| 1 - off);
        let state = &self.sites[at].state;
        let project = name(PROJECTS.choose(random).unwrap());
        let id = name(["m", "n"].choose(random).unwrap());
        let number = random.random_range(1..5);
        let is_set = random.random_bool(0.6);
        let command = match random.random_range(0..8) {
            0 => {
                let guard = ProjectGuardRule {
                    service: format!("guard-{number}"),
                    checks_answers: true,
                    fails_open: false,
                };
                let guard = is_set.then_some(Extensible(guard));
                Command::SetGuard { project, guard }
            }
            1 => Command::SetProviderAccess {
                project,
                provider: "far".into(),
                access: is_set.then_some(Extensible(ProviderAccess {
                    documents: true,
                    real_numbers: None,
                })),
            },
            2 if is_set => Command::PutFilter(ProjectWordList::new(
                project,
                &format!("[list] block\nterm{number}\n"),
            )),
            2 => Command::RemoveFilter(project),
            3 | 4 => Command::SetRoute {
                name: name("chat"),
                route: is_set.then(|| Extensible(ModelRoute::single_target(id))),
            },
            5 => {
                let was = state.config.options_of(&id);
                let mut options = was.clone();
                options.0.max_replicas = is_set.then_some(number);
                let new = DeploymentOptions {
                    deployment: id,
                    options,
                };
                Command::SetOptions { was, new }
            }
            _ => {
                // Only then does scaling bring back no value that the other site has replaced.
                let is_apart = state.shared_feature_level() >= level::FEATURE_LEVEL_4
                    && state
                        .removed_but_served_deployments()
                        .all(|kept| *kept != id);
                let old = state.config.deployments.get(&id).filter(|_| is_apart);
                let Some(mut scaled) = old.cloned() else {
                    return;
                };
                scaled.replicas = number;
                Command::Deploy(scaled)
            }
        };
        self.apply(at, command);
    }

    fn change_key(&mut self, at: usize) -> Option<(Command, Option<Fact>)> {
        let config = &self.sites[at].config;
        let new = self.counter;
        let random = &mut self.random;
        let newest = config
            .keys
            .values()
            .rfind(|key| key.id.as_str().starts_with('x'));
        let Some(old) = newest.filter(|key| key.status == ApiKeyStatus::Active || random.random())
        else {
            let mut key = key(&format!("x{new}"), config.projects.values().choose(random)?);
            if random.random_bool(0.3) {
                key.credential = ApiKeyCredential::Bearer {
                    secret_hash: Hash([0; 32]),
                    pepper: Hash([0; 32]),
                };
            }
            return Some((Command::CreateKey(key), None));
        };
        let key = old.id.clone();
        Some(match (random.random_range(0..8), &old.credential) {
            (0..3, _) if old.status == ApiKeyStatus::Revoked => (Command::DeleteKey(key), None),
            (0, _) => (Command::RevokeKey(key.clone()), Some(Fact::Revoked(key))),
            (1..4, _) => (
                crate::fixture::authorized(
                    old.id.as_str(),
                    Command::SetPolicy {
                        key,
                        policy: Policy {
                            burst: Some(new.into()),
                            ..Policy::default()
                        },
                    },
                ),
                None,
            ),
            (_, ApiKeyCredential::Bearer { .. }) => (
                Command::RehashKey {
                    key,
                    secret_hash: Hash(random.random()),
                    pepper: Hash([1; 32]),
                },
                None,
            ),
            (_, ApiKeyCredential::Pair { secrets }) if secrets.len() == 1 => (
                Command::AddSecret {
                    key,
                    sealed: new.to_be_bytes().into(),
                },
                None,
            ),
            (_, ApiKeyCredential::Pair { secrets }) => (
                Command::RetireSecret(key.clone()),
                Some(Fact::Retired(key, secrets[0].clone())),
            ),
        })
    }

    pub fn erase(&mut self, at: usize) {
        let project: ProjectId = name("erased");
        let stored = |world: &Self| {
            world.sites[at]
                .state
                .contexts(&project, None)
                .flatten()
                .collect::<Vec<_>>()
        };
        let before = stored(self);
        let one = before
            .choose(&mut self.random)
            .filter(|_| self.random.random_bool(0.8));
        let turn = one.map(|one| {
            if one.link.branches {
                one.turn
            } else {
                one.link.context.0
            }
        });
        self.apply(
            at,
            Command::Erase {
                project: project.clone(),
                turn,
            },
        );

        let after = stored(self);
        for gone in before
            .iter()
            .filter(|old| after.iter().all(|left| left.turn != old.turn))
        {
            self.sites[at].promise(Fact::Erased(gone.link.context, gone.turn));
        }
    }

    /// A request that begins or continues a conversation.
    pub fn opening(&mut self, at: usize, project: &str) -> TurnOpening {
        let now_ms = self.clock_ms(at);
        let site = &self.sites[at];
        let random = &mut self.random;
        let turn = TurnId(u128::from(now_ms) << 80 | u128::from(random.random::<u64>()));
        let alive = site
            .state
            .contexts(&name(project), None)
            .filter(|chain| chain.last().unwrap().expires_ms > now_ms);
        let link = match alive.choose(random).filter(|_| random.random_bool(0.8)) {
            Some(tree) if tree[0].link.branches => TurnConversationLink {
                parent: tree.choose(random).map(|parent| parent.turn),
                ..tree[0].link
            },
            Some(chain) => TurnConversationLink {
                parent: chain.last().map(|head| head.turn),
                ..chain[0].link
            },
            None => TurnConversationLink {
                context: ContextId(turn),
                parent: None,
                branches: random.random(),
            },
        };
        let admission_terms = TurnQuotaCheckInputs {
            day: CalendarDay((now_ms / DAY_MS) as u32),
            day_began_ms: now_ms / DAY_MS * DAY_MS,
            tokens: 7,
            link: (project != "quota").then_some(link),
            ..TurnQuotaCheckInputs::default()
        };
        TurnOpening {
            turn,
            tenant: name(project),
            project: name(project),
            key: name(project),
            deployment: name("m"),
            revision: Hash([0; 32]),
            prompt_tokens: 3,
            max_tokens: 4,
            stream: true,
            origin: site.origin(),
            idempotency: None,
            provisional: false,
            admission_terms,
            details: Default::default(),
        }
    }

    pub fn open_turn(&mut self, at: usize) {
        let project = PROJECTS.choose(&mut self.random).unwrap();
        let mut opening = self.opening(at, project);
        let number: u8 = self.random.random_range(0..20);
        match self.random.random_range(0..8) {
            0 => {
                opening.idempotency = Some(IdempotencyHashes {
                    key_hash: Hash([number; 32]),
                    request: Hash([0; 32]),
                })
            }
            1 => {
                opening.admission_terms.nonce = Some(RequestNonce {
                    signed_ms: self.clock_ms(at),
                    digest: number.into(),
                })
            }
            _ => {}
        }
        self.begin(at, opening, Command::OpenTurn);
    }

    /// Uses the quota until a site refuses a request. Returns how many it accepted.
    pub fn spend(&mut self, at: usize) -> u64 {
        let accepted = (0..100).take_while(|_| {
            let opening = self.opening(at, "quota");
            self.begin(at, opening, Command::OpenTurn)
        });
        accepted.count() as u64
    }

    /// Continues a stream of the other site.
    pub fn continue_turn(&mut self, at: usize) {
        if let Some(mut opening) = self.sites[1 - at].running.choose(&mut self.random).cloned() {
            opening.origin = self.sites[at].origin();
            opening.admission_terms.nonce = None;
            self.begin(at, opening, Command::AdoptTurn);
        }
    }

    /// Returns whether a new turn was opened.
    pub fn begin(
        &mut self,
        at: usize,
        opening: TurnOpening,
        command: fn(TurnOpening) -> Command,
    ) -> bool {
        let is_recorded = |world: &Self| world.sites[at].state.is_own_turn(&opening.turn);
        let was_recorded = is_recorded(self);
        if let CommandReply::Rejected(CommandRejection::Quota(QuotaExceeded::Share(
            transfer_request,
        ))) = self.apply(at, command(opening.clone()))
        {
            self.wire.push((
                1 - at,
                Message::Order(PartnerSiteCommand::HandOver(*transfer_request)),
            ));
        }
        let is_new = !was_recorded && is_recorded(self);
        if is_new {
            if opening.project.as_str() == "quota" {
                self.note_call(at, opening.admission_terms.day);
            }
            self.sites[at].running.push(opening);
        }
        is_new
    }

    pub fn end_turn(&mut self, at: usize) {
        let running = &mut self.sites[at].running;
        let Some(which) = (0..running.len()).choose(&mut self.random) else {
            return;
        };
        let TurnOpening {
            turn,
            project,
            admission_terms,
            ..
        } = running.swap_remove(which);
        let (Some(link), Command::CloseTurn { outcome, .. }) =
            (admission_terms.link, close_turn(turn.0))
        else {
            return drop(self.apply(at, close_turn(turn.0)));
        };
        match self.apply(
            at,
            Command::AppendTurn {
                turn,
                outcome,
                sealed: vec![1],
            },
        ) {
            CommandReply::Done if project.as_str() == "kept" => {
                self.sites[at].promise(Fact::Appended(link.context, turn));
                self.sites[at].promise(Fact::Stored(link.context, turn))
            }
            CommandReply::Done => {}
            CommandReply::Rejected(_) => drop(self.apply(
                at,
                Command::CloseTurn {
                    turn,
                    outcome: TurnOutcome::Abandoned,
                },
            )),
        }
    }
}
