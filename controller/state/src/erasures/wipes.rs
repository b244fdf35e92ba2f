//! Wipes: erasures of all of a project's conversations, or of all that a project or a tenant has, from feature
//! level 3 on.
//!
//! No clock decides what a wipe covers. A site that applies a wipe erases all that it holds at that entry, and nothing
//! that it stores later. So whatever a site shows is newer than every wipe that it knows. A copy of data travels with
//! the list of those wipes, and a site refuses a copy whose list lacks one of its own (`copies`).
//!
//! The record of a wipe is an [`ErasureRecord`] with a reserved id, so feeds, digests and the lists next to backups
//! treat it like any other. Each life of a site has its own id. Its `at_ms` serves as a version: it grows with
//! each wipe, and is never compared with the time of any stored data.

use izar_common::id::{ProjectId, TenantId};
use izar_tables::EncodedTableKey;

use super::{ErasureRecord, ErasureTarget};
use crate::ReplicatedState;

/// What a wipe erases. The value is the upper half of the wipe's id, which no timestamp reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum WipeScope {
    /// A project's conversations, background requests and audited texts.
    Conversations = 0xffff_ffff_ffff_0001,
    /// Conversations and items, in all of a tenant's projects. The record has the tenant's name as its project.
    Tenant = 0xffff_ffff_ffff_0002,
    /// Conversations and items, in one project.
    Project = 0xffff_ffff_ffff_0003,
}

impl ErasureRecord {
    pub(crate) fn is_wipe(&self) -> bool {
        self.wipe_scope().is_some()
    }

    pub(crate) fn wipes_items(&self) -> bool {
        matches!(
            self.wipe_scope(),
            Some(WipeScope::Tenant | WipeScope::Project)
        )
    }

    pub(crate) fn wipe_scope(&self) -> Option<WipeScope> {
        match self.target() {
            ErasureTarget::Wipe(scope) => Some(scope),
            _ => None,
        }
    }

    /// Whether this erasure of a whole project or tenant applies to a project's conversations.
    pub(crate) fn applies_to(&self, tenant: &TenantId, project: &ProjectId) -> bool {
        self.tenant == *tenant
            && (self.project == *project || self.wipe_scope() == Some(WipeScope::Tenant))
    }
}

impl ReplicatedState {
    /// The wipes of a project and of its tenant that this site has applied.
    pub fn applied_wipes(&self, tenant: &TenantId, project: &ProjectId) -> Vec<ErasureRecord> {
        let recorded = |name: &str, scope: WipeScope| {
            let ids = EncodedTableKey::row::<ErasureRecord>()
                .name(name)
                .number(scope as u64);
            self.bulk.rows::<ErasureRecord>(ids.prefix_range())
        };
        recorded(tenant.as_str(), WipeScope::Tenant)
            .chain(recorded(project.as_str(), WipeScope::Conversations))
            .chain(recorded(project.as_str(), WipeScope::Project))
            .filter(|wipe| wipe.tenant == *tenant)
            .collect()
    }
}
