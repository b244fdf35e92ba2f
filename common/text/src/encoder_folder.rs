//! Reads the tokenizer bundle of an embedder or a reranker from a folder in the format of sentence-transformers.
//!
//! Such a folder lists its steps in `modules.json`: the encoder, pooling or scoring, and perhaps normalization. Steps
//! and options that would change the vectors and are not supported are refused by name.

use std::path::Path;

use izar_common::manifest::{BERT_ARCHITECTURE, XLM_ROBERTA_ARCHITECTURE};
use izar_formats::model::encoder::has_classifier;
use serde_json::{Value, json};

use crate::bundle::{find_token_id, read_json_file, read_text_file};
use crate::{EmbeddingConfig, EmbeddingPrompts, Error, PoolingMode, TokenizerBundle, wordpiece};

const MODEL_CONFIG_FILE: &str = "config.json";
const SENTENCE_TRANSFORMERS_MODULES_FILE: &str = "modules.json";
const SENTENCE_BERT_CONFIG_FILE: &str = "sentence_bert_config.json";
const LEGACY_SENTENCE_BERT_CONFIG_FILE: &str = "sentence_xlm-roberta_config.json";
const PROMPTS_CONFIG_FILE: &str = "config_sentence_transformers.json";
const TOKENIZER_FILE: &str = "tokenizer.json";
const TOKENIZER_CONFIG_FILE: &str = "tokenizer_config.json";

/// The prompt that Qwen3-Reranker was trained with. Its first folders state it only in their model card.
const QWEN3_RERANKER_TEMPLATE: &str = "<|im_start|>system\nJudge whether the Document meets the requirements based on the \
    Query and the Instruct provided. Note that the answer can only be \"yes\" or \"no\".<|im_end|>\n\
    <|im_start|>user\n<Instruct>: {{ instruction or \
    'Given a web search query, retrieve relevant passages that answer the query' }}\n\
    <Query>: {{ messages[-2].content }}\n<Document>: {{ messages[-1].content }}<|im_end|>\n\
    <|im_start|>assistant\n<think>\n\n</think>{{ '\n\n' }}";

/// A folder with the files that several decisions depend on.
struct SentenceTransformersFolder<'a> {
    path: &'a Path,
    config: Value,
    modules: Vec<SentenceTransformersModule>,
}

/// An entry of `modules.json`.
struct SentenceTransformersModule {
    /// The last part of its type, such as `Pooling`.
    kind: String,
    folder: String,
}

impl TokenizerBundle {
    /// Whether a folder holds an embedder or a reranker. Some have the `config.json` of a language model.
    pub fn is_encoder_folder(path: &Path) -> Result<bool, Error> {
        let folder = SentenceTransformersFolder::open(path)?;
        Ok(folder.is_bidirectional()
            || folder.module_config_path("Pooling").is_some()
            || folder.is_reranker())
    }

