//! Background responses: requests that no client waits for. Any controller stores the request, and the leader runs it
//! (`runner`).
//!
//! The body is stored as the client sent it. Only [`BackgroundRequestAdmitFn`] knows how to parse it.

mod runner;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::chat::PriorityClass;
use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, ItemId, ProjectId, TurnId};
use izar_consensus::raft::RaftHandle;
use izar_inference::admit::AdmittedRequest;
use izar_inference::admit::history::MAX_STORED_TURN_BYTES;
use izar_inference::auth::ApiCaller;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::end_user::EndUserNameHash;
use izar_inference::error::Error;
use izar_inference::items::ProjectItemStore;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::memory::{BODY_COPIES_IN_MEMORY, MemoryReservation};
use izar_inference::output::{AnswerMetadata, UnansweredBackgroundStatus};
use izar_inference::sealed_texts::StoredTextCipher;
use izar_inference::{InferenceHandles, InferenceService};
use izar_state::base::text::SealedTextId;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use izar_state::items::ItemKind;
use izar_state::turns::IdempotencyHashes;
use serde::{Deserialize, Serialize};

pub use runner::run;

/// The shortest time between two polls of the state.
pub const MIN_BACKGROUND_RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stores, reads and cancels background requests.
pub struct BackgroundRequestService {
    raft: RaftHandle,
    inference: Arc<InferenceService>,
    items: Arc<ProjectItemStore>,
    texts: Arc<StoredTextCipher>,
    keys: Arc<ApiKeyAuthenticator>,
    budget: Arc<MemoryAndThreadBudget>,
}

/// Admits a stored request as if its client had sent it again.
pub type BackgroundRequestAdmitFn = Arc<
    dyn Fn(LoadedBackgroundRequest) -> BoxFuture<'static, Result<Box<AdmittedRequest>, Error>>
        + Send
        + Sync,
>;

/// A background request as its client sent it.
pub struct RawBackgroundRequest {
    pub turn: TurnId,
    /// The API route, which identifies the dialect of the body.
    pub route: String,
    pub body: Bytes,
    pub address: IpAddr,
    pub class: PriorityClass,
    pub idempotency: Option<IdempotencyHashes>,
    pub user: Option<EndUserNameHash>,
}

/// A background request that was read from storage.
pub struct LoadedBackgroundRequest {
    pub request: RawBackgroundRequest,
    pub key: ApiKeyId,
    /// Covers the body until the request is admitted.
    pub memory: MemoryReservation,
}

/// What the replicated state says about the turn of a background request.
#[derive(PartialEq)]
pub enum BackgroundTurnStatus {
    Answered { bytes: u32 },
    Unanswered(Box<BackgroundRequest>, UnansweredBackgroundStatus),
}

/// The sealed text of a stored background request.
#[derive(Serialize, Deserialize)]
struct BackgroundRequestPayload {
    route: String,
    /// Empty if the body is stored in `item`.
    body: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    item: Option<ItemId>,
    address: IpAddr,
    class: PriorityClass,
    head: AnswerMetadata,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    user: Option<EndUserNameHash>,
}

impl BackgroundRequestService {
    pub fn new(handles: &InferenceHandles, raft: RaftHandle) -> Arc<Self> {
        Arc::new(Self {
            raft,
            inference: handles.inference.clone(),
            items: handles.items.clone(),
            texts: handles.sealed_texts.clone(),
            keys: handles.keys.clone(),
            budget: handles.budget.clone(),
        })
    }

    /// The turn of the earlier request that a new one repeats, if any.
    pub fn find_idempotent_turn(
        &self,
        project: &ProjectId,
        idempotency: IdempotencyHashes,
    ) -> Result<Option<TurnId>, Error> {
        let checked = self
            .raft
            .state()
            .read(|state| state.check_idempotency_key(project, idempotency));
        checked.err().map(original_turn).transpose()
    }

    /// Checks that an admitted request could begin, and stores it. Returns its turn, or that of the request
    /// which it repeats.
    pub async fn submit(
        &self,
        caller: ApiCaller,
        request: RawBackgroundRequest,
        mut admitted: Box<AdmittedRequest>,
        metadata: AnswerMetadata,
    ) -> Result<TurnId, Error> {
        if let Some(blocked) = admitted.blocked_error() {
            // Running the blocked request records the attempt, and stores nothing.
            return Err(self
                .inference
                .answer(admitted)
                .await
                .err()
                .unwrap_or(blocked));
        }
        match self.inference.precheck_opening(&mut admitted) {
            // The request has just been counted against the rate limit. From here on, such limits only delay it.
            Ok(()) | Err(Error::RateLimited { .. }) => {}
            Err(error) => return Err(error),
        }

        let RawBackgroundRequest {
            turn,
            idempotency,
            user,
            ..
        } = request;
        let sealed = self.seal_payload(&caller, request, metadata).await?;
        let _disk_reservation = Box::pin(
            self.raft
                .reserve_disk_space(Some(&caller.tenant), sealed.len()),
        )
        .await?;
        let user = self.inference.user_digest(&caller, user);
        let request = BackgroundRequest {
            tenant: caller.tenant,
            project: caller.project.id,
            key: caller.key.id,
            turn,
            parent: admitted
                .record
                .pending_exchange
                .and_then(|pending| pending.link.parent),
            idempotency,
            bytes: sealed.len() as u32,
            expires_ms: 0,
            stop: None,
        };
        let command = match user {
            Some(user) => Command::SubmitForUser {
                user,
                request,
                sealed,
            },
            None => Command::Submit { request, sealed },
        };
        match self.raft.propose(command).await? {
            CommandReply::Done => Ok(turn),
            CommandReply::Rejected(rejection) => original_turn(rejection),
        }
    }

