//! Split-brain protection: lives of the partner that only an operator may accept. These are *rivals*, which appeared
//! while the accepted life had a leader, and lives that a later one displaced.
//!
//! A displaced life never learns that it was displaced. When it is accepted again, it gets all rows again, but
//! continues its own feeds and its audit trail after what this site acknowledged before.

use izar_common::wire::level;

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::SiteLife;
use crate::base::rejection::CrossSiteRejection;
use crate::partner::PartnerSite;

/// The most rivals that are remembered: a forgotten `--drill` every day for years.
const MAX_REMEMBERED_RIVAL_SITE_LIVES: usize = 1024;

impl PartnerSite {
    /// Whether the accepted life had been displaced.
    pub(super) fn is_reaccepted(&self) -> bool {
        let split = self.met.split_last();
        split.is_some_and(|(accepted, earlier)| earlier.contains(accepted))
    }
}

impl ReplicatedState {
    /// The partner's lives that appeared while the accepted one had a leader.
    pub fn rival_lives(&self) -> &[SiteLife] {
        let others = self.cluster.other_lives();
        others.map_or(&[], |others| &others.rivals)
    }

    pub(super) fn record_rival_life(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
    ) -> Result<(), CrossSiteRejection> {
        if self.partner_mut()?.met.contains(&life) || self.rival_lives().contains(&life) {
            return Ok(());
        }
        self.cluster.update_other_lives(journal, |others| {
            if others.rivals.len() == MAX_REMEMBERED_RIVAL_SITE_LIVES {
                others.rivals.remove(0);
            }
            others.rivals.push(life);
        });
        Ok(())
    }

    /// Remembers how much of the accepted life's feeds and audit trail is here, before another life replaces it.
    pub(super) fn record_displaced_life(&mut self, journal: &mut ApplyJournal) {
        if self.level() >= level::FEATURE_LEVEL_3
            && let Some(partner) = self.partner()
            && let Some(&life) = partner.met.last()
        {
            let received = partner.trail_received;
            let positions = partner.feeds.map(|feed| feed.received).to_vec();
            let lives = partner
                .lives()
                .filter(|_| positions.iter().any(|at| *at > 0));
            self.cluster.update_other_lives(journal, |others| {
                others.displaced.insert(life, received);
                if let Some(lives) = lives {
                    others
                        .merged
                        .get_or_insert_default()
                        .push((lives, positions));
                }
            });
        }
    }

    pub(super) fn reaccept_life(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
    ) -> Result<(), CrossSiteRejection> {
        let partner = self.partner_mut()?;
        if !partner.met.contains(&life) || partner.own_life.is_none() {
            return Err(CrossSiteRejection::OtherLife);
        }
        if partner.met.last() == Some(&life) {
            return Ok(());
        }
        self.accept_life(journal, life)?;

        let others = self.cluster.other_lives();
        let received = others.and_then(|others| others.displaced.get(&life).copied());
        let positions = others
            .and_then(|others| others.merged.as_ref())
            .and_then(|all| all.iter().rfind(|(lives, _)| Some(*lives) == self.lives()))
            .map(|(_, positions)| positions.clone());
        let partner = self.partner_mut()?;
        partner.trail_received = partner.trail_received.max(received.unwrap_or(0));
        // Restore the merged positions. Otherwise a late shipment would set them, and the current one would seem to
        // leave a gap.
        for (progress, position) in partner.feeds.iter_mut().zip(positions.unwrap_or_default()) {
            progress.received = position;
        }
        // The partner's idle feeds send nothing, unless this site is new to it.
        for progress in &mut partner.feeds {
            progress.has_reached_head = !partner.is_catching_up;
        }
        Ok(())
    }
}
