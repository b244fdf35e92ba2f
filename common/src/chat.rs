//! The types of a request: messages, sampling options, the job that a worker gets, and the events
//! that it returns.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::draft::DraftTokenCounts;
use crate::id::{DeploymentId, Hash, ItemId, NumericsId, TurnId};
use crate::image::{JobImages, MessageAttachment, PreprocessedImage};
use crate::tune;
use crate::wire::Extensible;
use crate::wire::peer::raw_bytes;

/// A token's id in its model's vocabulary.
pub type TokenId = u32;

/// Who speaks in a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MessageRole {
    System,
    /// OpenAI's newer word for `system`; templates see `system`.
    Developer,
    User,
    Assistant,
    Tool,
}

/// One message of a conversation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChatMessage {
    pub role: MessageRole,
    pub content: String,
    /// The byte offset in `content` of each part after the first, until the parts are joined. It is not stored.
    #[serde(skip)]
    pub part_offsets: Vec<usize>,
    /// The message's images and unread files, with their offsets in `content`. They are not serialized.
    #[serde(skip)]
    pub attachments: Vec<MessageAttachment>,
    /// What the model thought before it wrote `content`.
    #[serde(default)]
    pub reasoning: Option<String>,
    /// The tools that the assistant called after `content`.
    #[serde(default)]
    pub calls: Vec<ToolCall>,
    /// The call whose result this is. Only messages of tools have one.
    #[serde(default)]
    pub call_id: Option<String>,
}

impl ChatMessage {
    /// A message of text alone.
    pub fn new(role: MessageRole, content: impl Into<String>) -> Self {
        Self {
            role,
            content: content.into(),
            part_offsets: Vec::new(),
            attachments: Vec::new(),
            reasoning: None,
            calls: Vec::new(),
            call_id: None,
        }
    }
}

/// A tool that the assistant called.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolCall {
    pub id: String,
    pub name: String,
    /// A JSON object as text.
    pub arguments: String,
}

/// A tool that the model may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChatTool {
    pub name: String,
    /// Its definition as OpenAI's API has it (`{"type": "function", "function": …}`). Templates show
    /// it to the model, so its keys keep the client's order.
    pub definition: Value,
}

/// Whether the model must call a tool.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ToolChoice {
    /// The model decides.
    #[default]
    Auto,
    /// At least one.
    Required,
    /// Exactly this one.
    Named(String),
}

/// What a chat template turns into a prompt.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Conversation {
    pub messages: Vec<ChatMessage>,
    /// The decoded image of each attachment, over all messages in order.
    pub images: Vec<PreprocessedImage>,
    /// The tools described in the prompt; none if the model must not call any.
    pub tools: Vec<ChatTool>,
    /// Variables of the template that the client sets, such as `enable_thinking`.
    pub template_variables: serde_json::Map<String, Value>,
    /// The answer continues the last message, which is the assistant's.
    pub continues_last_message: bool,
    /// The form that the answer must have. Some prompts describe it.
    pub output_grammar: Option<OutputGrammar>,
}

impl From<Vec<ChatMessage>> for Conversation {
    fn from(messages: Vec<ChatMessage>) -> Self {
        Self {
            messages,
            ..Self::default()
        }
    }
}

