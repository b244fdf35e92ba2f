//! The request body of the Responses API.
//!
//! What would change the answer and is not supported is refused with an error that names it.

use std::collections::BTreeMap;
use std::fmt;

use izar_common::chat::{ChatTool, Conversation, MAX_TOP_LOGPROBS, OutputGrammar, ToolChoice};
use izar_gateway::body;
use izar_inference::end_user;
use izar_inference::error::Error;
use izar_inference::input::{
    self, GenerationOptions, InferenceRequest, Prompt, PromptOverflowPolicy, RetrievalOptions,
    check_range,
};
use izar_inference::offload::offload_if_large;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_ignored::Path;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::conversations::{self, ConversationRef};
use super::input::Item;
use super::tools::{self, FILE_SEARCH_TOOL_TYPE, ResponsesToolDefinition};
use crate::content::TextOrParts;
use crate::openai::parameters::{self, positive_up_to};
use crate::openai::stores::search::FileSearch;
use crate::openai::thinking;
use crate::openai::values::{JsonInteger, StopStringsParam};
use crate::schema;
use crate::tools::RequestToolCollector;
use crate::user_field::EndUserFieldValue;

/// The value in `include` that asks for log-probabilities.
const LOGPROBS_INCLUDE_VALUE: &str = "message.output_text.logprobs";

/// The most pairs in `metadata`, as in OpenAI's API.
const MAX_METADATA_PAIRS: usize = 16;

/// The body as clients write it.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Body {
    model: Option<String>,
    input: Option<TextOrParts<Item>>,
    instructions: Option<String>,
    tools: Option<Vec<ResponsesToolDefinition>>,
    tool_choice: Option<ResponsesToolChoice>,
    parallel_tool_calls: Option<bool>,
    max_output_tokens: Option<u64>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    top_logprobs: Option<u8>,
    include: Option<Vec<String>>,
    text: Option<Text>,
    reasoning: Option<Reasoning>,
    stream: Option<bool>,
    metadata: Option<BTreeMap<String, Box<RawValue>>>,
    prompt_cache_key: Option<String>,
    safety_identifier: Option<String>,
    user: Option<EndUserFieldValue>,
    store: Option<bool>,
    background: Option<bool>,
    previous_response_id: Option<String>,
    conversation: Option<ConversationRef>,
    truncation: Option<String>,
    /// As in Ollama's API.
    truncate: Option<bool>,
    // Front ends pass these on under the names that they have in chats.
    max_tokens: Option<u64>,
    max_completion_tokens: Option<u64>,
    reasoning_effort: Option<String>,
    stop: Option<StopStringsParam>,
    seed: Option<JsonInteger>,
    top_k: Option<JsonInteger>,
    min_p: Option<f64>,
    repetition_penalty: Option<f64>,
    n: Option<JsonInteger>,
    // These are only read to refuse them.
    #[schemars(skip)]
    prompt: Option<IgnoredAny>,
    #[schemars(skip)]
    context_management: Option<Vec<IgnoredAny>>,
    #[schemars(skip)]
    messages: Option<IgnoredAny>,
    #[schemars(skip)]
    response_format: Option<IgnoredAny>,
    #[schemars(skip)]
    chat_template_kwargs: Option<IgnoredAny>,
    #[schemars(skip)]
    logit_bias: Option<IgnoredAny>,
    #[schemars(skip)]
    file_search: Option<IgnoredAny>,
    #[schemars(skip)]
    filter: Option<IgnoredAny>,
    #[schemars(skip)]
    filters: Option<IgnoredAny>,
    #[schemars(skip)]
    max_num_results: Option<IgnoredAny>,
    #[schemars(skip)]
    ranking_options: Option<IgnoredAny>,
    #[schemars(skip)]
    vector_store_ids: Option<IgnoredAny>,
}

/// `auto`, `none` or `required`, or an object that names tools.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
enum ResponsesToolChoice {
    Word(String),
    Tools(ChosenTools),
}

