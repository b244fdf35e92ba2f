//! `izar-agent inspect PATH`: describes a model file or folder, as text or JSON, without loading
//! its weights.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context;
use bytesize::ByteSize;
use izar_common::wire::agent::{DEFAULT_KV_CACHE_BYTES, EngineOptions, WeightQuantization};
use izar_formats::model::weights::WeightSource;
use izar_sizing::{KvCacheSizing, ModelFootprint, PORTABLE_QUANT_FORMATS};
use izar_text::{ModelTokenizer, TokenizerBundle};
use serde::Serialize;

/// The properties of a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct InspectedModelProperties {
    pub architecture: String,
    /// The context length that the model was trained for, in tokens.
    pub context: usize,
    pub vocabulary: usize,
    pub layers: usize,
    pub hidden: usize,
    pub heads: usize,
    pub kv_heads: usize,
    /// The KV cache for each token, in f16.
    pub cache_bytes_per_token: usize,
    /// The state that each running sequence keeps outside of the KV cache.
    pub window_bytes: usize,
    /// N-gram tables, which a replica keeps in host memory if they fit.
    pub table_bytes: u64,
    pub memory: Vec<WeightMemoryEstimate>,
    /// The number of experts in a layer, and how many of them each token uses; both 0 for dense
    /// models.
    pub experts: usize,
    pub experts_per_token: usize,
    pub parameters: u64,
    /// The format of most weights.
    pub quantization: String,
    pub bytes: u64,
    /// By storage format.
    pub tensors: BTreeMap<String, TensorTotals>,
    pub tokenizer: TokenizerStatus,
}

/// The memory that the weights take in one format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WeightMemoryEstimate {
    pub quant: WeightQuantization,
    /// An estimate, without the KV cache.
    pub bytes: u64,
    /// How many agents have enough host memory for weights, tables and the default cache, if agents are known.
    pub fitting_agents: Option<usize>,
}

/// The tensors of one storage format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct TensorTotals {
    pub count: u64,
    pub parameters: u64,
    pub bytes: u64,
}

/// Whether the model's tokenizer can be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenizerStatus {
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
pub fn run(path: &Path, agent_memory_bytes: &[u64], json: bool) -> anyhow::Result<()> {
    let mut summary = summarize(path)?;
    for estimate in summary
        .memory
        .iter_mut()
        .filter(|_| !agent_memory_bytes.is_empty())
    {
        let needed = estimate.bytes + summary.table_bytes + DEFAULT_KV_CACHE_BYTES;
        estimate.fitting_agents = Some(
            agent_memory_bytes
                .iter()
                .filter(|bytes| **bytes >= needed)
                .count(),
        );
    }
    let text = if json {
        serde_json::to_string_pretty(&summary)? + "\n"
    } else {
        format_summary(&summary)
    };
    match std::io::stdout().write_all(text.as_bytes()) {
        // The reader has closed the pipe (`| head`).
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("print the summary"),
    }
}

/// Reads the headers of a GGUF file or a folder.
pub fn summarize(path: &Path) -> anyhow::Result<InspectedModelProperties> {
    let context = || format!("inspect {}", path.display());
    let source = WeightSource::open(path).with_context(context)?;
    let architecture = summarize_architecture(&source, path).with_context(context)?;
    let mut tensors = BTreeMap::<String, TensorTotals>::new();
    let mut total = TensorTotals::default();
    let mut table_bytes = 0;
    for entry in source.tensor_summaries() {
        if entry.name.contains(".engram.embed.") || entry.name.starts_with("per_layer_token_embd.")
        {
            table_bytes += entry.bytes;
        }
        for sum in [tensors.entry(entry.dtype).or_default(), &mut total] {
            sum.count += 1;
            sum.parameters += entry.parameters;
            sum.bytes += entry.bytes;
        }
    }
    let main_dtype = tensors
        .iter()
        .max_by_key(|(_, t)| t.parameters)
        .map(|(kind, _)| kind.clone());
    Ok(InspectedModelProperties {
        parameters: total.parameters,
        quantization: main_dtype
            .context("there are no tensors")
            .with_context(context)?,
        bytes: total.bytes,
        table_bytes,
        tensors,
        ..architecture
    })
}