/// How tokens are sampled. The same seed, choice and position give the same token on every worker.
///
/// The steps run in this order: grammar, excluded tokens (`allowed_tokens`, `bad_words`,
/// `min_tokens`), `logit_bias`, `repetition_penalty`, `frequency_penalty`, `presence_penalty`,
/// `temperature`, `top_k`, `min_p`, `top_p`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SamplingOptions {
    /// 0 (greedy) to 2.
    pub temperature: f32,
    /// Share of the probability mass that is kept, (0, 1].
    pub top_p: f32,
    /// Number of candidates that are kept; 0 keeps all.
    pub top_k: u32,
    /// Drops candidates that are less probable than this times the most probable one; 0 (drops
    /// none) to 1.
    pub min_p: f32,
    /// Divides the positive and multiplies the negative logits of every token that occurs in the
    /// prompt or the answer; above 0 to 2, where 1 has no effect.
    pub repetition_penalty: f32,
    /// Subtracted from a token's logit for each time it occurs in the answer; -2 to 2, where 0 has
    /// no effect.
    pub frequency_penalty: f32,
    /// Subtracted once from the logit of each token that occurs in the answer; -2 to 2, where 0 has
    /// no effect.
    pub presence_penalty: f32,
    /// Added to the logits of these tokens; -100 to 100. Sorted by token, each at most once.
    pub logit_bias: Vec<(TokenId, f32)>,
    /// Returns each token's log-probability and those of this many most probable tokens (0 to 20).
    /// They are the model's own distribution: before grammar, bias, penalties and temperature.
    pub logprobs: Option<u8>,
    /// Returns the prompt's tokens with their log-probabilities before the answer's. The first
    /// token has none, since nothing precedes it. Echoed tokens count as delivered, but not towards
    /// `max_tokens`. Requires `logprobs`.
    pub echo: bool,
    /// The form that the whole answer must have.
    pub grammar: Option<OutputGrammar>,
    pub seed: u64,
    /// The most tokens of an answer, including those already delivered.
    pub max_tokens: u32,
    /// Continue past the model's end-of-text tokens (for benchmarks).
    pub ignore_eos: bool,
    /// Neither tokens nor stop strings end the answer before it has this many tokens, unless the
    /// grammar allows nothing else.
    pub min_tokens: u32,
    /// More tokens that end the answer, also with `ignore_eos`.
    pub stop_tokens: Vec<TokenId>,
    /// The stop string or the token of `stop_tokens` that ends the answer is a part of it.
    pub include_stop: bool,
    /// Sequences that the answer must not contain. The last token of each is excluded wherever it
    /// would complete the sequence.
    pub bad_words: Vec<Vec<TokenId>>,
    /// The only tokens that the answer may contain, sorted; empty allows all.
    pub allowed_tokens: Vec<TokenId>,
}

/// No restrictions: 16 tokens from the model's own distribution.
impl Default for SamplingOptions {
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            repetition_penalty: 1.0,
            frequency_penalty: 0.0,
            presence_penalty: 0.0,
            logit_bias: Vec::new(),
            logprobs: None,
            echo: false,
            grammar: None,
            seed: 0,
            max_tokens: 16,
            ignore_eos: false,
            min_tokens: 0,
            stop_tokens: Vec::new(),
            include_stop: false,
            bad_words: Vec::new(),
            allowed_tokens: Vec::new(),
        }
    }
}

/// The most alternatives that are returned with a log-probability.
pub const MAX_TOP_LOGPROBS: u8 = 20;

/// The form that a whole answer must have. Compiled by `izar_text::grammar`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputGrammar {
    /// Any JSON object.
    JsonObject,
    /// JSON that conforms to a schema, which is given as JSON text.
    JsonSchema(String),
    /// Text that a regular expression matches from start to end (Rust's syntax, without
    /// look-around).
    Regex(String),
    /// Exactly one of these texts.
    Choice(Vec<String>),
    /// Text that a context-free grammar derives: from its rule `start` in llguidance's dialect of
    /// Lark, or from `root` in llama.cpp's GBNF.
    Lark(String),
}

/// How urgent a request is compared with others, from most to least urgent.
///
/// The class decides when an answer is computed, never what it says.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum PriorityClass {
    /// A payment may depend on it: it overtakes all others, which pause while it is computed. For
    /// short prompts and answers.
    Urgent,
    /// A person reads along.
    #[default]
    Interactive,
    /// Nobody is waiting: it gets the capacity that others leave.
    Batch,
}

impl PriorityClass {
    pub const ALL: [Self; 3] = [Self::Urgent, Self::Interactive, Self::Batch];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Urgent => "urgent",
            Self::Interactive => "interactive",
            Self::Batch => "batch",
        }
    }
}

impl fmt::Display for PriorityClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The word names no class.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not one of urgent, interactive, batch")]
pub struct UnknownPriorityClassError(pub String);

impl FromStr for PriorityClass {
    type Err = UnknownPriorityClassError;
    fn from_str(word: &str) -> Result<Self, UnknownPriorityClassError> {
        Self::ALL
            .into_iter()
            .find(|class| class.as_str() == word)
            .ok_or_else(|| UnknownPriorityClassError(word.to_owned()))
    }
}

/// What a worker does with the prompt of a job.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub enum JobTask {
    /// It continues the prompt, and returns [`JobEvent::Tokens`].
    #[default]
    Answer,
    /// It turns each input into a vector, and returns [`JobEvent::Embeddings`]. `delivered` and
    /// `sampling` have no effect.
    Embed(EmbeddingInputs),
    /// Like `Answer`, with an adapter that the worker was given before.
    Adapted(ItemId),
    /// It continues the prompt with what is said in at most 30 s of sound, and returns all tokens at
    /// once. The samples are mono, 16 kHz, 16 bits, little-endian.
    ///
    /// The job may ask for [`TokenLogprobs`]. Those of every token describe the whole
    /// piece: `logprob` is the transcript's mean, and `top` has the model's token for silence.
    Transcribe(#[serde(with = "raw_bytes")] Vec<u8>),
    /// It ignores the prompt, and returns [`JobEvent::Tuned`].
    Tune(tune::FineTuningWorkerRequest),
    /// Like `Answer` or `Adapted`, for a prompt with the placeholders of images.
    Illustrated(Extensible<JobImages>),
}

