//! Remembers how many tokens the recent jobs got. If a controller dies, nobody else knows these counts. The leader
//! requests them in order to release the unused part of the jobs' reservations.
//!
//! Jobs that end normally count too: a controller that seems dead may only be cut off from the others.
//! Nothing here survives a restart, so each response says how far back it reaches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use izar_common::chat::JobEvent;
use izar_common::id::TurnId;
use izar_common::wire::computed_tokens::{
    MAX_GENERATED_TOKENS_QUERY_TURNS, TURN_ACTIVE_AFTER_LAST_JOB_PERIOD, TurnGeneratedTokenCounts,
};

/// Ended jobs that are remembered: 4 MiB, or twenty minutes at a hundred jobs a second.
const MAX_ENDED_JOB_TOKEN_COUNTS: usize = 1 << 17;

/// The token counts of this agent's running and recent jobs; a handle, cheap to clone.
#[derive(Debug, Clone)]
pub struct JobTokenCounts(Arc<Mutex<JobTokenCountsState>>);

/// Counts one job's tokens until it is dropped.
pub struct JobTokenCounter {
    token_counts: JobTokenCounts,
    turn: TurnId,
    choice: u32,
    tokens: AtomicU32,
    /// When the job's last reader left.
    detached_at: Option<Instant>,
}

/// Times are milliseconds since `started`.
#[derive(Debug)]
struct JobTokenCountsState {
    started: Instant,
    /// The counts are complete for all jobs whose stream ended after this time.
    complete_since_ms: u64,
    /// The number of each turn's running jobs.
    running_jobs: BTreeMap<TurnId, u32>,
    ended_jobs: VecDeque<EndedJobTokenCount>,
}

#[derive(Debug)]
struct EndedJobTokenCount {
    turn: TurnId,
    choice: u32,
    tokens: u32,
    detached_ms: u64,
}

impl JobTokenCounts {
    pub fn new(now: Instant) -> Self {
        Self(Arc::new(Mutex::new(JobTokenCountsState {
            started: now,
            complete_since_ms: 0,
            running_jobs: BTreeMap::new(),
            ended_jobs: VecDeque::new(),
        })))
    }

    /// Begins to count a job that continues after `delivered` tokens.
    pub fn start_counting(&self, turn: TurnId, choice: u32, delivered: usize) -> JobTokenCounter {
        *self.lock().running_jobs.entry(turn).or_default() += 1;
        JobTokenCounter {
            token_counts: self.clone(),
            turn,
            choice,
            tokens: AtomicU32::new(delivered as u32),
            detached_at: None,
        }
    }

    /// Returns what is known about some turns.
    pub fn computed_tokens(&self, turns: &[TurnId], now: Instant) -> TurnGeneratedTokenCounts {
        let requested: BTreeSet<_> = turns
            .iter()
            .take(MAX_GENERATED_TOKENS_QUERY_TURNS)
            .copied()
            .collect();
        let state = self.lock();
        let now_ms = state.elapsed_ms(now);
        let mut active = requested.clone();
        active.retain(|turn| state.running_jobs.contains_key(turn));

        let mut max_tokens = BTreeMap::new();
        for job in state
            .ended_jobs
            .iter()
            .filter(|job| requested.contains(&job.turn))
        {
            let tokens = max_tokens.entry((job.turn, job.choice)).or_insert(0);
            *tokens = job.tokens.max(*tokens);
            if now_ms < job.detached_ms + TURN_ACTIVE_AFTER_LAST_JOB_PERIOD.as_millis() as u64 {
                active.insert(job.turn);
            }
        }
        let ended = max_tokens
            .into_iter()
            .map(|((turn, choice), tokens)| (turn, choice, tokens));
        TurnGeneratedTokenCounts {
            remembers_ms: now_ms.saturating_sub(state.complete_since_ms),
            active: active.into_iter().collect(),
            ended: ended.collect(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, JobTokenCountsState> {
        self.0.lock().expect("no panic while the lock is held")
    }
}

impl JobTokenCounter {
    pub fn count_event(&self, event: &JobEvent) {
        if let JobEvent::Tokens { tokens, .. } = event {
            self.tokens.fetch_add(tokens.len() as u32, Relaxed);
        }
    }

    /// Notes since when no controller has read the job.
    pub fn detach(&mut self, now: Instant) {
        self.detached_at = Some(now);
    }
}

impl Drop for JobTokenCounter {
    fn drop(&mut self) {
        let mut state = self.token_counts.lock();
        if let Some(jobs @ 2..) = state.running_jobs.remove(&self.turn) {
            state.running_jobs.insert(self.turn, jobs - 1);
        }
        if state.ended_jobs.len() == MAX_ENDED_JOB_TOKEN_COUNTS
            && let Some(oldest) = state.ended_jobs.pop_front()
        {
            state.complete_since_ms = state.complete_since_ms.max(oldest.detached_ms);
        }
        let detached_ms = state.elapsed_ms(self.detached_at.unwrap_or_else(Instant::now));
        state.ended_jobs.push_back(EndedJobTokenCount {
            turn: self.turn,
            choice: self.choice,
            tokens: self.tokens.load(Relaxed),
            detached_ms,
        });
    }
}

impl JobTokenCountsState {
    fn elapsed_ms(&self, at: Instant) -> u64 {
        (at - self.started).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: TurnId = TurnId(1);

    #[test]
    fn a_turn_is_active_while_a_job_of_it_runs_or_may_move() {
        let now = Instant::now();
        let token_counts = JobTokenCounts::new(now);
        let mut second = token_counts.start_counting(TURN, 0, 3);
        token_counts.start_counting(TURN, 0, 7).detach(now);
        second.detach(now);
        assert_eq!(
            token_counts
                .computed_tokens(&[TURN], now + TURN_ACTIVE_AFTER_LAST_JOB_PERIOD)
                .active,
            [TURN]
        );
        drop(second);
        assert_eq!(token_counts.computed_tokens(&[TURN], now).active, [TURN]);

        let computed =
            token_counts.computed_tokens(&[TURN], now + TURN_ACTIVE_AFTER_LAST_JOB_PERIOD);
        assert!(computed.active.is_empty());
        assert_eq!(computed.ended, [(TURN, 0, 7)]);
    }

    #[test]
    fn a_reply_does_not_vouch_for_the_time_of_forgotten_jobs() {
        let now = Instant::now();
        let later = now + TURN_ACTIVE_AFTER_LAST_JOB_PERIOD;
        let token_counts = JobTokenCounts::new(now);
        (0..MAX_ENDED_JOB_TOKEN_COUNTS)
            .for_each(|_| token_counts.start_counting(TURN, 0, 0).detach(later));
        assert_eq!(
            token_counts.computed_tokens(&[], later).remembers_ms,
            30_000
        );
        token_counts.start_counting(TURN, 0, 0).detach(later);
        assert_eq!(token_counts.computed_tokens(&[], later).remembers_ms, 0);
        assert_eq!(
            token_counts.lock().ended_jobs.len(),
            MAX_ENDED_JOB_TOKEN_COUNTS
        );
    }
}
