//! Remembers how many tokens the recent jobs got. If a controller dies, nobody else knows, and the
//! leader asks in order to release the rest of their reservations.
//!
//! Jobs that end normally count too: a controller that seems dead may only be cut off from the others.
//! Nothing here survives a restart, so each reply says how far back it reaches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use izar_common::chat::JobEvent;
use izar_common::id::TurnId;
use izar_common::wire::computed::{ACTIVE_FOR, Computed, TURNS};

/// Ended jobs that are remembered: 4 MiB, or twenty minutes at a hundred jobs a second.
const JOBS: usize = 1 << 17;

/// The counts of this agent's jobs; a handle, cheap to clone.
#[derive(Debug, Clone)]
pub struct Counts(Arc<Mutex<All>>);

/// Counts one job's tokens until it is dropped.
pub struct Count {
    counts: Counts,
    turn: TurnId,
    choice: u32,
    tokens: AtomicU32,
    /// When the job's stream ended.
    detached: Option<Instant>,
}

/// Times are milliseconds since `started`.
#[derive(Debug)]
struct All {
    started: Instant,
    /// No job that had its stream after this time is forgotten.
    complete_ms: u64,
    /// The number of each turn's running jobs.
    running: BTreeMap<TurnId, u32>,
    ended: VecDeque<Ended>,
}

#[derive(Debug)]
struct Ended {
    turn: TurnId,
    choice: u32,
    tokens: u32,
    detached_ms: u64,
}

impl Counts {
    pub fn new(now: Instant) -> Self {
        Self(Arc::new(Mutex::new(All {
            started: now,
            complete_ms: 0,
            running: BTreeMap::new(),
            ended: VecDeque::new(),
        })))
    }

    /// Begins to count a job that continues after `delivered` tokens.
    pub fn begin(&self, turn: TurnId, choice: u32, delivered: usize) -> Count {
        *self.all().running.entry(turn).or_default() += 1;
        Count {
            counts: self.clone(),
            turn,
            choice,
            tokens: AtomicU32::new(delivered as u32),
            detached: None,
        }
    }

    /// Returns what is known about some turns.
    pub fn computed(&self, turns: &[TurnId], now: Instant) -> Computed {
        let wanted: BTreeSet<_> = turns.iter().take(TURNS).copied().collect();
        let all = self.all();
        let now_ms = all.ms(now);
        let mut active = wanted.clone();
        active.retain(|turn| all.running.contains_key(turn));

        let mut most = BTreeMap::new();
        for job in all.ended.iter().filter(|job| wanted.contains(&job.turn)) {
            let tokens = most.entry((job.turn, job.choice)).or_insert(0);
            *tokens = job.tokens.max(*tokens);
            if now_ms < job.detached_ms + ACTIVE_FOR.as_millis() as u64 {
                active.insert(job.turn);
            }
        }
        let ended = most
            .into_iter()
            .map(|((turn, choice), tokens)| (turn, choice, tokens));
        Computed {
            remembers_ms: now_ms.saturating_sub(all.complete_ms),
            active: active.into_iter().collect(),
            ended: ended.collect(),
        }
    }

    fn all(&self) -> MutexGuard<'_, All> {
        self.0.lock().expect("no panic while the lock is held")
    }
}

impl Count {
    pub fn add(&self, event: &JobEvent) {
        if let JobEvent::Tokens { tokens, .. } = event {
            self.tokens.fetch_add(tokens.len() as u32, Relaxed);
        }
    }

    /// Notes that the job's controller gets no further event. The job may run on.
    pub fn detach(&mut self, now: Instant) {
        self.detached = Some(now);
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        let mut all = self.counts.all();
        if let Some(jobs @ 2..) = all.running.remove(&self.turn) {
            all.running.insert(self.turn, jobs - 1);
        }
        if all.ended.len() == JOBS
            && let Some(oldest) = all.ended.pop_front()
        {
            all.complete_ms = all.complete_ms.max(oldest.detached_ms);
        }
        let detached_ms = all.ms(self.detached.unwrap_or_else(Instant::now));
        all.ended.push_back(Ended {
            turn: self.turn,
            choice: self.choice,
            tokens: self.tokens.load(Relaxed),
            detached_ms,
        });
    }
}

impl All {
    fn ms(&self, at: Instant) -> u64 {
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
        let counts = Counts::new(now);
        let mut second = counts.begin(TURN, 0, 3);
        counts.begin(TURN, 0, 7).detach(now);
        second.detach(now);
        assert_eq!(counts.computed(&[TURN], now + ACTIVE_FOR).active, [TURN]);
        drop(second);
        assert_eq!(counts.computed(&[TURN], now).active, [TURN]);

        let computed = counts.computed(&[TURN], now + ACTIVE_FOR);
        assert!(computed.active.is_empty());
        assert_eq!(computed.ended, [(TURN, 0, 7)]);
    }

    #[test]
    fn a_reply_does_not_vouch_for_the_time_of_forgotten_jobs() {
        let now = Instant::now();
        let later = now + ACTIVE_FOR;
        let counts = Counts::new(now);
        (0..JOBS).for_each(|_| counts.begin(TURN, 0, 0).detach(later));
        assert_eq!(counts.computed(&[], later).remembers_ms, 30_000);
        counts.begin(TURN, 0, 0).detach(later);
        assert_eq!(counts.computed(&[], later).remembers_ms, 0);
        assert_eq!(counts.all().ended.len(), JOBS);
    }
}
