//! Decides which life of the partner this site works with, which protects against a split brain.
//!
//! A restored or reinstalled partner is adopted once the accepted life has no leader. One that appears
//! earlier is a copy: it is remembered as a rival, and waits for an operator. Only the monotonic clock
//! takes part.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::id::NodeRole;
use izar_common::wire::level::OLDEST_SERVED_LEVEL;
use izar_state::partner::PartnerSite;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use tokio::time::{Instant, sleep};

use super::contacts::PartnerConnection;
use super::protocol::PartnerRequestError;
use super::{PartnerLinkShared, PartnerSiteLink, propose};

/// How long a new life must respond before it is adopted. After a restart or a partition, a copy may connect first, so
/// the accepted life gets the time for two connection attempts or a few elections.
const REBUILT_PARTNER_ADOPTION_DELAY: Duration = Duration::from_secs(5);
/// How often the partner's running lives are evaluated.
const PARTNER_SPLIT_BRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A controller of the partner that knows a leader.
#[derive(Debug, Clone, Copy)]
struct PartnerControllerSighting {
    life: SiteLife,
    /// When it first named this life.
    life_seen_since: Instant,
    /// When it was last polled.
    polled_at: Instant,
}

/// What to do about the lives that are running.
#[derive(Debug, Default, PartialEq, Eq)]
struct RebuiltPartnerAdoptionDecision {
    new_rivals: BTreeSet<SiteLife>,
    /// The lives that wait for an operator.
    unconfirmed: BTreeSet<SiteLife>,
    adopt: Option<SiteLife>,
}

impl PartnerSiteLink {
    /// A sentence for each running life of the partner that waits for an operator.
    pub fn unconfirmed_lives(&self) -> Vec<String> {
        self.link()
            .map(PartnerLinkShared::unconfirmed_lives)
            .unwrap_or_default()
    }

    /// Prepares the command with which an operator accepts a life. `None` if that life is not running.
    pub async fn prepare_adoption(
        &self,
        life: SiteLife,
    ) -> Result<Option<PartnerSiteCommand>, PartnerRequestError> {
        self.read_index().await?;
        let link = self.link()?;
        let Some((partner, contact)) = link.partner().zip(link.contact_of(life)) else {
            return Ok(None);
        };
        if partner.met.contains(&life) {
            return Ok(Some(PartnerSiteCommand::TakeBack(life)));
        }
        link.meet_command(&partner, life, &contact).await.map(Some)
    }
}

impl PartnerLinkShared {
    /// Pairs the sites, and follows the partner's life and level. For the leader. Cancellation-safe.
    pub(super) async fn follow_lives(&self) {
        loop {
            if let Err(failure) = self.take_next_step().await {
                self.contacts.report_problem("pairing", failure);
            }
            sleep(PARTNER_SPLIT_BRAIN_CHECK_INTERVAL).await;
        }
    }

    /// Records rivals, and refuses revoked certificates. Every controller does so, because a copy may reach only one.
    /// Cancellation-safe.
    pub(super) async fn watch_rivals(&self) {
        loop {
            sleep(PARTNER_SPLIT_BRAIN_CHECK_INTERVAL).await;
            self.refuse_revoked_controllers();
            for life in self.evaluate_lives().new_rivals {
                self.contacts.history().unrecorded_rivals.insert(life);
                log::warn!(life:%; "a second cluster runs as the other site, and is ignored; see: izar sites");
            }
            let unrecorded = self.contacts.history().unrecorded_rivals.first().copied();
            if let Some(life) = unrecorded
                && propose(&self.raft, PartnerSiteCommand::NoteRival(life))
                    .await
                    .is_ok()
            {
                self.contacts.history().unrecorded_rivals.remove(&life);
            }
        }
    }

