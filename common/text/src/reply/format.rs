//! How models write the calls of tools: one function for each family that recognizes the beginning
//! of a call, up to its arguments.

use super::elements::Spelling;
use super::input::{Found, Input, Miss};
use super::{CLOSE, OPEN, harmony, nested};
use crate::DeepSeek;

/// The way in which a model writes calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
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
    Dsml(DeepSeek),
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
pub const DSML: &str = "｜DSML｜";

/// What ends DeepSeek's thinking: its own tag, or a block of calls in any version's spelling.
static DSML_AFTER_THINKING: [&str; 4] = [
    CLOSE,
    "<｜DSML｜function_calls>",
    "<｜DSML｜tool_calls>",
    "<｜DSML｜ calls>",
];

static HERMES: [&str; 2] = ["<tool_call>", "</tool_call>"];
const FUNCTION: &str = "<function=";
static LLAMA: [&str; 1] = ["<|python_tag|>"];
static MISTRAL: [&str; 3] = ["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"];
static DEEPSEEK: [&str; 5] = [
    "<｜tool▁calls▁begin｜>",
    "<｜tool▁call▁begin｜>",
    "<｜tool▁sep｜>",
    "<｜tool▁call▁end｜>",
    "<｜tool▁calls▁end｜>",
];
static GLM: [&str; 6] = [
    "<tool_call>",
    "</tool_call>",
    "<arg_key>",
    "</arg_key>",
    "<arg_value>",
    "</arg_value>",
];
static KIMI: [&str; 5] = [
    "<|tool_calls_section_begin|>",
    "<|tool_call_begin|>",
    "<|tool_call_argument_begin|>",
    "<|tool_call_end|>",
    "<|tool_calls_section_end|>",
];
static MINIMAX_M1: [&str; 2] = ["<tool_calls>", "</tool_calls>"];
static MINIMAX_M2: [&str; 2] = ["<minimax:tool_call>", "</minimax:tool_call>"];
static MINIMAX_M3: [&str; 3] = ["]<]minimax[>[", "<tool_call>", "</tool_call>"];
static AFTER_DEEPSEEK: [&str; 3] = ["```", "<｜tool▁call▁end｜>", "<｜tool▁calls▁end｜>"];

/// The beginning of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Begin {
    pub name: String,
    pub arguments: Arguments,
    pub after: After,
}

/// How the arguments of a call are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arguments {
    /// A JSON object follows.
    Json,
    /// One element for each argument follows.
    Elements(Spelling),
    /// Nested elements follow.
    Nested,
    /// They came before the name, or there are none.
    Complete(String),
}

/// What may follow the arguments of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct After {
    /// The rest of the JSON object that is the call.
    pub object: bool,
    /// Other calls as JSON objects.
    pub calls: Option<Accept>,
    /// Markers, each at most once and in this order.
    pub markers: &'static [&'static str],
}

/// Which JSON objects are calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accept {
    /// All that have a name, because a marker says that calls follow.
    Named,
    /// Those of known tools that have nothing but a name and arguments. Others are text.
    Known,
}

impl Format {
    /// Recognizes the format in a conversation with a call, as the model's template writes it.
    pub fn of(written: &str) -> Self {
        let has = |marker: &str| written.contains(marker);
        let signs = [
            ("<|channel|>commentary", Self::Harmony),
            (KIMI[2], Self::Kimi),
            ("<tool_calls>\n{\"name\"", Self::MiniMaxM1),
            (MINIMAX_M2[0], Self::MiniMaxM2),
            (MINIMAX_M3[0], Self::MiniMaxM3),
        ];
        if let Some((_, format)) = signs.into_iter().find(|(sign, _)| has(sign)) {
            return format;
        }
        if has(GLM[0]) && has(GLM[2]) {
            return if has("</arg_key>\n") {
                Self::Glm45
            } else {
                Self::Glm47
            };
        }
        if has(DEEPSEEK[1]) {
            return if has("```json") {
                Self::DeepSeekV3
            } else {
                Self::DeepSeekV31
            };
        }
        if has(MISTRAL[0]) {
            return if has(MISTRAL[1]) {
                Self::Mistral
            } else {
                Self::MistralList
            };
        }
        if has(HERMES[0]) && has(FUNCTION) {
            return Self::Qwen3Coder;
        }
        if has(r#""parameters": "#) && !has(HERMES[0]) {
            return Self::Llama;
        }
        Self::Hermes
    }

