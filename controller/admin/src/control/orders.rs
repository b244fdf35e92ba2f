//! Shared by all calls that change something: reading the body, checking numbers and names, and
//! proposing a command.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use izar_common::id::{DeploymentId, SERVED_LIMIT};
use izar_common::key_text;
use izar_consensus::raft::on_behalf_of;
use izar_scheduler::planner;
use izar_state::access::authority::Authority;
use izar_state::audit::acts::Call;
use izar_state::command::{Command, Effect, Rejection, Reply};
use izar_state::expected::{ATTEMPTS, Expected};
use izar_state::{Config, REPLICA_LIMIT, State};
use serde::de::DeserializeOwned;

use super::Control;
use super::error::Error;
use super::visits::HasAct;

/// Largest request body. Bodies have a few fields; the longest is a path, with up to 4 KiB.
const BODY_LIMIT: usize = 64 << 10;
/// How long an act that needs no quorum waits for its record.
const NOTE_WITHIN: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The call that is being answered. `roles::guard` sets it, so that no handler can forget it.
    pub(super) static CALL: Acting;
}

/// A call, and who makes it.
#[derive(Clone)]
pub(super) struct Acting {
    pub call: Call,
    /// `None` on the admin socket.
    pub authority: Option<Authority>,
    pub has_act: HasAct,
}

/// A request body that has not been read yet, and should be a `T`. The handler reads it, so that it
/// chooses the limit and what to check first.
pub struct JsonBody<T>(pub Body, PhantomData<T>);

impl<T, S: Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Self, Infallible> {
        Ok(Self(request.into_body(), PhantomData))
    }
}

/// Reads and parses a request body.
pub(super) async fn read<T: DeserializeOwned>(body: JsonBody<T>) -> Result<T, Error> {
    read_up_to(body, BODY_LIMIT).await
}

/// Like [`read`], for a body with a file in it.
pub(super) async fn read_up_to<T: DeserializeOwned>(
    body: JsonBody<T>,
    limit: usize,
) -> Result<T, Error> {
    let bytes = axum::body::to_bytes(body.0, limit).await;
    let bytes = bytes.map_err(|e| Error::Invalid(format!("cannot read the body: {e}")))?;
    parse(&bytes)
}

/// Parses JSON. Errors name the field. No field may hold a key, because any can reach the audit trail.
pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    if key_text::has_secret(bytes) {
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
        // A form has no lines, and the field says enough.
        let message = match message.rsplit_once(" at line ") {
            Some((cause, _)) if error.is_data() => cause,
            _ => &message,
        };
        Error::Invalid(format!("{field}: {message}"))
    })
}

/// Checks that a number is within its limits.
pub(super) fn in_range(field: &str, value: u32, low: u32, high: u32) -> Result<u32, Error> {
    if (low..=high).contains(&value) {
        Ok(value)
    } else {
        Err(Error::Invalid(format!(
            "{field}: {value} is not in {low}..={high}"
        )))
    }
}

/// Checks a name for a deployment, which must leave room for the numbers of its workers.
pub(super) fn check_name(name: &str) -> Result<DeploymentId, Error> {
    let id = DeploymentId::new(name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    if !planner::can_be_named(&id) {
        let most = SERVED_LIMIT - format!(".{}", 2 * REPLICA_LIMIT - 1).len();
        let reason = format!(
            "name: `{id}` has {} characters; use at most {most}",
            name.len()
        );
        return Err(Error::Invalid(reason));
    }
    Ok(id)
}

/// Runs `attempt`, which reads and then calls [`Control::order_if`], until no other change comes in between.
pub(super) async fn repeating<T, F: Future<Output = Result<T, Error>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(Error::Outdated(_)) => {}
            ended => return ended,
        }
    }
    attempt().await
}

impl Control {
    /// Like [`Self::order`], for a command that was computed from `expected`.
    pub(super) async fn order_if(
        &self,
        expected: Vec<Expected>,
        command: Command,
    ) -> Result<(), Error> {
        let level = self.parts.raft.state().read(State::usable_level);
        self.order(command.expecting(expected, level)).await
    }

    /// Proposes a command that repeats nothing that the handler has read, and waits until this node has applied it.
    pub(super) async fn order(&self, command: Command) -> Result<(), Error> {
        match self.administer(Effect::Change(command.into())).await? {
            Reply::Done => Ok(()),
            Reply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    /// Proposes an act in the caller's name.
    pub(super) async fn administer(&self, effect: Effect) -> Result<Reply, Error> {
        let Acting {
            call,
            authority,
            has_act,
        } = CALL.get();
        // An import proposes from a task of its own, outside the guard.
        let proposal = self
            .parts
            .raft
            .propose(Command::Administer { call, effect });
        let reply = on_behalf_of(authority, proposal).await?;
        // These can be refused without a record.
        if !matches!(
            reply,
            Reply::Rejected(
                Rejection::Level { .. }
                    | Rejection::Outdated
                    | Rejection::KeyRevoked(_)
                    | Rejection::KeyExpired(_)
                    | Rejection::OutOfScope(_)
            )
        ) {
            has_act.set();
        }
        Ok(reply)
    }

    /// Records an act that changes nothing replicated. Without a quorum, only the log has it.
    pub(super) async fn note(&self, effect: Effect) {
        let Call { actor, request } = CALL.get().call;
        log::info!(actor, request, effect:?; "administrative act");
        let _ = tokio::time::timeout(NOTE_WITHIN, self.administer(effect)).await;
    }

    /// Like `note`, for an act that succeeded.
    pub(super) async fn note_local(&self, before: &str, after: &str) {
        self.note(Effect::Local {
            before: before.to_owned(),
            after: after.to_owned(),
        })
        .await;
    }

    /// The configuration, including every change that was committed before this call.
    pub(super) async fn current(&self) -> Result<Arc<Config>, Error> {
        self.parts.raft.read_index().await?;
        Ok(self.parts.raft.config().borrow().clone())
    }
}
