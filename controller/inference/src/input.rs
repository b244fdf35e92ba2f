//! A request and its options, in terms that every API shares.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use izar_common::chat::{ChatMessage, Conversation, OutputGrammar, TokenId, ToolChoice};
use izar_common::id::{ContextId, Hash, ItemId, TurnId};
use izar_state::filter::FilterFindings;
use izar_text::answer_parser::AnswerPartKind;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::attachments::AttachmentKindsAndErrors;
use crate::end_user::EndUserNameHash;
use crate::error::Error;
use crate::models::ResolvedModel;
use crate::omissions::OmittedRequestFields;
use crate::routes::ChosenRouteTarget;

/// A chat or completion request, as a dialect (the adapter for one client API) has parsed it.
#[derive(Debug, Clone, PartialEq)]
pub struct InferenceRequest {
    /// The model's name as the client wrote it.
    pub model: String,
    /// One prompt, or several that are answered separately. None if the client only asks for the model.
    pub prompts: Vec<Prompt>,
    /// The field that held the prompts, for errors.
    pub prompt_field: &'static str,
    pub options: GenerationOptions,
}

/// What the model is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prompt {
    Chat(Conversation),
    Text(String),
    Tokens(Vec<TokenId>),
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
pub fn is_blank(message: &ChatMessage) -> bool {
    message.content.is_empty() && message.calls.is_empty() && message.attachments.is_empty()
}

/// Which part of a prompt is kept if it is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PromptTruncationOptions {
    /// How many tokens; `None`: as many as leave room for the answer.
    pub max_tokens: Option<u32>,
    /// Keeps the beginning of the prompt instead of its end.
    pub keeps_beginning: bool,
}

/// What a client wants done with an input that exceeds the model's context length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PromptOverflowPolicy {
    /// It has not said. The input is refused, unless an operator has turned truncation on.
    #[default]
    Unspecified,
    /// A conversation loses its oldest messages.
    Truncate,
    Refuse,
}

impl PromptOverflowPolicy {
    /// Reads the field `truncation`, and Ollama's `truncate`. Gateways pass either on to any dialect. A no in one counts
    /// more than a yes in the other.
    pub fn parse(truncation: Option<&str>, truncate: Option<bool>) -> Result<Self, Error> {
        match (truncation, truncate) {
            (None, None) => Ok(Self::Unspecified),
            (Some("disabled"), _) | (None | Some("auto"), Some(false)) => Ok(Self::Refuse),
            (None | Some("auto"), _) => Ok(Self::Truncate),
            (Some(_), _) => Err(Error::invalid(
                "truncation",
                "`truncation` must be auto or disabled",
            )),
        }
    }

    /// Whether Izar may leave out a part of an input. The client's word comes before the operator's.
    pub fn allows_truncation(self, model: &ResolvedModel) -> bool {
        match self {
            Self::Unspecified => model.truncates_inputs,
            Self::Truncate => true,
            Self::Refuse => false,
        }
    }
}

/// How large a client wants its images to be scaled. `None`: as the model's own settings say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ImagePixelLimits {
    pub min_pixels: Option<u32>,
    pub max_pixels: Option<u32>,
}

