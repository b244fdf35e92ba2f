//! The tool call formats: one function for each model family that parses the header of a call, which is everything up
//! to its arguments.

use super::cursor::{AnswerParseResult, AnswerTextCursor, TextPrefixMatchFailure};
use super::elements::ArgumentTagStyle;
use super::{THINK_CLOSE_TAG, THINK_OPEN_TAG, harmony, nested};
use crate::DeepSeekPromptFormat;

/// The format in which a model writes tool calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ToolCallFormat {
    /// `<tool_call>{"name": …, "arguments": {…}}</tool_call>`: Hermes, Qwen, and every model whose
    /// template does not say how.
    #[default]
    Hermes,
    /// `<tool_call><function=…><parameter=…>…</parameter></function></tool_call>`: Qwen3-Coder, Qwen3.5.
    Qwen3Coder,
    /// `{"name": …, "parameters": {…}}` and nothing else: Llama 3.
    Llama,
    /// `[TOOL_CALLS][{"name": …, "arguments": {…}}]`: Mistral until 2024.
    MistralList,
    /// `[TOOL_CALLS]name[ARGS]{…}`: Mistral since 2025.
    Mistral,
    /// `<｜tool▁call▁begin｜>function<｜tool▁sep｜>name` and the arguments as a block of code:
    /// DeepSeek V3 and R1.
    DeepSeekV3,
    /// `<｜tool▁call▁begin｜>name<｜tool▁sep｜>{…}<｜tool▁call▁end｜>`: DeepSeek V3.1.
    DeepSeekV31,
    /// `<｜DSML｜invoke name="…">` with an element for each argument: DeepSeek V3.2 and later.
    Dsml(DeepSeekPromptFormat),
    /// `<tool_call>name<arg_key>…</arg_key><arg_value>…</arg_value></tool_call>`, with each element on its
    /// own line: GLM-4.5 and 4.6.
    Glm45,
    /// The same on one line: GLM-4.7 and later.
    Glm47,
    /// `<|tool_call_begin|>functions.name:0<|tool_call_argument_begin|>{…}<|tool_call_end|>`: Kimi K2.
    Kimi,
    /// `<tool_calls>` with a line `{"name": …, "arguments": {…}}` for each call.
    MiniMaxM1,
    /// `<minimax:tool_call><invoke name="…"><parameter name="…">…</parameter></invoke>`.
    MiniMaxM2,
    /// `<tool_call><invoke name="…"><city>…</city></invoke>`, with `]<]minimax[>[` before each tag.
    MiniMaxM3,
    /// Messages on channels: gpt-oss.
    Harmony,
}

/// The token inside every tag of DSML.
pub const DSML_MARKER: &str = "｜DSML｜";

/// What ends DeepSeek's thinking: its own tag, or a block of calls in any version's spelling.
static DSML_THINKING_END_MARKERS: [&str; 4] = [
    THINK_CLOSE_TAG,
    "<｜DSML｜function_calls>",
    "<｜DSML｜tool_calls>",
    "<｜DSML｜ calls>",
];

static HERMES_CALL_MARKERS: [&str; 2] = ["<tool_call>", "</tool_call>"];
const QWEN_FUNCTION_TAG: &str = "<function=";
static LLAMA_CALL_MARKERS: [&str; 1] = ["<|python_tag|>"];
static MISTRAL_CALL_MARKERS: [&str; 3] = ["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"];
static DEEPSEEK_CALL_MARKERS: [&str; 5] = [
    "<｜tool▁calls▁begin｜>",
    "<｜tool▁call▁begin｜>",
    "<｜tool▁sep｜>",
    "<｜tool▁call▁end｜>",
    "<｜tool▁calls▁end｜>",
];
static GLM_CALL_MARKERS: [&str; 6] = [
    "<tool_call>",
    "</tool_call>",
    "<arg_key>",
    "</arg_key>",
    "<arg_value>",
    "</arg_value>",
];
static KIMI_CALL_MARKERS: [&str; 5] = [
    "<|tool_calls_section_begin|>",
    "<|tool_call_begin|>",
    "<|tool_call_argument_begin|>",
    "<|tool_call_end|>",
    "<|tool_calls_section_end|>",
];
static MINIMAX_M1_CALL_MARKERS: [&str; 2] = ["<tool_calls>", "</tool_calls>"];
static MINIMAX_M2_CALL_MARKERS: [&str; 2] = ["<minimax:tool_call>", "</minimax:tool_call>"];
static MINIMAX_M3_CALL_MARKERS: [&str; 3] = ["]<]minimax[>[", "<tool_call>", "</tool_call>"];
static DEEPSEEK_TRAILER_MARKERS: [&str; 3] = ["```", "<｜tool▁call▁end｜>", "<｜tool▁calls▁end｜>"];

