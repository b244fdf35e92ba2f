//! What a key or a project may do (its scopes) and how much of it (its quotas).
//!
//! A request must satisfy the policies of both its key and its project. Gateways and `authority` check
//! scopes; `quota` enforces quotas.

use std::net::IpAddr;

use ipnet::IpNet;
use izar_common::id::DeploymentId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Scopes and quotas. `None` means no restriction, so the default allows everything.
// The access policy of a key or a project. Errors about users' input quote the name of this type.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    pub operations: Option<Vec<ApiOperationScope>>,
    /// Deployments, aliases or routes. An alias or a route allows whichever deployments it points to.
    pub models: Option<Vec<DeploymentId>>,
    /// Where connections may come from.
    #[schemars(with = "Option<Vec<String>>")]
    pub networks: Option<Vec<IpNet>>,
    /// When access ends, in Unix milliseconds.
    pub expires_ms: Option<u64>,
    pub calls_per_day: Option<u64>,
    /// Tokens of prompts and answers together.
    pub tokens_per_day: Option<u64>,
    pub requests_per_second: Option<u64>,
    /// Requests that may arrive at once after a pause. `None`: those of one second.
    pub burst: Option<u64>,
    /// Requests that may run at once on all controllers together.
    pub concurrent_requests: Option<u64>,
}

/// A group of routes that a scope can allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ApiOperationScope {
    /// Chats in any dialect, and stored conversations.
    Chat,
    Completions,
    /// Embeddings and rankings.
    Embeddings,
    /// The list of models, and their tokenizers.
    Models,
    Usage,
    /// Uploads, and changes to knowledge bases.
    Files,
    /// Listing and searching knowledge bases, also for a chat.
    Search,
    /// Transcriptions.
    Audio,
    /// Tuning jobs, and importing, exporting or deleting adapters.
    Tuning,
    /// Reading the documents of knowledge bases, with their unmasked originals. `files` includes it.
    Documents,
}

impl Policy {
    /// Whether it allows nothing yet, like that of a key that awaits approval.
    pub fn is_pending(&self) -> bool {
        self.operations.as_ref().is_some_and(Vec::is_empty)
    }

    /// The policy of a new key pair.
    pub fn for_new_key_pair() -> Self {
        Self {
            calls_per_day: Some(100_000),
            requests_per_second: Some(200),
            ..Self::default()
        }
    }

    /// Whether any quota is set.
    pub fn has_quota(&self) -> bool {
        let quotas = [
            self.calls_per_day,
            self.tokens_per_day,
            self.requests_per_second,
            self.concurrent_requests,
        ];
        quotas.iter().any(Option::is_some)
    }

    /// Whether access has ended.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|end_ms| end_ms <= now_ms)
    }

    /// Whether its scope includes an operation.
    pub fn allows(&self, operation: ApiOperationScope) -> bool {
        self.operations.as_ref().is_none_or(|allowed| {
            allowed.contains(&operation)
                || (operation == ApiOperationScope::Documents
                    && allowed.contains(&ApiOperationScope::Files))
        })
    }

    /// Whether a client may connect from this address.
    pub fn allows_address(&self, address: IpAddr) -> bool {
        // A listener on `[::]` sees IPv4 clients as `::ffff:a.b.c.d`.
        let address = address.to_canonical();
        self.networks
            .as_ref()
            .is_none_or(|networks| networks.iter().any(|network| network.contains(&address)))
    }
}

impl ApiOperationScope {
    /// Its name in commands and errors.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Completions => "completions",
            Self::Embeddings => "embeddings",
            Self::Models => "models",
            Self::Usage => "usage",
            Self::Files => "files",
            Self::Search => "search",
            Self::Audio => "audio",
            Self::Tuning => "tuning",
            Self::Documents => "documents",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv4_network_also_matches_clients_of_an_ipv6_listener() {
        let policy = Policy {
            networks: Some(vec!["192.0.2.0/24".parse().unwrap()]),
            ..Policy::default()
        };
        assert!(policy.allows_address("::ffff:192.0.2.7".parse().unwrap()));
        assert!(!policy.allows_address("198.51.100.7".parse().unwrap()));
    }
}