impl JobTask {
    /// Whether a language model continues the prompt.
    pub fn is_answer(&self) -> bool {
        matches!(self, Self::Answer | Self::Adapted(_) | Self::Illustrated(_))
    }

    /// The task that continues a prompt.
    pub fn answer(adapter: Option<ItemId>, images: Vec<PreprocessedImage>) -> Self {
        if images.is_empty() {
            adapter.map_or(Self::Answer, Self::Adapted)
        } else {
            Self::Illustrated(Extensible(JobImages { adapter, images }))
        }
    }

    pub fn adapter(&self) -> Option<ItemId> {
        match self {
            Self::Adapted(adapter) => Some(*adapter),
            Self::Illustrated(task) => task.adapter,
            _ => None,
        }
    }

    pub fn images(&self) -> &[PreprocessedImage] {
        match self {
            Self::Illustrated(task) => &task.images,
            _ => &[],
        }
    }

    pub fn images_mut(&mut self) -> &mut [PreprocessedImage] {
        match self {
            Self::Illustrated(Extensible(task)) => &mut task.images,
            _ => &mut [],
        }
    }
}

/// The inputs of an embedding job: all those of one request.
///
/// [`WorkerJob::prompt`] holds their tokens, one input after another. So everything that counts, limits
/// or forwards prompts does the same for embeddings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmbeddingInputs {
    /// The number of tokens of each input, from the first; at most [`MAX_EMBEDDING_INPUTS`], each at least 1.
    /// Their sum is the length of the prompt.
    pub lengths: Vec<u32>,
    /// How many vectors, from the first, the controller already has. A job that continues on
    /// another worker does not compute them again.
    pub delivered: u32,
}

/// The most inputs of an embedding job, the limit of OpenAI's API.
pub const MAX_EMBEDDING_INPUTS: usize = 2048;

/// The most numbers in a vector, so that each fits into an event.
pub const MAX_EMBEDDING_DIMENSIONS: usize = 8192;

/// What a worker needs to start or resume an answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerJob {
    pub turn: TurnId,
    /// Which answer of a turn this is, from 0, if the request asked for several (`n` > 1).
    pub choice: u32,
    /// Counts how often this choice was placed on a worker; events of older attempts are ignored.
    pub attempt: u32,
    pub deployment: DeploymentId,
    /// The model revision that the prompt was tokenized for.
    pub revision: Hash,
    pub task: JobTask,
    pub prompt: Vec<TokenId>,
    /// The part of the answer that the client already has: it is not sent again, and counts towards
    /// `max_tokens`.
    pub delivered: Vec<TokenId>,
    pub sampling: SamplingOptions,
    /// Separates the prefix cache by tenant: without the salt, nobody can find another tenant's
    /// blocks or learn from response times what was asked before.
    pub cache_salt: [u8; 16],
    /// The numerics that computed the delivered tokens; `None` for a new answer. A worker with
    /// other numerics also continues the answer: it stays valid, but may differ from what the first
    /// worker would have written.
    pub numerics: Option<NumericsId>,
    /// When it is computed relative to others.
    pub class: PriorityClass,
    /// The request behind a streamed answer, sealed so that another controller can resume it; at most
    /// [`MAX_SEALED_REQUEST_BYTES`]. Agents store it beside the answer and cannot open it. Empty if there is none.
    #[serde(rename = "capsule")]
    pub sealed_request: Vec<u8>,
}

impl WorkerJob {
    /// How many tokens of the prompt are returned before the answer.
    pub fn echoed_len(&self) -> usize {
        if self.sampling.echo {
            self.prompt.len().saturating_sub(1)
        } else {
            0
        }
    }
    /// The delivered tokens of the answer itself, without the echoed prompt.
    pub fn answer_tokens(&self) -> &[TokenId] {
        &self.delivered[self.echoed_len().min(self.delivered.len())..]
    }

    /// The inputs of an embedding job, each with its tokens. `None` if the job is for an answer, or
    /// if the lengths do not fit the prompt.
    pub fn inputs(&self) -> Option<Vec<&[TokenId]>> {
        let JobTask::Embed(EmbeddingInputs { lengths, .. }) = &self.task else {
            return None;
        };
        let mut rest = &self.prompt[..];
        let mut inputs = Vec::with_capacity(lengths.len());
        for length in lengths {
            let (input, after) = rest.split_at_checked(*length as usize)?;
            inputs.push(input);
            rest = after;
        }
        rest.is_empty().then_some(inputs)
    }
}

