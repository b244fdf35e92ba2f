//! Shared by all calls that change something: reading the JSON body, checking numbers and names, and proposing a
//! command to Raft.
//!
//! A change begins its way through Raft here. [`ControlApi::propose`] wraps the command in a `Command::Administer`,
//! which names the caller for the audit trail, and returns once this node has applied it. A handler that computes its
//! command from what it has read uses [`ControlApi::propose_if_unchanged`], usually inside [`retry_on_conflict`].

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use izar_common::id::{DeploymentId, MAX_MODEL_NAME_BYTES};
use izar_common::secret_scan;
use izar_common::wire::level::FEATURE_LEVEL_5;
use izar_consensus::raft::on_behalf_of;
use izar_scheduler::planner;
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::command::{AdminCallEffect, Command, CommandRejection, CommandReply};
use izar_state::preconditions::{CommandPrecondition, MAX_ATTEMPTS_ON_CONFLICT};
use izar_state::{MAX_DEPLOYMENT_REPLICAS, ReplicatedConfig};
use serde::de::DeserializeOwned;

use super::ControlApi;
use super::call_audit::AdminCallAuditedFlag;
use super::error::Error;

/// Largest request body. Bodies have a few fields; the longest is a path, with up to 4 KiB.
const MAX_JSON_BODY_BYTES: usize = 64 << 10;
/// How long an act that needs no quorum waits for its audit record to commit.
const ADMIN_ACT_AUDIT_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The call that is being handled. `roles::authorize` sets it, so that no handler can forget it.
    pub(super) static CURRENT_ADMIN_CALL: AdminCallContext;
}

/// An admin call, and the authority of its caller. Every proposal of the call carries both.
#[derive(Clone)]
pub(super) struct AdminCallContext {
    pub call: AdminCallActorAndRequest,
    /// `None` on the admin socket.
    pub authority: Option<CallerAndRequiredScope>,
    pub act_recorded: AdminCallAuditedFlag,
}

/// A request body that has not been read yet, and should be a `T`. The handler reads it, so that it
/// chooses the limit and what to check first.
pub struct UnreadJsonBody<T>(pub Body, PhantomData<T>);

impl<T, S: Sync> FromRequest<S> for UnreadJsonBody<T> {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Self, Infallible> {
        Ok(Self(request.into_body(), PhantomData))
    }
}

/// Reads a request body, and parses it as JSON.
pub(super) async fn read_json<T: DeserializeOwned>(body: UnreadJsonBody<T>) -> Result<T, Error> {
    read_json_up_to(body, MAX_JSON_BODY_BYTES).await
}

/// Like [`read_json`], for a body with a file in it.
pub(super) async fn read_json_up_to<T: DeserializeOwned>(
    body: UnreadJsonBody<T>,
    max_bytes: usize,
) -> Result<T, Error> {
    let bytes = axum::body::to_bytes(body.0, max_bytes).await;
    let bytes = bytes.map_err(|e| Error::Invalid(format!("cannot read the body: {e}")))?;
    parse_json(&bytes)
}

/// Parses JSON. Errors name the field. No field may hold a key's secret, because any field can reach the audit trail.
pub(super) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    if secret_scan::has_secret(bytes) {
        return Err(Error::Invalid(
            "the body contains the secret of an API key, so nothing was changed; name a key by its id".into(),
        ));
    }
    let mut json = serde_json::Deserializer::from_slice(bytes);
    serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let path = error.path().to_string();
        let field = if path == "." {
            "the body".to_owned()
        } else {
            path
        };
        let error = error.into_inner();
        let message = error.to_string();
        // The console's forms have no line numbers, and the field's name says enough.
        let message = match message.rsplit_once(" at line ") {
            Some((cause, _)) if error.is_data() => cause,
            _ => &message,
        };
        Error::Invalid(format!("{field}: {message}"))
    })
}

/// Checks that a number is within its limits.
pub(super) fn check_range(field: &str, value: u32, min: u32, max: u32) -> Result<u32, Error> {
    if (min..=max).contains(&value) {
        Ok(value)
    } else {
        Err(Error::Invalid(format!(
            "{field}: {value} is not in {min}..={max}"
        )))
    }
}

