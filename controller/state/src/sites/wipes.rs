//! Ships wipes along with the data that they concern, and refuses the partner's data that is older than
//! a wipe.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::feed::CrossSiteRowBatch;
use super::merge::SiteSharedRow;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::erasures::WipesAppliedByCopySource;
use crate::erasures::copies::DataOwner;
use crate::partner::bugs::PlantedSiteBug;
use crate::site_date::CLOCK_TOLERANCE_MS;
use crate::turns::TurnOpening;

impl DataOwner {
    fn of_row(row: &SiteSharedRow) -> Option<Self> {
        match row {
            SiteSharedRow::Exchange(exchange, _) => Some(exchange.into()),
            SiteSharedRow::Part(part, _) => Some((&part.item).into()),
            SiteSharedRow::Decision(decision) => decision.text_key().map(|key| Self {
                tenant: key.tenant.clone(),
                project: key.project.clone(),
                is_conversation_data: true,
            }),
            _ => None,
        }
    }
}

impl ReplicatedState {
    /// Whether the partner may have begun a turn before it applied one of this site's wipes.
    pub(super) fn may_precede_wipe(&self, opening: &TurnOpening, now_ms: u64) -> bool {
        // Without the turn's record, only its id says when it began. A wrong guess costs a stream, not data. A wipe
        // whose time is in the future is ignored, because that time says nothing.
        let is_unrecorded = self.turn(&opening.turn).is_none();
        let since_it_began = opening.turn.ms() + 1..now_ms + CLOCK_TOLERANCE_MS;
        let wipes = self.applied_wipes(&opening.tenant, &opening.project);
        self.was_interrupted_by_erasure(&opening.project, opening.turn)
            || wipes.iter().any(|wipe| {
                self.is_unacknowledged(&wipe.into())
                    || (is_unrecorded && since_it_began.contains(&wipe.at_ms))
            })
    }

    /// The wipes that must travel with a row. The shipment already has those of `shipped_owners`.
    pub(super) fn wipes_to_ship(
        &self,
        row: Option<&SiteSharedRow>,
        shipped_owners: &mut BTreeSet<DataOwner>,
    ) -> Vec<SiteSharedRow> {
        match row.and_then(DataOwner::of_row) {
            Some(owner) if shipped_owners.insert(owner.clone()) => self
                .wipes_covering(&owner)
                .map(SiteSharedRow::Erasure)
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Applies the wipes in a shipment, and returns it without the rows that other wipes cover. The partner
    /// erases these rows itself when those wipes reach it.
    pub(super) fn apply_wipes_and_filter<'a>(
        &mut self,
        journal: &mut ApplyJournal,
        shipment: &'a CrossSiteRowBatch,
    ) -> Cow<'a, CrossSiteRowBatch> {
        let wipes = shipment.rows.iter().filter_map(|row| match row {
            SiteSharedRow::Erasure(erasure) if erasure.is_wipe() => Some(erasure),
            _ => None,
        });
        let source_wipes = WipesAppliedByCopySource::new(wipes.clone());
        for wipe in wipes {
            self.merge_wipe(journal, wipe);
        }

        let mut covered: BTreeSet<_> = shipment.rows.iter().filter_map(DataOwner::of_row).collect();
        covered.retain(|owner| self.is_copy_wiped(owner, &source_wipes));
        if covered.is_empty() || PlantedSiteBug::WipedCopyAccepted.is_planted() {
            return Cow::Borrowed(shipment);
        }
        let mut rest = shipment.clone();
        rest.rows
            .retain(|row| DataOwner::of_row(row).is_none_or(|owner| !covered.contains(&owner)));
        Cow::Owned(rest)
    }
}