/// How a prompt is to be answered. All ranges are checked. `None` means the default: of the
/// deployment where it has one, else of `izar_common::chat::SamplingOptions`.
#[derive(Debug, Clone, PartialEq)]
pub struct GenerationOptions {
    /// The end user that the body names. Records use `RequestContext::user` instead.
    pub user: Option<EndUserNameHash>,
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    pub frequency_penalty: f32,
    pub presence_penalty: f32,
    pub logit_bias: Vec<(TokenId, f32)>,
    /// How many alternatives to each token are given with their log-probabilities; `None`: neither
    /// alternatives nor log-probabilities.
    pub logprobs: Option<u8>,
    /// Set if the client wants a long prompt cut by tokens.
    pub truncation: Option<PromptTruncationOptions>,
    pub overflow: PromptOverflowPolicy,
    pub pixel_limits: ImagePixelLimits,
    /// The answer includes the names of special tokens.
    pub shows_special_tokens: bool,
    /// The prompt is repeated before the answer.
    pub echo: bool,
    pub grammar: Option<OutputGrammar>,
    /// The client has said that its schema is not strict. Only hosted models differ for that.
    pub is_schema_loose: bool,
    /// The field that restricts the answer, for errors. `None`: that of chats.
    pub format_field: Option<&'static str>,
    /// The field of a tool that has its schema, for errors.
    pub schema_field: &'static str,
    /// Where each tool is in the body, by its name.
    pub tool_paths: HashMap<String, String>,
    /// What has been left out of the request so far.
    pub omissions: OmittedRequestFields,
    /// The findings in each passage that was withheld, with the version of the word list. No dialect sets it.
    pub withheld_findings: Vec<(Hash, FilterFindings)>,
    pub attachments: AttachmentKindsAndErrors,
    /// The text after the answer, for a model that fills in the middle. Usually empty.
    pub suffix: String,
    /// The most tokens of thinking.
    pub thinking_budget: Option<ThinkingBudget>,
    /// Items of stored answers that the client has named by id, to be inserted into the conversation.
    pub references: Vec<AnswerItemReference>,
    pub seed: Option<u64>,
    /// How many answers to compute.
    pub choice_count: u32,
    /// `None`: until the context is full.
    pub max_tokens: Option<u64>,
    pub min_tokens: u32,
    pub ignore_eos: bool,
    pub stop_strings: Vec<String>,
    /// More tokens that end the answer, sorted.
    pub stop_tokens: Vec<TokenId>,
    /// The answer includes the stop string or the token of `stop_tokens` that ends it.
    pub include_stop: bool,
    /// Words that the answer must not contain.
    pub bad_words: Vec<String>,
    /// The only tokens that the answer may contain, sorted; empty allows all.
    pub allowed_tokens: Vec<TokenId>,
    pub stream: bool,
    /// A streamed answer ends with its usage.
    pub include_usage: bool,
    /// Whether the model must call one of the tools of the conversation.
    pub tool_choice: ToolChoice,
    /// Whether it may call several tools in one answer.
    pub parallel_tool_calls: bool,
    /// What the client sets in the chat template. `admit` adds it to the conversation once it knows
    /// the model.
    pub template_variables: Vec<ChatTemplateVariable>,
    /// Like `template_variables`, but ignored if the model cannot follow them.
    pub template_hints: Vec<ChatTemplateVariable>,
    pub reasoning: ReasoningPlacement,
    /// Fields of the request that the response repeats, in the dialect's own form. Usually empty.
    pub echoed_fields: Arc<str>,
    /// `echoed_fields` is the model's name, which a route replaces.
    pub echoes_model_name: bool,
    /// `None`: the prompt and the answer are not stored.
    pub store: Option<ConversationTarget>,
    /// A system message for this turn alone: later turns of a stored conversation do not have it.
    pub instructions: String,
    /// The model that is being tried, if the request names a route. No dialect sets it.
    pub route_choice: Option<ChosenRouteTarget>,
    /// The request is a line of a batch that has time left, and so uses no hosted fall-back.
    pub can_wait: bool,
    /// The request is stored and acknowledged, and its answer is fetched later.
    pub background: bool,
    /// Izar itself sends this request, to read a scanned page. The gate checks that text when a passage enters a
    /// prompt.
    pub is_document_scan: bool,
    /// Set if the prompt gets passages from knowledge bases.
    pub retrieval: Option<RetrievalOptions>,
}