/// The beginning of a call, up to its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ToolCallHeader {
    pub name: String,
    pub arguments: ToolArgumentsSyntax,
    pub trailer: ToolCallTrailer,
}

/// How the arguments of a call are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToolArgumentsSyntax {
    /// A JSON object follows.
    Json,
    /// One element for each argument follows.
    Elements(ArgumentTagStyle),
    /// Nested elements follow.
    Nested,
    /// The arguments came before the name, or there are none.
    Complete(String),
}

/// What may follow the arguments of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ToolCallTrailer {
    /// The rest of the JSON object that is the call.
    pub has_object_rest: bool,
    /// Other calls as JSON objects.
    pub further_calls: Option<JsonToolCallDetection>,
    /// Markers, each at most once and in this order.
    pub markers: &'static [&'static str],
}

/// Which JSON objects are calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonToolCallDetection {
    /// All that have a name, because a marker says that calls follow.
    AnyNamed,
    /// Those of known tools that have nothing but a name and arguments. Others are text.
    DeclaredOnly,
}

impl ToolCallFormat {
    /// Recognizes the format in a conversation with a call, as the model's template writes it.
    pub fn detect(rendered: &str) -> Self {
        let has = |marker: &str| rendered.contains(marker);
        let signatures = [
            ("<|channel|>commentary", Self::Harmony),
            (KIMI_CALL_MARKERS[2], Self::Kimi),
            ("<tool_calls>\n{\"name\"", Self::MiniMaxM1),
            (MINIMAX_M2_CALL_MARKERS[0], Self::MiniMaxM2),
            (MINIMAX_M3_CALL_MARKERS[0], Self::MiniMaxM3),
        ];
        if let Some((_, format)) = signatures.into_iter().find(|(signature, _)| has(signature)) {
            return format;
        }
        if has(GLM_CALL_MARKERS[0]) && has(GLM_CALL_MARKERS[2]) {
            return if has("</arg_key>\n") {
                Self::Glm45
            } else {
                Self::Glm47
            };
        }
        if has(DEEPSEEK_CALL_MARKERS[1]) {
            return if has("```json") {
                Self::DeepSeekV3
            } else {
                Self::DeepSeekV31
            };
        }
        if has(MISTRAL_CALL_MARKERS[0]) {
            return if has(MISTRAL_CALL_MARKERS[1]) {
                Self::Mistral
            } else {
                Self::MistralList
            };
        }
        if has(HERMES_CALL_MARKERS[0]) && has(QWEN_FUNCTION_TAG) {
            return Self::Qwen3Coder;
        }
        if has(r#""parameters": "#) && !has(HERMES_CALL_MARKERS[0]) {
            return Self::Llama;
        }
        Self::Hermes
    }

