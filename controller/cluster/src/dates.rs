//! Compares the controllers' clocks, and advances the date by which stored data ages (`state/ageing`).
//!
//! The leader proposes what a majority's clocks show, and how much time its monotonic clock has measured.
//! Below feature level 3 there is no such command, so each controller keeps a date in memory.

mod overdue;
mod trail;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::planted::Bug;
use izar_common::wire::{Tagged, level};
use izar_consensus::raft::Raft;
use izar_state::State;
use izar_state::ageing::{Date, Order, STOP_MS, TICK_MS, TOLERANCE_MS, Tick};
use izar_state::calendar::format_time;
use izar_state::command::Command;

use crate::peers;

/// How often a controller looks whether its own clock has jumped.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often clocks are compared: twice for each tick, and more often while there is a reason.
const COMPARE_EVERY: Duration = Duration::from_secs(27);
const COMPARE_SOON: Duration = Duration::from_secs(3);
/// How long no majority may be found before the date counts as unconfirmed. Peers can be slow.
const WITHOUT_MAJORITY: Duration = Duration::from_secs(20);
/// Clocks that are closer than this agree.
const AGREE_MS: u64 = 60_000;

/// A handle to the site's date. Cheap to clone.
#[derive(Clone)]
pub struct Dates {
    raft: Raft,
    /// How long audit records are kept.
    audit_ms: u64,
    ahead_ms: Arc<AtomicU64>,
    /// How far the majority's clocks were ahead of this one at the last comparison.
    behind_ms: Arc<AtomicI64>,
    /// Whether data would expire if the clocks were confirmed. Only the leader looks.
    is_overdue: Arc<AtomicBool>,
}

/// One comparison of the controllers' clocks.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// What a majority of the voters showed.
    pub majority_ms: Option<u64>,
    own_ms: u64,
    at: Instant,
    /// Whether all that answered agree.
    is_unanimous: bool,
}

/// Since when this process has known a version of the date.
#[derive(Debug, Clone, Copy)]
struct Seen {
    version: Option<(bool, u64)>,
    since: Instant,
    /// Whether this process made it, so that no time has passed unmeasured.
    is_own: bool,
}

impl Dates {
    /// Keeps in `ahead_ms` how far the fastest other clock is ahead of this one.
    pub fn new(raft: Raft, audit_ms: u64, ahead_ms: Arc<AtomicU64>) -> Self {
        Self {
            raft,
            audit_ms,
            ahead_ms,
            behind_ms: Arc::default(),
            is_overdue: Arc::default(),
        }
    }

    /// Runs for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut seen = self.see();
        let mut last = self.compare().await;
        let mut majority_at = last.at;
        let (mut last_role, mut had_trouble) = (None, false);
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let current = self.see();
            if current.version != seen.version {
                seen = current;
            }
            let role = Some(self.role());
            if role == last_role && !self.is_due(&last, seen) {
                continue;
            }

            last_role = role;
            last = self.compare().await;
            if last.majority_ms.is_some() || self.raft.leadership().borrow().leader.is_none() {
                majority_at = last.at;
            }
            if (last.majority_ms.is_some() || majority_at.elapsed() >= WITHOUT_MAJORITY)
                && let Err(error) = self.advance(&last, &mut seen).await
            {
                log::debug!(error = format!("{error:#}"); "cannot advance the date yet");
            }

            self.look_for_overdue_data(&last).await;

