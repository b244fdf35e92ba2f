//! Tells an operator what a model lacks, and which options would help. `izar models plan` and
//! `izar models deploy` say the same, and every option that is named has been checked to fit.

use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_sizing::ModelFootprint;

use super::{
    AutoSizingFlags, FittedEngineOptions, MAX_SPLIT_RANKS, candidate_options, choose_options,
    fit_into_memory, host_cache_bytes, min_cache_bytes, min_memory_bytes, split_preference,
};

/// A shorter context is proposed in multiples of this.
const CONTEXT_LENGTH_ROUNDING_TOKENS: u32 = 256;

/// The options that come closest to fitting.
struct ClosestFitEngineOptions {
    engine: EngineOptions,
    needed_bytes: u64,
    free_bytes: u64,
}

/// The best split that holds a full context in the format of `choice`, if its own GPUs do not. The order of splits and
/// `available_memory` are those of [`choose_options`].
pub fn full_context_split(
    footprint: &ModelFootprint,
    choice: &FittedEngineOptions,
    available_memory: impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<u32> {
    let holds_full_context = |choice: &FittedEngineOptions| {
        let tokens = footprint
            .kv_cache(&choice.engine)
            .tokens(choice.cache_bytes);
        tokens >= footprint.max_context(&choice.engine)
    };
    // Only a KV cache that takes the rest of its GPUs grows with them.
    if choice.engine.kv_cache_budget() > 0 || holds_full_context(choice) {
        return None;
    }
    let larger = with_more_gpus(&choice.engine).filter(|engine| {
        let free = available_memory(engine).first().copied();
        let choice = free.and_then(|free| fit_into_memory(footprint, engine, false, free));
        choice.as_ref().is_some_and(holds_full_context)
    });
    larger
        .map(|engine| engine.split)
        .min_by_key(|&split| split_preference(footprint, split))
}

/// Says how much memory is missing, and what would fit. For options for which [`choose_options`] finds nothing.
pub fn describe_shortfall(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    auto: AutoSizingFlags,
    available_memory: impl Fn(&EngineOptions) -> Vec<u64>,
) -> String {
    let mut remedies = Vec::from_iter(suggest_other_format(
        footprint,
        engine,
        auto,
        &available_memory,
    ));
    let missing = match ClosestFitEngineOptions::find(footprint, engine, auto, &available_memory) {
        Some(closest) => {
            remedies.extend(match engine.cache_bytes {
                0 => closest.suggest_shorter_context(footprint),
                _ => closest.suggest_smaller_cache(footprint),
            });
            remedies.extend(closest.suggest_smaller_batch(footprint, auto.cache));
            remedies.extend(closest.suggest_larger_server(footprint, &available_memory));
            closest.describe()
        }
        None => format!("no server has {} usable GPUs in a row", engine.split),
    };
    if remedies.is_empty() {
        format!("{missing}; it needs a server with more memory")
    } else {
        format!("{missing}; it would fit {}", remedies.join(", or "))
    }
}

/// The best format and split that fit, whatever the operator has asked for.
fn suggest_other_format(
    footprint: &ModelFootprint,
    engine: &EngineOptions,
    auto: AutoSizingFlags,
    available_memory: &impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<String> {
    let best = |engine: &EngineOptions, quant| {
        let auto = AutoSizingFlags {
            quant,
            split: true,
            ..auto
        };
        choose_options(footprint, engine, auto, available_memory)
    };
    // A mixture of experts gets int4 only on request.
    let int4 = EngineOptions {
        quant: WeightQuantization::Int4,
        ..engine.clone()
    };
    let fitting = best(engine, true).or_else(|| best(&int4, false))?.engine;
    let caveat = match fitting.quant {
        WeightQuantization::Int4 if footprint.is_moe() && !footprint.is_int4() => {
            " (which rounds attention and shared experts to 4 bits too)"
        }
        _ => "",
    };
    Some(format!(
        "with --quant {} --split {}{caveat}",
        fitting.quant, fitting.split
    ))
}

fn with_more_gpus(engine: &EngineOptions) -> impl Iterator<Item = EngineOptions> {
    let splits = (engine.split + 1..=MAX_SPLIT_RANKS).filter(|_| engine.device.is_cuda());
    splits
        .map(|split| EngineOptions {
            split,
            ..engine.clone()
        })
        .filter(|engine| engine.check().is_ok())
}

impl ClosestFitEngineOptions {
    fn find(
        footprint: &ModelFootprint,
        engine: &EngineOptions,
        auto: AutoSizingFlags,
        available_memory: &impl Fn(&EngineOptions) -> Vec<u64>,
    ) -> Option<Self> {
        let measure = |mut engine: EngineOptions| {
            if auto.cache && engine.device == ComputeDevice::Cpu {
                engine.cache_bytes = host_cache_bytes(footprint, &engine, 0);
            }
            Some(Self {
                needed_bytes: min_memory_bytes(footprint, &engine),
                free_bytes: *available_memory(&engine).first()?,
                engine,
            })
        };
        candidate_options(footprint, engine, auto)
            .into_iter()
            .filter(|engine| engine.split <= footprint.max_split())
            .filter_map(measure)
            .min_by_key(Self::missing_bytes)
    }

    fn missing_bytes(&self) -> u64 {
        self.needed_bytes.saturating_sub(self.free_bytes)
    }

    fn describe(&self) -> String {
        let location = match (self.engine.device.is_cuda(), self.engine.split) {
            (true, 1) => "on one GPU".to_owned(),
            (true, split) => format!("on each of {split} GPUs"),
            (false, 1) => "of memory".to_owned(),
            (false, split) => format!("for each of {split} processes"),
        };
        format!(
            "in {} it needs {} MiB {location}, and {} MiB of that are missing",
            self.engine.quant,
            self.needed_bytes.div_ceil(1 << 20),
            self.missing_bytes().div_ceil(1 << 20)
        )
    }

    fn suggest_shorter_context(&self, footprint: &ModelFootprint) -> Option<String> {
        let fits = |&max_context: &u32| {
            let engine = EngineOptions {
                max_context,
                ..self.engine.clone()
            };
            fit_into_memory(footprint, &engine, true, self.free_bytes).is_some()
        };
        let steps = footprint.max_context(&self.engine) as u32 / CONTEXT_LENGTH_ROUNDING_TOKENS;
        let contexts: Vec<u32> = (1..=steps)
            .map(|step| step * CONTEXT_LENGTH_ROUNDING_TOKENS)
            .collect();
        let longest = contexts[..contexts.partition_point(fits)].last()?;
        Some(format!("with --max-context {longest}"))
    }

    fn suggest_smaller_batch(
        &self,
        footprint: &ModelFootprint,
        is_cache_auto: bool,
    ) -> Option<String> {
        let fits = |&max_batch: &u32| {
            let engine = EngineOptions {
                max_batch,
                ..self.engine.clone()
            };
            fit_into_memory(footprint, &engine, is_cache_auto, self.free_bytes).is_some()
        };
        let halves = (1..u32::BITS).map(|times| self.engine.max_batch >> times);
        let largest = halves.take_while(|batch| *batch > 0).find(fits)?;
        Some(format!("with --max-batch {largest}"))
    }

    fn suggest_smaller_cache(&self, footprint: &ModelFootprint) -> Option<String> {
        let fixed_bytes = footprint.fixed_bytes(&self.engine);
        let mib = self.free_bytes.checked_sub(fixed_bytes)? >> 20;
        (mib << 20 >= min_cache_bytes(footprint, &self.engine))
            .then(|| format!("with --cache-mib {mib} on an otherwise empty server"))
    }

    /// Suggests a server with more GPUs than any present one has.
    fn suggest_larger_server(
        &self,
        footprint: &ModelFootprint,
        available_memory: &impl Fn(&EngineOptions) -> Vec<u64>,
    ) -> Option<String> {
        let engine = with_more_gpus(&self.engine)
            .find(|engine| fit_into_memory(footprint, engine, false, self.free_bytes).is_some())?;
        available_memory(&engine)
            .is_empty()
            .then(|| format!("on a server with {} such GPUs", engine.split))
    }
}
