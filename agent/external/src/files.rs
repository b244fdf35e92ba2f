//! Shows a model's files to an engine under their own names, as links.
//!
//! Encrypted files are decrypted into memory that belongs to no file system, and is freed when this worker
//! and its engine end, however they end.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::manifest::{Kind, Manifest};
use izar_common::seal::DataKey;
use izar_common::seal::file::SealedFile;
use izar_text::Bundle;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::json;

const PIECE_BYTES: u64 = 8 << 20;

/// A model in the agent's store.
pub struct Model {
    pub manifest: Manifest,
    pub files: Vec<PathBuf>,
    pub key: Option<DataKey>,
    pub bundle: Bundle,
}

impl Model {
    /// Creates `folder`, and returns the path that an engine takes for the model. Blocks.
    pub fn show(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        fs::create_dir(folder)?;
        let mut links = Vec::new();
        for (file, stored) in self.manifest.files.iter().zip(&self.files) {
            let target = match &self.key {
                Some(key) => {
                    decrypt(stored, key).with_context(|| format!("decrypt {}", file.name))?
                }
                None => std::path::absolute(stored)?,
            };
            let link = folder.join(
                Path::new(&file.name)
                    .file_name()
                    .context("a file has no name")?,
            );
            std::os::unix::fs::symlink(target, &link)?;
            links.push(link);
        }
        if self.manifest.kind == Kind::Gguf {
            return links.into_iter().next().context("the model has no files");
        }

        // An import for Izar's own engine keeps the tokenizer only in the bundle.
        if self.manifest.imported_for().is_none() {
            let Bundle {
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

fn decrypt(stored: &Path, key: &DataKey) -> anyhow::Result<PathBuf> {
    let sealed = SealedFile::open(File::open(stored)?, key)?;
    let mut plain = File::from(memfd_create("weights", MFdFlags::MFD_CLOEXEC)?);
    for offset in (0..sealed.bytes).step_by(PIECE_BYTES as usize) {
        plain.write_all(&sealed.read(offset, PIECE_BYTES.min(sealed.bytes - offset))?)?;
    }
    Ok(format!("/proc/{}/fd/{}", std::process::id(), plain.into_raw_fd()).into())
}
