//! The token budget for chunked prefill: decides how much prefill a step may compute, from measured step times.
//! Pure: times are arguments.
//!
//! Large chunks finish a prompt sooner, but running answers pause for as long as a step takes. CPUs and
//! GPUs need different rules for that. The size of a chunk never changes a result.

mod cpu;
mod gpu;
mod prefill_cost;

use std::ops::Range;

/// The fewest prefill tokens in a step, so that a prompt is finished even on the slowest machine.
pub const MIN_PREFILL_TOKENS: usize = 4;

/// With more prefills than this in the batch, steps may be longer in proportion. Then all steps are long, so readers
/// see no difference between them, and larger chunks are computed faster.
const STEP_STRETCH_PREFILL_THRESHOLD: f64 = 4.0;

/// The rule for a device's prefill token budget, with the step times that it has measured.
#[derive(Debug, Clone)]
pub enum TokenBudgetPolicy {
    Cpu(cpu::CpuStepTimeModel),
    Gpu(Box<gpu::GpuStepTimeModel>),
}

/// What a step computes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StepWorkload {
    /// The decoding sequences, each with one token, and the sum of their lengths.
    pub decode_count: usize,
    pub decode_keys: usize,
    /// The prefill tokens, and the sum of the tokens that each of them attends to.
    pub prefill_tokens: usize,
    pub query_key_pairs: usize,
    /// The length of the longest sequence after the step.
    pub max_sequence_len: usize,
    /// Whether the step computes only urgent sequences, or also encodes an image. Then it says nothing
    /// about the usual time between two tokens.
    pub is_urgent_or_image_step: bool,
    /// Whether any of its sequences has an adapter.
    pub has_adapters: bool,
}

impl TokenBudgetPolicy {
    pub fn cpu() -> Self {
        Self::Cpu(cpu::CpuStepTimeModel::default())
    }

    pub fn gpu() -> Self {
        Self::Gpu(Box::default())
    }

    /// Returns the most prefill tokens that may join a step with these `decodes`, however little time they take.
    pub fn max_prefill_tokens(&self, decodes: StepWorkload) -> usize {
        match self {
            Self::Cpu(_) => cpu::MAX_CPU_PREFILL_TOKENS,
            Self::Gpu(_) => gpu::max_prefill_tokens(decodes),
        }
    }

    /// Returns whether a step is within the budget, while `prefill_count` prompts are in the batch.
    pub fn allows(&self, step: StepWorkload, prefill_count: usize) -> bool {
        let limits_token_latency = step.decode_count > 0 && !step.is_urgent_or_image_step;
        match self {
            Self::Cpu(time_model) if limits_token_latency => {
                time_model.allows_with_decodes(step, prefill_count)
            }
            Self::Cpu(_) => true,
            Self::Gpu(_) if !gpu::fits_memory(step) => false,
            Self::Gpu(time_model) if limits_token_latency => {
                time_model.allows_with_decodes(step, prefill_count)
            }
            Self::Gpu(time_model) => time_model.allows_for_throughput(step),
        }
    }

    /// Returns whether a step may exceed the budget for the chunk of a long prompt. `others` is the step without that
    /// chunk. On a CPU, decodes take half of a step, so half of the budget would make the prompt four times as slow.
    pub fn allows_catch_up(&self, others: StepWorkload, step: StepWorkload) -> bool {
        match self {
            Self::Cpu(time_model) => time_model.allows_catch_up(others, step),
            Self::Gpu(_) => false,
        }
    }

    /// Rounds a step's prefill tokens down, so that the device need not pad its rows.
    pub fn aligned_prefill_tokens(&self, step: StepWorkload) -> usize {
        match self {
            Self::Cpu(_) => step.prefill_tokens,
            Self::Gpu(_) => gpu::aligned_prefill_tokens(step),
        }
    }

    /// Returns the most prefill tokens in a step that an urgent job is likely to abort.
    pub fn abortable_budget(&self) -> usize {
        match self {
            Self::Cpu(_) => cpu::MAX_ABORTABLE_PREFILL_TOKENS,
            // A GPU finishes every step.
            Self::Gpu(_) => usize::MAX,
        }
    }

    /// Records the duration of a step.
    pub fn record_step(&mut self, workload: StepWorkload, seconds: f64) {
        match self {
            Self::Cpu(_) if workload.is_urgent_or_image_step => {}
            Self::Cpu(time_model) => time_model.record_step(workload, seconds),
            Self::Gpu(time_model) => time_model.record_step(workload, seconds),
        }
    }
}

impl StepWorkload {
    /// Adds the next token of a decoding sequence, which has `computed_tokens` in the KV cache.
    pub fn add_decode(&mut self, computed_tokens: usize) {
        self.decode_count += 1;
        self.decode_keys += computed_tokens + 1;
        self.max_sequence_len = self.max_sequence_len.max(computed_tokens + 1);
    }

    /// Adds a prefill chunk with these positions.
    pub fn add_prefill(&mut self, positions: Range<usize>) {
        if positions.is_empty() {
            return;
        }
        self.prefill_tokens += positions.len();
        self.query_key_pairs += positions.len() * (positions.start + positions.end + 1) / 2;
        self.max_sequence_len = self.max_sequence_len.max(positions.end);
    }

    /// The same step with only its decodes. `max_sequence_len` stays, as an upper bound.
    pub fn without_prefill(self) -> Self {
        Self {
            prefill_tokens: 0,
            query_key_pairs: 0,
            ..self
        }
    }

    /// The mean number of positions that a prefill token attends to; 0 without prefill.
    fn mean_prefill_context(self) -> usize {
        self.query_key_pairs / self.prefill_tokens.max(1)
    }
}
