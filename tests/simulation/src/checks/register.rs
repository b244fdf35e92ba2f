//! Decides whether the reads and writes of a register are linearizable.
//!
//! No value is written twice, so no search is needed. A write and the reads of its value form a cluster. If one
//! of them ends before another begins, the register must hold that value for all the time in between, and no
//! other cluster may take effect there. Source: Gibbons and Korach 1997, "Testing shared memories", section 4.

use std::collections::BTreeMap;
use std::time::Duration;

/// One read or write.
#[derive(Debug, Clone, Copy)]
pub struct Access {
    pub site: usize,
    /// How often its site was lost. Each life has a register of its own.
    pub life: usize,
    pub is_write: bool,
    /// 0 is the value before the first write.
    pub value: u64,
    pub began: Duration,
    /// `None` for a write without an answer, which may take effect at any later time.
    pub ended: Option<Duration>,
}

/// The earliest end and the latest beginning in a cluster.
struct Zone {
    first_end: Duration,
    last_begin: Duration,
}

/// Returns why the accesses of one register have no order that explains them.
pub fn contradiction(accesses: &[Access]) -> Option<String> {
    let first = Zone {
        first_end: Duration::ZERO,
        last_begin: Duration::ZERO,
    };
    let mut zones = BTreeMap::from([(0, first)]);
    let mut writes_began = BTreeMap::from([(0, Duration::ZERO)]);
    for write in accesses.iter().filter(|access| access.is_write) {
        let zone = Zone {
            first_end: write.ended.unwrap_or(Duration::MAX),
            last_begin: write.began,
        };
        zones.insert(write.value, zone);
        writes_began.insert(write.value, write.began);
    }

    for read in accesses.iter().filter(|access| !access.is_write) {
        let Access { value, began, .. } = *read;
        let ended = read.ended.expect("only answered reads are noted");
        let is_written = writes_began.get(&value).is_some_and(|at| *at < ended);
        let Some(zone) = zones.get_mut(&value).filter(|_| is_written) else {
            return Some(format!(
                "a read at {began:.3?} returned {value}, which nobody had written"
            ));
        };
        zone.first_end = zone.first_end.min(ended);
        zone.last_begin = zone.last_begin.max(began);
    }

    // Each of two clusters has an access that precedes one of the other, so neither can come first.
    for (value, zone) in &zones {
        let is_entangled =
            |other: &Zone| zone.first_end < other.last_begin && other.first_end < zone.last_begin;
        let others = zones.range(value + 1..);
        if let Some((other, _)) = others.into_iter().find(|(_, other)| is_entangled(other)) {
            return Some(format!(
                "value {value} was current both before and after value {other}, or the reverse"
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Tries every order.
    fn can_be_ordered(current: u64, left: &[Access]) -> bool {
        let is_optional = |access: &Access| access.ended.is_none();
        let can_go_first = |at: usize| {
            let mut rest = left.to_vec();
            let first = rest.remove(at);
            rest.iter()
                .all(|other| other.ended.is_none_or(|ended| ended > first.began))
                && (first.is_write || first.value == current)
                && can_be_ordered(first.value, &rest)
        };
        left.iter().all(is_optional) || (0..left.len()).any(can_go_first)
    }

    #[test]
    fn the_verdict_is_that_of_a_search_through_all_orders() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut verdicts = [0, 0];
        for _ in 0..3_000 {
            let mut times: Vec<_> = (1..=12).map(Duration::from_secs).collect();
            times.shuffle(&mut random);
            let access = |(number, pair): (u64, &[Duration])| {
                let is_write = number <= 3;
                Access {
                    site: 0,
                    life: 0,
                    is_write,
                    value: if is_write {
                        number
                    } else {
                        random.random_range(0..=3)
                    },
                    began: pair[0].min(pair[1]),
                    ended: (!is_write || random.random_bool(0.8)).then_some(pair[0].max(pair[1])),
                }
            };
            let accesses: Vec<_> = (1..).zip(times.chunks(2)).map(access).collect();

            let is_linearizable = can_be_ordered(0, &accesses);
            assert_eq!(
                contradiction(&accesses).is_none(),
                is_linearizable,
                "{accesses:?}"
            );
            verdicts[usize::from(is_linearizable)] += 1;
        }
        assert!(verdicts.iter().all(|count| *count > 300), "{verdicts:?}");
    }
}