            let trouble = self.trouble().or_else(|| self.own_trouble());
            if let Some(problem) = trouble.as_deref().filter(|_| !had_trouble) {
                log::error!(problem; "a clock cannot be trusted; see docs/clocks.md");
            }
            had_trouble = trouble.is_some();
        }
    }

    /// Why data does not age by the clocks, for an alert. Only the leader speaks.
    pub fn trouble(&self) -> Option<String> {
        let date = self
            .date()
            .filter(|date| !date.is_trusted && self.leads())?;
        let expected = format_time(date.calendar(date.ms));
        Some(match date.clock_ms {
            Some(clock_ms) => format!(
                "the clocks show {}, but by elapsed time it is {expected}, so data ages by elapsed time only; correct the clocks, or if they are right, see: izar clock",
                format_time(clock_ms)
            ),
            None => "no majority of the controllers agrees on the time, so data ages by elapsed time only; correct the clocks that izar doctor names".to_owned(),
        })
    }

    /// How this controller's clock differs from the majority's, for an alert, if that is far.
    pub fn own_trouble(&self) -> Option<String> {
        let behind_ms = self.behind_ms.load(Relaxed);
        let minutes = behind_ms.unsigned_abs() / 60_000;
        let side = if behind_ms > 0 { "behind" } else { "ahead of" };
        (behind_ms.unsigned_abs() > TOLERANCE_MS).then(|| {
            format!(
                "its clock is {minutes} minutes {side} the majority's, so it may refuse valid keys and certificates; correct it"
            )
        })
    }

    /// Lowers a time that no controller's clock has reached.
    pub fn reached_ms(&self, ms: u64) -> u64 {
        ms.min(wall_ms() + self.ahead_ms.load(Relaxed))
    }

    /// Asks the other controllers for their clocks, and corrects this one's hybrid clock by them.
    pub async fn compare(&self) -> Comparison {
        let (own_ms, at) = (wall_ms(), Instant::now());
        let peers = peers::ask_members(&self.raft).await;
        let ahead: Vec<i64> = peers.iter().filter_map(|peer| peer.ahead_ms).collect();

        let members = self.raft.members();
        let voters = members.voters();
        let answers = peers.iter().map(|peer| (&peer.node, peer.ahead_ms));
        let votes = answers
            .chain([(&self.raft.origin().node, Some(0))])
            .filter(|(node, _)| members.get(node).is_some_and(|it| voters.contains(&it.id)))
            .filter_map(|(_, ahead_ms)| ahead_ms);
        let agreed_ms = agreed(votes.collect(), voters.len());
        let agreed_ms = Bug::TrustsLeadersClock
            .is_planted()
            .then_some(0)
            .or(agreed_ms);
        let mut comparison = Comparison {
            majority_ms: agreed_ms.map(|ms| own_ms.saturating_add_signed(ms)),
            own_ms,
            at,
            is_unanimous: ahead.iter().all(|ms| ms.unsigned_abs() <= AGREE_MS),
        };
        if comparison.has_jumped_since() {
            comparison.majority_ms = None;
            return comparison;
        }

        let most_ms = ahead.iter().copied().fold(0, i64::max);
        self.ahead_ms.store(most_ms.unsigned_abs(), Relaxed);
        self.behind_ms.store(agreed_ms.unwrap_or(0), Relaxed);
        self.raft.clock().compare(ahead, peers.len() + 1);
        comparison
    }

    pub fn date(&self) -> Option<Date> {
        self.raft.state().read(|state| state.date().cloned())
    }

    fn is_due(&self, last: &Comparison, seen: Seen) -> bool {
        let waited = last.at.elapsed();
        if waited >= COMPARE_EVERY || last.has_jumped_since() {
            return true;
        }
        let clock_ms = self.raft.clock().now().ms();
        let leads = self.leads();
        let is_calm = |state: &State| {
            let Some(date) = state.date().filter(|date| date.accepts(clock_ms)) else {
                return false;
            };
            let present = Date {
                ms: date.now_ms(clock_ms),
                ..date.clone()
            };
            !leads || (seen.is_own && !state.has_expired_at(Some(&present), clock_ms))
        };
        waited >= COMPARE_SOON
            && !(last.is_unanimous && last.majority_ms.is_some() && self.raft.state().read(is_calm))
    }

    async fn advance(&self, clocks: &Comparison, seen: &mut Seen) -> anyhow::Result<()> {
        let state = self.raft.state();
        if self.date().is_none() {
            self.estimate(clocks).await?;
            *seen = self.see();
        }
        let (Some(date), Some((is_replicated, version))) = (self.date(), seen.version) else {
            return Ok(());
        };
        if self.see().version != seen.version {
            return Ok(());
        }
        let elapsed = clocks.at.saturating_duration_since(seen.since);
        let tick = Tick {
            version,
            elapsed_ms: elapsed.as_millis() as u64,
            has_gap: !seen.is_own,
            clock_ms: clocks.majority_ms,
        };
        let next = date.ticked(tick, state.read(State::incarnation));

        if !is_replicated {
            state.write(|state| state.set_local_date(next.clone()));
            if self.leads() && state.read(State::level) >= level::THIRD {
                let unrecorded = self.outline().await?.first - 1;
                let date = Tagged(next.clone());
                self.order(Order::Begin { date, unrecorded }).await?;
            }
        } else if self.leads() && self.is_worth_an_entry(&date, tick, &next) {
            self.order(Order::Tick(Tagged(tick))).await?;
        } else {
            return Ok(());
        }

        let made = self.see();
        if self.date().as_ref() == Some(&next) {
            *seen = Seen {
                since: clocks.at,
                is_own: true,
                ..made
            };
        }
        self.tidy_trail(&next).await
    }

    fn is_worth_an_entry(&self, date: &Date, tick: Tick, next: &Date) -> bool {
        let expected_ms = date.clock_ms.map_or(0, |ms| ms + tick.elapsed_ms);
        let clock_ms = self.raft.clock().now().ms();
        let has_expired = |state: &State| state.has_expired_at(Some(next), clock_ms);
        tick.has_gap
            || tick.elapsed_ms + COMPARE_EVERY.as_millis() as u64 > TICK_MS
            || next.is_trusted != date.is_trusted
            || expected_ms.abs_diff(tick.clock_ms.unwrap_or(0)) > AGREE_MS
            || self.raft.state().read(has_expired)
    }

    /// Finds a first date. Older versions left no trace of idle time, but they removed what had expired. So
    /// the clocks are plausible unless something is overdue by them.
    async fn estimate(&self, clocks: &Comparison) -> anyhow::Result<()> {
        self.raft.read_index().await?;
        let context = self.raft.state().read(State::oldest_context_ms);
        let witnesses = context.into_iter().chain(self.oldest_segment_ms().await?);
        let clock_ms = clocks.majority_ms.unwrap_or(clocks.own_ms);

        let deadlines = witnesses.clone().map(|(_, deadline_ms)| deadline_ms);
        let deadline_ms = deadlines.min().unwrap_or(u64::MAX);
        let written = witnesses.map(|(written_ms, _)| written_ms);
        let written_ms = written.filter(|ms| *ms < deadline_ms).max();
        let date = Date::first(
            written_ms.map_or(clock_ms, |ms| ms.min(clock_ms)),
            deadline_ms.saturating_add(STOP_MS),
        );
        self.raft.state().write(|state| state.set_local_date(date));
        Ok(())
    }

    fn see(&self) -> Seen {
        let version = |state: &State| Some((state.has_replicated_date(), state.date()?.version));
        Seen {
            version: self.raft.state().read(version),
            since: Instant::now(),
            is_own: false,
        }
    }

    /// What decides this controller's part: whether there is a leader, whether it is this one, and the level.
    fn role(&self) -> (bool, bool, u16) {
        let has_leader = self.raft.leadership().borrow().leader.is_some();
        (
            has_leader,
            self.leads(),
            self.raft.state().read(State::level),
        )
    }

    fn leads(&self) -> bool {
        self.raft.leadership().borrow().here
    }

    async fn order(&self, order: Order) -> anyhow::Result<()> {
        self.raft.propose(Command::Ageing(order)).await?;
        Ok(())
    }
}

