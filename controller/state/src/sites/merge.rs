//! Merges a shipment from the partner. Each kind of row has a rule that is commutative, associative and
//! idempotent. Limits never apply here: they bind only the site that creates something.
//!
//! To share a new kind of row, add it to [`Name`] and [`SharedRow`]; the compiler finds the other places,
//! except for `shared_names`.

use std::ops::Bound;

use izar_common::wire::peer::raw;
use izar_common::wire::{self, level};
use serde::{Deserialize, Serialize};

use super::decisions::Decision;
use super::feed::Shipment;
use crate::State;
use crate::audit::TextKey;
use crate::base::journal::Step;
use crate::base::names::{Day, Loss, Name, Nonce, Rights};
use crate::base::rejection::Refusal;
use crate::base::text::TextId;
use crate::bulk::Key;
use crate::conversations::{Exchange, head_branch_first};
use crate::erasures::Erasure;
use crate::items::Part;
use crate::partner::bugs::Bug;
use crate::turns::usage::Tally;
use crate::turns::usage::archive::Sheet;

/// More than the names and numbers in any row of a fixed size.
const FIXED_BYTES: usize = 320;
/// More than a day of a sheet.
const DAY_BYTES: usize = 50;

/// A row on its way to the partner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SharedRow {
    Decision(Box<Decision>),
    Erasure(Erasure),
    Rights(Rights),
    Loss(Loss),
    Tally(Tally),
    Nonce(Nonce),
    /// With its sealed text, which is empty if the sender cannot read it.
    Exchange(Exchange, #[serde(with = "raw")] Vec<u8>),
    /// Likewise.
    Part(Part, #[serde(with = "raw")] Vec<u8>),
    /// The sender's time, from which the deadlines of the following exchanges count (`dates`).
    Date(Option<u64>),
    Sheet(Sheet),
    /// The last day whose usage may have been dropped.
    DroppedDays(Day),
}

/// What a row has that an erasure must also remove from the log.
pub(crate) enum Erasable<'a> {
    Text(&'a [u8]),
    Key(&'a TextKey),
}

impl SharedRow {
    pub(crate) fn erasable(&self) -> Option<Erasable<'_>> {
        match self {
            Self::Exchange(_, sealed) | Self::Part(_, sealed) => Some(Erasable::Text(sealed)),
            Self::Decision(decision) => decision.text_key().map(Erasable::Key),
            Self::Erasure(_)
            | Self::Rights(_)
            | Self::Loss(_)
            | Self::Tally(_)
            | Self::Nonce(_)
            | Self::Date(_)
            | Self::Sheet(_)
            | Self::DroppedDays(_) => None,
        }
    }

    /// The feature level that a site must have before it merges this row.
    pub fn level(&self) -> u16 {
        match self {
            Self::Decision(decision) => decision.level(),
            Self::Erasure(erasure) => erasure.level(),
            Self::Rights(_)
            | Self::Loss(_)
            | Self::Tally(_)
            | Self::Nonce(_)
            | Self::Exchange(..) => level::FIRST,
            Self::Part(part, _) => part.item.kind.level(),
            Self::Date(_) | Self::Sheet(_) | Self::DroppedDays(_) => level::THIRD,
        }
    }

    /// An upper bound of its size in bytes, including its text.
    pub fn weight(&self) -> usize {
        match self {
            Self::Decision(decision) => wire::to_bytes(&**decision).len(),
            Self::Exchange(exchange, sealed) => {
                FIXED_BYTES + sealed.len().max(exchange.bytes as usize)
            }
            Self::Part(part, _) => 3 * FIXED_BYTES + part.bytes as usize,
            Self::Sheet(sheet) => FIXED_BYTES + sheet.days.len() * DAY_BYTES,
            _ => FIXED_BYTES,
        }
    }
}

impl State {
    /// Every shared row. An exchange follows its parent.
    pub fn shared_names(&self) -> impl Iterator<Item = Name> {
        let exchanges = self.chains(Bound::Unbounded).flat_map(|chain| {
            head_branch_first(&chain)
                .map(Name::from)
                .collect::<Vec<_>>()
        });
        let sheets = self.bulk.rows(Key::row::<Sheet>().all());
        self.names_but_exchanges()
            .chain(exchanges)
            .chain(sheets.map(|sheet: Sheet| Name::Sheet(sheet.name)))
    }

    pub(super) fn names_but_exchanges(&self) -> impl Iterator<Item = Name> {
        self.names_around(self.erasures())
            .chain(self.lasting_parts().map(|part| Name::from(&part)))
    }

    /// The shared rows that are in memory.
    pub(super) fn resident_names(&self) -> impl Iterator<Item = Name> {
        self.names_around(std::iter::empty())
    }

    fn names_around(&self, erasures: impl Iterator<Item = Erasure>) -> impl Iterator<Item = Name> {
        let decisions = self.sites.decisions.keys().cloned().map(Name::Decision);
        decisions
            .chain(erasures.map(|erasure| Name::from(&erasure)))
            .chain(self.grants.all().keys().cloned().map(Name::Rights))
            .chain(self.losses().map(Name::from))
            .chain(self.tallies(Day(0)..=Day(u32::MAX)).map(Name::from))
            .chain(self.nonces.iter().map(Name::Nonce))
            .chain(self.ledger.gaps.dropped_through.map(|_| Name::DroppedDays))
    }

    /// The current value of a shared row, without its text.
    pub fn shared_row(&self, name: &Name) -> Option<SharedRow> {
        Some(match name {
            Name::Decision(subject) => {
                SharedRow::Decision(self.sites.decisions.get(subject)?.clone().into())
            }
            Name::Erasure(name) => SharedRow::Erasure(self.erasure(name)?),
            Name::Rights(grant) => SharedRow::Rights(self.grants.all().get(grant)?.clone()),
            Name::Loss(site, from_ms) => SharedRow::Loss(self.losses.get(site, *from_ms)?.clone()),
            Name::Tally(day, line) => SharedRow::Tally(self.ledger.get(*day, line)?.clone()),
            Name::Sheet(name) => SharedRow::Sheet(self.sheet(name)?),
            // It is sent again when the partner's level rises.
            Name::DroppedDays if self.usable_level() < level::THIRD => return None,
            Name::DroppedDays => SharedRow::DroppedDays(self.dropped_through()?),
            Name::Nonce(nonce) => SharedRow::Nonce(*nonce),
            Name::Part(project, id, index) => {
                let part = self.part(project, *id, *index)?;
                if self.is_hidden(&part.item) {
                    return None;
                }
                SharedRow::Part(Part { at_ms: 0, ..part }, Vec::new())
            }
            Name::Exchange(project, id, turn) | Name::Text(project, id, turn) => {
                let chain = self.visible(self.chain(project, *id))?;
                let exchange = Exchange {
                    // An old turn lives as long as its conversation.
                    expires_ms: chain.last()?.expires_ms,
                    place: 0,
                    ..chain
                        .iter()
                        .rfind(|exchange| exchange.turn == *turn)?
                        .clone()
                };
                SharedRow::Exchange(exchange, Vec::new())
            }
        })
    }

    pub(super) fn merge(&mut self, step: &mut Step, shipment: &Shipment) -> Result<(), Refusal> {
        let partner = self.partner_in(shipment.lives.reversed())?;
        let received = partner.feed(shipment.feed).received;
        let resumes = received == 0 && partner.is_taken_back();
        if shipment.after > received && !resumes {
            return Err(Refusal::Outdated);
        }
        let shipment = self.without_wiped(step, shipment);
        if shipment.through > received {
            self.merge_rows(step, &shipment.rows)?;
        } else {
            // A repeated shipment can have texts that the first one lacked.
            let mut from_ms = None;
            for row in &shipment.rows {
                match row {
                    SharedRow::Date(ms) => {
                        from_ms = *ms;
                        continue;
                    }
                    SharedRow::Exchange(exchange, sealed) => {
                        self.merge_exchange(step, exchange, sealed, from_ms)
                    }
                    SharedRow::Part(part, sealed) => self.merge_part(step, part, sealed),
                    _ => continue,
                };
            }
        }
        self.copy_trail(step, shipment.lives.from, &shipment.trail)?;

        let partner = self.partner_mut()?;
        let progress = &mut partner.feeds[shipment.feed as usize];
        progress.received = received.max(shipment.through);
        progress.has_reached_head |= shipment.reaches_head;
        if partner
            .feeds
            .iter()
            .all(|progress| progress.has_reached_head)
        {
            partner.is_catching_up = false;
        }
        Ok(())
    }

    /// Merges all rows that it can, even if it fails.
    fn merge_rows(&mut self, step: &mut Step, rows: &[SharedRow]) -> Result<(), Refusal> {
        let contradictions = self.contradictions_before(rows);
        let mut incomplete = Vec::new();
        let mut from_ms = None;
        for row in rows {
            match row {
                SharedRow::Date(ms) => from_ms = *ms,
                SharedRow::Decision(decision) => self.merge_decision(step, decision),
                SharedRow::Erasure(erasure) => self.merge_erasure(step, erasure),
                SharedRow::Rights(rights) => self.merge_rights(step, rights),
                SharedRow::Loss(loss) => self.merge_loss(step, loss),
                SharedRow::Tally(tally) => self.merge_tally(step, tally),
                SharedRow::Sheet(sheet) => self.merge_sheet(step, sheet),
                SharedRow::DroppedDays(day) => self.note_dropped_through(step, *day),
                SharedRow::Nonce(nonce) => self.nonces.merge(step, *nonce),
                SharedRow::Part(part, sealed) => {
                    self.merge_part(step, part, sealed);
                }
                SharedRow::Exchange(exchange, sealed) => {
                    if !self.merge_exchange(step, exchange, sealed, from_ms)
                        && !Bug::OrphanDropped.is_planted()
                    {
                        incomplete.push(exchange.context_name());
                    }
                }
            }
        }
        if let Some(known) = contradictions {
            self.settle_contradictions(step, &known);
        }
        incomplete.sort_unstable();
        incomplete.dedup();
        if incomplete.is_empty() {
            Ok(())
        } else {
            Err(Refusal::MissingTurns(incomplete))
        }
    }

    /// Exchanges never change, so merging is a union. Returns false if the parent is missing: the
    /// conversation expired here during a partition, and was continued at the partner.
    fn merge_exchange(
        &mut self,
        step: &mut Step,
        exchange: &Exchange,
        sealed: &[u8],
        from_ms: Option<u64>,
    ) -> bool {
        let (exchange, has_expired) = &self.redate(step, exchange, from_ms);
        let is_erased = self.covers_exchange(exchange) && !Bug::ErasedTurnAccepted.is_planted();

        self.sweep_ahead(step, exchange);
        let chain = self.chain(&exchange.project, exchange.link.context);
        if is_erased || (chain.is_empty() && *has_expired) {
            return true;
        }
        let has = |turn| chain.iter().rev().any(|known| known.turn == turn);
        let is_new = !has(exchange.turn);
        if is_new && !exchange.link.parent.is_none_or(has) {
            return false;
        }

        // A known exchange may lack its text: it came without one, or from a backup.
        if !sealed.is_empty() {
            step.put_text(&exchange.tenant, TextId::exchange(exchange.turn), sealed);
        } else {
            step.expect_text(&exchange.tenant, TextId::exchange(exchange.turn));
        }
        if is_new {
            self.remove_background(step, (exchange.project.clone(), exchange.turn));
            self.graft(step, &chain, exchange.clone());
            self.claim_attachments(&exchange.project, exchange.turn);
        } else {
            self.prolong(step, &chain, exchange.expires_ms);
        }
        true
    }
}
