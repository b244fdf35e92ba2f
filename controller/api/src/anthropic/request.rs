//! The body of a request in Anthropic's format.
//!
//! What would change the answer and is not supported is refused with an error that names it.
//! Coding tools send many fields that only matter to Anthropic's own servers, such as
//! `cache_control`; these are ignored.

use izar_common::chat::{Conversation, Message, Role, Tool, ToolCall, ToolChoice};
use izar_inference::attached::prepend;
use izar_inference::error::Error;
use izar_inference::input::{self, Budget, Options, Prompt, Reasoning, Request, Variable};
use izar_inference::transcript::{self, Transcript, UnknownCall};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::content::Content;
use crate::images::{self, Location};
use crate::schema;
use crate::tools::Tools;

/// Claude Code writes this line into its system prompt. It differs in every request, so with it no
/// prompt would be found in the cache. Only Anthropic's accounting reads it.
const BILLING: &str = "x-anthropic-billing-header:";

/// The values of `output_config.effort`.
const EFFORTS: [&str; 5] = ["low", "medium", "high", "xhigh", "max"];

/// The body as clients write it.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Body {
    model: Option<String>,
    messages: Option<Vec<MessageIn>>,
    system: Option<Content<TextBlock>>,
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
    // These are only read to refuse them.
    #[schemars(skip)]
    mcp_servers: Option<Vec<IgnoredAny>>,
    #[schemars(skip)]
    container: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct MessageIn {
    role: Option<String>,
    content: Option<Content<Block>>,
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
    /// Checks the range of every value.
    pub fn read(self) -> Result<Request, Error> {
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
        let mut request = self.read_prompt()?;
        request.options.max_tokens = Some(max_tokens);
        Ok(request)
    }

    /// Like `read`, for requests that only count the tokens of their prompt and have no
    /// `max_tokens`.
    pub fn read_prompt(mut self) -> Result<Request, Error> {
        self.check_supported()?;
        let model = match self.model.take() {
            Some(model) if !model.is_empty() => model,
            _ => return Err(Error::required("model")),
        };
        let stops = self.stop_sequences.take().unwrap_or_default();
        input::check_stops("stop_sequences", &stops)?;
        let mut options = Options {
            temperature: share("temperature", self.temperature)?,
            // 0 would keep no token. The smallest positive number keeps only the most probable one.
            top_p: share("top_p", self.top_p)?.map(|share| share.max(f32::MIN_POSITIVE)),
            top_k: self.top_k,
            stops,
            stream: self.stream.unwrap_or(false),
            schema_field: "input_schema",
            ..Options::default()
        };
        self.read_thinking(&mut options)?;
        self.read_format(&mut options)?;
        let tools = self.read_tools(&mut options)?;
        let (messages, continues) =
            messages(self.system, self.messages.unwrap_or_default(), &mut options)?;
        let conversation = Conversation {
            messages,
            tools,
            continues,
            ..Conversation::default()
        };
        Ok(Request {
            model,
            prompts: vec![Prompt::Chat(conversation)],
            prompt_field: "messages",
            options,
        })
    }

    /// Refuses features that would change the answer.
    fn check_supported(&self) -> Result<(), Error> {
        if self.mcp_servers.as_ref().is_some_and(|all| !all.is_empty()) {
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
        // Clearing old content only saves room in the context; compaction writes a summary.
        let edits = self.context_management.iter().flat_map(|m| &m.edits);
        for (i, edit) in edits.flatten().enumerate() {
            let kind = edit.r#type.as_deref().unwrap_or_default();
            if !kind.starts_with("clear_") {
                let field = format!("context_management.edits[{i}].type");
                return Err(Error::unsupported(
                    &field,
                    &format!("it is `{}`", short(kind)),
                ));
            }
        }
        Ok(())
    }

    /// Reads the schema of the answer.
    fn read_format(&mut self, options: &mut Options) -> Result<(), Error> {
        let newer = self.output_config.take().and_then(|config| config.format);
        let (field, format) = match (newer, self.output_format.take()) {
            (Some(format), _) => ("output_config.format", format),
            (None, Some(format)) => ("output_format", format),
            (None, None) => return Ok(()),
        };
        if format.r#type.as_deref() != Some("json_schema") {
            let field = format!("{field}.type");
            let message = format!("`{field}` must be json_schema");
            return Err(Error::invalid(&field, message));
        }
        let schema = schema::read(&format!("{field}.schema"), format.schema.as_deref())?;
        (options.grammar, options.format_field) = (Some(schema), Some(field));
        Ok(())
    }

    /// Decides whether the model thinks, and whether the client reads that. Programs that do not ask
    /// for thinking do not expect it in the answer.
    fn read_thinking(&mut self, options: &mut Options) -> Result<(), Error> {
        let variable = |name: &str, value: Value, field: &str| Variable {
            name: name.to_owned(),
            value,
            field: field.to_owned(),
        };
        let switch = |on: bool| variable("enable_thinking", on.into(), "thinking");
        let thinking = self.thinking.take();
        let (kind, display) = match &thinking {
            None => (Some("disabled"), None),
            Some(thinking) => (thinking.r#type.as_deref(), thinking.display.as_deref()),
        };
        match kind {
            // A model that always thinks does so unseen.
            Some("disabled") => {
                options.hints.push(switch(false));
                options.reasoning = Reasoning::Hidden;
                return Ok(());
            }
            Some("enabled") => options.hints.push(switch(true)),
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
            options.budget = Budget::read("thinking.budget_tokens", tokens.into())?;
        }
        if display == Some("omitted") {
            options.reasoning = Reasoning::Hidden;
        }
        let effort = self
            .output_config
            .as_mut()
            .and_then(|config| config.effort.take());
        if let Some(effort) = effort {
            if !EFFORTS.contains(&&*effort) {
                let message = format!(
                    "`output_config.effort` must be one of {}",
                    EFFORTS.join(", ")
                );
                return Err(Error::invalid("output_config.effort", message));
            }
            let hint = variable("reasoning_effort", effort.into(), "output_config.effort");
            options.hints.push(hint);
        }
        Ok(())
    }

    /// Reads the tools, and how the model may use them.
    fn read_tools(&mut self, options: &mut Options) -> Result<Vec<Tool>, Error> {
        let mut tools = Tools::default();
        for (i, tool) in self.tools.take().into_iter().flatten().enumerate() {
            let at = |field: &str| format!("tools[{i}].{field}");
            if let Some(kind) = tool.r#type.filter(|kind| kind != "custom") {
                options.omitted.add(&format!("tools[{i}]"), &kind);
                continue;
            }
            let name = tool.name.ok_or_else(|| Error::required(&at("name")))?;
            let schema = tool
                .input_schema
                .ok_or_else(|| Error::required(&at("input_schema")))?;
            let parameters = tools.parse(&at("input_schema"), &schema)?;
            if !parameters.is_object() {
                let field = at("input_schema");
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
            tools.add(&at("name"), &name, definition)?;
        }
        options.tool_paths = tools.paths();
        let Some(choice) = self.tool_choice.take() else {
            return Ok(tools.into_vec());
        };
        options.parallel_calls = !choice.disable_parallel_tool_use.unwrap_or(false);
        options.tool_choice = match (choice.r#type.as_deref(), choice.name) {
            (Some("auto"), _) => ToolChoice::Auto,
            (Some("none"), _) => return Ok(Vec::new()),
            (Some("any"), _) if tools.is_empty() => {
                let message = "`tool_choice` requires a tool, but `tools` has none";
                return Err(Error::invalid("tool_choice", message));
            }
            (Some("any"), _) => ToolChoice::Required,
            (Some("tool"), Some(name)) => {
                tools.find("tool_choice.name", &name)?;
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

/// The beginning of a client's word, for an error.
fn short(word: &str) -> String {
    word.chars().take(40).collect()
}

/// Checks that a number is from 0 to 1.
fn share(name: &str, value: Option<f64>) -> Result<Option<f32>, Error> {
    match value {
        Some(value) if !(0.0..=1.0).contains(&value) => Err(Error::invalid(
            name,
            format!("`{name}` is {value}; it must be from 0 to 1"),
        )),
        value => Ok(value.map(|value| value as f32)),
    }
}

/// A content block. Which fields it has depends on its type.
#[derive(Debug, Deserialize, JsonSchema)]
struct Block {
    r#type: Option<String>,
    text: Option<String>,
    thinking: Option<String>,
    source: Option<Location>,
    // A call.
    id: Option<String>,
    name: Option<String>,
    input: Option<Box<RawValue>>,
    // The result of a call.
    tool_use_id: Option<String>,
    content: Option<Content<TextBlock>>,
    is_error: Option<bool>,
}

/// A block of the system prompt or of a tool's result.
#[derive(Debug, Deserialize, JsonSchema)]
struct TextBlock {
    r#type: Option<String>,
    text: Option<String>,
    tool_name: Option<String>,
    source: Option<Location>,
}

/// The text or image of each block. `path` is where they are in the body.
fn pieces(
    role: Role,
    content: Option<Content<TextBlock>>,
    path: &str,
    options: &mut Options,
) -> Result<Vec<Message>, Error> {
    let blocks = match content {
        Some(Content::Text(text)) => return Ok(vec![Message::new(role, text)]),
        Some(Content::Parts(blocks)) => blocks,
        None => Vec::new(),
    };
    let piece = |(i, block): (usize, TextBlock)| {
        let path = format!("{path}[{i}]");
        let required = |field| Error::required(&format!("{path}.{field}"));
        let text = match block.r#type.as_deref() {
            Some("text") => block.text.ok_or_else(|| required("text"))?,
            // The result of a search for tools. The prompt already describes all of them.
            Some("tool_reference") => {
                let name = block.tool_name.ok_or_else(|| required("tool_name"))?;
                format!("The tool `{name}` is available.")
            }
            Some(kind) if images::is_image(kind) => {
                return Ok(image(role, block.source, &path, false, options));
            }
            kind => options
                .omitted
                .medium(&path, kind.unwrap_or_default())
                .ok_or_else(|| wrong_block(&format!("{path}.type"), kind))?,
        };
        Ok(Message::new(role, text))
    };
    blocks.into_iter().enumerate().map(piece).collect()
}

/// A message that has only the image of a block.
fn image(
    role: Role,
    location: Option<Location>,
    path: &str,
    is_needed: bool,
    options: &mut Options,
) -> Message {
    let (mut message, source) = (Message::new(role, ""), images::source(path, location, None));
    options
        .attached
        .add(&mut message, path.to_owned(), source, is_needed);
    message
}

fn wrong_block(field: &str, kind: Option<&str>) -> Error {
    match kind {
        Some(kind) => Error::unsupported(field, &format!("`{}` cannot be used here", short(kind))),
        None => Error::required(field),
    }
}

/// Builds the conversation, and returns whether the answer continues its last message.
fn messages(
    system: Option<Content<TextBlock>>,
    messages: Vec<MessageIn>,
    options: &mut Options,
) -> Result<(Vec<Message>, bool), Error> {
    let mut transcript = Transcript::default();
    for mut piece in pieces(Role::System, system, "system", options)? {
        if let Some(header) = piece.content.strip_prefix(BILLING) {
            piece.content = header
                .split_once('\n')
                .map_or("", |(_, rest)| rest)
                .to_owned();
        }
        if !input::is_blank(&piece) {
            transcript.add(piece);
        }
    }
    if messages.is_empty() {
        let message = "`messages` must have at least one message";
        return Err(Error::invalid("messages", message));
    }
    let mut continues = false;
    let newest = messages.iter().rposition(is_from_user);
    for (i, message) in messages.into_iter().enumerate() {
        let at = |field: &str| format!("messages[{i}].{field}");
        let role = match message.role.as_deref() {
            Some("user") => Role::User,
            Some("assistant") => Role::Assistant,
            Some("system") => Role::System,
            _ => {
                let field = at("role");
                let message = format!("`{field}` must be user, assistant or system");
                return Err(Error::invalid(&field, message));
            }
        };
        continues = role == Role::Assistant;
        match message
            .content
            .ok_or_else(|| Error::required(&at("content")))?
        {
            Content::Text(text) => transcript.say(role, &text),
            Content::Parts(blocks) => {
                for (j, block) in blocks.into_iter().enumerate() {
                    let path = format!("messages[{i}].content[{j}]");
                    add(
                        &mut transcript,
                        role,
                        block,
                        &path,
                        Some(i) == newest,
                        options,
                    )?;
                }
            }
        }
    }
    let messages = transcript.into_messages();
    if continues && messages.last().is_some_and(|last| !last.calls.is_empty()) {
        let message = "the last message in `messages` calls tools; a message with their results \
                       (`tool_result`) must follow it";
        return Err(Error::invalid("messages", message));
    }
    Ok((messages, continues))
}

/// Whether the user says something in a message. The results of tools have the user's role, too.
fn is_from_user(message: &MessageIn) -> bool {
    let is_result = |block: &Block| block.r#type.as_deref() == Some("tool_result");
    let only_results =
        matches!(&message.content, Some(Content::Parts(blocks)) if blocks.iter().all(is_result));
    message.role.as_deref() == Some("user") && !only_results
}

/// Adds a content block of a message. `path` is where it is in the body. `is_newest`: the message is the
/// user's last one, of which nothing is left out.
fn add(
    transcript: &mut Transcript,
    role: Role,
    block: Block,
    path: &str,
    is_newest: bool,
    options: &mut Options,
) -> Result<(), Error> {
    let at = |field: &str| format!("{path}.{field}");
    match (block.r#type.as_deref(), role) {
        (Some("text"), _) => {
            let text = block.text.ok_or_else(|| Error::required(&at("text")))?;
            transcript.say(role, &text);
        }
        (Some(kind), _) if images::is_image(kind) => {
            transcript.add(image(role, block.source, path, is_newest, options));
        }
        (Some("thinking"), Role::Assistant) => {
            let thinking = block
                .thinking
                .ok_or_else(|| Error::required(&at("thinking")))?;
            transcript.think(&thinking);
        }
        // Only Anthropic's servers could read it.
        (Some("redacted_thinking"), Role::Assistant) => {}
        // The conversation began on a server that searches by itself.
        (Some(kind @ ("server_tool_use" | "web_search_tool_result")), Role::Assistant) => {
            options.omitted.add(path, kind)
        }
        (Some("tool_use"), Role::Assistant) => transcript.call(ToolCall {
            id: block.id.ok_or_else(|| Error::required(&at("id")))?,
            name: block.name.ok_or_else(|| Error::required(&at("name")))?,
            arguments: block
                .input
                .map_or_else(|| "{}".to_owned(), |input| input.get().to_owned()),
        }),
        (Some("tool_result"), Role::User) => {
            let field = at("tool_use_id");
            let id = block.tool_use_id.ok_or_else(|| Error::required(&field))?;
            let mut result = Message::new(Role::Tool, "");
            for piece in pieces(Role::Tool, block.content, &at("content"), options)? {
                transcript::join(&mut result, piece);
            }
            if block.is_error == Some(true) {
                // Templates have no other way to say it.
                prepend(&mut result, "Error: ");
            }
            transcript.result(id, result).map_err(|UnknownCall| {
                let message = format!("`{field}` is not the id of an earlier `tool_use` block");
                Error::invalid(&field, message)
            })?;
        }
        (kind, _) => {
            let optional = kind.filter(|_| !is_newest);
            let note = optional.and_then(|kind| options.omitted.medium(path, kind));
            transcript.say(role, &note.ok_or_else(|| wrong_block(&at("type"), kind))?);
        }
    }
    Ok(())
}