    /// The status of a turn of the caller's project. The turn may also be a stored one that a client waited for.
    pub fn status(&self, caller: &ApiCaller, turn: TurnId) -> Option<BackgroundTurnStatus> {
        let project = &caller.project.id;
        self.raft.state().read(|state| {
            let request = state.background_request(project, turn);
            let Some(request) = request.filter(|request| request.tenant == caller.tenant) else {
                let exchange = state
                    .context_tree(project, turn, wall_ms())?
                    .into_iter()
                    .find(|exchange| exchange.turn == turn)?;
                return Some(BackgroundTurnStatus::Answered {
                    bytes: exchange.bytes,
                });
            };
            let progress = match (&request.stop, state.turn(&turn)) {
                (Some(stop), _) => UnansweredBackgroundStatus::Stopped(stop.clone()),
                (None, Some(turn)) if turn.closed.is_none() => UnansweredBackgroundStatus::Running,
                (None, _) => UnansweredBackgroundStatus::Queued,
            };
            Some(BackgroundTurnStatus::Unanswered(
                request.clone().into(),
                progress,
            ))
        })
    }

    /// Cancels a request, unless it has ended.
    pub async fn cancel(&self, project: ProjectId, turn: TurnId) -> Result<(), Error> {
        let request_id = (project.clone(), turn);
        let state = self.raft.state();
        if state.read(|state| state.unfinished_background_requests().contains(&request_id)) {
            let command = Command::StopBackground {
                project,
                turn,
                stop: BackgroundRequestStopReason::Cancelled,
            };
            self.raft.propose(command).await?;
        }
        Ok(())
    }

    /// Reads the head of a stored request's answer.
    pub async fn read_head(&self, stored: &BackgroundRequest) -> Result<AnswerMetadata, Error> {
        Ok(self.open_payload(stored).await?.head)
    }

    /// Reads a whole request.
    pub async fn load(&self, stored: &BackgroundRequest) -> Result<LoadedBackgroundRequest, Error> {
        let mut memory = self.budget.new_reservation(&stored.tenant, &stored.key);
        memory.grow(BODY_COPIES_IN_MEMORY * stored.bytes as usize)?;
        let payload = self.open_payload(stored).await?;
        let body = match payload.item {
            Some(id) => {
                let item = self.items.find(&stored.project, id, |_| true)?;
                memory.grow(BODY_COPIES_IN_MEMORY * item.bytes as usize)?;
                self.items.read_content(&item).await?
            }
            None => payload.body.into_bytes(),
        };
        let request = RawBackgroundRequest {
            turn: stored.turn,
            route: payload.route,
            body: body.into(),
            address: payload.address,
            class: payload.class,
            user: payload.user,
            idempotency: stored.idempotency,
        };
        Ok(LoadedBackgroundRequest {
            request,
            key: stored.key.clone(),
            memory,
        })
    }

    /// Seals a request for storage. A body that does not fit into a command is stored as an item first.
    async fn seal_payload(
        &self,
        caller: &ApiCaller,
        request: RawBackgroundRequest,
        metadata: AnswerMetadata,
    ) -> Result<Vec<u8>, Error> {
        let (body, item) = if request.body.len() <= MAX_STORED_TURN_BYTES {
            (String::from_utf8_lossy(&request.body).into_owned(), None)
        } else {
            let item = self
                .items
                .new_item(caller, ItemKind::Request, vec![ItemId(request.turn)]);
            let item = Box::pin(self.items.put(item, &(), &request.body)).await?;
            (String::new(), Some(item.id))
        };
        let payload = BackgroundRequestPayload {
            route: request.route,
            body,
            item,
            address: request.address,
            class: request.class,
            user: request.user,
            // Retrieved passages are not stored here, because they must not outlive their documents.
            head: AnswerMetadata {
                passages: None,
                ..metadata
            },
        };
        let id = SealedTextId::request(request.turn);
        self.texts.seal(&caller.tenant, id, &payload).await
    }

    async fn open_payload(
        &self,
        stored: &BackgroundRequest,
    ) -> Result<BackgroundRequestPayload, Error> {
        let texts = self
            .texts
            .open(&stored.tenant, vec![SealedTextId::request(stored.turn)]);
        Ok(texts.await?.remove(0))
    }
}

/// The turn that a request repeats, if it was rejected for that reason.
fn original_turn(rejection: CommandRejection) -> Result<TurnId, Error> {
    match rejection {
        CommandRejection::Repeats(first) => Ok(first),
        other => Err(other.into()),
    }
}
