//! Semaphores with a limit for each owner: the requests of an API key, the connections of an
//! address, long CPU work for a key.
//!
//! In addition, all owners together can have a limit. If no permit is free, a task waits in its owner's queue. When
//! owners compete for a permit, the one that has used its permits for the shortest time in total goes first, so an
//! owner with many requests cannot delay the others. Within a queue, end users are served round-robin. Queues are
//! bounded, and a task that cannot get a permit in time is refused at once.
//!
//! Each controller counts on its own, and nothing is kept across restarts.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// How many tasks of one owner may wait. Each one costs a connection and memory.
const MAX_PERMIT_WAITERS_PER_OWNER: usize = 1024;
/// The longest `retry_after`. Estimates beyond it would be guesses.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// A permit is not expected to be held for longer than the longest of this many recent ones. So the estimate forgets a
/// stall as soon as it is over.
const PERMIT_HOLD_TIME_SAMPLES: usize = 4;

/// A fair semaphore with a limit for each owner. It only keeps owners that have a permit or wait for one. Cheap to
/// clone.
#[derive(Debug)]
pub struct KeyedSemaphore<K: Eq + Hash + Clone>(Arc<Mutex<KeyedSemaphoreState<K>>>);

#[derive(Debug)]
struct KeyedSemaphoreState<K> {
    owners: HashMap<K, PerOwnerSemaphoreState>,
    /// How many permits are left for all owners together.
    free_permits: usize,
    /// The last ticket that was given out.
    last_ticket: u64,
}

/// The permits of one owner, and the tasks that wait for one.
#[derive(Debug, Default)]
struct PerOwnerSemaphoreState {
    /// How many permits are in use.
    in_use: u32,
    /// The owner's limit, as given by the newest call.
    limit: u32,
    /// The waiting tasks, by their round-robin rounds and then oldest first.
    waiters: VecDeque<PermitWaiter>,
    /// The round of the last task that got a permit after waiting.
    round: u64,
    /// The tickets of tasks that were pushed out of a full queue, until they notice it.
    displaced: Vec<u64>,
    /// A moving average of how long permits are held; `None` until the first one is returned.
    mean_hold_time: Option<Duration>,
    /// How long the last permits were held; the next one replaces the time at `oldest_index`.
    recent_hold_times: [Duration; PERMIT_HOLD_TIME_SAMPLES],
    oldest_index: usize,
    /// How long permits were held, all added up.
    total_hold_time: Duration,
}

/// A task that waits for a permit.
#[derive(Debug)]
struct PermitWaiter {
    ticket: u64,
    user: Option<u64>,
    /// Each user has at most one task in a round.
    round: u64,
    grant: oneshot::Sender<()>,
}

/// No permit was free in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PermitTimeoutError {
    pub retry_after: Duration,
}

/// A permit, returned when it is dropped.
#[derive(Debug)]
pub struct Permit<K: Eq + Hash + Clone> {
    key: K,
    acquired_at: Instant,
    semaphore: KeyedSemaphore<K>,
}

impl<K: Eq + Hash + Clone> Clone for KeyedSemaphore<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl PerOwnerSemaphoreState {
    fn is_below_limit(&self) -> bool {
        self.in_use < self.limit
    }

    /// The first round in which a user has no task.
    fn next_round(&self, user: Option<u64>) -> u64 {
        let last = self.waiters.iter().rfind(|waiter| waiter.user == user);
        last.map_or(self.round, |last| last.round) + 1
    }

    /// Estimates how long a new task would have to wait behind `ahead` others. Zero if nothing is known yet.
    fn expected_wait(&self, ahead: usize) -> Duration {
        let holds = (ahead + 1) as f64 / f64::from(self.limit.max(1));
        self.mean_hold_time.unwrap_or_default().mul_f64(holds)
    }

    fn record_hold_time(&mut self, hold_time: Duration) {
        self.total_hold_time += hold_time;
        self.recent_hold_times[self.oldest_index] = hold_time;
        self.oldest_index = (self.oldest_index + 1) % PERMIT_HOLD_TIME_SAMPLES;

        let mean = self
            .mean_hold_time
            .map_or(hold_time, |mean| mean.mul_f64(0.9) + hold_time.mul_f64(0.1));
        let longest = self
            .recent_hold_times
            .into_iter()
            .fold(hold_time, Duration::max);
        self.mean_hold_time = Some(mean.min(longest));
    }
}

