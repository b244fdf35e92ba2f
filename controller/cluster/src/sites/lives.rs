//! Decides which life of the partner this site works with.
//!
//! A restored or reinstalled partner is adopted once the accepted life has no leader. One that appears
//! earlier is a copy: it is remembered as a rival, and waits for an operator. Only the monotonic clock
//! takes part.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::wire::level;
use izar_state::State;
use izar_state::partner::Partner;
use izar_state::sites::{Life, Order};
use tokio::time::{Instant, sleep};

use super::contacts::Contact;
use super::protocol::Failure;
use super::{Link, Sites, order};

/// How long a new life answers before it is adopted. After a restart or a partition, a copy may connect
/// first, so the accepted life gets the time for two connection attempts or a few elections.
const GRACE: Duration = Duration::from_secs(5);
/// How often the contacts are judged.
const LOOK: Duration = Duration::from_millis(200);

/// A controller of the partner that knows a leader.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    life: Life,
    /// When it first named this life.
    since: Instant,
    /// When it was last asked.
    asked: Instant,
}

/// What to do about the lives that are running.
#[derive(Debug, Default, PartialEq, Eq)]
struct Verdict {
    new_rivals: BTreeSet<Life>,
    /// Those that wait for an operator.
    unconfirmed: BTreeSet<Life>,
    adopt: Option<Life>,
}

impl Sites {
    /// A sentence for each running life of the partner that waits for an operator.
    pub fn unconfirmed_lives(&self) -> Vec<String> {
        self.link().map(Link::unconfirmed).unwrap_or_default()
    }

    /// Prepares the order with which an operator accepts a life. `None` if that life is not running.
    pub async fn adoption(&self, life: Life) -> Result<Option<Order>, Failure> {
        self.raft.read_index().await.map_err(Failure::other)?;
        let link = self.link()?;
        let Some((partner, contact)) = link.partner().zip(link.contact_of(life)) else {
            return Ok(None);
        };
        if partner.met.contains(&life) {
            return Ok(Some(Order::TakeBack(life)));
        }
        Ok(Some(meeting(&partner, life, &contact)))
    }
}

impl Link {
    /// Pairs the sites, and follows the partner's life and level. For the leader. Cancellation-safe.
    pub(super) async fn follow_lives(&self) {
        loop {
            if let Some(due) = self.next_order()
                && let Err(failure) = order(&self.raft, due).await
            {
                self.contacts.complain("pairing", failure);
            }
            sleep(LOOK).await;
        }
    }

    /// Records rivals. Every controller does so, because a copy may reach only one. Cancellation-safe.
    pub(super) async fn watch_rivals(&self) {
        loop {
            sleep(LOOK).await;
            for life in self.verdict().new_rivals {
                self.contacts.history().unrecorded_rivals.insert(life);
                log::warn!(life:%; "a second cluster runs as the other site, and is ignored; see: izar sites");
            }
            let unrecorded = self.contacts.history().unrecorded_rivals.first().copied();
            if let Some(life) = unrecorded
                && self.raft.state().read(State::level) >= level::THIRD
                && order(&self.raft, Order::NoteRival(life)).await.is_ok()
            {
                self.contacts.history().unrecorded_rivals.remove(&life);
            }
        }
    }

    /// See [`Sites::unconfirmed_lives`].
    pub(super) fn unconfirmed(&self) -> Vec<String> {
        let site = &self.settings.site;
        let met = self.partner().map_or_else(Vec::new, |partner| partner.met);
        let describe = |life| {
            let address = self.contact_of(life)?.connection.remote_addr();
            let cause = if met.contains(&life) {
                format!("a later life has replaced a cluster that still runs as site {site}")
            } else if self.running().iter().any(|other| other.life != life) {
                format!("two clusters are running as site {site}")
            } else {
                format!("a second cluster appeared while site {site} had a leader")
            };
            Some(format!(
                "{cause}, so nothing is replicated with life {life} at {address}. If it is a copy, stop it; \
                 drills need izar restore --drill. If it is the real site, run: izar sites adopt {life}"
            ))
        };
        let lives = self.verdict().unconfirmed;
        lives.into_iter().filter_map(describe).collect()
    }

    /// Says so if the partner keeps working with another life of this site.
    pub(super) fn rejection(&self) -> Option<String> {
        let contact = self.contacts.best()?;
        let own = self.partner()?.own_life?;
        let is_rejected = contact.standing.lives?.to != own && contact.since.elapsed() > 2 * GRACE;
        is_rejected.then(|| {
            format!(
                "site {} works with another life of this site. If this cluster is a copy, stop it. \
                 If it is the real site, run there: izar sites adopt {own}",
                self.settings.site
            )
        })
    }

