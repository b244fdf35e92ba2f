//! Semaphores with a limit for each owner: the requests of an API key, the connections of an
//! address, long CPU work for a key.
//!
//! In addition, all owners together can have a limit. If no permit is free, a task waits in the
//! line of its owner. When owners compete for a permit, the one that has used its permits for the
//! shortest time in total goes first, so an owner with many requests cannot delay the others. Within
//! a line, end users take turns. Lines are limited, and a task that cannot get a permit in time is
//! refused at once.
//!
//! Each controller counts on its own, and nothing is kept across restarts.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// How many tasks of one owner may wait. Each one costs a connection and memory.
const WAITING: usize = 1024;
/// The longest `retry_after`. Estimates beyond it would be guesses.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// A permit is not expected to be held for longer than any of the last this many were. So the estimate
/// forgets a stall as soon as it is over.
const RECENT: usize = 4;

/// Counts permits by owner. Only keeps owners that have a permit or wait for one. Cheap to clone.
#[derive(Debug)]
pub struct Permits<K: Eq + Hash + Clone>(Arc<Mutex<Core<K>>>);

#[derive(Debug)]
struct Core<K> {
    lines: HashMap<K, Line>,
    /// How many permits are left for all owners together.
    free: usize,
    /// The last ticket that was given out.
    tickets: u64,
}

/// The permits of one owner, and the tasks that wait for one.
#[derive(Debug, Default)]
struct Line {
    /// How many permits are in use.
    held: u32,
    /// The owner's limit, as given by the newest call.
    limit: u32,
    /// The waiting tasks, by their rounds and then oldest first.
    waiting: VecDeque<Waiter>,
    /// The round of the last task that got a permit after waiting.
    round: u64,
    /// The tickets of tasks that have lost their place in a full line, until they notice it.
    displaced: Vec<u64>,
    /// A moving average of how long permits are held; `None` until the first one is returned.
    usual: Option<Duration>,
    /// How long the last permits were held; the next one replaces the time at `oldest`.
    recent: [Duration; RECENT],
    oldest: usize,
    /// How long permits were held, all added up.
    spent: Duration,
}

/// A task in a line.
#[derive(Debug)]
struct Waiter {
    ticket: u64,
    user: Option<u64>,
    /// Each user has at most one task in a round.
    round: u64,
    grant: oneshot::Sender<()>,
}

/// No permit was free in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Busy {
    pub retry_after: Duration,
}

/// A permit, returned when it is dropped.
#[derive(Debug)]
pub struct Permit<K: Eq + Hash + Clone> {
    key: K,
    since: Instant,
    permits: Permits<K>,
}

impl<K: Eq + Hash + Clone> Clone for Permits<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Line {
    fn has_room(&self) -> bool {
        self.held < self.limit
    }

    /// The first round in which a user has no task.
    fn next_round(&self, user: Option<u64>) -> u64 {
        let last = self.waiting.iter().rfind(|waiter| waiter.user == user);
        last.map_or(self.round, |last| last.round) + 1
    }

    /// Estimates how long a new task would have to wait behind `ahead` others. Zero if nothing is known yet.
    fn expected(&self, ahead: usize) -> Duration {
        let holds = (ahead + 1) as f64 / f64::from(self.limit.max(1));
        self.usual.unwrap_or_default().mul_f64(holds)
    }

    fn learn(&mut self, held: Duration) {
        self.spent += held;
        self.recent[self.oldest] = held;
        self.oldest = (self.oldest + 1) % RECENT;

        let usual = self
            .usual
            .map_or(held, |usual| usual.mul_f64(0.9) + held.mul_f64(0.1));
        let longest = self.recent.into_iter().fold(held, Duration::max);
        self.usual = Some(usual.min(longest));
    }
}

impl<K: Eq + Hash + Clone> Core<K> {
    /// Gives free permits to waiting tasks.
    fn hand_out(&mut self) {
        while self.free > 0 {
            let eligible = |line: &&mut Line| !line.waiting.is_empty() && line.has_room();
            let priority =
                |line: &&mut Line| (line.spent, line.waiting.front().map(|waiter| waiter.ticket));
            let Some(line) = self
                .lines
                .values_mut()
                .filter(eligible)
                .min_by_key(priority)
            else {
                return;
            };
            hand_to(line, &mut self.free);
        }
    }
}