    /// The markers of this format. A tokenizer may have them as special tokens.
    pub fn markers(self) -> &'static [&'static str] {
        match self {
            Self::Hermes | Self::Qwen3Coder => &HERMES,
            Self::Llama => &LLAMA,
            Self::MistralList | Self::Mistral => &MISTRAL,
            Self::DeepSeekV3 | Self::DeepSeekV31 => &DEEPSEEK,
            Self::Dsml(_) => &[DSML],
            Self::Glm45 | Self::Glm47 => &GLM,
            Self::Kimi => &KIMI,
            Self::MiniMaxM1 => &MINIMAX_M1,
            Self::MiniMaxM2 => &MINIMAX_M2,
            Self::MiniMaxM3 => &MINIMAX_M3,
            Self::Harmony => &harmony::MARKERS,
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
            _ => OPEN,
        };
        [open, self.ends_of_thinking()[0]]
    }

    /// The markers that end the thinking. Some models call a tool without closing it.
    pub fn ends_of_thinking(self) -> &'static [&'static str] {
        match self {
            Self::Dsml(_) => &DSML_AFTER_THINKING,
            Self::Glm45 | Self::Glm47 => &[CLOSE, "<tool_call>"],
            Self::Kimi => &[CLOSE, "<|tool_calls_section_begin|>"],
            Self::MiniMaxM2 => &[CLOSE, "<minimax:tool_call>"],
            Self::MiniMaxM3 => &["</mm:think>"],
            Self::Harmony => &[harmony::END],
            _ => &[CLOSE],
        }
    }

    /// Reads a block of calls that has none in it.
    pub fn empty_block(self, input: &mut Input<'_>) -> Found<()> {
        for block in &self.ends_of_thinking()[1..] {
            if skip(input, block)? {
                input.blanks();
                input.word("</")?;
                return input.word(&block[1..]);
            }
        }
        Err(Miss::Never)
    }

    /// Reads the beginning of a call. `on_new_line`: no other text comes before it in its line.
    pub fn begin(
        self,
        input: &mut Input<'_>,
        on_new_line: bool,
        is_tool: &dyn Fn(&str) -> bool,
    ) -> Found<Begin> {
        match self {
            Self::MistralList | Self::Mistral => mistral(input),
            Self::DeepSeekV3 | Self::DeepSeekV31 => deepseek(input),
            Self::Dsml(_) => dsml(input),
            Self::Glm45 | Self::Glm47 => glm(input),
            Self::Kimi => kimi(input),
            Self::MiniMaxM1 => {
                input.word(MINIMAX_M1[0])?;
                input.blanks();
                object(input, Accept::Named, &MINIMAX_M1[1..], is_tool)
            }
            Self::MiniMaxM2 => {
                let name = invoke(input, MINIMAX_M2[0], "<invoke name=")?;
                json_or(
                    Arguments::Elements(Spelling::MiniMax),
                    input,
                    name,
                    &["</invoke>", "</minimax:tool_call>"],
                )
            }
            Self::MiniMaxM3 => {
                let name = invoke(
                    input,
                    "]<]minimax[>[<tool_call>",
                    "]<]minimax[>[<invoke name=",
                )?;
                json_or(
                    Arguments::Nested,
                    input,
                    name,
                    &[nested::END, "]<]minimax[>[</tool_call>"],
                )
            }
            // Its calls are messages, not a part of the text.
            Self::Harmony => Err(Miss::Never),
            Self::Hermes | Self::Qwen3Coder | Self::Llama => match input.peek()? {
                '<' => tagged(input),
                '`' if on_new_line => fenced(input, is_tool),
                '{' if on_new_line => object(input, Accept::Known, &[], is_tool),
                _ => Err(Miss::Never),
            },
        }
    }
}

/// A call after a marker.
fn tagged(input: &mut Input<'_>) -> Found<Begin> {
    if skip(input, LLAMA[0])? {
        input.blanks();
        return object(input, Accept::Named, &[], &|_| true);
    }
    if skip(input, HERMES[0])? {
        input.blanks();
        if input.peek()? == '{' {
            return object(input, Accept::Named, &HERMES[1..], &|_| true);
        }
    }
    // Qwen3-Coder sometimes forgets `<tool_call>`.
    input.word(FUNCTION)?;
    let name = name(input.until(">")?)?;
    input.blanks();
    json_or(
        Arguments::Elements(Spelling::Qwen),
        input,
        name,
        &["</function>", "</tool_call>"],
    )
}

