//! Compares the controllers' clocks, and advances the site's date, by which stored data expires
//! (`izar_state::site_date`).
//!
//! The leader proposes what a majority's clocks show, and how much time its monotonic clock has measured.
//! Until the leader has proposed the first date, each controller keeps an estimate in memory.

mod overdue;
mod trail;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::planted_bugs::PlantedBug;
use izar_common::wire::Extensible;
use izar_consensus::raft::RaftHandle;
use izar_state::ReplicatedState;
use izar_state::calendar::format_time;
use izar_state::command::Command;
use izar_state::site_date::{
    CLOCK_TOLERANCE_MS, DAILY_DOWNTIME_ALLOWANCE_MS, MAX_SITE_CLOCK_TICK_INTERVAL_MS,
    ReplicatedSiteClock, SiteClockOrAuditExpiryCommand, SiteClockTick,
};

use crate::peers;

/// How often a controller checks whether its own clock has jumped.
const CLOCK_JUMP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often clocks are compared: twice for each tick, and more often while there is a reason.
const CLOCK_COMPARISON_INTERVAL: Duration = Duration::from_secs(27);
const URGENT_CLOCK_COMPARISON_INTERVAL: Duration = Duration::from_secs(3);
/// How long no majority may be found before the date counts as unconfirmed. Peers can be slow.
const CLOCK_MAJORITY_TIMEOUT: Duration = Duration::from_secs(20);
/// Clocks that are closer than this agree.
const CLOCK_AGREEMENT_TOLERANCE_MS: u64 = 60_000;

/// A handle to the site's date. Cheap to clone.
#[derive(Clone)]
pub struct SiteClockTracker {
    raft: RaftHandle,
    /// How long audit records are kept.
    audit_retention_ms: u64,
    ahead_ms: Arc<AtomicU64>,
    /// How far the majority's clocks were ahead of this one at the last comparison.
    behind_ms: Arc<AtomicI64>,
    /// Whether data would expire if the clocks were confirmed. Only the leader checks this.
    is_overdue: Arc<AtomicBool>,
}

/// One comparison of the controllers' clocks.
#[derive(Debug, Clone, Copy)]
pub struct ClockComparison {
    /// What a majority of the voters showed.
    pub majority_ms: Option<u64>,
    own_ms: u64,
    at: Instant,
    /// Whether all controllers that responded agree.
    is_unanimous: bool,
}

/// Since when this process has known a version of the date.
#[derive(Debug, Clone, Copy)]
struct ObservedSiteClockVersion {
    version: Option<SiteClockVersion>,
    since: Instant,
    /// Whether this process proposed the version, so that no time has passed unmeasured.
    is_own: bool,
}

/// Identifies one version of the date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SiteClockVersion {
    /// False while each controller keeps its own date in memory.
    is_replicated: bool,
    number: u64,
}

/// What determines this controller's duties.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeadershipRole {
    has_leader: bool,
    is_leader: bool,
}

impl SiteClockTracker {
    /// Keeps in `ahead_ms` how far the fastest other clock is ahead of this one.
    pub fn new(raft: RaftHandle, audit_retention_ms: u64, ahead_ms: Arc<AtomicU64>) -> Self {
        Self {
            raft,
            audit_retention_ms,
            ahead_ms,
            behind_ms: Arc::default(),
            is_overdue: Arc::default(),
        }
    }