/// Gives a permit to the first task in line. If the task has just stopped waiting, `Waits::drop`
/// returns the permit.
fn hand_to(line: &mut Line, free: &mut usize) {
    let Some(waiter) = line.waiting.pop_front() else {
        return;
    };
    let _ = waiter.grant.send(());
    line.round = waiter.round;
    line.held += 1;
    *free -= 1;
}

impl<K: Eq + Hash + Clone> Permits<K> {
    /// `total` is the limit for all owners together.
    pub fn new(total: usize) -> Self {
        Self(Arc::new(Mutex::new(Core {
            lines: HashMap::new(),
            free: total,
            tickets: 0,
        })))
    }

    /// Takes one of the `limit` permits of `key`. Returns `None` if all are in use, or other tasks
    /// are waiting for them.
    pub fn take(&self, key: &K, limit: u32) -> Option<Permit<K>> {
        let mut core = self.core();
        let Core { lines, free, .. } = &mut *core;
        if limit == 0 || *free == 0 {
            return None;
        }
        if !lines.contains_key(key) {
            lines.insert(key.clone(), Line::default());
        }
        let line = lines.get_mut(key).expect("inserted above if missing");
        line.limit = limit;
        if !line.has_room() || !line.waiting.is_empty() {
            return None;
        }
        line.held += 1;
        *free -= 1;
        Some(Permit {
            key: key.clone(),
            since: Instant::now(),
            permits: self.clone(),
        })
    }

    /// Waits for one of the `limit` permits of `key`, for at most `patience`. Cancellation-safe:
    /// dropping the future leaves the line.
    pub async fn wait(&self, key: &K, limit: u32, patience: Duration) -> Result<Permit<K>, Busy> {
        self.wait_as(key, None, limit, patience).await
    }

    /// Like [`Self::wait`], for one of the owner's end users.
    pub async fn wait_as(
        &self,
        key: &K,
        user: Option<u64>,
        limit: u32,
        patience: Duration,
    ) -> Result<Permit<K>, Busy> {
        if let Some(permit) = self.take(key, limit) {
            return Ok(permit);
        }
        let retry_after = |after: Duration| after.clamp(Duration::from_secs(1), MAX_RETRY_AFTER);
        let (mut waits, granted) = {
            let mut core = self.core();
            core.tickets += 1;
            let ticket = core.tickets;
            let line = core.lines.entry(key.clone()).or_default();
            line.limit = limit;
            let round = line.next_round(user);
            let ahead = line.waiting.partition_point(|other| other.round <= round);
            let expected = line.expected(ahead);
            if limit == 0 || ahead >= WAITING || expected > patience {
                core.forget(key);
                return Err(Busy {
                    retry_after: retry_after(expected.saturating_sub(patience)),
                });
            }
            let (grant, granted) = oneshot::channel();
            line.waiting.insert(
                ahead,
                Waiter {
                    ticket,
                    user,
                    round,
                    grant,
                },
            );
            if line.waiting.len() > WAITING
                && let Some(last) = line.waiting.pop_back()
            {
                // Dropping its channel refuses it.
                line.displaced.push(last.ticket);
            }
            // A permit may have become free since `take`.
            core.hand_out();
            (
                Waits {
                    key,
                    ticket,
                    permits: self,
                },
                granted,
            )
        };
        match tokio::time::timeout(patience, granted).await {
            Ok(Ok(())) => Ok(waits.enter()),
            _ => Err(Busy {
                retry_after: retry_after(Duration::ZERO),
            }),
        }
    }

