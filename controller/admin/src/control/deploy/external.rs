//! The part of a deployment that names an external engine. What such an engine would ignore is refused.

use std::collections::BTreeSet;

use izar_common::engines::EngineKind;
use izar_common::manifest::{self, Manifest};
use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_common::wire::external::{External, Kind, NODE_LIMIT};
use izar_scheduler::cards;
use izar_scheduler::fleet::{AgentView, Fleet};
use izar_state::Model;

use super::{Deploy, Error, Split, in_range};

/// The name of the built-in engine.
const BUILT_IN: &str = "izar";
/// llama.cpp reserves a whole context for each request of a batch.
const LLAMA_BATCH: u32 = 4;
/// Percentage of a card that `--split auto` fills with weights at most.
const WEIGHTS_SHARE: u64 = 75;

/// The engine after the change; `None` for the built-in one.
pub fn choose(
    order: &Deploy,
    base: &EngineOptions,
    model: &Model,
    fleet: &Fleet,
) -> Result<Option<Box<External>>, Error> {
    let manifest = &model.manifest;
    let was = base.external.as_deref();
    let name = order
        .engine
        .as_deref()
        .or(was.map(|was| &was.name[..]))
        .or(manifest.imported_for());
    let Some(name) = name.filter(|name| *name != BUILT_IN) else {
        refuse(
            manifest.imported_for().is_some(),
            "engine: the model was imported for an external engine; import it without --engine",
        )?;
        refuse(
            order.nodes.is_some_and(|nodes| nodes != 1),
            "nodes: only vLLM and SGLang span servers; add --engine",
        )?;
        refuse(
            order.engine_options.is_some(),
            "engine_options: they need an external engine; add --engine",
        )?;
        return Ok(None);
    };

    let was = was.filter(|was| was.name == name);
    let offering = || fleet.agents.iter().filter(|(_, view)| has(view, name));
    let offered = offering()
        .next()
        .map(|(_, view)| &view.offers.engines[name]);
    let (kind, attached) = match (offered, was) {
        (Some(offer), _) if was.is_none() || order.engine.is_some() => (offer.kind, offer.attached),
        (_, Some(was)) => (was.kind, was.attached),
        _ => return Err(unknown(name, fleet)),
    };
    // Options and servers belong to one engine, so another starts from the defaults.
    let nodes = order.nodes.or(was.map(|was| was.nodes)).unwrap_or(1);
    let options = order
        .engine_options
        .as_ref()
        .or(was.map(|was| &was.options));
    let external = External {
        name: name.to_owned(),
        kind,
        attached,
        options: options.cloned().unwrap_or_default(),
        nodes: in_range("nodes", nodes, 1, NODE_LIMIT)?,
        group: None,
    };
    external.check().map_err(Error::Invalid)?;
    check_order(order, &external)?;
    check_model(manifest, &external)?;

    let misfits = offering().map(|(agent, view)| {
        Some(format!(
            "engine: {agent} {}",
            view.offers.find(&external).err()?
        ))
    });
    match misfits.collect::<Option<Vec<_>>>().as_deref() {
        Some([why, ..]) => Err(Error::Invalid(why.clone())),
        _ => Ok(Some(Box::new(external))),
    }
}

/// Fills in what the order leaves open, and resets the settings of the built-in engine.
pub fn complete(
    order: &Deploy,
    was: Option<&EngineOptions>,
    model: &Model,
    fleet: &Fleet,
    engine: &mut EngineOptions,
) -> Result<(), Error> {
    let Some(external) = engine.external.take() else {
        return Ok(());
    };
    let agents = fleet
        .agents
        .values()
        .filter(|view| has(view, &external.name));
    let cards = agents
        .filter_map(|view| cards::of(view, false).ok())
        .max_by_key(Vec::len)
        .unwrap_or_default();

    let is_new = was.is_none_or(EngineOptions::is_attached);
    let device = match order.device {
        _ if external.attached => Device::Cpu,
        None if is_new && !cards.is_empty() => Device::AnyCuda,
        _ => engine.device,
    };
    refuse(
        device == Device::Wgpu,
        "device: an external engine takes cpu or cuda",
    )?;

    let is_auto = order
        .split
        .map_or(is_new && device == Device::AnyCuda, |split| {
            split == Split::Auto
        });
    let split = match cards.first().and_then(|card| card.memory_bytes) {
        _ if external.attached => 1,
        Some(memory) if is_auto && device.is_cuda() => {
            let weights: u64 = model.manifest.files.iter().map(|file| file.bytes).sum();
            let room = memory / 100 * WEIGHTS_SHARE * u64::from(external.nodes);
            weights
                .div_ceil(room.max(1))
                .next_power_of_two()
                .min(cards.len() as u64) as u32
        }
        _ => engine.split,
    };

    let was_kind = was.and_then(|was| Some(was.external.as_ref()?.kind));
    let becomes_llama = external.kind == Kind::LlamaCpp && was_kind != Some(Kind::LlamaCpp);
    *engine = EngineOptions {
        max_batch: order.max_batch.unwrap_or(if becomes_llama {
            LLAMA_BATCH
        } else {
            engine.max_batch
        }),
        max_context: engine.max_context,
        threads: if takes_threads(&external) {
            engine.threads
        } else {
            0
        },
        device,
        split,
        quant: Quant::Native,
        external: Some(external),
        ..EngineOptions::default()
    };
    Ok(())
}