    /// See [`PartnerSiteLink::unconfirmed_lives`].
    pub(super) fn unconfirmed_lives(&self) -> Vec<String> {
        let site = &self.settings.site;
        let met = self.partner().map_or_else(Vec::new, |partner| partner.met);
        let describe = |life| {
            let address = self.contact_of(life)?.connection.remote_addr();
            let cause = if met.contains(&life) {
                format!("a later life has replaced a cluster that still runs as site {site}")
            } else if self
                .running_controllers()
                .iter()
                .any(|other| other.life != life)
            {
                format!("two clusters are running as site {site}")
            } else {
                format!("a second cluster appeared while site {site} had a leader")
            };
            Some(format!(
                "{cause}, so nothing is replicated with life {life} at {address}. If it is a copy, stop it; \
                 drills need izar restore --drill. If it is the real site, run: izar sites adopt {life}"
            ))
        };
        let lives = self.evaluate_lives().unconfirmed;
        lives.into_iter().filter_map(describe).collect()
    }

    /// Describes the problem if the partner keeps working with another life of this site.
    pub(super) fn own_life_problem(&self) -> Option<String> {
        let contact = self.contacts.best()?;
        let own_life = self.partner()?.own_life?;
        let is_rejected = contact.status.lives?.to != own_life
            && contact.life_seen_since.elapsed() > 2 * REBUILT_PARTNER_ADOPTION_DELAY;
        is_rejected.then(|| {
            format!(
                "site {} works with another life of this site. If this cluster is a copy, stop it. \
                 If it is the real site, run there: izar sites adopt {own_life}",
                self.settings.site
            )
        })
    }

    async fn take_next_step(&self) -> Result<(), PartnerRequestError> {
        let site = &self.settings.site;
        if self.is_partner_retired() {
            return Ok(());
        }
        let is_paired = |partner: &PartnerSite| partner.site == *site && partner.own_life.is_some();
        let Some(partner) = self.partner().filter(is_paired) else {
            let pair = PartnerSiteCommand::Pair {
                partner: site.clone(),
                life: SiteLife(rand::random_range(1..=u64::MAX)),
            };
            return propose(&self.raft, pair).await;
        };
        if let Some(life) = self.evaluate_lives().adopt
            && let Some(contact) = self.contact_of(life)
        {
            let meet = self.meet_command(&partner, life, &contact).await?;
            return propose(&self.raft, meet).await;
        }
        let accepted = partner.met.last().and_then(|life| self.contact_of(*life));
        match accepted.map(|contact| contact.status.level) {
            // A partner with old data is about to rise.
            Some(level) if level != partner.level && level >= OLDEST_SERVED_LEVEL => {
                propose(&self.raft, PartnerSiteCommand::Level(level)).await
            }
            _ => Ok(()),
        }
    }

    async fn meet_command(
        &self,
        partner: &PartnerSite,
        life: SiteLife,
        contact: &PartnerConnection,
    ) -> Result<PartnerSiteCommand, PartnerRequestError> {
        if partner.met.is_empty() {
            return self.join_command(life, contact).await;
        }
        Ok(PartnerSiteCommand::Meet {
            was: partner.met.last().copied(),
            life,
            first_met: contact.status.first_met,
        })
    }

    /// A controller that is new, or was restored, has not been told of them by the partner, which may be down.
    fn refuse_revoked_controllers(&self) {
        let revoked: Vec<_> = self.raft.state().read(|state| {
            let list = state.revocations_of(&self.settings.site);
            list.into_iter()
                .flat_map(|list| list.iter())
                .filter(|revocation| revocation.role == NodeRole::Controller)
                .collect()
        });
        self.endpoint.revoke(revoked);
    }

    fn evaluate_lives(&self) -> RebuiltPartnerAdoptionDecision {
        let mut rivals = self.contacts.history().unrecorded_rivals.clone();
        let met = self.raft.state().read(|state| {
            rivals.extend(state.rival_lives());
            state.partner().map(|partner| partner.met.clone())
        });
        decide(
            &met.unwrap_or_default(),
            &rivals,
            &self.running_controllers(),
        )
    }

