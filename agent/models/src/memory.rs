//! How large a worker's KV cache can be. `izar_sizing` knows that before any weight is read, so a model that cannot fit
//! is refused at once.
//!
//! On a GPU, the cache takes what the weights and the steps leave of the memory that the driver reports as free. It
//! never grows: when it is full, the batch scheduler preempts.

use izar_common::draft::DraftMethod;
use izar_common::wire::agent::{
    DEFAULT_KV_CACHE_BYTES, EngineOptions, KernelBackend, KvCacheDtype, WeightQuantization,
};
use izar_formats::model::config::{DecoderConfig, TensorSpec};
use izar_formats::model::weights::WeightSource;
use izar_kernels::{BLOCK_TOKENS, DeviceOps, KvCacheFormat, PackedWeightFormat, cuda};
pub use izar_sizing::{EXTRA_SEQUENCE_SLOTS, MAX_GPU_PREFILL_TOKENS, MAX_GPU_QUERY_KEY_PAIRS};
use izar_sizing::{KvCacheSizing, ModelFootprint, PORTABLE_QUANT_FORMATS, nccl_bytes};

use super::{Error, ModelOptions};

/// The most GPUs that a refusal suggests.
const MAX_SUGGESTED_GPUS: u32 = 8;

/// A refusal names NCCL's memory for CUDA graphs if it is more than this.
const NCCL_GRAPH_BYTES_MENTION_THRESHOLD: u64 = 1 << 30;

/// What a KV cache holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvCacheCapacity {
    /// The most tokens of a sequence.
    pub max_context: usize,
    pub kv_blocks: usize,
    pub max_state_checkpoints: usize,
    /// The number of recurrent states, for sequences and checkpoints together.
    pub state_slots: usize,
}

/// Sizes the KV cache.
pub(super) fn kv_cache_capacity(
    config: &DecoderConfig,
    source: &WeightSource,
    options: &ModelOptions,
    ops: &DeviceOps,
) -> Result<KvCacheCapacity, Error> {
    let budget = kv_cache_budget(config, source, options)?;
    let engine = engine_options(options);
    let sizing = KvCacheSizing::new(config, &engine)
        .with_draft_layers(
            options.draft_layer_config(config, source)?.as_ref(),
            config,
            &engine,
        )
        .with_draft_model(options.draft_model.as_deref(), &engine);
    let kv_blocks = sizing
        .blocks(budget)
        .min(ops.max_kv_blocks(options.kv_cache_format, sizing.max_token_elements))
        as usize;
    let holds = kv_blocks.saturating_mul(BLOCK_TOKENS);
    let max_context = match options.max_context {
        // Without an explicit context length, the cache may limit it.
        0 => config.max_context.min(holds),
        requested => config.max_context.min(requested),
    };
    if max_context > holds || holds == 0 {
        let max_context = max_context.max(BLOCK_TOKENS);
        let needs = sizing.bytes_for(max_context as u64);
        return Err(Error::KvCacheTooSmall {
            budget,
            holds,
            context: max_context,
            needs,
        });
    }
    if ops.has_gpu() {
        let bytes = kv_blocks as u64 * sizing.block_bytes;
        log::info!(device:% = options.device, bytes, tokens = holds, context = max_context; "sized the cache");
    }
    Ok(KvCacheCapacity {
        max_context,
        kv_blocks,
        max_state_checkpoints: sizing.state_checkpoints(budget) as usize,
        state_slots: sizing.state_slots(budget) as usize,
    })
}

/// Returns the bytes for the KV cache. On an NVIDIA GPU, checks that they and the weights fit.
pub fn kv_cache_budget(
    config: &DecoderConfig,
    source: &WeightSource,
    options: &ModelOptions,
) -> Result<u64, Error> {
    let Some(cuda::GpuMemoryStats { free_bytes, .. }) = cuda::memory_stats(options.device) else {
        return Ok(match options.kv_cache_bytes {
            0 => DEFAULT_KV_CACHE_BYTES,
            bytes => bytes,
        });
    };
    let footprint = ModelFootprint::new(config, source).with_draft(options.draft_model.clone());
    let engine = engine_options(options);
    let weight_bytes = footprint.weight_bytes(&engine) + footprint.draft_bytes(&engine);
    // The GPUs are connected by now, so NCCL's buffers are missing from what is free.
    let graph_bytes = options.graph_all_reduce_bytes * footprint.graph_all_reduces();
    let step_bytes = footprint.step_bytes(&engine) - nccl_bytes(&engine) + graph_bytes;
    let out_of_memory = |reason| Error::OutOfMemory {
        device: options.device,
        reason,
    };
    let min_cache_bytes = match options.kv_cache_bytes {
        0 => footprint
            .kv_cache(&engine)
            .bytes_for(options.max_context.min(config.max_context).max(1) as u64),
        _ => 0,
    };
    let missing_bytes = (weight_bytes + step_bytes + min_cache_bytes).saturating_sub(free_bytes);
    if missing_bytes > 0 {
        let state_bytes = footprint.kv_cache(&engine).reserved_bytes();
        let mut reason = format!(
            "{} MiB are missing: the weights need {} MiB, the steps {} MiB and the cache at least {} MiB, but {} MiB \
             are free; {}",
            missing_bytes.div_ceil(1 << 20),
            mib(weight_bytes),
            mib(step_bytes),
            mib(min_cache_bytes),
            mib(free_bytes),
            suggest_options(
                &footprint,
                &engine,
                free_bytes.saturating_sub(graph_bytes),
                free_bytes.saturating_sub(weight_bytes + step_bytes)
            ),
        );
        if mib(state_bytes) > 0 {
            reason += &format!(
                "; {} MiB of the steps are recurrent states, which a smaller --max-batch reduces",
                mib(state_bytes)
            );
        }
        if graph_bytes > NCCL_GRAPH_BYTES_MENTION_THRESHOLD {
            reason += &format!(
                "; NCCL takes {} MiB of the steps for graphs, which NCCL_CUMEM_ENABLE=0 or engine.card_graphs = false saves",
                mib(graph_bytes)
            );
        }
        return Err(out_of_memory(reason));
    }
    let left_bytes = free_bytes - weight_bytes - step_bytes;
    match options.kv_cache_bytes {
        0 => Ok(footprint.default_gpu_cache_bytes(&engine, left_bytes)),
        bytes if bytes <= left_bytes => Ok(bytes),
        bytes => Err(out_of_memory(format!(
            "a cache of {} MiB does not fit, because the weights and the steps leave {} MiB; use at \
             most that, or 0 for all that is left",
            mib(bytes),
            mib(left_bytes)
        ))),
    }
}