fn takes_threads(external: &External) -> bool {
    external.kind == Kind::LlamaCpp && !external.attached
}

fn check_order(order: &Deploy, external: &External) -> Result<(), Error> {
    refuse(
        order.threads.is_some_and(|threads| threads > 0) && !takes_threads(external),
        "threads: this engine chooses its own threads",
    )?;
    for (field, is_set) in [
        (
            "quant",
            order.quant.is_some_and(|quant| quant != Quant::Native),
        ),
        ("activations", order.activations.is_some()),
        ("kernels", order.kernels.is_some()),
        ("cache_type", order.cache_type.is_some()),
        ("cache_bytes", order.cache_bytes.is_some()),
    ] {
        refuse(
            is_set,
            &format!("{field}: it applies only to Izar's own engine; use --engine-option"),
        )?;
    }
    for (field, is_set) in [
        (
            "device",
            order.device.is_some_and(|device| device != Device::Cpu),
        ),
        ("split", order.split.is_some()),
        ("nodes", external.nodes > 1),
        ("engine_options", !external.options.is_empty()),
    ] {
        refuse(
            is_set && external.attached,
            &format!(
                "{field}: {} is a running server, which keeps its own settings",
                external.name
            ),
        )?;
    }
    for size in ["cpu-offload-gb", "kv-offloading-size", "hicache-size"] {
        let is_size = |value: &String| value.parse().is_ok_and(|gb: f64| (0.0..1e6).contains(&gb));
        refuse(
            !external.options.get(size).is_none_or(is_size),
            &format!("engine_options: {size} must be a number of gigabytes, such as 64"),
        )?;
    }
    refuse(
        external.nodes > 1 && external.kind == Kind::LlamaCpp,
        "nodes: only vLLM and SGLang span servers",
    )
}

fn check_model(manifest: &Manifest, external: &External) -> Result<(), Error> {
    let is_language_model = matches!(
        manifest.engine(),
        EngineKind::Decoder | EngineKind::External
    );
    refuse(
        !is_language_model,
        "engine: external engines serve only language models; use --engine izar",
    )?;
    if external.attached {
        return refuse(
            manifest.encryption.is_some(),
            "engine: a running server has its own copy of the weights, which Izar cannot keep encrypted; use an engine with a command",
        );
    }
    let is_gguf = manifest.kind == manifest::Kind::Gguf;
    let has_weights = is_gguf
        || manifest
            .files
            .iter()
            .any(|file| file.name.ends_with(".safetensors"));
    refuse(
        !has_weights,
        "engine: the model was imported without safetensors or GGUF weights, which suits only an engine with a url; import its weights too",
    )?;
    let has_settings = |file: &manifest::File| file.name == "tokenizer_config.json";
    refuse(
        manifest.imported_for().is_none()
            && manifest.architecture.ends_with(manifest::VISION_SUFFIX)
            && !manifest.files.iter().any(has_settings),
        "engine: the model was imported without the settings of its image processor; import it again",
    )?;
    match external.kind {
        Kind::LlamaCpp => refuse(
            !is_gguf,
            "engine: llama.cpp reads only GGUF; import the model's .gguf file",
        ),
        Kind::Vllm => refuse(
            is_gguf,
            "engine: vLLM does not read GGUF; import the model's safetensors folder",
        ),
        Kind::Sglang => Ok(()),
    }
}

fn has(view: &AgentView, name: &str) -> bool {
    view.connected && view.offers.engines.contains_key(name)
}

fn unknown(name: &str, fleet: &Fleet) -> Error {
    let connected = fleet.agents.values().filter(|view| view.connected);
    let names = connected
        .flat_map(|view| view.offers.engines.keys())
        .map(String::as_str);
    let names = Vec::from_iter(names.chain([BUILT_IN]).collect::<BTreeSet<_>>()).join(", ");
    Error::Invalid(format!(
        "engine: no connected agent has {name:?} (there are: {names}); add it to [engines] in agent.toml, and deploy at a site that serves the model"
    ))
}

fn refuse(is_wrong: bool, why: &str) -> Result<(), Error> {
    match is_wrong {
        true => Err(Error::Invalid(why.to_owned())),
        false => Ok(()),
    }
}
