//! The files of a support bundle. Secrets are redacted from whatever is added, and what could not be read is listed.

use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use izar_common::clock::wall_ms;
use izar_common::engine_quotes;
use izar_terminal::redact::redact;
use serde_json::Value;

/// Folder in the archive that holds all files.
const SUPPORT_BUNDLE_ROOT_FOLDER: &str = "izar-support";

pub struct SupportArchive {
    /// Whether to keep what external engines have printed after their first request.
    pub has_engine_output: bool,
    files: Vec<SupportBundleFile>,
    missing: Vec<String>,
}

struct SupportBundleFile {
    name: String,
    text: String,
}

impl SupportArchive {
    pub fn new(has_engine_output: bool) -> Self {
        Self {
            has_engine_output,
            files: Vec::new(),
            missing: Vec::new(),
        }
    }

    pub fn add(&mut self, name: &str, text: anyhow::Result<String>) {
        let text = text.unwrap_or_else(|error| {
            self.note_missing(name, &format!("{error:#}"));
            format!("not available: {error:#}\n")
        });
        self.files.push(SupportBundleFile {
            name: name.to_owned(),
            text: redact(&text),
        });
    }

    pub fn add_json(&mut self, name: &str, value: anyhow::Result<Value>) {
        let text = value.map(|mut value| {
            self.strip_engine_output_in_json(&mut value);
            format!("{value:#}\n")
        });
        self.add(name, text);
    }

    pub fn note_missing(&mut self, what: &str, why: &str) {
        self.missing.push(redact(&format!("{what}: {why}")));
    }

    /// Removes the quoted output of an external engine from a message, unless `--engine-output` was given.
    pub fn strip_engine_output(&self, message: &str) -> String {
        let stripped = engine_quotes::strip(message).filter(|_| !self.has_engine_output);
        stripped.unwrap_or_else(|| message.to_owned())
    }

    pub fn file_names(&self) -> Vec<&str> {
        self.files.iter().map(|file| file.name.as_str()).collect()
    }

    pub fn missing(&self) -> &[String] {
        &self.missing
    }

    /// Returns the archive's size.
    pub fn write(&self, path: &Path) -> std::io::Result<u64> {
        let file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for SupportBundleFile { name, text } in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o600);
            header.set_mtime(wall_ms() / 1000);
            header.set_size(text.len() as u64);
            archive.append_data(
                &mut header,
                format!("{SUPPORT_BUNDLE_ROOT_FOLDER}/{name}"),
                text.as_bytes(),
            )?;
        }
        let file = archive.into_inner()?.finish()?;
        file.sync_all()?;
        Ok(file.metadata()?.len())
    }

    fn strip_engine_output_in_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.strip_engine_output(text),
            Value::Array(children) => children
                .iter_mut()
                .for_each(|child| self.strip_engine_output_in_json(child)),
            Value::Object(children) => children
                .values_mut()
                .for_each(|child| self.strip_engine_output_in_json(child)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}
