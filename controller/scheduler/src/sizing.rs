//! Chooses the precision, the split and the cache that an operator has left open.
//!
//! Quality comes first: the checkpoint's own precision on more cards beats rounded weights on fewer.
//! The choice is made once, and stored with the deployment, so its answers never change by themselves.

pub mod advice;
pub mod hardware;
pub mod report;

use izar_common::wire::agent::{CACHE_BYTES, Device, EngineOptions, Kernels, Quant};
use izar_common::wire::level;
use izar_sizing::Footprint;

/// The maximum processes per worker: twice the device count of the largest common servers.
pub const MAX_SPLIT: u32 = 16;

/// A model does not count as fitting if less context remains, unless the operator has asked for less.
pub const LEAST_CONTEXT: u64 = 4096;

/// Percentage of an agent's memory that its workers may use. The rest is for the system and the
/// agent itself.
pub const MEMORY_SHARE: u64 = 90;

/// The options that may be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Open {
    pub quant: bool,
    pub split: bool,
    pub cache: bool,
    /// The sites' feature level, which limits the formats.
    pub level: u16,
}

/// Options that fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub engine: EngineOptions,
    /// The cache of each process or card.
    pub cache_bytes: u64,
}

/// Returns the best options that fit. `room` returns the memory of each process or card, for each
/// replica that some options would find a place for, the largest first.
pub fn choose(
    footprint: &Footprint,
    engine: &EngineOptions,
    open: Open,
    room: impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<Choice> {
    let candidates = candidates(footprint, engine, open);
    candidates.into_iter().find_map(|engine| {
        // The smallest place that is large enough, so that as many replicas as possible fit.
        room(&engine)
            .into_iter()
            .rev()
            .find_map(|free| fit(footprint, &engine, open.cache, free))
    })
}

/// The options that [`choose`] tries, the best first.
fn candidates(footprint: &Footprint, engine: &EngineOptions, open: Open) -> Vec<EngineOptions> {
    let quants = match open.quant {
        true => precisions(footprint, engine, open.level),
        false => vec![engine.quant],
    };
    // More processes do not give a host more memory.
    let splits = match open.split && engine.device.is_cuda() {
        true => 1..=MAX_SPLIT,
        false => engine.split..=engine.split,
    };
    let candidates = quants.into_iter().flat_map(|quant| {
        splits.clone().map(move |split| EngineOptions {
            quant,
            split,
            ..engine.clone()
        })
    });
    candidates.filter(|engine| engine.check().is_ok()).collect()
}

/// Sizes the cache for a process or card with this much memory; `None` if the model does not fit.
pub fn fit(
    footprint: &Footprint,
    engine: &EngineOptions,
    is_cache_open: bool,
    free_bytes: u64,
) -> Option<Choice> {
    let left = free_bytes.checked_sub(footprint.fixed_bytes(engine))?;
    let mut engine = engine.clone();
    if is_cache_open && engine.device == Device::Cpu {
        // The other half is for other models, and for this one's next revision.
        engine.cache_bytes = host_cache(footprint, &engine, left / 2);
    }
    let cache_bytes = match engine.cache_budget() {
        0 => footprint.rest_of_card(&engine, left),
        bytes => bytes,
    };
    let fits =
        engine.split <= footprint.max_split() && least_bytes(footprint, &engine) <= free_bytes;
    fits.then_some(Choice {
        engine,
        cache_bytes,
    })
}

/// The `cache_bytes` of a worker on a CPU: one full context, if `share_bytes` allow it.
pub fn host_cache(footprint: &Footprint, engine: &EngineOptions, share_bytes: u64) -> u64 {
    let full = footprint.cache(engine).bytes_for(footprint.context(engine));
    match full.min(share_bytes).max(least_cache(footprint, engine)) {
        ..=CACHE_BYTES => 0,
        bytes => bytes.div_ceil(1 << 20).saturating_mul(1 << 20),
    }
}

/// The least memory of each process or card of a worker.
pub fn least_bytes(footprint: &Footprint, engine: &EngineOptions) -> u64 {
    let cache = match engine.cache_budget() {
        // See `Footprint::rest_of_card`.
        0 if engine.split > 1 => least_cache(footprint, engine)
            .div_ceil(99)
            .saturating_mul(100),
        0 => least_cache(footprint, engine),
        bytes => bytes,
    };
    footprint.fixed_bytes(engine).saturating_add(cache)
}

fn least_cache(footprint: &Footprint, engine: &EngineOptions) -> u64 {
    let tokens = match engine.max_context {
        0 => footprint.context(engine).min(LEAST_CONTEXT),
        _ => footprint.context(engine),
    };
    footprint.cache(engine).bytes_for(tokens)
}

/// The format that keeps a language model's quality on a device.
pub fn best_precision(footprint: Option<&Footprint>, engine: &EngineOptions) -> Quant {
    match engine.device {
        Device::Cpu if footprint.is_some_and(Footprint::is_int4) => Quant::Int4,
        Device::Cpu => Quant::Int8,
        _ if engine.kernels == Kernels::Reference => Quant::F32,
        _ => Quant::Native,
    }
}

/// That format, followed by each that needs less memory. Of a mixture of experts, only the routed
/// experts go below 8 bits, if the sites' feature `level` has a format for that.
pub fn precisions(footprint: &Footprint, engine: &EngineOptions, level: u16) -> Vec<Quant> {
    let bytes = |quant| {
        footprint.weight_bytes(&EngineOptions {
            quant,
            ..engine.clone()
        })
    };
    let best = best_precision(Some(footprint), engine);
    // A few percent are not worth rounding the weights again.
    let limit = bytes(best) / 10 * 9;
    let smallest = match footprint.has_experts() && level >= level::THIRD {
        true => Quant::Int4Experts,
        false => Quant::Int4,
    };
    let smaller = [Quant::F16, Quant::Int8, smallest]
        .into_iter()
        .filter(|quant| bytes(*quant) < limit);
    std::iter::once(best).chain(smaller).collect()
}