impl<K: Eq + Hash + Clone> KeyedSemaphoreState<K> {
    /// Gives free permits to waiting tasks.
    fn grant_free_permits(&mut self) {
        while self.free_permits > 0 {
            let eligible = |owner: &&mut PerOwnerSemaphoreState| {
                !owner.waiters.is_empty() && owner.is_below_limit()
            };
            let priority = |owner: &&mut PerOwnerSemaphoreState| {
                (
                    owner.total_hold_time,
                    owner.waiters.front().map(|waiter| waiter.ticket),
                )
            };
            let Some(owner) = self
                .owners
                .values_mut()
                .filter(eligible)
                .min_by_key(priority)
            else {
                return;
            };
            grant_to_first_waiter(owner, &mut self.free_permits);
        }
    }
}

/// Gives a permit to the owner's first waiting task. If the task has just stopped waiting, `PermitQueueTicket::drop`
/// returns the permit.
fn grant_to_first_waiter(owner: &mut PerOwnerSemaphoreState, free: &mut usize) {
    let Some(waiter) = owner.waiters.pop_front() else {
        return;
    };
    let _ = waiter.grant.send(());
    owner.round = waiter.round;
    owner.in_use += 1;
    *free -= 1;
}

impl<K: Eq + Hash + Clone> KeyedSemaphore<K> {
    /// `total` is the limit for all owners together.
    pub fn new(total: usize) -> Self {
        Self(Arc::new(Mutex::new(KeyedSemaphoreState {
            owners: HashMap::new(),
            free_permits: total,
            last_ticket: 0,
        })))
    }

    /// Takes one of the `limit` permits of `key`. Returns `None` if all are in use, or other tasks
    /// are waiting for them.
    pub fn try_acquire(&self, key: &K, limit: u32) -> Option<Permit<K>> {
        let mut state = self.lock();
        let KeyedSemaphoreState {
            owners,
            free_permits,
            ..
        } = &mut *state;
        if limit == 0 || *free_permits == 0 {
            return None;
        }
        if !owners.contains_key(key) {
            owners.insert(key.clone(), PerOwnerSemaphoreState::default());
        }
        let owner = owners.get_mut(key).expect("inserted above if missing");
        owner.limit = limit;
        if !owner.is_below_limit() || !owner.waiters.is_empty() {
            return None;
        }
        owner.in_use += 1;
        *free_permits -= 1;
        Some(Permit {
            key: key.clone(),
            acquired_at: Instant::now(),
            semaphore: self.clone(),
        })
    }

    /// Waits for one of the `limit` permits of `key`, for at most `timeout`. Cancellation-safe: dropping the future
    /// leaves the queue.
    pub async fn acquire(
        &self,
        key: &K,
        limit: u32,
        timeout: Duration,
    ) -> Result<Permit<K>, PermitTimeoutError> {
        self.acquire_for_user(key, None, limit, timeout).await
    }

    /// Like [`Self::acquire`], for one of the owner's end users.
    pub async fn acquire_for_user(
        &self,
        key: &K,
        user: Option<u64>,
        limit: u32,
        timeout: Duration,
    ) -> Result<Permit<K>, PermitTimeoutError> {
        if let Some(permit) = self.try_acquire(key, limit) {
            return Ok(permit);
        }
        let retry_after = |after: Duration| after.clamp(Duration::from_secs(1), MAX_RETRY_AFTER);
        let (mut pending, granted) = {
            let mut state = self.lock();
            state.last_ticket += 1;
            let ticket = state.last_ticket;
            let owner = state.owners.entry(key.clone()).or_default();
            owner.limit = limit;
            let round = owner.next_round(user);
            let ahead = owner.waiters.partition_point(|other| other.round <= round);
            let expected_wait = owner.expected_wait(ahead);
            if limit == 0 || ahead >= MAX_PERMIT_WAITERS_PER_OWNER || expected_wait > timeout {
                state.remove_if_idle(key);
                return Err(PermitTimeoutError {
                    retry_after: retry_after(expected_wait.saturating_sub(timeout)),
                });
            }
            let (grant, granted) = oneshot::channel();
            owner.waiters.insert(
                ahead,
                PermitWaiter {
                    ticket,
                    user,
                    round,
                    grant,
                },
            );
            if owner.waiters.len() > MAX_PERMIT_WAITERS_PER_OWNER
                && let Some(last) = owner.waiters.pop_back()
            {
                // Dropping its channel refuses the displaced task.
                owner.displaced.push(last.ticket);
            }
            // A permit may have become free since `try_acquire`.
            state.grant_free_permits();
            (
                PermitQueueTicket {
                    key,
                    ticket,
                    semaphore: self,
                },
                granted,
            )
        };
        match tokio::time::timeout(timeout, granted).await {
            Ok(Ok(())) => Ok(pending.take_permit()),
            _ => Err(PermitTimeoutError {
                retry_after: retry_after(Duration::ZERO),
            }),
        }
    }