    /// Reads the bundle of an embedder or a reranker.
    pub fn from_encoder_folder(path: &Path) -> Result<Self, Error> {
        let folder = SentenceTransformersFolder::open(path)?;
        folder.refuse_unsupported()?;
        let tokenizer_config = read_json_file(path, TOKENIZER_CONFIG_FILE)?.unwrap_or_default();
        let mut tokenizer = match read_json_file(path, TOKENIZER_FILE)? {
            Some(tokenizer) => tokenizer,
            None => {
                let words = read_text_file(path, wordpiece::WORDPIECE_VOCAB_FILE)?.ok_or(
                    Error::Missing {
                        name: TOKENIZER_FILE,
                    },
                )?;
                wordpiece::build_tokenizer(&words, &tokenizer_config)?
            }
        };
        let sentence_config = read_json_file(path, SENTENCE_BERT_CONFIG_FILE)?
            .or(read_json_file(path, LEGACY_SENTENCE_BERT_CONFIG_FILE)?)
            .unwrap_or_default();
        if sentence_config["processing_kwargs"]
            .as_object()
            .is_some_and(|all| !all.is_empty())
            && !folder.is_bidirectional()
        {
            return Err(Error::Unsupported(format!(
                "`processing_kwargs` in {SENTENCE_BERT_CONFIG_FILE}"
            )));
        }
        if sentence_config["do_lower_case"] == true && tokenizer["normalizer"]["lowercase"] != true
        {
            // BERT's own `lowercase` would strip accents too.
            let mut steps = vec![json!({"type": "Lowercase"}), tokenizer["normalizer"].take()];
            steps.retain(Value::is_object);
            tokenizer["normalizer"] = json!({"type": "Sequence", "normalizers": steps});
        }

        let mut prompts = folder.read_prompts()?;
        let (dimensions, pooling) = if folder.is_reranker() {
            (1, folder.read_scoring(&tokenizer)?)
        } else {
            folder.read_pooling(&prompts)?
        };
        if pooling.is_score() && !folder.is_bidirectional() {
            prompts.pair_template = Some(folder.pair_template(&tokenizer_config)?);
        }
        // If the model has no limit, `model_max_length` is a number with 31 digits.
        let limits = [
            &sentence_config["max_seq_length"],
            &tokenizer_config["model_max_length"],
        ];
        Ok(Self {
            embedding: Some(EmbeddingConfig {
                dimensions,
                context: limits
                    .into_iter()
                    .find_map(as_u32)
                    .filter(|tokens| *tokens > 0),
                pooling,
                normalized: folder.module_config_path("Normalize").is_some() && !pooling.is_score(),
            }),
            prompts: (prompts != EmbeddingPrompts::default()).then_some(prompts),
            tokenizer: Some(tokenizer),
            ..Self::echo()
        })
    }
}

impl<'a> SentenceTransformersFolder<'a> {
    fn open(path: &'a Path) -> Result<Self, Error> {
        Ok(Self {
            path,
            config: read_json_file(path, MODEL_CONFIG_FILE)?.ok_or(Error::Missing {
                name: MODEL_CONFIG_FILE,
            })?,
            modules: read_modules(path)?,
        })
    }

    fn is_bidirectional(&self) -> bool {
        matches!(
            self.config["model_type"].as_str(),
            Some(BERT_ARCHITECTURE | XLM_ROBERTA_ARCHITECTURE)
        )
    }

    /// The path of a module's `config.json`, if the folder has that module.
    fn module_config_path(&self, module_type: &str) -> Option<String> {
        let module = self
            .modules
            .iter()
            .find(|module| module.kind == module_type)?;
        Some(format!("{}/{MODEL_CONFIG_FILE}", module.folder))
    }

    fn read_required(&self, name: &str) -> Result<Value, Error> {
        read_json_file(self.path, name)?.ok_or_else(|| malformed(name, "it is missing"))
    }

    fn is_reranker(&self) -> bool {
        let is_tagged = || {
            // A model card that cannot be read must not stop the import of a language model.
            let card = read_text_file(self.path, "README.md")
                .ok()
                .flatten()
                .unwrap_or_default();
            card.lines()
                .any(|line| line == "pipeline_tag: text-ranking")
                && card.contains("Qwen3-Reranker")
        };
        let is_bare_qwen3 = self.config["model_type"] == "qwen3" && self.modules.is_empty();
        has_classifier(&self.config["architectures"])
            || (self.module_config_path("LogitScore").is_some() && !self.is_bidirectional())
            || (is_bare_qwen3 && (self.config["is_original_qwen3_reranker"] == true || is_tagged()))
    }

