//! An adaptive election timeout: slows the election clock while heartbeats arrive late or elections fail. Pure.
//!
//! A timeout that is short enough for a quick failover is too short for a busy host. But such a host
//! delays heartbeats a little before it delays them a lot, and a dead leader sends no late ones.
//!
//! Without a leader there are no heartbeats. If a vote and its two fsyncs then take longer than the timeout, each
//! candidate gives up just before it has won, for ever. So each further term without a commit halves the clock's speed.

use std::collections::BTreeMap;

/// How long the clock stays slow after a late heartbeat or a failed election: a minute at 20 ms per tick.
const ELECTION_CLOCK_THROTTLE_DURATION_TICKS: usize = 3_000;
/// The clock's speed is halved at most this often, which makes the default timeout 10 s.
const MAX_ELECTION_CLOCK_HALVINGS: u32 = 3;

/// Decides which ticks count toward this member's election timeout, from the timing of its peers.
pub struct ElectionClockThrottle {
    /// A longer gap between two heartbeats, or between two heartbeat responses, is late.
    max_gap_ticks: usize,
    current_tick: usize,
    /// The last tick that is throttled.
    throttled_until: usize,
    halvings: u32,
    term: u64,
    /// Whether something was committed in `term`.
    term_has_commit: bool,
    /// How many terms in a row have ended without a commit.
    failed_terms: u32,
    /// Before this tick, no heartbeat counts as late.
    grace_until: usize,
    /// Each peer's last heartbeat or heartbeat response, by Raft id.
    last_seen: BTreeMap<u64, HeartbeatArrival>,
}

struct HeartbeatArrival {
    term: u64,
    tick: usize,
}

impl ElectionClockThrottle {
    pub fn new(election_ticks: usize, heartbeat_ticks: usize) -> Self {
        Self {
            // An idle leader skips every other heartbeat.
            max_gap_ticks: (election_ticks / 3).max(4 * heartbeat_ticks),
            current_tick: 0,
            throttled_until: 0,
            halvings: 0,
            term: 0,
            term_has_commit: true,
            failed_terms: 0,
            grace_until: 0,
            last_seen: BTreeMap::new(),
        }
    }

    /// Records a heartbeat or a heartbeat response.
    pub fn record_heartbeat(&mut self, peer: u64, term: u64) {
        let arrival = HeartbeatArrival {
            term,
            tick: self.current_tick,
        };
        if let Some(last) = self.last_seen.insert(peer, arrival)
            && last.term == term
            && last.tick >= self.grace_until
            && self.current_tick - last.tick > self.max_gap_ticks
        {
            self.throttled_until = self.current_tick + ELECTION_CLOCK_THROTTLE_DURATION_TICKS;
        }
    }

    /// Records the current term, and whether an entry of it has just been committed.
    pub fn record_term(&mut self, term: u64, has_new_commit: bool) {
        if term == self.term {
            self.term_has_commit |= has_new_commit;
            return;
        }
        self.failed_terms = if self.term_has_commit {
            0
        } else {
            self.failed_terms + 1
        };
        self.term = term;
        self.term_has_commit = has_new_commit;
        // One split vote is no sign of overload.
        if self.failed_terms > 1 {
            self.halvings = (self.halvings + u32::from(self.current_tick <= self.throttled_until))
                .min(MAX_ELECTION_CLOCK_HALVINGS);
            self.throttled_until = self.current_tick + ELECTION_CLOCK_THROTTLE_DURATION_TICKS;
        }
    }

    /// Ignores gaps that begin within `ticks`. After its own suspension, a member reconnects and catches
    /// up, which delays heartbeats once and must not slow the next failover.
    pub fn begin_grace_period(&mut self, ticks: usize) {
        self.grace_until = self.current_tick + ticks;
    }

    /// Returns whether this tick counts toward the election timeout. While throttled, two of five do, so that three
    /// members with the default timing still fail over within two seconds. Failed elections lower that.
    pub fn tick(&mut self) -> bool {
        self.current_tick += 1;
        if self.current_tick > self.throttled_until {
            self.halvings = 0;
            return true;
        }
        self.current_tick % (5 << self.halvings) < 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(throttle: &mut ElectionClockThrottle, ticks: usize) -> usize {
        (0..ticks).filter(|_| throttle.tick()).count()
    }

    #[test]
    fn only_the_first_gaps_after_a_suspension_are_excused() {
        let mut throttle = ElectionClockThrottle::new(25, 2);
        throttle.begin_grace_period(25);
        for _ in 0..3 {
            throttle.record_heartbeat(2, 1);
            assert_eq!(counted(&mut throttle, 20), 20);
        }
        throttle.record_heartbeat(2, 1);
        assert_eq!(counted(&mut throttle, 20), 8);
    }

    #[test]
    fn a_late_heartbeat_slows_the_clock_for_a_while() {
        let mut throttle = ElectionClockThrottle::new(25, 2);
        for gap in [2, 8, 9] {
            throttle.record_heartbeat(1, 7);
            assert_eq!(counted(&mut throttle, gap), gap);
        }
        throttle.record_heartbeat(1, 7);
        assert_eq!(
            counted(&mut throttle, ELECTION_CLOCK_THROTTLE_DURATION_TICKS),
            ELECTION_CLOCK_THROTTLE_DURATION_TICKS / 5 * 2
        );
        assert_eq!(counted(&mut throttle, 100), 100);
    }

    #[test]
    fn elections_that_keep_failing_slow_the_clock_more_and_more_for_a_while() {
        let mut throttle = ElectionClockThrottle::new(25, 2);
        for (term, expected) in (1..).zip([200, 200, 80, 40, 20, 10, 10]) {
            throttle.record_term(term, false);
            assert_eq!(counted(&mut throttle, 200), expected, "in term {term}");
        }
        throttle.record_term(7, true);
        assert_eq!(
            counted(&mut throttle, 200),
            10,
            "the new leader needs it too"
        );
        counted(&mut throttle, ELECTION_CLOCK_THROTTLE_DURATION_TICKS);
        assert_eq!(counted(&mut throttle, 200), 200);
    }

    #[test]
    fn single_split_votes_are_no_strain() {
        let mut throttle = ElectionClockThrottle::new(25, 2);
        for term in 1..10 {
            throttle.record_term(term, false);
            throttle.record_term(term, term % 2 == 0);
            assert_eq!(counted(&mut throttle, 100), 100);
        }
    }

    #[test]
    fn the_silence_of_a_failover_is_no_strain() {
        let mut throttle = ElectionClockThrottle::new(25, 2);
        for (leader, term) in [(1, 7), (2, 8), (1, 9)] {
            throttle.record_heartbeat(leader, term);
            assert_eq!(counted(&mut throttle, 100), 100);
        }
    }
}
