//! Linearizable reads: one read-index request to the group serves all callers that wait.
//!
//! Callers that arrive while a request is in flight share the next one. A request can be lost, because a new leader
//! drops them until its first commit, so it is repeated on a timer. The response to any request that was sent after a
//! caller arrived is good for that caller.

use std::sync::Arc;
use std::time::Duration;

use izar_common::planted_bugs::PlantedBug;
use raft::ReadState;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::RaftUnavailableError;
use super::inbox::RaftInbox;

/// Callers that may wait for the next request. When the queue is full, a read is refused at once.
pub const READ_INDEX_QUEUE_CAPACITY: usize = 16_384;
/// A request without a response is repeated after this time.
const READ_INDEX_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a caller waits.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of a request, and its read index: the index that must be applied before reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadIndexResponse {
    pub request_number: u64,
    pub read_index: u64,
}

/// Returns the newest response to this node among the read states of raft-rs. A request's context begins with `own_id`,
/// which makes it unique in the group.
pub fn newest_response(own_id: u64, read_states: &[ReadState]) -> Option<ReadIndexResponse> {
    let response = |state: &ReadState| {
        let (requester_id, request_number) = state.request_ctx.split_first_chunk::<8>()?;
        let request_number = u64::from_be_bytes(request_number.try_into().ok()?);
        (u64::from_be_bytes(*requester_id) == own_id).then_some(ReadIndexResponse {
            request_number,
            read_index: state.index,
        })
    };
    read_states
        .iter()
        .filter_map(response)
        .max_by_key(|response| response.request_number)
}

/// The task behind `RaftHandle::read_index`.
#[derive(Debug)]
pub struct ReadIndexBatcher {
    /// This node's Raft id.
    pub own_id: u64,
    /// Requests are numbered from here. It is higher than all numbers before a restart.
    pub base_request_number: u64,
    pub read_requests: mpsc::Receiver<oneshot::Sender<()>>,
    pub responses: watch::Receiver<ReadIndexResponse>,
    pub applied_index: watch::Receiver<u64>,
    pub inbox: Arc<RaftInbox>,
    pub shutdown_token: CancellationToken,
}

impl ReadIndexBatcher {
    /// Runs until Raft stops; callers that still wait then get no response.
    pub async fn run(mut self) {
        let shutdown_token = self.shutdown_token.clone();
        let mut request_number = self.base_request_number;
        let mut waiting_readers = Vec::new();
        let rounds = async {
            while self
                .read_requests
                .recv_many(&mut waiting_readers, READ_INDEX_QUEUE_CAPACITY)
                .await
                > 0
            {
                if let Some(read_index) = self.request_read_index(&mut request_number).await
                    && self
                        .applied_index
                        .wait_for(|applied_index| {
                            *applied_index >= read_index
                                || PlantedBug::ReadsBeforeApply.is_planted()
                        })
                        .await
                        .is_ok()
                {
                    for reader in waiting_readers.drain(..) {
                        // The caller may have given up.
                        let _ = reader.send(());
                    }
                }
                waiting_readers.clear();
            }
        };
        shutdown_token.run_until_cancelled(rounds).await;
    }

    /// Repeats the request until there is a response, or until all callers must have timed out.
    async fn request_read_index(&mut self, request_number: &mut u64) -> Option<u64> {
        let oldest_valid_number = *request_number + 1;
        let deadline = Instant::now() + READ_INDEX_TIMEOUT;
        while Instant::now() < deadline {
            *request_number += 1;
            self.inbox.request_read_index(
                [self.own_id.to_be_bytes(), request_number.to_be_bytes()].concat(),
            );
            let response = self
                .responses
                .wait_for(|response| response.request_number >= oldest_valid_number);
            match tokio::time::timeout(READ_INDEX_RETRY_INTERVAL, response).await {
                Ok(Ok(response)) => return Some(response.read_index),
                Ok(Err(_)) => return None,
                Err(_) => {}
            }
        }
        None
    }
}

/// Waits until this node has applied the read index of a request that was sent after this call.
pub async fn wait_until_applied(
    read_requests: &mpsc::Sender<oneshot::Sender<()>>,
) -> Result<(), RaftUnavailableError> {
    let unavailable = |reason: &str| RaftUnavailableError {
        reason: reason.to_owned(),
    };
    let (reader, done) = oneshot::channel();
    read_requests
        .try_send(reader)
        .map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => unavailable("too many reads are waiting"),
            mpsc::error::TrySendError::Closed(_) => unavailable("this controller is stopping"),
        })?;
    match tokio::time::timeout(READ_INDEX_TIMEOUT, done).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(unavailable("no quorum confirmed a leader in time")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_answers_count_and_the_newest_wins() {
        let state = |asker: u64, number: u64, index| ReadState {
            index,
            request_ctx: [asker.to_be_bytes(), number.to_be_bytes()].concat(),
        };
        let odd = ReadState {
            index: 9,
            request_ctx: b"odd".to_vec(),
        };
        assert_eq!(
            newest_response(1, &[state(1, 3, 7), state(1, 4, 8), state(2, 9, 9), odd]),
            Some(ReadIndexResponse {
                request_number: 4,
                read_index: 8
            })
        );
        assert_eq!(newest_response(1, &[state(2, 9, 9)]), None);
    }
}
