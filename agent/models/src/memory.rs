//! How large a worker's cache can be. `izar_sizing` knows that before any weight is read, so a model
//! that cannot fit is refused at once.
//!
//! On a card, the cache takes what the weights and the steps leave of the memory that the driver reports as
//! free. It never grows: when it is full, the planner preempts.

use izar_common::draft::Draft;
use izar_common::wire::agent::{CACHE_BYTES, CacheType, EngineOptions, Kernels, Quant};
use izar_formats::model::config::{Config, Wanted};
use izar_formats::model::weights::Source;
use izar_kernels::{CacheFormat, Format, Ops, TOKENS, cuda};
pub use izar_sizing::{CARD_CHUNK, CARD_PAIRS, EXTRA_SEQUENCES};
use izar_sizing::{Cache, FORMATS, Footprint, connection_bytes};

use super::{Error, Options};

/// The most cards that a refusal suggests.
const SERVER_CARDS: u32 = 8;

/// A refusal names NCCL's memory for graphs if it is more than this.
const NOTABLE_GRAPH_BYTES: u64 = 1 << 30;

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
    // The cards are connected by now, so NCCL's buffers are missing from what is free.
    let graphs = options.graph_sum_bytes * footprint.graph_sums();
    let steps = footprint.step_bytes(&engine) - connection_bytes(&engine) + graphs;
    let refused = |reason| Error::Memory {
        device: options.device,
        reason,
    };
    let least_cache = match options.cache_bytes {
        0 => footprint
            .cache(&engine)
            .bytes_for(options.max_context.min(config.context).max(1) as u64),
        _ => 0,
    };
    let missing = (weights + steps + least_cache).saturating_sub(free_bytes);
    if missing > 0 {
        let states = footprint.cache(&engine).reserved_bytes();
        let mut reason = format!(
            "{} MiB are missing: the weights need {} MiB, the steps {} MiB and the cache at least {} MiB, but {} MiB \
             are free; {}",
            missing.div_ceil(1 << 20),
            mib(weights),
            mib(steps),
            mib(least_cache),
            mib(free_bytes),
            advice(
                &footprint,
                &engine,
                free_bytes.saturating_sub(graphs),
                free_bytes.saturating_sub(weights + steps)
            ),
        );
        if mib(states) > 0 {
            reason += &format!(
                "; {} MiB of the steps are recurrent states, which a smaller --max-batch reduces",
                mib(states)
            );
        }
        if graphs > NOTABLE_GRAPH_BYTES {
            reason += &format!(
                "; NCCL takes {} MiB of the steps for graphs, which NCCL_CUMEM_ENABLE=0 or engine.card_graphs = false saves",
                mib(graphs)
            );
        }
        return Err(refused(reason));
    }
    let left = free_bytes - weights - steps;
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

/// Says what would fit on cards with `free_bytes`, of which this deployment leaves `left_bytes` for its cache.
fn advice(
    footprint: &Footprint,
    engine: &EngineOptions,
    free_bytes: u64,
    left_bytes: u64,
) -> String {
    let fits = |other: EngineOptions| {
        let context = footprint.context(engine).min(engine.max_context.into());
        let cache = footprint.cache(&other).bytes_for(context).max(CACHE_BYTES);
        footprint.fixed_bytes(&other) + cache <= free_bytes + connection_bytes(engine)
    };
    let mut formats = FORMATS.to_vec();
    if footprint.has_experts() {
        formats.insert(1, Quant::Int4Experts);
    }
    let quant = formats.into_iter().rev().find(|&quant| {
        fits(EngineOptions {
            quant,
            ..engine.clone()
        })
    });
    let mut splits = engine.split + 1..=footprint.max_split().min(SERVER_CARDS);
    let split = splits.find(|&split| {
        fits(EngineOptions {
            split,
            ..engine.clone()
        })
    });
    let context = footprint
        .cache(engine)
        .tokens(footprint.rest_of_card(engine, left_bytes));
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