/// The summary of a model without its tensors.
fn summarize_architecture(
    source: &WeightSource,
    path: &Path,
) -> anyhow::Result<InspectedModelProperties> {
    let bundle = match source {
        WeightSource::Gguf { file, .. } => TokenizerBundle::from_gguf(file),
        _ if TokenizerBundle::is_encoder_folder(path).unwrap_or(true) => {
            TokenizerBundle::from_encoder_folder(path)
        }
        WeightSource::Safetensors(_) => TokenizerBundle::from_folder(path),
    };
    let encoder = match bundle.as_ref().ok().and_then(|bundle| bundle.embedding) {
        Some(embedding) => Some(embedding.check_weights(source)?),
        None => source.check_encoder()?,
    };
    if let Some(encoder) = encoder {
        source.refuse_extra_layers(&encoder.tensors())?;
        return Ok(InspectedModelProperties {
            architecture: encoder.architecture(),
            context: encoder.max_context,
            vocabulary: encoder.vocab_size,
            layers: encoder.layers,
            hidden: encoder.hidden_size,
            heads: encoder.heads,
            kv_heads: encoder.heads,
            ..tokenizer_only_summary(bundle)
        });
    }
    if let Some(whisper) = source.check_whisper()? {
        source.refuse_extra_layers(&whisper.tensors())?;
        return Ok(InspectedModelProperties {
            architecture: izar_common::manifest::WHISPER_ARCHITECTURE.to_owned(),
            context: whisper.max_context,
            vocabulary: whisper.vocab_size,
            layers: whisper.encoder.layers + whisper.decoder.layers,
            hidden: whisper.hidden_size,
            heads: whisper.decoder.heads,
            kv_heads: whisper.decoder.heads,
            ..tokenizer_only_summary(bundle)
        });
    }
    let bundle = match bundle {
        // Without its bundle, such an embedder would be taken for a broken language model.
        Err(error) if path.join("modules.json").exists() => return Err(error.into()),
        other => other,
    };
    let config = source.check()?;
    let attention_layer = config
        .layers
        .iter()
        .find(|layer| layer.recurrent().is_none());
    let layer = attention_layer.unwrap_or(&config.layers[0]);
    source.refuse_extra_layers(&config.tensors())?;
    Ok(InspectedModelProperties {
        architecture: config.family.name().to_owned(),
        context: config.max_context,
        vocabulary: config.vocab_size,
        layers: config.layers.len(),
        hidden: config.hidden_size,
        heads: layer.heads,
        kv_heads: layer.kv_heads(),
        cache_bytes_per_token: KvCacheSizing::new(&config, &EngineOptions::default()).token_bytes()
            as usize,
        window_bytes: config.state_bytes().unwrap_or(0),
        memory: memory_estimates(&ModelFootprint::new(&config, source)),
        experts: config.moe().map_or(0, |experts| experts.count),
        experts_per_token: config.moe().map_or(0, |experts| experts.per_token),
        ..tokenizer_only_summary(bundle)
    })
}

/// A summary of only the tokenizer.
fn tokenizer_only_summary(
    bundle: Result<TokenizerBundle, izar_text::Error>,
) -> InspectedModelProperties {
    InspectedModelProperties {
        architecture: String::new(),
        context: 0,
        vocabulary: 0,
        layers: 0,
        hidden: 0,
        heads: 0,
        kv_heads: 0,
        cache_bytes_per_token: 0,
        window_bytes: 0,
        table_bytes: 0,
        memory: Vec::new(),
        experts: 0,
        experts_per_token: 0,
        parameters: 0,
        quantization: String::new(),
        bytes: 0,
        tensors: BTreeMap::new(),
        tokenizer: tokenizer_status(bundle),
    }
}

