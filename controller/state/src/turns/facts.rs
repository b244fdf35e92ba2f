//! For whom a request was made, and which way it took.
//!
//! The record of a turn is a frozen format, so it has these facts among its sampling parameters, and in a
//! reserved revision. They are decoded only here. Hide no more there: another fact needs a tagged successor.

use izar_common::id::{DeploymentId, Hash};
use serde::{Deserialize, Serialize};

use super::Opening;
use super::user::{self, UserDigest};

/// The revision in the record of a turn that no deployment answers: a hosted model does, or no model.
pub const NO_REVISION: Hash = Hash([0; 32]);

/// The facts of a turn, or of a refusal that opened none. The record of such a refusal has them as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestFacts {
    #[serde(skip_serializing_if = "Option::is_none", with = "user::as_text")]
    pub user: Option<UserDigest>,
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

impl RequestFacts {
    /// Decodes all but the provider from `Details::parameters`.
    pub fn among(parameters: &str) -> Self {
        let value = |name: &str| {
            parameters
                .split(' ')
                .find_map(|pair| pair.strip_prefix(name))
        };
        Self {
            user: value(user::PARAMETER).and_then(UserDigest::parse),
            route: value("via=").map(str::to_owned),
            provider: None,
            sent_to: value("sent_to=").map(str::to_owned),
            guard: value("guard=").map(|name| name.trim_end_matches("+answers").to_owned()),
        }
    }
}

impl Opening {
    pub fn facts(&self) -> RequestFacts {
        RequestFacts {
            provider: self.provider().map(str::to_owned),
            ..RequestFacts::among(&self.details.parameters)
        }
    }

    /// The provider of its model, if that is a hosted one.
    pub fn provider(&self) -> Option<&str> {
        provider_of(&self.deployment).filter(|_| self.revision == NO_REVISION)
    }
}

/// The provider in the name of a hosted model, `provider/model`.
pub fn provider_of(hosted: &DeploymentId) -> Option<&str> {
    Some(hosted.as_str().split_once('/')?.0)
}
