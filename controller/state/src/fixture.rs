//! Small commands and writes, for the tests of this crate and of those above it.

use izar_common::chat::{Finish, Usage};
use izar_common::clock::Hlc;
use izar_common::id::{Hash, NodeId, TurnId};
use izar_common::manifest::{File, Kind, Manifest};
use izar_common::wire::Tagged;

use crate::State;
use crate::access::keys::{Credential, Key, KeyStatus};
use crate::audit::{self, refusals};
use crate::base::journal::{Applied, Write};
use crate::base::trail;
use crate::command::{Batch, Command};
use crate::deployments::Deployment;
use crate::deployments::options::{DeploymentOptions, Options};
use crate::turns::{Opening, Origin, Outcome};

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub fn key(id: &str) -> Command {
    let secret_hash = izar_common::blob::hash(id.as_bytes());
    let (project, note) = (name("default"), String::new());
    let (status, created) = (KeyStatus::Active, Hlc::from_ms(1));
    Command::CreateKey(Key {
        tenant: "default".parse().unwrap(),
        id: name(id),
        project,
        credential: Credential::Bearer {
            secret_hash,
            pepper: Hash([0; 32]),
        },
        policy: Default::default(),
        max_concurrent: 8,
        roles: Default::default(),
        status,
        created,
        note,
    })
}

pub fn open(turn: u128, key: &str, incarnation: u64) -> Command {
    Command::OpenTurn(Opening {
        turn: TurnId(turn),
        tenant: name("default"),
        project: name("default"),
        key: name(key),
        deployment: name("m"),
        revision: Hash([7; 32]),
        prompt_tokens: 3,
        max_tokens: 4,
        stream: true,
        origin: origin(incarnation),
        once: None,
        provisional: false,
        terms: Default::default(),
        details: Default::default(),
    })
}

/// Counts 10,000 refusals.
pub fn refusals(id: u64, minute_ms: u64) -> Command {
    let of = refusals::Refusal {
        minute_ms,
        project: Some(name("default")),
        model: Some(name("m")),
        code: "rate_limit_exceeded".into(),
        has_turn: false,
    };
    let counts = vec![refusals::Count { of, count: 10_000 }];
    Command::Audit(audit::Order::Refusals(Tagged(refusals::Refusals {
        id,
        counts,
    })))
}

pub fn close(turn: u128) -> Command {
    let usage = Usage {
        prompt_tokens: 3,
        cached_tokens: 0,
        completion_tokens: 2,
        ..Usage::default()
    };
    Command::CloseTurn {
        turn: TurnId(turn),
        outcome: Outcome::Finished {
            finish: Finish::Stop,
            usage,
            inexact: false,
            numerics: None,
            course: Box::default(),
        },
    }
}

pub fn manifest() -> Manifest {
    let text = File {
        name: "text.json".into(),
        hash: Hash([1; 32]),
        bytes: 10,
    };
    let kind = Kind::Echo {
        first_token_us: 0,
        next_token_us: 0,
    };
    let (files, architecture) = (Vec::new(), "echo".to_owned());
    Manifest {
        encryption: None,
        name: "echo".into(),
        kind,
        files,
        text,
        context: 64,
        vocabulary: 300,
        architecture,
    }
}

pub fn deployment(replicas: u32) -> Deployment {
    let (engine, constraints) = Default::default();
    Deployment {
        id: name("m"),
        revision: manifest().revision(),
        replicas,
        engine,
        constraints,
        sampling: Default::default(),
    }
}

/// Gives `m`, which has no options yet, a maximum of replicas.
pub fn allow_scaling(max_replicas: u32) -> Command {
    let options = Tagged(Options {
        max_replicas: Some(max_replicas),
        ..Options::default()
    });
    Command::SetOptions {
        was: Tagged::default(),
        new: DeploymentOptions {
            deployment: name("m"),
            options,
        },
    }
}

/// A change to files that a key asks for at time 100, from 192.0.2.7.
pub fn authorized(key: &str, command: Command) -> Command {
    let authority = crate::access::authority::Authority {
        key: Some(name(key)),
        operation: Some(crate::access::policy::Operation::Files),
        address: [192, 0, 2, 7].into(),
    };
    Command::Authorized {
        authority: izar_common::wire::Tagged(authority),
        now_ms: 100,
        command: command.into(),
    }
}

pub fn origin(incarnation: u64) -> Origin {
    Origin {
        node: name::<NodeId>("c1"),
        incarnation,
    }
}

/// Applies commands as the next batch of incarnation 1 of `c1`.
pub fn apply(state: &mut State, commands: Vec<Command>) -> Applied {
    let index = state.applied() + 1;
    let batch = Batch {
        origin: origin(1),
        seq: index,
        floor: index,
        at: Hlc::from_ms(index),
        commands,
    };
    state.apply(index, &batch)
}

/// Returns what the applier would store after a batch.
fn write(state: &State, applied: Applied) -> Write {
    let mut audit = trail::Frames::default();
    audit.append(applied.audit.clone());
    Write {
        applied: state.applied(),
        changes: applied.changes,
        audit,
    }
}

/// Creates a key, a closed turn and an open one, as three writes.
pub fn two_turns(state: &mut State) -> Vec<Write> {
    [
        vec![key("k")],
        vec![open(1, "k", 1), open(2, "k", 1)],
        vec![close(1)],
    ]
    .into_iter()
    .map(|commands| {
        let applied = apply(state, commands);
        write(state, applied)
    })
    .collect()
}

/// Registers a model with these files, as a write.
pub fn registered(state: &mut State, text: Hash, file: Hash) -> Write {
    let mut manifest = manifest();
    manifest.text.hash = text;
    manifest.files.push(File {
        name: "weights".into(),
        hash: file,
        bytes: 7,
    });
    let applied = apply(state, vec![Command::RegisterModel(manifest)]);
    write(state, applied)
}

/// Opens one more turn, as a write.
pub fn opened(state: &mut State, turn: u128) -> Write {
    let applied = apply(state, vec![open(turn, "k", 1)]);
    write(state, applied)
}

/// Changes the limit for the answers of deployment `m`.
pub fn limit_answers(from: Option<u32>, to: Option<u32>) -> Command {
    let [was, options] = [from, to].map(|max_answer_tokens| {
        Tagged(Options {
            max_answer_tokens,
            ..Options::default()
        })
    });
    let deployment = name("m");
    Command::SetOptions {
        was,
        new: DeploymentOptions {
            deployment,
            options,
        },
    }
}
