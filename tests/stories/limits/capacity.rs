//! Exceeds the limits that a cluster would need minutes or many machines to reach. The input goes straight
//! to the state, queue or planner that enforces the limit, and time is simulated.

use std::time::{Duration, Instant};

use izar_common::chat::Class;
use izar_common::clock::Hlc;
use izar_common::health::Report;
use izar_common::id::{Hash, TurnId};
use izar_common::manifest::{File, Kind, Manifest};
use izar_scheduler::fleet::Fleet;
use izar_scheduler::planner::{self, Times};
use izar_scheduler::queue::estimate::Size;
use izar_scheduler::queue::{self, Admission, Queue, Reason, Room, Verdict};
use izar_state::access::nonces::Nonce;
use izar_state::command::{Batch, Command, Origin, Rejection, Reply};
use izar_state::conversations::background::Background;
use izar_state::turns::{Once, Opening, Outcome, quota};
use izar_state::{Config, Credential, Deployment, Key, KeyStatus, Placement, Project, State};

const NO_ROOM: Room = Room {
    replicas: 1,
    free: 0,
    reserve: 0,
    urgent: 0,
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
        request: Background {
            tenant: name("default"),
            project: name(format!("p{}", n % 1000)),
            key: name("k0"),
            turn: TurnId(n.into()),
            parent: None,
            once: None,
            bytes: 1,
            expires_ms: 0,
            stop: None,
        },
        sealed: vec![0],
    });
}

#[test]
fn nonces_are_limited() {
    let request = quota::Request {
        key: name("k0"),
        nonce: None,
        rate_ms: 0,
    };
    // A B-tree finds its smallest key with the fewest comparisons.
    exceed("recent nonces of a site", 0, |n| {
        Command::CountRequest(quota::Request {
            nonce: Some(Nonce {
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
        let once = Once {
            name: hash(n),
            request: hash(0),
        };
        let close = Command::CloseTurn {
            turn: TurnId(n.into()),
            outcome: Outcome::Abandoned,
        };
        [open(n, Some(once)), close]
    };
    let mut state = state_after((0..most).flat_map(request));
    let reply = apply(&mut state, request(most).into()).remove(0);
    assert!(
        matches!(reply, Reply::Rejected(Rejection::ManyNames { limit, .. }) if limit == most),
        "{reply:?}"
    );
}

#[test]
fn a_queue_is_limited() {
    let most = limit("waiting requests of a deployment");
    let mut queue = Queue::default();
    let now = Instant::now();
    let mut offer = |n| queue.offer(request(Class::Batch, n % 4), NO_ROOM, now);
    assert!((0..most).all(|n| matches!(offer(n), Admission::Waits { .. })));
    assert!(matches!(offer(most), Admission::Refused(refusal) if refusal.why == Reason::Full));
}

#[test]
fn the_wait_of_each_class_is_limited() {
    for (class, row) in [
        (Class::Interactive, "wait of class `interactive`"),
        (Class::Batch, "wait of class `batch`"),
    ] {
        let mut queue = Queue::default();
        let now = Instant::now();
        let end = now + Duration::from_secs(limit(row));
        queue.offer(request(class, 0), NO_ROOM, now);
        queue.turn(NO_ROOM, end);
        assert_eq!(queue.verdicts(), []);
        queue.turn(NO_ROOM, end + Duration::from_millis(1));
        assert!(
            matches!(queue.verdicts()[..], [(_, Verdict::Refused(refusal))] if refusal.why == Reason::Wait)
        );
    }
}

#[test]
fn agents_are_limited() {
    assert!(!fleet(limit("agents")).connect(&name("late"), 0));
}

#[test]
fn the_planner_places_workers_up_to_the_limit_and_the_state_accepts_its_plan() {
    let (most, agents) = (limit("workers"), 500);
    let mut config = Config::default();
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
        let place = Placement {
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
    let times = Times {
        now_ms: 0,
        leader_since_ms: 0,
    };
    let plan = planner::plan(&config, &fleet(agents), times).unwrap();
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
        matches!(reply, Reply::Rejected(Rejection::Full { limit, .. }) if limit == most),
        "{row}: {reply:?}"
    );
}

/// Each command must pass.
fn state_after(commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::new(name("east"));
    let mut commands = std::iter::once(key(0)).chain(commands).peekable();
    while commands.peek().is_some() {
        for reply in apply(&mut state, commands.by_ref().take(1000).collect()) {
            assert_eq!(reply, Reply::Done);
        }
    }
    state
}

fn apply(state: &mut State, commands: Vec<Command>) -> Vec<Reply> {
    let index = state.applied() + 1;
    let batch = Batch {
        origin: origin(),
        seq: index,
        floor: index,
        at: Hlc::from_ms(index),
        commands,
    };
    state.apply(index, &batch).replies
}

fn fleet(agents: u64) -> Fleet {
    let mut fleet = Fleet::new(0);
    for agent in (0..agents).map(|n| name(format!("a{n}"))) {
        assert!(fleet.connect(&agent, 0));
        let report = Report {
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
        fleet.report(&agent, report, 0);
    }
    fleet
}

fn request(class: Class, tenant: u64) -> queue::Request {
    queue::Request {
        class,
        tenant: name(format!("t{tenant}")),
        sender: queue::Sender::default(),
        weight: 1,
        deadline: None,
        size: Size {
            prompt_tokens: 1,
            max_tokens: 1,
            choices: 1,
        },
    }
}

fn key(n: u64) -> Command {
    Command::CreateKey(Key {
        id: name(format!("k{n}")),
        tenant: name("default"),
        project: name("default"),
        credential: Credential::Bearer {
            secret_hash: hash(n),
            pepper: hash(0),
        },
        policy: Default::default(),
        max_concurrent: 1,
        roles: Default::default(),
        status: KeyStatus::Active,
        created: Hlc::from_ms(1),
        note: String::new(),
    })
}

fn open(n: u64, once: Option<Once>) -> Command {
    Command::OpenTurn(Opening {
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
        once,
        provisional: false,
        terms: Default::default(),
        details: Default::default(),
    })
}

fn manifest(n: u64) -> Manifest {
    Manifest {
        name: format!("m{n}"),
        kind: Kind::Echo {
            first_token_us: 0,
            next_token_us: 0,
        },
        encryption: None,
        files: Vec::new(),
        text: File {
            name: "text.json".into(),
            hash: hash(n),
            bytes: 1,
        },
        context: 64,
        vocabulary: 300,
        architecture: "echo".into(),
    }
}

fn origin() -> Origin {
    Origin {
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