    fn refuse_unsupported(&self) -> Result<(), Error> {
        let known = ["Transformer", "Pooling", "Normalize", "LogitScore"];
        if let Some(SentenceTransformersModule { kind, .. }) = self
            .modules
            .iter()
            .find(|module| !known.contains(&module.kind.as_str()))
        {
            return Err(Error::Unsupported(format!(
                "the module {kind} in {SENTENCE_TRANSFORMERS_MODULES_FILE}"
            )));
        }
        if self
            .modules
            .iter()
            .filter(|module| module.kind == "Pooling")
            .count()
            > 1
        {
            return Err(Error::Unsupported(format!(
                "a second module Pooling in {SENTENCE_TRANSFORMERS_MODULES_FILE}"
            )));
        }
        // Such code usually lets each token see the later ones.
        if !self.is_bidirectional() && !self.config["auto_map"]["AutoModel"].is_null() {
            return Err(Error::Unsupported(format!(
                "an encoder with code of its own (`auto_map` in {MODEL_CONFIG_FILE})"
            )));
        }
        Ok(())
    }

    fn read_prompts(&self) -> Result<EmbeddingPrompts, Error> {
        let file = read_json_file(self.path, PROMPTS_CONFIG_FILE)?.unwrap_or_default();
        let all = file["prompts"].as_object().into_iter().flatten();
        let mut prompts = EmbeddingPrompts {
            named: all
                .filter_map(|(name, text)| Some((name.clone(), text.as_str()?.to_owned())))
                .collect(),
            ..EmbeddingPrompts::default()
        };
        match file["default_prompt_name"].as_str() {
            Some(name) => {
                let unknown = || {
                    malformed(
                        PROMPTS_CONFIG_FILE,
                        "`default_prompt_name` names none of its `prompts`",
                    )
                };
                prompts.default = prompts.named.get(name).ok_or_else(unknown)?.clone();
            }
            // Version 0.1.0 imports BERT models without prompts. With prompts, the same folder would become another
            // revision, which its knowledge bases refuse.
            None if self.config["model_type"] == BERT_ARCHITECTURE => prompts.named.clear(),
            None => {}
        }
        if prompts.named.values().all(String::is_empty) {
            prompts.named.clear();
        }
        Ok(prompts)
    }

    /// Returns the length of the vectors, and how they are made.
    fn read_pooling(&self, prompts: &EmbeddingPrompts) -> Result<(u32, PoolingMode), Error> {
        let Some(name) = self.module_config_path("Pooling") else {
            // sentence-transformers would take the mean of any model. That is safe only for a base model,
            // whose folder cannot have lost its modules.
            let architecture = self.config["architectures"][0].as_str().unwrap_or_default();
            return match as_u32(&self.config["hidden_size"]) {
                _ if !self.modules.is_empty() => Err(malformed(
                    SENTENCE_TRANSFORMERS_MODULES_FILE,
                    "it has no module for pooling",
                )),
                Some(hidden) if architecture.ends_with("ForMaskedLM") => {
                    Ok((hidden, PoolingMode::Mean))
                }
                _ => Err(Error::Missing {
                    name: SENTENCE_TRANSFORMERS_MODULES_FILE,
                }),
            };
        };
        let config = self.read_required(&name)?;
        let pooling = parse_pooling_mode(&name, &config)?;
        if config["include_prompt"] == false
            && pooling != PoolingMode::Last
            && !prompts.named.is_empty()
        {
            return Err(Error::Unsupported(format!(
                "`include_prompt: false` in {name}"
            )));
        }
        let dimensions = ["word_embedding_dimension", "embedding_dimension"]
            .into_iter()
            .find_map(|key| as_u32(&config[key]))
            .ok_or_else(|| malformed(&name, "`word_embedding_dimension` is missing"))?;
        Ok((dimensions, pooling))
    }

