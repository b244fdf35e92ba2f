//! Checks a caller's key in the entry that makes its change.
//!
//! The controller that took the call may not have known of a revocation, or the call may have outlasted
//! one. Roles are not checked again, because those of a key never change. Nor are removals, because a
//! removed project has no active key.

use std::net::IpAddr;

use izar_common::id::KeyId;
use serde::{Deserialize, Serialize};

use super::policy::Operation;
use crate::State;
use crate::base::rejection::Rejection;

/// Who asks for a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// `None` for an administrator with an OIDC token.
    pub key: Option<KeyId>,
    /// The scope that the change needs, if any.
    pub operation: Option<Operation>,
    pub address: IpAddr,
}

impl State {
    /// Checks that the key is active, and that its scopes and those of its project allow the change.
    pub fn check_authority(&self, authority: &Authority, now_ms: u64) -> Result<(), Rejection> {
        let Some(id) = &authority.key else {
            return Ok(());
        };
        self.check_active(id)?;
        let unknown = || Rejection::UnknownKey(id.clone());
        let key = self.config.keys.get(id).ok_or_else(unknown)?;
        let project = self.config.project_of(key).ok_or_else(unknown)?;

        for policy in [&key.policy, &project.policy] {
            if policy.has_expired(now_ms) {
                return Err(Rejection::KeyExpired(id.clone()));
            }
            let has_operation = authority.operation.is_none_or(|one| policy.allows(one));
            if !has_operation || !policy.allows_address(authority.address) {
                return Err(Rejection::OutOfScope(id.clone()));
            }
        }
        Ok(())
    }
}
