//! Decides whether a copy of data, in a shipment or a tenant's backup, is older than a wipe.
//!
//! A copy comes with the wipes that its source had applied. If one of this site's is not among them, the
//! source stored the data before applying that wipe, which therefore covers it.

use std::collections::BTreeMap;

use izar_common::id::{ProjectId, TenantId};

use super::Erasure;
use crate::State;
use crate::base::names::ErasureName as Name;

/// Says which wipes apply to some data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub goes_with_conversations: bool,
}

/// The wipes that the source of a copy had applied, with their versions.
#[derive(Debug, Default)]
pub(crate) struct Source(BTreeMap<Name, u64>);

impl Source {
    pub(crate) fn new<'a>(wipes: impl IntoIterator<Item = &'a Erasure>) -> Self {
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

    pub(crate) fn wipes_over(&self, owner: &Owner) -> impl Iterator<Item = Erasure> {
        let all = self.wipes(&owner.tenant, &owner.project).into_iter();
        all.filter(|wipe| owner.goes_with_conversations || wipe.wipes_items())
    }
}
