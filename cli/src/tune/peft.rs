//! An adapter as a folder that Hugging Face's PEFT reads and writes.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable::{self, NewFileReadAccess};
use izar_formats::adapter::convert::AdapterConverter;
use izar_formats::adapter::peft_config::PeftConfig;
use izar_formats::adapter::{LORA_SCALE, LoraAdapter};
use serde_json::{Value, json};
use tempfile::TempDir;

pub const ADAPTER_WEIGHTS_FILE: &str = "adapter_model.safetensors";
/// What trainers write if they are told not to use safetensors.
const PYTORCH_ADAPTER_WEIGHTS_FILE: &str = "adapter_model.bin";
const ADAPTER_CONFIG_FILE: &str = "adapter_config.json";

/// Our own file: how many examples the adapter has seen, and how it was merged.
const ADAPTER_PROVENANCE_FILE: &str = "izar.json";

/// The content of an adapter's folder, in memory.
pub struct PeftAdapter {
    pub adapter: LoraAdapter,
    /// The name of the base model.
    pub base_model: String,
    pub examples: Option<u64>,
}

/// Writes an adapter's folder atomically: it appears whole or not at all.
pub struct PeftFolderWriter<'a> {
    pub weights: File,
    path: &'a Path,
    temp_dir: TempDir,
}

impl PeftAdapter {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let (converter, settings) = open(path)?;
        let mut bytes = Vec::with_capacity(converter.bytes());
        for index in 0..converter.part_count() {
            bytes.extend(
                converter
                    .read_part(index)
                    .with_context(|| unusable_adapter_message(path))?,
            );
        }
        let provenance = std::fs::read(path.join(ADAPTER_PROVENANCE_FILE)).unwrap_or_default();
        let provenance: Value = serde_json::from_slice(&provenance).unwrap_or_default();
        Ok(Self {
            adapter: LoraAdapter::from_bytes(bytes)?,
            base_model: settings.base_model.unwrap_or_default(),
            examples: provenance["examples"].as_u64(),
        })
    }

    /// Creates the folder. `privacy` says what a merge guarantees.
    pub fn write(&self, path: &Path, privacy: Value) -> anyhow::Result<()> {
        let mut folder = PeftFolderWriter::create(path)?;
        let written = folder.weights.write_all(&self.adapter.to_bytes());
        written.with_context(|| format!("write {}", path.display()))?;
        folder.finish(&self.base_model, self.examples, privacy)
    }
}

impl<'a> PeftFolderWriter<'a> {
    pub fn create(path: &'a Path) -> anyhow::Result<Self> {
        ensure!(
            !path.exists(),
            "{} exists already; name a new folder",
            path.display()
        );
        let create = || {
            // An adapter can reveal its examples.
            let temp_dir = tempfile::Builder::new()
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(std::path::absolute(path)?.parent().unwrap_or(path))?;
            anyhow::Ok(Self {
                weights: File::create(temp_dir.path().join(ADAPTER_WEIGHTS_FILE))?,
                path,
                temp_dir,
            })
        };
        create().with_context(|| format!("write {}", path.display()))
    }

    /// Writes the configuration and provenance files, and renames the folder to its final path.
    pub fn finish(
        self,
        base_model: &str,
        examples: Option<u64>,
        privacy: Value,
    ) -> anyhow::Result<()> {
        let folder = self.temp_dir.path();
        let config = build_peft_config(
            &AdapterConverter::open(folder.join(ADAPTER_WEIGHTS_FILE), None)?,
            base_model,
        );
        let provenance = json!({"examples": examples, "privacy": privacy});
        let write = || {
            self.weights.sync_all()?;
            for (name, json) in [
                (ADAPTER_CONFIG_FILE, &config),
                (ADAPTER_PROVENANCE_FILE, &provenance),
            ] {
                let text = format!("{json:#}\n");
                durable::write(&folder.join(name), text.as_bytes(), NewFileReadAccess::Any)?;
            }
            durable::replace(folder, self.path)
        };
        write().with_context(|| format!("write {}", self.path.display()))
    }
}

/// Opens a trainer's folder, without reading its weights.
pub fn open(path: &Path) -> anyhow::Result<(AdapterConverter, PeftConfig)> {
    open_files(path).with_context(|| unusable_adapter_message(path))
}

pub fn unusable_adapter_message(path: &Path) -> String {
    format!("{} is not a usable adapter", path.display())
}

fn open_files(path: &Path) -> anyhow::Result<(AdapterConverter, PeftConfig)> {
    ensure!(
        !path.is_file(),
        "name the folder that has {ADAPTER_CONFIG_FILE}, not a file"
    );
    let has = |name: &str| path.join(name).exists();
    if !has(ADAPTER_CONFIG_FILE) {
        ensure!(
            !has("config.json"),
            "it is a whole model; use `izar models import`"
        );
        // Checkpoints and named adapters have folders of their own.
        let inner = path.read_dir()?.flatten().map(|entry| entry.path());
        let adapters = inner.filter(|inner| inner.join(ADAPTER_CONFIG_FILE).exists());
        if let Some(last) = adapters.max_by_key(|inner| (inner.as_os_str().len(), inner.clone())) {
            bail!(
                "it has no {ADAPTER_CONFIG_FILE}, but {} has one",
                last.display()
            );
        }
    }
    let config = std::fs::read(path.join(ADAPTER_CONFIG_FILE))
        .with_context(|| format!("read {ADAPTER_CONFIG_FILE}"))?;
    let config = izar_documents::encoding::decode(&config).context(ADAPTER_CONFIG_FILE)?;
    let settings = PeftConfig::parse(&config)?;

    let mut converter = if has(PYTORCH_ADAPTER_WEIGHTS_FILE) && !has(ADAPTER_WEIGHTS_FILE) {
        AdapterConverter::open_pytorch(&path.join(PYTORCH_ADAPTER_WEIGHTS_FILE))
            .context(PYTORCH_ADAPTER_WEIGHTS_FILE)?
    } else {
        AdapterConverter::open(path.join(ADAPTER_WEIGHTS_FILE), None)
            .context(ADAPTER_WEIGHTS_FILE)?
    };
    converter.apply_scaling(&settings)?;
    Ok((converter, settings))
}

/// The settings with which PEFT computes what Izar does.
fn build_peft_config(converter: &AdapterConverter, base_model: &str) -> Value {
    let (layers, ranks): (Vec<&str>, Vec<usize>) = converter.ranks().unzip();
    let mut config = json!({
        "peft_type": "LORA", "task_type": "CAUSAL_LM", "base_model_name_or_path": base_model,
        "r": ranks[0], "lora_alpha": LORA_SCALE as usize * ranks[0], "target_modules": layers,
    });
    for (layer, rank) in converter.ranks().filter(|(_, rank)| *rank != ranks[0]) {
        config["rank_pattern"][layer] = rank.into();
        config["alpha_pattern"][layer] = (LORA_SCALE as usize * rank).into();
    }
    config
}