/// Says what would fit on GPUs with `free_bytes`, of which this deployment leaves `left_bytes` for its cache.
fn suggest_options(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    free_bytes: u64,
    left_bytes: u64,
) -> String {
    let fits = |other: EngineOptions| {
        let context = footprint.max_context(engine).min(engine.max_context.into());
        let cache = footprint
            .kv_cache(&other)
            .bytes_for(context)
            .max(DEFAULT_KV_CACHE_BYTES);
        footprint.fixed_bytes(&other) + cache <= free_bytes + nccl_bytes(engine)
    };
    let mut formats = PORTABLE_QUANT_FORMATS.to_vec();
    if footprint.is_moe() {
        formats.insert(1, WeightQuantization::Int4Experts);
    }
    let quant = formats.into_iter().rev().find(|&quant| {
        fits(EngineOptions {
            quant,
            ..engine.clone()
        })
    });
    let mut splits = engine.split + 1..=footprint.max_split().min(MAX_SUGGESTED_GPUS);
    let split = splits.find(|&split| {
        fits(EngineOptions {
            split,
            ..engine.clone()
        })
    });
    let context = footprint
        .kv_cache(engine)
        .tokens(footprint.default_gpu_cache_bytes(engine, left_bytes));
    let choices = [
        (context > 0).then(|| format!("--max-context {context}")),
        quant.map(|quant| format!("--quant {quant}")),
        split.map(|split| format!("--split {split}")),
    ];
    match choices
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(" or ")
    {
        none if none.is_empty() => "free the card, or use larger cards".to_owned(),
        choices => format!("they would fit with {choices}"),
    }
}

fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

/// Checks that an NVIDIA GPU holds a model that keeps nothing between its steps.
pub(super) fn check_stateless_model_fits(
    options: &ModelOptions,
    tensors: &[TensorSpec],
    step_bytes: usize,
) -> Result<(), Error> {
    let bits = match options.weight_format {
        PackedWeightFormat::F32 => 32,
        PackedWeightFormat::F16 | PackedWeightFormat::Int16 => 16,
        PackedWeightFormat::Int8 => 9,
        PackedWeightFormat::Int4 => 5,
    };
    let weights: usize = tensors
        .iter()
        .map(|tensor| tensor.shape.iter().product::<usize>())
        .sum();
    let bytes = (weights * bits / 8 + step_bytes) as u64;
    match cuda::memory_stats(options.device) {
        Some(cuda::GpuMemoryStats { free_bytes, .. }) if free_bytes < bytes => {
            Err(Error::OutOfMemory {
                device: options.device,
                reason: format!(
                    "the model needs {} MiB, but {} MiB are free; free the card, or use a smaller --quant",
                    bytes >> 20,
                    free_bytes >> 20
                ),
            })
        }
        _ => Ok(()),
    }
}

/// The options that affect memory, as a deployment states them.
pub(super) fn engine_options(options: &ModelOptions) -> EngineOptions {
    EngineOptions {
        device: options.device,
        quant: match options.weight_format {
            _ if options.keeps_native_format => WeightQuantization::Native,
            _ if options.int4_experts => WeightQuantization::Int4Experts,
            PackedWeightFormat::F32 => WeightQuantization::F32,
            PackedWeightFormat::F16 => WeightQuantization::F16,
            PackedWeightFormat::Int16 => WeightQuantization::Int16,
            PackedWeightFormat::Int8 => WeightQuantization::Int8,
            PackedWeightFormat::Int4 => WeightQuantization::Int4,
        },
        kernels: match options.kernel_choice {
            izar_kernels::BackendPreference::Reference => KernelBackend::Reference,
            izar_kernels::BackendPreference::Kernels(_) => KernelBackend::Auto,
        },
        cache: match options.kv_cache_format {
            KvCacheFormat::F16 => KvCacheDtype::F16,
            KvCacheFormat::F32 => KvCacheDtype::F32,
            KvCacheFormat::Bf16 => KvCacheDtype::Bf16,
        },
        max_context: options.max_context as u32,
        max_batch: options.max_batch as u32,
        split: options.tp_group.size() as u32,
        draft: options.loads_draft_layers.then_some(DraftMethod::Mtp),
        ..EngineOptions::default()
    }
}
