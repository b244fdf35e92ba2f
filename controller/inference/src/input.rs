//! A request and its options, in terms that every API shares.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use izar_common::chat::{Conversation, Grammar, Message, Token, ToolChoice};
use izar_common::id::{ContextId, Hash, ItemId, TurnId};
use izar_state::filter::Findings;
use izar_text::reply::Kind;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::attached::Attached;
use crate::end_user::EndUser;
use crate::error::Error;
use crate::omitted::Omitted;
use crate::routes::Routed;

/// A request as a dialect has read it.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// The model's name as the client wrote it.
    pub model: String,
    /// One prompt, or several that are answered separately. None if the client only asks for the model.
    pub prompts: Vec<Prompt>,
    /// The field that held the prompts, for errors.
    pub prompt_field: &'static str,
    pub options: Options,
}

/// What the model is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prompt {
    Chat(Conversation),
    Text(String),
    Tokens(Vec<Token>),
}

impl Prompt {
    pub fn is_empty(&self) -> bool {
        match self {
            Prompt::Chat(chat) => chat.messages.iter().all(is_blank),
            Prompt::Text(text) => text.is_empty(),
            Prompt::Tokens(tokens) => tokens.is_empty(),
        }
    }
}

/// Whether a message gives the model nothing to read.
pub fn is_blank(message: &Message) -> bool {
    message.content.is_empty() && message.calls.is_empty() && message.attachments.is_empty()
}

/// What is kept of a prompt that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Truncation {
    /// How many tokens; `None`: as many as leave room for one token of the answer.
    pub tokens: Option<u32>,
    /// Keeps the beginning of the prompt instead of its end.
    pub keeps_beginning: bool,
}

/// What happens to a conversation that does not fit the context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Overflow {
    /// The oldest stored turns are left out. The request's own messages must fit.
    #[default]
    TrimStored,
    /// The request's own earlier messages are left out as well.
    TrimAll,
    Refuse,
}

/// How large a client wants its images to be scaled. `None`: as the model's own settings say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Pixels {
    pub least: Option<u32>,
    pub most: Option<u32>,
}