/// The longest sealed request: about 16,000 tokens of English. Agents keep those of some hundred jobs in bounded
/// memory.
pub const MAX_SEALED_REQUEST_BYTES: usize = 64 << 10;

/// Why an answer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FinishReason {
    /// The model ended it, or a stop string occurred.
    Stop,
    /// It reached `max_tokens` or the end of the context.
    Length,
}

/// Tokens that a request used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TokenUsage {
    pub prompt_tokens: u32,
    /// Prompt tokens that were not computed because the worker's cache held them.
    pub cached_tokens: u32,
    pub completion_tokens: u32,
    /// How many of the completion tokens are thinking. Only controllers know this.
    pub reasoning_tokens: u32,
    /// The sum of the [`JobEvent::Drafted`] events, for the client. It is not stored.
    #[serde(skip)]
    pub drafted: DraftTokenCounts,
    /// A hosted model has not reported all counts. This is for the client; the audit trail has a record of its own.
    #[serde(skip)]
    pub is_estimate: bool,
}

/// How probable a token was in the model's own distribution, as natural logarithms.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprobs {
    pub logprob: f32,
    /// The most probable tokens, best first. The sampled token may not be among them.
    pub top: Vec<(TokenId, f32)>,
}

/// What a worker returns for a job: any number of `Tokens` or, if it is for embeddings,
/// `Embeddings`; then one of the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum JobEvent {
    /// The next tokens. `position` is the index of the first one in the answer, counting delivered
    /// tokens.
    Tokens {
        position: u32,
        tokens: Vec<TokenId>,
        /// One for each token if the job asks for them, otherwise empty.
        logprobs: Vec<TokenLogprobs>,
    },
    Done {
        finish: FinishReason,
        usage: TokenUsage,
    },
    /// The job could not start or finish. `retryable`: it may succeed on another worker or later.
    Failed { reason: String, retryable: bool },
    /// The vectors of the next inputs. `first` is the index of the first one in the request.
    Embeddings {
        first: u32,
        /// All have the same length, the model's dimensions.
        vectors: Vec<Vec<f32>>,
    },
    /// No worker can answer, because the request contradicts itself or asks for too much.
    Refused { reason: String },
    /// The response to a tuning job. For any other job it is `FineTuningWorkerResponse::Missing`: the worker lacks the job's
    /// adapter.
    Tuned(tune::FineTuningWorkerResponse),
    /// How many more draft tokens were accepted and rejected. It precedes those tokens, and is sent only if the
    /// deployment uses speculative decoding.
    Drafted(Extensible<DraftTokenCounts>),
    /// The job's worker is gone. The agent sends this only for watched jobs; for them, `Failed` means that the worker
    /// still works.
    Lost(Box<Extensible<crate::wire::faults::WorkerLostNotice>>),
    /// The job has no output, but its worker makes progress.
    Progress(crate::wire::work::JobStage),
    /// Precedes the first token if a part of the prompt was cached. `Done` repeats the count, but a controller that
    /// ends the answer itself, as at a stop string, never gets that. Needs feature level 6.
    CacheHit(Extensible<PrefixCacheHit>),
}

/// What a job has found in its worker's prefix cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixCacheHit {
    pub cached_tokens: u32,
}

impl JobEvent {
    /// The event that announces so many cached tokens, unless there are none.
    pub fn cache_hit(cached_tokens: u32) -> Option<Self> {
        (cached_tokens > 0).then_some(Self::CacheHit(Extensible(PrefixCacheHit { cached_tokens })))
    }

    /// Whether no other event follows.
    pub fn is_last(&self) -> bool {
        matches!(
            self,
            Self::Done { .. }
                | Self::Failed { .. }
                | Self::Refused { .. }
                | Self::Tuned(_)
                | Self::Lost(_)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_have_the_same_names_everywhere_and_the_most_urgent_sorts_first() {
        for class in PriorityClass::ALL {
            assert_eq!(class.to_string().parse(), Ok(class));
            assert_eq!(serde_json::to_value(class).unwrap(), class.as_str());
        }
        assert!(
            PriorityClass::ALL.is_sorted()
                && PriorityClass::Urgent < PriorityClass::default()
                && PriorityClass::default() < PriorityClass::Batch
        );
        let unknown = "Urgent".parse::<PriorityClass>().unwrap_err().to_string();
        assert_eq!(unknown, "`Urgent` is not one of urgent, interactive, batch");
    }
}
