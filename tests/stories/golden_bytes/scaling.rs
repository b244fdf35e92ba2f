//! The command and the row of a deployment that scales with its load.

use izar_common::wire::Extensible;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::deployments::scaling::ScalingChange;
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn scale() -> Command {
    Command::Scale(Extensible(ScalingChange {
        deployment: name("m"),
        from: 1,
        to: 2,
        reason: "requests kept waiting for 60 s".into(),
        at_ms: 300,
        worker: None,
    }))
}

pub fn rows() -> Vec<EncodedRow> {
    let commands = vec![
        Command::RegisterModel(fixture::manifest()),
        Command::Deploy(fixture::deployment(1)),
        fixture::allow_scaling(3),
        scale(),
    ];
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, commands);
    state.rows().collect()
}
