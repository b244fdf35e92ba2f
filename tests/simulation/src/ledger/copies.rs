//! Which sites must have what a client was told. That changes when a site is lost, and when the operator sees
//! that one has sent everything to the other.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Told;

/// The losses and exchanges of a history, in their order.
#[derive(Default)]
pub struct SiteEvents(Vec<(Duration, SiteEvent)>);

#[derive(Debug, Clone, Copy)]
pub enum SiteEvent {
    /// All controllers of a site have stopped, and their data is gone.
    Loss { site: usize, kept: Salvage },
    /// One site has all that another had at `began`.
    Exchange {
        from: usize,
        to: usize,
        began: Duration,
    },
}

/// What a lost site gets back from its backups. The default is nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct Salvage {
    pub backup_began: Duration,
    /// When the backup with the newest list of erasures began.
    pub list_began: Duration,
}

impl SiteEvents {
    pub fn push(&mut self, at: Duration, event: SiteEvent) {
        self.0.push((at, event));
    }

    /// The sites that were lost before a time, once for each loss.
    pub fn losses(&self, before: Duration) -> impl Iterator<Item = usize> {
        self.0.iter().filter_map(move |(at, event)| match event {
            SiteEvent::Loss { site, .. } if *at < before => Some(*site),
            _ => None,
        })
    }

    /// The sites that must have at `until` what was told. A lost site keeps what it had before `cut`.
    pub fn holders(
        &self,
        told: &Told,
        until: Duration,
        cut: impl Fn(&Salvage) -> Duration,
    ) -> Vec<usize> {
        let first = [told.site].into_iter().chain(told.replicated_to);
        let mut has_since: BTreeMap<_, _> = first.map(|site| (site, told.at)).collect();
        let events = self.0.iter();
        for (at, event) in events.filter(|(at, _)| (told.at..until).contains(at)) {
            match *event {
                SiteEvent::Loss { site, kept } => {
                    has_since.retain(|holder, since| *holder != site || *since < cut(&kept));
                }
                SiteEvent::Exchange { from, to, began } => {
                    if has_since.get(&from).is_some_and(|since| *since < began) {
                        has_since.entry(to).or_insert(*at);
                    }
                }
            }
        }
        has_since.into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_or_an_exchange_carries_data_past_a_loss() {
        let s = Duration::from_secs;
        let exchange = |from, to, began| SiteEvent::Exchange { from, to, began };
        let loss = |site, backup_began| SiteEvent::Loss {
            site,
            kept: Salvage {
                backup_began,
                ..Salvage::default()
            },
        };
        let events = SiteEvents(vec![
            (s(20), exchange(0, 1, s(10))),
            (s(30), loss(0, s(5))),
            (s(50), exchange(1, 0, s(40))),
            (s(60), loss(1, s(0))),
        ]);
        let holders = |at, replicated_to, until| {
            let told = Told {
                site: 0,
                at: s(at),
                replicated_to,
            };
            events.holders(&told, s(until), |kept| kept.backup_began)
        };

        assert_eq!(holders(1, None, 15), [0]);
        assert_eq!(holders(1, None, 35), [0, 1]);
        assert_eq!(holders(7, None, 35), [1]);
        assert_eq!(holders(7, None, 65), [0]);
        assert!(holders(15, None, 65).is_empty());
        assert_eq!(holders(15, Some(1), 65), [0]);
    }
}
