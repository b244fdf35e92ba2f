//! Presents a model's files to an engine under their own names, as symbolic links.
//!
//! Encrypted files are decrypted into memory that belongs to no file system, and is freed when this worker
//! and its engine end, however they end.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::manifest::{ModelFormat, ModelManifest};
use izar_common::seal::DataKey;
use izar_common::seal::file::SealedFile;
use izar_text::TokenizerBundle;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::json;

const DECRYPT_CHUNK_BYTES: u64 = 8 << 20;

/// A model in the agent's store.
pub struct StoredModelFiles {
    pub manifest: ModelManifest,
    pub files: Vec<PathBuf>,
    pub key: Option<DataKey>,
    pub bundle: TokenizerBundle,
}

impl StoredModelFiles {
    /// Creates `folder`, and returns the path that an engine takes for the model. Blocks.
    pub fn link_into(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        fs::create_dir(folder)?;
        let mut links = Vec::new();
        for (file, stored_path) in self.manifest.files.iter().zip(&self.files) {
            let target = match &self.key {
                Some(key) => decrypt_to_memory(stored_path, key)
                    .with_context(|| format!("decrypt {}", file.name))?,
                None => std::path::absolute(stored_path)?,
            };
            let link = folder.join(
                Path::new(&file.name)
                    .file_name()
                    .context("a file has no name")?,
            );
            std::os::unix::fs::symlink(target, &link)?;
            links.push(link);
        }
        if self.manifest.kind == ModelFormat::Gguf {
            return links.into_iter().next().context("the model has no files");
        }

        // An import for Izar's own engine keeps the tokenizer only in the bundle.
        if self.manifest.imported_for().is_none() {
            let TokenizerBundle {
                tokenizer,
                bos,
                eos_text,
                ..
            } = &self.bundle;
            let settings = json!({ "tokenizer_class": "PreTrainedTokenizerFast", "bos_token": bos, "eos_token": eos_text });
            for (name, content) in [
                ("tokenizer.json", json!(tokenizer)),
                ("tokenizer_config.json", settings),
            ] {
                if !links.contains(&folder.join(name)) {
                    fs::write(folder.join(name), content.to_string())?;
                }
            }
        }
        Ok(folder.to_owned())
    }
}

fn decrypt_to_memory(stored_path: &Path, key: &DataKey) -> anyhow::Result<PathBuf> {
    let sealed = SealedFile::open(File::open(stored_path)?, key)?;
    let mut plain = File::from(memfd_create("weights", MFdFlags::MFD_CLOEXEC)?);
    for offset in (0..sealed.plain_bytes).step_by(DECRYPT_CHUNK_BYTES as usize) {
        plain.write_all(
            &sealed.read(offset, DECRYPT_CHUNK_BYTES.min(sealed.plain_bytes - offset))?,
        )?;
    }
    Ok(format!("/proc/{}/fd/{}", std::process::id(), plain.into_raw_fd()).into())
}