/// How a prompt is to be answered. All ranges are checked. `None` means the default: of the
/// deployment where it has one, else of `izar_common::chat::Sampling`.
#[derive(Debug, Clone, PartialEq)]
pub struct Options {
    /// Whom the body names. Records follow `RequestContext::user`.
    pub user: Option<EndUser>,
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    pub frequency_penalty: f32,
    pub presence_penalty: f32,
    pub logit_bias: Vec<(Token, f32)>,
    /// How many alternatives to each token are given with their log-probabilities; `None`: neither
    /// alternatives nor log-probabilities.
    pub logprobs: Option<u8>,
    /// `None`: prompts that are too long are refused.
    pub truncation: Option<Truncation>,
    pub overflow: Overflow,
    pub pixels: Pixels,
    /// The answer has the names of special tokens.
    pub shows_special: bool,
    /// The prompt is repeated before the answer.
    pub echo: bool,
    pub grammar: Option<Grammar>,
    /// The client has said that its schema is not strict. Only hosted models differ for that.
    pub is_schema_loose: bool,
    /// The field that restricts the answer, for errors. `None`: that of chats.
    pub format_field: Option<&'static str>,
    /// The field of a tool that has its schema, for errors.
    pub schema_field: &'static str,
    /// Where each tool is in the body, by its name.
    pub tool_paths: HashMap<String, String>,
    /// What has been left out of the request so far.
    pub omitted: Omitted,
    /// What a word list, by its version, has found in each passage that was withheld. No dialect sets it.
    pub withheld: Vec<(Hash, Findings)>,
    pub attached: Attached,
    /// The text after the answer, for a model that fills in the middle. Usually empty.
    pub suffix: String,
    /// The most tokens of thinking.
    pub budget: Option<Budget>,
    /// Parts of stored answers that belong into the conversation.
    pub references: Vec<Reference>,
    pub seed: Option<u64>,
    /// How many answers to compute.
    pub choices: u32,
    /// `None`: until the context is full.
    pub max_tokens: Option<u64>,
    pub min_tokens: u32,
    pub ignore_eos: bool,
    pub stops: Vec<String>,
    /// More tokens that end the answer, sorted.
    pub stop_tokens: Vec<Token>,
    /// The answer includes the stop string or the token of `stop_tokens` that ends it.
    pub include_stop: bool,
    /// Words that the answer must not contain.
    pub bad_words: Vec<String>,
    /// The only tokens that the answer may contain, sorted; empty allows all.
    pub allowed_tokens: Vec<Token>,
    pub stream: bool,
    /// A streamed answer ends with its usage.
    pub include_usage: bool,
    /// Whether the model must call one of the tools of the conversation.
    pub tool_choice: ToolChoice,
    /// Whether it may call several tools in one answer.
    pub parallel_calls: bool,
    /// What the client sets in the chat template. `admit` adds it to the conversation once it knows
    /// the model.
    pub variables: Vec<Variable>,
    /// The same, but ignored where the model cannot follow them.
    pub hints: Vec<Variable>,
    pub reasoning: Reasoning,
    /// What the answer repeats from the request, in the dialect's own form. Usually nothing.
    pub repeated: Arc<str>,
    /// That is the model's name, which a route replaces.
    pub repeats_model: bool,
    /// `None`: the prompt and the answer are not stored.
    pub store: Option<Store>,
    /// A system message for this turn alone: later turns of a stored conversation do not have it.
    pub instructions: String,
    /// The model that is being tried, if the request names a route. No dialect sets it.
    pub routed: Option<Routed>,
    /// It is a line of a batch that has time left, and so uses no hosted fall-back.
    pub can_wait: bool,
    /// The request is stored and acknowledged, and its answer is fetched later.
    pub background: bool,
    /// Izar itself has a scanned page read. The gate checks that text when a passage enters a prompt.
    pub reads_document: bool,
    /// Set if the prompt gets passages from knowledge bases.
    pub retrieval: Option<Retrieval>,
}

/// The options of a request that sets none.
impl Default for Options {
    fn default() -> Self {
        Self {
            user: None,
            temperature: None,
            top_p: None,
            top_k: None,
            min_p: None,
            repetition_penalty: None,
            frequency_penalty: 0.0,
            presence_penalty: 0.0,
            logit_bias: Vec::new(),
            logprobs: None,
            truncation: None,
            overflow: Overflow::default(),
            pixels: Pixels::default(),
            shows_special: false,
            echo: false,
            grammar: None,
            is_schema_loose: false,
            format_field: None,
            schema_field: "function.parameters",
            tool_paths: HashMap::new(),
            omitted: Omitted::default(),
            withheld: Vec::new(),
            attached: Attached::default(),
            suffix: String::new(),
            budget: None,
            references: Vec::new(),
            seed: None,
            choices: 1,
            max_tokens: None,
            min_tokens: 0,
            ignore_eos: false,
            stops: Vec::new(),
            stop_tokens: Vec::new(),
            include_stop: false,
            bad_words: Vec::new(),
            allowed_tokens: Vec::new(),
            stream: false,
            include_usage: false,
            tool_choice: ToolChoice::Auto,
            parallel_calls: true,
            variables: Vec::new(),
            hints: Vec::new(),
            reasoning: Reasoning::Apart,
            repeated: Arc::default(),
            repeats_model: false,
            store: None,
            instructions: String::new(),
            routed: None,
            can_wait: false,
            background: false,
            reads_document: false,
            retrieval: None,
        }
    }
}

/// A limit for the thinking of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    pub tokens: u32,
    /// The field that the client wrote it in.
    pub field: &'static str,
}

