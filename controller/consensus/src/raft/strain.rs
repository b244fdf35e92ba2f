//! Slows the election clock while heartbeats arrive late or elections fail. Pure.
//!
//! A timeout that is short enough for a quick failover is too short for a busy host. But such a host
//! delays heartbeats a little before it delays them a lot, and a dead leader sends no late ones.
//!
//! Without a leader there are no heartbeats. If a vote and its two syncs then take longer than the timeout,
//! each candidate gives up just before it has won, for ever. So each further term in vain halves the clock.

use std::collections::BTreeMap;

/// How long a sign of strain is remembered: a minute at 20 ms per tick.
const MEMORY_TICKS: usize = 3_000;
/// At most, the clock is halved this often, which makes the default timeout 10 s.
const MOST_HALVINGS: u32 = 3;

/// What one member has seen of its peers' timing.
pub struct Strain {
    /// A longer gap between two heartbeats, or between two answers to them, is late.
    late_ticks: usize,
    now: usize,
    /// The last tick under strain.
    until: usize,
    halvings: u32,
    /// The current term, and whether something was committed in it.
    term: (u64, bool),
    /// How many terms in a row have ended without a commit.
    vain_terms: u32,
    /// Before this tick, no heartbeat counts as late.
    excused_until: usize,
    /// The term and the tick in which each peer was last heard.
    heard: BTreeMap<u64, (u64, usize)>,
}

impl Strain {
    pub fn new(election_ticks: usize, heartbeat_ticks: usize) -> Self {
        Self {
            // A quiet leader leaves out every other heartbeat.
            late_ticks: (election_ticks / 3).max(4 * heartbeat_ticks),
            now: 0,
            until: 0,
            halvings: 0,
            term: (0, true),
            vain_terms: 0,
            excused_until: 0,
            heard: BTreeMap::new(),
        }
    }

    /// Notes a heartbeat, or the answer to one.
    pub fn hear(&mut self, peer: u64, term: u64) {
        if let Some((last_term, last)) = self.heard.insert(peer, (term, self.now))
            && last_term == term
            && last >= self.excused_until
            && self.now - last > self.late_ticks
        {
            self.until = self.now + MEMORY_TICKS;
        }
    }

    /// Notes the current term, and whether an entry of it has just been committed.
    pub fn see_term(&mut self, term: u64, commits: bool) {
        if term == self.term.0 {
            self.term.1 |= commits;
            return;
        }
        let (_, has_committed) = std::mem::replace(&mut self.term, (term, commits));
        self.vain_terms = if has_committed {
            0
        } else {
            self.vain_terms + 1
        };
        // One split vote is no sign of strain.
        if self.vain_terms > 1 {
            self.halvings = (self.halvings + u32::from(self.now <= self.until)).min(MOST_HALVINGS);
            self.until = self.now + MEMORY_TICKS;
        }
    }

    /// Ignores gaps that begin within `ticks`. After its own suspension, a member reconnects and catches
    /// up, which delays heartbeats once and must not slow the next failover.
    pub fn excuse(&mut self, ticks: usize) {
        self.excused_until = self.now + ticks;
    }

    /// Returns whether this tick counts toward an election. Under strain two of five do, so that three
    /// members with the default timing still fail over within two seconds. Failed elections lower that.
    pub fn tick(&mut self) -> bool {
        self.now += 1;
        if self.now > self.until {
            self.halvings = 0;
            return true;
        }
        self.now % (5 << self.halvings) < 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(strain: &mut Strain, ticks: usize) -> usize {
        (0..ticks).filter(|_| strain.tick()).count()
    }

    #[test]
    fn only_the_first_gaps_after_a_suspension_are_excused() {
        let mut strain = Strain::new(25, 2);
        strain.excuse(25);
        for _ in 0..3 {
            strain.hear(2, 1);
            assert_eq!(counted(&mut strain, 20), 20);
        }
        strain.hear(2, 1);
        assert_eq!(counted(&mut strain, 20), 8);
    }

    #[test]
    fn a_late_heartbeat_slows_the_clock_for_a_while() {
        let mut strain = Strain::new(25, 2);
        for gap in [2, 8, 9] {
            strain.hear(1, 7);
            assert_eq!(counted(&mut strain, gap), gap);
        }
        strain.hear(1, 7);
        assert_eq!(counted(&mut strain, MEMORY_TICKS), MEMORY_TICKS / 5 * 2);
        assert_eq!(counted(&mut strain, 100), 100);
    }

    #[test]
    fn elections_that_keep_failing_slow_the_clock_more_and_more_for_a_while() {
        let mut strain = Strain::new(25, 2);
        for (term, expected) in (1..).zip([200, 200, 80, 40, 20, 10, 10]) {
            strain.see_term(term, false);
            assert_eq!(counted(&mut strain, 200), expected, "in term {term}");
        }
        strain.see_term(7, true);
        assert_eq!(counted(&mut strain, 200), 10, "the new leader needs it too");
        counted(&mut strain, MEMORY_TICKS);
        assert_eq!(counted(&mut strain, 200), 200);
    }

    #[test]
    fn single_split_votes_are_no_strain() {
        let mut strain = Strain::new(25, 2);
        for term in 1..10 {
            strain.see_term(term, false);
            strain.see_term(term, term % 2 == 0);
            assert_eq!(counted(&mut strain, 100), 100);
        }
    }

    #[test]
    fn the_silence_of_a_failover_is_no_strain() {
        let mut strain = Strain::new(25, 2);
        for (leader, term) in [(1, 7), (2, 8), (1, 9)] {
            strain.hear(leader, term);
            assert_eq!(counted(&mut strain, 100), 100);
        }
    }
}
