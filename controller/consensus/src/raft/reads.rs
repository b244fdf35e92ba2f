//! Linearizable reads: one read-index request to the group serves all callers that wait.
//!
//! Callers that arrive while a request is on its way share the next one. A request can be lost,
//! because a new leader drops them until its first commit, so it is repeated on a timer. The answer
//! to any request that was sent after a caller arrived is good for that caller.

use std::sync::Arc;
use std::time::Duration;

use izar_common::planted::Bug;
use raft::ReadState;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Unavailable;
use super::inbox::Inbox;

/// Callers that may wait for the next request. When the queue is full, a read is refused at once.
pub const QUEUE: usize = 16_384;
/// A request without an answer is repeated after this time.
const RETRY: Duration = Duration::from_millis(100);
/// How long a caller waits.
const PATIENCE: Duration = Duration::from_secs(5);

/// An answer: the number of the request, and the index that must be applied before reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Answer {
    pub number: u64,
    pub index: u64,
}

/// Returns the newest answer to this node among those that Raft reports. `asker` makes requests
/// unique in the group.
pub fn newest(asker: u64, states: &[ReadState]) -> Option<Answer> {
    let answer = |state: &ReadState| {
        let (by, number) = state.request_ctx.split_first_chunk::<8>()?;
        let number = u64::from_be_bytes(number.try_into().ok()?);
        (u64::from_be_bytes(*by) == asker).then_some(Answer {
            number,
            index: state.index,
        })
    };
    states
        .iter()
        .filter_map(answer)
        .max_by_key(|answer| answer.number)
}

/// The task behind `Raft::read_index`.
#[derive(Debug)]
pub struct Reads {
    /// Raft's number of this node.
    pub asker: u64,
    /// The first number of a request; it is higher than all numbers before a restart.
    pub first: u64,
    pub readers: mpsc::Receiver<oneshot::Sender<()>>,
    pub answers: watch::Receiver<Answer>,
    pub applied: watch::Receiver<u64>,
    pub inbox: Arc<Inbox>,
    pub end: CancellationToken,
}

impl Reads {
    /// Runs until the driver stops; callers that still wait then get no answer.
    pub async fn run(mut self) {
        let end = self.end.clone();
        let mut number = self.first;
        let mut round = Vec::new();
        let rounds = async {
            while self.readers.recv_many(&mut round, QUEUE).await > 0 {
                if let Some(index) = self.ask(&mut number).await
                    && self
                        .applied
                        .wait_for(|applied| *applied >= index || Bug::ReadsBeforeApply.is_planted())
                        .await
                        .is_ok()
                {
                    for reader in round.drain(..) {
                        // The caller may have given up.
                        let _ = reader.send(());
                    }
                }
                round.clear();
            }
        };
        end.run_until_cancelled(rounds).await;
    }

    /// Repeats the request until there is an answer, or until all callers must have given up.
    async fn ask(&mut self, number: &mut u64) -> Option<u64> {
        let oldest = *number + 1;
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            *number += 1;
            self.inbox
                .read([self.asker.to_be_bytes(), number.to_be_bytes()].concat());
            let answer = self.answers.wait_for(|answer| answer.number >= oldest);
            match tokio::time::timeout(RETRY, answer).await {
                Ok(Ok(answer)) => return Some(answer.index),
                Ok(Err(_)) => return None,
                Err(_) => {}
            }
        }
        None
    }
}

/// Waits until a read-index request that was sent after this call is answered.
pub async fn read_index(readers: &mpsc::Sender<oneshot::Sender<()>>) -> Result<(), Unavailable> {
    let unavailable = |reason: &str| Unavailable {
        reason: reason.to_owned(),
    };
    let (reader, answered) = oneshot::channel();
    readers.try_send(reader).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => unavailable("too many reads are waiting"),
        mpsc::error::TrySendError::Closed(_) => unavailable("this controller is stopping"),
    })?;
    match tokio::time::timeout(PATIENCE, answered).await {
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
            newest(1, &[state(1, 3, 7), state(1, 4, 8), state(2, 9, 9), odd]),
            Some(Answer {
                number: 4,
                index: 8
            })
        );
        assert_eq!(newest(1, &[state(2, 9, 9)]), None);
    }
}
