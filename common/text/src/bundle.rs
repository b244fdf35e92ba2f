//! Everything that a controller needs to encode and decode for a model, read from a GGUF file's
//! metadata or from a Hugging Face folder.

use std::io::Read;
use std::path::Path;

use izar_common::chat::TokenId;
use izar_formats::gguf::{self, vocabulary};
use izar_formats::hub_files;
use izar_vision::{ImageProcessor, ProcessorConfigFiles};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::answer_parser::{ToolCallFormat, harmony};
use crate::embedding::{EmbeddingConfig, EmbeddingPrompts};
use crate::{DeepSeekPromptFormat, Error, WhisperTokens, ggml, tiktoken};

/// The name of the template for conversations with tools, where a model has several.
const TOOL_TEMPLATE_NAME: &str = "tool_use";
/// The largest file that is read from a folder. The largest known `tokenizer.json` has 33 MB.
const MAX_TOKENIZER_FILE_BYTES: u64 = 64 << 20;

/// A model's tokenizer, chat template, and BOS and EOS tokens. Its JSON is the file that a manifest calls `text`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenizerBundle {
    /// A `tokenizer.json`; `None` means the echo model's own vocabulary.
    pub tokenizer: Option<Value>,
    pub chat_template: Option<String>,
    /// The template for conversations with tools, if the model has one of its own for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tool_template: Option<String>,
    /// Set for models whose prompts are defined by code. They have no template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deepseek: Option<DeepSeekPromptFormat>,
    /// The template's variable `bos_token`.
    pub bos: Option<String>,
    /// The template's variable `eos_token`.
    pub eos_text: Option<String>,
    /// The tokens that end an answer, beginning with the model's own.
    pub eos: Vec<TokenId>,
    /// Plain prompts start with `bos`, even if the tokenizer's post-processor does not add it.
    pub add_bos: bool,
    /// Sampling defaults that the model's authors recommend.
    #[serde(default, skip_serializing_if = "Defaults::is_empty")]
    pub defaults: Defaults,
    /// Set for an embedding model or a reranker: what it returns for a text. Such a model writes no text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub embedding: Option<EmbeddingConfig>,
    /// The prompts that an embedding model or a reranker expects around its inputs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prompts: Option<EmbeddingPrompts>,
    /// Set if the model transcribes speech.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speech: Option<WhisperTokens>,
    /// Set if the model reads images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vision: Option<ImageProcessor>,
}

/// Sampling defaults that a model's authors recommend. They are stored here and not in the
/// manifest, because the replicated state contains no floats.
// The default sampling parameters of a model. Errors about a bundle quote the name of this type.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Defaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub temperature: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_k: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repetition_penalty: Option<f32>,
}

impl Defaults {
    /// For models whose authors recommend nothing. At the API's default temperature of 1, small
    /// models ramble.
    pub const CONSERVATIVE_SAMPLING: Self = Self {
        temperature: Some(0.6),
        top_p: Some(0.9),
        top_k: None,
        min_p: None,
        repetition_penalty: None,
    };

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Uses the conservative defaults if the authors recommend nothing about sampling.
    fn or_conservative(self) -> Self {
        let has_recommendation = self.temperature.is_some()
            || self.top_p.is_some()
            || self.top_k.is_some()
            || self.min_p.is_some();
        if has_recommendation {
            self
        } else {
            Self {
                repetition_penalty: self.repetition_penalty,
                ..Self::CONSERVATIVE_SAMPLING
            }
        }
    }

    /// Reads the defaults from the metadata of a GGUF file (`general.sampling.*`, written by converters since the end
    /// of 2025).
    fn from_gguf(file: &gguf::GgufFile) -> Result<Self, Error> {
        const GGUF_SAMPLING_KEYS: [(&str, &str); 5] = [
            ("temperature", "temp"),
            ("top_p", "top_p"),
            ("top_k", "top_k"),
            ("min_p", "min_p"),
            ("repetition_penalty", "penalty_repeat"),
        ];
        let mut values = serde_json::Map::new();
        for (key, gguf_key) in GGUF_SAMPLING_KEYS {
            let number = file
                .value(&format!("general.sampling.{gguf_key}"))
                .and_then(gguf::GgufValue::as_f64);
            values.extend(number.map(|number| (key.to_owned(), number.into())));
        }
        Self::from_json("general.sampling", &Value::Object(values))
    }