    /// Runs for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut observed = self.observe_version();
        let mut comparison = self.compare_clocks().await;
        let mut majority_at = comparison.at;
        let mut last_role = None;
        let mut had_trouble = false;
        loop {
            tokio::time::sleep(CLOCK_JUMP_CHECK_INTERVAL).await;
            let current = self.observe_version();
            if current.version != observed.version {
                observed = current;
            }
            let role = Some(self.role());
            if role == last_role && !self.is_comparison_due(&comparison, observed) {
                continue;
            }

            last_role = role;
            comparison = self.compare_clocks().await;
            if comparison.majority_ms.is_some() || self.raft.leadership().borrow().leader.is_none()
            {
                majority_at = comparison.at;
            }
            if (comparison.majority_ms.is_some() || majority_at.elapsed() >= CLOCK_MAJORITY_TIMEOUT)
                && let Err(error) = self.advance(&comparison, &mut observed).await
            {
                log::debug!(error = format!("{error:#}"); "cannot advance the date yet");
            }

            self.check_overdue_data(&comparison).await;

            let trouble = self
                .site_clock_problem()
                .or_else(|| self.own_clock_problem());
            if let Some(problem) = trouble.as_deref().filter(|_| !had_trouble) {
                log::error!(problem; "a clock cannot be trusted; see docs/operating.md#clocks");
            }
            had_trouble = trouble.is_some();
        }
    }

    /// Why data does not expire by the clocks, for an alert. Only the leader reports it.
    pub fn site_clock_problem(&self) -> Option<String> {
        let date = self
            .date()
            .filter(|date| !date.is_trusted && self.is_leader())?;
        let expected = format_time(date.to_unix_ms(date.ms));
        Some(match date.clock_ms {
            Some(clock_ms) => format!(
                "the clocks show {}, but by elapsed time it is {expected}, so data ages by elapsed time only; correct the clocks, or if they are right, see: izar clock",
                format_time(clock_ms)
            ),
            None => "no majority of the controllers agrees on the time, so data ages by elapsed time only; correct the clocks that izar doctor names".to_owned(),
        })
    }

    /// How this controller's clock differs from the majority's, for an alert, if that is far.
    pub fn own_clock_problem(&self) -> Option<String> {
        let behind_ms = self.behind_ms.load(Relaxed);
        let minutes = behind_ms.unsigned_abs() / 60_000;
        let side = if behind_ms > 0 { "behind" } else { "ahead of" };
        (behind_ms.unsigned_abs() > CLOCK_TOLERANCE_MS).then(|| {
            format!(
                "its clock is {minutes} minutes {side} the majority's, so it may refuse valid keys and certificates; correct it"
            )
        })
    }

    /// Clamps a time to the latest one that any controller's clock has reached.
    pub fn clamp_to_latest_clock(&self, ms: u64) -> u64 {
        ms.min(wall_ms() + self.ahead_ms.load(Relaxed))
    }

    /// Asks the other controllers for their clocks, and corrects this one's hybrid clock by them.
    pub async fn compare_clocks(&self) -> ClockComparison {
        let own_ms = wall_ms();
        let at = Instant::now();
        let peers = peers::query_members(&self.raft).await;
        let ahead: Vec<i64> = peers.iter().filter_map(|peer| peer.ahead_ms).collect();

        let members = self.raft.membership();
        let voters = members.voters();
        let offsets = peers.iter().map(|peer| (&peer.node, peer.ahead_ms));
        let votes = offsets
            .chain([(&self.raft.origin().node, Some(0))])
            .filter(|(node, _)| {
                members
                    .get(node)
                    .is_some_and(|member| voters.contains(&member.id))
            })
            .filter_map(|(_, ahead_ms)| ahead_ms);
        let agreed_ms = majority_time(votes.collect(), voters.len());
        let agreed_ms = PlantedBug::TrustsLeadersClock
            .is_planted()
            .then_some(0)
            .or(agreed_ms);
        let mut comparison = ClockComparison {
            majority_ms: agreed_ms.map(|ms| own_ms.saturating_add_signed(ms)),
            own_ms,
            at,
            is_unanimous: ahead
                .iter()
                .all(|ms| ms.unsigned_abs() <= CLOCK_AGREEMENT_TOLERANCE_MS),
        };
        if comparison.has_jumped_since() {
            comparison.majority_ms = None;
            return comparison;
        }

        let max_ahead_ms = ahead.iter().copied().fold(0, i64::max);
        self.ahead_ms.store(max_ahead_ms.unsigned_abs(), Relaxed);
        self.behind_ms.store(agreed_ms.unwrap_or(0), Relaxed);
        self.raft
            .clock()
            .align_with_majority(ahead, peers.len() + 1);
        comparison
    }

    pub fn date(&self) -> Option<ReplicatedSiteClock> {
        self.raft.state().read(|state| state.date().cloned())
    }

    fn is_comparison_due(
        &self,
        last: &ClockComparison,
        observed: ObservedSiteClockVersion,
    ) -> bool {
        let waited = last.at.elapsed();
        if waited >= CLOCK_COMPARISON_INTERVAL || last.has_jumped_since() {
            return true;
        }
        let clock_ms = self.raft.clock().now().ms();
        let is_leader = self.is_leader();
        let can_wait = |state: &ReplicatedState| {
            let Some(date) = state.date().filter(|date| date.agrees_with_clock(clock_ms)) else {
                return false;
            };
            let present = ReplicatedSiteClock {
                ms: date.now_ms(clock_ms),
                ..date.clone()
            };
            !is_leader || (observed.is_own && !state.has_expired_at(Some(&present), clock_ms))
        };
        waited >= URGENT_CLOCK_COMPARISON_INTERVAL
            && !(last.is_unanimous
                && last.majority_ms.is_some()
                && self.raft.state().read(can_wait))
    }

    async fn advance(
        &self,
        clocks: &ClockComparison,
        observed: &mut ObservedSiteClockVersion,
    ) -> anyhow::Result<()> {
        let state = self.raft.state();
        if self.date().is_none() {
            self.estimate_initial_date(clocks).await?;
            *observed = self.observe_version();
        }
        let (Some(date), Some(version)) = (self.date(), observed.version) else {
            return Ok(());
        };
        if self.observe_version().version != observed.version {
            return Ok(());
        }
        let elapsed = clocks.at.saturating_duration_since(observed.since);
        let tick = SiteClockTick {
            version: version.number,
            elapsed_ms: elapsed.as_millis() as u64,
            has_gap: !observed.is_own,
            clock_ms: clocks.majority_ms,
        };
        let next = date.after_tick(tick, state.read(ReplicatedState::life_number));

        if !version.is_replicated {
            state.write(|state| state.set_local_date(next.clone()));
            if self.is_leader() {
                let unrecorded = self.read_trail_outline().await?.first_seq - 1;
                let date = Extensible(next.clone());
                self.propose(SiteClockOrAuditExpiryCommand::Begin { date, unrecorded })
                    .await?;
            }
        } else if self.is_leader() && self.should_propose_tick(&date, tick, &next) {
            self.propose(SiteClockOrAuditExpiryCommand::Tick(Extensible(tick)))
                .await?;
        } else {
            return Ok(());
        }

        let current = self.observe_version();
        if self.date().as_ref() == Some(&next) {
            *observed = ObservedSiteClockVersion {
                since: clocks.at,
                is_own: true,
                ..current
            };
        }
        self.expire_audit_segments(&next).await
    }

    fn should_propose_tick(
        &self,
        date: &ReplicatedSiteClock,
        tick: SiteClockTick,
        next: &ReplicatedSiteClock,
    ) -> bool {
        let expected_ms = date.clock_ms.map_or(0, |ms| ms + tick.elapsed_ms);
        let clock_ms = self.raft.clock().now().ms();
        let has_expired = |state: &ReplicatedState| state.has_expired_at(Some(next), clock_ms);
        tick.has_gap
            || tick.elapsed_ms + CLOCK_COMPARISON_INTERVAL.as_millis() as u64
                > MAX_SITE_CLOCK_TICK_INTERVAL_MS
            || next.is_trusted != date.is_trusted
            || expected_ms.abs_diff(tick.clock_ms.unwrap_or(0)) > CLOCK_AGREEMENT_TOLERANCE_MS
            || self.raft.state().read(has_expired)
    }

    /// Finds a first date. Older versions left no trace of idle time, but they removed what had expired. So
    /// the clocks are plausible unless something is overdue by them.
    async fn estimate_initial_date(&self, clocks: &ClockComparison) -> anyhow::Result<()> {
        self.raft.read_index().await?;
        let context = self.raft.state().read(ReplicatedState::oldest_context_ms);
        let oldest_data = context.into_iter().chain(self.oldest_segment_ms().await?);
        let clock_ms = clocks.majority_ms.unwrap_or(clocks.own_ms);

        let deadlines = oldest_data.clone().map(|(_, deadline_ms)| deadline_ms);
        let deadline_ms = deadlines.min().unwrap_or(u64::MAX);
        let written = oldest_data.map(|(written_ms, _)| written_ms);
        let written_ms = written.filter(|ms| *ms < deadline_ms).max();
        let date = ReplicatedSiteClock::initial(
            written_ms.map_or(clock_ms, |ms| ms.min(clock_ms)),
            deadline_ms.saturating_add(DAILY_DOWNTIME_ALLOWANCE_MS),
        );
        self.raft.state().write(|state| state.set_local_date(date));
        Ok(())
    }

    fn observe_version(&self) -> ObservedSiteClockVersion {
        let version = |state: &ReplicatedState| {
            Some(SiteClockVersion {
                is_replicated: state.has_replicated_date(),
                number: state.date()?.version,
            })
        };
        ObservedSiteClockVersion {
            version: self.raft.state().read(version),
            since: Instant::now(),
            is_own: false,
        }
    }

    fn role(&self) -> LeadershipRole {
        let has_leader = self.raft.leadership().borrow().leader.is_some();
        LeadershipRole {
            has_leader,
            is_leader: self.is_leader(),
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.leadership().borrow().is_leader
    }

    async fn propose(&self, command: SiteClockOrAuditExpiryCommand) -> anyhow::Result<()> {
        self.raft.propose(Command::Ageing(command)).await?;
        Ok(())
    }
}

