//! Converts prompts to tokens and tokens to text, without ever splitting a character. Includes chat
//! templates, stop strings, tool calls, and grammars that constrain an answer.
//!
//! Uses only `izar-common`, `izar-vision` and `izar-formats`. Of each model, a controller needs only the
//! [`TokenizerBundle`], a few megabytes of JSON; weights stay on the agents. Tokens are decoded through a
//! table of bytes that is built once, because every token of every stream passes through it.
#![forbid(unsafe_code)]

pub mod answer_parser;
mod bpe;
mod bundle;
mod decode;
mod deepseek;
pub mod echo;
mod embedding;
mod encoder_folder;
mod ggml;
pub mod grammar;
mod images;
mod infill;
mod input;
mod pair;
mod special;
mod speech;
mod spm;
mod stop;
mod template;
mod tiktoken;
mod wordpiece;

use std::fmt;
use std::sync::Arc;

use izar_common::chat::{ChatTool, Conversation, OutputGrammar, TokenId};
use izar_common::image::PreprocessedImage;
use izar_formats::gguf;

use answer_parser::{AnswerDelimiterTokens, AnswerParser, ThinkingMode, ToolCallFormat, harmony};
pub use bundle::{Defaults, TokenizerBundle};
use decode::TokenBytesTable;
pub use decode::{Detokenizer, ShownSpecialTokens};
pub use deepseek::DeepSeekPromptFormat;
pub use embedding::{EmbeddingConfig, EmbeddingPrompts, PoolingMode};
use grammar::style::{MarkerToken, ToolAndThinkingSyntax};
use images::{ImageMarkedChat, ImagePromptFormat};
pub use izar_vision::ImageProcessor;
pub use pair::RerankQuery;
use special::SpecialTokenEscaper;
pub use speech::WhisperTokens;
pub use stop::{StopMatcher, StopMatcherOutput};
use template::{ChatTemplate, history};

/// Why a model's tokenizer or template cannot be used, or a prompt cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {name}")]
    Read {
        name: String,
        source: std::io::Error,
    },
    #[error("{name} is missing")]
    Missing { name: &'static str },
    #[error("{name} is invalid: {reason}")]
    Malformed { name: String, reason: String },
    #[error("the GGUF metadata has no usable tokenizer")]
    Gguf(#[source] gguf::Error),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error(
        "{reason}: the file does not say how text is split into words. Name the rule that the model was trained with by \
         --pre-tokenizer; known are {known}"
    )]
    PreTokenizer { reason: String, known: String },
    #[error("the tokenizer is not usable: {0}")]
    Tokenizer(String),
    #[error("the model has no chat template; it takes plain completions only")]
    NoTemplate,
    /// The template is broken or does not support these messages.
    #[error("the chat template failed: {0}")]
    Template(String),
    /// The template itself rejects these messages (`raise_exception`), so the caller has to change
    /// them.
    #[error("the chat template refuses these messages: {0}")]
    Refused(String),
    #[error("the last message cannot be continued: {0}")]
    Continue(&'static str),
    #[error("the images cannot be shown to the model: {0}")]
    Image(&'static str),
    #[error("the text cannot be encoded: {0}")]
    Encode(String),
    #[error("the text has more than {max_tokens} tokens")]
    TooLong { max_tokens: usize },
}

impl From<gguf::Error> for Error {
    fn from(error: gguf::Error) -> Self {
        match error {
            gguf::Error::Invalid { name, reason } => Self::Malformed { name, reason },
            other => Self::Gguf(other),
        }
    }
}

/// A text with more bytes per allowed token than this is probably too long, so a prefix of it is encoded first to find
/// out. English has 4 to 5 bytes per token, source code fewer.
pub const LENGTH_PROBE_THRESHOLD_BYTES_PER_TOKEN: usize = 8;
/// The length of that prefix, in bytes per allowed token.
const LENGTH_PROBE_PREFIX_BYTES_PER_TOKEN: usize = 6;
/// Words at the end of that prefix, which may be tokenized differently in the whole text.
const LENGTH_PROBE_MARGIN_WORDS: u32 = 8;

/// A model's tokenizer and chat template. Immutable and shared by all requests; about 20 MB for a vocabulary of 50,000.
pub struct ModelTokenizer {
    backend: TokenizerBackend,
    token_table: TokenBytesTable,
    eos: Vec<TokenId>,
    sampling_defaults: Defaults,
    embedding_prompts: EmbeddingPrompts,
    prompt_format: PromptTemplateAndTokens,
}

/// What a client needs to write whole prompts itself.
#[derive(Debug)]
pub struct PromptTemplateAndTokens {
    pub bos: Option<String>,
    pub eos: Option<String>,
    pub chat_template: Option<String>,
}

enum TokenizerBackend {
    /// Bytes in, words out.
    Echo,
    Model(Box<LoadedTokenizer>),
}

struct LoadedTokenizer {
    tokenizer: tokenizers::Tokenizer,
    template: Option<ChatTemplate>,
    /// The template for conversations with tools, if the model has one of its own for them.
    tool_template: Option<ChatTemplate>,
    /// The template of a language model that ranks documents.
    pair_template: Option<ChatTemplate>,
    deepseek: Option<DeepSeekPromptFormat>,
    escaper: SpecialTokenEscaper,
    /// The token that starts every plain prompt, if the model expects one.
    bos: Option<TokenId>,
    /// The model may think before it answers.
    thinks: bool,
    /// How the model writes tool calls.
    call_format: ToolCallFormat,
    /// The markers of that format that are special tokens.
    markers: AnswerDelimiterTokens,
    embedding: Option<EmbeddingConfig>,
    speech: Option<WhisperTokens>,
    vision: Option<ImagePromptFormat>,
}

impl fmt::Debug for ModelTokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelTokenizer")
            .field("vocabulary", &self.vocab_size())
            .field("eos", &self.eos)
            .finish_non_exhaustive()
    }
}

