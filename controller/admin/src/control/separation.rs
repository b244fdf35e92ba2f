//! Separation of duties for keys: access to a project's data takes both the security and the audit role.
//!
//! Whoever creates a key sees its secret, so the security role alone could otherwise read every
//! conversation. One person with both roles needs no second step. Otherwise, the security role creates a
//! key that can do nothing, and the audit role approves it (`keys`).

use axum::extract::State;
use axum::{Extension, Json};
use izar_admin_types::access::{AdminIdentity, DutySeparationStatus};
use izar_common::wire::Extensible;
use izar_state::access::policy::{ApiOperationScope, Policy};
use izar_state::access::safeguards::AdminSafeguards;
use izar_state::command::{AdminCallEffect, Command};
use izar_state::preconditions::CommandPrecondition;
use izar_state::{ApiKeyStatus, ReplicatedState};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use super::roles::AdminRole;
use super::{ControlApi, ControlApiState};

/// The operations that reach nothing of what a project has stored, not even through an adapter.
pub(super) const API_SCOPES_WITHOUT_DATA_ACCESS: [ApiOperationScope; 2] =
    [ApiOperationScope::Models, ApiOperationScope::Usage];

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    enabled: bool,
}

pub(super) async fn show(State(control): ControlApiState) -> Json<DutySeparationStatus> {
    let config = control.deps.raft.config().borrow().clone();
    let mixed = config.keys.values().filter(|key| {
        key.status == ApiKeyStatus::Active
            && !key.roles.is_empty()
            && grants_data_access(&pending_policy(), &key.policy)
    });
    Json(DutySeparationStatus {
        enabled: control.has_duty_separation(),
        mixed_keys: mixed.map(|key| key.id.clone()).collect(),
    })
}

pub(super) async fn set(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    body: UnreadJsonBody<Change>,
) -> Result<Json<DutySeparationStatus>, Error> {
    let Change { enabled } = read_json(body).await?;
    if !enabled {
        control.linearizable_config().await?;
        control
            .require_both_roles(&caller, "turning separation off", "ask root")
            .await?;
    }
    control.propose(set_separation_command(enabled)).await?;
    Ok(show(State(control)).await)
}

/// The policy of a key that waits for approval. No other call can empty the list of operations.
pub(super) fn pending_policy() -> Policy {
    Policy {
        operations: Some(Vec::new()),
        ..Policy::default()
    }
}

/// Whether `after` allows an operation on data that `before` does not.
pub(super) fn grants_data_access(before: &Policy, after: &Policy) -> bool {
    match (&before.operations, &after.operations) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(_), Some(new)) => new.iter().any(|operation| {
            !before.allows(*operation) && !API_SCOPES_WITHOUT_DATA_ACCESS.contains(operation)
        }),
    }
}

fn set_separation_command(separation: bool) -> Command {
    Command::SetSafeguards(Extensible(AdminSafeguards { separation }))
}

impl ControlApi {
    /// Whether separation is on, or will be with the first key.
    pub(super) fn has_duty_separation(&self) -> bool {
        let stored = self.deps.raft.config().borrow().safeguards.clone();
        stored.map_or_else(
            || self.deps.raft.state().read(ReplicatedState::is_new_cluster),
            |rules| rules.separation,
        )
    }

    /// Turns separation on if the cluster is new.
    pub(super) async fn enable_separation_if_new(&self) -> Result<(), Error> {
        let raft = &self.deps.raft;
        if raft.state().read(ReplicatedState::is_new_cluster) {
            // An administrator may be turning it off at this moment.
            let command = set_separation_command(true)
                .with_preconditions(vec![CommandPrecondition::NoSafeguards]);
            raft.propose(command).await?;
        }
        Ok(())
    }

    /// Refuses and records an `act` of the security role, if it also needs the audit role.
    pub(super) async fn require_both_roles(
        &self,
        caller: &AdminIdentity,
        act: &str,
        advice: &str,
    ) -> Result<(), Error> {
        if caller.roles.contains(&AdminRole::Audit) || !self.has_duty_separation() {
            return Ok(());
        }
        let reason = format!(
            "{act} needs the audit role too, which {} does not have",
            caller.name
        );
        self.try_record_act(AdminCallEffect::Refused(reason.clone()))
            .await;
        Err(Error::MissingRole(format!("{reason}; {advice}")))
    }
}
