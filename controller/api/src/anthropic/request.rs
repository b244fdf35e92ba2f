//! The body of a request in Anthropic's format.
//!
//! What would change the answer and is not supported is refused with an error that names it.
//! Coding tools send many fields that only matter to Anthropic's own servers, such as
//! `cache_control`; these are ignored.

use izar_common::chat::{ChatTool, Conversation, ToolChoice};
use izar_inference::error::Error;
use izar_inference::input::{
    self, ChatTemplateVariable, GenerationOptions, InferenceRequest, Prompt, ReasoningPlacement,
    ThinkingBudget, check_range,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::messages::{self, MessageIn, Piece};
use crate::content::TextOrParts;
use crate::schema;
use crate::tools::RequestToolCollector;
use crate::user_field::EndUserFieldValue;

/// The values of `output_config.effort`.
const ANTHROPIC_EFFORT_LEVELS: [&str; 5] = ["low", "medium", "high", "xhigh", "max"];

/// The body as clients write it.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Body {
    model: Option<String>,
    messages: Option<Vec<MessageIn>>,
    system: Option<TextOrParts<Piece>>,
    max_tokens: Option<u64>,
    stop_sequences: Option<Vec<String>>,
    stream: Option<bool>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<u32>,
    tools: Option<Vec<ToolIn>>,
    tool_choice: Option<Choice>,
    thinking: Option<Thinking>,
    output_config: Option<OutputConfig>,
    /// The older place of `output_config.format`.
    output_format: Option<Format>,
    context_management: Option<ContextManagement>,
    metadata: Option<Metadata>,
    /// As in OpenAI's Responses API.
    truncation: Option<String>,
    /// As in Ollama's API.
    truncate: Option<bool>,
    // These are only read to refuse them.
    #[schemars(skip)]
    mcp_servers: Option<Vec<IgnoredAny>>,
    #[schemars(skip)]
    container: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Metadata {
    user_id: Option<EndUserFieldValue>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct ToolIn {
    r#type: Option<String>,
    name: Option<String>,
    description: Option<String>,
    input_schema: Option<Box<RawValue>>,
    strict: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Choice {
    r#type: Option<String>,
    name: Option<String>,
    disable_parallel_tool_use: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Thinking {
    r#type: Option<String>,
    display: Option<String>,
    budget_tokens: Option<i64>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct OutputConfig {
    effort: Option<String>,
    format: Option<Format>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Format {
    r#type: Option<String>,
    schema: Option<Box<RawValue>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct ContextManagement {
    edits: Option<Vec<Edit>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Edit {
    r#type: Option<String>,
}

impl Body {
    /// Converts the body into a request, and checks the range of every value.
    pub fn into_request(self) -> Result<InferenceRequest, Error> {
        let max_tokens = match self.max_tokens {
            Some(count) if count > 0 => count,
            Some(_) => {
                return Err(Error::invalid(
                    "max_tokens",
                    "`max_tokens` must be at least 1",
                ));
            }
            None => return Err(Error::required("max_tokens")),
        };
        let mut request = self.into_prompt_request()?;
        request.options.max_tokens = Some(max_tokens);
        Ok(request)
    }

    /// Like `into_request`, for requests that only count the tokens of their prompt and have no `max_tokens`.
    pub fn into_prompt_request(mut self) -> Result<InferenceRequest, Error> {
        self.check_supported()?;
        let model = match self.model.take() {
            Some(model) if !model.is_empty() => model,
            _ => return Err(Error::required("model")),
        };
        let stop_strings = self.stop_sequences.take().unwrap_or_default();
        input::check_stop_strings("stop_sequences", &stop_strings)?;
        let mut options = GenerationOptions {
            user: self
                .metadata
                .take()
                .and_then(|metadata| metadata.user_id?.name_hash()),
            // Anthropic allows up to 1, and DeepSeek up to 2.
            temperature: check_range("temperature", self.temperature, 0.0..=2.0)?,
            // 0 would keep no token. The smallest positive number keeps only the most probable one.
            top_p: check_range("top_p", self.top_p, 0.0..=1.0)?
                .map(|share| share.max(f32::MIN_POSITIVE)),
            top_k: self.top_k,
            stop_strings,
            stream: self.stream.unwrap_or(false),
            overflow: input::PromptOverflowPolicy::parse(
                self.truncation.as_deref(),
                self.truncate,
            )?,
            schema_field: "input_schema",
            ..GenerationOptions::default()
        };
        self.read_thinking(&mut options)?;
        self.read_format(&mut options)?;
        let tools = self.read_tools(&mut options)?;
        let parsed = messages::read_conversation(
            self.system,
            self.messages.unwrap_or_default(),
            &mut options,
        )?;
        let conversation = Conversation {
            messages: parsed.messages,
            tools,
            continues_last_message: parsed.continues_last_message,
            ..Conversation::default()
        };
        Ok(InferenceRequest {
            model,
            prompts: vec![Prompt::Chat(conversation)],
            prompt_field: "messages",
            options,
        })
    }

    /// Refuses features that would change the answer.
    fn check_supported(&self) -> Result<(), Error> {
        if self
            .mcp_servers
            .as_ref()
            .is_some_and(|servers| !servers.is_empty())
        {
            return Err(Error::unsupported(
                "mcp_servers",
                "the client has to call tools itself",
            ));
        }
        if self.container.is_some() {
            return Err(Error::unsupported(
                "container",
                "the client has to run code itself",
            ));
        }
        // Clearing old content only saves space in the context window, so it is ignored. Compaction would write a
        // summary.
        let edits = self.context_management.iter().flat_map(|m| &m.edits);
        for (i, edit) in edits.flatten().enumerate() {
            let kind = edit.r#type.as_deref().unwrap_or_default();
            if !kind.starts_with("clear_") {
                let field = format!("context_management.edits[{i}].type");
                return Err(Error::unsupported(
                    &field,
                    &format!("it is `{}`", excerpt(kind)),
                ));
            }
        }
        Ok(())
    }

    /// Reads the schema of the answer.
    fn read_format(&mut self, options: &mut GenerationOptions) -> Result<(), Error> {
        let config_format = self.output_config.take().and_then(|config| config.format);
        let (field, format) = match (config_format, self.output_format.take()) {
            (Some(format), _) => ("output_config.format", format),
            (None, Some(format)) => ("output_format", format),
            (None, None) => return Ok(()),
        };
        if format.r#type.as_deref() != Some("json_schema") {
            let field = format!("{field}.type");
            let message = format!("`{field}` must be json_schema");
            return Err(Error::invalid(&field, message));
        }
        let schema = schema::parse_schema(&format!("{field}.schema"), format.schema.as_deref())?;
        options.grammar = Some(schema);
        options.format_field = Some(field);
        Ok(())
    }

    /// Decides whether the model thinks, and whether the client gets the thinking. Programs that do not ask for
    /// thinking do not expect it in the answer.
    fn read_thinking(&mut self, options: &mut GenerationOptions) -> Result<(), Error> {
        let variable = |name: &str, value: Value, field: &str| ChatTemplateVariable {
            name: name.to_owned(),
            value,
            field: field.to_owned(),
        };
        let enable_thinking = |on: bool| variable("enable_thinking", on.into(), "thinking");
        let thinking = self.thinking.take();
        let (kind, display) = match &thinking {
            None => (Some("disabled"), None),
            Some(thinking) => (thinking.r#type.as_deref(), thinking.display.as_deref()),
        };
        match kind {
            // If the model always thinks, its thinking is hidden.
            Some("disabled") => {
                options.template_hints.push(enable_thinking(false));
                options.reasoning = ReasoningPlacement::Hidden;
                return Ok(());
            }
            Some("enabled") => options.template_hints.push(enable_thinking(true)),
            Some("adaptive") => {}
            _ => {
                let message = "`thinking.type` must be enabled, adaptive or disabled";
                return Err(Error::invalid("thinking.type", message));
            }
        }
        if let Some(tokens) = thinking
            .as_ref()
            .and_then(|thinking| thinking.budget_tokens)
        {
            options.thinking_budget =
                ThinkingBudget::parse("thinking.budget_tokens", tokens.into())?;
        }
        if display == Some("omitted") {
            options.reasoning = ReasoningPlacement::Hidden;
        }
        let effort = self
            .output_config
            .as_mut()
            .and_then(|config| config.effort.take());
        if let Some(effort) = effort {
            if !ANTHROPIC_EFFORT_LEVELS.contains(&&*effort) {
                let message = format!(
                    "`output_config.effort` must be one of {}",
                    ANTHROPIC_EFFORT_LEVELS.join(", ")
                );
                return Err(Error::invalid("output_config.effort", message));
            }
            let hint = variable("reasoning_effort", effort.into(), "output_config.effort");
            options.template_hints.push(hint);
        }
        Ok(())
    }

    /// Reads the tools, and how the model may use them.
    fn read_tools(&mut self, options: &mut GenerationOptions) -> Result<Vec<ChatTool>, Error> {
        let mut tools = RequestToolCollector::default();
        for (i, tool) in self.tools.take().into_iter().flatten().enumerate() {
            let path_of = |field: &str| format!("tools[{i}].{field}");
            if let Some(kind) = tool.r#type.filter(|kind| kind != "custom") {
                options.omissions.add(&format!("tools[{i}]"), &kind);
                continue;
            }
            let name = tool.name.ok_or_else(|| Error::required(&path_of("name")))?;
            let schema = tool
                .input_schema
                .ok_or_else(|| Error::required(&path_of("input_schema")))?;
            let parameters = tools.parse_json(&path_of("input_schema"), &schema)?;
            if !parameters.is_object() {
                let field = path_of("input_schema");
                let message = format!("`{field}` must be a JSON schema, which is an object");
                return Err(Error::invalid(field, message));
            }
            let mut function = json!({"name": name});
            if let Some(description) = tool.description {
                function["description"] = description.into();
            }
            function["parameters"] = parameters;
            if tool.strict == Some(true) {
                function["strict"] = true.into();
            }
            let definition = json!({"type": "function", "function": function});
            tools.add(&path_of("name"), &name, definition)?;
        }
        options.tool_paths = tools.paths();
        let Some(choice) = self.tool_choice.take() else {
            return Ok(tools.into_vec());
        };
        options.parallel_tool_calls = !choice.disable_parallel_tool_use.unwrap_or(false);
        options.tool_choice = match (choice.r#type.as_deref(), choice.name) {
            (Some("auto"), _) => ToolChoice::Auto,
            (Some("none"), _) => return Ok(Vec::new()),
            (Some("any"), _) if tools.is_empty() => {
                let message = "`tool_choice` requires a tool, but `tools` has none";
                return Err(Error::invalid("tool_choice", message));
            }
            (Some("any"), _) => ToolChoice::Required,
            (Some("tool"), Some(name)) => {
                tools.check_exists("tool_choice.name", &name)?;
                ToolChoice::Named(name)
            }
            (Some("tool"), None) => return Err(Error::required("tool_choice.name")),
            _ => {
                let message = "`tool_choice.type` must be auto, any, tool or none";
                return Err(Error::invalid("tool_choice.type", message));
            }
        };
        Ok(tools.into_vec())
    }
}

/// The beginning of a client's value, for an error message.
fn excerpt(word: &str) -> String {
    word.chars().take(40).collect()
}
