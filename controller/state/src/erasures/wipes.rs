//! Wipes: erasures of all of a project's conversations, or of all that a project or a tenant has, from feature
//! level 3 on.
//!
//! No clock decides what a wipe covers. A site that applies one erases all that it holds at that entry, and
//! nothing that it stores later. So whatever a site shows is newer than every wipe that it knows. Copies of
//! data travel with those wipes, and a site refuses a copy that lacks one of its own (`copies`).
//!
//! The record of a wipe is an [`Erasure`] with a reserved id, so feeds, digests and the lists next to backups
//! treat it like any other. Each life of a site has its own id. Its `at_ms` serves as a version: it grows with
//! each wipe, and is never compared with the time of any stored data.

use izar_common::id::{ProjectId, TenantId};

use super::{Erasure, ErasureTarget};
use crate::State;
use crate::bulk::Key;

/// What a wipe erases. The value is the upper half of its id, which no clock reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Extent {
    /// A project's conversations, background requests and audited texts.
    Conversations = 0xffff_ffff_ffff_0001,
    /// These and the items, in all of a tenant's projects. The record has the tenant's name as its project.
    Tenant = 0xffff_ffff_ffff_0002,
    /// The same in one project.
    Project = 0xffff_ffff_ffff_0003,
}

impl Erasure {
    pub(crate) fn is_wipe(&self) -> bool {
        self.extent().is_some()
    }

    pub(crate) fn wipes_items(&self) -> bool {
        matches!(self.extent(), Some(Extent::Tenant | Extent::Project))
    }

    pub(crate) fn extent(&self) -> Option<Extent> {
        match self.target() {
            ErasureTarget::Wipe(extent) => Some(extent),
            _ => None,
        }
    }

    /// Whether this erasure of a whole project or tenant is about a project's conversations.
    pub(crate) fn reaches(&self, tenant: &TenantId, project: &ProjectId) -> bool {
        self.tenant == *tenant
            && (self.project == *project || self.extent() == Some(Extent::Tenant))
    }
}

impl State {
    /// The wipes of a project and of its tenant that this site has applied.
    pub fn wipes(&self, tenant: &TenantId, project: &ProjectId) -> Vec<Erasure> {
        let recorded = |name: &str, extent: Extent| {
            let ids = Key::row::<Erasure>().name(name).number(extent as u64);
            self.bulk.rows::<Erasure>(ids.all())
        };
        recorded(tenant.as_str(), Extent::Tenant)
            .chain(recorded(project.as_str(), Extent::Conversations))
            .chain(recorded(project.as_str(), Extent::Project))
            .filter(|wipe| wipe.tenant == *tenant)
            .collect()
    }
}
