//! Revoked certificates of nodes: every member and every agent refuses them. They were replaced
//! because their private key may be known to somebody else.

use izar_common::tls::Revocation;
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Event, State};

/// Nodes with a revocation. Revocations are never deleted; a site has some hundred nodes, and does
/// not use this many names in its whole life.
const REVOCATION_LIMIT: usize = 4_096;

/// All revocations, as one row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Revocations(Vec<Revocation>);

impl Wire for Revocations {
    const TYPE: u16 = rows::FIRST_TYPE + 15;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Revocations {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        if !state.config.revoked.is_empty() {
            visit(&Self(state.config.revoked.iter().collect()));
        }
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        for revocation in self.0 {
            state.config.revoked.add(revocation, i64::MAX);
        }
        Ok(())
    }
}

impl State {
    pub(crate) fn revoke_certificates(
        &mut self,
        step: &mut Step,
        revocation: &Revocation,
    ) -> Result<(), Rejection> {
        let revoked = &mut self.config.revoked;
        if revoked.get(revocation.role, &revocation.node).is_none() {
            let what = "nodes with revoked certificates";
            check_room(revoked.len(), REVOCATION_LIMIT, what)?;
        }
        let now_s = (step.at.ms() / 1000) as i64;
        if revoked.add(revocation.clone(), now_s) {
            step.save(&Revocations(revoked.iter().collect()));
            let revocation = revocation.clone();
            self.audit(step, Event::CertificatesRevoked { revocation });
        }
        Ok(())
    }
}