impl Comparison {
    /// Whether this controller's own clock has jumped.
    fn has_jumped_since(&self) -> bool {
        let expected_ms = self.own_ms + self.at.elapsed().as_millis() as u64;
        wall_ms().abs_diff(expected_ms) > AGREE_MS
    }
}

/// The latest time that a majority of agreeing clocks has reached. Times are relative to any one clock.
fn agreed(mut times_ms: Vec<i64>, voters: usize) -> Option<i64> {
    times_ms.sort_unstable();
    let mut majorities = times_ms.windows(voters / 2 + 1);
    let close = majorities.rfind(|times| times[0].abs_diff(times[voters / 2]) <= TOLERANCE_MS);
    close.map(|times| times[0])
}

#[cfg(test)]
mod tests {
    use super::agreed;

    #[test]
    fn only_a_majority_of_all_voters_tells_the_time() {
        const DAY: i64 = 86_400_000;
        assert_eq!(agreed(vec![0], 1), Some(0));
        assert_eq!(agreed(vec![0, 9, -5], 3), Some(0));
        assert_eq!(agreed(vec![0, -DAY, 3 - DAY], 3), Some(-DAY));
        assert_eq!(agreed(vec![0, DAY, 3], 3), Some(0));
        assert_eq!(agreed(vec![0, DAY], 3), None);
        assert_eq!(agreed(vec![0, DAY, -DAY], 3), None);
        assert_eq!(agreed(vec![0, 1], 5), None);
    }
}
