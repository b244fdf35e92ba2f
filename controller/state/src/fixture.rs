//! Small commands and writes, for the tests of this crate and of those above it.

use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::Hlc;
use izar_common::id::{Hash, NodeId, TurnId};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::wire::Extensible;

use crate::ReplicatedState;
use crate::access::keys::{ApiKey, ApiKeyCredential, ApiKeyStatus};
use crate::audit::{self, refusals};
use crate::base::journal::{ApplyOutput, StateWriteBatch};
use crate::base::trail;
use crate::command::{Command, CommandBatch};
use crate::deployments::Deployment;
use crate::deployments::options::{DeploymentOptions, ServingOptions};
use crate::turns::{ControllerIncarnation, TurnOpening, TurnOutcome};

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub fn create_key(id: &str) -> Command {
    let secret_hash = izar_common::blob::hash(id.as_bytes());
    let project = name("default");
    let note = String::new();
    let status = ApiKeyStatus::Active;
    let created = Hlc::from_ms(1);
    Command::CreateKey(ApiKey {
        tenant: "default".parse().unwrap(),
        id: name(id),
        project,
        credential: ApiKeyCredential::Bearer {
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

pub fn open_turn(turn: u128, key: &str, incarnation: u64) -> Command {
    Command::OpenTurn(TurnOpening {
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
        idempotency: None,
        provisional: false,
        admission_terms: Default::default(),
        details: Default::default(),
    })
}

/// Counts 10,000 refusals.
pub fn count_refusals(id: u64, minute_ms: u64) -> Command {
    let of = refusals::RefusalGroup {
        minute_ms,
        project: Some(name("default")),
        model: Some(name("m")),
        code: "rate_limit_exceeded".into(),
        has_turn: false,
    };
    let counts = vec![refusals::RefusalGroupCount { of, count: 10_000 }];
    Command::Audit(audit::AuditCommand::Refusals(Extensible(
        refusals::RefusalCounts { id, counts },
    )))
}

pub fn close_turn(turn: u128) -> Command {
    let usage = TokenUsage {
        prompt_tokens: 3,
        cached_tokens: 0,
        completion_tokens: 2,
        ..TokenUsage::default()
    };
    Command::CloseTurn {
        turn: TurnId(turn),
        outcome: TurnOutcome::Finished {
            finish: FinishReason::Stop,
            usage,
            inexact: false,
            numerics: None,
            details: Box::default(),
        },
    }
}

pub fn manifest() -> ModelManifest {
    let text = ManifestFileEntry {
        name: "text.json".into(),
        hash: Hash([1; 32]),
        bytes: 10,
    };
    let kind = ModelFormat::Echo {
        first_token_us: 0,
        next_token_us: 0,
    };
    let files = Vec::new();
    let architecture = "echo".to_owned();
    ModelManifest {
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
    let options = Extensible(ServingOptions {
        max_replicas: Some(max_replicas),
        ..ServingOptions::default()
    });
    Command::SetOptions {
        was: Extensible::default(),
        new: DeploymentOptions {
            deployment: name("m"),
            options,
        },
    }
}

/// Wraps a command as a change to files that a key requests at time 100, from 192.0.2.7.
pub fn authorized(key: &str, command: Command) -> Command {
    let authority = crate::access::authority::CallerAndRequiredScope {
        key: Some(name(key)),
        operation: Some(crate::access::policy::ApiOperationScope::Files),
        address: [192, 0, 2, 7].into(),
    };
    Command::Authorized {
        authority: izar_common::wire::Extensible(authority),
        now_ms: 100,
        command: command.into(),
    }
}

pub fn origin(incarnation: u64) -> ControllerIncarnation {
    ControllerIncarnation {
        node: name::<NodeId>("c1"),
        incarnation,
    }
}

/// Applies commands as the next batch of incarnation 1 of `c1`.
pub fn apply(state: &mut ReplicatedState, commands: Vec<Command>) -> ApplyOutput {
    let index = state.applied_index() + 1;
    let batch = CommandBatch {
        origin: origin(1),
        seq: index,
        oldest_in_flight_seq: index,
        proposed_at: Hlc::from_ms(index),
        commands,
    };
    state.apply(index, &batch)
}

/// Returns what the applier would store after a batch.
fn to_write_batch(state: &ReplicatedState, applied: ApplyOutput) -> StateWriteBatch {
    let mut audit = trail::AuditFrameBuffer::default();
    audit.append(applied.audit.clone());
    StateWriteBatch {
        applied_index: state.applied_index(),
        changes: applied.changes,
        audit,
    }
}

/// Creates a key, a closed turn and an open one, as three writes.
pub fn two_turn_writes(state: &mut ReplicatedState) -> Vec<StateWriteBatch> {
    [
        vec![create_key("k")],
        vec![open_turn(1, "k", 1), open_turn(2, "k", 1)],
        vec![close_turn(1)],
    ]
    .into_iter()
    .map(|commands| {
        let applied = apply(state, commands);
        to_write_batch(state, applied)
    })
    .collect()
}

/// Registers a model with these files, as a write.
pub fn register_model_write(
    state: &mut ReplicatedState,
    text: Hash,
    file: Hash,
) -> StateWriteBatch {
    let mut manifest = manifest();
    manifest.text.hash = text;
    manifest.files.push(ManifestFileEntry {
        name: "weights".into(),
        hash: file,
        bytes: 7,
    });
    let applied = apply(state, vec![Command::RegisterModel(manifest)]);
    to_write_batch(state, applied)
}

/// Opens one more turn, as a write.
pub fn open_turn_write(state: &mut ReplicatedState, turn: u128) -> StateWriteBatch {
    let applied = apply(state, vec![open_turn(turn, "k", 1)]);
    to_write_batch(state, applied)
}

/// Changes the limit for the answers of deployment `m`.
pub fn limit_answers(from: Option<u32>, to: Option<u32>) -> Command {
    let [was, options] = [from, to].map(|max_answer_tokens| {
        Extensible(ServingOptions {
            max_answer_tokens,
            ..ServingOptions::default()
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