/// The options of a request that sets none.
impl Default for GenerationOptions {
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
            overflow: PromptOverflowPolicy::default(),
            pixel_limits: ImagePixelLimits::default(),
            shows_special_tokens: false,
            echo: false,
            grammar: None,
            is_schema_loose: false,
            format_field: None,
            schema_field: "function.parameters",
            tool_paths: HashMap::new(),
            omissions: OmittedRequestFields::default(),
            withheld_findings: Vec::new(),
            attachments: AttachmentKindsAndErrors::default(),
            suffix: String::new(),
            thinking_budget: None,
            references: Vec::new(),
            seed: None,
            choice_count: 1,
            max_tokens: None,
            min_tokens: 0,
            ignore_eos: false,
            stop_strings: Vec::new(),
            stop_tokens: Vec::new(),
            include_stop: false,
            bad_words: Vec::new(),
            allowed_tokens: Vec::new(),
            stream: false,
            include_usage: false,
            tool_choice: ToolChoice::Auto,
            parallel_tool_calls: true,
            template_variables: Vec::new(),
            template_hints: Vec::new(),
            reasoning: ReasoningPlacement::Apart,
            echoed_fields: Arc::default(),
            echoes_model_name: false,
            store: None,
            instructions: String::new(),
            route_choice: None,
            can_wait: false,
            background: false,
            is_document_scan: false,
            retrieval: None,
        }
    }
}

/// A limit for the thinking of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThinkingBudget {
    pub tokens: u32,
    /// The field that the client wrote it in.
    pub field: &'static str,
}

impl ThinkingBudget {
    /// Reads a number of tokens. -1 means no limit, as in vLLM.
    pub fn parse(field: &'static str, tokens: i128) -> Result<Option<Self>, Error> {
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
pub struct AnswerItemReference {
    /// As the client wrote it, for errors.
    pub id: String,
    pub turn: TurnId,
    /// Its position in that answer.
    pub index: usize,
    /// `Call(0)` stands for any call.
    pub kind: AnswerPartKind,
    /// The index of the assistant's message that it is added to.
    pub message_index: usize,
}

/// Which passages a client wants retrieved from knowledge bases.
#[derive(Debug, Clone, PartialEq)]
pub struct RetrievalOptions {
    pub knowledge_bases: Vec<ItemId>,
    pub max_passages: usize,
    /// A condition on the attributes of documents, as JSON.
    pub filter: Option<Box<str>>,
    /// The lowest score.
    pub min_score: f32,
    /// The weight of keyword search in a hybrid score; vector search has the rest. `None`: Izar decides.
    pub keyword_weight: Option<f32>,
    /// The cross-encoder that sorts the best passages.
    pub reranker: Option<String>,
}

/// The stored conversation that a turn is added to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConversationTarget {
    New,
    Continue(ContextId),
    /// A turn that begins a tree, or follows any turn of one.
    Branch {
        parent: Option<TurnId>,
        /// Whether the turn itself is stored.
        keep: bool,
    },
    /// A turn that follows all others of the conversation which began with this one (`contexts::entries`).
    Conversation(TurnId),
}

/// A variable of a chat template.
#[derive(Debug, Clone, PartialEq)]
pub struct ChatTemplateVariable {
    /// `enable_thinking` and `reasoning_effort` work with every model that can think, whatever its
    /// template calls them.
    pub name: String,
    pub value: Value,
    /// The field that the client wrote it in, for errors.
    pub field: String,
}

/// Where a client wants to read what the model thinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ReasoningPlacement {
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

/// The values of `reasoning_effort` that OpenAI's packages know.
pub const REASONING_EFFORTS: [&str; 7] =
    ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// The most stop strings of a request. The server looks for all of them after every token. Editors send
/// some thirty.
pub const MAX_STOP_STRINGS: usize = 64;

/// The longest stop string.
const MAX_STOP_STRING_BYTES: usize = 1024;

/// Checks the number and the length of stop strings, which the client sent in `field`.
pub fn check_stop_strings(field: &str, stops: &[String]) -> Result<(), Error> {
    if stops.len() > MAX_STOP_STRINGS {
        let message = format!(
            "`{field}` has {} strings; at most {MAX_STOP_STRINGS} are allowed",
            stops.len()
        );
        return Err(Error::invalid(field, message));
    }
    let is_wrong = |stop: &String| !(1..=MAX_STOP_STRING_BYTES).contains(&stop.len());
    match stops.iter().position(is_wrong) {
        None => Ok(()),
        Some(i) => Err(Error::invalid(
            field,
            format!(
                "`{field}`: string {} has {} bytes; it must have 1 to {MAX_STOP_STRING_BYTES}",
                i + 1,
                stops[i].len()
            ),
        )),
    }
}

/// Checks that a number is in a range.
pub fn check_range(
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
