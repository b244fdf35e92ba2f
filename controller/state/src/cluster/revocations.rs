//! Revoked certificates of nodes: every member and every agent refuses them. They were replaced
//! because their private key may be known to somebody else.

use izar_common::tls::Revocation;
use izar_common::wire::{WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// Nodes with a revocation. Revocations are never deleted; a site has a few hundred nodes, and never uses this many
/// names.
const MAX_REVOKED_NODES: usize = 4_096;

/// All revocations, as one row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RevokedCertificatesRow(Vec<Revocation>);

impl WireMessage for RevokedCertificatesRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 15;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RevokedCertificatesRow {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if !state.config.revoked.is_empty() {
            visit(&Self(state.config.revoked.iter().collect()));
        }
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        for revocation in self.0 {
            state.config.revoked.add(revocation, i64::MAX);
        }
        Ok(())
    }
}

impl ReplicatedState {
    pub(crate) fn revoke_certificates(
        &mut self,
        journal: &mut ApplyJournal,
        revocation: &Revocation,
    ) -> Result<(), CommandRejection> {
        let revoked = &self.config.revoked;
        if revoked.get(revocation.role, &revocation.node).is_none() {
            let what = "nodes with revoked certificates";
            check_capacity(revoked.len(), MAX_REVOKED_NODES, what)?;
        }
        let now_s = (journal.proposed_at.ms() / 1000) as i64;
        self.add_revocations(journal, std::slice::from_ref(revocation), now_s);
        Ok(())
    }

    /// Stores and records those that are new. Their times are limited to `now_s`.
    pub(crate) fn add_revocations(
        &mut self,
        journal: &mut ApplyJournal,
        revocations: &[Revocation],
        now_s: i64,
    ) {
        let revoked = &mut self.config.revoked;
        let mut added = revocations.to_vec();
        added.retain(|revocation| revoked.add(revocation.clone(), now_s));
        if added.is_empty() {
            return;
        }
        journal.save(&RevokedCertificatesRow(revoked.iter().collect()));
        self.share_revocations(journal);
        for revocation in added {
            self.audit(journal, AuditEvent::CertificatesRevoked { revocation });
        }
    }

    /// Sends the list to the other site, which keeps it for the day on which this one is rebuilt.
    pub(super) fn share_revocations(&self, journal: &mut ApplyJournal) {
        if self.level() >= level::FEATURE_LEVEL_5 && !self.config.revoked.is_empty() {
            journal.queue_for_partner(CrossSiteRowId::Revocations(self.site().clone()));
        }
    }
}