fn glm(input: &mut Input<'_>) -> Found<Begin> {
    input.word(GLM[0])?;
    input.blanks();
    if input.peek()? == '{' {
        return object(input, Accept::Named, &HERMES[1..], &|_| true);
    }
    let (before, rest) = input
        .0
        .split_at(input.0.find(['<', '{']).ok_or(Miss::More)?);
    let name = name(before)?;
    input.0 = rest;
    if input.peek()? == '<' && !skip(&mut Input(rest), GLM[1])? {
        Input(rest).word(GLM[2])?;
    }
    json_or(
        Arguments::Elements(Spelling::Glm),
        input,
        name,
        &HERMES[1..],
    )
}

fn kimi(input: &mut Input<'_>) -> Found<Begin> {
    if skip(input, KIMI[0])? {
        input.blanks();
    }
    input.word(KIMI[1])?;
    let id = input.until(KIMI[2])?.trim();
    let id = id.strip_prefix("functions.").unwrap_or(id);
    let name = name(id.rsplit_once(':').map_or(id, |(name, _)| name))?;
    input.blanks();
    json_or(
        Arguments::Complete("{}".to_owned()),
        input,
        name,
        &KIMI[3..],
    )
}

/// Reads the name in MiniMax's `tag`. Only the first call has `block` before it.
fn invoke(input: &mut Input<'_>, block: &str, tag: &str) -> Found<String> {
    if skip(input, block)? {
        input.blanks();
    }
    input.word(tag)?;
    let quoted = input.until(">")?;
    input.blanks();
    name(quoted.trim_matches(['"', '\'', ' ']))
}

/// A block of code that is a call.
fn fenced(input: &mut Input<'_>, is_tool: &dyn Fn(&str) -> bool) -> Found<Begin> {
    input.word("```")?;
    let language = input.until("\n")?;
    if !matches!(language.trim(), "" | "json" | "tool_call") {
        return Err(Miss::Never);
    }
    input.blanks();
    object(input, Accept::Known, &["```"], is_tool)
}

fn mistral(input: &mut Input<'_>) -> Found<Begin> {
    input.word(MISTRAL[0])?;
    input.blanks();
    let is_list = skip(input, "[")?;
    input.blanks();
    if input.peek()? == '{' {
        let markers: &'static [&'static str] = if is_list { &["]"] } else { &[] };
        return object(input, Accept::Named, markers, &|_| true);
    }
    // The name may be followed by `[CALL_ID]` with an id.
    let end = input.0.find(|c: char| c == '{' || c.is_whitespace());
    let (before, rest) = input.0.split_at(end.ok_or(Miss::More)?);
    input.0 = rest;
    let name = name(before.split('[').next().unwrap_or_default())?;
    input.blanks();
    json_after(input, name, &[])
}

fn deepseek(input: &mut Input<'_>) -> Found<Begin> {
    let [calls_begin, begin, separator, ..] = DEEPSEEK;
    if skip(input, calls_begin)? {
        input.blanks();
    }
    input.word(begin)?;
    let mut name_text = input.until(separator)?;
    input.blanks();
    if input.peek()? != '{' {
        // Until V3, the first text is the kind of the tool.
        name_text = input.until("```")?;
        skip(input, "json")?;
        input.blanks();
    }
    json_after(input, name(name_text)?, &AFTER_DEEPSEEK)
}

/// Reads the tags of all versions; V4.1 has a space before each name.
fn dsml(input: &mut Input<'_>) -> Found<Begin> {
    for block in &DSML_AFTER_THINKING[1..] {
        if skip(input, block)? {
            input.blanks();
        }
    }
    input.word("<｜DSML｜")?;
    let spelling = if skip(input, " ")? {
        Spelling::SpacedDsml
    } else {
        Spelling::Dsml
    };
    input.word("invoke name=\"")?;
    let name = name(input.until("\"")?)?;
    input.blanks();
    let is_empty = skip(input, "/")?;
    input.word(">")?;
    let arguments = if is_empty {
        Arguments::Complete("{}".to_owned())
    } else {
        input.blanks();
        match input.peek()? {
            '{' => Arguments::Json,
            _ => Arguments::Elements(spelling),
        }
    };
    Ok(Begin {
        name,
        arguments,
        after: After {
            markers: &[
                "</｜DSML｜invoke>",
                "</｜DSML｜ invoke>",
                "</｜DSML｜function_calls>",
                "</｜DSML｜tool_calls>",
                "</｜DSML｜ calls>",
            ],
            ..After::default()
        },
    })
}