    fn running_controllers(&self) -> Vec<PartnerControllerSighting> {
        let to_running = |contact: &PartnerConnection| {
            Some(PartnerControllerSighting {
                life: contact.running_life()?,
                life_seen_since: contact.life_seen_since,
                polled_at: contact.polled_at,
            })
        };
        let connections = self.contacts.connections.borrow();
        connections.values().filter_map(to_running).collect()
    }

    /// The controller of a running life that reports the highest level.
    fn contact_of(&self, life: SiteLife) -> Option<PartnerConnection> {
        let connections = self.contacts.connections.borrow();
        connections
            .values()
            .filter(|contact| contact.running_life() == Some(life))
            .max_by_key(|contact| contact.status.level)
            .cloned()
    }

    fn partner(&self) -> Option<PartnerSite> {
        self.raft.state().read(|state| state.partner().cloned())
    }
}

/// `met` ends with the accepted life.
fn decide(
    met: &[SiteLife],
    rivals: &BTreeSet<SiteLife>,
    running: &[PartnerControllerSighting],
) -> RebuiltPartnerAdoptionDecision {
    let (accepted, others): (Vec<&PartnerControllerSighting>, Vec<_>) = running
        .iter()
        .partition(|controller| met.last() == Some(&controller.life));
    let mut decision = RebuiltPartnerAdoptionDecision::default();
    let mut candidates = Vec::new();
    for other in others {
        if met.contains(&other.life) || rivals.contains(&other.life) {
            decision.unconfirmed.insert(other.life);
        } else if accepted
            .iter()
            .any(|old| old.polled_at > other.life_seen_since)
        {
            // An earlier response proves nothing: the connection to a dead controller lingers.
            decision.new_rivals.insert(other.life);
        } else {
            candidates.push(other);
        }
    }

    let lives: BTreeSet<_> = candidates
        .iter()
        .map(|controller| controller.life)
        .collect();
    let has_waited = met.is_empty()
        || candidates.iter().any(|controller| {
            controller.polled_at >= controller.life_seen_since + REBUILT_PARTNER_ADOPTION_DELAY
        });
    if lives.len() > 1 {
        decision.unconfirmed.extend(lives);
    } else if accepted.is_empty() && has_waited {
        decision.adopt = lives.first().copied();
    }
    decision
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Life 1 was displaced, 2 is accepted, and 3 is a rival. Each sighting is a life and two times in seconds.
    fn judged(running: &[(u64, u64, u64)]) -> RebuiltPartnerAdoptionDecision {
        let start = Instant::now();
        let sighting =
            |&(life_number, since_s, asked_s): &(u64, u64, u64)| PartnerControllerSighting {
                life: SiteLife(life_number),
                life_seen_since: start + Duration::from_secs(since_s),
                polled_at: start + Duration::from_secs(asked_s),
            };
        let running: Vec<_> = running.iter().map(sighting).collect();
        decide(&[SiteLife(1), SiteLife(2)], &[SiteLife(3)].into(), &running)
    }

    #[test]
    fn a_life_is_a_rival_only_if_the_accepted_one_answers_after_it_appeared() {
        assert_eq!(
            judged(&[(2, 0, 9), (4, 10, 20)]),
            RebuiltPartnerAdoptionDecision::default()
        );
        let decision = judged(&[(2, 0, 11), (4, 10, 20)]);
        assert_eq!(decision.new_rivals, [SiteLife(4)].into());
        assert_eq!(decision.adopt, None);
    }

    #[test]
    fn a_recovered_site_is_adopted_after_the_grace_even_while_a_rival_runs() {
        assert_eq!(judged(&[(4, 0, 4)]).adopt, None);
        assert_eq!(judged(&[(3, 0, 5), (4, 0, 5)]).adopt, Some(SiteLife(4)));
    }

    #[test]
    fn rivals_displaced_lives_and_two_new_ones_wait_for_an_operator() {
        for running in [&[(1, 0, 99)][..], &[(3, 0, 99)], &[(4, 0, 99), (5, 0, 99)]] {
            let decision = judged(running);
            assert_eq!(decision.unconfirmed.len(), running.len());
            assert_eq!(decision.adopt, None);
        }
    }
}
