//! Decides which requests use the answer cache, and hashes them so that equal ones share an entry. Pure.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use izar_common::chat::{SamplingOptions, TokenId};
use izar_common::id::{Hash, TenantId};
use izar_common::seal::HmacPepper;
use izar_common::wire::agent::EngineOptions;
use izar_state::access::caching::AnswerCacheMode;
use serde::Serialize;

use crate::input::GenerationOptions;

/// Everything that determines an answer's tokens, and the token at which it ends.
#[derive(Debug, Clone, Serialize)]
pub struct AnswerCacheKeyInputs<'a> {
    pub tenant: &'a TenantId,
    pub revision: Hash,
    /// Its options decide how weights are quantized.
    pub engine: &'a EngineOptions,
    pub filter: Option<Hash>,
    pub prompt: &'a [TokenId],
    /// Its seed is set to 0.
    pub sampling: &'a SamplingOptions,
    /// The client's seed, unless the temperature is 0.
    pub seed: Option<u64>,
    pub stops: &'a [String],
    pub echo: bool,
    pub continues: bool,
    /// Whether thinking and tool calls are separated from the text.
    pub is_parsed: bool,
    pub hides_reasoning: bool,
    pub single_call: bool,
}

/// A request that uses the answer cache: the hash that identifies it there, and whether it was a hit.
#[derive(Debug, Clone)]
pub struct CacheableRequest {
    /// The keyed hash of its [`AnswerCacheKeyInputs`].
    pub request_hash: Hash,
    /// The turn's task sets it before the response begins.
    is_hit: Arc<AtomicBool>,
}

/// Whether a project caches the answer to a request. An entry holds the tokens of one choice and nothing else.
pub fn is_cacheable(
    caching: AnswerCacheMode,
    options: &GenerationOptions,
    sampling: &SamplingOptions,
) -> bool {
    let is_enabled = match caching {
        AnswerCacheMode::Off => false,
        AnswerCacheMode::Repeatable => sampling.temperature == 0.0 || options.seed.is_some(),
        AnswerCacheMode::All => true,
    };
    is_enabled && options.choice_count == 1 && options.logprobs.is_none()
}

impl CacheableRequest {
    pub fn new(pepper: &HmacPepper, identity: &AnswerCacheKeyInputs<'_>) -> Self {
        let json = serde_json::to_vec(identity).expect("numbers, strings and hashes are JSON");
        Self {
            request_hash: pepper.keyed_hash_of(&[b"cached request", &json]),
            is_hit: Arc::default(),
        }
    }

    /// The seed if the client has sent none. Equal requests get the same one, so any worker can continue
    /// an answer that began in the cache.
    pub fn seed(&self) -> u64 {
        u64::from_be_bytes(
            *self
                .request_hash
                .0
                .first_chunk()
                .expect("a hash has 32 bytes"),
        )
    }

    pub fn is_hit(&self) -> bool {
        self.is_hit.load(Relaxed)
    }

    pub fn set_hit(&self, is_hit: bool) {
        self.is_hit.store(is_hit, Relaxed);
    }

    /// `hit` or `miss`.
    pub fn result_label(&self) -> &'static str {
        if self.is_hit() { "hit" } else { "miss" }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use izar_common::chat::OutputGrammar;

    use super::*;

    #[test]
    fn requests_that_differ_in_anything_never_share_an_entry() {
        let changes: [fn(&mut SamplingOptions); 16] = [
            |s| s.temperature = 0.5,
            |s| s.top_p = 0.5,
            |s| s.top_k = 5,
            |s| s.min_p = 0.5,
            |s| s.repetition_penalty = 0.5,
            |s| s.frequency_penalty = 0.5,
            |s| s.presence_penalty = 0.5,
            |s| s.logit_bias = vec![(1, 0.5)],
            |s| s.grammar = Some(OutputGrammar::JsonObject),
            |s| s.max_tokens = 5,
            |s| s.ignore_eos = true,
            |s| s.min_tokens = 5,
            |s| s.stop_tokens = vec![1],
            |s| s.include_stop = true,
            |s| s.bad_words = vec![vec![1]],
            |s| s.allowed_tokens = vec![1],
        ];
        let changed = changes.map(|change| {
            let mut sampling = SamplingOptions::default();
            change(&mut sampling);
            sampling
        });
        let pepper = HmacPepper::from_bytes([7; 32]);
        let engines = [0, 64].map(|max_context| EngineOptions {
            max_context,
            ..EngineOptions::default()
        });
        let tenants = ["bank", "ward"].map(|name| TenantId::new(name).unwrap());
        let stops = [vec!["ab".to_owned()], vec!["a".to_owned(), "b".to_owned()]];

        let mut seen = HashSet::new();
        for (sampling, bits) in changed
            .iter()
            .flat_map(|s| (0..1 << 12).map(move |bits| (s, bits)))
        {
            let bit = |place: usize| bits >> place & 1 == 1;
            let identity = AnswerCacheKeyInputs {
                tenant: &tenants[usize::from(bit(0))],
                revision: Hash([bit(1).into(); 32]),
                engine: &engines[usize::from(bit(2))],
                filter: bit(3).then_some(Hash([0; 32])),
                prompt: if bit(4) { &[1, 23] } else { &[12, 3] },
                sampling,
                seed: bit(5).then_some(0),
                stops: &stops[usize::from(bit(6))],
                echo: bit(7),
                continues: bit(8),
                is_parsed: bit(9),
                hides_reasoning: bit(10),
                single_call: bit(11),
            };
            assert!(
                seen.insert(CacheableRequest::new(&pepper, &identity).request_hash),
                "{identity:?}"
            );
        }
    }
}
