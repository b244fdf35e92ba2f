//! `izar-agent inspect PATH`: describes a model file or folder, as text or JSON, without loading
//! its weights.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context;
use izar_common::model;
use izar_common::text::{self, Bundle, Text};
use serde::Serialize;

use crate::model::weights::Source;

/// The properties of a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub architecture: String,
    /// The context length that the model was trained for, in tokens.
    pub context: usize,
    pub vocabulary: usize,
    pub layers: usize,
    pub hidden: usize,
    pub heads: usize,
    pub kv_heads: usize,
    /// Values in the cache for each token and layer.
    pub cache_values: usize,
    /// The number of experts in a layer, and how many of them each token uses; both 0 for dense
    /// models.
    pub experts: usize,
    pub experts_per_token: usize,
    pub parameters: u64,
    /// The format of most weights.
    pub quantization: String,
    pub bytes: u64,
    /// By storage format.
    pub tensors: BTreeMap<String, Tensors>,
    pub tokenizer: Tokenizer,
}

/// The tensors of one storage format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Tensors {
    pub count: u64,
    pub parameters: u64,
    pub bytes: u64,
}

/// Whether the model's tokenizer can be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Tokenizer {
    Usable {
        vocabulary: u32,
        chat_template: bool,
        eos: Vec<u32>,
    },
    Unusable {
        reason: String,
    },
}

/// Prints the summary of a GGUF file or a folder.
pub fn run(path: &Path, json: bool) -> anyhow::Result<()> {
    let summary = summarize(path)?;
    let text = if json {
        serde_json::to_string_pretty(&summary)? + "\n"
    } else {
        describe(&summary)
    };
    match std::io::stdout().write_all(text.as_bytes()) {
        // The reader has closed the pipe (`| head`).
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("print the summary"),
    }
}

/// Reads the headers of a GGUF file or a folder.
pub fn summarize(path: &Path) -> anyhow::Result<Summary> {
    let context = || format!("inspect {}", path.display());
    let source = Source::open(path).with_context(context)?;
    let shape = shape(&source, path).with_context(context)?;
    let mut tensors = BTreeMap::<String, Tensors>::new();
    let mut total = Tensors::default();
    for entry in source.entries() {
        for sum in [tensors.entry(entry.kind).or_default(), &mut total] {
            sum.count += 1;
            sum.parameters += entry.elements;
            sum.bytes += entry.bytes;
        }
    }
    let most = tensors
        .iter()
        .max_by_key(|(_, t)| t.parameters)
        .map(|(kind, _)| kind.clone());
    Ok(Summary {
        parameters: total.parameters,
        quantization: most.context("there are no tensors").with_context(context)?,
        bytes: total.bytes,
        tensors,
        ..shape
    })
}

/// The summary of a model without its tensors.
fn shape(source: &Source, path: &Path) -> Result<Summary, model::Error> {
    let (parameters, quantization, bytes, tensors) = (0, String::new(), 0, BTreeMap::new());
    if let Some(encoder) = source.check_encoder()? {
        return Ok(Summary {
            architecture: encoder.architecture().to_owned(),
            context: encoder.context,
            vocabulary: encoder.vocabulary,
            layers: encoder.layers,
            hidden: encoder.hidden,
            heads: encoder.heads,
            kv_heads: encoder.heads,
            cache_values: 0,
            experts: 0,
            experts_per_token: 0,
            parameters,
            quantization,
            bytes,
            tensors,
            tokenizer: tokenizer(Bundle::from_encoder_folder(path)),
        });
    }
    let config = source.config()?;
    let bundle = match source {
        Source::Gguf { file, .. } => Bundle::from_gguf(file),
        Source::Safetensors(_) => Bundle::from_folder(path),
    };
    Ok(Summary {
        architecture: config.family.name().to_owned(),
        context: config.context,
        vocabulary: config.vocabulary,
        layers: config.layers,
        hidden: config.hidden,
        heads: config.heads,
        kv_heads: config.kv_heads(),
        cache_values: config.cache_values(),
        experts: config.mixture().map_or(0, |experts| experts.count),
        experts_per_token: config.mixture().map_or(0, |experts| experts.per_token),
        parameters,
        quantization,
        bytes,
        tensors,
        tokenizer: tokenizer(bundle),
    })
}