    fn read_scoring(&self, tokenizer: &Value) -> Result<PoolingMode, Error> {
        let token = |text| {
            find_token_id(tokenizer, text)
                .ok_or_else(|| malformed(TOKENIZER_FILE, &format!("it has no token {text}")))
        };
        if self.is_bidirectional() {
            let separator = find_token_id(tokenizer, "[SEP]").map_or_else(|| token("</s>"), Ok)?;
            return Ok(PoolingMode::Score { separator });
        }
        if has_classifier(&self.config["architectures"])
            && self.config["classifier_from_token"].is_null()
        {
            return Ok(PoolingMode::LastScore);
        }
        let (name, yes, no) = match self.module_config_path("LogitScore") {
            Some(name) => {
                let config = self.read_required(&name)?;
                (
                    name,
                    as_u32(&config["true_token_id"]),
                    as_u32(&config["false_token_id"]),
                )
            }
            None => (
                TOKENIZER_FILE.to_owned(),
                Some(token("yes")?),
                Some(token("no")?),
            ),
        };
        let yes = yes.filter(|_| yes.max(no) < as_u32(&self.config["vocab_size"]));
        let yes = yes.ok_or_else(|| {
            malformed(
                &name,
                "`true_token_id` or `false_token_id` is no token of the model",
            )
        })?;
        Ok(PoolingMode::Verdict { yes, no })
    }

    fn pair_template(&self, tokenizer_config: &Value) -> Result<String, Error> {
        const CHAT_TEMPLATE_FILE: &str = "chat_template.jinja";
        let folder_template = read_text_file(self.path, CHAT_TEMPLATE_FILE)?;
        let folder_template = folder_template
            .as_deref()
            .or(tokenizer_config["chat_template"].as_str());
        folder_template
            .filter(|template| template.to_lowercase().contains("document"))
            .or((self.config["model_type"] == "qwen3").then_some(QWEN3_RERANKER_TEMPLATE))
            .map(str::to_owned)
            .ok_or_else(|| {
                malformed(
                    CHAT_TEMPLATE_FILE,
                    "a reranker needs one for the roles `query` and `document`",
                )
            })
    }
}

/// Reads [`SentenceTransformersFolder::modules`]. Rerankers often have none.
fn read_modules(folder: &Path) -> Result<Vec<SentenceTransformersModule>, Error> {
    let text =
        read_text_file(folder, SENTENCE_TRANSFORMERS_MODULES_FILE)?.unwrap_or_else(|| "[]".into());
    let modules: Vec<Value> = serde_json::from_str(&text)
        .map_err(|error| malformed(SENTENCE_TRANSFORMERS_MODULES_FILE, &error.to_string()))?;
    let word = |value: &Value| value.as_str().map(str::to_owned);
    let parse_module = |module: &Value| {
        let kind = word(&module["type"])?;
        let kind = kind.rsplit('.').next().unwrap_or_default().to_owned();
        Some(SentenceTransformersModule {
            kind,
            folder: word(&module["path"])?,
        })
    };
    modules
        .iter()
        .map(parse_module)
        .collect::<Option<_>>()
        .ok_or_else(|| {
            malformed(
                SENTENCE_TRANSFORMERS_MODULES_FILE,
                "a module has no `type` or `path`",
            )
        })
}

/// Reads the pooling: a flag for each kind, or one word in newer files.
fn parse_pooling_mode(name: &str, config: &Value) -> Result<PoolingMode, Error> {
    const POOLING_FLAG_PREFIX: &str = "pooling_mode_";
    let flags = config.as_object().into_iter().flatten();
    let mut modes: Vec<&str> = flags
        .filter(|(_, value)| **value == Value::Bool(true))
        .filter_map(|(key, _)| key.strip_prefix(POOLING_FLAG_PREFIX))
        .collect();
    match &config["pooling_mode"] {
        Value::Array(several) => modes.extend(several.iter().filter_map(Value::as_str)),
        mode => modes.extend(mode.as_str()),
    }
    match modes[..] {
        ["mean_tokens" | "mean"] => Ok(PoolingMode::Mean),
        ["cls_token" | "cls"] => Ok(PoolingMode::First),
        ["lasttoken"] => Ok(PoolingMode::Last),
        [] => Err(malformed(name, "it names no kind of pooling")),
        _ => Err(Error::Unsupported(format!(
            "pooling by {} in {name}",
            modes.join(" and ")
        ))),
    }
}

