//! Ships wipes along with the data that they concern, and refuses the partner's data that is older than
//! a wipe.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::feed::Shipment;
use super::merge::SharedRow;
use crate::State;
use crate::ageing::TOLERANCE_MS;
use crate::base::journal::Step;
use crate::erasures::Source;
use crate::erasures::copies::Owner;
use crate::partner::bugs::Bug;
use crate::turns::Opening;

impl Owner {
    fn of(row: &SharedRow) -> Option<Self> {
        match row {
            SharedRow::Exchange(exchange, _) => Some(exchange.into()),
            SharedRow::Part(part, _) => Some((&part.item).into()),
            SharedRow::Decision(decision) => decision.text_key().map(|key| Self {
                tenant: key.tenant.clone(),
                project: key.project.clone(),
                goes_with_conversations: true,
            }),
            _ => None,
        }
    }
}

impl State {
    /// Whether the partner may have begun a turn before it applied one of this site's wipes.
    pub(super) fn may_precede_wipe(&self, opening: &Opening, now_ms: u64) -> bool {
        // Without its record, only its id says when it began. A wrong guess costs a stream, not data.
        // The time of a wipe in the future says nothing.
        let is_unrecorded = self.turn(&opening.turn).is_none();
        let since_it_began = opening.turn.ms() + 1..now_ms + TOLERANCE_MS;
        let wipes = self.wipes(&opening.tenant, &opening.project);
        self.is_interrupted(&opening.project, opening.turn)
            || wipes.iter().any(|wipe| {
                self.is_unacknowledged(&wipe.into())
                    || (is_unrecorded && since_it_began.contains(&wipe.at_ms))
            })
    }

    /// The wipes that must travel with a row. The shipment already has those of the owners in `seen`.
    pub(super) fn wipes_to_ship(
        &self,
        row: Option<&SharedRow>,
        seen: &mut BTreeSet<Owner>,
    ) -> Vec<SharedRow> {
        match row.and_then(Owner::of) {
            Some(owner) if seen.insert(owner.clone()) => {
                self.wipes_over(&owner).map(SharedRow::Erasure).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Applies the wipes in a shipment, and returns it without the rows that other wipes cover. The partner
    /// erases these rows itself when those wipes reach it.
    pub(super) fn without_wiped<'a>(
        &mut self,
        step: &mut Step,
        shipment: &'a Shipment,
    ) -> Cow<'a, Shipment> {
        let wipes = shipment.rows.iter().filter_map(|row| match row {
            SharedRow::Erasure(erasure) if erasure.is_wipe() => Some(erasure),
            _ => None,
        });
        let source = Source::new(wipes.clone());
        for wipe in wipes {
            self.merge_wipe(step, wipe);
        }

        let mut covered: BTreeSet<_> = shipment.rows.iter().filter_map(Owner::of).collect();
        covered.retain(|owner| self.covers_copy(owner, &source));
        if covered.is_empty() || Bug::WipedCopyAccepted.is_planted() {
            return Cow::Borrowed(shipment);
        }
        let mut rest = shipment.clone();
        rest.rows
            .retain(|row| Owner::of(row).is_none_or(|owner| !covered.contains(&owner)));
        Cow::Owned(rest)
    }
}
