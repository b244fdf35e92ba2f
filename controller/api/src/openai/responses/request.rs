//! The body of a request for a response.
//!
//! What would change the answer and is not supported is refused with an error that names it.

use std::collections::BTreeMap;
use std::fmt;

use izar_common::chat::{Conversation, Grammar, TOP_LOGPROBS, Tool, ToolChoice};
use izar_inference::end_user;
use izar_inference::error::Error;
use izar_inference::input::{self, Options, Overflow, Prompt, Request, Retrieval, within};
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::conversations::{self, Named};
use super::input::Item;
use super::tools::{self, FILE_SEARCH, ToolIn};
use crate::content::Content;
use crate::openai::parameters::{self, share};
use crate::openai::stores::search::FileSearch;
use crate::openai::thinking;
use crate::openai::values::{Stop, Whole};
use crate::schema;
use crate::tools::Tools;
use crate::user_field::UserField;

/// In `include`: the client wants log-probabilities.
const LOGPROBS: &str = "message.output_text.logprobs";

/// The most pairs in `metadata`, as in OpenAI's API.
const METADATA: usize = 16;

/// The body as clients write it.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Body {
    model: Option<String>,
    input: Option<Content<Item>>,
    instructions: Option<String>,
    tools: Option<Vec<ToolIn>>,
    tool_choice: Option<Choice>,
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
    user: Option<UserField>,
    store: Option<bool>,
    background: Option<bool>,
    previous_response_id: Option<String>,
    conversation: Option<Named>,
    truncation: Option<String>,
    // Front ends pass these on under the names that they have in chats.
    max_tokens: Option<u64>,
    max_completion_tokens: Option<u64>,
    reasoning_effort: Option<String>,
    stop: Option<Stop>,
    seed: Option<Whole>,
    top_k: Option<Whole>,
    min_p: Option<f64>,
    repetition_penalty: Option<f64>,
    n: Option<Whole>,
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
}

