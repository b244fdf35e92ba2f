//! What `izar models plan` prints: for each precision and number of GPUs, what remains for the KV cache.

use izar_common::draft::DraftMethod;
use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_sizing::ModelFootprint;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::hardware::ServerDeviceGroup;
use super::{
    AutoSizingFlags, MAX_SPLIT_RANKS, MIN_CONTEXT_TOKENS, USABLE_HOST_MEMORY_PERCENT, advice,
    candidate_precisions, choose_options, default_batch, fit_into_memory, grow_cache_for_batch,
};
use crate::disks::DiskRequirement;

/// What a model can do on some kinds of servers, if it has them to itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SizingReport {
    /// The model's context, or the one that was asked for.
    pub context: u64,
    /// The length of the requests that [`Layout::requests`] counts.
    pub request_tokens: u64,
    // That of the default layout on the first server that has one.
    pub max_batch: u32,
    pub servers: Vec<ServerReplicaLayouts>,
    /// Missing if the size of its files is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<DiskRequirement>,
}

/// The layouts on one kind of server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServerReplicaLayouts {
    #[serde(flatten)]
    pub hardware: ServerDeviceGroup,
    /// By the number of cards, and then from the best precision down.
    pub layouts: Vec<ReplicaLayout>,
    /// The fewest cards that hold the full context, evenly if possible, if those of the default layout do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_context_split: Option<u32>,
    /// If no layout fits: how much memory is missing, and what would fit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<String>,
}

/// One way to run a replica. Memory is that of each card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaLayout {
    pub split: u32,
    pub quant: WeightQuantization,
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
    /// The host memory of a replica while it calibrates, before it loads its weights. 0 if it does not.
    #[serde(default)]
    pub calibration_bytes: u64,
    /// The host memory of a replica's n-gram tables, beside all of the above. 0 if the model has none.
    #[serde(default)]
    pub ngram_table_bytes: u64,
    /// Whether the host has that memory. If not, the disk sets the speed. Missing without tables, or if it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ngram_tables_fit: Option<bool>,
}

/// The options that are fixed for a report.
#[derive(Debug, Clone, Copy, Default)]
pub struct SizingReportOptions {
    pub quant: Option<WeightQuantization>,
    pub max_context: Option<u32>,
    pub max_batch: Option<u32>,
    /// Whether the checkpoint's draft layers are loaded. A draft model is part of the footprint.
    pub uses_draft_layers: bool,
}

impl SizingReport {
    /// Fails if the model's context is shorter than the requested one, or it lacks the draft layers.
    pub fn new(
        footprint: &ModelFootprint,
        hardware: Vec<ServerDeviceGroup>,
        inputs: SizingReportOptions,
    ) -> Result<Self, String> {
        if inputs.uses_draft_layers {
            footprint
                .check_draft_layers()
                .map_err(|reason| format!("draft: {reason}"))?;
        }
        let defaults = EngineOptions::default();
        let engine = EngineOptions {
            quant: inputs.quant.unwrap_or(defaults.quant),
            max_context: inputs.max_context.unwrap_or(defaults.max_context),
            max_batch: inputs.max_batch.unwrap_or(defaults.max_batch),
            draft: inputs.uses_draft_layers.then_some(DraftMethod::Mtp),
            ..defaults
        };
        let context = footprint.max_context(&engine);
        let request_tokens = match u64::from(engine.max_context) {
            0 => context.min(MIN_CONTEXT_TOKENS),
            requested if requested == context => requested,
            requested => return Err(format!("max_context: {requested} is not in 1..={context}")),
        };
        let auto = AutoSizingFlags {
            quant: inputs.quant.is_none(),
            split: true,
            cache: true,
        };
        let is_batch_auto = inputs.max_batch.is_none();
        let size_one = |hardware| {
            size_server(
                footprint,
                hardware,
                &engine,
                auto,
                is_batch_auto,
                request_tokens,
            )
        };
        let (servers, batches): (Vec<_>, Vec<_>) = hardware.into_iter().map(size_one).unzip();
        let first_batch = batches.into_iter().flatten().next();
        Ok(Self {
            context,
            request_tokens,
            max_batch: first_batch.unwrap_or(engine.max_batch),
            servers,
            disks: None,
        })
    }
}