    /// Reads the defaults from a `generation_config.json`, or from what `source` names. Values that are invalid in a
    /// request are errors here as well; otherwise every request would be refused.
    fn from_json(source: &str, generation: &Value) -> Result<Self, Error> {
        let number = |key: &str, range: std::ops::RangeInclusive<f64>| match &generation[key] {
            Value::Null => Ok(None),
            value => match value.as_f64().filter(|n| range.contains(n)) {
                Some(n) => Ok(Some(n as f32)),
                None => {
                    let reason = format!(
                        "`{key}` is {value}; it must be from {} to {}",
                        range.start(),
                        range.end()
                    );
                    Err(Error::Malformed {
                        name: source.to_owned(),
                        reason,
                    })
                }
            },
        };
        Ok(Self {
            temperature: number("temperature", 0.0..=2.0)?,
            top_p: number("top_p", f64::from(f32::MIN_POSITIVE)..=1.0)?,
            // -1 is an older way to say "all tokens".
            top_k: number("top_k", -1.0..=f64::from(u32::MAX))?.map(|k| k.max(0.0) as u32),
            min_p: number("min_p", 0.0..=1.0)?,
            repetition_penalty: number("repetition_penalty", f64::from(f32::MIN_POSITIVE)..=2.0)?,
        })
    }
}

impl TokenizerBundle {
    /// The bundle of the echo model: prompts are bytes, answers are words.
    pub fn echo() -> Self {
        Self {
            tokenizer: None,
            chat_template: None,
            tool_template: None,
            deepseek: None,
            bos: None,
            eos_text: None,
            eos: Vec::new(),
            add_bos: false,
            defaults: Defaults::default(),
            embedding: None,
            prompts: None,
            speech: None,
            vision: None,
        }
    }

    /// Reads the bundle from a GGUF file's metadata.
    pub fn from_gguf(file: &gguf::GgufFile) -> Result<Self, Error> {
        Self::from_gguf_with_pre_tokenizer(file, None)
    }

    /// Like `from_gguf`, for files that name no pre-tokenizer or a wrong one.
    pub fn from_gguf_with_pre_tokenizer(
        file: &gguf::GgufFile,
        pre_tokenizer: Option<&str>,
    ) -> Result<Self, Error> {
        let tokenizer = ggml::from_gguf(file, pre_tokenizer)?;
        let token = |key| vocabulary::named_token(file, key, tokenizer.tokens.len());
        let bos = token("bos")?;
        let eos = token("eos")?;
        let eos_tokens = vocabulary::eos_tokens(file)?;
        let string = |id: TokenId| tokenizer.tokens[id as usize].clone();
        let has_key = |key: &str| file.value(key).is_some();
        let add_bos = if has_key("tokenizer.ggml.add_bos_token") {
            file.bool("tokenizer.ggml.add_bos_token")?
        } else {
            tokenizer.add_bos && bos.is_some()
        };
        let template = |key: &str| {
            if has_key(key) {
                Ok(Some(file.str(key)?.to_owned()))
            } else {
                Ok::<_, Error>(None)
            }
        };
        Ok(Self {
            bos: bos.map(string),
            eos_text: eos.map(string),
            chat_template: template("tokenizer.chat_template")?,
            tool_template: template(&format!("tokenizer.chat_template.{TOOL_TEMPLATE_NAME}"))?,
            eos: eos_tokens,
            add_bos,
            tokenizer: Some(tokenizer.json),
            defaults: Defaults::from_gguf(file)?.or_conservative(),
            embedding: None,
            prompts: None,
            speech: None,
            vision: None,
            deepseek: None,
        }
        .with_family_eos_tokens()
        .with_prompt_format(DeepSeekPromptFormat::from_gguf(file)))
    }

