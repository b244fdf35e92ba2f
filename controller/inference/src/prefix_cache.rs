//! Decides whose prefix cache a request uses, and what its client may learn of it.
//!
//! A hit shows that someone has sent the same beginning, so each project has a cache of its own, unless its tenant has
//! chosen to share one. Salts divide the caches. Every controller computes the same ones; nobody can without the pepper.

use izar_common::chat::TokenUsage;
use izar_common::id::Hash;

use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::auth::ApiCaller;

impl InferenceService {
    /// The salt of the caller's prefix cache on workers.
    pub(crate) fn cache_salt(&self, caller: &ApiCaller) -> [u8; 16] {
        let [tenant, project] = self.prefix_cache_owner(caller);
        let Hash(hash) = self
            .pepper
            .keyed_hash_of(&[b"prefix cache", tenant, project]);
        *hash.first_chunk().expect("a hash has 32 bytes")
    }

    /// The salt of the caller's prefix cache at a provider. It leaves the site, so it reveals neither
    /// [`Self::cache_salt`] nor the salt at another provider.
    pub(crate) fn provider_cache_salt(&self, provider: &str, caller: &ApiCaller) -> Hash {
        let [tenant, project] = self.prefix_cache_owner(caller);
        self.pepper.keyed_hash_of(&[
            b"prefix cache at a provider",
            provider.as_bytes(),
            tenant,
            project,
        ])
    }

    /// The names of the tenant and of the project. The project's is empty if the tenant shares its cache.
    fn prefix_cache_owner<'a>(&self, caller: &'a ApiCaller) -> [&'a [u8]; 2] {
        let state = self.raft.state();
        let project = if state.read(|state| state.shares_prefix_cache(&caller.tenant)) {
            ""
        } else {
            caller.project.id.as_str()
        };
        [caller.tenant.as_str().as_bytes(), project.as_bytes()]
    }
}

impl AdmittedRequest {
    /// The usage that the client may see. A provider has one cache for the account, and may ignore a salt, so only
    /// the turn's record gets its count of cached tokens.
    pub(crate) fn usage_for_client(&self, mut usage: TokenUsage) -> TokenUsage {
        if self.job_spec.hosted_request.is_some() {
            usage.cached_tokens = 0;
        }
        usage
    }
}