    fn core(&self) -> MutexGuard<'_, Core<K>> {
        self.0
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl<K: Eq + Hash + Clone> Core<K> {
    /// Removes an owner that has no permits and waits for none.
    fn forget(&mut self, key: &K) {
        if self.lines.get(key).is_some_and(|line| {
            line.held == 0 && line.waiting.is_empty() && line.displaced.is_empty()
        }) {
            self.lines.remove(key);
        }
    }

    /// Returns a permit. `held`: for how long it was in use, if it was used at all.
    fn give_back(&mut self, key: &K, held: Option<Duration>) {
        let scarce = self.free == 0;
        self.free += 1;
        let line = self
            .lines
            .get_mut(key)
            .expect("an owner with a permit is kept");
        line.held -= 1;
        if let Some(held) = held {
            line.learn(held);
        }
        if scarce {
            self.hand_out();
        } else if line.has_room() {
            // There were permits left for all owners, so the others only wait for their own limits.
            hand_to(line, &mut self.free);
        }
        self.forget(key);
    }
}

/// A task's place in line. The ticket is 0 once the task has its permit.
struct Waits<'a, K: Eq + Hash + Clone> {
    key: &'a K,
    ticket: u64,
    permits: &'a Permits<K>,
}

impl<K: Eq + Hash + Clone> Waits<'_, K> {
    fn enter(&mut self) -> Permit<K> {
        self.ticket = 0;
        Permit {
            key: self.key.clone(),
            since: Instant::now(),
            permits: self.permits.clone(),
        }
    }
}

impl<K: Eq + Hash + Clone> Drop for Waits<'_, K> {
    fn drop(&mut self) {
        if self.ticket == 0 {
            return;
        }
        let mut core = self.permits.core();
        let line = core
            .lines
            .get_mut(self.key)
            .expect("an owner with a waiting task is kept");
        let before = line.waiting.len() + line.displaced.len();
        line.waiting.retain(|waiter| waiter.ticket != self.ticket);
        line.displaced.retain(|ticket| *ticket != self.ticket);
        if line.waiting.len() + line.displaced.len() == before {
            // The task had just been given a permit, and will not use it.
            core.give_back(self.key, None);
        }
        core.forget(self.key);
    }
}

