//! Separation of duties for keys: access to a project's data takes both the security and the audit role.
//!
//! Whoever creates a key sees its secret, so the security role alone could otherwise read every
//! conversation. One person with both roles needs no second step. Otherwise, the security role creates a
//! key that can do nothing, and the audit role approves it (`keys`).

use std::time::Duration;

use axum::extract::State as Extract;
use axum::{Extension, Json};
use izar_admin_types::access::{Administrator, Separation};
use izar_common::wire::{Tagged, level};
use izar_state::access::policy::{Operation, Policy};
use izar_state::access::safeguards::Safeguards;
use izar_state::command::{Command, Effect};
use izar_state::expected::Expected;
use izar_state::{KeyStatus, State};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{JsonBody, read};
use super::roles::Role;
use super::{Control, Shared};

/// The operations that reach nothing of what a project has stored, not even through an adapter.
pub(super) const WITHOUT_DATA: [Operation; 2] = [Operation::Models, Operation::Usage];

/// How long the first key of a cluster waits for the feature level, which rises just after the start.
const LEVEL_WAIT: Duration = Duration::from_secs(5);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.separation.Change")]
pub(super) struct Change {
    enabled: bool,
}

pub(super) async fn show(Extract(control): Shared) -> Json<Separation> {
    let config = control.parts.raft.config().borrow().clone();
    let mixed = config.keys.values().filter(|key| {
        key.status == KeyStatus::Active
            && !key.roles.is_empty()
            && opens_data(&pending(), &key.policy)
    });
    Json(Separation {
        enabled: control.is_separated(),
        mixed_keys: mixed.map(|key| key.id.clone()).collect(),
    })
}

pub(super) async fn set(
    Extract(control): Shared,
    Extension(caller): Extension<Administrator>,
    body: JsonBody<Change>,
) -> Result<Json<Separation>, Error> {
    let Change { enabled } = read(body).await?;
    if !enabled {
        control.current().await?;
        control
            .require_both_roles(&caller, "turning separation off", "ask root")
            .await?;
    }
    control.order(command(enabled)).await?;
    Ok(show(Extract(control)).await)
}

/// The policy of a key that waits for approval. No other call can empty the list of operations.
pub(super) fn pending() -> Policy {
    Policy {
        operations: Some(Vec::new()),
        ..Policy::default()
    }
}

/// Whether `after` allows an operation on data that `before` does not.
pub(super) fn opens_data(before: &Policy, after: &Policy) -> bool {
    match (&before.operations, &after.operations) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(_), Some(new)) => new
            .iter()
            .any(|one| !before.allows(*one) && !WITHOUT_DATA.contains(one)),
    }
}

fn command(separation: bool) -> Command {
    Command::SetSafeguards(Tagged(Safeguards { separation }))
}

impl Control {
    /// Whether separation is on, or will be with the first key.
    pub(super) fn is_separated(&self) -> bool {
        let stored = self.parts.raft.config().borrow().safeguards.clone();
        stored.map_or_else(
            || self.parts.raft.state().read(State::is_new),
            |rules| rules.separation,
        )
    }

    /// Turns separation on if the cluster is new. One that stays at the first feature level cannot store
    /// that, and `izar doctor` then says that it is off.
    pub(super) async fn separate_new_cluster(&self) -> Result<(), Error> {
        let raft = &self.parts.raft;
        let is_ready = |state: &State| !state.is_new() || state.usable_level() >= level::SECOND;
        let mut applied = raft.applied();
        let ready =
            async { while !raft.state().read(is_ready) && applied.changed().await.is_ok() {} };
        if tokio::time::timeout(LEVEL_WAIT, ready).await.is_ok() && raft.state().read(State::is_new)
        {
            // An administrator may be turning it off at this moment.
            let level = raft.state().read(State::usable_level);
            let command = command(true).expecting(vec![Expected::NoSafeguards], level);
            raft.propose(command).await?;
        }
        Ok(())
    }

    /// Refuses and records an `act` of the security role, if it also needs the audit role.
    pub(super) async fn require_both_roles(
        &self,
        caller: &Administrator,
        act: &str,
        advice: &str,
    ) -> Result<(), Error> {
        if caller.roles.contains(&Role::Audit) || !self.is_separated() {
            return Ok(());
        }
        let reason = format!(
            "{act} needs the audit role too, which {} does not have",
            caller.name
        );
        self.note(Effect::Refused(reason.clone())).await;
        Err(Error::Role(format!("{reason}; {advice}")))
    }
}