/// A call whose arguments follow as a JSON object.
fn json_after(input: &Input<'_>, name: String, markers: &'static [&'static str]) -> Found<Begin> {
    if input.peek()? != '{' {
        return Err(Miss::Never);
    }
    json_or(Arguments::Json, input, name, markers)
}

/// A call whose arguments follow as a JSON object, or else in the `other` way.
fn json_or(
    other: Arguments,
    input: &Input<'_>,
    name: String,
    markers: &'static [&'static str],
) -> Found<Begin> {
    Ok(Begin {
        name,
        arguments: match input.peek()? {
            '{' => Arguments::Json,
            _ => other,
        },
        after: After {
            markers,
            ..After::default()
        },
    })
}

/// A JSON object with a name and arguments.
pub fn object(
    input: &mut Input<'_>,
    accept: Accept,
    markers: &'static [&'static str],
    is_tool: &dyn Fn(&str) -> bool,
) -> Found<Begin> {
    input.word("{")?;
    let mut after = After {
        object: false,
        calls: Some(accept),
        markers,
    };
    let (mut named, mut early) = (None, None);
    loop {
        input.blanks();
        let key = input.string()?;
        input.blanks();
        input.word(":")?;
        input.blanks();
        match &*key {
            "name" | "tool_name" | "function" => {
                let text = name(&input.string()?)?;
                if accept == Accept::Known && !is_tool(&text) {
                    return Err(Miss::Never);
                }
                named = Some(text);
            }
            "arguments" | "parameters" | "args" => {
                if input.peek()? == '{'
                    && let Some(name) = named.take()
                {
                    after.object = true;
                    return Ok(Begin {
                        name,
                        arguments: Arguments::Json,
                        after,
                    });
                }
                early = Some(whole_arguments(input)?);
            }
            "id" | "type" => {
                input.value()?;
            }
            _ if accept == Accept::Known => return Err(Miss::Never),
            _ => {
                input.value()?;
            }
        }
        input.blanks();
        if !skip(input, ",")? {
            break;
        }
    }
    input.word("}")?;
    let arguments = match early {
        Some(arguments) => arguments,
        None if accept == Accept::Named => "{}".to_owned(),
        None => return Err(Miss::Never),
    };
    Ok(Begin {
        name: named.ok_or(Miss::Never)?,
        arguments: Arguments::Complete(arguments),
        after,
    })
}

/// Arguments that are complete before the call is known to be one. Some models write the object as
/// text, and `null` if there is nothing in it.
fn whole_arguments(input: &mut Input<'_>) -> Found<String> {
    let text = match input.peek()? {
        '"' => input.string()?,
        _ => input.value()?.trim().to_owned(),
    };
    match &*text {
        "null" | "" => Ok("{}".to_owned()),
        _ if text.starts_with('{') => Ok(text),
        _ => Err(Miss::Never),
    }
}

/// Reads the rest of a JSON object whose last value has just ended.
pub fn rest_of_object(input: &mut Input<'_>) -> Found<()> {
    input.blanks();
    while skip(input, ",")? {
        input.blanks();
        input.string()?;
        input.blanks();
        input.word(":")?;
        input.blanks();
        input.value()?;
        input.blanks();
    }
    input.word("}")
}

/// Skips a word. Returns whether it was there.
pub fn skip(input: &mut Input<'_>, word: &str) -> Found<bool> {
    match input.word(word) {
        Ok(()) => Ok(true),
        Err(Miss::Never) => Ok(false),
        Err(Miss::More) => Err(Miss::More),
    }
}

/// A tool's name: one word.
fn name(text: &str) -> Found<String> {
    let text = text.trim();
    if text.is_empty() || text.contains(char::is_whitespace) {
        return Err(Miss::Never);
    }
    Ok(text.to_owned())
}