/// Parses a name for a deployment, which must be short enough for the numbers of its workers to be appended.
pub(super) fn parse_deployment_name(name: &str) -> Result<DeploymentId, Error> {
    let id = DeploymentId::new(name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    if !planner::can_name_workers(&id) {
        let max_chars =
            MAX_MODEL_NAME_BYTES - format!(".{}", 2 * MAX_DEPLOYMENT_REPLICAS - 1).len();
        let reason = format!(
            "name: `{id}` has {} characters; use at most {max_chars}",
            name.len()
        );
        return Err(Error::Invalid(reason));
    }
    Ok(id)
}

/// Runs `attempt`, which reads the state and then calls [`ControlApi::propose_if_unchanged`], again if another change
/// came in between. Returns the conflict after `MAX_ATTEMPTS_ON_CONFLICT` attempts.
pub(super) async fn retry_on_conflict<T, F: Future<Output = Result<T, Error>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..MAX_ATTEMPTS_ON_CONFLICT {
        match attempt().await {
            Err(Error::Outdated(_)) => {}
            result => return result,
        }
    }
    attempt().await
}

impl ControlApi {
    /// Like [`Self::propose`], for a command that was computed from the values in `preconditions`. The state refuses
    /// the command if one of them has changed. During an upgrade, those that older controllers cannot read are left out.
    pub(super) async fn propose_if_unchanged(
        &self,
        mut preconditions: Vec<CommandPrecondition>,
        command: Command,
    ) -> Result<(), Error> {
        let state = self.deps.raft.state();
        let level = state.read(|state| state.shared_feature_level());
        preconditions.retain(|precondition| precondition.level() <= level.max(FEATURE_LEVEL_5));
        self.propose(command.with_preconditions(preconditions))
            .await
    }

    /// Proposes a command to Raft in the caller's name, and waits until this node has applied it. The command must not
    /// depend on state that the handler has read; otherwise use [`Self::propose_if_unchanged`], which is a
    /// compare-and-set.
    pub(super) async fn propose(&self, command: Command) -> Result<(), Error> {
        match self
            .propose_admin_call(AdminCallEffect::Change(command.into()))
            .await?
        {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    /// Proposes the caller's admin call as a `Command::Administer`, and waits until this node has applied it. Applying
    /// it records the call in the audit trail, as an act. Fails without a quorum.
    pub(super) async fn propose_admin_call(
        &self,
        effect: AdminCallEffect,
    ) -> Result<CommandReply, Error> {
        let AdminCallContext {
            call,
            authority,
            act_recorded,
        } = CURRENT_ADMIN_CALL.get();
        // An import proposes from a task of its own, outside the scope that `roles::authorize` sets up.
        let proposal = self.deps.raft.propose(Command::Administer { call, effect });
        let reply = on_behalf_of(authority, proposal).await?;
        // With these rejections, the audit trail may have no record of the act.
        if !matches!(
            reply,
            CommandReply::Rejected(
                CommandRejection::Level { .. }
                    | CommandRejection::Outdated
                    | CommandRejection::KeyRevoked(_)
                    | CommandRejection::KeyExpired(_)
                    | CommandRejection::OutOfScope(_)
            )
        ) {
            act_recorded.set();
        }
        Ok(reply)
    }

    /// Records an act that changes nothing replicated, and ignores a failure. Without a quorum, only this controller's
    /// own log has it.
    pub(super) async fn try_record_act(&self, effect: AdminCallEffect) {
        let AdminCallActorAndRequest { actor, request } = CURRENT_ADMIN_CALL.get().call;
        log::info!(actor, request, effect:?; "administrative act");
        let _ =
            tokio::time::timeout(ADMIN_ACT_AUDIT_TIMEOUT, self.propose_admin_call(effect)).await;
    }

    /// Like `try_record_act`, for a local act that succeeded. The two texts describe what it changed.
    pub(super) async fn try_record_local_act(&self, before: &str, after: &str) {
        self.try_record_act(AdminCallEffect::Local {
            before: before.to_owned(),
            after: after.to_owned(),
        })
        .await;
    }

    /// The configuration, including every change that was committed before this call (Raft's ReadIndex).
    pub(super) async fn linearizable_config(&self) -> Result<Arc<ReplicatedConfig>, Error> {
        self.deps.raft.read_index().await?;
        Ok(self.deps.raft.config().borrow().clone())
    }
}
