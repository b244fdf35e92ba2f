//! An adapter as a folder that Hugging Face's PEFT reads and writes.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::durable::{self, Readers};
use izar_formats::adapter::{Adapter, SCALE};
use serde_json::{Value, json};

pub const WEIGHTS: &str = "adapter_model.safetensors";
const CONFIG: &str = "adapter_config.json";

/// Our own file: how many examples the adapter has seen, and how it was merged.
const ORIGIN: &str = "izar.json";

/// Options of PEFT that change what an adapter computes without adding tensors.
const UNSUPPORTED: [&str; 4] = [
    "alpha_pattern",
    "fan_in_fan_out",
    "layer_replication",
    "alora_invocation_tokens",
];

pub struct Folder {
    pub adapter: Adapter,
    /// The name of the base model.
    pub base: String,
    pub examples: Option<u64>,
}

impl Folder {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Self::read_files(path)
            .with_context(|| format!("{} is not a usable adapter", path.display()))
    }

    fn read_files(path: &Path) -> anyhow::Result<Self> {
        let read =
            |name: &str| std::fs::read(path.join(name)).with_context(|| format!("read {name}"));
        let config: Value = serde_json::from_slice(&read(CONFIG)?).context(CONFIG)?;
        ensure!(config["peft_type"] == "LORA", "only LoRA is supported");
        for option in UNSUPPORTED {
            let is_off = [Value::Null, false.into(), json!({})].contains(&config[option]);
            ensure!(is_off, "the option `{option}` is not supported");
        }

        // These methods change the base model as well.
        let start = config["init_lora_weights"].as_str();
        ensure!(
            start.is_none_or(|start| ["gaussian", "eva", "orthogonal"].contains(&start)),
            "its `init_lora_weights` is not supported; convert it to plain LoRA with PEFT"
        );

        let alpha = config["lora_alpha"]
            .as_f64()
            .context("`lora_alpha` is missing")? as f32;
        let mut adapter = Adapter::from_bytes(read(WEIGHTS)?)?;
        for pair in adapter.pairs.values_mut() {
            let rank = pair.rank as f32;
            let scale = alpha
                / if config["use_rslora"] == true {
                    rank.sqrt()
                } else {
                    rank
                };
            pair.b.iter_mut().for_each(|x| *x *= scale / SCALE);
        }
        let origin: Value =
            serde_json::from_slice(&read(ORIGIN).unwrap_or_default()).unwrap_or_default();
        let base = crate::api::text(&config["base_model_name_or_path"]);
        Ok(Self {
            adapter,
            base,
            examples: origin["examples"].as_u64(),
        })
    }

    /// Creates the folder, whole or not at all. `privacy` says what a merge guarantees.
    pub fn write(&self, path: &Path, privacy: Value) -> anyhow::Result<()> {
        ensure!(
            !path.exists(),
            "{} exists already; name a new folder",
            path.display()
        );
        let ranks: BTreeSet<usize> = self.adapter.pairs.values().map(|pair| pair.rank).collect();
        let rank = *ranks
            .first()
            .filter(|_| ranks.len() == 1)
            .context("the adapter's layers differ in rank")?;
        let layers: Vec<&String> = self.adapter.pairs.keys().collect();
        let config = json!({
            "peft_type": "LORA", "task_type": "CAUSAL_LM", "base_model_name_or_path": self.base,
            "r": rank, "lora_alpha": SCALE as usize * rank, "target_modules": layers,
        });
        let origin = json!({"examples": self.examples, "privacy": privacy});

        let write = || {
            let folder = tempfile::tempdir_in(std::path::absolute(path)?.parent().unwrap_or(path))?;
            let add = |name, content: &[u8]| {
                durable::write(&folder.path().join(name), content, Readers::Any)
            };
            add(WEIGHTS, &self.adapter.to_bytes())?;
            add(CONFIG, format!("{config:#}\n").as_bytes())?;
            add(ORIGIN, format!("{origin:#}\n").as_bytes())?;
            durable::replace(folder.path(), path)
        };
        write().with_context(|| format!("write {}", path.display()))
    }
}