    /// The markers of this format. A tokenizer may have them as special tokens.
    pub fn markers(self) -> &'static [&'static str] {
        match self {
            Self::Hermes | Self::Qwen3Coder => &HERMES_CALL_MARKERS,
            Self::Llama => &LLAMA_CALL_MARKERS,
            Self::MistralList | Self::Mistral => &MISTRAL_CALL_MARKERS,
            Self::DeepSeekV3 | Self::DeepSeekV31 => &DEEPSEEK_CALL_MARKERS,
            Self::Dsml(_) => &[DSML_MARKER],
            Self::Glm45 | Self::Glm47 => &GLM_CALL_MARKERS,
            Self::Kimi => &KIMI_CALL_MARKERS,
            Self::MiniMaxM1 => &MINIMAX_M1_CALL_MARKERS,
            Self::MiniMaxM2 => &MINIMAX_M2_CALL_MARKERS,
            Self::MiniMaxM3 => &MINIMAX_M3_CALL_MARKERS,
            Self::Harmony => &harmony::HARMONY_MARKERS,
        }
    }

    /// Those markers and the ones around the thinking, each once.
    pub fn all_markers(self) -> impl Iterator<Item = &'static str> {
        let tags = self
            .thinking_tags()
            .into_iter()
            .filter(move |_| self != Self::Harmony);
        self.markers().iter().copied().chain(tags)
    }

    /// What opens and closes the thinking.
    pub fn thinking_tags(self) -> [&'static str; 2] {
        let open = match self {
            Self::MiniMaxM3 => "<mm:think>",
            Self::Harmony => "<|channel|>analysis<|message|>",
            _ => THINK_OPEN_TAG,
        };
        [open, self.thinking_end_markers()[0]]
    }

    /// The markers that end the thinking. Some models call a tool without closing it.
    pub fn thinking_end_markers(self) -> &'static [&'static str] {
        match self {
            Self::Dsml(_) => &DSML_THINKING_END_MARKERS,
            Self::Glm45 | Self::Glm47 => &[THINK_CLOSE_TAG, "<tool_call>"],
            Self::Kimi => &[THINK_CLOSE_TAG, "<|tool_calls_section_begin|>"],
            Self::MiniMaxM2 => &[THINK_CLOSE_TAG, "<minimax:tool_call>"],
            Self::MiniMaxM3 => &["</mm:think>"],
            Self::Harmony => &[harmony::HARMONY_END_MARKER],
            _ => &[THINK_CLOSE_TAG],
        }
    }

    /// Parses a block of calls that has none in it.
    pub fn parse_empty_block(self, input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<()> {
        for block in &self.thinking_end_markers()[1..] {
            if skip(input, block)? {
                input.skip_blanks();
                input.expect("</")?;
                return input.expect(&block[1..]);
            }
        }
        Err(TextPrefixMatchFailure::NoMatch)
    }

    /// Parses the header of a call. `on_new_line`: no other text comes before it in its line.
    pub fn parse_header(
        self,
        input: &mut AnswerTextCursor<'_>,
        on_new_line: bool,
        is_tool: &dyn Fn(&str) -> bool,
    ) -> AnswerParseResult<ToolCallHeader> {
        match self {
            Self::MistralList | Self::Mistral => parse_mistral_call(input),
            Self::DeepSeekV3 | Self::DeepSeekV31 => parse_deepseek_call(input),
            Self::Dsml(_) => parse_dsml_call(input),
            Self::Glm45 | Self::Glm47 => parse_glm_call(input),
            Self::Kimi => parse_kimi_call(input),
            Self::MiniMaxM1 => {
                input.expect(MINIMAX_M1_CALL_MARKERS[0])?;
                input.skip_blanks();
                parse_json_call(
                    input,
                    JsonToolCallDetection::AnyNamed,
                    &MINIMAX_M1_CALL_MARKERS[1..],
                    is_tool,
                )
            }
            Self::MiniMaxM2 => {
                let name = parse_invoke_name(input, MINIMAX_M2_CALL_MARKERS[0], "<invoke name=")?;
                json_header_or(
                    ToolArgumentsSyntax::Elements(ArgumentTagStyle::MiniMax),
                    input,
                    name,
                    &["</invoke>", "</minimax:tool_call>"],
                )
            }
            Self::MiniMaxM3 => {
                let name = parse_invoke_name(
                    input,
                    "]<]minimax[>[<tool_call>",
                    "]<]minimax[>[<invoke name=",
                )?;
                json_header_or(
                    ToolArgumentsSyntax::Nested,
                    input,
                    name,
                    &[nested::MINIMAX_INVOKE_END_TAG, "]<]minimax[>[</tool_call>"],
                )
            }
            // Its calls are messages, not a part of the text.
            Self::Harmony => Err(TextPrefixMatchFailure::NoMatch),
            Self::Hermes | Self::Qwen3Coder | Self::Llama => match input.peek()? {
                '<' => parse_tagged_call(input),
                '`' if on_new_line => parse_fenced_call(input, is_tool),
                '{' if on_new_line => {
                    parse_json_call(input, JsonToolCallDetection::DeclaredOnly, &[], is_tool)
                }
                _ => Err(TextPrefixMatchFailure::NoMatch),
            },
        }
    }
}

