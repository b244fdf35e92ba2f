//! Understands one object of a training file, in OpenAI's form, Alpaca's or ShareGPT's.
//!
//! A field stays JSON text until its form needs it, because data sets have many other columns.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

const NO_FORM: &str = "it must have either `messages` or `text`, or Alpaca's `instruction` and `output`, or ShareGPT's `conversations`";
const NO_TOOLS: &str = "tools cannot be trained";

/// What a model learns from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    Text(String),
    /// At least one message is learned, but not the first.
    Conversation(Vec<Message>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub role: Role,
    pub content: String,
    /// What the assistant thinks before it answers. May be empty.
    pub reasoning: String,
    pub is_learned: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    System,
    Developer,
    User,
    Assistant,
}

type Field<'a> = Option<&'a RawValue>;

#[derive(Deserialize)]
struct Fields<'a> {
    #[serde(borrow)]
    messages: Field<'a>,
    text: Field<'a>,
    tools: Field<'a>,
    conversations: Field<'a>,
    system: Field<'a>,
    history: Field<'a>,
    instruction: Field<'a>,
    input: Field<'a>,
    output: Field<'a>,
    // LLaMA-Factory's columns for other kinds of training.
    images: Field<'a>,
    audios: Field<'a>,
    videos: Field<'a>,
    rejected: Field<'a>,
    kto_tag: Field<'a>,
}

#[derive(Deserialize)]
struct MessageFields<'a> {
    #[serde(borrow)]
    role: Field<'a>,
    content: Field<'a>,
    from: Field<'a>,
    value: Field<'a>,
    reasoning_content: Field<'a>,
    tool_calls: Field<'a>,
    weight: Field<'a>,
}

#[derive(Deserialize)]
struct Part {
    text: String,
}

pub fn read(json: &str) -> Result<Record, String> {
    let fields: Fields<'_> = serde_json::from_str(json).map_err(|_| "it has a field twice")?;
    if is_filled(fields.tools) {
        return Err(NO_TOOLS.to_owned());
    }
    let plain: String = parse(fields.text, "text")?;
    let messages = match (is_filled(fields.messages), !plain.trim().is_empty()) {
        (true, true) => return Err("it must have either `messages` or `text`, not both".to_owned()),
        (false, true) => return Ok(Record::Text(plain)),
        (true, false) => messages(fields.messages, "messages")?,
        (false, false) => fields.converted()?,
    };
    match messages.iter().position(|message| message.is_learned) {
        Some(1..) => Ok(Record::Conversation(messages)),
        _ => Err("it must have a message of the user, and then one of the assistant".to_owned()),
    }
}

impl Fields<'_> {
    fn converted(&self) -> Result<Vec<Message>, String> {
        if [self.images, self.audios, self.videos]
            .into_iter()
            .any(is_filled)
        {
            return Err("only text can be trained, not `images`, `audios` or `videos`".to_owned());
        }
        if is_filled(self.rejected) || is_filled(self.kto_tag) {
            return Err("preferences (`rejected`, `kto_tag`) cannot be trained".to_owned());
        }
        let mut all = match self.conversations {
            Some(_) => messages(self.conversations, "conversations")?,
            None => self.alpaca()?,
        };
        let system = text(self.system, "system")?;
        if !system.is_empty() && all.first().is_some_and(|first| first.role != Role::System) {
            all.insert(0, Message::new(Role::System, system, "system")?);
        }
        Ok(all)
    }

    fn alpaca(&self) -> Result<Vec<Message>, String> {
        if self.instruction.or(self.output).is_none() {
            return Err(NO_FORM.to_owned());
        }
        let mut all = Vec::new();
        for [question, answer] in parse::<Vec<[String; 2]>>(self.history, "history")? {
            all.push(Message::new(Role::User, question, "history")?);
            all.push(Message::new(Role::Assistant, answer, "history")?);
        }
        let mut question = vec![
            text(self.instruction, "instruction")?,
            text(self.input, "input")?,
        ];
        question.retain(|part| !part.is_empty());
        all.push(Message::new(
            Role::User,
            question.join("\n"),
            "instruction",
        )?);
        all.push(Message::new(
            Role::Assistant,
            text(self.output, "output")?,
            "output",
        )?);
        Ok(all)
    }
}

