//! What `izar models plan` prints: for each precision and number of cards, what remains for the cache.

use izar_common::draft::Draft;
use izar_common::prefix::BLOCK;
use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_common::wire::level;
use izar_sizing::Footprint;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::hardware::Hardware;
use super::{LEAST_CONTEXT, MAX_SPLIT, Open, advice, choose, fit, precisions};
use crate::disks::Need;

/// What a model can do on some kinds of servers, if it has them to itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "scheduler.sizing.report.Report")]
pub struct Report {
    /// The model's context, or the one that was asked for.
    pub context: u64,
    /// The length of the requests that [`Layout::requests`] counts.
    pub request_tokens: u64,
    pub max_batch: u32,
    pub servers: Vec<Server>,
    /// Missing if the size of its files is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<Need>,
}

/// The layouts on one kind of server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "scheduler.sizing.report.Server")]
pub struct Server {
    #[serde(flatten)]
    pub hardware: Hardware,
    /// By the number of cards, and then from the best precision down.
    pub layouts: Vec<Layout>,
    /// The fewest cards that hold the full context, if those of the default layout do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_context_split: Option<u32>,
    /// If no layout fits: how much memory is missing, and what would fit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<String>,
}

/// One way to run a replica. Memory is that of each card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "scheduler.sizing.report.Layout")]
pub struct Layout {
    pub split: u32,
    pub quant: Quant,
    pub fits: bool,
    /// Whether a new deployment would get this layout.
    pub default: bool,
    pub weight_bytes: u64,
    pub step_bytes: u64,
    pub cache_bytes: u64,
    /// The tokens of all running requests together.
    pub cache_tokens: u64,
    /// The most tokens of one request.
    pub context: u64,
    /// How many requests the cache holds at once.
    pub requests: u64,
    /// The budget for LoRA adapters, or 0 if the model takes none. On a card, it is part of `step_bytes`.
    #[serde(default)]
    pub adapter_bytes: u64,
}

/// The options that a report takes as given.
#[derive(Debug, Clone, Copy, Default)]
pub struct Given {
    pub quant: Option<Quant>,
    pub max_context: Option<u32>,
    pub max_batch: Option<u32>,
    /// Whether the checkpoint's draft layers are loaded. A draft model is part of the footprint.
    pub uses_draft_layers: bool,
    /// The sites' feature level, if it is known.
    pub level: Option<u16>,
}

impl Report {
    /// Fails if the model's context is shorter than the given one, or it lacks the draft layers.
    pub fn new(
        footprint: &Footprint,
        hardware: Vec<Hardware>,
        given: Given,
    ) -> Result<Self, String> {
        if given.uses_draft_layers {
            footprint
                .check_draft_layers()
                .map_err(|why| format!("draft: {why}"))?;
        }
        let defaults = EngineOptions::default();
        let engine = EngineOptions {
            quant: given.quant.unwrap_or(defaults.quant),
            max_context: given.max_context.unwrap_or(defaults.max_context),
            max_batch: given.max_batch.unwrap_or(defaults.max_batch),
            draft: given.uses_draft_layers.then_some(Draft::Mtp),
            ..defaults
        };
        let context = footprint.context(&engine);
        let request_tokens = match u64::from(engine.max_context) {
            0 => context.min(LEAST_CONTEXT),
            asked if asked == context => asked,
            asked => return Err(format!("max_context: {asked} is not in 1..={context}")),
        };
        let open = Open {
            quant: given.quant.is_none(),
            split: true,
            cache: true,
            level: given.level.unwrap_or(level::NEWEST),
        };
        let plan = |hardware| server(footprint, hardware, &engine, open, request_tokens);
        Ok(Self {
            context,
            request_tokens,
            max_batch: engine.max_batch,
            servers: hardware.into_iter().map(plan).collect(),
            disks: None,
        })
    }
}

fn server(
    footprint: &Footprint,
    hardware: Hardware,
    engine: &EngineOptions,
    open: Open,
    request_tokens: u64,
) -> Server {
    let device = if hardware.gpus == 0 {
        Device::Cpu
    } else {
        Device::AnyCuda
    };
    let engine = EngineOptions {
        device,
        ..engine.clone()
    };
    let free = hardware.usable_bytes();
    let most = hardware.gpus.clamp(1, MAX_SPLIT).min(footprint.max_split());
    let room = |engine: &EngineOptions| Vec::from_iter((engine.split <= most).then_some(free));
    let default = choose(footprint, &engine, open, room);
    let full_context_split = default
        .as_ref()
        .and_then(|choice| advice::full_context_split(footprint, choice, room));
    let default = default.map(|choice| (choice.engine.split, choice.engine.quant));

    let layout = |engine: EngineOptions| {
        let choice = fit(footprint, &engine, true, free);
        let cache_bytes = choice.as_ref().map_or(0, |choice| choice.cache_bytes);
        let cache_tokens = footprint.cache(&engine).tokens(cache_bytes);
        Layout {
            split: engine.split,
            quant: engine.quant,
            fits: choice.is_some(),
            default: default == Some((engine.split, engine.quant)),
            weight_bytes: footprint.weight_bytes(&engine),
            step_bytes: footprint.step_bytes(&engine),
            cache_bytes,
            cache_tokens,
            adapter_bytes: footprint.adapter_bytes(&engine),
            context: cache_tokens.min(footprint.context(&engine)),
            requests: cache_tokens / request_tokens.next_multiple_of(BLOCK as u64),
        }
    };
    let quants = match open.quant {
        true => precisions(footprint, &engine, open.level),
        false => vec![engine.quant],
    };
    let is_shown = |split: &u32| {
        split.is_power_of_two()
            || *split == most
            || Some(*split) == full_context_split
            || default.is_some_and(|(chosen, _)| chosen == *split)
    };
    let engine = &engine;
    let layouts: Vec<Layout> = (1..=most)
        .filter(is_shown)
        .flat_map(|split| {
            quants.iter().map(move |&quant| EngineOptions {
                quant,
                split,
                ..engine.clone()
            })
        })
        .filter(|engine| engine.check().is_ok())
        .map(layout)
        .collect();
    let is_short = default.is_none() && !layouts.is_empty();
    Server {
        hardware,
        layouts,
        full_context_split,
        shortfall: is_short.then(|| advice::shortfall(footprint, engine, open, room)),
    }
}
