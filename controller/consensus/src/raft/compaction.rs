//! How much of the log is kept: enough for members that follow, and a limited amount for one that
//! is away.
//!
//! Entries that every member has are dropped, except for a reserve. A member that is away, or far
//! behind, holds the log back only until the log reaches its limit. Then the oldest entries are
//! dropped anyway, and that member takes the state from another one when it returns
//! (`consensus/rejoin`). Pure.

/// Entries that are kept behind the slowest member that follows.
const KEEP: u64 = 10_000;
/// Entries that are dropped at once; fewer are not worth a log entry of their own.
const STEP: u64 = 10_000;
/// Entries that are kept for a member that is away. Applying more would take longer than copying
/// the state.
const ENTRIES: u64 = 1 << 20;

/// The contents of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// Index of the first entry.
    pub first: u64,
    pub last: u64,
    /// Estimated size of all entries.
    pub bytes: u64,
    /// Index through which the log was already declared droppable.
    pub dropping: u64,
}

/// A voter as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    /// Index through which it has the log on disk.
    pub matched: u64,
    /// Whether the leader has not heard from it for some time.
    pub away: bool,
}

/// Returns the index through which the log may be dropped, if that is worth an entry. `longest` is
/// the limit of the log in bytes.
pub fn through(held: Held, applied: u64, voters: &[Voter], longest: u64) -> Option<u64> {
    let entries = held.last + 1 - held.first;
    // Assumes that entries have about the same size along the log.
    let that_many = u128::from(entries) * u128::from(longest) / u128::from(held.bytes.max(1));
    let most = u64::try_from(that_many)
        .unwrap_or(ENTRIES)
        .clamp(4, ENTRIES);
    let (keep, step) = (KEEP.min(most / 2), STEP.min(most / 4));
    let slowest = |voters: &mut dyn Iterator<Item = &Voter>| {
        voters.map(|voter| voter.matched).min().unwrap_or(applied)
    };
    let all_have = slowest(&mut voters.iter()).saturating_sub(keep);
    let followers_have =
        slowest(&mut voters.iter().filter(|voter| !voter.away)).saturating_sub(keep);
    let too_long = applied.saturating_sub(most).min(followers_have);
    // A member that follows but never catches up must not hold the log back for ever either.
    let far_too_long = applied.saturating_sub(2 * most);
    let through = all_have
        .max(too_long)
        .max(far_too_long)
        .min(applied.saturating_sub(keep));
    (through >= held.first.max(held.dropping) + step).then_some(through)
}

#[cfg(test)]
mod tests {
    use izar_config::raft::LOG_BYTES;

    use super::*;
    use proptest::prelude::*;

    /// A log that begins at 1 and whose entries have one kilobyte each.
    fn held(last: u64) -> Held {
        Held {
            first: 1,
            last,
            bytes: last << 10,
            dropping: 0,
        }
    }

    fn voters(matched: &[u64]) -> Vec<Voter> {
        matched
            .iter()
            .map(|matched| Voter {
                matched: *matched,
                away: false,
            })
            .collect()
    }

    #[test]
    fn entries_that_every_member_has_are_dropped_except_for_a_reserve() {
        let all = voters(&[50_000, 40_000, 50_000]);
        assert_eq!(through(held(50_000), 50_000, &all, LOG_BYTES), Some(30_000));
        assert_eq!(
            through(held(50_000), 35_000, &all, LOG_BYTES),
            Some(25_000),
            "entries that are not applied yet are needed here"
        );
        assert_eq!(
            through(
                held(50_000),
                50_000,
                &voters(&[50_000, 15_000, 50_000]),
                LOG_BYTES
            ),
            None,
            "too little"
        );
    }

    #[test]
    fn entries_that_are_being_dropped_are_not_dropped_twice() {
        let mut all = voters(&[900_000, 7, 900_000]);
        all[1].away = true;
        let through_half = through(held(900_000), 900_000, &all, LOG_BYTES / 2).unwrap();
        let held = |last| Held {
            dropping: through_half,
            ..held(last)
        };
        assert_eq!(through(held(905_000), 905_000, &all, LOG_BYTES / 2), None);
        assert_eq!(
            through(held(920_000), 920_000, &all, LOG_BYTES / 2),
            Some(through_half + 20_000)
        );
    }

    #[test]
    fn a_member_that_is_away_holds_the_log_back_up_to_its_limit() {
        let mut all = voters(&[900_000, 7, 890_000]);
        all[1].away = true;
        assert_eq!(through(held(900_000), 900_000, &all, LOG_BYTES), None);
        assert_eq!(
            through(held(900_000), 900_000, &all, LOG_BYTES / 2),
            Some(900_000 - (1 << 19))
        );
        all[1].away = false;
        assert_eq!(
            through(held(900_000), 900_000, &all, LOG_BYTES / 2),
            None,
            "it catches up"
        );
        assert_eq!(
            through(held(900_000), 900_000, &all, LOG_BYTES / 4),
            Some(900_000 - (1 << 19)),
            "it never does"
        );
    }

    proptest! {
        #[test]
        fn the_log_stays_limited_and_keeps_what_close_followers_need(
            last in 1..3_000_000u64, lags in prop::collection::vec((0..3_000_000u64, any::<bool>()), 1..5), mib in 1..64u64,
        ) {
            let mut all: Vec<Voter> =
                lags.iter().map(|(lag, away)| Voter { matched: last.saturating_sub(*lag), away: *away }).collect();
            all.push(Voter { matched: last, away: false });
            let longest = mib << 20;
            let through = through(held(last), last, &all, longest).unwrap_or(0);
            let left = last - through;
            let most = (longest >> 10).min(ENTRIES);
            prop_assert!(left <= 2 * most + most / 4 + 1, "{left} entries are left of {most}");
            for voter in all.iter().filter(|voter| !voter.away && last - voter.matched <= 2 * most) {
                prop_assert!(through <= voter.matched, "{voter:?} follows, and the log begins after {through}");
            }
            prop_assert!(through < last);
        }
    }
}