    /// The model's chat templates.
    pub(super) fn templates(&self) -> impl Iterator<Item = &str> {
        let all = [&self.chat_template, &self.tool_template];
        all.into_iter().flatten().map(String::as_str)
    }

    /// Reads the bundle from `tokenizer.json` (or `tiktoken.model`) and `config.json`, and from
    /// `tokenizer_config.json`, `generation_config.json`, `chat_template.jinja`, `additional_chat_templates` and the
    /// files of an image processor if they exist.
    pub fn from_folder(folder: &Path) -> Result<Self, Error> {
        let tokenizer_config = read_json_file(folder, "tokenizer_config.json")?.unwrap_or_default();
        let tokenizer = match read_json_file(folder, "tokenizer.json")? {
            Some(tokenizer) => tokenizer,
            None => {
                let missing = Error::Missing {
                    name: "tokenizer.json",
                };
                tiktoken::build_tokenizer(
                    &read_text_file(folder, tiktoken::TIKTOKEN_RANKS_FILE)?.ok_or(missing)?,
                    &tokenizer_config,
                )?
            }
        };
        let config = read_json_file(folder, "config.json")?.ok_or(Error::Missing {
            name: "config.json",
        })?;
        let generation = read_json_file(folder, "generation_config.json")?.unwrap_or_default();
        let vision = read_image_processor(folder, &config)?;
        let ChatTemplateSources {
            chat: chat_template,
            tool: tool_template,
        } = match read_text_file(folder, "chat_template.jinja")? {
            Some(template) => {
                let tool_template_file =
                    format!("additional_chat_templates/{TOOL_TEMPLATE_NAME}.jinja");
                ChatTemplateSources {
                    chat: Some(template),
                    tool: read_text_file(folder, &tool_template_file)?,
                }
            }
            // A processor's template knows images; the tokenizer's may not.
            None if vision.is_some() => {
                let processor_template = read_json_file(folder, "chat_template.json")?;
                parse_chat_templates(
                    &processor_template.as_ref().unwrap_or(&tokenizer_config)["chat_template"],
                )?
            }
            None => parse_chat_templates(&tokenizer_config["chat_template"])?,
        };
        // Models that also read images describe their language model in `text_config`.
        let configured =
            |key: &str| token_ids(&config[key]).or_else(|| token_ids(&config["text_config"][key]));
        let declared =
            token_ids(&generation["eos_token_id"]).or_else(|| configured("eos_token_id"));
        // `null` means that prompts have no such token, whatever the model's own configuration
        // says.
        let token = |name: &str, id: Option<TokenId>| match tokenizer_config.get(name) {
            Some(named) => token_text(named),
            None => added_token_text(&tokenizer, id),
        };
        let bos = token(
            "bos_token",
            configured("bos_token_id").and_then(|ids| ids.first().copied()),
        );
        let eos_text = token_text(&tokenizer_config["eos_token"]);
        let mut eos = Vec::new();
        declared
            .iter()
            .flatten()
            .for_each(|id| push_unique(&mut eos, *id));
        if let Some(id) = eos_text
            .as_deref()
            .and_then(|text| find_token_id(&tokenizer, text))
        {
            push_unique(&mut eos, id);
        }
        if eos.is_empty() {
            let name = "generation_config.json, config.json or tokenizer_config.json".to_owned();
            return Err(Error::Malformed {
                name,
                reason: "none of them names an end token (`eos_token_id`)".to_owned(),
            });
        }
        let mut bundle = Self {
            eos_text: token("eos_token", eos.first().copied()),
            add_bos: bos.is_some() && tokenizer_config["add_bos_token"] == Value::Bool(true),
            tokenizer: Some(tokenizer),
            defaults: Defaults::from_json("generation_config.json", &generation)?.or_conservative(),
            embedding: None,
            prompts: None,
            speech: None,
            vision,
            chat_template,
            tool_template,
            bos,
            eos,
            deepseek: None,
        };
        if let Some(ImageProcessor::DeepSeekOcr2(_)) = bundle.vision {
            crate::deepseek::ocr::complete_bundle(&mut bundle);
        }
        Ok(bundle
            .with_family_eos_tokens()
            .with_prompt_format(DeepSeekPromptFormat::from_config(&config)))
    }