    fn next_order(&self) -> Option<Order> {
        let site = &self.settings.site;
        let is_paired = |partner: &Partner| partner.site == *site && partner.own_life.is_some();
        let Some(partner) = self.partner().filter(is_paired) else {
            return Some(Order::Pair {
                partner: site.clone(),
                life: Life(rand::random_range(1..=u64::MAX)),
            });
        };
        if let Some(life) = self.verdict().adopt {
            return Some(meeting(&partner, life, &self.contact_of(life)?));
        }
        let level = self.contact_of(*partner.met.last()?)?.standing.level;
        (level != partner.level).then_some(Order::Level(level))
    }

    fn verdict(&self) -> Verdict {
        let mut rivals = self.contacts.history().unrecorded_rivals.clone();
        let met = self.raft.state().read(|state| {
            rivals.extend(state.rivals());
            state.partner().map(|partner| partner.met.clone())
        });
        judge(&met.unwrap_or_default(), &rivals, &self.running())
    }

    fn running(&self) -> Vec<Sighting> {
        let sighting = |contact: &Contact| {
            Some(Sighting {
                life: contact.running_life()?,
                since: contact.since,
                asked: contact.asked,
            })
        };
        let known = self.contacts.known.borrow();
        known.values().filter_map(sighting).collect()
    }

    /// The controller of a running life that reports the highest level.
    fn contact_of(&self, life: Life) -> Option<Contact> {
        let known = self.contacts.known.borrow();
        known
            .values()
            .filter(|contact| contact.running_life() == Some(life))
            .max_by_key(|contact| contact.standing.level)
            .cloned()
    }

    fn partner(&self) -> Option<Partner> {
        self.raft.state().read(|state| state.partner().cloned())
    }
}

fn meeting(partner: &Partner, life: Life, contact: &Contact) -> Order {
    Order::Meet {
        was: partner.met.last().copied(),
        life,
        first_met: contact.standing.first_met,
    }
}

/// `met` ends with the accepted life.
fn judge(met: &[Life], rivals: &BTreeSet<Life>, running: &[Sighting]) -> Verdict {
    let (accepted, others): (Vec<&Sighting>, Vec<_>) = running
        .iter()
        .partition(|one| met.last() == Some(&one.life));
    let mut verdict = Verdict::default();
    let mut candidates = Vec::new();
    for other in others {
        if met.contains(&other.life) || rivals.contains(&other.life) {
            verdict.unconfirmed.insert(other.life);
        } else if accepted.iter().any(|old| old.asked > other.since) {
            // An earlier answer proves nothing: the connection to a dead controller lingers.
            verdict.new_rivals.insert(other.life);
        } else {
            candidates.push(other);
        }
    }

    let lives: BTreeSet<_> = candidates.iter().map(|one| one.life).collect();
    let has_waited = met.is_empty() || candidates.iter().any(|one| one.asked >= one.since + GRACE);
    if lives.len() > 1 {
        verdict.unconfirmed.extend(lives);
    } else if accepted.is_empty() && has_waited {
        verdict.adopt = lives.first().copied();
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Life 1 was displaced, 2 is accepted, and 3 is a rival. Each sighting is a life and two times in seconds.
    fn judged(running: &[(u64, u64, u64)]) -> Verdict {
        let start = Instant::now();
        let sighting = |&(life, since_s, asked_s): &(u64, u64, u64)| Sighting {
            life: Life(life),
            since: start + Duration::from_secs(since_s),
            asked: start + Duration::from_secs(asked_s),
        };
        let running: Vec<_> = running.iter().map(sighting).collect();
        judge(&[Life(1), Life(2)], &[Life(3)].into(), &running)
    }

    #[test]
    fn a_life_is_a_rival_only_if_the_accepted_one_answers_after_it_appeared() {
        assert_eq!(judged(&[(2, 0, 9), (4, 10, 20)]), Verdict::default());
        let verdict = judged(&[(2, 0, 11), (4, 10, 20)]);
        assert_eq!(verdict.new_rivals, [Life(4)].into());
        assert_eq!(verdict.adopt, None);
    }

    #[test]
    fn a_recovered_site_is_adopted_after_the_grace_even_while_a_rival_runs() {
        assert_eq!(judged(&[(4, 0, 4)]).adopt, None);
        assert_eq!(judged(&[(3, 0, 5), (4, 0, 5)]).adopt, Some(Life(4)));
    }

    #[test]
    fn rivals_displaced_lives_and_two_new_ones_wait_for_an_operator() {
        for running in [&[(1, 0, 99)][..], &[(3, 0, 99)], &[(4, 0, 99), (5, 0, 99)]] {
            let verdict = judged(running);
            assert_eq!(verdict.unconfirmed.len(), running.len());
            assert_eq!(verdict.adopt, None);
        }
    }
}
