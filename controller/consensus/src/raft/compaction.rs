//! Decides on log compaction: the log retains enough for active followers, and a limited amount for an unreachable one.
//!
//! Entries that every member has are compacted, except for a reserve. A member that is unreachable, or far behind,
//! holds back compaction only until the log reaches its limit. Then the oldest entries are compacted anyway, and that
//! member installs a snapshot when it returns (`consensus/rejoin`). Pure.

/// Entries that are retained behind the slowest active follower.
const CATCH_UP_RESERVE_ENTRIES: u64 = 10_000;
/// Entries that are compacted at once; fewer are not worth a `CompactLog` entry.
const MIN_COMPACTION_ENTRIES: u64 = 10_000;
/// Entries that are retained for an unreachable member. Applying more would take longer than installing a snapshot.
const MAX_ENTRIES_KEPT_FOR_UNREACHABLE_MEMBER: u64 = 1 << 20;

/// The index range and the size of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogExtent {
    pub first_index: u64,
    pub last_index: u64,
    /// Estimated size of all entries.
    pub bytes: u64,
    /// Index through which compaction was already proposed.
    pub proposed_compactable_index: u64,
}

/// A voter or learner as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberProgress {
    /// Its match index: it has persisted the log through this index.
    pub match_index: u64,
    /// Whether the leader has received nothing from it for some time.
    pub is_unreachable: bool,
}

/// Returns the index through which the log may be compacted, if that is worth a `CompactLog` entry.
pub fn index_to_propose(
    extent: LogExtent,
    applied_index: u64,
    members: &[MemberProgress],
    max_log_bytes: u64,
) -> Option<u64> {
    let entry_count = extent.last_index + 1 - extent.first_index;
    // Assumes that entries have about the same size along the log.
    let entries_within_limit =
        u128::from(entry_count) * u128::from(max_log_bytes) / u128::from(extent.bytes.max(1));
    let max_entries = u64::try_from(entries_within_limit)
        .unwrap_or(MAX_ENTRIES_KEPT_FOR_UNREACHABLE_MEMBER)
        .clamp(4, MAX_ENTRIES_KEPT_FOR_UNREACHABLE_MEMBER);
    let reserve = CATCH_UP_RESERVE_ENTRIES.min(max_entries / 2);
    let min_step = MIN_COMPACTION_ENTRIES.min(max_entries / 4);
    let min_match_index = |members: &mut dyn Iterator<Item = &MemberProgress>| {
        members
            .map(|member| member.match_index)
            .min()
            .unwrap_or(applied_index)
    };
    let replicated_to_all = min_match_index(&mut members.iter()).saturating_sub(reserve);
    let replicated_to_active =
        min_match_index(&mut members.iter().filter(|member| !member.is_unreachable))
            .saturating_sub(reserve);
    let soft_limit_index = applied_index
        .saturating_sub(max_entries)
        .min(replicated_to_active);
    // An active follower that never catches up must not hold back compaction for ever either.
    let hard_limit_index = applied_index.saturating_sub(2 * max_entries);
    let through = replicated_to_all
        .max(soft_limit_index)
        .max(hard_limit_index)
        .min(applied_index.saturating_sub(reserve));
    (through >= extent.first_index.max(extent.proposed_compactable_index) + min_step)
        .then_some(through)
}

#[cfg(test)]
mod tests {
    use izar_config::raft::DEFAULT_RAFT_LOG_RETENTION_BYTES;

    use super::*;
    use proptest::prelude::*;

    /// A log that begins at 1 and whose entries have one kilobyte each.
    fn held(last_index: u64) -> LogExtent {
        LogExtent {
            first_index: 1,
            last_index,
            bytes: last_index << 10,
            proposed_compactable_index: 0,
        }
    }

    fn voters(matched: &[u64]) -> Vec<MemberProgress> {
        matched
            .iter()
            .map(|matched| MemberProgress {
                match_index: *matched,
                is_unreachable: false,
            })
            .collect()
    }

    #[test]
    fn entries_that_every_member_has_are_dropped_except_for_a_reserve() {
        let all = voters(&[50_000, 40_000, 50_000]);
        assert_eq!(
            index_to_propose(held(50_000), 50_000, &all, DEFAULT_RAFT_LOG_RETENTION_BYTES),
            Some(30_000)
        );
        assert_eq!(
            index_to_propose(held(50_000), 35_000, &all, DEFAULT_RAFT_LOG_RETENTION_BYTES),
            Some(25_000),
            "entries that are not applied yet are needed here"
        );
        assert_eq!(
            index_to_propose(
                held(50_000),
                50_000,
                &voters(&[50_000, 15_000, 50_000]),
                DEFAULT_RAFT_LOG_RETENTION_BYTES
            ),
            None,
            "too little"
        );
    }

    #[test]
    fn entries_that_are_being_dropped_are_not_dropped_twice() {
        let mut all = voters(&[900_000, 7, 900_000]);
        all[1].is_unreachable = true;
        let through_half = index_to_propose(
            held(900_000),
            900_000,
            &all,
            DEFAULT_RAFT_LOG_RETENTION_BYTES / 2,
        )
        .unwrap();
        let extent = |last| LogExtent {
            proposed_compactable_index: through_half,
            ..held(last)
        };
        assert_eq!(
            index_to_propose(
                extent(905_000),
                905_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES / 2
            ),
            None
        );
        assert_eq!(
            index_to_propose(
                extent(920_000),
                920_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES / 2
            ),
            Some(through_half + 20_000)
        );
    }

    #[test]
    fn a_member_that_is_away_holds_the_log_back_up_to_its_limit() {
        let mut all = voters(&[900_000, 7, 890_000]);
        all[1].is_unreachable = true;
        assert_eq!(
            index_to_propose(
                held(900_000),
                900_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES
            ),
            None
        );
        assert_eq!(
            index_to_propose(
                held(900_000),
                900_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES / 2
            ),
            Some(900_000 - (1 << 19))
        );
        all[1].is_unreachable = false;
        assert_eq!(
            index_to_propose(
                held(900_000),
                900_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES / 2
            ),
            None,
            "it catches up"
        );
        assert_eq!(
            index_to_propose(
                held(900_000),
                900_000,
                &all,
                DEFAULT_RAFT_LOG_RETENTION_BYTES / 4
            ),
            Some(900_000 - (1 << 19)),
            "it never does"
        );
    }

    proptest! {
        #[test]
        fn the_log_stays_limited_and_keeps_what_close_followers_need(
            last in 1..3_000_000u64, lags in prop::collection::vec((0..3_000_000u64, any::<bool>()), 1..5), mib in 1..64u64,
        ) {
            let mut all: Vec<MemberProgress> =
                lags.iter().map(|(lag, away)| MemberProgress { match_index: last.saturating_sub(*lag), is_unreachable: *away }).collect();
            all.push(MemberProgress { match_index: last, is_unreachable: false });
            let longest = mib << 20;
            let through = index_to_propose(held(last), last, &all, longest).unwrap_or(0);
            let left = last - through;
            let most = (longest >> 10).min(MAX_ENTRIES_KEPT_FOR_UNREACHABLE_MEMBER);
            prop_assert!(left <= 2 * most + most / 4 + 1, "{left} entries are left of {most}");
            for member in all.iter().filter(|member| !member.is_unreachable && last - member.match_index <= 2 * most) {
                prop_assert!(through <= member.match_index, "{member:?} follows, and the log begins after {through}");
            }
            prop_assert!(through < last);
        }
    }
}
