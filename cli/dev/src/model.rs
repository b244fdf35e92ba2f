//! The model that `izar dev` serves and `izar bench engine` measures.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use izar_common::id::DeploymentId;
use izar_hub::{HubModelRef, resolve_local_path};
use izar_text::Defaults;
use serde_json::{Value, json};

use super::hub_model::HubModelSpec;
use izar_terminal::progress;

/// The default model: 135 million parameters in bf16, Apache-2.0.
pub const SMOLLM2_NAME: &str = "smollm2-135m";
const SMOLLM2_REPOSITORY: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const SMOLLM2_WEIGHTS_SHA256: &str =
    "5af571cbf074e6d21a03528d2330792e532ca608f24ac70a143f6b369968ab8c";

/// A model to serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DevModelSource {
    Hub { source: HubModelSpec, name: String },
    Echo { first_us: u64, next_us: u64 },
    Path { path: PathBuf, name: String },
}

impl DevModelSource {
    /// The default model.
    pub fn smollm2() -> Self {
        Self::Hub {
            source: HubModelSpec::pinned(SMOLLM2_REPOSITORY, SMOLLM2_WEIGHTS_SHA256),
            name: SMOLLM2_NAME.to_owned(),
        }
    }

    /// Parses `--model`. An existing path takes precedence over a hub.
    pub fn parse(text: &str, first_us: u64, next_us: u64) -> anyhow::Result<Self> {
        match text {
            SMOLLM2_NAME => Ok(Self::smollm2()),
            "echo" => Ok(Self::Echo { first_us, next_us }),
            path if Path::new(path).exists() => {
                let path = resolve_local_path(path.as_ref())?;
                let name = deployment_name_from_path(&path);
                Ok(Self::Path { path, name })
            }
            _ => {
                let usage = format!(
                    "--model {text}: use {SMOLLM2_NAME}, echo, OWNER/NAME, or the path of an existing model"
                );
                ensure!(text.contains('/'), usage);
                let reference = HubModelRef::parse_unless_file(text).context(usage)?;
                Ok(Self::Hub {
                    name: deployment_name(reference.name()),
                    source: HubModelSpec {
                        reference,
                        weights_sha256: None,
                    },
                })
            }
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Echo { .. } => "echo",
            Self::Hub { name, .. } | Self::Path { name, .. } => name,
        }
    }

    /// The echo model hardly computes anything, so its batches are large.
    pub fn default_max_batch(&self) -> Option<u32> {
        matches!(self, Self::Echo { .. }).then_some(256)
    }

    /// Sampling defaults. For the default model: always the likeliest token, so that a
    /// tutorial gives every reader the same answers.
    pub fn sampling_defaults(&self) -> Option<Defaults> {
        (*self == Self::smollm2()).then_some(Defaults {
            temperature: Some(0.0),
            ..Defaults::default()
        })
    }

    /// The request that imports it (`POST /v1/models`).
    pub fn import_request(&self, engine: Option<&str>) -> anyhow::Result<Value> {
        Ok(match self {
            _ if engine == Some("llama.cpp") && *self == Self::smollm2() => {
                let file = self.path()?.with_extension("Q8_0.gguf");
                crate::gguf::convert(&self.path()?, &file).context("convert the model to GGUF")?;
                json!({ "name": SMOLLM2_NAME, "path": file, "engine": engine })
            }
            Self::Echo { first_us, next_us } => {
                json!({ "name": "echo", "echo": { "first_token_us": first_us, "next_token_us": next_us } })
            }
            _ => json!({ "name": self.name(), "path": self.path()?, "engine": engine }),
        })
    }

    /// The path of its files.
    pub fn path(&self) -> anyhow::Result<PathBuf> {
        match self {
            Self::Hub { source, .. } => source.path(),
            Self::Echo { .. } => bail!("the echo model has no files"),
            Self::Path { path, .. } => Ok(path.clone()),
        }
    }

    /// Downloads the model, if necessary.
    pub async fn fetch(self, is_external: bool) -> anyhow::Result<Self> {
        if let Self::Hub { source, .. } = &self {
            let folder = source.path()?;
            let progress = progress::download_reporter(source.reference.to_string());
            let fetched = source.fetch(is_external, progress).await;
            fetched
                .map_err(|error| explain_download_failure(&error, &source.reference, &folder))?;
        }
        Ok(self)
    }
}

/// Makes a deployment name from a file name, without the extension.
fn deployment_name_from_path(path: &Path) -> String {
    let stem = if path.is_dir() {
        path.file_name()
    } else {
        path.file_stem()
    };
    deployment_name(&stem.unwrap_or_default().to_string_lossy())
}

/// Lower case, with dashes for other characters.
fn deployment_name(text: &str) -> String {
    let name: String = text
        .to_lowercase()
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || "._-".contains(c) {
                c
            } else {
                '-'
            }
        })
        .take(63)
        .collect();
    let name = name.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    if DeploymentId::new(name).is_ok() {
        name.to_owned()
    } else {
        "model".to_owned()
    }
}

/// Explains what to do if the download fails.
fn explain_download_failure(
    error: &anyhow::Error,
    model: &HubModelRef,
    folder: &Path,
) -> anyhow::Error {
    anyhow!(
        "cannot download {model}: {error:#}\n\
         Try one of these:\n  \
         - from ModelScope: izar models pull {model} --from modelscope --to {0}\n  \
         - on a machine with network access: izar models pull {model} --to DIR\n    \
           then copy DIR to {0} on this machine\n  \
         - another model: izar dev --model /path/to/model.gguf\n  \
         - no model, only fixed words: izar dev --model echo",
        folder.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_have_a_known_name_or_a_path() {
        assert_eq!(
            DevModelSource::parse("smollm2-135m", 1, 2).unwrap(),
            DevModelSource::smollm2()
        );
        assert_eq!(
            DevModelSource::parse("echo", 1, 2).unwrap(),
            DevModelSource::Echo {
                first_us: 1,
                next_us: 2
            }
        );
        let error = DevModelSource::parse("gpt-5", 0, 0)
            .unwrap_err()
            .to_string();
        assert!(error.contains("smollm2-135m, echo"), "{error}");
        let file = tempfile::Builder::new()
            .prefix("My Model")
            .suffix(".Q4_0.gguf")
            .tempfile()
            .unwrap();
        let DevModelSource::Path { path, name } =
            DevModelSource::parse(file.path().to_str().unwrap(), 0, 0).unwrap()
        else {
            panic!()
        };
        assert!(path.is_absolute());
        assert!(
            name.starts_with("my-model") && name.ends_with(".q4_0"),
            "{name}"
        );
    }

    #[test]
    fn every_path_gives_a_valid_deployment_name() {
        for path in [
            "/m/..",
            "/m/___.gguf",
            "/m/Ünicode.gguf",
            "/m/a.gguf",
            &format!("/m/{}.gguf", "x".repeat(200)),
        ] {
            assert!(
                DeploymentId::new(&deployment_name_from_path(Path::new(path))).is_ok(),
                "{path}"
            );
        }
    }
}
