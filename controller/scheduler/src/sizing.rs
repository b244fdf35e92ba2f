//! Chooses the precision, the split, the KV cache size and the batch that an operator has left open.
//!
//! Quality comes first: the checkpoint's own precision on more GPUs beats quantized weights on fewer. Within a
//! precision, a split that divides the model evenly beats an uneven one on fewer GPUs. The choice is made once, and
//! stored with the deployment, so its answers never change by themselves.

pub mod advice;
pub mod hardware;
pub mod report;

use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::agent::{
    ComputeDevice, DEFAULT_KV_CACHE_BYTES, EngineOptions, KernelBackend, WeightQuantization,
};
use izar_sizing::{CUDA_GRAPH_BATCH_SIZES, ModelFootprint};

/// The maximum processes per worker: twice the device count of the largest common servers.
pub const MAX_SPLIT_RANKS: u32 = 16;

/// A model does not count as fitting if less context remains, unless the operator has asked for less.
pub const MIN_CONTEXT_TOKENS: u64 = 4096;

/// Percentage of an agent's memory that its workers may use. The rest is for the system and the
/// agent itself.
pub const USABLE_HOST_MEMORY_PERCENT: u64 = 90;

/// Beyond one context, a CPU's default KV cache takes at most this part of the memory that the weights leave.
const BATCH_CACHE_MEMORY_DIVISOR: u64 = 4;

/// Which options are chosen automatically, because the operator has not set them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AutoSizingFlags {
    pub quant: bool,
    pub split: bool,
    pub cache: bool,
}

/// Engine options that fit into the available memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FittedEngineOptions {
    pub engine: EngineOptions,
    /// The KV cache of each process or GPU.
    pub cache_bytes: u64,
}