fn as_u32(value: &Value) -> Option<u32> {
    value.as_u64().and_then(|n| u32::try_from(n).ok())
}

fn malformed(name: &str, reason: &str) -> Error {
    Error::Malformed {
        name: name.to_owned(),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a folder whose files were changed by `change`.
    fn read_changed(change: impl Fn(&str, &mut Value)) -> Result<EmbeddingConfig, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("1_Pooling")).unwrap();
        let module = |kind: &str, path: &str| json!({"type": format!("sentence_transformers.models.{kind}"), "path": path});
        for (name, mut value) in [
            (
                SENTENCE_TRANSFORMERS_MODULES_FILE,
                json!([
                    module("Transformer", ""),
                    module("Pooling", "1_Pooling"),
                    module("Normalize", "2_Normalize")
                ]),
            ),
            (
                "1_Pooling/config.json",
                json!({"word_embedding_dimension": 384, "pooling_mode_cls_token": false, "pooling_mode_mean_tokens": true}),
            ),
            (
                SENTENCE_BERT_CONFIG_FILE,
                json!({"max_seq_length": 256, "do_lower_case": false}),
            ),
            (
                PROMPTS_CONFIG_FILE,
                json!({"prompts": {}, "default_prompt_name": null}),
            ),
            (TOKENIZER_CONFIG_FILE, json!({"model_max_length": 512})),
            (TOKENIZER_FILE, json!({})),
            (MODEL_CONFIG_FILE, json!({"model_type": "bert"})),
        ] {
            change(name, &mut value);
            std::fs::write(folder.path().join(name), value.to_string()).unwrap();
        }
        let bundle = TokenizerBundle::from_encoder_folder(folder.path())
            .map_err(|error| error.to_string())?;
        Ok(bundle.embedding.unwrap())
    }

    #[test]
    fn a_folder_of_sentence_transformers_says_what_a_vector_is() {
        let whole = EmbeddingConfig {
            dimensions: 384,
            context: Some(256),
            pooling: PoolingMode::Mean,
            normalized: true,
        };
        assert_eq!(read_changed(|_, _| {}), Ok(whole));
        let first = read_changed(|name, value| match name {
            SENTENCE_TRANSFORMERS_MODULES_FILE => drop(value.as_array_mut().unwrap().pop()),
            "1_Pooling/config.json" => {
                *value = json!({"embedding_dimension": 8, "pooling_mode": "cls"})
            }
            TOKENIZER_CONFIG_FILE => {}
            _ => *value = json!({}),
        });
        let expected = EmbeddingConfig {
            dimensions: 8,
            context: Some(512),
            pooling: PoolingMode::First,
            normalized: false,
        };
        assert_eq!(first, Ok(expected));
    }

    #[test]
    fn what_would_change_the_vectors_is_refused_by_name() {
        let refused = |file: &str, key: &str, to: Value| {
            read_changed(|name, value| {
                if name == file {
                    value[key] = to.clone();
                }
            })
            .unwrap_err()
        };
        let pooling = "1_Pooling/config.json";
        assert!(refused(pooling, "pooling_mode_max_tokens", true.into()).contains("max_tokens"));
        assert!(refused(pooling, "pooling_mode", json!(["mean", "max"])).contains("and max"));
        assert!(refused(pooling, "word_embedding_dimension", Value::Null).contains("is missing"));
        assert!(
            refused(PROMPTS_CONFIG_FILE, "default_prompt_name", "query".into())
                .contains("default_prompt")
        );
        for kind in ["Dense", "Pooling"] {
            let bundle = read_changed(|name, value| {
                if name == SENTENCE_TRANSFORMERS_MODULES_FILE {
                    value[2]["type"] = format!("sentence_transformers.models.{kind}").into();
                }
            });
            assert!(bundle.unwrap_err().contains(&format!("module {kind}")));
        }
    }
}
