//! Exceeds the limits that a cluster would need minutes or many machines to reach. The input goes straight
//! to the state, queue or planner that enforces the limit, and time is simulated.

use std::time::{Duration, Instant};

use izar_common::chat::PriorityClass;
use izar_common::clock::Hlc;
use izar_common::health::AgentReport;
use izar_common::id::{Hash, TurnId};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::{self, PlannerTimestamps};
use izar_scheduler::queue::latency_model::JobSize;
use izar_scheduler::queue::{
    self, DeploymentQueue, DispatchCapacity, EnqueueDecision, QueueRefusalReason, QueueWaitOutcome,
};
use izar_state::access::nonces::RequestNonce;
use izar_state::command::{
    Command, CommandBatch, CommandRejection, CommandReply, ControllerIncarnation,
};
use izar_state::conversations::background::BackgroundRequest;
use izar_state::turns::{IdempotencyHashes, TurnOpening, TurnOutcome, quota};
use izar_state::{
    ApiKey, ApiKeyCredential, ApiKeyStatus, Deployment, Project, ReplicatedConfig, ReplicatedState,
    WorkerPlacement,
};

const NO_ROOM: DispatchCapacity = DispatchCapacity {
    ready_replicas: 1,
    free_slots: 0,
    urgent_reserve: 0,
    max_urgent_jobs: 0,
};

#[test]
fn keys_projects_and_models_are_limited() {
    // The state begins with a key and a project.
    exceed("keys", 1, key);
    exceed("projects", 1, |n| {
        Command::PutProject(Project::new(name(format!("p{n}")), name("default")))
    });
    exceed("revisions of models", 0, |n| {
        Command::RegisterModel(manifest(n))
    });
}

#[test]
fn open_turns_are_limited() {
    exceed("open turns of a site", 0, |n| open(n, None));
}

#[test]
fn background_requests_are_limited() {
    exceed("background requests of a site", 0, |n| Command::Submit {
        request: BackgroundRequest {
            tenant: name("default"),
            project: name(format!("p{}", n % 1000)),
            key: name("k0"),
            turn: TurnId(n.into()),
            parent: None,
            idempotency: None,
            bytes: 1,
            expires_ms: 0,
            stop: None,
        },
        sealed: vec![0],
    });
}

#[test]
fn nonces_are_limited() {
    let request = quota::TurnlessRateLimitCharge {
        key: name("k0"),
        nonce: None,
        rate_ms: 0,
    };
    // A B-tree finds its smallest key with the fewest comparisons.
    exceed("recent nonces of a site", 0, |n| {
        Command::CountRequest(quota::TurnlessRateLimitCharge {
            nonce: Some(RequestNonce {
                signed_ms: 1,
                digest: u64::MAX - n,
            }),
            ..request.clone()
        })
    });
}

#[test]
fn idempotency_keys_are_limited() {
    let most = limit("recent idempotency keys of a site");
    let request = |n| {
        let idempotency = IdempotencyHashes {
            key_hash: hash(n),
            request: hash(0),
        };
        let close = Command::CloseTurn {
            turn: TurnId(n.into()),
            outcome: TurnOutcome::Abandoned,
        };
        [open(n, Some(idempotency)), close]
    };
    let mut state = state_after((0..most).flat_map(request));
    let reply = apply(&mut state, request(most).into()).remove(0);
    assert!(
        matches!(reply, CommandReply::Rejected(CommandRejection::ManyNames { limit, .. }) if limit == most),
        "{reply:?}"
    );
}

#[test]
fn a_queue_is_limited() {
    let most = limit("waiting requests of a deployment");
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let mut offer = |n| queue.try_enqueue(request(PriorityClass::Batch, n % 4), NO_ROOM, now);
    assert!((0..most).all(|n| matches!(offer(n), EnqueueDecision::Queued { .. })));
    assert!(
        matches!(offer(most), EnqueueDecision::Refused(refusal) if refusal.reason == QueueRefusalReason::QueueFull)
    );
}

#[test]
fn the_wait_of_each_class_is_limited() {
    for (class, row) in [
        (PriorityClass::Interactive, "wait of class `interactive`"),
        (PriorityClass::Batch, "wait of class `batch`"),
    ] {
        let mut queue = DeploymentQueue::default();
        let now = Instant::now();
        let end = now + Duration::from_secs(limit(row));
        queue.try_enqueue(request(class, 0), NO_ROOM, now);
        queue.dispatch_waiting(NO_ROOM, end);
        assert_eq!(queue.take_outcomes(), []);
        queue.dispatch_waiting(NO_ROOM, end + Duration::from_millis(1));
        assert!(
            matches!(queue.take_outcomes()[..], [(_, QueueWaitOutcome::Refused(refusal))] if refusal.reason == QueueRefusalReason::WaitTooLong)
        );
    }
}

#[test]
fn agents_are_limited() {
    assert!(!fleet(limit("agents")).connect(&name("late"), 0));
}