/// Returns the best options that fit. For given options, `available_memory` returns the memory of each process or GPU,
/// for each replica that could be placed, the largest first.
pub fn choose_options(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    auto: AutoSizingFlags,
    available_memory: impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<FittedEngineOptions> {
    let candidates = candidate_options(footprint, engine, auto);
    candidates.into_iter().find_map(|engine| {
        // The smallest memory that is large enough, so that as many replicas as possible fit.
        available_memory(&engine)
            .into_iter()
            .rev()
            .find_map(|free_bytes| fit_into_memory(footprint, &engine, auto.cache, free_bytes))
    })
}

/// The options that [`choose_options`] tries, the best first.
fn candidate_options(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    auto: AutoSizingFlags,
) -> Vec<EngineOptions> {
    let quants = if auto.quant {
        candidate_precisions(footprint, engine)
    } else {
        vec![engine.quant]
    };
    // More processes do not give a host more memory.
    let mut splits = if auto.split && engine.device.is_cuda() {
        Vec::from_iter(1..=MAX_SPLIT_RANKS)
    } else {
        vec![engine.split]
    };
    splits.sort_by_key(|&split| split_preference(footprint, split));
    let candidates = quants.into_iter().flat_map(|quant| {
        splits.iter().map(move |&split| EngineOptions {
            quant,
            split,
            ..engine.clone()
        })
    });
    candidates.filter(|engine| engine.check().is_ok()).collect()
}

/// A key that is lowest for the best split: even ones come first, and then those with fewer GPUs.
fn split_preference(footprint: &ModelFootprint, split: u32) -> (bool, u32) {
    (!footprint.is_even_split(split), split)
}

/// Sizes the KV cache for a process or GPU with this much memory; `None` if the model does not fit.
pub fn fit_into_memory(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    is_cache_auto: bool,
    free_bytes: u64,
) -> Option<FittedEngineOptions> {
    let remaining_bytes = free_bytes.checked_sub(footprint.fixed_bytes(engine))?;
    let mut engine = engine.clone();
    if is_cache_auto && engine.device == ComputeDevice::Cpu {
        // The other half is for other models, and for this one's next revision.
        engine.cache_bytes = host_cache_bytes(footprint, &engine, remaining_bytes / 2);
    }
    let cache_bytes = match engine.kv_cache_budget() {
        0 => footprint.default_gpu_cache_bytes(&engine, remaining_bytes),
        bytes => bytes,
    };
    let fits =
        engine.split <= footprint.max_split() && min_memory_bytes(footprint, &engine) <= free_bytes;
    fits.then_some(FittedEngineOptions {
        engine,
        cache_bytes,
    })
}

/// The `cache_bytes` of a worker on a CPU: one full context, if `budget_bytes` allow it.
pub fn host_cache_bytes(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    budget_bytes: u64,
) -> u64 {
    let full_context_bytes = footprint
        .kv_cache(engine)
        .bytes_for(footprint.max_context(engine));
    match full_context_bytes
        .min(budget_bytes)
        .max(min_cache_bytes(footprint, engine))
    {
        ..=DEFAULT_KV_CACHE_BYTES => 0,
        bytes => bytes.div_ceil(1 << 20).saturating_mul(1 << 20),
    }
}

/// Grows the default KV cache of a worker on a CPU to a context for each sequence of its batch, as far as a process with
/// `free_bytes` can spare the memory. This follows [`choose_options`], so that it never costs this deployment
/// precision.
pub fn grow_cache_for_batch(
    footprint: &ModelFootprint,
    choice: FittedEngineOptions,
    free_bytes: u64,
) -> FittedEngineOptions {
    let engine = &choice.engine;
    // The reference operations copy the whole KV cache at each step.
    if engine.device != ComputeDevice::Cpu || engine.kernels == KernelBackend::Reference {
        return choice;
    }

    // Sequences share no block.
    let context = footprint
        .max_context(engine)
        .next_multiple_of(PREFIX_BLOCK_TOKENS as u64);
    let batch_tokens = context.saturating_mul(u64::from(engine.max_batch));
    let batch_bytes = footprint.kv_cache(engine).bytes_for(batch_tokens);

    let fixed_bytes = footprint.fixed_bytes(engine);
    let left_bytes = free_bytes.saturating_sub(fixed_bytes);
    // N-gram tables that fit are worth more than a larger cache.
    let table_bytes = footprint
        .ngram_table_bytes()
        .div_ceil(u64::from(engine.split.max(1)));
    let left_bytes = left_bytes.checked_sub(table_bytes).unwrap_or(left_bytes);
    let mut spare_bytes = left_bytes / BATCH_CACHE_MEMORY_DIVISOR;
    // If a rollout can start the next worker beside this one, that stays so.
    if min_memory_bytes(footprint, engine) <= free_bytes / 2 {
        // The rounding is chosen later, and may change.
        let importance_bytes = footprint.importance_bytes(&EngineOptions {
            is_calibrated: true,
            ..engine.clone()
        });
        spare_bytes =
            spare_bytes.min((free_bytes / 2).saturating_sub(fixed_bytes + importance_bytes));
    }

    let cache_bytes = batch_bytes.div_ceil(1 << 20).min(spare_bytes >> 20) << 20;
    if cache_bytes <= choice.cache_bytes {
        return choice;
    }
    FittedEngineOptions {
        engine: EngineOptions {
            cache_bytes,
            ..choice.engine
        },
        cache_bytes,
    }
}

/// The `max_batch` of a new deployment on GPUs with `free_bytes` each: the largest size of a CUDA graph for which the KV
/// cache holds a request of [`MIN_CONTEXT_TOKENS`] in each row. Other deployments keep the batch of `engine`.
///
/// States, windows, logits and graphs grow with the batch, and take their memory from the cache. So this follows
/// [`choose_options`], and never costs precision, GPUs or context. Nor does it lower the batch, because many requests
/// are shorter.
pub fn default_batch(footprint: &ModelFootprint, engine: &EngineOptions, free_bytes: u64) -> u32 {
    if !engine.device.is_cuda() || engine.kernels == KernelBackend::Reference {
        return engine.max_batch;
    }
    let cache_tokens = |max_batch: u32| {
        let engine = EngineOptions {
            max_batch,
            ..engine.clone()
        };
        fit_into_memory(footprint, &engine, false, free_bytes).map_or(0, |choice| {
            footprint.kv_cache(&engine).tokens(choice.cache_bytes)
        })
    };
    let max_context = footprint.max_context(engine);
    let context = cache_tokens(engine.max_batch).min(max_context);
    let request_tokens = max_context
        .min(MIN_CONTEXT_TOKENS)
        .next_multiple_of(PREFIX_BLOCK_TOKENS as u64);

    let largest_first = CUDA_GRAPH_BATCH_SIZES.iter().rev().map(|rows| *rows as u32);
    largest_first
        .take_while(|batch| *batch > engine.max_batch)
        .find(|batch| cache_tokens(*batch) >= context.max(u64::from(*batch) * request_tokens))
        .unwrap_or(engine.max_batch)
}

/// The minimum memory of each process or GPU of a worker.
pub fn min_memory_bytes(footprint: &ModelFootprint, engine: &EngineOptions) -> u64 {
    let cache_bytes = match engine.kv_cache_budget() {
        // See `ModelFootprint::default_gpu_cache_bytes`.
        0 if engine.split > 1 => min_cache_bytes(footprint, engine)
            .div_ceil(99)
            .saturating_mul(100),
        0 => min_cache_bytes(footprint, engine),
        bytes => bytes,
    };
    footprint.fixed_bytes(engine).saturating_add(cache_bytes)
}

/// The smallest KV cache with which a model counts as fitting.
pub(crate) fn min_cache_bytes(footprint: &ModelFootprint, engine: &EngineOptions) -> u64 {
    let tokens = match engine.max_context {
        0 => footprint.max_context(engine).min(MIN_CONTEXT_TOKENS),
        _ => footprint.max_context(engine),
    };
    footprint.kv_cache(engine).bytes_for(tokens)
}

/// The format that keeps a language model's quality on a device.
pub fn best_precision(
    footprint: Option<&ModelFootprint>,
    engine: &EngineOptions,
) -> WeightQuantization {
    match engine.device {
        ComputeDevice::Cpu if footprint.is_some_and(ModelFootprint::is_int4) => {
            WeightQuantization::Int4
        }
        ComputeDevice::Cpu => WeightQuantization::Int8,
        _ if engine.kernels == KernelBackend::Reference => WeightQuantization::F32,
        _ => WeightQuantization::Native,
    }
}

/// The format of [`best_precision`], followed by each that needs less memory. Of a mixture of experts, only the routed
/// experts go below 8 bits.
pub fn candidate_precisions(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
) -> Vec<WeightQuantization> {
    let weight_bytes = |quant| {
        footprint.weight_bytes(&EngineOptions {
            quant,
            ..engine.clone()
        })
    };
    let best = best_precision(Some(footprint), engine);
    // A few percent are not worth quantizing the weights again.
    let max_bytes = weight_bytes(best) / 10 * 9;
    let smallest = if footprint.is_moe() {
        WeightQuantization::Int4Experts
    } else {
        WeightQuantization::Int4
    };
    let smaller = [WeightQuantization::F16, WeightQuantization::Int8, smallest]
        .into_iter()
        .filter(|quant| weight_bytes(*quant) < max_bytes);
    std::iter::once(best).chain(smaller).collect()
}