fn tokenizer(bundle: Result<Bundle, text::Error>) -> Tokenizer {
    match bundle.and_then(|bundle| Text::new(&bundle)) {
        Ok(text) => {
            let (vocabulary, chat_template) = (text.vocabulary(), text.has_chat());
            Tokenizer::Usable {
                vocabulary,
                chat_template,
                eos: text.eos().to_vec(),
            }
        }
        Err(error) => Tokenizer::Unusable {
            reason: format!("{:#}", anyhow::Error::new(error)),
        },
    }
}

fn describe(s: &Summary) -> String {
    let mut out = String::new();
    let mut line = |name: &str, value: String| {
        writeln!(out, "{name:<14}{value}").expect("writing to a string cannot fail")
    };
    line("architecture", s.architecture.clone());
    line("context", format!("{} tokens", s.context));
    line("vocabulary", format!("{} tokens", s.vocabulary));
    line(
        "shape",
        format!(
            "{} layers of width {}, {} heads, {} key-value heads",
            s.layers, s.hidden, s.heads, s.kv_heads
        ),
    );
    line(
        "cache",
        format!("{} values per token and layer", s.cache_values),
    );
    if s.experts > 0 {
        line(
            "experts",
            format!(
                "{}, of which each token uses {}",
                s.experts, s.experts_per_token
            ),
        );
    }
    line("parameters", millions(s.parameters));
    line("quantization", s.quantization.clone());
    line("size", megabytes(s.bytes));
    for (kind, t) in &s.tensors {
        let what = format!(
            "{kind}: {} tensors, {}, {}",
            t.count,
            millions(t.parameters),
            megabytes(t.bytes)
        );
        line("tensors", what);
    }
    line(
        "tokenizer",
        match &s.tokenizer {
            Tokenizer::Usable {
                vocabulary,
                chat_template,
                eos,
            } => {
                let chat = if *chat_template {
                    "a chat template"
                } else {
                    "no chat template"
                };
                format!("{vocabulary} tokens, {chat}, end tokens {eos:?}")
            }
            Tokenizer::Unusable { reason } => format!("not usable: {reason}"),
        },
    );
    out
}

fn millions(parameters: u64) -> String {
    format!("{:.2} million parameters", parameters as f64 / 1e6)
}

fn megabytes(bytes: u64) -> String {
    format!("{:.2} MB", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_summed_up() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/llama");
        let summary = summarize(Path::new(folder)).unwrap();
        assert_eq!(
            (
                summary.architecture.as_str(),
                summary.context,
                summary.vocabulary
            ),
            ("llama", 512, 512)
        );
        assert_eq!(
            (summary.quantization.as_str(), summary.bytes),
            ("F32", summary.parameters * 4)
        );
        assert!(
            matches!(&summary.tokenizer, Tokenizer::Usable { chat_template: true, eos, .. } if *eos == [1])
        );
        assert_eq!((summary.cache_values, summary.experts), (64, 0));
        let described = describe(&summary);
        assert!(
            described.contains("vocabulary    512 tokens\n") && !described.contains("experts"),
            "{described}"
        );
    }

    #[test]
    fn what_is_no_model_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notes.gguf");
        std::fs::write(&path, "hello").unwrap();
        let error = |path: &Path| format!("{:#}", summarize(path).unwrap_err());
        assert!(
            error(&path).contains("notes.gguf cannot be used: not a GGUF file"),
            "{}",
            error(&path)
        );
        assert!(error(dir.path()).contains("no file `*.safetensors`"));
        assert!(error(Path::new("/nonexistent/m.gguf")).contains("m.gguf"));
    }
}
