//! The part of a deployment that names an external engine. What such an engine would ignore is refused.

use std::collections::BTreeSet;

use izar_common::engines::ModelEngineKind;
use izar_common::manifest::{self, ModelManifest};
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_common::wire::external::{
    ExternalEngineKind, ExternalEngineSpec, MAX_SERVERS_PER_REPLICA,
};
use izar_scheduler::fleet::{AgentView, FleetView};
use izar_scheduler::gpu_inventory;
use izar_state::RegisteredModel;

use super::{Deploy, Error, ReplicaSplitSetting, check_range};

/// The name of the built-in engine.
const BUILT_IN_ENGINE_NAME: &str = "izar";
/// llama.cpp reserves a whole context for each request of a batch.
const DEFAULT_LLAMA_CPP_BATCH_SEQUENCES: u32 = 4;
/// Percentage of a GPU that `--split auto` fills with weights at most.
const MAX_GPU_WEIGHTS_PERCENT: u64 = 75;

/// The engine after the change; `None` for the built-in one.
pub fn choose_engine(
    request: &Deploy,
    base: &EngineOptions,
    model: &RegisteredModel,
    fleet: &FleetView,
) -> Result<Option<Box<ExternalEngineSpec>>, Error> {
    let manifest = &model.manifest;
    let old = base.external.as_deref();
    let name = request
        .engine
        .as_deref()
        .or(old.map(|old| &old.name[..]))
        .or(manifest.imported_for());
    let Some(name) = name.filter(|name| *name != BUILT_IN_ENGINE_NAME) else {
        refuse_if(
            manifest.imported_for().is_some(),
            "engine: the model was imported for an external engine; import it without --engine",
        )?;
        refuse_if(
            request.nodes.is_some_and(|nodes| nodes != 1),
            "nodes: only vLLM and SGLang span servers; add --engine",
        )?;
        refuse_if(
            request.engine_options.is_some(),
            "engine_options: they need an external engine; add --engine",
        )?;
        return Ok(None);
    };

    let old = old.filter(|old| old.name == name);
    let offering_agents = || {
        fleet
            .agents
            .iter()
            .filter(|(_, view)| offers_engine(view, name))
    };
    let offered = offering_agents()
        .next()
        .map(|(_, view)| &view.engine_offers.engines[name]);
    let (kind, attached) = match (offered, old) {
        (Some(offer), _) if old.is_none() || request.engine.is_some() => {
            (offer.kind, offer.attached)
        }
        (_, Some(old)) => (old.kind, old.attached),
        _ => return Err(unknown_engine(name, fleet)),
    };
    // Options and servers belong to one engine, so another starts from the defaults.
    let nodes = request.nodes.or(old.map(|old| old.nodes)).unwrap_or(1);
    let options = request
        .engine_options
        .as_ref()
        .or(old.map(|old| &old.options));
    let external = ExternalEngineSpec {
        name: name.to_owned(),
        kind,
        attached,
        options: options.cloned().unwrap_or_default(),
        nodes: check_range("nodes", nodes, 1, MAX_SERVERS_PER_REPLICA)?,
        group: None,
    };
    external.check().map_err(Error::Invalid)?;
    check_request(request, &external)?;
    check_model(manifest, &external)?;

    let mismatches = offering_agents().map(|(agent, view)| {
        Some(format!(
            "engine: {agent} {}",
            view.engine_offers.find(&external).err()?
        ))
    });
    match mismatches.collect::<Option<Vec<_>>>().as_deref() {
        Some([why, ..]) => Err(Error::Invalid(why.clone())),
        _ => Ok(Some(Box::new(external))),
    }
}

/// Fills in what the request leaves open, and resets the settings of the built-in engine.
pub fn fill_defaults(
    request: &Deploy,
    old: Option<&EngineOptions>,
    model: &RegisteredModel,
    fleet: &FleetView,
    engine: &mut EngineOptions,
) -> Result<(), Error> {
    let Some(external) = engine.external.take() else {
        return Ok(());
    };
    let agents = fleet
        .agents
        .values()
        .filter(|view| offers_engine(view, &external.name));
    let gpus = agents
        .filter_map(|view| gpu_inventory::offered_gpus(view, false).ok())
        .max_by_key(Vec::len)
        .unwrap_or_default();

    let is_new = old.is_none_or(EngineOptions::is_attached);
    let device = match request.device {
        _ if external.attached => ComputeDevice::Cpu,
        None if is_new && !gpus.is_empty() => ComputeDevice::AnyCuda,
        _ => engine.device,
    };
    refuse_if(
        device == ComputeDevice::Wgpu,
        "device: an external engine takes cpu or cuda",
    )?;

    let is_auto = request
        .split
        .map_or(is_new && device == ComputeDevice::AnyCuda, |split| {
            split == ReplicaSplitSetting::Auto
        });
    let split = match gpus.first().and_then(|gpu| gpu.memory_bytes) {
        _ if external.attached => 1,
        Some(memory) if is_auto && device.is_cuda() => {
            let weights: u64 = model.manifest.files.iter().map(|file| file.bytes).sum();
            let capacity_bytes = memory / 100 * MAX_GPU_WEIGHTS_PERCENT * u64::from(external.nodes);
            weights
                .div_ceil(capacity_bytes.max(1))
                .next_power_of_two()
                .min(gpus.len() as u64) as u32
        }
        _ => engine.split,
    };

    let old_kind = old.and_then(|old| Some(old.external.as_ref()?.kind));
    let becomes_llama = external.kind == ExternalEngineKind::LlamaCpp
        && old_kind != Some(ExternalEngineKind::LlamaCpp);
    *engine = EngineOptions {
        max_batch: request.max_batch.unwrap_or(if becomes_llama {
            DEFAULT_LLAMA_CPP_BATCH_SEQUENCES
        } else {
            engine.max_batch
        }),
        max_context: engine.max_context,
        threads: if supports_thread_count(&external) {
            engine.threads
        } else {
            0
        },
        device,
        split,
        quant: WeightQuantization::Native,
        external: Some(external),
        ..EngineOptions::default()
    };
    Ok(())
}

