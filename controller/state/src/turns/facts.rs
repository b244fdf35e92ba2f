//! The end user of a request, and how it was routed: its route, provider and guard.
//!
//! The record of a turn is a frozen format, so these facts are encoded in its sampling parameters, and in a reserved
//! revision. They are decoded only here. Do not encode more there: another fact needs an extensible successor.

use izar_common::id::{DeploymentId, Hash};
use serde::{Deserialize, Serialize};

use super::TurnOpening;
use super::user::{self, EndUserDigest};

/// The revision in the record of a turn that no deployment answers: a hosted model does, or no model.
pub const NO_MODEL_REVISION: Hash = Hash([0; 32]);

/// The end user and the routing of a turn, or of a refusal that opened none. The record of such a refusal has them as
/// plain fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestRoutingFacts {
    #[serde(skip_serializing_if = "Option::is_none", with = "user::as_text")]
    pub user: Option<EndUserDigest>,
    /// The route that it named as its model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The provider that it was meant for, even if it was stopped before it left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// That provider's host, if it was allowed to leave.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_to: Option<String>,
    /// The guard service of its project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guard: Option<String>,
}

impl RequestRoutingFacts {
    /// Decodes all but the provider from `TurnRequestAuditDetails::parameters`.
    pub fn from_parameters(parameters: &str) -> Self {
        let value = |name: &str| {
            parameters
                .split(' ')
                .find_map(|pair| pair.strip_prefix(name))
        };
        Self {
            user: value(user::END_USER_DIGEST_PREFIX).and_then(EndUserDigest::parse),
            route: value("via=").map(str::to_owned),
            provider: None,
            sent_to: value("sent_to=").map(str::to_owned),
            guard: value("guard=").map(|name| name.trim_end_matches("+answers").to_owned()),
        }
    }
}

impl TurnOpening {
    pub fn facts(&self) -> RequestRoutingFacts {
        RequestRoutingFacts {
            provider: self.provider().map(str::to_owned),
            ..RequestRoutingFacts::from_parameters(&self.details.parameters)
        }
    }

    /// The provider of its model, if that is a hosted one.
    pub fn provider(&self) -> Option<&str> {
        provider_of(&self.deployment).filter(|_| self.revision == NO_MODEL_REVISION)
    }
}

/// The provider in the name of a hosted model, `provider/model`.
pub fn provider_of(hosted: &DeploymentId) -> Option<&str> {
    Some(hosted.as_str().split_once('/')?.0)
}