/// `auto`, `none` or `required`, or an object that names tools.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
enum Choice {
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
    /// Finds the tool that the client names in `field`. Returns the model's name for it, and the choice
    /// as responses write it.
    fn find(self, tools: &Tools, field: &str) -> Result<(String, Value), Error> {
        let name = self.name.ok_or_else(|| Error::required(field))?;
        let full = tools::full_name(self.namespace.as_deref(), &name);
        tools.find(field, &full)?;
        let mut repeated =
            json!({"type": self.r#type.as_deref().unwrap_or("function"), "name": name});
        if let Some(namespace) = self.namespace {
            repeated["namespace"] = namespace.into();
        }
        Ok((full, repeated))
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
impl<'de> Deserialize<'de> for Choice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Choice;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object")
            }
            fn visit_str<E: de::Error>(self, word: &str) -> Result<Choice, E> {
                Ok(Choice::Word(word.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Choice, A::Error> {
                ChosenTools::deserialize(MapAccessDeserializer::new(map)).map(Choice::Tools)
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// The fields of a response that say how it was requested.
#[derive(Serialize)]
struct Repeated<'a> {
    previous_response_id: Option<&'a str>,
    truncation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversation: Option<Value>,
    instructions: Option<&'a str>,
    tools: &'a [ToolIn],
    tool_choice: Value,
    parallel_tool_calls: bool,
    text: TextOut,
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
struct TextOut {
    format: FormatOut,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum FormatOut {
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
    /// Checks the range of every value.
    pub fn read(mut self) -> Result<Request, Error> {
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
        let penalty = |name, value| within(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        // 0 would keep no token. The smallest positive number keeps only the most probable one.
        let top_p = self.top_p.map(|share| {
            if share == 0.0 {
                f64::MIN_POSITIVE
            } else {
                share
            }
        });
        let mut reasoning = self.reasoning.take().unwrap_or_default();
        let effort_field = reasoning
            .effort
            .as_ref()
            .map_or("reasoning_effort", |_| "reasoning.effort");
        reasoning.effort = reasoning.effort.or(self.reasoning_effort.take());
        let identifier = self.safety_identifier.as_deref().unwrap_or_default();
        let identified = end_user::read("safety_identifier", identifier)?;
        let mut options = Options {
            user: self.user.and_then(UserField::user).or(identified),
            temperature: within("temperature", self.temperature, 0.0..=2.0)?,
            top_p: share("top_p", top_p, 1.0)?,
            frequency_penalty: penalty("frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("presence_penalty", self.presence_penalty)?,
            top_k: self.top_k.map(parameters::top_k).transpose()?,
            min_p: within("min_p", self.min_p, 0.0..=1.0)?,
            repetition_penalty: share("repetition_penalty", self.repetition_penalty, 2.0)?,
            seed: self.seed.map(parameters::seed).transpose()?.flatten(),
            stops: parameters::stops("stop", self.stop.take())?,
            overflow: self.overflow()?,
            logprobs: self.logprobs()?,
            max_tokens: self.max_output_tokens,
            stream: self.stream.unwrap_or(false),
            parallel_calls: self.parallel_tool_calls.unwrap_or(true),
            reasoning: match reasoning.summary {
                Some(_) => input::Reasoning::Summary,
                None => input::Reasoning::Apart,
            },
            format_field: Some("text.format"),
            schema_field: "parameters",
            ..Options::default()
        };
        // Agents choose the effort and the verbosity by the model's name, which may be an alias.
        if let Some(effort) = &reasoning.effort {
            options.hints.push(thinking::effort(effort_field, effort)?);
        }
        let text = self.read_text(&mut options)?;
        options.retrieval = self.read_retrieval()?;
        let tools = tools::read(self.tools.get_or_insert_default(), &mut options.omitted)?;
        options.tool_paths = tools.paths();
        let chosen = choose(tools, self.tool_choice.take())?;
        options.tool_choice = chosen.choice;
        self.read_storage(&mut options)?;
        let messages =
            super::input::messages("input", self.has_past(), self.input.take(), &mut options)?;
        let metadata = self.read_metadata()?;
        let repeated = Repeated {
            truncation: match options.overflow {
                Overflow::TrimAll => "auto",
                Overflow::TrimStored if self.has_past() => "auto",
                _ => "disabled",
            },
            conversation: self
                .conversation
                .as_ref()
                .map(|Named(id)| json!({"id": id})),
            previous_response_id: self.previous_response_id.as_deref(),
            instructions: self.instructions.as_deref(),
            tools: self.tools.as_deref().unwrap_or_default(),
            tool_choice: chosen.repeated,
            parallel_tool_calls: options.parallel_calls,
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
        let repeated = serde_json::to_string(&repeated).expect("strings and numbers are JSON");
        options.repeated = schema::compact(&repeated).into();
        let conversation = Conversation {
            messages,
            tools: chosen.tools,
            ..Conversation::default()
        };
        Ok(Request {
            model,
            prompts: vec![Prompt::Chat(conversation)],
            prompt_field: "input",
            options,
        })
    }

    fn has_past(&self) -> bool {
        self.previous_response_id.is_some() || self.conversation.is_some()
    }

    fn overflow(&self) -> Result<Overflow, Error> {
        match self.truncation.as_deref() {
            None => Ok(Overflow::TrimStored),
            Some("auto") => Ok(Overflow::TrimAll),
            Some("disabled") => Ok(Overflow::Refuse),
            Some(_) => Err(Error::invalid(
                "truncation",
                "`truncation` must be auto or disabled",
            )),
        }
    }

    /// Reads what is stored, and what the request continues.
    fn read_storage(&self, options: &mut Options) -> Result<(), Error> {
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
        if let Some(Named(id)) = &self.conversation {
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
            options.store = Some(input::Store::Conversation(conversations::turn_of(id)?));
            return Ok(());
        }
        options.store = Some(input::Store::Branch {
            parent: self
                .previous_response_id
                .as_deref()
                .map(super::turn_of)
                .transpose()?,
            keep: self.store.or(options.background.then_some(true)),
        });
        Ok(())
    }

    /// Refuses features that would change the answer.
    fn check_supported(&self) -> Result<(), Error> {
        const IN_CHATS: &str = "it works with /v1/chat/completions";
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
                IN_CHATS,
            ),
            ("n", self.n.is_some_and(|Whole(n)| n != 1), IN_CHATS),
            ("logit_bias", self.logit_bias.is_some(), IN_CHATS),
        ];
        match fields.iter().find(|(_, is_given, _)| *is_given) {
            None => Ok(()),
            Some((field, _, detail)) => Err(Error::unsupported(field, detail)),
        }
    }

    /// How many alternatives to each token the client wants; `None`: no log-probabilities.
    fn logprobs(&self) -> Result<Option<u8>, Error> {
        let count = self.top_logprobs.unwrap_or_default();
        if count > TOP_LOGPROBS {
            let message = format!("`top_logprobs` is {count}; it must be from 0 to {TOP_LOGPROBS}");
            return Err(Error::invalid("top_logprobs", message));
        }
        let mut include = self.include.iter().flatten();
        Ok(include.any(|field| field == LOGPROBS).then_some(count))
    }

    /// Reads the format of the text, and returns what the response says about it.
    fn read_text(&mut self, options: &mut Options) -> Result<TextOut, Error> {
        let text = self.text.take();
        let (format, verbosity) = text.map_or((None, None), |text| (text.format, text.verbosity));
        parameters::verbosity("text.verbosity", verbosity.as_deref(), &mut options.omitted)?;
        let format = match format {
            None => FormatOut::Text,
            Some(format) => match format.r#type.as_deref() {
                Some("text") => FormatOut::Text,
                Some("json_object") => {
                    options.grammar = Some(Grammar::JsonObject);
                    FormatOut::JsonObject
                }
                Some("json_schema") => {
                    let read = schema::read("text.format.schema", format.schema.as_deref())?;
                    options.grammar = Some(read);
                    options.is_schema_loose = format.strict == Some(false);
                    FormatOut::JsonSchema {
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
        Ok(TextOut { format })
    }

    fn read_metadata(&mut self) -> Result<BTreeMap<String, Box<RawValue>>, Error> {
        let metadata = self.metadata.take().unwrap_or_default();
        if metadata.len() > METADATA || !metadata.values().all(|json| json.get().starts_with('"')) {
            let message = format!("`metadata` must be an object with at most {METADATA} strings");
            return Err(Error::invalid("metadata", message));
        }
        Ok(metadata)
    }

    /// Reads the tool `file_search`. It always runs before the model, which satisfies any `tool_choice`
    /// that asks for it.
    fn read_retrieval(&mut self) -> Result<Option<Retrieval>, Error> {
        let is_search = |tool: &&ToolIn| tool.r#type.as_deref() == Some(FILE_SEARCH);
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
            Some(Choice::Word(word)) if word == "none" => return Ok(None),
            Some(Choice::Word(word)) if word == "required" => self.tool_choice = None,
            Some(Choice::Tools(chosen)) if chosen.r#type.as_deref() == Some(FILE_SEARCH) => {
                self.tool_choice = None
            }
            _ => {}
        }
        search.read().map(Some)
    }
}

/// What `tool_choice` means.
struct Chosen {
    /// The tools to describe in the prompt.
    tools: Vec<Tool>,
    choice: ToolChoice,
    /// The field as responses write it.
    repeated: Value,
}

/// Applies `tool_choice`.
fn choose(mut tools: Tools, choice: Option<Choice>) -> Result<Chosen, Error> {
    let (field, mode, repeated) = match choice {
        None => ("tool_choice", "auto".to_owned(), "auto".into()),
        Some(Choice::Word(word)) => ("tool_choice", word.clone(), word.into()),
        Some(Choice::Tools(chosen)) => match chosen.r#type.as_deref() {
            Some("function" | "custom") => {
                let tool = ChosenTool {
                    r#type: chosen.r#type,
                    name: chosen.name,
                    namespace: chosen.namespace,
                };
                let (name, repeated) = tool.find(&tools, "tool_choice.name")?;
                return Ok(Chosen {
                    tools: tools.into_vec(),
                    repeated,
                    choice: ToolChoice::Named(name),
                });
            }
            Some("allowed_tools") => {
                let mut names = Vec::new();
                let mut listed = Vec::new();
                for (i, tool) in chosen.tools.into_iter().flatten().enumerate() {
                    let field = format!("tool_choice.tools[{i}].name");
                    let (name, repeated) = tool.find(&tools, &field)?;
                    listed.push(repeated);
                    names.push(name);
                }
                tools.retain(&names);
                let mode = chosen.mode.unwrap_or_else(|| "auto".to_owned());

                let repeated = json!({"type": "allowed_tools", "mode": mode, "tools": listed});
                ("tool_choice.mode", mode, repeated)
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
    Ok(Chosen {
        tools,
        choice,
        repeated,
    })
}