/// Parses a call that follows a marker.
fn parse_tagged_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    if skip(input, LLAMA_CALL_MARKERS[0])? {
        input.skip_blanks();
        return parse_json_call(input, JsonToolCallDetection::AnyNamed, &[], &|_| true);
    }
    if skip(input, HERMES_CALL_MARKERS[0])? {
        input.skip_blanks();
        if input.peek()? == '{' {
            return parse_json_call(
                input,
                JsonToolCallDetection::AnyNamed,
                &HERMES_CALL_MARKERS[1..],
                &|_| true,
            );
        }
    }
    // Qwen3-Coder sometimes forgets `<tool_call>`.
    input.expect(QWEN_FUNCTION_TAG)?;
    let name = parse_tool_name(input.take_until(">")?)?;
    input.skip_blanks();
    json_header_or(
        ToolArgumentsSyntax::Elements(ArgumentTagStyle::Qwen),
        input,
        name,
        &["</function>", "</tool_call>"],
    )
}

fn parse_glm_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    input.expect(GLM_CALL_MARKERS[0])?;
    input.skip_blanks();
    if input.peek()? == '{' {
        return parse_json_call(
            input,
            JsonToolCallDetection::AnyNamed,
            &HERMES_CALL_MARKERS[1..],
            &|_| true,
        );
    }
    let (before, rest) = input.0.split_at(
        input
            .0
            .find(['<', '{'])
            .ok_or(TextPrefixMatchFailure::Incomplete)?,
    );
    let name = parse_tool_name(before)?;
    input.0 = rest;
    if input.peek()? == '<' && !skip(&mut AnswerTextCursor(rest), GLM_CALL_MARKERS[1])? {
        AnswerTextCursor(rest).expect(GLM_CALL_MARKERS[2])?;
    }
    json_header_or(
        ToolArgumentsSyntax::Elements(ArgumentTagStyle::Glm),
        input,
        name,
        &HERMES_CALL_MARKERS[1..],
    )
}

fn parse_kimi_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    if skip(input, KIMI_CALL_MARKERS[0])? {
        input.skip_blanks();
    }
    input.expect(KIMI_CALL_MARKERS[1])?;
    let id = input.take_until(KIMI_CALL_MARKERS[2])?.trim();
    let id = id.strip_prefix("functions.").unwrap_or(id);
    let name = parse_tool_name(id.rsplit_once(':').map_or(id, |(name, _)| name))?;
    input.skip_blanks();
    json_header_or(
        ToolArgumentsSyntax::Complete("{}".to_owned()),
        input,
        name,
        &KIMI_CALL_MARKERS[3..],
    )
}

/// Parses the name in MiniMax's `tag`. Only the first call has `block` before it.
fn parse_invoke_name(
    input: &mut AnswerTextCursor<'_>,
    block: &str,
    tag: &str,
) -> AnswerParseResult<String> {
    if skip(input, block)? {
        input.skip_blanks();
    }
    input.expect(tag)?;
    let quoted = input.take_until(">")?;
    input.skip_blanks();
    parse_tool_name(quoted.trim_matches(['"', '\'', ' ']))
}

/// Parses a fenced code block that is a call.
fn parse_fenced_call(
    input: &mut AnswerTextCursor<'_>,
    is_tool: &dyn Fn(&str) -> bool,
) -> AnswerParseResult<ToolCallHeader> {
    input.expect("```")?;
    let language = input.take_until("\n")?;
    if !matches!(language.trim(), "" | "json" | "tool_call") {
        return Err(TextPrefixMatchFailure::NoMatch);
    }
    input.skip_blanks();
    parse_json_call(
        input,
        JsonToolCallDetection::DeclaredOnly,
        &["```"],
        is_tool,
    )
}

