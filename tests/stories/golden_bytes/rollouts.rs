//! The command and the row of a change that has failed.

use izar_common::wire::Extensible;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::deployments::rollouts::{RolloutFailure, RolloutStatus};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn set_rollout() -> Command {
    set_rollout_with(None)
}

/// A load time needs level 5.
pub fn set_rollout_with(load_ms: Option<u64>) -> Command {
    let mut changed = fixture::deployment(1);
    changed.engine.draft = Some(izar_common::draft::DraftMethod::Ngram);
    let rollout = RolloutStatus {
        proven: fixture::deployment(1),
        failure: Some(Extensible(RolloutFailure {
            of: changed,
            reason: "a1: out of memory".into(),
            is_reverted: true,
        })),
        load_ms,
    };
    Command::set_rollout(name("m"), Some(rollout))
}

pub fn rows() -> Vec<EncodedRow> {
    let commands = vec![
        Command::RegisterModel(fixture::manifest()),
        Command::Deploy(fixture::deployment(1)),
        set_rollout(),
    ];
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, commands);
    state.rows().collect()
}
