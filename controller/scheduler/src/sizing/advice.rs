//! Tells an operator what a model lacks, and which options would help. `izar models plan` and
//! `izar models deploy` say the same, and every option that is named has been checked to fit.

use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_sizing::Footprint;

use super::{
    Choice, MAX_SPLIT, Open, candidates, choose, fit, host_cache, least_bytes, least_cache,
};

/// A shorter context is proposed in multiples of this.
const CONTEXT_STEP: u32 = 256;

/// The options that come closest to fitting.
struct Closest {
    engine: EngineOptions,
    needed_bytes: u64,
    free_bytes: u64,
}

/// The fewest cards that hold a full context in the format of `choice`, if its own cards do not.
/// `room` is that of [`choose`].
pub fn full_context_split(
    footprint: &Footprint,
    choice: &Choice,
    room: impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<u32> {
    let is_full = |choice: &Choice| {
        let tokens = footprint.cache(&choice.engine).tokens(choice.cache_bytes);
        tokens >= footprint.context(&choice.engine)
    };
    // Only a cache that takes the rest of its cards grows with them.
    if choice.engine.cache_budget() > 0 || is_full(choice) {
        return None;
    }
    let mut larger = with_more_cards(&choice.engine);
    let found = larger.find(|engine| {
        let free = room(engine).first().copied();
        let choice = free.and_then(|free| fit(footprint, engine, false, free));
        choice.as_ref().is_some_and(is_full)
    });
    found.map(|engine| engine.split)
}

/// Says how much memory is missing, and what would fit. For options for which [`choose`] finds nothing.
pub fn shortfall(
    footprint: &Footprint,
    engine: &EngineOptions,
    open: Open,
    room: impl Fn(&EngineOptions) -> Vec<u64>,
) -> String {
    let mut remedies = Vec::from_iter(other_format(footprint, engine, open, &room));
    let missing = match Closest::find(footprint, engine, open, &room) {
        Some(closest) => {
            remedies.extend(match engine.cache_bytes {
                0 => closest.shorter_context(footprint),
                _ => closest.smaller_cache(footprint),
            });
            remedies.extend(closest.smaller_batch(footprint));
            remedies.extend(closest.larger_server(footprint, &room));
            closest.describe()
        }
        None => format!("no server has {} usable GPUs in a row", engine.split),
    };
    match remedies.is_empty() {
        true => format!("{missing}; it needs a server with more memory"),
        false => format!("{missing}; it would fit {}", remedies.join(", or ")),
    }
}

/// The best format and split that fit, whatever the operator has asked for.
fn other_format(
    footprint: &Footprint,
    engine: &EngineOptions,
    open: Open,
    room: &impl Fn(&EngineOptions) -> Vec<u64>,
) -> Option<String> {
    let best = |engine: &EngineOptions, quant| {
        let open = Open {
            quant,
            split: true,
            ..open
        };
        choose(footprint, engine, open, room)
    };
    // A mixture of experts gets int4 only on request.
    let int4 = EngineOptions {
        quant: Quant::Int4,
        ..engine.clone()
    };
    let found = best(engine, true).or_else(|| best(&int4, false))?.engine;
    let loss = match found.quant {
        Quant::Int4 if footprint.has_experts() && !footprint.is_int4() => {
            " (which rounds attention and shared experts to 4 bits too)"
        }
        _ => "",
    };
    Some(format!(
        "with --quant {} --split {}{loss}",
        found.quant, found.split
    ))
}

fn with_more_cards(engine: &EngineOptions) -> impl Iterator<Item = EngineOptions> {
    let splits = (engine.split + 1..=MAX_SPLIT).filter(|_| engine.device.is_cuda());
    splits
        .map(|split| EngineOptions {
            split,
            ..engine.clone()
        })
        .filter(|engine| engine.check().is_ok())
}

impl Closest {
    fn find(
        footprint: &Footprint,
        engine: &EngineOptions,
        open: Open,
        room: &impl Fn(&EngineOptions) -> Vec<u64>,
    ) -> Option<Self> {
        let measure = |mut engine: EngineOptions| {
            if open.cache && engine.device == Device::Cpu {
                engine.cache_bytes = host_cache(footprint, &engine, 0);
            }
            Some(Self {
                needed_bytes: least_bytes(footprint, &engine),
                free_bytes: *room(&engine).first()?,
                engine,
            })
        };
        candidates(footprint, engine, open)
            .into_iter()
            .filter(|engine| engine.split <= footprint.max_split())
            .filter_map(measure)
            .min_by_key(Self::missing_bytes)
    }

    fn missing_bytes(&self) -> u64 {
        self.needed_bytes.saturating_sub(self.free_bytes)
    }

    fn describe(&self) -> String {
        let place = match (self.engine.device.is_cuda(), self.engine.split) {
            (true, 1) => "on one GPU".to_owned(),
            (true, split) => format!("on each of {split} GPUs"),
            (false, 1) => "of memory".to_owned(),
            (false, split) => format!("for each of {split} processes"),
        };
        format!(
            "in {} it needs {} MiB {place}, and {} MiB of that are missing",
            self.engine.quant,
            self.needed_bytes.div_ceil(1 << 20),
            self.missing_bytes().div_ceil(1 << 20)
        )
    }

    fn shorter_context(&self, footprint: &Footprint) -> Option<String> {
        let fits = |&max_context: &u32| {
            let engine = EngineOptions {
                max_context,
                ..self.engine.clone()
            };
            fit(footprint, &engine, true, self.free_bytes).is_some()
        };
        let steps = footprint.context(&self.engine) as u32 / CONTEXT_STEP;
        let contexts: Vec<u32> = (1..=steps).map(|step| step * CONTEXT_STEP).collect();
        let longest = contexts[..contexts.partition_point(fits)].last()?;
        Some(format!("with --max-context {longest}"))
    }

    fn smaller_batch(&self, footprint: &Footprint) -> Option<String> {
        let fits = |&max_batch: &u32| {
            let engine = EngineOptions {
                max_batch,
                ..self.engine.clone()
            };
            fit(footprint, &engine, true, self.free_bytes).is_some()
        };
        let halves = (1..u32::BITS).map(|times| self.engine.max_batch >> times);
        let largest = halves.take_while(|batch| *batch > 0).find(fits)?;
        Some(format!("with --max-batch {largest}"))
    }

    fn smaller_cache(&self, footprint: &Footprint) -> Option<String> {
        let fixed = footprint.fixed_bytes(&self.engine);
        let mib = self.free_bytes.checked_sub(fixed)? >> 20;
        (mib << 20 >= least_cache(footprint, &self.engine))
            .then(|| format!("with --cache-mib {mib}"))
    }

    /// More cards than any server has.
    fn larger_server(
        &self,
        footprint: &Footprint,
        room: &impl Fn(&EngineOptions) -> Vec<u64>,
    ) -> Option<String> {
        let engine = with_more_cards(&self.engine)
            .find(|engine| fit(footprint, engine, false, self.free_bytes).is_some())?;
        room(&engine)
            .is_empty()
            .then(|| format!("on a server with {} such GPUs", engine.split))
    }
}
