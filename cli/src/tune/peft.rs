//! An adapter as a folder that Hugging Face's PEFT reads and writes.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable::{self, Readers};
use izar_formats::adapter::converted::Converted;
use izar_formats::adapter::settings::Settings;
use izar_formats::adapter::{Adapter, SCALE};
use serde_json::{Value, json};
use tempfile::TempDir;

pub const WEIGHTS: &str = "adapter_model.safetensors";
/// What trainers write if they are told not to use safetensors.
const PYTORCH_WEIGHTS: &str = "adapter_model.bin";
const CONFIG: &str = "adapter_config.json";

/// Our own file: how many examples the adapter has seen, and how it was merged.
const ORIGIN: &str = "izar.json";

/// A whole folder in memory.
pub struct Folder {
    pub adapter: Adapter,
    /// The name of the base model.
    pub base: String,
    pub examples: Option<u64>,
}

/// A folder that appears whole or not at all.
pub struct NewFolder<'a> {
    pub weights: File,
    path: &'a Path,
    unfinished: TempDir,
}

impl Folder {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let (file, settings) = open(path)?;
        let mut bytes = Vec::with_capacity(file.bytes());
        for index in 0..file.parts() {
            bytes.extend(file.part(index).with_context(|| unusable(path))?);
        }
        let origin = std::fs::read(path.join(ORIGIN)).unwrap_or_default();
        let origin: Value = serde_json::from_slice(&origin).unwrap_or_default();
        Ok(Self {
            adapter: Adapter::from_bytes(bytes)?,
            base: settings.base.unwrap_or_default(),
            examples: origin["examples"].as_u64(),
        })
    }

    /// Creates the folder. `privacy` says what a merge guarantees.
    pub fn write(&self, path: &Path, privacy: Value) -> anyhow::Result<()> {
        let mut folder = NewFolder::create(path)?;
        let written = folder.weights.write_all(&self.adapter.to_bytes());
        written.with_context(|| format!("write {}", path.display()))?;
        folder.finish(&self.base, self.examples, privacy)
    }
}

impl<'a> NewFolder<'a> {
    pub fn create(path: &'a Path) -> anyhow::Result<Self> {
        ensure!(
            !path.exists(),
            "{} exists already; name a new folder",
            path.display()
        );
        let create = || {
            // An adapter can reveal its examples.
            let unfinished = tempfile::Builder::new()
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(std::path::absolute(path)?.parent().unwrap_or(path))?;
            anyhow::Ok(Self {
                weights: File::create(unfinished.path().join(WEIGHTS))?,
                path,
                unfinished,
            })
        };
        create().with_context(|| format!("write {}", path.display()))
    }

    /// Describes the weights, and gives the folder its name.
    pub fn finish(self, base: &str, examples: Option<u64>, privacy: Value) -> anyhow::Result<()> {
        let folder = self.unfinished.path();
        let config = config(&Converted::open(folder.join(WEIGHTS), None)?, base);
        let origin = json!({"examples": examples, "privacy": privacy});
        let write = || {
            self.weights.sync_all()?;
            for (name, json) in [(CONFIG, &config), (ORIGIN, &origin)] {
                let text = format!("{json:#}\n");
                durable::write(&folder.join(name), text.as_bytes(), Readers::Any)?;
            }
            durable::replace(folder, self.path)
        };
        write().with_context(|| format!("write {}", self.path.display()))
    }
}

/// Opens a trainer's folder, without reading its numbers.
pub fn open(path: &Path) -> anyhow::Result<(Converted, Settings)> {
    open_files(path).with_context(|| unusable(path))
}

pub fn unusable(path: &Path) -> String {
    format!("{} is not a usable adapter", path.display())
}

fn open_files(path: &Path) -> anyhow::Result<(Converted, Settings)> {
    ensure!(
        !path.is_file(),
        "name the folder that has {CONFIG}, not a file"
    );
    let has = |name: &str| path.join(name).exists();
    if !has(CONFIG) {
        ensure!(
            !has("config.json"),
            "it is a whole model; use `izar models import`"
        );
        // Checkpoints and named adapters have folders of their own.
        let inner = path.read_dir()?.flatten().map(|entry| entry.path());
        let adapters = inner.filter(|inner| inner.join(CONFIG).exists());
        if let Some(last) = adapters.max_by_key(|inner| (inner.as_os_str().len(), inner.clone())) {
            bail!("it has no {CONFIG}, but {} has one", last.display());
        }
    }
    let config = std::fs::read(path.join(CONFIG)).with_context(|| format!("read {CONFIG}"))?;
    let config = izar_documents::encoding::decode(&config).context(CONFIG)?;
    let settings = Settings::parse(&config.text)?;

    let mut file = if has(PYTORCH_WEIGHTS) && !has(WEIGHTS) {
        Converted::open_pytorch(&path.join(PYTORCH_WEIGHTS)).context(PYTORCH_WEIGHTS)?
    } else {
        Converted::open(path.join(WEIGHTS), None).context(WEIGHTS)?
    };
    file.scale(&settings)?;
    Ok((file, settings))
}

/// The settings with which PEFT computes what Izar does.
fn config(file: &Converted, base: &str) -> Value {
    let (layers, ranks): (Vec<&str>, Vec<usize>) = file.ranks().unzip();
    let mut config = json!({
        "peft_type": "LORA", "task_type": "CAUSAL_LM", "base_model_name_or_path": base,
        "r": ranks[0], "lora_alpha": SCALE as usize * ranks[0], "target_modules": layers,
    });
    for (layer, rank) in file.ranks().filter(|(_, rank)| *rank != ranks[0]) {
        config["rank_pattern"][layer] = rank.into();
        config["alpha_pattern"][layer] = (SCALE as usize * rank).into();
    }
    config
}
