//! Checks the caller's API key again when its command is applied.
//!
//! The controller that received the call may not have known of a revocation, or the key may have been revoked during
//! the call. Roles are not checked again, because a key's roles never change. Neither are removals, because a removed
//! project has no active key.

use std::net::IpAddr;

use izar_common::id::ApiKeyId;
use serde::{Deserialize, Serialize};

use super::policy::ApiOperationScope;
use crate::ReplicatedState;
use crate::base::rejection::CommandRejection;

/// The caller that requests a change, and the scope that it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerAndRequiredScope {
    /// `None` for an administrator with an OIDC token.
    pub key: Option<ApiKeyId>,
    /// The scope that the change needs, if any.
    pub operation: Option<ApiOperationScope>,
    pub address: IpAddr,
}

impl ReplicatedState {
    /// Checks that the key is active, and that its scopes and those of its project allow the change.
    pub fn check_authority(
        &self,
        authority: &CallerAndRequiredScope,
        now_ms: u64,
    ) -> Result<(), CommandRejection> {
        let Some(id) = &authority.key else {
            return Ok(());
        };
        self.check_key_active(id)?;
        let unknown = || CommandRejection::UnknownKey(id.clone());
        let key = self.config.keys.get(id).ok_or_else(unknown)?;
        let project = self.config.project_of(key).ok_or_else(unknown)?;

        for policy in [&key.policy, &project.policy] {
            if policy.has_expired(now_ms) {
                return Err(CommandRejection::KeyExpired(id.clone()));
            }
            let has_operation = authority
                .operation
                .is_none_or(|operation| policy.allows(operation));
            if !has_operation || !policy.allows_address(authority.address) {
                return Err(CommandRejection::OutOfScope(id.clone()));
            }
        }
        Ok(())
    }
}
