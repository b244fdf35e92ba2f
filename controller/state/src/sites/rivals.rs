//! Lives of the partner that only an operator may accept: rivals, which appeared while the accepted life had
//! a leader, and those that a later life displaced.
//!
//! A displaced life never learns that it was. When it is taken back, it gets all rows again, but continues
//! its own feeds and its audit trail after what this site acknowledged before.

use izar_common::wire::level;

use crate::State;
use crate::base::journal::Step;
use crate::base::names::Life;
use crate::base::rejection::Refusal;
use crate::partner::Partner;

/// The most rivals that are remembered: a forgotten `--drill` every day for years.
const RIVALS: usize = 1024;

impl Partner {
    /// Whether the accepted life had been displaced.
    pub(super) fn is_taken_back(&self) -> bool {
        let split = self.met.split_last();
        split.is_some_and(|(accepted, earlier)| earlier.contains(accepted))
    }
}

impl State {
    /// The partner's lives that appeared while the accepted one had a leader.
    pub fn rivals(&self) -> &[Life] {
        let others = self.cluster.other_lives();
        others.map_or(&[], |others| &others.rivals)
    }

    pub(super) fn note_rival(&mut self, step: &mut Step, life: Life) -> Result<(), Refusal> {
        if self.partner_mut()?.met.contains(&life) || self.rivals().contains(&life) {
            return Ok(());
        }
        self.cluster.change_other_lives(step, |others| {
            if others.rivals.len() == RIVALS {
                others.rivals.remove(0);
            }
            others.rivals.push(life);
        });
        Ok(())
    }

    /// Remembers how much of the accepted life's feeds and audit trail is here, before another life replaces it.
    pub(super) fn note_displaced(&mut self, step: &mut Step) {
        if self.level() >= level::THIRD
            && let Some(partner) = self.partner()
            && let Some(&life) = partner.met.last()
        {
            let received = partner.trail_received;
            let positions = partner.feeds.map(|feed| feed.received).to_vec();
            let lives = partner
                .lives()
                .filter(|_| positions.iter().any(|at| *at > 0));
            self.cluster.change_other_lives(step, |others| {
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

    pub(super) fn take_back(&mut self, step: &mut Step, life: Life) -> Result<(), Refusal> {
        let partner = self.partner_mut()?;
        if !partner.met.contains(&life) || partner.own_life.is_none() {
            return Err(Refusal::OtherLife);
        }
        if partner.met.last() == Some(&life) {
            return Ok(());
        }
        self.accept_life(step, life)?;

        let others = self.cluster.other_lives();
        let received = others.and_then(|others| others.displaced.get(&life).copied());
        let positions = others
            .and_then(|others| others.merged.as_ref())
            .and_then(|all| all.iter().rfind(|(lives, _)| Some(*lives) == self.lives()))
            .map(|(_, positions)| positions.clone());
        let partner = self.partner_mut()?;
        partner.trail_received = received.unwrap_or(0);
        // Otherwise a late shipment would set them, and the current one would seem to leave a gap.
        for (progress, position) in partner.feeds.iter_mut().zip(positions.unwrap_or_default()) {
            progress.received = position;
        }
        // Its idle feeds send nothing, unless this site is new to it.
        for progress in &mut partner.feeds {
            progress.has_reached_head = !partner.is_catching_up;
        }
        Ok(())
    }
}
