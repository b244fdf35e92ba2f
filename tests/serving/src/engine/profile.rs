//! What kind of engine a site has, how fast it is, and how much it caches.

use clap::ValueEnum;
use izar_common::wire::Extensible;
use izar_common::wire::agent::ComputeDevice;
use izar_common::wire::external::{
    ExternalEngineKind, ExternalEngineOffer, ExternalEngineOffers, ExternalEngineSpec,
};

/// The most tokens of a prompt and its answer, and so the smallest KV cache.
pub const CONTEXT_TOKENS: u32 = 131_072;

/// No history fills a KV cache of this size.
pub const UNLIMITED_CACHE_TOKENS: u32 = 1 << 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EngineKind {
    /// It reports its cache and its jobs' progress
    Izar,
    /// Like vLLM: it shows its work only in its metrics
    ExternalWithMetrics,
    /// It shows nothing, like the engines of the routing benchmark
    #[value(name = "external")]
    ExternalWithoutMetrics,
}

#[derive(Debug, Clone, Copy)]
pub struct EngineProfile {
    pub kind: EngineKind,
    pub device: ComputeDevice,
    /// The time to decode one token of one sequence, and what each further sequence adds.
    pub step_us: u64,
    pub further_job_us: u64,
    pub prefill_tokens_per_s: u32,
    /// The most prompt tokens in one step.
    pub chunk_tokens: u32,
    pub cache_tokens: u32,
    /// It reads prompts beside its steps, one at a time, and not within them.
    pub overlaps_prefill: bool,
}

impl EngineProfile {
    /// Its prompts cost next to nothing.
    pub const SMALL_MODEL: Self = Self {
        kind: EngineKind::Izar,
        device: ComputeDevice::AnyCuda,
        step_us: 50_000,
        further_job_us: 4_000,
        prefill_tokens_per_s: 1_000_000,
        chunk_tokens: CONTEXT_TOKENS,
        cache_tokens: UNLIMITED_CACHE_TOKENS,
        overlaps_prefill: false,
    };

    /// How a deployment names it, unless it is Izar's own.
    pub fn external_spec(&self) -> Option<ExternalEngineSpec> {
        (self.kind != EngineKind::Izar).then(|| ExternalEngineSpec {
            name: "vllm".to_owned(),
            kind: ExternalEngineKind::Vllm,
            attached: false,
            options: Default::default(),
            nodes: 1,
            group: None,
        })
    }

    /// How an agent offers it.
    pub fn offers(&self) -> ExternalEngineOffers {
        let mut offers = ExternalEngineOffers::default();
        if let Some(spec) = self.external_spec() {
            let offer = ExternalEngineOffer {
                kind: spec.kind,
                attached: spec.attached,
                options: Default::default(),
                address: None,
                port: 0,
            };
            offers.engines.insert(spec.name, Extensible(offer));
        }
        offers
    }

    /// The time of a step that decodes some sequences, and reads some tokens of others.
    pub fn step_duration_us(&self, decodes: usize, prefill_tokens: u32) -> u64 {
        let decode_us = match decodes {
            0 => 0,
            _ => self.step_us + self.further_job_us * (decodes as u64 - 1),
        };
        (decode_us + self.prefill_duration_us(prefill_tokens)).max(self.step_us)
    }

    pub fn prefill_duration_us(&self, tokens: u32) -> u64 {
        1_000_000 * u64::from(tokens) / u64::from(self.prefill_tokens_per_s)
    }

    /// The length of a prompt that takes this long on an idle engine.
    pub fn tokens_read_in(&self, time_ms: u64) -> u32 {
        (u64::from(self.prefill_tokens_per_s) * time_ms / 1_000) as u32
    }

    /// The length of an answer that takes this long on an idle engine.
    pub fn tokens_written_in(&self, time_ms: u64) -> u32 {
        (1_000 * time_ms / self.step_us) as u32
    }
}
