//! Parses one object of a training file, in OpenAI's format, Alpaca's or ShareGPT's.
//!
//! A field stays JSON text until its format needs it, because data sets have many other columns.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

const UNKNOWN_TRAINING_FORMAT_MESSAGE: &str = "it must have either `messages` or `text`, or Alpaca's `instruction` and `output`, or ShareGPT's `conversations`";
const TOOL_TRAINING_UNSUPPORTED_MESSAGE: &str = "tools cannot be trained";

/// One training example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrainingRecord {
    Text(String),
    /// At least one message is a training target, but not the first.
    Conversation(Vec<TrainingMessage>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrainingMessage {
    pub role: TrainingRole,
    pub content: String,
    /// What the assistant thinks before it answers. May be empty.
    pub reasoning: String,
    /// Whether the model is trained to write this message.
    pub is_target: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrainingRole {
    System,
    Developer,
    User,
    Assistant,
}

type RawJsonField<'a> = Option<&'a RawValue>;

#[derive(Deserialize)]
struct RawTrainingRecord<'a> {
    #[serde(borrow)]
    messages: RawJsonField<'a>,
    text: RawJsonField<'a>,
    tools: RawJsonField<'a>,
    conversations: RawJsonField<'a>,
    system: RawJsonField<'a>,
    history: RawJsonField<'a>,
    instruction: RawJsonField<'a>,
    input: RawJsonField<'a>,
    output: RawJsonField<'a>,
    // LLaMA-Factory's columns for other kinds of training.
    images: RawJsonField<'a>,
    audios: RawJsonField<'a>,
    videos: RawJsonField<'a>,
    rejected: RawJsonField<'a>,
    kto_tag: RawJsonField<'a>,
}

#[derive(Deserialize)]
struct RawTrainingMessage<'a> {
    #[serde(borrow)]
    role: RawJsonField<'a>,
    content: RawJsonField<'a>,
    from: RawJsonField<'a>,
    value: RawJsonField<'a>,
    reasoning_content: RawJsonField<'a>,
    tool_calls: RawJsonField<'a>,
    weight: RawJsonField<'a>,
}

#[derive(Deserialize)]
struct TrainingMessageContentPart {
    text: String,
}

pub fn read(json: &str) -> Result<TrainingRecord, String> {
    let fields: RawTrainingRecord<'_> =
        serde_json::from_str(json).map_err(|_| "it has a field twice")?;
    if is_filled(fields.tools) {
        return Err(TOOL_TRAINING_UNSUPPORTED_MESSAGE.to_owned());
    }
    let plain: String = parse_field(fields.text, "text")?;
    let messages = match (is_filled(fields.messages), !plain.trim().is_empty()) {
        (true, true) => return Err("it must have either `messages` or `text`, not both".to_owned()),
        (false, true) => return Ok(TrainingRecord::Text(plain)),
        (true, false) => parse_messages(fields.messages, "messages")?,
        (false, false) => fields.convert_to_messages()?,
    };
    match messages.iter().position(|message| message.is_target) {
        Some(1..) => Ok(TrainingRecord::Conversation(messages)),
        _ => Err("it must have a message of the user, and then one of the assistant".to_owned()),
    }
}

impl RawTrainingRecord<'_> {
    fn convert_to_messages(&self) -> Result<Vec<TrainingMessage>, String> {
        if [self.images, self.audios, self.videos]
            .into_iter()
            .any(is_filled)
        {
            return Err("only text can be trained, not `images`, `audios` or `videos`".to_owned());
        }
        if is_filled(self.rejected) || is_filled(self.kto_tag) {
            return Err("preferences (`rejected`, `kto_tag`) cannot be trained".to_owned());
        }
        let mut converted = match self.conversations {
            Some(_) => parse_messages(self.conversations, "conversations")?,
            None => self.alpaca_messages()?,
        };
        let system = parse_text(self.system, "system")?;
        if !system.is_empty()
            && converted
                .first()
                .is_some_and(|first| first.role != TrainingRole::System)
        {
            converted.insert(
                0,
                TrainingMessage::new(TrainingRole::System, system, "system")?,
            );
        }
        Ok(converted)
    }

    fn alpaca_messages(&self) -> Result<Vec<TrainingMessage>, String> {
        if self.instruction.or(self.output).is_none() {
            return Err(UNKNOWN_TRAINING_FORMAT_MESSAGE.to_owned());
        }
        let mut converted = Vec::new();
        for [question, answer] in parse_field::<Vec<[String; 2]>>(self.history, "history")? {
            converted.push(TrainingMessage::new(
                TrainingRole::User,
                question,
                "history",
            )?);
            converted.push(TrainingMessage::new(
                TrainingRole::Assistant,
                answer,
                "history",
            )?);
        }
        let mut question = vec![
            parse_text(self.instruction, "instruction")?,
            parse_text(self.input, "input")?,
        ];
        question.retain(|part| !part.is_empty());
        converted.push(TrainingMessage::new(
            TrainingRole::User,
            question.join("\n"),
            "instruction",
        )?);
        converted.push(TrainingMessage::new(
            TrainingRole::Assistant,
            parse_text(self.output, "output")?,
            "output",
        )?);
        Ok(converted)
    }
}