impl<K: Eq + Hash + Clone> Drop for Permit<K> {
    fn drop(&mut self) {
        self.permits
            .core()
            .give_back(&self.key, Some(self.since.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn each_owner_has_its_own_limit_and_is_forgotten_without_permits() {
        let permits = Permits::new(usize::MAX);
        let first = permits.take(&"a", 2).unwrap();
        let second = permits.take(&"a", 2).unwrap();
        assert!(permits.take(&"a", 2).is_none());
        assert!(permits.take(&"b", 1).is_some());
        drop(first);
        assert!(permits.take(&"a", 2).is_some());
        drop(second);
        assert!(permits.core().lines.is_empty());
    }

    #[test]
    fn a_lowered_limit_refuses_until_enough_permits_are_returned() {
        let permits = Permits::new(usize::MAX);
        let held: Vec<_> = (0..3).map(|_| permits.take(&"a", 3).unwrap()).collect();
        assert!(permits.take(&"a", 1).is_none());
        drop(held);
        assert!(permits.take(&"a", 1).is_some());
        assert!(permits.take(&"b", 0).is_none());
    }

    #[tokio::test]
    async fn waiting_tasks_get_permits_in_order_and_dropped_ones_are_skipped() {
        let permits = Permits::new(usize::MAX);
        let held = permits.take(&"a", 1).unwrap();
        let mut dropped = Box::pin(permits.wait(&"a", 1, LONG));
        let (mut second, mut third) = (
            pin!(permits.wait(&"a", 1, LONG)),
            pin!(permits.wait(&"a", 1, LONG)),
        );
        assert!(poll!(dropped.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
        assert!(poll!(third.as_mut()).is_pending());
        drop(dropped);
        drop(held);
        let held = second.await.unwrap();
        assert!(poll!(third.as_mut()).is_pending() && permits.take(&"a", 1).is_none());
        // A permit that was given to a task just before it was dropped goes to the next one.
        let mut fourth = Box::pin(permits.wait(&"a", 1, LONG));
        assert!(poll!(fourth.as_mut()).is_pending());
        drop(held);
        drop(third.await.unwrap());
        drop(fourth);
        assert!(permits.core().lines.is_empty());
    }

    #[tokio::test]
    async fn a_permit_for_a_task_that_has_just_stopped_waiting_is_returned_exactly_once() {
        let permits = Permits::new(usize::MAX);
        for others in [0, 1] {
            let held = permits.take(&"a", 1).unwrap();
            let (grant, granted) = oneshot::channel();
            permits
                .core()
                .lines
                .get_mut("a")
                .unwrap()
                .waiting
                .push_back(Waiter {
                    ticket: u64::MAX,
                    user: None,
                    round: 0,
                    grant,
                });
            let stopped = Waits {
                key: &"a",
                ticket: u64::MAX,
                permits: &permits,
            };
            let mut next: Vec<_> = (0..others)
                .map(|_| Box::pin(permits.wait(&"a", 1, LONG)))
                .collect();
            for waits in &mut next {
                assert!(poll!(waits).is_pending());
            }
            drop(granted);
            drop(held);
            drop(stopped);
            for waits in next {
                let held = waits.await.unwrap();
                assert!(permits.take(&"a", 1).is_none());
                drop(held);
            }
            assert!(permits.core().lines.is_empty());
        }
    }

    #[tokio::test]
    async fn a_task_that_cannot_get_a_permit_in_time_is_refused_at_once() {
        let permits = Permits::new(usize::MAX);
        let held = permits.take(&"a", 1).unwrap();
        let (soon, began) = (Duration::from_millis(30), Instant::now());
        assert!(
            permits.wait(&"a", 1, soon).await.is_err() && began.elapsed() >= soon,
            "without an estimate, it waits"
        );
        permits.core().lines.get_mut("a").unwrap().usual = Some(Duration::from_secs(80));
        let first_poll = futures_util::FutureExt::now_or_never(permits.wait(&"a", 1, LONG));
        let busy = first_poll.expect("it does not wait").unwrap_err();
        assert_eq!(busy.retry_after, Duration::from_secs(20));
        assert!(permits.wait(&"a", 0, LONG).await.is_err());

        let held_of_b = permits.take(&"b", 1).unwrap();
        let mut line: Vec<_> = (0..WAITING)
            .map(|_| Box::pin(permits.wait(&"b", 1, LONG)))
            .collect();
        for waits in &mut line {
            assert!(poll!(waits).is_pending());
        }
        assert!(
            permits.wait(&"b", 1, LONG).await.is_err(),
            "the line is full"
        );
        let mut other = Box::pin(permits.wait_as(&"b", Some(7), 1, LONG));
        assert!(poll!(&mut other).is_pending());
        assert!(
            line.pop().unwrap().await.is_err(),
            "the last task makes room for another user"
        );
        drop(held_of_b);
        drop(line.remove(0).await.unwrap());
        assert!(
            matches!(poll!(&mut other), std::task::Poll::Ready(Ok(_))),
            "users take turns"
        );
        drop((held, line));
        assert!(permits.core().lines.is_empty());
    }

    #[test]
    fn the_estimate_forgets_a_stall_when_it_is_over() {
        let (mut line, quick) = (Line::default(), Duration::from_millis(80));
        (0..100).for_each(|_| line.learn(LONG));
        assert!(line.expected(0) > LONG / 2);
        (0..RECENT).for_each(|_| line.learn(quick));
        assert_eq!(line.expected(0), quick);
    }

    #[tokio::test]
    async fn a_shared_permit_goes_to_the_owner_that_has_used_the_least() {
        let permits = Permits::new(2);
        let (one, two) = (
            permits.take(&"greedy", 9).unwrap(),
            permits.take(&"greedy", 9).unwrap(),
        );
        let mut more: Vec<_> = (0..5)
            .map(|_| Box::pin(permits.wait(&"greedy", 9, LONG)))
            .collect();
        for waits in &mut more {
            assert!(poll!(waits).is_pending());
        }
        let mut other = Box::pin(permits.wait(&"other", 9, LONG));
        assert!(poll!(&mut other).is_pending());
        std::thread::sleep(Duration::from_millis(2));
        drop(one);
        let next = poll!(&mut other);
        assert!(
            matches!(next, std::task::Poll::Ready(Ok(_))),
            "it came last but goes first"
        );
        drop((two, more));
    }
}