/// Also returns the batch of the default layout, if there is one.
fn size_server(
    footprint: &ModelFootprint,
    hardware: ServerDeviceGroup,
    engine: &EngineOptions,
    auto: AutoSizingFlags,
    is_batch_auto: bool,
    request_tokens: u64,
) -> (ServerReplicaLayouts, Option<u32>) {
    let device = if hardware.gpus == 0 {
        ComputeDevice::Cpu
    } else {
        ComputeDevice::AnyCuda
    };
    let engine = EngineOptions {
        device,
        ..engine.clone()
    };
    let free_bytes = hardware.usable_bytes();
    let max_split = hardware
        .gpus
        .clamp(1, MAX_SPLIT_RANKS)
        .min(footprint.max_split());
    let available_memory =
        |engine: &EngineOptions| Vec::from_iter((engine.split <= max_split).then_some(free_bytes));
    let default = choose_options(footprint, &engine, auto, available_memory);
    let full_context_split = default
        .as_ref()
        .and_then(|choice| advice::full_context_split(footprint, choice, available_memory));
    let batch_of = |engine: &EngineOptions| {
        if is_batch_auto {
            default_batch(footprint, engine, free_bytes)
        } else {
            engine.max_batch
        }
    };
    let max_batch = default.as_ref().map(|choice| batch_of(&choice.engine));
    let default = default.map(|choice| (choice.engine.split, choice.engine.quant));

    let ngram_table_bytes = footprint.ngram_table_bytes();
    let host_bytes = hardware
        .host_memory_bytes
        .filter(|_| ngram_table_bytes > 0)
        .map(|bytes| bytes / 100 * USABLE_HOST_MEMORY_PERCENT);

    let layout = |mut engine: EngineOptions| {
        engine.max_batch = batch_of(&engine);
        let choice = fit_into_memory(footprint, &engine, true, free_bytes)
            .map(|choice| grow_cache_for_batch(footprint, choice, free_bytes));
        let cache_bytes = choice.as_ref().map_or(0, |choice| choice.cache_bytes);
        let cache_tokens = footprint.kv_cache(&engine).tokens(cache_bytes);
        let serving_host_bytes = match device {
            ComputeDevice::Cpu => footprint.fixed_bytes(&engine) + cache_bytes,
            _ => 0,
        };
        ReplicaLayout {
            split: engine.split,
            quant: engine.quant,
            fits: choice.is_some(),
            default: default == Some((engine.split, engine.quant)),
            weight_bytes: footprint.weight_bytes(&engine),
            step_bytes: footprint.step_bytes(&engine),
            cache_bytes,
            cache_tokens,
            adapter_bytes: footprint.adapter_bytes(&engine),
            calibration_bytes: footprint.calibration_bytes(&EngineOptions {
                is_calibrated: true,
                ..engine.clone()
            }),
            ngram_table_bytes,
            ngram_tables_fit: host_bytes
                .map(|bytes| ngram_table_bytes <= bytes.saturating_sub(serving_host_bytes)),
            context: cache_tokens.min(footprint.max_context(&engine)),
            requests: cache_tokens / request_tokens.next_multiple_of(PREFIX_BLOCK_TOKENS as u64),
        }
    };
    let quants = if auto.quant {
        candidate_precisions(footprint, &engine)
    } else {
        vec![engine.quant]
    };
    let is_shown = |split: &u32| {
        split.is_power_of_two()
            || *split == max_split
            || Some(*split) == full_context_split
            || default.is_some_and(|(chosen, _)| chosen == *split)
    };
    let engine = &engine;
    let layouts: Vec<ReplicaLayout> = (1..=max_split)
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
    let has_shortfall = default.is_none() && !layouts.is_empty();
    let server = ServerReplicaLayouts {
        hardware,
        layouts,
        full_context_split,
        shortfall: has_shortfall
            .then(|| advice::describe_shortfall(footprint, engine, auto, available_memory)),
    };
    (server, max_batch)
}