fn parse_messages(list: RawJsonField<'_>, name: &str) -> Result<Vec<TrainingMessage>, String> {
    let list: Vec<&RawValue> = parse_field(list, name)?;
    let read =
        |(at, json): (usize, &RawValue)| TrainingMessage::read(json, &format!("{name}[{at}]"));
    list.into_iter().enumerate().map(read).collect()
}

impl TrainingMessage {
    fn new(role: TrainingRole, content: String, path: &str) -> Result<Self, String> {
        // An empty system message turns off the one that a chat template has.
        if content.trim().is_empty() && matches!(role, TrainingRole::User | TrainingRole::Assistant)
        {
            return Err(no_content_message(path));
        }
        Ok(Self {
            role,
            content,
            reasoning: String::new(),
            is_target: role == TrainingRole::Assistant,
        })
    }

    fn read(json: &RawValue, path: &str) -> Result<Self, String> {
        let fields: RawTrainingMessage<'_> =
            serde_json::from_str(json.get()).map_err(|_| invalid_field_message(path))?;
        let path = |name: &str| format!("{path}.{name}");
        let (role, role_path, content, content_path) = match (fields.role, fields.from) {
            (None, Some(_)) => (fields.from, path("from"), fields.value, path("value")),
            _ => (fields.role, path("role"), fields.content, path("content")),
        };
        let role = match &*parse_field::<String>(role, &role_path)?
            .trim()
            .to_ascii_lowercase()
        {
            _ if is_filled(fields.tool_calls) => {
                return Err(TOOL_TRAINING_UNSUPPORTED_MESSAGE.to_owned());
            }
            "system" => TrainingRole::System,
            "developer" => TrainingRole::Developer,
            "user" | "human" => TrainingRole::User,
            "assistant" | "gpt" => TrainingRole::Assistant,
            "tool" | "function" | "function_call" | "observation" => {
                return Err(TOOL_TRAINING_UNSUPPORTED_MESSAGE.to_owned());
            }
            _ => return Err(format!("`{role_path}` must be system, user or assistant")),
        };
        if content.is_none() {
            return Err(no_content_message(&content_path));
        }
        let mut message = Self::new(role, parse_text(content, &content_path)?, &content_path)?;
        message.reasoning = parse_text(fields.reasoning_content, &path("reasoning_content"))?;

        // pandas writes 1.0.
        let weight = parse_field::<Option<f64>>(fields.weight, &path("weight"))?.unwrap_or(1.0);
        if weight < 0.0 || weight.fract() != 0.0 {
            return Err(format!("`{}` must be 0 or 1", path("weight")));
        }
        message.is_target &= weight > 0.0;
        Ok(message)
    }
}

/// Reads a string, a list of text parts, or the number that a spreadsheet has made of an answer.
fn parse_text(field: RawJsonField<'_>, path: &str) -> Result<String, String> {
    let json = field.map_or("", RawValue::get);
    match json.bytes().next() {
        Some(b'-' | b'0'..=b'9') => Ok(json.to_owned()),
        Some(b'[') => {
            let parts: Vec<TrainingMessageContentPart> =
                serde_json::from_str(json).map_err(|_| {
                    format!("`{path}` has parts that are not text; only text can be trained")
                })?;
            let texts: Vec<_> = parts.into_iter().map(|part| part.text).collect();
            Ok(texts.join("\n"))
        }
        _ => parse_field(field, path),
    }
}

fn parse_field<'a, T: Deserialize<'a> + Default>(
    field: RawJsonField<'a>,
    path: &str,
) -> Result<T, String> {
    match field {
        Some(json) => serde_json::from_str(json.get()).map_err(|_| invalid_field_message(path)),
        None => Ok(T::default()),
    }
}

/// ShareGPT writes the list of tools into a string.
fn is_filled(field: RawJsonField<'_>) -> bool {
    let json = field.map_or("", RawValue::get).trim_matches('"');
    !json.is_empty() && serde_json::from_str::<[IgnoredAny; 0]>(json).is_err()
}

fn invalid_field_message(path: &str) -> String {
    format!("`{path}` is incomplete or has a wrong value")
}

fn no_content_message(path: &str) -> String {
    format!("a message has no content: `{path}` is missing or empty")
}
