//! Keeps the log for members that are copying the state, until they have caught up. Pure.
//!
//! A large copy takes hours. If the log moved on meanwhile, the member would have to copy again, for
//! ever. Followers keep this list too, because one of them may become the leader.

use std::collections::BTreeMap;

use super::compaction::Voter;

/// How long a member may neither ask nor advance, as when it restarts: 30 minutes at 20 ms per tick.
const TIMEOUT_TICKS: usize = 90_000;
/// The log may grow to this multiple of its usual limit, so that a stuck member cannot fill the disks.
const GROWTH: u64 = 16;
/// A member that lags by no more than this has caught up. Under load, it may never have the last entry.
const NEAR_ENTRIES: u64 = 32;

/// The members that are rejoining, by number.
#[derive(Debug, Default)]
pub struct Rejoining(BTreeMap<u64, Member>);

#[derive(Debug, Default)]
struct Member {
    /// Index through which it has the log.
    matched: u64,
    idle_ticks: usize,
}

impl Rejoining {
    /// Notes that a member is about to copy the state, or is still at it.
    pub fn renew(&mut self, id: u64) {
        self.0.insert(id, Member::default());
    }

    /// Forgets members that make no progress.
    pub fn tick(&mut self, ticks: usize) {
        self.0.retain(|_, member| {
            member.idle_ticks += ticks;
            member.idle_ticks < TIMEOUT_TICKS
        });
    }

    /// Takes the leader's view of a member, and forgets it once it has caught up.
    pub fn observe(&mut self, id: u64, voter: Voter, applied: u64) {
        let Some(member) = self.0.get_mut(&id).filter(|_| !voter.away) else {
            return;
        };
        if voter.matched > member.matched {
            member.matched = voter.matched;
            member.idle_ticks = 0;
        }
        if voter.matched + NEAR_ENTRIES >= applied {
            self.0.remove(&id);
        }
    }

    /// Whether a log of `bytes`, whose usual limit is `limit`, must keep all of its entries.
    pub fn holds(&self, bytes: u64, limit: u64) -> bool {
        !self.0.is_empty() && bytes < limit.saturating_mul(GROWTH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_held_while_a_member_copies_and_until_it_has_caught_up() {
        let mut rejoining = Rejoining::default();
        rejoining.renew(2);
        // A wiped member seems to have what it once acknowledged.
        for (matched, away, applied) in [(9, true, 9), (10, false, 99), (50, false, 99)] {
            rejoining.observe(2, Voter { matched, away }, applied);
            rejoining.tick(TIMEOUT_TICKS - 1);
            assert!(rejoining.holds(3, 1));
        }
        let caught_up = Voter {
            matched: 99,
            away: false,
        };
        rejoining.observe(2, caught_up, 99);
        assert!(!rejoining.holds(3, 1));
    }

    #[test]
    fn a_stuck_member_holds_the_log_up_to_a_size_and_a_time() {
        let mut rejoining = Rejoining::default();
        rejoining.renew(2);
        assert!(rejoining.holds(GROWTH - 1, 1) && !rejoining.holds(GROWTH, 1));
        rejoining.tick(TIMEOUT_TICKS);
        assert!(!rejoining.holds(0, 1));
    }
}
