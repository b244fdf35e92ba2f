//! The memory of running answers. They reserve what they have produced, and not what they might.
//!
//! New requests stop at a tenant's half of the budget, but its answers may grow to two thirds. Beyond that they wait
//! for others to end. All of them could be waiting, so one at a time gets the *overdraft*: it may use the last third,
//! which is as much as one answer may have at all.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::{MEMORY_WAIT_TIMEOUT, MemoryBudgetError, MemoryReservation, MemoryShare};

/// Memory for each token of an answer. Tokens are kept in case the answer has to continue on another worker.
const MEMORY_BYTES_PER_ANSWER_TOKEN: usize = 4;
/// The same with its text.
const MEMORY_BYTES_PER_KEPT_TOKEN: usize = 8;
/// The same with the log-probabilities of all alternatives.
const MEMORY_BYTES_PER_LOGPROBS_TOKEN: usize = 512;

/// An answer reserves in steps of this size, so that most tokens take no lock.
const ANSWER_MEMORY_STEP_BYTES: usize = 4 << 10;

/// An answer that has had to wait takes this much more, so that it need not wait again at once.
const BYTES_AFTER_WAITING: usize = 256 << 10;

/// Up to this size, an answer or its stream's buffer may take any free memory. So large answers stop no small ones.
const SMALL_ANSWER_BYTES: usize = 64 << 10;

/// Memory for each token of an answer. `is_kept` if the controller holds all of it until its end.
pub fn answer_bytes_per_token(is_kept: bool, has_logprobs: bool) -> usize {
    match (is_kept, has_logprobs) {
        (false, _) => MEMORY_BYTES_PER_ANSWER_TOKEN,
        (true, false) => MEMORY_BYTES_PER_KEPT_TOKEN,
        (true, true) => MEMORY_BYTES_PER_LOGPROBS_TOKEN,
    }
}

impl MemoryReservation {
    /// Like [`MemoryReservation::grow`], with the larger share of a running answer.
    pub fn grow_for_answer(&mut self, bytes: usize) -> Result<(), MemoryBudgetError> {
        self.check_could_grow(bytes)?;
        if self.bytes + bytes <= SMALL_ANSWER_BYTES {
            self.take(bytes, MemoryShare::Everything)
        } else {
            self.take(bytes, MemoryShare::RunningAnswer)
        }
    }
}

/// The memory of an answer that can wait for more.
#[derive(Debug)]
pub struct AnswerMemory {
    reservation: MemoryReservation,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl AnswerMemory {
    /// Empty, and for the same key as `request`.
    pub fn beside(request: &MemoryReservation) -> Self {
        Self {
            reservation: request.new_for_same_key(),
            overdraft: None,
        }
    }

    /// Grows to at least `total_bytes`. Returns false if the answer has to wait for that.
    pub fn try_cover(&mut self, total_bytes: usize) -> Result<bool, MemoryBudgetError> {
        let missing = total_bytes.saturating_sub(self.reservation.bytes);
        if missing == 0 {
            return Ok(true);
        }
        let bytes = missing.next_multiple_of(ANSWER_MEMORY_STEP_BYTES);
        self.reservation.check_could_grow(bytes)?;
        let grown = match self.overdraft {
            Some(_) => self.reservation.take(bytes, MemoryShare::Everything),
            None => self.reservation.grow_for_answer(bytes),
        };
        Ok(grown.is_ok())
    }

    /// Waits for what [`Self::try_cover`] could not get. Only the answer with the overdraft ever gives up, which makes
    /// room for the next.
    pub async fn wait_to_cover(&mut self, total_bytes: usize) -> Result<(), MemoryBudgetError> {
        let budget = Arc::clone(&self.reservation.budget);
        if self.overdraft.is_none() {
            let bytes = total_bytes.saturating_sub(self.reservation.bytes) + BYTES_AFTER_WAITING;
            let take_share = || (self.reservation.take(bytes, MemoryShare::RunningAnswer)).ok();
            tokio::select! {
                biased;
                () = budget.retry_when_freed(take_share) => return Ok(()),
                permit = budget.overdraft.clone().acquire_owned() => self.overdraft = permit.ok(),
            }
        }
        let covered = budget.retry_when_freed(|| match self.try_cover(total_bytes) {
            Ok(false) => None,
            decided => Some(decided.map(drop)),
        });
        let covered = tokio::time::timeout(MEMORY_WAIT_TIMEOUT, covered).await;
        covered.unwrap_or_else(|_| {
            budget.log_refusal();
            Err(MemoryBudgetError::ServerFull)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::super::MemoryBudget;
    use super::super::tests::open;
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn an_answer_grows_where_new_requests_are_refused_but_never_beyond_a_third() {
        let budget = MemoryBudget::new(30 * MIB);
        let mut requests = open(&budget, "t", "k");
        requests.grow(10 * MIB).unwrap();
        let mut answer = AnswerMemory::beside(&requests);
        assert_eq!(
            open(&budget, "t", "k").grow(1),
            Err(MemoryBudgetError::ShareFull)
        );
        assert_eq!(answer.try_cover(10 * MIB), Ok(true));
        assert_eq!(
            answer.try_cover(10 * MIB + 1),
            Err(MemoryBudgetError::RequestTooLarge { max_mib: 10 })
        );

        let mut small = AnswerMemory::beside(&requests);
        assert_eq!(small.try_cover(SMALL_ANSWER_BYTES), Ok(true));
        assert_eq!(small.try_cover(SMALL_ANSWER_BYTES + 1), Ok(false));
        assert_eq!(open(&budget, "u", "other").grow(MIB), Ok(()));
    }

    #[tokio::test]
    async fn answers_that_need_ten_times_the_budget_all_end() {
        let budget = MemoryBudget::new(30 * MIB);
        let grow = async |_| {
            let mut answer = AnswerMemory::beside(&open(&budget, "t", "k"));
            let mut waits = 0;
            for total_bytes in (0..=6 * MIB).step_by(MIB / 8) {
                if !answer.try_cover(total_bytes).unwrap() {
                    waits += 1;
                    answer.wait_to_cover(total_bytes).await.unwrap();
                }
                assert!(answer.reservation.bytes >= total_bytes);
                assert!(budget.used_bytes() <= 30 * MIB);
                tokio::task::yield_now().await;
            }
            waits
        };
        let waits = join_all((0..50).map(grow)).await;
        assert!(waits.iter().sum::<u32>() > 0);
        assert_eq!(budget.used_bytes(), 0);
    }
}