    /// Whether any task has a permit of `key`, or waits for one.
    pub fn is_in_use(&self, key: &K) -> bool {
        self.lock().owners.contains_key(key)
    }

    fn lock(&self) -> MutexGuard<'_, KeyedSemaphoreState<K>> {
        self.0
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl<K: Eq + Hash + Clone> KeyedSemaphoreState<K> {
    /// Removes an owner that has no permits and waits for none.
    fn remove_if_idle(&mut self, key: &K) {
        if self.owners.get(key).is_some_and(|owner| {
            owner.in_use == 0 && owner.waiters.is_empty() && owner.displaced.is_empty()
        }) {
            self.owners.remove(key);
        }
    }

    /// Returns a permit. `hold_time`: for how long it was in use, if it was used at all.
    fn release(&mut self, key: &K, hold_time: Option<Duration>) {
        let was_exhausted = self.free_permits == 0;
        self.free_permits += 1;
        let owner = self
            .owners
            .get_mut(key)
            .expect("an owner with a permit is kept");
        owner.in_use -= 1;
        if let Some(hold_time) = hold_time {
            owner.record_hold_time(hold_time);
        }
        if was_exhausted {
            self.grant_free_permits();
        } else if owner.is_below_limit() {
            // There were permits left for all owners, so the others only wait for their own limits.
            grant_to_first_waiter(owner, &mut self.free_permits);
        }
        self.remove_if_idle(key);
    }
}

/// A task's entry in its owner's queue. The ticket is 0 once the task has its permit.
struct PermitQueueTicket<'a, K: Eq + Hash + Clone> {
    key: &'a K,
    ticket: u64,
    semaphore: &'a KeyedSemaphore<K>,
}

impl<K: Eq + Hash + Clone> PermitQueueTicket<'_, K> {
    fn take_permit(&mut self) -> Permit<K> {
        self.ticket = 0;
        Permit {
            key: self.key.clone(),
            acquired_at: Instant::now(),
            semaphore: self.semaphore.clone(),
        }
    }
}

impl<K: Eq + Hash + Clone> Drop for PermitQueueTicket<'_, K> {
    fn drop(&mut self) {
        if self.ticket == 0 {
            return;
        }
        let mut state = self.semaphore.lock();
        let owner = state
            .owners
            .get_mut(self.key)
            .expect("an owner with a waiting task is kept");
        let before = owner.waiters.len() + owner.displaced.len();
        owner.waiters.retain(|waiter| waiter.ticket != self.ticket);
        owner.displaced.retain(|ticket| *ticket != self.ticket);
        if owner.waiters.len() + owner.displaced.len() == before {
            // The task had just been given a permit, and will not use it.
            state.release(self.key, None);
        }
        state.remove_if_idle(self.key);
    }
}

impl<K: Eq + Hash + Clone> Drop for Permit<K> {
    fn drop(&mut self) {
        self.semaphore
            .lock()
            .release(&self.key, Some(self.acquired_at.elapsed()));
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
        let permits = KeyedSemaphore::new(usize::MAX);
        let first = permits.try_acquire(&"a", 2).unwrap();
        let second = permits.try_acquire(&"a", 2).unwrap();
        assert!(permits.try_acquire(&"a", 2).is_none());
        assert!(permits.try_acquire(&"b", 1).is_some());
        drop(first);
        assert!(permits.try_acquire(&"a", 2).is_some());
        drop(second);
        assert!(permits.lock().owners.is_empty());
    }

    #[test]
    fn a_lowered_limit_refuses_until_enough_permits_are_returned() {
        let permits = KeyedSemaphore::new(usize::MAX);
        let held: Vec<_> = (0..3)
            .map(|_| permits.try_acquire(&"a", 3).unwrap())
            .collect();
        assert!(permits.try_acquire(&"a", 1).is_none());
        drop(held);
        assert!(permits.try_acquire(&"a", 1).is_some());
        assert!(permits.try_acquire(&"b", 0).is_none());
    }