#[test]
fn the_planner_places_workers_up_to_the_limit_and_the_state_accepts_its_plan() {
    let most = limit("workers");
    let agents = 500;
    let mut config = ReplicatedConfig::default();
    for n in 0..=most {
        let id = format!("m{}", n / agents);
        let deployment = config.deployments.entry(name(&id)).or_insert(Deployment {
            id: name(&id),
            revision: hash(0),
            replicas: 0,
            engine: Default::default(),
            constraints: Default::default(),
            sampling: Default::default(),
        });
        deployment.replicas += 1;
        let place = WorkerPlacement {
            deployment: name(&id),
            agent: name(format!("a{}", n % agents)),
            revision: hash(0),
            engine: Default::default(),
            retiring_ms: None,
        };
        // The last two have no place yet.
        if n + 1 < most {
            config
                .plan
                .workers
                .insert(name(format!("{id}.{}", n % agents)), place);
        }
    }
    let times = PlannerTimestamps {
        now_ms: 0,
        leader_since_ms: 0,
    };
    let plan = planner::next_plan(&config, &fleet(agents), times).unwrap();
    assert_eq!(plan.workers.len() as u64, most);
    state_after([Command::SetPlan { based_on: 0, plan }]);
}

/// The number in a row of the page, without its unit.
fn limit(row: &str) -> u64 {
    let page = include_str!("../../../docs/limits.md");
    let (_, cells) = page.split_once(&format!("\n| {row} | ")).expect(row);
    name(cells.split(' ').next().unwrap().replace(',', ""))
}

/// Checks that commands pass up to a limit, and that the next one is refused.
fn exceed(row: &str, existing: u64, command: impl Fn(u64) -> Command) {
    let most = limit(row);
    let mut state = state_after((existing..most).map(&command));
    let reply = apply(&mut state, vec![command(most)]).remove(0);
    assert!(
        matches!(reply, CommandReply::Rejected(CommandRejection::Full { limit, .. }) if limit == most),
        "{row}: {reply:?}"
    );
}

/// Each command must pass.
fn state_after(commands: impl IntoIterator<Item = Command>) -> ReplicatedState {
    let mut state = ReplicatedState::new(name("east"));
    let mut commands = std::iter::once(key(0)).chain(commands).peekable();
    while commands.peek().is_some() {
        for reply in apply(&mut state, commands.by_ref().take(1000).collect()) {
            assert_eq!(reply, CommandReply::Done);
        }
    }
    state
}

fn apply(state: &mut ReplicatedState, commands: Vec<Command>) -> Vec<CommandReply> {
    let index = state.applied_index() + 1;
    let batch = CommandBatch {
        origin: origin(),
        seq: index,
        oldest_in_flight_seq: index,
        proposed_at: Hlc::from_ms(index),
        commands,
    };
    state.apply(index, &batch).replies
}

fn fleet(agents: u64) -> FleetView {
    let mut fleet = FleetView::new(0);
    for agent in (0..agents).map(|n| name(format!("a{n}"))) {
        assert!(fleet.connect(&agent, 0));
        let report = AgentReport {
            generation: Default::default(),
            pid: 1,
            version: "0".into(),
            cores: 1,
            memory_bytes: 1 << 40,
            gpus: 0,
            labels: Default::default(),
            workers: Vec::new(),
            health: Default::default(),
        };
        fleet.handle_report(&agent, report, 0);
    }
    fleet
}

fn request(class: PriorityClass, tenant: u64) -> queue::QueueRequest {
    queue::QueueRequest {
        class,
        tenant: name(format!("t{tenant}")),
        sender: queue::RequestOriginator::default(),
        weight: 1,
        deadline: None,
        size: JobSize {
            prompt_tokens: 1,
            max_tokens: 1,
            choices: 1,
        },
    }
}

fn key(n: u64) -> Command {
    Command::CreateKey(ApiKey {
        id: name(format!("k{n}")),
        tenant: name("default"),
        project: name("default"),
        credential: ApiKeyCredential::Bearer {
            secret_hash: hash(n),
            pepper: hash(0),
        },
        policy: Default::default(),
        max_concurrent: 1,
        roles: Default::default(),
        status: ApiKeyStatus::Active,
        created: Hlc::from_ms(1),
        note: String::new(),
    })
}

fn open(n: u64, idempotency: Option<IdempotencyHashes>) -> Command {
    Command::OpenTurn(TurnOpening {
        turn: TurnId(n.into()),
        tenant: name("default"),
        project: name("default"),
        key: name("k0"),
        deployment: name("m"),
        revision: hash(0),
        prompt_tokens: 1,
        max_tokens: 1,
        stream: false,
        origin: origin(),
        idempotency,
        provisional: false,
        admission_terms: Default::default(),
        details: Default::default(),
    })
}

fn manifest(n: u64) -> ModelManifest {
    ModelManifest {
        name: format!("m{n}"),
        kind: ModelFormat::Echo {
            first_token_us: 0,
            next_token_us: 0,
        },
        encryption: None,
        files: Vec::new(),
        text: ManifestFileEntry {
            name: "text.json".into(),
            hash: hash(n),
            bytes: 1,
        },
        context: 64,
        vocabulary: 300,
        architecture: "echo".into(),
    }
}

fn origin() -> ControllerIncarnation {
    ControllerIncarnation {
        node: name("c1"),
        incarnation: 1,
    }
}

fn hash(n: u64) -> Hash {
    izar_common::blob::hash(&n.to_le_bytes())
}

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: impl AsRef<str>) -> T {
    text.as_ref().parse().unwrap()
}