impl ClockComparison {
    /// Whether this controller's own clock has jumped.
    fn has_jumped_since(&self) -> bool {
        let expected_ms = self.own_ms + self.at.elapsed().as_millis() as u64;
        wall_ms().abs_diff(expected_ms) > CLOCK_AGREEMENT_TOLERANCE_MS
    }
}

/// The latest time that a majority of agreeing clocks has reached. Times are relative to any one clock.
fn majority_time(mut times_ms: Vec<i64>, voters: usize) -> Option<i64> {
    times_ms.sort_unstable();
    let mut majorities = times_ms.windows(voters / 2 + 1);
    let close =
        majorities.rfind(|times| times[0].abs_diff(times[voters / 2]) <= CLOCK_TOLERANCE_MS);
    close.map(|times| times[0])
}

#[cfg(test)]
mod tests {
    use super::majority_time;

    #[test]
    fn only_a_majority_of_all_voters_tells_the_time() {
        const DAY: i64 = 86_400_000;
        assert_eq!(majority_time(vec![0], 1), Some(0));
        assert_eq!(majority_time(vec![0, 9, -5], 3), Some(0));
        assert_eq!(majority_time(vec![0, -DAY, 3 - DAY], 3), Some(-DAY));
        assert_eq!(majority_time(vec![0, DAY, 3], 3), Some(0));
        assert_eq!(majority_time(vec![0, DAY], 3), None);
        assert_eq!(majority_time(vec![0, DAY, -DAY], 3), None);
        assert_eq!(majority_time(vec![0, 1], 5), None);
    }
}