fn parse_mistral_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    input.expect(MISTRAL_CALL_MARKERS[0])?;
    input.skip_blanks();
    let is_list = skip(input, "[")?;
    input.skip_blanks();
    if input.peek()? == '{' {
        let markers: &'static [&'static str] = if is_list { &["]"] } else { &[] };
        return parse_json_call(input, JsonToolCallDetection::AnyNamed, markers, &|_| true);
    }
    // The name may be followed by `[CALL_ID]` with an id.
    let end = input.0.find(|c: char| c == '{' || c.is_whitespace());
    let (before, rest) = input
        .0
        .split_at(end.ok_or(TextPrefixMatchFailure::Incomplete)?);
    input.0 = rest;
    let name = parse_tool_name(before.split('[').next().unwrap_or_default())?;
    input.skip_blanks();
    json_header(input, name, &[])
}

fn parse_deepseek_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    let [calls_begin, begin, separator, ..] = DEEPSEEK_CALL_MARKERS;
    if skip(input, calls_begin)? {
        input.skip_blanks();
    }
    input.expect(begin)?;
    let mut name_text = input.take_until(separator)?;
    input.skip_blanks();
    if input.peek()? != '{' {
        // Until V3, the first text is the kind of the tool.
        name_text = input.take_until("```")?;
        skip(input, "json")?;
        input.skip_blanks();
    }
    json_header(
        input,
        parse_tool_name(name_text)?,
        &DEEPSEEK_TRAILER_MARKERS,
    )
}

/// Parses the DSML tags of all versions; V4.1 has a space before each name.
fn parse_dsml_call(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<ToolCallHeader> {
    for block in &DSML_THINKING_END_MARKERS[1..] {
        if skip(input, block)? {
            input.skip_blanks();
        }
    }
    input.expect("<｜DSML｜")?;
    let tag_style = if skip(input, " ")? {
        ArgumentTagStyle::SpacedDsml
    } else {
        ArgumentTagStyle::Dsml
    };
    input.expect("invoke name=\"")?;
    let name = parse_tool_name(input.take_until("\"")?)?;
    input.skip_blanks();
    let is_empty = skip(input, "/")?;
    input.expect(">")?;
    let arguments = if is_empty {
        ToolArgumentsSyntax::Complete("{}".to_owned())
    } else {
        input.skip_blanks();
        match input.peek()? {
            '{' => ToolArgumentsSyntax::Json,
            _ => ToolArgumentsSyntax::Elements(tag_style),
        }
    };
    Ok(ToolCallHeader {
        name,
        arguments,
        trailer: ToolCallTrailer {
            markers: &[
                "</｜DSML｜invoke>",
                "</｜DSML｜ invoke>",
                "</｜DSML｜function_calls>",
                "</｜DSML｜tool_calls>",
                "</｜DSML｜ calls>",
            ],
            ..ToolCallTrailer::default()
        },
    })
}

/// The header of a call whose arguments must follow as a JSON object.
fn json_header(
    input: &AnswerTextCursor<'_>,
    name: String,
    markers: &'static [&'static str],
) -> AnswerParseResult<ToolCallHeader> {
    if input.peek()? != '{' {
        return Err(TextPrefixMatchFailure::NoMatch);
    }
    json_header_or(ToolArgumentsSyntax::Json, input, name, markers)
}

/// The header of a call whose arguments follow as a JSON object, or else in the `fallback` encoding.
fn json_header_or(
    fallback: ToolArgumentsSyntax,
    input: &AnswerTextCursor<'_>,
    name: String,
    markers: &'static [&'static str],
) -> AnswerParseResult<ToolCallHeader> {
    Ok(ToolCallHeader {
        name,
        arguments: match input.peek()? {
            '{' => ToolArgumentsSyntax::Json,
            _ => fallback,
        },
        trailer: ToolCallTrailer {
            markers,
            ..ToolCallTrailer::default()
        },
    })
}

