//! Requests that are answered without a client waiting for them.
//!
//! A request is stored before it is acknowledged, so it outlives any controller. When its turn finishes, the exchange
//! replaces it. A request that fails or is cancelled stays until it expires, so that its client can learn why.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ApiKeyId, ContextId, ProjectId, TenantId, TurnId};
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::base::text::SealedTextId;
use crate::erasures::ErasureBookkeepingEntry;
use crate::items::storage::STORAGE_CHARGE_PER_ROW_BYTES;
use crate::turns::IdempotencyHashes;

/// Background requests per project, including stopped ones. Every erasure scans them.
const MAX_PROJECT_BACKGROUND_REQUESTS: usize = 2_000;
/// Unfinished background requests per site. The leader scans them many times a second.
const MAX_SITE_BACKGROUND_REQUESTS: usize = 20_000;

/// A request that has no answer yet, or will never have one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackgroundRequest {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub turn: TurnId,
    /// The stored turn that it follows.
    pub parent: Option<TurnId>,
    #[serde(rename = "once")]
    pub idempotency: Option<IdempotencyHashes>,
    /// The size of its sealed text.
    pub bytes: u32,
    /// Set when it is accepted.
    pub expires_ms: u64,
    /// `None` while it waits or runs.
    pub stop: Option<BackgroundRequestStopReason>,
}

/// Why a request will get no answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackgroundRequestStopReason {
    Cancelled,
    Failed { reason: String },
}

type BackgroundRequestId = (ProjectId, TurnId);

/// All background requests. The fields other than `by_id` are indexes.
#[derive(Debug, Default)]
pub(crate) struct BackgroundRequestTable {
    by_id: BTreeMap<BackgroundRequestId, BackgroundRequest>,
    unfinished: BTreeSet<BackgroundRequestId>,
    by_expiry: BTreeSet<(u64, BackgroundRequestId)>,
}

impl BackgroundRequestTable {
    pub fn of_project(
        &self,
        project: &ProjectId,
    ) -> impl Iterator<Item = &BackgroundRequest> + use<'_> {
        let ids = (project.clone(), TurnId(0))..=(project.clone(), TurnId(u128::MAX));
        self.by_id.range(ids).map(|(_, request)| request)
    }

    /// The requests that have expired, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = BackgroundRequestId> {
        let expired = self
            .by_expiry
            .iter()
            .take_while(move |(expires_ms, _)| *expires_ms <= now_ms);
        expired.map(|(_, id)| id.clone())
    }

    /// Keeps a request at least until `expires_ms`.
    pub(crate) fn extend_expiry(
        &mut self,
        journal: &mut ApplyJournal,
        id: BackgroundRequestId,
        expires_ms: u64,
    ) {
        let BackgroundRequestTable {
            by_id, by_expiry, ..
        } = self;
        if let Some(request) = by_id.get_mut(&id).filter(|it| it.expires_ms < expires_ms) {
            by_expiry.remove(&(request.expires_ms, id.clone()));
            by_expiry.insert((expires_ms, id));
            request.expires_ms = expires_ms;
            journal.save(request);
        }
    }

    /// Marks a request as cancelled or failed. Has no effect on one that has already ended.
    pub(crate) fn stop(
        &mut self,
        journal: &mut ApplyJournal,
        id: BackgroundRequestId,
        stop: &BackgroundRequestStopReason,
    ) {
        if self.unfinished.remove(&id)
            && let Some(request) = self.by_id.get_mut(&id)
        {
            request.stop = Some(stop.clone());
            journal.save(request);
        }
    }
}

impl ReplicatedState {
    pub fn background_request(
        &self,
        project: &ProjectId,
        turn: TurnId,
    ) -> Option<&BackgroundRequest> {
        self.background_requests.by_id.get(&(project.clone(), turn))
    }

    /// The requests that wait or run, by project, oldest first.
    pub fn unfinished_background_requests(&self) -> &BTreeSet<(ProjectId, TurnId)> {
        &self.background_requests.unfinished
    }

    /// Checks that no earlier request of a project has the same idempotency key.
    pub fn check_idempotency_key(
        &self,
        project: &ProjectId,
        idempotency: IdempotencyHashes,
    ) -> Result<(), CommandRejection> {
        let opened = self
            .turn_by_idempotency_key(&idempotency.key_hash)
            .map(|turn| (turn.opening.turn, turn.opening.idempotency));
        let waiting = self
            .background_requests
            .of_project(project)
            .map(|request| (request.turn, request.idempotency));
        let mut earlier = opened.into_iter().chain(waiting);
        match earlier
            .find(|(_, other)| other.is_some_and(|other| other.key_hash == idempotency.key_hash))
        {
            None => Ok(()),
            Some((turn, other)) if other == Some(idempotency) => {
                Err(CommandRejection::Repeats(turn))
            }
            Some((turn, _)) => Err(CommandRejection::OtherRequest(turn)),
        }
    }