    /// Some families end a message with one of several EOS tokens, and their files often name only one.
    fn with_family_eos_tokens(mut self) -> Self {
        let (Some(template), Some(tokenizer)) = (&self.chat_template, &self.tokenizer) else {
            return self;
        };
        let eos_names: &[&str] = match ToolCallFormat::detect(template) {
            ToolCallFormat::Glm45 | ToolCallFormat::Glm47 => &["<|user|>", "<|observation|>"],
            ToolCallFormat::Kimi => &["<|im_end|>"],
            ToolCallFormat::Harmony => {
                // In other families this token ends the answer; here it ends the thinking.
                self.eos.retain(|id| {
                    Some(*id) != find_token_id(tokenizer, harmony::HARMONY_END_MARKER)
                });
                &["<|return|>", "<|call|>"]
            }
            _ => &[],
        };
        for id in eos_names
            .iter()
            .filter_map(|end| find_token_id(tokenizer, end))
        {
            push_unique(&mut self.eos, id);
        }
        self
    }

    /// Replaces the chat template by DeepSeek's prompt encoder where the architecture has one. The templates that
    /// circulate for V4 and V4.1 are not the vendor's, and some are wrong. V3.2-Exp does have a template of its own,
    /// with the tool calls of V3.1.
    fn with_prompt_format(self, format: Option<DeepSeekPromptFormat>) -> Self {
        match format {
            None => self,
            Some(DeepSeekPromptFormat::V32)
                if self.templates().any(|template| {
                    ToolCallFormat::detect(template) == ToolCallFormat::DeepSeekV31
                }) =>
            {
                self
            }
            deepseek => Self {
                deepseek,
                chat_template: None,
                tool_template: None,
                ..self
            },
        }
    }
}

impl TokenizerBundle {
    /// Reads the bundle of a Whisper model.
    pub fn from_speech_folder(folder: &Path) -> Result<Self, Error> {
        let bundle = Self::from_folder(folder)?;
        Ok(Self {
            speech: Some(WhisperTokens::from_folder(folder, bundle.eos[0])?),
            ..bundle
        })
    }
}

fn read_image_processor(folder: &Path, config: &Value) -> Result<Option<ImageProcessor>, Error> {
    const PREPROCESSOR_CONFIG_FILE: &str = "preprocessor_config.json";
    let files = ProcessorConfigFiles {
        config: config.clone(),
        preprocessor: read_json_file(folder, PREPROCESSOR_CONFIG_FILE)?.unwrap_or_default(),
        processor: read_json_file(folder, "processor_config.json")?.unwrap_or_default(),
    };
    ImageProcessor::read(&files).map_err(|error| Error::Malformed {
        name: PREPROCESSOR_CONFIG_FILE.to_owned(),
        reason: error.to_string(),
    })
}

fn push_unique(ids: &mut Vec<TokenId>, id: TokenId) {
    if !ids.contains(&id) {
        ids.push(id);
    }
}