impl Budget {
    /// Reads a number of tokens. -1 means no limit, as in vLLM.
    pub fn read(field: &'static str, tokens: i128) -> Result<Option<Self>, Error> {
        match u32::try_from(tokens) {
            Ok(tokens) => Ok(Some(Self { tokens, field })),
            Err(_) if tokens == -1 => Ok(None),
            Err(_) => {
                let message = format!("`{field}` is {tokens}; it must be from -1 to {}", u32::MAX);
                Err(Error::invalid(field, message))
            }
        }
    }
}

/// An item of a stored answer that a client names instead of sending it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// As the client wrote it, for errors.
    pub id: String,
    pub turn: TurnId,
    /// Its position in that answer.
    pub index: usize,
    /// `Call(0)` stands for any call.
    pub kind: Kind,
    /// The index of the assistant's message that it is added to.
    pub message: usize,
}

/// Which passages a client wants.
#[derive(Debug, Clone, PartialEq)]
pub struct Retrieval {
    pub stores: Vec<ItemId>,
    pub limit: usize,
    /// A condition on the attributes of documents, as JSON.
    pub filter: Option<Box<str>>,
    /// The lowest score.
    pub threshold: f32,
    /// The share of words in a score; the rest is the vectors'. `None`: Izar decides.
    pub word_weight: Option<f32>,
    /// The cross-encoder that sorts the best passages.
    pub reranker: Option<String>,
}

/// The stored conversation that a turn is added to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    New,
    Continue(ContextId),
    /// A turn that begins a tree, or follows any turn of one.
    Branch {
        parent: Option<TurnId>,
        /// Whether the turn itself is stored; `None`: store it if there is spare room.
        keep: Option<bool>,
    },
    /// A turn that follows all others of the conversation which began with this one (`contexts::entries`).
    Conversation(TurnId),
}

/// A variable of a chat template.
#[derive(Debug, Clone, PartialEq)]
pub struct Variable {
    /// `enable_thinking` and `reasoning_effort` work with every model that can think, whatever its
    /// template calls them.
    pub name: String,
    pub value: Value,
    /// The field that the client wrote it in, for errors.
    pub field: String,
}

/// Where a client wants to read what the model thinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Reasoning {
    /// Apart from the answer.
    #[default]
    Apart,
    /// Apart from the answer, where the client expects a summary of it.
    Summary,
    /// In the text of the answer, between the model's own markers.
    Inline,
    /// Nowhere.
    Hidden,
}

/// The efforts that OpenAI's packages know.
pub const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// The most stop strings of a request. The server looks for all of them after every token. Editors send
/// some thirty.
pub const STOPS: usize = 64;

/// The longest stop string.
const STOP_BYTES: usize = 1024;

/// Checks the number and the length of stop strings, which the client sent in `field`.
pub fn check_stops(field: &str, stops: &[String]) -> Result<(), Error> {
    if stops.len() > STOPS {
        let message = format!(
            "`{field}` has {} strings; at most {STOPS} are allowed",
            stops.len()
        );
        return Err(Error::invalid(field, message));
    }
    let is_wrong = |stop: &String| !(1..=STOP_BYTES).contains(&stop.len());
    match stops.iter().position(is_wrong) {
        None => Ok(()),
        Some(i) => Err(Error::invalid(
            field,
            format!(
                "`{field}`: string {} has {} bytes; it must have 1 to {STOP_BYTES}",
                i + 1,
                stops[i].len()
            ),
        )),
    }
}

/// Checks that a number is in a range.
pub fn within(
    name: &str,
    value: Option<f64>,
    range: RangeInclusive<f64>,
) -> Result<Option<f32>, Error> {
    match value {
        Some(value) if !range.contains(&value) => {
            let message = format!(
                "`{name}` is {value}; it must be from {} to {}",
                range.start(),
                range.end()
            );
            Err(Error::invalid(name, message))
        }
        value => Ok(value.map(|value| value as f32)),
    }
}