#[derive(Debug, Deserialize)]
struct ChosenTools {
    r#type: Option<String>,
    name: Option<String>,
    namespace: Option<String>,
    mode: Option<String>,
    tools: Option<Vec<ChosenTool>>,
}

#[derive(Debug, Deserialize)]
struct ChosenTool {
    r#type: Option<String>,
    name: Option<String>,
    namespace: Option<String>,
}

impl ChosenTool {
    /// Finds the tool that the client names in `field`. Returns the model's name for it, and the choice as the response
    /// echoes it.
    fn resolve(self, tools: &RequestToolCollector, field: &str) -> Result<(String, Value), Error> {
        let name = self.name.ok_or_else(|| Error::required(field))?;
        let model_name = tools::qualified_name(self.namespace.as_deref(), &name);
        tools.check_exists(field, &model_name)?;
        let mut echoed =
            json!({"type": self.r#type.as_deref().unwrap_or("function"), "name": name});
        if let Some(namespace) = self.namespace {
            echoed["namespace"] = namespace.into();
        }
        Ok((model_name, echoed))
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Text {
    format: Option<Format>,
    verbosity: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Format {
    r#type: Option<String>,
    name: Option<String>,
    description: Option<String>,
    schema: Option<Box<RawValue>>,
    strict: Option<bool>,
}

#[derive(Debug, Default, Deserialize, Serialize, JsonSchema)]
struct Reasoning {
    effort: Option<String>,
    summary: Option<String>,
}

/// Written by hand, because the errors of an untagged enum would not name the path of the invalid
/// value.
impl<'de> Deserialize<'de> for ResponsesToolChoice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ResponsesToolChoiceVisitor;
        impl<'de> Visitor<'de> for ResponsesToolChoiceVisitor {
            type Value = ResponsesToolChoice;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object")
            }
            fn visit_str<E: de::Error>(self, mode: &str) -> Result<ResponsesToolChoice, E> {
                Ok(ResponsesToolChoice::Word(mode.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ResponsesToolChoice, A::Error> {
                ChosenTools::deserialize(MapAccessDeserializer::new(map))
                    .map(ResponsesToolChoice::Tools)
            }
        }
        deserializer.deserialize_any(ResponsesToolChoiceVisitor)
    }
}

/// The request's fields that a response echoes.
#[derive(Serialize)]
struct EchoedRequestFields<'a> {
    previous_response_id: Option<&'a str>,
    truncation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversation: Option<Value>,
    instructions: Option<&'a str>,
    tools: &'a [ResponsesToolDefinition],
    tool_choice: Value,
    parallel_tool_calls: bool,
    text: EchoedTextConfig,
    reasoning: &'a Reasoning,
    max_output_tokens: Option<u64>,
    frequency_penalty: f64,
    presence_penalty: f64,
    top_logprobs: u8,
    metadata: BTreeMap<String, Box<RawValue>>,
    prompt_cache_key: Option<&'a str>,
    safety_identifier: Option<&'a str>,
}

#[derive(Serialize)]
struct EchoedTextConfig {
    format: EchoedTextFormat,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum EchoedTextFormat {
    Text,
    JsonObject,
    JsonSchema {
        name: String,
        description: Option<String>,
        schema: Option<Box<RawValue>>,
        strict: bool,
    },
}

impl Body {
    /// Parses a body. Unknown fields are ignored, except in a search, where a misspelt filter would widen it.
    pub fn parse(json: &[u8]) -> Result<Self, Error> {
        // The first unknown field of each tool, by the tool's index.
        let mut unknown_fields = BTreeMap::new();
        let mut note_unknown = |path: Path<'_>| {
            if let Path::Map { parent, key } = path
                && let Path::Seq { parent, index } = parent
                && let Path::Some { parent } = parent
                && let Path::Map {
                    parent: Path::Root,
                    key: list,
                } = parent
                && list == "tools"
            {
                unknown_fields
                    .entry(*index)
                    .or_insert_with(|| format!("{key:.100}"));
            }
        };
        let parsed: Self = offload_if_large(json.len(), || {
            body::parse_json_noting_unknown(json, &mut note_unknown)
        })?;

        for (index, tool) in parsed.tools.iter().flatten().enumerate() {
            if let Some(name) = unknown_fields.get(&index)
                && tool.r#type.as_deref() == Some(FILE_SEARCH_TOOL_TYPE)
            {
                let message = format!(
                    "`tools[{index}]`: unknown field `{name}`; `file_search` takes `vector_store_ids`, \
                     `max_num_results`, `filters` and `ranking_options`"
                );
                return Err(Error::invalid(format!("tools[{index}]"), message));
            }
        }
        Ok(parsed)
    }

    /// Converts the body to a request, and checks the range of every value.
    pub fn into_request(mut self) -> Result<InferenceRequest, Error> {
        self.check_supported()?;
        let model = match self.model.take() {
            Some(model) if !model.is_empty() => model,
            _ => return Err(Error::required("model")),
        };
        let limits = [
            ("max_output_tokens", self.max_output_tokens),
            ("max_completion_tokens", self.max_completion_tokens),
            ("max_tokens", self.max_tokens),
        ];
        let limit = limits
            .into_iter()
            .find_map(|(field, tokens)| Some((field, tokens?)));
        if let Some((field, 0)) = limit {
            return Err(Error::invalid(
                field,
                format!("`{field}` must be at least 1"),
            ));
        }
        self.max_output_tokens = limit.map(|(_, tokens)| tokens);
        let penalty =
            |name, value| check_range(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        // 0 would keep no token. The smallest positive number keeps only the most probable one.
        let top_p = self.top_p.map(|probability| {
            if probability == 0.0 {
                f64::MIN_POSITIVE
            } else {
                probability
            }
        });
        let mut reasoning = self.reasoning.take().unwrap_or_default();
        let effort_field = reasoning
            .effort
            .as_ref()
            .map_or("reasoning_effort", |_| "reasoning.effort");
        reasoning.effort = reasoning.effort.or(self.reasoning_effort.take());
        let identifier = self.safety_identifier.as_deref().unwrap_or_default();
        let safety_user = end_user::parse_field("safety_identifier", identifier)?;
        let mut options = GenerationOptions {
            user: self
                .user
                .and_then(EndUserFieldValue::name_hash)
                .or(safety_user),
            temperature: check_range("temperature", self.temperature, 0.0..=2.0)?,
            top_p: positive_up_to("top_p", top_p, 1.0)?,
            frequency_penalty: penalty("frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("presence_penalty", self.presence_penalty)?,
            top_k: self.top_k.map(parameters::parse_top_k).transpose()?,
            min_p: check_range("min_p", self.min_p, 0.0..=1.0)?,
            repetition_penalty: positive_up_to("repetition_penalty", self.repetition_penalty, 2.0)?,
            seed: self.seed.map(parameters::parse_seed).transpose()?.flatten(),
            stop_strings: parameters::parse_stops("stop", self.stop.take())?,
            overflow: PromptOverflowPolicy::parse(self.truncation.as_deref(), self.truncate)?,
            logprobs: self.parse_logprobs()?,
            max_tokens: self.max_output_tokens,
            stream: self.stream.unwrap_or(false),
            parallel_tool_calls: self.parallel_tool_calls.unwrap_or(true),
            reasoning: match reasoning.summary {
                Some(_) => input::ReasoningPlacement::Summary,
                None => input::ReasoningPlacement::Apart,
            },
            format_field: Some("text.format"),
            schema_field: "parameters",
            ..GenerationOptions::default()
        };
        // Client agents choose the effort and the verbosity by the model's name, which may be an alias.
        if let Some(effort) = &reasoning.effort {
            options
                .template_hints
                .push(thinking::parse_effort(effort_field, effort)?);
        }
        let text = self.parse_text_config(&mut options)?;
        options.retrieval = self.parse_file_search()?;
        let tools = tools::parse_tools(self.tools.get_or_insert_default(), &mut options.omissions)?;
        options.tool_paths = tools.paths();
        let resolved = resolve_tool_choice(tools, self.tool_choice.take())?;
        options.tool_choice = resolved.choice;
        self.parse_storage(&mut options)?;
        let messages = super::input::parse_messages(
            "input",
            self.has_history(),
            self.input.take(),
            &mut options,
        )?;
        let metadata = self.take_metadata()?;
        let echoed = EchoedRequestFields {
            truncation: match options.overflow {
                PromptOverflowPolicy::Truncate => "auto",
                PromptOverflowPolicy::Unspecified | PromptOverflowPolicy::Refuse => "disabled",
            },
            conversation: self
                .conversation
                .as_ref()
                .map(|ConversationRef(id)| json!({"id": id})),
            previous_response_id: self.previous_response_id.as_deref(),
            instructions: self.instructions.as_deref(),
            tools: self.tools.as_deref().unwrap_or_default(),
            tool_choice: resolved.echoed,
            parallel_tool_calls: options.parallel_tool_calls,
            text,
            reasoning: &reasoning,
            max_output_tokens: self.max_output_tokens,
            frequency_penalty: self.frequency_penalty.unwrap_or_default(),
            presence_penalty: self.presence_penalty.unwrap_or_default(),
            top_logprobs: self.top_logprobs.unwrap_or_default(),
            metadata,
            prompt_cache_key: self.prompt_cache_key.as_deref(),
            safety_identifier: self.safety_identifier.as_deref(),
        };
        let echoed = serde_json::to_string(&echoed).expect("strings and numbers are JSON");
        options.echoed_fields = schema::compact_json(&echoed).into();
        let conversation = Conversation {
            messages,
            tools: resolved.tools,
            ..Conversation::default()
        };
        Ok(InferenceRequest {
            model,
            prompts: vec![Prompt::Chat(conversation)],
            prompt_field: "input",
            options,
        })
    }

    fn has_history(&self) -> bool {
        self.previous_response_id.is_some() || self.conversation.is_some()
    }

    /// Parses whether the response is stored, and which response or conversation the request continues.
    fn parse_storage(&self, options: &mut GenerationOptions) -> Result<(), Error> {
        options.background = self.background.unwrap_or(false);
        if options.background && self.store == Some(false) {
            return Err(Error::invalid(
                "store",
                "`store` cannot be false if `background` is true",
            ));
        }
        if options.background && options.logprobs.is_some() {
            return Err(Error::unsupported(
                "include",
                "log-probabilities are not stored, so they do not work with `background`",
            ));
        }
        options.instructions = self.instructions.clone().unwrap_or_default();
        if let Some(ConversationRef(id)) = &self.conversation {
            let conflicts = [
                ("previous_response_id", self.previous_response_id.is_some()),
                ("background", options.background),
                ("store", self.store == Some(false)),
            ];
            if let Some((field, _)) = conflicts.into_iter().find(|(_, is_set)| *is_set) {
                let message =
                    format!("this value of `{field}` cannot be combined with `conversation`");
                return Err(Error::invalid(field, message));
            }
            options.store = Some(input::ConversationTarget::Conversation(
                conversations::parse_conversation_id(id)?,
            ));
            return Ok(());
        }
        options.store = Some(input::ConversationTarget::Branch {
            parent: self
                .previous_response_id
                .as_deref()
                .map(super::parse_response_id)
                .transpose()?,
            keep: self.store.unwrap_or(true),
        });
        Ok(())
    }

    /// Refuses features that would change the answer.
    fn check_supported(&self) -> Result<(), Error> {
        const USE_CHAT_COMPLETIONS_HINT: &str = "it works with /v1/chat/completions";
        const SEARCH_HINT: &str = "put a search's options inside the tool `file_search`";
        let management = self.context_management.as_ref();
        let fields = [
            (
                "prompt",
                self.prompt.is_some(),
                "send its text in `instructions`",
            ),
            (
                "context_management",
                management.is_some_and(|all| !all.is_empty()),
                "shorten `input` yourself",
            ),
            ("messages", self.messages.is_some(), "use `input`"),
            (
                "response_format",
                self.response_format.is_some(),
                "use `text.format`",
            ),
            (
                "chat_template_kwargs",
                self.chat_template_kwargs.is_some(),
                USE_CHAT_COMPLETIONS_HINT,
            ),
            (
                "n",
                self.n.is_some_and(|JsonInteger(n)| n != 1),
                USE_CHAT_COMPLETIONS_HINT,
            ),
            (
                "logit_bias",
                self.logit_bias.is_some(),
                USE_CHAT_COMPLETIONS_HINT,
            ),
            ("file_search", self.file_search.is_some(), SEARCH_HINT),
            ("filter", self.filter.is_some(), SEARCH_HINT),
            ("filters", self.filters.is_some(), SEARCH_HINT),
            (
                "max_num_results",
                self.max_num_results.is_some(),
                SEARCH_HINT,
            ),
            (
                "ranking_options",
                self.ranking_options.is_some(),
                SEARCH_HINT,
            ),
            (
                "vector_store_ids",
                self.vector_store_ids.is_some(),
                SEARCH_HINT,
            ),
        ];
        match fields.iter().find(|(_, is_given, _)| *is_given) {
            None => Ok(()),
            Some((field, _, detail)) => Err(Error::unsupported(field, detail)),
        }
    }

    /// How many alternatives to each token the client wants; `None`: no log-probabilities.
    fn parse_logprobs(&self) -> Result<Option<u8>, Error> {
        let count = self.top_logprobs.unwrap_or_default();
        if count > MAX_TOP_LOGPROBS {
            let message =
                format!("`top_logprobs` is {count}; it must be from 0 to {MAX_TOP_LOGPROBS}");
            return Err(Error::invalid("top_logprobs", message));
        }
        let mut include = self.include.iter().flatten();
        Ok(include
            .any(|field| field == LOGPROBS_INCLUDE_VALUE)
            .then_some(count))
    }

    /// Parses the field `text`, and returns what the response echoes of it.
    fn parse_text_config(
        &mut self,
        options: &mut GenerationOptions,
    ) -> Result<EchoedTextConfig, Error> {
        let text = self.text.take();
        let (format, verbosity) = text.map_or((None, None), |text| (text.format, text.verbosity));
        parameters::check_verbosity(
            "text.verbosity",
            verbosity.as_deref(),
            &mut options.omissions,
        )?;
        let format = match format {
            None => EchoedTextFormat::Text,
            Some(format) => match format.r#type.as_deref() {
                Some("text") => EchoedTextFormat::Text,
                Some("json_object") => {
                    options.grammar = Some(OutputGrammar::JsonObject);
                    EchoedTextFormat::JsonObject
                }
                Some("json_schema") => {
                    let grammar =
                        schema::parse_schema("text.format.schema", format.schema.as_deref())?;
                    options.grammar = Some(grammar);
                    options.is_schema_loose = format.strict == Some(false);
                    EchoedTextFormat::JsonSchema {
                        name: format
                            .name
                            .ok_or_else(|| Error::required("text.format.name"))?,
                        description: format.description,
                        schema: format.schema,
                        strict: format.strict.unwrap_or(false),
                    }
                }
                _ => {
                    let message = "`text.format.type` must be text, json_object or json_schema";
                    return Err(Error::invalid("text.format.type", message));
                }
            },
        };
        Ok(EchoedTextConfig { format })
    }

    fn take_metadata(&mut self) -> Result<BTreeMap<String, Box<RawValue>>, Error> {
        let metadata = self.metadata.take().unwrap_or_default();
        if metadata.len() > MAX_METADATA_PAIRS
            || !metadata.values().all(|json| json.get().starts_with('"'))
        {
            let message =
                format!("`metadata` must be an object with at most {MAX_METADATA_PAIRS} strings");
            return Err(Error::invalid("metadata", message));
        }
        Ok(metadata)
    }

    /// Reads the tool `file_search`. It always runs before the model, which satisfies any `tool_choice`
    /// that asks for it.
    fn parse_file_search(&mut self) -> Result<Option<RetrievalOptions>, Error> {
        let is_search =
            |tool: &&ResponsesToolDefinition| tool.r#type.as_deref() == Some(FILE_SEARCH_TOOL_TYPE);
        let mut tools = self.tools.iter().flatten().filter(is_search);
        let Some(tool) = tools.next() else {
            return Ok(None);
        };
        if tools.next().is_some() {
            return Err(Error::invalid(
                "tools",
                "`tools` can have only one `file_search`",
            ));
        }
        let search = FileSearch {
            vector_store_ids: tool.vector_store_ids.clone().unwrap_or_default(),
            max_num_results: tool.max_num_results,
            filters: tool.filters.clone(),
            ranking_options: tool.ranking_options.clone(),
        };
        match &self.tool_choice {
            Some(ResponsesToolChoice::Word(mode)) if mode == "none" => return Ok(None),
            Some(ResponsesToolChoice::Word(mode)) if mode == "required" => self.tool_choice = None,
            Some(ResponsesToolChoice::Tools(chosen))
                if chosen.r#type.as_deref() == Some(FILE_SEARCH_TOOL_TYPE) =>
            {
                self.tool_choice = None
            }
            _ => {}
        }
        search.into_retrieval().map(Some)
    }
}

/// The result of applying `tool_choice` to the request's tools.
struct ResolvedToolChoice {
    /// The tools to describe in the prompt.
    tools: Vec<ChatTool>,
    choice: ToolChoice,
    /// `tool_choice` as the response echoes it.
    echoed: Value,
}

/// Applies `tool_choice`.
fn resolve_tool_choice(
    mut tools: RequestToolCollector,
    choice: Option<ResponsesToolChoice>,
) -> Result<ResolvedToolChoice, Error> {
    let (field, mode, echoed) = match choice {
        None => ("tool_choice", "auto".to_owned(), "auto".into()),
        Some(ResponsesToolChoice::Word(word)) => ("tool_choice", word.clone(), word.into()),
        Some(ResponsesToolChoice::Tools(chosen)) => match chosen.r#type.as_deref() {
            Some("function" | "custom") => {
                let tool = ChosenTool {
                    r#type: chosen.r#type,
                    name: chosen.name,
                    namespace: chosen.namespace,
                };
                let (name, echoed) = tool.resolve(&tools, "tool_choice.name")?;
                return Ok(ResolvedToolChoice {
                    tools: tools.into_vec(),
                    echoed,
                    choice: ToolChoice::Named(name),
                });
            }
            Some("allowed_tools") => {
                let mut names = Vec::new();
                let mut echoed_tools = Vec::new();
                for (i, tool) in chosen.tools.into_iter().flatten().enumerate() {
                    let field = format!("tool_choice.tools[{i}].name");
                    let (name, echoed) = tool.resolve(&tools, &field)?;
                    echoed_tools.push(echoed);
                    names.push(name);
                }
                tools.retain(&names);
                let mode = chosen.mode.unwrap_or_else(|| "auto".to_owned());

                let echoed = json!({"type": "allowed_tools", "mode": mode, "tools": echoed_tools});
                ("tool_choice.mode", mode, echoed)
            }
            _ => {
                let detail = "only `function`, `custom` and `allowed_tools` are supported";
                return Err(Error::unsupported("tool_choice.type", detail));
            }
        },
    };
    let (tools, choice) = match mode.as_str() {
        "none" => (Vec::new(), ToolChoice::Auto),
        "auto" => (tools.into_vec(), ToolChoice::Auto),
        "required" if tools.is_empty() => {
            let message = format!("`{field}` requires a tool call, but `tools` has no function");
            return Err(Error::invalid(field, message));
        }
        "required" => (tools.into_vec(), ToolChoice::Required),
        _ => {
            let message = format!("`{field}` must be none, auto or required");
            return Err(Error::invalid(field, message));
        }
    };
    Ok(ResolvedToolChoice {
        tools,
        choice,
        echoed,
    })
}