    pub(crate) fn submit_background_request(
        &mut self,
        journal: &mut ApplyJournal,
        request: &BackgroundRequest,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let project = &request.project;
        let unfinished = &self.background_requests.unfinished;
        self.check_key_active(&request.key)?;
        if self.background_request(project, request.turn).is_some() {
            return Err(CommandRejection::TurnExists(request.turn));
        }
        if let Some(idempotency) = request.idempotency {
            self.check_idempotency_key(project, idempotency)?;
        }
        if let Some(parent) = request.parent
            && self.visible_chain_containing(project, parent).is_none()
        {
            return Err(CommandRejection::UnknownContext(ContextId(parent)));
        }
        self.check_storage(&request.tenant)?;
        check_capacity(
            unfinished.len(),
            MAX_SITE_BACKGROUND_REQUESTS,
            "background requests",
        )?;
        if self.background_requests.of_project(project).count() >= MAX_PROJECT_BACKGROUND_REQUESTS {
            return Err(CommandRejection::ManyBackgrounds {
                limit: MAX_PROJECT_BACKGROUND_REQUESTS as u64,
            });
        }

        let request = BackgroundRequest {
            expires_ms: self.new_expiry_ms(journal, &request.tenant),
            ..request.clone()
        };
        journal.put_text(&request.tenant, SealedTextId::request(request.turn), sealed);
        journal.save(&request);
        self.record_provisional_deadline(journal, project, request.turn, request.expires_ms);
        self.add_background_request(request);
        Ok(())
    }

    /// Removes the requests that are among `turns` or follow one of them. Returns how many.
    pub(crate) fn erase_background_requests(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turns: &BTreeSet<TurnId>,
    ) -> u64 {
        let is_erased = |request: &&BackgroundRequest| {
            turns.contains(&request.turn)
                || request.parent.is_some_and(|parent| turns.contains(&parent))
        };
        let erased: Vec<_> = self
            .background_requests
            .of_project(project)
            .filter(is_erased)
            .map(|request| request.turn)
            .collect();
        for turn in &erased {
            self.remove_background_request(journal, (project.clone(), *turn));
        }
        erased.len() as u64
    }

    pub(crate) fn remove_background_request(
        &mut self,
        journal: &mut ApplyJournal,
        id: BackgroundRequestId,
    ) {
        if let Some(request) = self.background_requests.by_id.remove(&id) {
            journal.delete(&request);
            if let Some(user) = self.submitter(&request.project, request.turn) {
                let mark =
                    ErasureBookkeepingEntry::Submitter(request.project.clone(), request.turn, user);
                self.bulk.delete(journal, &mark);
            }
            journal.erase_text(SealedTextId::request(request.turn));
            self.drop_request_body(journal, &request.project, request.turn);
            self.storage_usage.charge(
                &request.tenant,
                -STORAGE_CHARGE_PER_ROW_BYTES - i64::from(request.bytes),
            );
            self.background_requests.unfinished.remove(&id);
            self.background_requests
                .by_expiry
                .remove(&(request.expires_ms, id));
        }
    }

    fn add_background_request(&mut self, request: BackgroundRequest) {
        let id = (request.project.clone(), request.turn);
        self.storage_usage.charge(
            &request.tenant,
            STORAGE_CHARGE_PER_ROW_BYTES + i64::from(request.bytes),
        );
        if request.stop.is_none() {
            self.background_requests.unfinished.insert(id.clone());
        }
        self.background_requests
            .by_expiry
            .insert((request.expires_ms, id.clone()));
        self.background_requests.by_id.insert(id.clone(), request);
        self.claim_attachments(&id.0, id.1);
    }
}

impl WireMessage for BackgroundRequest {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 21;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for BackgroundRequest {
    const IS_CONFIG_ROW: bool = false;
    const TEXT_REF_OF_ROW: Option<fn(&Self) -> rows::SealedTextRef> = Some(|row| {
        (
            row.tenant.clone(),
            SealedTextId::request(row.turn),
            row.bytes,
        )
    });

    fn id(&self) -> impl AsRef<[u8]> {
        [
            self.project.as_str().as_bytes(),
            &[0],
            &self.turn.0.to_be_bytes(),
        ]
        .concat()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.background_requests.by_id.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.add_background_request(self);
        Ok(())
    }
}