fn messages(list: Field<'_>, name: &str) -> Result<Vec<Message>, String> {
    let list: Vec<&RawValue> = parse(list, name)?;
    let read = |(at, json): (usize, &RawValue)| Message::read(json, &format!("{name}[{at}]"));
    list.into_iter().enumerate().map(read).collect()
}

impl Message {
    fn new(role: Role, content: String, path: &str) -> Result<Self, String> {
        // An empty system message turns off the one that a chat template has.
        if content.trim().is_empty() && matches!(role, Role::User | Role::Assistant) {
            return Err(no_content(path));
        }
        Ok(Self {
            role,
            content,
            reasoning: String::new(),
            is_learned: role == Role::Assistant,
        })
    }

    fn read(json: &RawValue, path: &str) -> Result<Self, String> {
        let fields: MessageFields<'_> =
            serde_json::from_str(json.get()).map_err(|_| wrong(path))?;
        let path = |name: &str| format!("{path}.{name}");
        let (role, role_path, content, content_path) = match (fields.role, fields.from) {
            (None, Some(_)) => (fields.from, path("from"), fields.value, path("value")),
            _ => (fields.role, path("role"), fields.content, path("content")),
        };
        let role = match &*parse::<String>(role, &role_path)?
            .trim()
            .to_ascii_lowercase()
        {
            _ if is_filled(fields.tool_calls) => return Err(NO_TOOLS.to_owned()),
            "system" => Role::System,
            "developer" => Role::Developer,
            "user" | "human" => Role::User,
            "assistant" | "gpt" => Role::Assistant,
            "tool" | "function" | "function_call" | "observation" => {
                return Err(NO_TOOLS.to_owned());
            }
            _ => return Err(format!("`{role_path}` must be system, user or assistant")),
        };
        if content.is_none() {
            return Err(no_content(&content_path));
        }
        let mut message = Self::new(role, text(content, &content_path)?, &content_path)?;
        message.reasoning = text(fields.reasoning_content, &path("reasoning_content"))?;

        // pandas writes 1.0.
        let weight = parse::<Option<f64>>(fields.weight, &path("weight"))?.unwrap_or(1.0);
        if weight < 0.0 || weight.fract() != 0.0 {
            return Err(format!("`{}` must be 0 or 1", path("weight")));
        }
        message.is_learned &= weight > 0.0;
        Ok(message)
    }
}

/// Reads a string, a list of text parts, or the number that a spreadsheet has made of an answer.
fn text(field: Field<'_>, path: &str) -> Result<String, String> {
    let json = field.map_or("", RawValue::get);
    match json.bytes().next() {
        Some(b'-' | b'0'..=b'9') => Ok(json.to_owned()),
        Some(b'[') => {
            let parts: Vec<Part> = serde_json::from_str(json).map_err(|_| {
                format!("`{path}` has parts that are not text; only text can be trained")
            })?;
            let texts: Vec<_> = parts.into_iter().map(|part| part.text).collect();
            Ok(texts.join("\n"))
        }
        _ => parse(field, path),
    }
}

fn parse<'a, T: Deserialize<'a> + Default>(field: Field<'a>, path: &str) -> Result<T, String> {
    match field {
        Some(json) => serde_json::from_str(json.get()).map_err(|_| wrong(path)),
        None => Ok(T::default()),
    }
}

/// ShareGPT writes the list of tools into a string.
fn is_filled(field: Field<'_>) -> bool {
    let json = field.map_or("", RawValue::get).trim_matches('"');
    !json.is_empty() && serde_json::from_str::<[IgnoredAny; 0]>(json).is_err()
}

fn wrong(path: &str) -> String {
    format!("`{path}` is incomplete or has a wrong value")
}

fn no_content(path: &str) -> String {
    format!("a message has no content: `{path}` is missing or empty")
}
