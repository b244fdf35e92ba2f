//! What kind of engine a site has, how fast it is, and how much it caches.

use izar_common::wire::agent::ComputeDevice;

/// The most tokens of a prompt and its answer, and so the smallest KV cache.
pub const CONTEXT_TOKENS: u32 = 131_072;

/// No history fills a KV cache of this size.
pub const UNLIMITED_CACHE_TOKENS: u32 = 1 << 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// It reports its jobs' progress, and shares each step between a long prompt and a short one.
    Izar,
    /// Like vLLM: it reads the oldest prompt first, and shows that only in its metrics.
    ExternalWithMetrics,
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
    };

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