/// Reads a file of the folder, if it exists.
pub(super) fn read_text_file(folder: &Path, name: &str) -> Result<Option<String>, Error> {
    let failed = |source| Error::Read {
        name: name.to_owned(),
        source,
    };
    let file = match std::fs::File::open(folder.join(name)) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let mut bytes = Vec::new();
    file.take(MAX_TOKENIZER_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    if bytes.len() as u64 > MAX_TOKENIZER_FILE_BYTES {
        return Err(Error::Malformed {
            name: name.to_owned(),
            reason: format!("it is larger than {MAX_TOKENIZER_FILE_BYTES} bytes"),
        });
    }
    Ok(Some(
        hub_files::decode_text(&bytes).map_err(failed)?.to_owned(),
    ))
}

pub(super) fn read_json_file(folder: &Path, name: &str) -> Result<Option<Value>, Error> {
    let parse = |text: String| {
        let value: Value = serde_json::from_str(&text).map_err(|e| e.to_string())?;
        if value.is_object() {
            Ok(value)
        } else {
            Err("it is not a JSON object".to_owned())
        }
    };
    let parsed = read_text_file(folder, name)?.map(parse).transpose();
    parsed.map_err(|reason| Error::Malformed {
        name: name.to_owned(),
        reason,
    })
}

/// The sources of a model's chat templates.
#[derive(Default)]
struct ChatTemplateSources {
    chat: Option<String>,
    /// The template for chats with tools, if the model has a separate one.
    tool: Option<String>,
}

/// Parses `chat_template`: a text, or a list of texts with names.
fn parse_chat_templates(value: &Value) -> Result<ChatTemplateSources, Error> {
    let malformed = |reason: &str| Error::Malformed {
        name: "tokenizer_config.json".to_owned(),
        reason: format!("`chat_template` is {reason}"),
    };
    match value {
        Value::Null => Ok(ChatTemplateSources::default()),
        Value::String(template) => Ok(ChatTemplateSources {
            chat: Some(template.clone()),
            tool: None,
        }),
        Value::Array(all) => {
            let named = |name: &str| {
                let template = all.iter().find(|template| template["name"] == name)?;
                template["template"].as_str().map(str::to_owned)
            };
            let default =
                named("default").ok_or_else(|| malformed("a list without a `default`"))?;
            Ok(ChatTemplateSources {
                chat: Some(default),
                tool: named(TOOL_TEMPLATE_NAME),
            })
        }
        _ => Err(malformed("neither a text nor a list")),
    }
}

/// A token's text, plain or as an object with `content`.
fn token_text(value: &Value) -> Option<String> {
    value
        .as_str()
        .or_else(|| value["content"].as_str())
        .map(str::to_owned)
}

/// A token id or a list of them.
fn token_ids(value: &Value) -> Option<Vec<TokenId>> {
    let id = |v: &Value| v.as_u64().and_then(|n| n.try_into().ok());
    match value {
        Value::Array(list) => list.iter().map(id).collect(),
        other => id(other).map(|id| vec![id]),
    }
}

fn first_token_id(value: &Value) -> Option<TokenId> {
    token_ids(value)?.first().copied()
}

pub(super) fn find_token_id(tokenizer: &Value, text: &str) -> Option<TokenId> {
    let added = tokenizer["added_tokens"]
        .as_array()?
        .iter()
        .find(|t| t["content"] == text);
    added
        .and_then(|t| first_token_id(&t["id"]))
        .or_else(|| first_token_id(&tokenizer["model"]["vocab"][text]))
}

/// The text of a special token.
fn added_token_text(tokenizer: &Value, id: Option<TokenId>) -> Option<String> {
    let id = id?;
    let added = tokenizer["added_tokens"]
        .as_array()?
        .iter()
        .find(|t| t["id"] == id)?;
    token_text(added)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn folder(files: &[(&str, Value)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, value) in files {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        dir
    }
    fn tokenizer() -> Value {
        json!({"added_tokens": [{"id": 0, "content": "<s>"}, {"id": 1, "content": "</s>"}, {"id": 7, "content": "<end>"}]})
    }

    #[test]
    fn end_tokens_come_from_the_generation_config_and_the_tokenizer() {
        let dir = folder(&[
            ("tokenizer.json", tokenizer()),
            ("config.json", json!({"bos_token_id": 0, "eos_token_id": 3})),
            ("generation_config.json", json!({"eos_token_id": [1, 5]})),
            (
                "tokenizer_config.json",
                json!({"eos_token": {"content": "<end>"}, "add_bos_token": true,
                "chat_template": [{"name": "tool_use", "template": "t"}, {"name": "default", "template": "d"}]}),
            ),
        ]);
        let bundle = TokenizerBundle::from_folder(dir.path()).unwrap();
        assert_eq!(bundle.templates().collect::<Vec<_>>(), ["d", "t"]);
        assert_eq!(
            (&*bundle.eos, bundle.eos_text.as_deref()),
            (&[1, 5, 7][..], Some("<end>"))
        );
        assert_eq!((bundle.bos.as_deref(), bundle.add_bos), (Some("<s>"), true));
    }

    #[test]
    fn the_jinja_file_overrides_the_tokenizer_config() {
        let dir = folder(&[
            ("tokenizer.json", tokenizer()),
            ("config.json", json!({"eos_token_id": 1})),
            ("tokenizer_config.json", json!({"chat_template": "old"})),
            ("chat_template.jinja", json!("new")),
        ]);
        let bundle = TokenizerBundle::from_folder(dir.path()).unwrap();
        assert_eq!(bundle.chat_template.as_deref(), Some("new"));
        assert_eq!(
            (bundle.eos, bundle.eos_text.as_deref()),
            (vec![1], Some("</s>"))
        );
    }

    #[test]
    fn a_null_bos_token_means_there_is_none() {
        let check = |options: Value, bos: Option<&str>| {
            let config = json!({"bos_token_id": 0, "eos_token_id": 1});
            let files = [
                ("tokenizer.json", tokenizer()),
                ("config.json", config),
                ("tokenizer_config.json", options),
            ];
            assert_eq!(
                TokenizerBundle::from_folder(folder(&files).path())
                    .unwrap()
                    .bos
                    .as_deref(),
                bos
            );
        };
        check(json!({"bos_token": null}), None);
        check(json!({}), Some("<s>"));
    }

    #[test]
    fn missing_and_invalid_files_are_named() {
        let check = |files: &[(&str, Value)], words: &str| {
            let error = TokenizerBundle::from_folder(folder(files).path())
                .unwrap_err()
                .to_string();
            assert!(error.contains(words), "`{error}` does not say `{words}`");
        };
        check(&[("config.json", json!({}))], "tokenizer.json is missing");
        check(&[("tokenizer.json", tokenizer())], "config.json is missing");
        check(
            &[("tokenizer.json", json!("{ no"))],
            "tokenizer.json is invalid",
        );
        check(
            &[("tokenizer.json", tokenizer()), ("config.json", json!({}))],
            "none of them names an end token",
        );
        check(
            &[("tokenizer.json", tokenizer()), ("config.json", json!([]))],
            "not a JSON object",
        );
    }

    #[test]
    fn sampling_defaults_come_from_the_generation_config_and_are_checked() {
        let read = |generation: Value| {
            let config = ("config.json", json!({"eos_token_id": 1}));
            let dir = folder(&[
                ("tokenizer.json", tokenizer()),
                config,
                ("generation_config.json", generation),
            ]);
            TokenizerBundle::from_folder(dir.path())
                .map(|bundle| bundle.defaults)
                .map_err(|e| e.to_string())
        };
        let all = json!({"temperature": 0.6, "top_p": 0.95, "top_k": -1, "min_p": null, "repetition_penalty": 1.05});
        let expected = Defaults {
            temperature: Some(0.6),
            top_p: Some(0.95),
            top_k: Some(0),
            min_p: None,
            repetition_penalty: Some(1.05),
        };
        assert_eq!(read(all), Ok(expected));
        assert_eq!(
            read(json!({"do_sample": true})),
            Ok(Defaults::CONSERVATIVE_SAMPLING),
            "the makers recommend nothing"
        );
        for (wrong, key) in [
            (json!({"top_p": 0}), "`top_p` is 0"),
            (json!({"temperature": "warm"}), "`temperature`"),
        ] {
            let error = read(wrong).unwrap_err();
            assert!(
                error.contains("generation_config.json") && error.contains(key),
                "{error}"
            );
        }
    }

    #[test]
    fn a_bundle_round_trips_through_json() {
        let defaults = Defaults {
            top_k: Some(20),
            ..Defaults::default()
        };
        let bundle = TokenizerBundle {
            tokenizer: Some(tokenizer()),
            eos: vec![1],
            defaults,
            ..TokenizerBundle::echo()
        };
        let back: TokenizerBundle =
            serde_json::from_slice(&serde_json::to_vec(&bundle).unwrap()).unwrap();
        assert_eq!(back, bundle);
    }
}