impl ModelTokenizer {
    /// Builds the tokenizer, its table of bytes and the template; may take some hundred
    /// milliseconds.
    pub fn new(bundle: &TokenizerBundle) -> Result<Self, Error> {
        let embedding_prompts = bundle.prompts.clone().unwrap_or_default();
        let prompt_format = PromptTemplateAndTokens {
            bos: bundle.bos.clone(),
            eos: bundle.eos_text.clone(),
            chat_template: bundle.chat_template.clone(),
        };
        let Some(json) = &bundle.tokenizer else {
            return Ok(Self {
                backend: TokenizerBackend::Echo,
                token_table: echo::token_table(),
                eos: Vec::new(),
                sampling_defaults: bundle.defaults,
                embedding_prompts,
                prompt_format,
            });
        };
        // Parsed from a string, because deserializing a value would compile the library's large parser again.
        let mut tokenizer = json
            .to_string()
            .parse::<tokenizers::Tokenizer>()
            .map_err(|e| Error::Tokenizer(e.to_string()))?;
        // Some files still contain truncation or padding settings from training. Prompts must never
        // be truncated or padded silently.
        tokenizer
            .with_truncation(None)
            .map_err(|e| Error::Tokenizer(e.to_string()))?;
        tokenizer.with_padding(None);
        check_added_token_ids(&tokenizer, json)?;
        let token_table = TokenBytesTable::new(&tokenizer, &json["decoder"], &bundle.eos)?;
        if let Some(token) = bundle.eos.iter().find(|t| **t >= token_table.len()) {
            return Err(Error::Tokenizer(format!(
                "end token {token} is outside the vocabulary of {}",
                token_table.len()
            )));
        }
        let bos = match &bundle.bos {
            Some(text) if bundle.add_bos => Some(tokenizer.token_to_id(text).ok_or_else(|| {
                Error::Tokenizer(format!("the first token `{text}` is not in the vocabulary"))
            })?),
            _ => None,
        };
        let compile = |source: &Option<String>| {
            let bos = bundle.bos.as_deref();
            let eos = bundle.eos_text.as_deref();
            let source = source.as_deref();
            source
                .map(|source| ChatTemplate::new(source, bos, eos))
                .transpose()
        };
        let escaper = SpecialTokenEscaper::new(&tokenizer, bundle);
        let template = compile(&bundle.chat_template)?;
        let tool_template = compile(&bundle.tool_template)?;
        let call_format = detect_call_format(tool_template.as_ref().or(template.as_ref()), bundle);
        let special_marker = |marker: &'static str| {
            let token = tokenizer.token_to_id(marker)?;
            token_table.get(token).is_empty().then_some((token, marker))
        };
        let [_, thinking_close] = call_format.thinking_tags();
        // The template of MiniMax M1 does not mention its thinking.
        let thinks = matches!(
            call_format,
            ToolCallFormat::Dsml(_) | ToolCallFormat::MiniMaxM1
        ) || bundle
            .templates()
            .any(|template| template.contains(thinking_close));
        let markers = call_format
            .all_markers()
            .filter(|marker| thinks || call_format.markers().contains(marker));
        let markers = markers.filter_map(special_marker).collect();
        let vision = bundle.vision.as_ref();
        let vision =
            vision.map(|processor| ImagePromptFormat::new(processor, &tokenizer, &escaper));
        let backend = TokenizerBackend::Model(Box::new(LoadedTokenizer {
            tokenizer,
            template,
            tool_template,
            pair_template: embedding_prompts
                .pair_template
                .as_deref()
                .map(ChatTemplate::for_reranker)
                .transpose()?,
            escaper,
            bos,
            deepseek: bundle.deepseek,
            thinks,
            call_format,
            markers,
            embedding: bundle.embedding,
            speech: bundle.speech.clone(),
            vision: vision.transpose()?,
        }));
        Ok(Self {
            backend,
            token_table,
            eos: bundle.eos.clone(),
            sampling_defaults: bundle.defaults,
            embedding_prompts,
            prompt_format,
        })
    }

    /// Encodes the prompt of a plain completion, including the BOS token if the model expects one. Special tokens that
    /// are written out in the text are encoded as such, because the caller of a plain completion writes the whole
    /// prompt.
    pub fn encode(&self, text: &str) -> Result<Vec<TokenId>, Error> {
        self.encode_with_limit(text, usize::MAX)
    }
    /// Like `encode`, but returns an error if the text has more than `max_tokens`. A text that is far longer is refused
    /// without encoding all of it.
    pub fn encode_with_limit(&self, text: &str, max_tokens: usize) -> Result<Vec<TokenId>, Error> {
        match &self.backend {
            TokenizerBackend::Echo => Ok(echo::encode(text)),
            TokenizerBackend::Model(model) => {
                check_prefix_length(&model.tokenizer, probe_prefix(text, max_tokens), max_tokens)?;
                let encoding = model
                    .tokenizer
                    .encode_fast(text, true)
                    .map_err(|e| Error::Encode(e.to_string()))?;
                let mut tokens = encoding.get_ids().to_vec();
                if let Some(bos) = model.bos.filter(|bos| tokens.first() != Some(bos)) {
                    tokens.insert(0, bos);
                }
                Ok(tokens)
            }
        }
    }

    /// Encodes a fragment of an answer, without the tokens that the tokenizer adds around a prompt.
    pub fn encode_fragment(&self, text: &str) -> Result<Vec<TokenId>, Error> {
        match &self.backend {
            TokenizerBackend::Echo => Ok(echo::encode(text)),
            TokenizerBackend::Model(model) => {
                let encoding = model.tokenizer.encode_fast(text, false);
                let encoding = encoding.map_err(|e| Error::Encode(e.to_string()))?;
                Ok(encoding.get_ids().to_vec())
            }
        }
    }

    /// Like `encode_fragment`, but markers that are written out stay text, as in a message.
    pub fn encode_content(&self, text: &str) -> Result<Vec<TokenId>, Error> {
        let TokenizerBackend::Model(model) = &self.backend else {
            return Ok(echo::encode(text));
        };
        let escapes = model.escaper.escapes_for([text].into_iter())?;
        escapes
            .encode(&model.tokenizer, &escapes.escape(text))
            .map_err(|e| Error::Encode(e.to_string()))
    }

    /// Renders the chat template, ready for the assistant's answer, and encodes the result. Only the template decides
    /// about the BOS token. Markers that are written out in a message stay text: see `text/special.rs`. Images become
    /// placeholders, in their order.
    pub fn encode_chat(&self, chat: &Conversation) -> Result<Vec<TokenId>, Error> {
        self.encode_chat_with_limit(chat, usize::MAX)
    }
    /// Like `encode_chat`, with a limit as in `encode_with_limit`.
    pub fn encode_chat_with_limit(
        &self,
        chat: &Conversation,
        max_tokens: usize,
    ) -> Result<Vec<TokenId>, Error> {
        self.render_and_encode(chat, izar_common::clock::wall_ms(), max_tokens)
    }
    /// Like `encode_chat`, for templates that show the date. `now_ms` is Unix time.
    pub fn encode_chat_at(&self, chat: &Conversation, now_ms: u64) -> Result<Vec<TokenId>, Error> {
        self.render_and_encode(chat, now_ms, usize::MAX)
    }
    fn render_and_encode(
        &self,
        chat: &Conversation,
        now_ms: u64,
        max_tokens: usize,
    ) -> Result<Vec<TokenId>, Error> {
        let has_images = images::count(chat) > 0;
        if has_images && self.image_processor().is_none() {
            return Err(Error::Image("it reads only text"));
        }
        let model = match &self.backend {
            TokenizerBackend::Echo => return Ok(echo::encode_chat(&chat.messages)),
            TokenizerBackend::Model(model) => model,
        };
        let vision = model.vision.as_ref().filter(|_| has_images);
        let prompt = match model.deepseek {
            Some(deepseek) => deepseek.encode(&model.tokenizer, chat, max_tokens)?,
            None => model.apply_template(chat, vision, now_ms, max_tokens)?,
        };
        match vision {
            Some(vision) => vision.expand(&model.tokenizer, &prompt, chat),
            None => Ok(prompt),
        }
    }

    /// Turns each image of an encoded chat back into the one marker that the template wrote, for
    /// engines that expand images themselves. `None` if the prompt has other images than these.
    pub fn collapse_images(
        &self,
        prompt: &[TokenId],
        images: &[PreprocessedImage],
    ) -> Option<Vec<TokenId>> {
        let TokenizerBackend::Model(model) = &self.backend else {
            return None;
        };
        let vision = model.vision.as_ref()?;
        vision.collapse(&model.tokenizer, prompt, images)
    }

    /// A parser that divides an answer into thinking, text and tool calls. `tools` are those that the prompt names.
    /// `None` if there is nothing but text: the model does not think and has no tools.
    pub fn answer_parser(&self, prompt: &[TokenId], tools: &[ChatTool]) -> Option<AnswerParser> {
        let thinking = self.thinking_mode(prompt);
        let (format, markers) = match &self.backend {
            TokenizerBackend::Echo => (ToolCallFormat::Hermes, &AnswerDelimiterTokens::default()),
            TokenizerBackend::Model(model) => (model.call_format, &model.markers),
        };
        let new_parser = || AnswerParser::for_format(format, thinking, markers);
        match tools {
            [] => (thinking != ThinkingMode::Never).then(new_parser),
            tools => Some(new_parser().with_tools(format, tools, markers.clone())),
        }
    }

    /// The grammar of an answer to `prompt` that calls tools in the model's own format, with
    /// arguments that conform to their schemas. If the model may choose to call none, this only
    /// binds tools that are `strict`.
    ///
    /// Takes as long as [`grammar::check`] for each tool, and the result needs no other check.
    pub fn tool_call_grammar(
        &self,
        prompt: &[TokenId],
        tools: &[ChatTool],
        options: &grammar::ToolCallGrammarOptions,
    ) -> Result<grammar::ToolCallGrammar, grammar::Error> {
        if matches!(self.backend, TokenizerBackend::Echo) {
            return Err(grammar::Error::NoEosToken);
        }
        self.with_style(prompt, |style| {
            grammar::calls::build_grammar(style, tools, options)
        })
    }

    /// Lets the model think before an answer to `prompt` that follows a grammar, if it does.
    pub fn grammar_after_thinking(
        &self,
        prompt: &[TokenId],
        budget: Option<u32>,
        grammar: OutputGrammar,
    ) -> Result<OutputGrammar, grammar::Error> {
        self.with_style(prompt, |style| {
            grammar::thinking::allow_before(style, budget, grammar)
        })
    }

    /// The grammar of any answer to `prompt` that thinks for at most `budget` tokens.
    pub fn thinking_budget_grammar(&self, prompt: &[TokenId], budget: u32) -> OutputGrammar {
        self.with_style(prompt, |style| {
            grammar::thinking::limit_to_budget(style, budget)
        })
    }

    /// Whether an answer to `prompt` may begin with thinking.
    pub fn may_think(&self, prompt: &[TokenId]) -> bool {
        self.thinking_mode(prompt) != ThinkingMode::Never
    }

    /// The tokens that open the thinking, and the one that closes it, if the vocabulary has such a token.
    pub fn thinking_tokens(&self) -> Option<(Vec<TokenId>, TokenId)> {
        self.with_style(&[], |style| {
            let [open, close] = style.format.thinking_tags();
            Some((
                self.encode_fragment(open).ok()?,
                (style.find_marker)(close)?.token,
            ))
        })
    }

    fn with_style<T>(
        &self,
        prompt: &[TokenId],
        build: impl FnOnce(&ToolAndThinkingSyntax<'_>) -> T,
    ) -> T {
        let model = match &self.backend {
            TokenizerBackend::Echo => None,
            TokenizerBackend::Model(model) => Some(model),
        };
        build(&ToolAndThinkingSyntax {
            format: model.map(|model| model.call_format).unwrap_or_default(),
            thinking: self.thinking_mode(prompt),
            find_marker: &|marker| {
                let token = model?.tokenizer.token_to_id(marker)?;
                let is_special = self.token_table.get(token).is_empty();
                Some(MarkerToken { token, is_special })
            },
        })
    }

    fn thinking_mode(&self, prompt: &[TokenId]) -> ThinkingMode {
        let model = match &self.backend {
            TokenizerBackend::Model(model) if model.thinks => model,
            _ => return ThinkingMode::Never,
        };
        // The beginning of the answer: what follows the last marker of the template, or the last message.
        let is_harmony = model.call_format == ToolCallFormat::Harmony;
        let start = model
            .tokenizer
            .token_to_id(harmony::HARMONY_START_MARKER)
            .filter(|_| is_harmony);
        let is_marker = |token: &TokenId| {
            start.map_or_else(|| model.escaper.is_marker(*token), |start| start == *token)
        };
        let marker = prompt.iter().rposition(is_marker);
        let answer_start = &prompt[marker.map_or(0, |at| at + 1)..];
        let answer_start: Vec<u8> = answer_start
            .iter()
            .flat_map(|t| self.token_name(*t))
            .collect();
        let answer_start = String::from_utf8_lossy(&answer_start);
        let [open, close] = model.call_format.thinking_tags();
        if answer_start.rfind(open) > answer_start.rfind(close) {
            ThinkingMode::AlreadyOpen
        } else if model.deepseek.is_some() || (is_harmony && answer_start.trim_end() != "assistant")
        {
            // The prompt has already closed the thinking.
            ThinkingMode::Never
        } else {
            ThinkingMode::Optional
        }
    }

    /// Whether the chat template reads a variable that clients can set, such as `enable_thinking`.
    pub fn reads_variable(&self, name: &str) -> bool {
        let TokenizerBackend::Model(model) = &self.backend else {
            return false;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        templates.any(|template| template.reads_variable(name))
            || model
                .deepseek
                .is_some_and(|deepseek| deepseek.reads_variable(name))
    }

    /// Whether a chat template of the model shows tools, so that the model learned to call them.
    pub fn is_trained_for_tools(&self) -> bool {
        let TokenizerBackend::Model(model) = &self.backend else {
            return true;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        templates.any(ChatTemplate::supports_tools) || model.deepseek.is_some()
    }

    /// Whether the model writes what it thinks before it answers. A variable of its template may
    /// switch that off.
    pub fn thinks(&self) -> bool {
        matches!(&self.backend, TokenizerBackend::Model(model) if model.thinks)
    }
    /// Whether a system message after the first exchange stays in its place, before the answer begins.
    pub fn supports_late_system_message(&self) -> bool {
        let TokenizerBackend::Model(model) = &self.backend else {
            return true;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        match model.deepseek {
            Some(version) => version.supports_late_system_message(),
            None => templates.all(ChatTemplate::supports_late_system_message),
        }
    }

    /// What stands between two text parts of a message: the vendor's separator, or else a line break.
    pub fn part_separator(&self) -> &'static str {
        match &self.backend {
            TokenizerBackend::Model(model) if model.deepseek.is_some() => {
                DeepSeekPromptFormat::PART_SEPARATOR
            }
            _ => "\n",
        }
    }

    /// Whether the model's prompts describe the response format.
    pub fn prompts_include_format(&self) -> bool {
        matches!(&self.backend, TokenizerBackend::Model(model) if model.deepseek.is_some())
    }

    /// Whether the model has a chat template.
    pub fn supports_chat(&self) -> bool {
        match &self.backend {
            TokenizerBackend::Echo => true,
            TokenizerBackend::Model(model) => model.template.is_some() || model.deepseek.is_some(),
        }
    }
    /// Whether the model writes text. If not, it makes embeddings or transcripts.
    pub fn generates_text(&self) -> bool {
        match &self.backend {
            TokenizerBackend::Echo => true,
            TokenizerBackend::Model(model) => model.embedding.is_none() && model.speech.is_none(),
        }
    }

    /// The tokens that steer the model, if it transcribes speech.
    pub fn speech_tokens(&self) -> Option<&WhisperTokens> {
        match &self.backend {
            TokenizerBackend::Echo => None,
            TokenizerBackend::Model(model) => model.speech.as_ref(),
        }
    }
    /// How images must be prepared for the model, if it reads any.
    pub fn image_processor(&self) -> Option<&ImageProcessor> {
        match &self.backend {
            TokenizerBackend::Echo => None,
            TokenizerBackend::Model(model) => Some(&model.vision.as_ref()?.processor),
        }
    }
    /// The token of the vocabulary that stands for each placeholder of an image.
    pub fn image_token(&self) -> Option<TokenId> {
        match &self.backend {
            TokenizerBackend::Echo => None,
            TokenizerBackend::Model(model) => Some(model.vision.as_ref()?.image_token),
        }
    }
    /// The length of the model's embeddings, if it makes any. The echo model does both: it writes
    /// text and makes embeddings.
    pub fn embedding_dimensions(&self) -> Option<u32> {
        match &self.backend {
            TokenizerBackend::Echo => Some(echo::ECHO_EMBEDDING_DIMENSIONS),
            TokenizerBackend::Model(model) => Some(model.embedding?.dimensions),
        }
    }
    /// Whether the model reads a query together with a document, and returns a score.
    pub fn is_cross_encoder(&self) -> bool {
        matches!(&self.backend, TokenizerBackend::Model(model) if model.embedding.is_some_and(|embedding| embedding.pooling.is_score()))
    }

    /// What an embedding model expects before its texts.
    pub fn embedding_prompts(&self) -> &EmbeddingPrompts {
        &self.embedding_prompts
    }

    pub fn prompt_format(&self) -> &PromptTemplateAndTokens {
        &self.prompt_format
    }

    /// One more than the highest token that the tokenizer knows. The model itself may have more
    /// rows.
    pub fn vocab_size(&self) -> u32 {
        self.token_table.len()
    }
    /// The tokens that end an answer.
    pub fn eos(&self) -> &[TokenId] {
        &self.eos
    }
    /// Sampling defaults for requests that do not set their own.
    pub fn sampling_defaults(&self) -> &Defaults {
        &self.sampling_defaults
    }
    /// The bytes that a token adds to an answer. Special tokens and those outside the vocabulary
    /// add none.
    pub fn token_bytes(&self, token: TokenId) -> &[u8] {
        self.token_table.get(token)
    }
    /// A token's name: its bytes, or the name of a special token.
    pub fn token_name(&self, token: TokenId) -> Vec<u8> {
        let bytes = self.token_table.get(token);
        match &self.backend {
            TokenizerBackend::Model(model) if bytes.is_empty() => model
                .tokenizer
                .id_to_token(token)
                .unwrap_or_default()
                .into_bytes(),
            _ => bytes.to_vec(),
        }
    }
    /// Starts decoding an answer.
    pub fn detokenizer(self: &Arc<Self>) -> Detokenizer {
        Detokenizer::new(self.clone())
    }
}

impl LoadedTokenizer {
    /// Encodes a chat with its template. `vision` is given if the chat has images.
    fn apply_template(
        &self,
        chat: &Conversation,
        vision: Option<&ImagePromptFormat>,
        now_ms: u64,
        max_tokens: usize,
    ) -> Result<Vec<TokenId>, Error> {
        let tool_template = self.tool_template.as_ref();
        let template = tool_template
            .filter(|_| !chat.tools.is_empty())
            .or(self.template.as_ref())
            .ok_or(Error::NoTemplate)?;
        let marked = vision.map(|_| ImageMarkedChat::new(chat)).transpose()?;
        let chat = marked.as_ref().map_or(chat, |marked| &marked.chat);
        let chat = &*history::adapt(self.call_format, chat);
        let texts = template::client_texts(chat);
        let escapes = self.escaper.escapes_for(texts.iter().map(|text| &**text))?;

        let render =
            |images: &[char]| template.render(chat, &|text| escapes.escape(text), images, now_ms);
        let rendered = match vision.zip(marked.as_ref()) {
            Some((vision, marked)) => vision.render(marked, render),
            None => render(&[]),
        };
        let rendered = rendered.map_err(|error| match error {
            Error::Refused(reason) => Error::Refused(escapes.unescape(&reason)),
            error => error,
        })?;
        let probe = probe_prefix(&rendered, max_tokens).map(|text| escapes.unescape(text));
        check_prefix_length(&self.tokenizer, probe.as_deref(), max_tokens)?;
        escapes
            .encode(&self.tokenizer, &rendered)
            .map_err(|e| Error::Encode(e.to_string()))
    }
}

/// Rejects files whose added tokens have other ids than `tokenizers` assigns. It numbers them
/// without gaps, so the model would receive tokens that it did not learn.
fn check_added_token_ids(
    tokenizer: &tokenizers::Tokenizer,
    json: &serde_json::Value,
) -> Result<(), Error> {
    for token in json["added_tokens"].as_array().into_iter().flatten() {
        let content = token["content"].as_str().unwrap_or_default();
        let id = tokenizer.token_to_id(content).map(u64::from);
        if id != token["id"].as_u64() {
            return Err(Error::Tokenizer(format!(
                "the added token `{content}` does not have the id {}",
                token["id"]
            )));
        }
    }
    Ok(())
}

/// Detects a model's tool call format from the sample call that its template renders. Some templates cannot render a
/// call that ends a conversation, but their source contains the markers.
fn detect_call_format(template: Option<&ChatTemplate>, bundle: &TokenizerBundle) -> ToolCallFormat {
    let example = template
        .map(ChatTemplate::example_call)
        .filter(|text| !text.is_empty());
    let source = bundle.chat_template.as_deref().unwrap_or_default();
    bundle.deepseek.map_or_else(
        || ToolCallFormat::detect(example.unwrap_or(source)),
        ToolCallFormat::Dsml,
    )
}

/// The prefix to encode first, if the text is probably longer than `max_tokens`.
fn probe_prefix(text: &str, max_tokens: usize) -> Option<&str> {
    let is_long = text.len() / LENGTH_PROBE_THRESHOLD_BYTES_PER_TOKEN > max_tokens;
    is_long.then(|| {
        &text[..text.floor_char_boundary(LENGTH_PROBE_PREFIX_BYTES_PER_TOKEN * max_tokens + 64)]
    })
}

/// Refuses a text if its `prefix` alone has too many tokens. Tokenizers split text into words from left to right and
/// encode each word separately, so all but the last words of the prefix are the same in the whole text. If a tokenizer
/// reports no words, this decides nothing, and the whole text is encoded.
fn check_prefix_length(
    tokenizer: &tokenizers::Tokenizer,
    prefix: Option<&str>,
    max_tokens: usize,
) -> Result<(), Error> {
    let Some(prefix) = prefix else {
        return Ok(());
    };
    let encoding = tokenizer
        .encode(prefix, false)
        .map_err(|e| Error::Encode(e.to_string()))?;
    let words = encoding.get_word_ids();
    let last = words.last().copied().flatten().unwrap_or(0);
    let certain_tokens = words
        .iter()
        .take_while(|word| word.is_some_and(|word| word + LENGTH_PROBE_MARGIN_WORDS <= last));
    if certain_tokens.count() > max_tokens {
        Err(Error::TooLong { max_tokens })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