fn memory_estimates(footprint: &ModelFootprint) -> Vec<WeightMemoryEstimate> {
    Vec::from(PORTABLE_QUANT_FORMATS.map(|quant| WeightMemoryEstimate {
        quant,
        bytes: footprint.weight_bytes(&EngineOptions {
            quant,
            ..EngineOptions::default()
        }),
        fitting_agents: None,
    }))
}

fn tokenizer_status(bundle: Result<TokenizerBundle, izar_text::Error>) -> TokenizerStatus {
    match bundle.and_then(|bundle| ModelTokenizer::new(&bundle)) {
        Ok(tokenizer) => {
            let vocabulary = tokenizer.vocab_size();
            let chat_template = tokenizer.supports_chat();
            TokenizerStatus::Usable {
                vocabulary,
                chat_template,
                eos: tokenizer.eos().to_vec(),
            }
        }
        Err(error) => TokenizerStatus::Unusable {
            reason: format!("{:#}", anyhow::Error::new(error)),
        },
    }
}

fn format_summary(summary: &InspectedModelProperties) -> String {
    let mut out = String::new();
    let mut line = |name: &str, value: String| {
        writeln!(out, "{name:<14}{value}").expect("writing to a string cannot fail")
    };
    line("architecture", summary.architecture.clone());
    line("context", format!("{} tokens", summary.context));
    line("vocabulary", format!("{} tokens", summary.vocabulary));
    line(
        "shape",
        format!(
            "{} layers of width {}, {} heads, {} key-value heads",
            summary.layers, summary.hidden, summary.heads, summary.kv_heads
        ),
    );
    line(
        "cache",
        format!("{} bytes per token in f16", summary.cache_bytes_per_token),
    );
    if summary.window_bytes > 0 {
        line(
            "state",
            format!(
                "{} per running sequence",
                format_bytes(summary.window_bytes as u64)
            ),
        );
    }
    if summary.table_bytes > 0 {
        line(
            "n-gram tables",
            format!("{} of host memory", format_bytes(summary.table_bytes)),
        );
    }
    for WeightMemoryEstimate {
        quant,
        bytes,
        fitting_agents,
    } in &summary.memory
    {
        let fits =
            fitting_agents.map(|count| format!(", fits in host memory on {count} of the agents"));
        line(
            "memory",
            format!(
                "{quant}: {}{}",
                format_bytes(*bytes),
                fits.unwrap_or_default()
            ),
        );
    }
    if summary.experts > 0 {
        line(
            "experts",
            format!(
                "{}, of which each token uses {}",
                summary.experts, summary.experts_per_token
            ),
        );
    }
    line("parameters", format_parameters(summary.parameters));
    line("quantization", summary.quantization.clone());
    line("size", format_bytes(summary.bytes));
    for (dtype, totals) in &summary.tensors {
        let text = format!(
            "{dtype}: {} tensors, {}, {}",
            totals.count,
            format_parameters(totals.parameters),
            format_bytes(totals.bytes)
        );
        line("tensors", text);
    }
    line(
        "tokenizer",
        match &summary.tokenizer {
            TokenizerStatus::Usable {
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
            TokenizerStatus::Unusable { reason } => format!("not usable: {reason}"),
        },
    );
    out
}

fn format_parameters(parameters: u64) -> String {
    format!("{:.2} million parameters", parameters as f64 / 1e6)
}

fn format_bytes(bytes: u64) -> String {
    format!("{:.2}", ByteSize(bytes).display().si())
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
            matches!(&summary.tokenizer, TokenizerStatus::Usable { chat_template: true, eos, .. } if *eos == [1])
        );
        assert_eq!(
            (summary.cache_bytes_per_token, summary.experts),
            (128 * summary.layers, 0)
        );
        let described = format_summary(&summary);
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
