//! Holds back log compaction for members that are installing a snapshot, until they have caught up. Pure.
//!
//! A large snapshot takes hours. If the log were compacted meanwhile, the member would need another snapshot, for ever.
//! Followers track the holds too, because one of them may become the leader.

use std::collections::BTreeMap;

use super::compaction::MemberProgress;

/// How long a hold lasts while its member neither renews it nor advances, as during a restart: 30 minutes at 20 ms per
/// tick.
const COMPACTION_HOLD_TIMEOUT_TICKS: usize = 90_000;
/// The log may grow to this multiple of its usual limit, so that a stuck member cannot fill the disks.
const COMPACTION_HOLD_MAX_LOG_GROWTH_FACTOR: u64 = 16;
/// A member that lags by no more than this has caught up. Under load, it may never have the last entry.
const MAX_CAUGHT_UP_LAG_ENTRIES: u64 = 32;

/// The members for which compaction waits, by Raft id.
#[derive(Debug, Default)]
pub struct CompactionHolds(BTreeMap<u64, FollowerCompactionHold>);

#[derive(Debug, Default)]
struct FollowerCompactionHold {
    /// The member's match index.
    match_index: u64,
    idle_ticks: usize,
}

impl CompactionHolds {
    /// Begins or renews the hold of a member that is about to receive a snapshot, or is still receiving it.
    pub fn renew(&mut self, id: u64) {
        self.0.insert(id, FollowerCompactionHold::default());
    }

    /// Drops the holds of members that make no progress.
    pub fn tick(&mut self, ticks: usize) {
        self.0.retain(|_, hold| {
            hold.idle_ticks += ticks;
            hold.idle_ticks < COMPACTION_HOLD_TIMEOUT_TICKS
        });
    }

    /// Records a member's progress as the leader sees it, and drops its hold once it has caught up.
    pub fn record_progress(&mut self, id: u64, progress: MemberProgress, applied_index: u64) {
        let Some(hold) = self.0.get_mut(&id).filter(|_| !progress.is_unreachable) else {
            return;
        };
        if progress.match_index > hold.match_index {
            hold.match_index = progress.match_index;
            hold.idle_ticks = 0;
        }
        if progress.match_index + MAX_CAUGHT_UP_LAG_ENTRIES >= applied_index {
            self.0.remove(&id);
        }
    }

    /// Whether a log of `log_bytes`, whose usual limit is `max_log_bytes`, must keep all of its entries.
    pub fn blocks_compaction(&self, log_bytes: u64, max_log_bytes: u64) -> bool {
        !self.0.is_empty()
            && log_bytes < max_log_bytes.saturating_mul(COMPACTION_HOLD_MAX_LOG_GROWTH_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_held_while_a_member_copies_and_until_it_has_caught_up() {
        let mut holds = CompactionHolds::default();
        holds.renew(2);
        // A wiped member seems to have what it once acknowledged.
        for (match_index, is_unreachable, applied) in
            [(9, true, 9), (10, false, 99), (50, false, 99)]
        {
            holds.record_progress(
                2,
                MemberProgress {
                    match_index,
                    is_unreachable,
                },
                applied,
            );
            holds.tick(COMPACTION_HOLD_TIMEOUT_TICKS - 1);
            assert!(holds.blocks_compaction(3, 1));
        }
        let caught_up = MemberProgress {
            match_index: 99,
            is_unreachable: false,
        };
        holds.record_progress(2, caught_up, 99);
        assert!(!holds.blocks_compaction(3, 1));
    }

    #[test]
    fn a_stuck_member_holds_the_log_up_to_a_size_and_a_time() {
        let mut holds = CompactionHolds::default();
        holds.renew(2);
        assert!(
            holds.blocks_compaction(COMPACTION_HOLD_MAX_LOG_GROWTH_FACTOR - 1, 1)
                && !holds.blocks_compaction(COMPACTION_HOLD_MAX_LOG_GROWTH_FACTOR, 1)
        );
        holds.tick(COMPACTION_HOLD_TIMEOUT_TICKS);
        assert!(!holds.blocks_compaction(0, 1));
    }
}
