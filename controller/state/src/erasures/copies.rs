//! Decides whether a copy of data, in a shipment or a tenant's backup, is older than a wipe.
//!
//! A copy comes with the wipes that its source had applied. If one of this site's is not among them, the
//! source stored the data before applying that wipe, which therefore covers it.

use std::collections::BTreeMap;

use izar_common::id::{ProjectId, TenantId};

use super::ErasureRecord;
use crate::ReplicatedState;
use crate::base::names::ErasureId;

/// Whom some data belongs to, which decides which wipes apply to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DataOwner {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub is_conversation_data: bool,
}

/// The wipes that the source of a copy had applied, with their versions.
#[derive(Debug, Default)]
pub(crate) struct WipesAppliedByCopySource(BTreeMap<ErasureId, u64>);

impl WipesAppliedByCopySource {
    pub(crate) fn new<'a>(wipes: impl IntoIterator<Item = &'a ErasureRecord>) -> Self {
        let versions = wipes
            .into_iter()
            .map(|wipe| (wipe.erasure_id(), wipe.at_ms));
        Self(versions.collect())
    }

    fn has_applied(&self, wipe: &ErasureRecord) -> bool {
        let version = self.0.get(&wipe.erasure_id());
        version.is_some_and(|version| *version >= wipe.at_ms)
    }
}

impl ReplicatedState {
    /// Whether a wipe covers a copy.
    pub(crate) fn is_copy_wiped(
        &self,
        owner: &DataOwner,
        source_wipes: &WipesAppliedByCopySource,
    ) -> bool {
        self.wipes_covering(owner)
            .any(|wipe| !source_wipes.has_applied(&wipe))
    }

    pub(crate) fn wipes_covering(&self, owner: &DataOwner) -> impl Iterator<Item = ErasureRecord> {
        let wipes = self
            .applied_wipes(&owner.tenant, &owner.project)
            .into_iter();
        wipes.filter(|wipe| owner.is_conversation_data || wipe.wipes_items())
    }
}