/// Parses a call that is a JSON object with a name and arguments.
pub fn parse_json_call(
    input: &mut AnswerTextCursor<'_>,
    policy: JsonToolCallDetection,
    markers: &'static [&'static str],
    is_tool: &dyn Fn(&str) -> bool,
) -> AnswerParseResult<ToolCallHeader> {
    input.expect("{")?;
    let mut trailer = ToolCallTrailer {
        has_object_rest: false,
        further_calls: Some(policy),
        markers,
    };
    let mut tool_name = None;
    let mut early_arguments = None;
    loop {
        input.skip_blanks();
        let key = input.take_json_string()?;
        input.skip_blanks();
        input.expect(":")?;
        input.skip_blanks();
        match &*key {
            "name" | "tool_name" | "function" => {
                let text = parse_tool_name(&input.take_json_string()?)?;
                if policy == JsonToolCallDetection::DeclaredOnly && !is_tool(&text) {
                    return Err(TextPrefixMatchFailure::NoMatch);
                }
                tool_name = Some(text);
            }
            "arguments" | "parameters" | "args" => {
                if input.peek()? == '{'
                    && let Some(name) = tool_name.take()
                {
                    trailer.has_object_rest = true;
                    return Ok(ToolCallHeader {
                        name,
                        arguments: ToolArgumentsSyntax::Json,
                        trailer,
                    });
                }
                early_arguments = Some(parse_complete_arguments(input)?);
            }
            "id" | "type" => {
                input.take_json_value()?;
            }
            _ if policy == JsonToolCallDetection::DeclaredOnly => {
                return Err(TextPrefixMatchFailure::NoMatch);
            }
            _ => {
                input.take_json_value()?;
            }
        }
        input.skip_blanks();
        if !skip(input, ",")? {
            break;
        }
    }
    input.expect("}")?;
    let arguments = match early_arguments {
        Some(arguments) => arguments,
        None if policy == JsonToolCallDetection::AnyNamed => "{}".to_owned(),
        None => return Err(TextPrefixMatchFailure::NoMatch),
    };
    Ok(ToolCallHeader {
        name: tool_name.ok_or(TextPrefixMatchFailure::NoMatch)?,
        arguments: ToolArgumentsSyntax::Complete(arguments),
        trailer,
    })
}

/// Arguments that are complete before the call is known to be one. Some models write the object as
/// text, and `null` if there is nothing in it.
fn parse_complete_arguments(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<String> {
    let text = match input.peek()? {
        '"' => input.take_json_string()?,
        _ => input.take_json_value()?.trim().to_owned(),
    };
    match &*text {
        "null" | "" => Ok("{}".to_owned()),
        _ if text.starts_with('{') => Ok(text),
        _ => Err(TextPrefixMatchFailure::NoMatch),
    }
}

/// Reads the rest of a JSON object whose last value has just ended.
pub fn skip_rest_of_object(input: &mut AnswerTextCursor<'_>) -> AnswerParseResult<()> {
    input.skip_blanks();
    while skip(input, ",")? {
        input.skip_blanks();
        input.take_json_string()?;
        input.skip_blanks();
        input.expect(":")?;
        input.skip_blanks();
        input.take_json_value()?;
        input.skip_blanks();
    }
    input.expect("}")
}

/// Skips a literal. Returns whether it was there.
pub fn skip(input: &mut AnswerTextCursor<'_>, literal: &str) -> AnswerParseResult<bool> {
    match input.expect(literal) {
        Ok(()) => Ok(true),
        Err(TextPrefixMatchFailure::NoMatch) => Ok(false),
        Err(TextPrefixMatchFailure::Incomplete) => Err(TextPrefixMatchFailure::Incomplete),
    }
}

/// A tool's name: one word.
fn parse_tool_name(text: &str) -> AnswerParseResult<String> {
    let text = text.trim();
    if text.is_empty() || text.contains(char::is_whitespace) {
        return Err(TextPrefixMatchFailure::NoMatch);
    }
    Ok(text.to_owned())
}