    #[tokio::test]
    async fn waiting_tasks_get_permits_in_order_and_dropped_ones_are_skipped() {
        let permits = KeyedSemaphore::new(usize::MAX);
        let held = permits.try_acquire(&"a", 1).unwrap();
        let mut dropped = Box::pin(permits.acquire(&"a", 1, LONG));
        let mut second = pin!(permits.acquire(&"a", 1, LONG));
        let mut third = pin!(permits.acquire(&"a", 1, LONG));
        assert!(poll!(dropped.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
        assert!(poll!(third.as_mut()).is_pending());
        drop(dropped);
        drop(held);
        let held = second.await.unwrap();
        assert!(poll!(third.as_mut()).is_pending() && permits.try_acquire(&"a", 1).is_none());
        // A permit that was given to a task just before it was dropped goes to the next one.
        let mut fourth = Box::pin(permits.acquire(&"a", 1, LONG));
        assert!(poll!(fourth.as_mut()).is_pending());
        drop(held);
        drop(third.await.unwrap());
        drop(fourth);
        assert!(permits.lock().owners.is_empty());
    }

    #[tokio::test]
    async fn a_permit_for_a_task_that_has_just_stopped_waiting_is_returned_exactly_once() {
        let permits = KeyedSemaphore::new(usize::MAX);
        for others in [0, 1] {
            let held = permits.try_acquire(&"a", 1).unwrap();
            let (grant, granted) = oneshot::channel();
            permits
                .lock()
                .owners
                .get_mut("a")
                .unwrap()
                .waiters
                .push_back(PermitWaiter {
                    ticket: u64::MAX,
                    user: None,
                    round: 0,
                    grant,
                });
            let stopped = PermitQueueTicket {
                key: &"a",
                ticket: u64::MAX,
                semaphore: &permits,
            };
            let mut next: Vec<_> = (0..others)
                .map(|_| Box::pin(permits.acquire(&"a", 1, LONG)))
                .collect();
            for waits in &mut next {
                assert!(poll!(waits).is_pending());
            }
            drop(granted);
            drop(held);
            drop(stopped);
            for waits in next {
                let held = waits.await.unwrap();
                assert!(permits.try_acquire(&"a", 1).is_none());
                drop(held);
            }
            assert!(permits.lock().owners.is_empty());
        }
    }

    #[tokio::test]
    async fn a_task_that_cannot_get_a_permit_in_time_is_refused_at_once() {
        let permits = KeyedSemaphore::new(usize::MAX);
        let held = permits.try_acquire(&"a", 1).unwrap();
        let soon = Duration::from_millis(30);
        let began = Instant::now();
        assert!(
            permits.acquire(&"a", 1, soon).await.is_err() && began.elapsed() >= soon,
            "without an estimate, it waits"
        );
        permits.lock().owners.get_mut("a").unwrap().mean_hold_time = Some(Duration::from_secs(80));
        let first_poll = futures_util::FutureExt::now_or_never(permits.acquire(&"a", 1, LONG));
        let busy = first_poll.expect("it does not wait").unwrap_err();
        assert_eq!(busy.retry_after, Duration::from_secs(20));
        assert!(permits.acquire(&"a", 0, LONG).await.is_err());

        let held_of_b = permits.try_acquire(&"b", 1).unwrap();
        let mut owner: Vec<_> = (0..MAX_PERMIT_WAITERS_PER_OWNER)
            .map(|_| Box::pin(permits.acquire(&"b", 1, LONG)))
            .collect();
        for waits in &mut owner {
            assert!(poll!(waits).is_pending());
        }
        assert!(
            permits.acquire(&"b", 1, LONG).await.is_err(),
            "the line is full"
        );
        let mut other = Box::pin(permits.acquire_for_user(&"b", Some(7), 1, LONG));
        assert!(poll!(&mut other).is_pending());
        assert!(
            owner.pop().unwrap().await.is_err(),
            "the last task makes room for another user"
        );
        drop(held_of_b);
        drop(owner.remove(0).await.unwrap());
        assert!(
            matches!(poll!(&mut other), std::task::Poll::Ready(Ok(_))),
            "users take turns"
        );
        drop((held, owner));
        assert!(permits.lock().owners.is_empty());
    }

    #[test]
    fn the_estimate_forgets_a_stall_when_it_is_over() {
        let mut owner = PerOwnerSemaphoreState::default();
        let quick = Duration::from_millis(80);
        (0..100).for_each(|_| owner.record_hold_time(LONG));
        assert!(owner.expected_wait(0) > LONG / 2);
        (0..PERMIT_HOLD_TIME_SAMPLES).for_each(|_| owner.record_hold_time(quick));
        assert_eq!(owner.expected_wait(0), quick);
    }

    #[tokio::test]
    async fn a_shared_permit_goes_to_the_owner_that_has_used_the_least() {
        let permits = KeyedSemaphore::new(2);
        let one = permits.try_acquire(&"greedy", 9).unwrap();
        let two = permits.try_acquire(&"greedy", 9).unwrap();
        let mut more: Vec<_> = (0..5)
            .map(|_| Box::pin(permits.acquire(&"greedy", 9, LONG)))
            .collect();
        for waits in &mut more {
            assert!(poll!(waits).is_pending());
        }
        let mut other = Box::pin(permits.acquire(&"other", 9, LONG));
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
