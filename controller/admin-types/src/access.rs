//! Administrators, the separation of their duties, and revoked certificates.

use std::collections::BTreeSet;

use izar_common::id::{ApiKeyId, SiteId};
use izar_common::tls::Revocation;
pub use izar_state::access::keys::AdminRole;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An identified caller.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdminIdentity {
    /// As in audit records.
    pub name: String,
    pub roles: BTreeSet<AdminRole>,
}

/// `GET /v1/separation`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DutySeparationStatus {
    pub enabled: bool,
    /// Active keys that have both a role and access to their project's data.
    pub mixed_keys: Vec<ApiKeyId>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Revoke {
    /// The node's newest certificate, in PEM. All older ones are revoked.
    pub newest: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CertificateRevocationResult {
    #[serde(flatten)]
    pub revocation: Revocation,
    /// The other site, if it may still accept these certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_at: Option<SiteId>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RevokedCertificates {
    pub revocations: Vec<Revocation>,
}
