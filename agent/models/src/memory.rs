//! How large a worker's cache can be. `izar_sizing` knows that before any weight is read, so a model
//! that cannot fit is refused at once.
//!
//! On a card, the cache takes what the weights and the steps leave. It never grows: when it is full,
//! the planner preempts.

use izar_common::draft::Draft;
use izar_common::wire::agent::{CACHE_BYTES, CacheType, EngineOptions, Kernels, Quant};
use izar_formats::model::config::{Config, Wanted};
use izar_formats::model::weights::Source;
use izar_kernels::{CacheFormat, Format, Ops, TOKENS, cuda};
pub use izar_sizing::EXTRA_SEQUENCES;
use izar_sizing::{Cache, FORMATS, Footprint};

use super::{Error, Options};

/// The size of a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// The most tokens of a sequence.
    pub context: usize,
    pub blocks: usize,
    pub checkpoints: usize,
    /// The number of recurrent states, for sequences and checkpoints together.
    pub slots: usize,
}

/// Sizes the cache.
pub(super) fn room(
    config: &Config,
    source: &Source,
    options: &Options,
    ops: &Ops,
) -> Result<Room, Error> {
    let budget = budget(config, source, options)?;
    let engine = engine(options);
    let cache = Cache::new(config, &engine)
        .with_layers(options.draft_of(config, source)?.as_ref(), config, &engine)
        .beside(options.draft_model.as_deref(), &engine);
    let blocks = cache
        .blocks(budget)
        .min(ops.block_limit(options.cache, cache.width)) as usize;
    let holds = blocks.saturating_mul(TOKENS);
    let context = match options.max_context {
        // Without an explicit context length, the cache may limit it.
        0 => config.context.min(holds),
        asked => config.context.min(asked),
    };
    if context > holds || holds == 0 {
        let context = context.max(TOKENS);
        let needs = cache.bytes_for(context as u64);
        return Err(Error::Cache {
            budget,
            holds,
            context,
            needs,
        });
    }
    if ops.has_card() {
        let bytes = blocks as u64 * cache.block_bytes;
        log::info!(device:% = options.device, bytes, tokens = holds, context; "sized the cache");
    }
    Ok(Room {
        context,
        blocks,
        checkpoints: cache.checkpoints(budget) as usize,
        slots: cache.slots(budget) as usize,
    })
}

/// Returns the bytes for the cache. On an NVIDIA card, checks that they and the weights fit.
pub fn budget(config: &Config, source: &Source, options: &Options) -> Result<u64, Error> {
    let Some(cuda::Memory { free_bytes, .. }) = cuda::memory(options.device) else {
        return Ok(match options.cache_bytes {
            0 => CACHE_BYTES,
            bytes => bytes,
        });
    };
    let footprint = Footprint::new(config, source).with_draft(options.draft_model.clone());
    let engine = engine(options);
    let weights = footprint.weight_bytes(&engine) + footprint.draft_bytes(&engine);
    let steps = footprint.step_bytes(&engine);
    let refused = |reason| Error::Memory {
        device: options.device,
        reason,
    };
    let mib = |bytes: u64| bytes >> 20;
    let Some(left) = free_bytes
        .checked_sub(weights + steps)
        .filter(|left| *left > 0)
    else {
        let mut formats = FORMATS.to_vec();
        if footprint.has_experts() {
            formats.insert(1, Quant::Int4Experts);
        }
        let fitting = formats.into_iter().rev().find(|&quant| {
            footprint.fixed_bytes(&EngineOptions {
                quant,
                ..engine.clone()
            }) + CACHE_BYTES
                <= free_bytes
        });
        let advice = match fitting {
            Some(quant) => format!("they would fit with --quant {quant}"),
            None => "free the card, or use more cards with --split".to_owned(),
        };
        let states = match mib(footprint.cache(&engine).reserved_bytes()) {
            0 => String::new(),
            size => format!(
                "; {size} MiB of the steps are recurrent states, which a smaller --max-batch reduces"
            ),
        };
        return Err(refused(format!(
            "the weights need {} MiB and the steps {} MiB, but {} MiB are free; {advice}{states}",
            mib(weights),
            mib(steps),
            mib(free_bytes)
        )));
    };
    match options.cache_bytes {
        0 => Ok(footprint.rest_of_card(&engine, left)),
        bytes if bytes <= left => Ok(bytes),
        bytes => Err(refused(format!(
            "a cache of {} MiB does not fit, because the weights and the steps leave {} MiB; use at \
             most that, or 0 for all that is left",
            mib(bytes),
            mib(left)
        ))),
    }
}

/// Checks that an NVIDIA card holds a model that keeps nothing between its steps.
pub(super) fn check_fixed(
    options: &Options,
    tensors: &[Wanted],
    step_bytes: usize,
) -> Result<(), Error> {
    let bits = match options.format {
        Format::F32 => 32,
        Format::F16 | Format::Int16 => 16,
        Format::Int8 => 9,
        Format::Int4 => 5,
    };
    let weights: usize = tensors
        .iter()
        .map(|tensor| tensor.shape.iter().product::<usize>())
        .sum();
    let bytes = (weights * bits / 8 + step_bytes) as u64;
    match cuda::memory(options.device) {
        Some(cuda::Memory { free_bytes, .. }) if free_bytes < bytes => Err(Error::Memory {
            device: options.device,
            reason: format!(
                "the model needs {} MiB, but {} MiB are free; free the card, or use a smaller --quant",
                bytes >> 20,
                free_bytes >> 20
            ),
        }),
        _ => Ok(()),
    }
}

/// The options that affect memory, as a deployment states them.
pub(super) fn engine(options: &Options) -> EngineOptions {
    EngineOptions {
        device: options.device,
        quant: match options.format {
            _ if options.is_native => Quant::Native,
            _ if options.int4_experts => Quant::Int4Experts,
            Format::F32 => Quant::F32,
            Format::F16 => Quant::F16,
            Format::Int16 => Quant::Int16,
            Format::Int8 => Quant::Int8,
            Format::Int4 => Quant::Int4,
        },
        kernels: match options.path {
            izar_kernels::Path::Reference => Kernels::Reference,
            izar_kernels::Path::Kernels(_) => Kernels::Auto,
        },
        cache: match options.cache {
            CacheFormat::F16 => CacheType::F16,
            CacheFormat::F32 => CacheType::F32,
            CacheFormat::Bf16 => CacheType::Bf16,
        },
        max_context: options.max_context as u32,
        max_batch: options.max_batch as u32,
        split: options.group.size() as u32,
        draft: options.draft_layers.then_some(Draft::Mtp),
        ..EngineOptions::default()
    }
}
