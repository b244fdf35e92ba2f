//! Revoked certificates of nodes: every member and every agent refuses them. They were replaced
//! because their private key may be known to somebody else.

use izar_common::tls::Revocation;
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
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
        let revoked = &mut self.config.revoked;
        if revoked.get(revocation.role, &revocation.node).is_none() {
            let what = "nodes with revoked certificates";
            check_capacity(revoked.len(), MAX_REVOKED_NODES, what)?;
        }
        let now_s = (journal.proposed_at.ms() / 1000) as i64;
        if revoked.add(revocation.clone(), now_s) {
            journal.save(&RevokedCertificatesRow(revoked.iter().collect()));
            let revocation = revocation.clone();
            self.audit(journal, AuditEvent::CertificatesRevoked { revocation });
        }
        Ok(())
    }
}
