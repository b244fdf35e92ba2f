//! Decides whether a copy of data, in a shipment or a tenant's backup, is older than a wipe.
//!
//! A copy comes with the wipes that its source had applied. If one of this site's is not among them, the
//! source stored the data before applying that wipe, which therefore covers it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ProjectId, TenantId};

use super::wipes::Extent;
use super::{Erasure, Name};
use crate::contexts::Exchange;
use crate::items::Item;
use crate::sites::bugs::Bug;
use crate::sites::feed::Shipment;
use crate::sites::merge::SharedRow;
use crate::{State, Step};

/// Says which wipes apply to some data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    tenant: TenantId,
    project: ProjectId,
    goes_with_conversations: bool,
}

/// The wipes that the source of a copy had applied, with their versions.
#[derive(Debug, Default)]
pub(crate) struct Source(BTreeMap<Name, u64>);

impl From<&Exchange> for Owner {
    fn from(exchange: &Exchange) -> Self {
        Self {
            tenant: exchange.tenant.clone(),
            project: exchange.project.clone(),
            goes_with_conversations: true,
        }
    }
}

impl From<&Item> for Owner {
    fn from(item: &Item) -> Self {
        Self {
            tenant: item.tenant.clone(),
            project: item.project.clone(),
            goes_with_conversations: item.is_attachment(),
        }
    }
}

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

impl Source {
    pub(super) fn new<'a>(wipes: impl IntoIterator<Item = &'a Erasure>) -> Self {
        let versions = wipes.into_iter().map(|wipe| (wipe.name(), wipe.at_ms));
        Self(versions.collect())
    }

    fn has_applied(&self, wipe: &Erasure) -> bool {
        let version = self.0.get(&wipe.name());
        version.is_some_and(|version| *version >= wipe.at_ms)
    }
}

impl State {
    /// Whether a wipe covers a copy.
    pub(crate) fn covers_copy(&self, owner: &Owner, source: &Source) -> bool {
        self.wipes_over(owner)
            .any(|wipe| !source.has_applied(&wipe))
    }

    /// The wipes that must travel with a row. The shipment already has those of the owners in `seen`.
    pub(crate) fn wipes_to_ship(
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
    pub(crate) fn without_wiped<'a>(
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

    fn wipes_over(&self, owner: &Owner) -> impl Iterator<Item = Erasure> {
        let all = self.wipes(&owner.tenant, &owner.project).into_iter();
        all.filter(|wipe| owner.goes_with_conversations || wipe.extent() == Some(Extent::Tenant))
    }
}