fn supports_thread_count(external: &ExternalEngineSpec) -> bool {
    external.kind == ExternalEngineKind::LlamaCpp && !external.attached
}

fn check_request(request: &Deploy, external: &ExternalEngineSpec) -> Result<(), Error> {
    refuse_if(
        request.threads.is_some_and(|threads| threads > 0) && !supports_thread_count(external),
        "threads: this engine chooses its own threads",
    )?;
    for (field, is_set) in [
        (
            "quant",
            request
                .quant
                .is_some_and(|quant| quant != WeightQuantization::Native),
        ),
        ("rounding", request.rounding.is_some()),
        ("activations", request.activations.is_some()),
        ("kernels", request.kernels.is_some()),
        ("cache_type", request.cache_type.is_some()),
        ("cache_bytes", request.cache_bytes.is_some()),
    ] {
        refuse_if(
            is_set,
            &format!("{field}: it applies only to Izar's own engine; use --engine-option"),
        )?;
    }
    for (field, is_set) in [
        (
            "device",
            request
                .device
                .is_some_and(|device| device != ComputeDevice::Cpu),
        ),
        ("split", request.split.is_some()),
        ("nodes", external.nodes > 1),
        ("engine_options", !external.options.is_empty()),
    ] {
        refuse_if(
            is_set && external.attached,
            &format!(
                "{field}: {} is a running server, which keeps its own settings",
                external.name
            ),
        )?;
    }
    for size in ["cpu-offload-gb", "kv-offloading-size", "hicache-size"] {
        let is_size = |value: &String| value.parse().is_ok_and(|gb: f64| (0.0..1e6).contains(&gb));
        refuse_if(
            !external.options.get(size).is_none_or(is_size),
            &format!("engine_options: {size} must be a number of gigabytes, such as 64"),
        )?;
    }
    refuse_if(
        external.nodes > 1 && external.kind == ExternalEngineKind::LlamaCpp,
        "nodes: only vLLM and SGLang span servers",
    )
}

fn check_model(manifest: &ModelManifest, external: &ExternalEngineSpec) -> Result<(), Error> {
    let is_language_model = matches!(
        manifest.engine(),
        ModelEngineKind::Decoder | ModelEngineKind::External
    );
    refuse_if(
        !is_language_model,
        "engine: external engines serve only language models; use --engine izar",
    )?;
    if external.attached {
        return refuse_if(
            manifest.encryption.is_some(),
            "engine: a running server has its own copy of the weights, which Izar cannot keep encrypted; use an engine with a command",
        );
    }
    let is_gguf = manifest.kind == manifest::ModelFormat::Gguf;
    let has_weights = is_gguf
        || manifest
            .files
            .iter()
            .any(|file| file.name.ends_with(".safetensors"));
    refuse_if(
        !has_weights,
        "engine: the model was imported without safetensors or GGUF weights, which suits only an engine with a url; import its weights too",
    )?;
    let has_settings = |file: &manifest::ManifestFileEntry| file.name == "tokenizer_config.json";
    refuse_if(
        manifest.imported_for().is_none()
            && manifest
                .architecture
                .ends_with(manifest::VISION_ARCHITECTURE_SUFFIX)
            && !manifest.files.iter().any(has_settings),
        "engine: the model was imported without the settings of its image processor; import it again",
    )?;
    match external.kind {
        ExternalEngineKind::LlamaCpp => refuse_if(
            !is_gguf,
            "engine: llama.cpp reads only GGUF; import the model's .gguf file",
        ),
        ExternalEngineKind::Vllm => refuse_if(
            is_gguf,
            "engine: vLLM does not read GGUF; import the model's safetensors folder",
        ),
        ExternalEngineKind::Sglang => Ok(()),
    }
}

fn offers_engine(view: &AgentView, name: &str) -> bool {
    view.connected && view.engine_offers.engines.contains_key(name)
}

fn unknown_engine(name: &str, fleet: &FleetView) -> Error {
    let connected = fleet.agents.values().filter(|view| view.connected);
    let names = connected
        .flat_map(|view| view.engine_offers.engines.keys())
        .map(String::as_str);
    let names =
        Vec::from_iter(names.chain([BUILT_IN_ENGINE_NAME]).collect::<BTreeSet<_>>()).join(", ");
    Error::Invalid(format!(
        "engine: no connected agent has {name:?} (there are: {names}); add it to [engines] in agent.toml, and deploy at a site that serves the model"
    ))
}

fn refuse_if(is_wrong: bool, why: &str) -> Result<(), Error> {
    if is_wrong {
        Err(Error::Invalid(why.to_owned()))
    } else {
        Ok(())
    }
}
