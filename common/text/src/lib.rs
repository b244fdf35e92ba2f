//! Converts prompts to tokens and tokens to text, without ever splitting a character. Includes chat
//! templates, stop strings, tool calls, and grammars that constrain an answer.
//!
//! Uses only `izar-common`, `izar-vision` and `izar-formats`. Of each model, a controller needs only the
//! [`Bundle`], a few megabytes of JSON; weights stay on the agents. Tokens are decoded through a
//! table of bytes that is built once, because every token of every stream passes through it.
#![forbid(unsafe_code)]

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
pub mod reply;
mod special;
mod speech;
mod spm;
mod stop;
mod template;
mod tiktoken;
mod wordpiece;

use std::fmt;
use std::sync::Arc;

use izar_common::chat::{Conversation, Grammar, Token, Tool};
use izar_common::image::Image;
use izar_formats::gguf;

pub use bundle::{Bundle, Defaults};
use decode::Table;
pub use decode::{Detokenizer, Special};
pub use deepseek::DeepSeek;
pub use embedding::{Embedding, Pooling, Prompts};
use grammar::style::{Marker, Style};
use images::{Marked, Vision};
pub use izar_vision::Processor;
pub use pair::{Pair, Query};
use reply::{Format, Markers, Reader, Thinking, harmony};
use special::Guard;
pub use speech::Speech;
pub use stop::{Released, StopMatcher};
use template::{Template, history};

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
    #[error("the text has more than {least} tokens")]
    TooLong { least: usize },
}

impl From<gguf::Error> for Error {
    fn from(error: gguf::Error) -> Self {
        match error {
            gguf::Error::Invalid { name, reason } => Self::Malformed { name, reason },
            other => Self::Gguf(other),
        }
    }
}

/// A text with more bytes per allowed token than this is probably too long, so its beginning is
/// encoded first to find out. English has 4 to 5 bytes per token, source code fewer.
pub const BYTES_PER_TOKEN: usize = 8;
/// The length of that beginning, in bytes per allowed token.
const BEGINNING: usize = 6;
/// Words at the end of a beginning that may continue differently in the whole text.
const OPEN_WORDS: u32 = 8;

/// A model's tokenizer and template. Immutable and shared by all requests; about 20 MB for a
/// vocabulary of 50,000.
pub struct Text {
    language: Language,
    table: Table,
    eos: Vec<Token>,
    defaults: Defaults,
    prompts: Prompts,
    description: Description,
}

/// What a client needs to write whole prompts itself.
#[derive(Debug)]
pub struct Description {
    pub bos: Option<String>,
    pub eos: Option<String>,
    pub chat_template: Option<String>,
}

enum Language {
    /// Bytes in, words out.
    Echo,
    Model(Box<Model>),
}

struct Model {
    tokenizer: tokenizers::Tokenizer,
    template: Option<Template>,
    /// The template for conversations with tools, if the model has one of its own for them.
    tool_template: Option<Template>,
    /// The template of a language model that ranks documents.
    pair_template: Option<Template>,
    deepseek: Option<DeepSeek>,
    guard: Guard,
    /// The token that starts every plain prompt, if the model expects one.
    bos: Option<Token>,
    /// It may write what it thinks before it answers.
    thinks: bool,
    /// How it writes the calls of tools.
    calls: Format,
    /// The markers of that format that are special tokens.
    markers: Markers,
    embedding: Option<Embedding>,
    speech: Option<Speech>,
    vision: Option<Vision>,
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Text")
            .field("vocabulary", &self.vocabulary())
            .field("eos", &self.eos)
            .finish_non_exhaustive()
    }
}

impl Text {
    /// Builds the tokenizer, its table of bytes and the template; may take some hundred
    /// milliseconds.
    pub fn new(bundle: &Bundle) -> Result<Self, Error> {
        let prompts = bundle.prompts.clone().unwrap_or_default();
        let description = Description {
            bos: bundle.bos.clone(),
            eos: bundle.eos_text.clone(),
            chat_template: bundle.chat_template.clone(),
        };
        let Some(json) = &bundle.tokenizer else {
            return Ok(Self {
                language: Language::Echo,
                table: echo::table(),
                eos: Vec::new(),
                defaults: bundle.defaults,
                prompts,
                description,
            });
        };
        // By way of text, because deserializing a value would compile the library's large parser again.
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
        check_added(&tokenizer, json)?;
        let table = Table::new(&tokenizer, &json["decoder"], &bundle.eos)?;
        if let Some(token) = bundle.eos.iter().find(|t| **t >= table.len()) {
            return Err(Error::Tokenizer(format!(
                "end token {token} is outside the vocabulary of {}",
                table.len()
            )));
        }
        let bos = match &bundle.bos {
            Some(text) if bundle.add_bos => Some(tokenizer.token_to_id(text).ok_or_else(|| {
                Error::Tokenizer(format!("the first token `{text}` is not in the vocabulary"))
            })?),
            _ => None,
        };
        let template = |source: &Option<String>| {
            let (bos, eos) = (bundle.bos.as_deref(), bundle.eos_text.as_deref());
            let source = source.as_deref();
            source
                .map(|source| Template::new(source, bos, eos))
                .transpose()
        };
        let guard = Guard::new(&tokenizer, bundle);
        let (template, tool_template) = (
            template(&bundle.chat_template)?,
            template(&bundle.tool_template)?,
        );
        let calls = format_of_calls(tool_template.as_ref().or(template.as_ref()), bundle);
        let special = |marker: &'static str| {
            let token = tokenizer.token_to_id(marker)?;
            table.get(token).is_empty().then_some((token, marker))
        };
        let [_, close] = calls.thinking_tags();
        // The template of MiniMax M1 does not mention its thinking.
        let thinks = matches!(calls, Format::Dsml(_) | Format::MiniMaxM1)
            || bundle.templates().any(|template| template.contains(close));
        let markers = calls
            .all_markers()
            .filter(|marker| thinks || calls.markers().contains(marker));
        let markers = markers.filter_map(special).collect();
        let vision = bundle.vision.as_ref();
        let vision = vision.map(|processor| Vision::new(processor, &tokenizer, &guard));
        let language = Language::Model(Box::new(Model {
            tokenizer,
            template,
            tool_template,
            pair_template: prompts
                .pair_template
                .as_deref()
                .map(Template::for_pairs)
                .transpose()?,
            guard,
            bos,
            deepseek: bundle.deepseek,
            thinks,
            calls,
            markers,
            embedding: bundle.embedding,
            speech: bundle.speech.clone(),
            vision: vision.transpose()?,
        }));
        Ok(Self {
            language,
            table,
            eos: bundle.eos.clone(),
            defaults: bundle.defaults,
            prompts,
            description,
        })
    }

    /// Encodes the prompt of a plain completion, including the first token that the model expects.
    /// Special tokens that are written out in the text are encoded as such, because the caller of a
    /// plain completion writes the whole prompt.
    pub fn encode(&self, text: &str) -> Result<Vec<Token>, Error> {
        self.encode_within(text, usize::MAX)
    }
    /// Like `encode`, but returns an error if the text has more than `most` tokens. A text that is
    /// far longer is refused without encoding all of it.
    pub fn encode_within(&self, text: &str, most: usize) -> Result<Vec<Token>, Error> {
        match &self.language {
            Language::Echo => Ok(echo::encode(text)),
            Language::Model(model) => {
                refuse_long(&model.tokenizer, beginning(text, most), most)?;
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

    /// Encodes a part of an answer: without the tokens that begin a prompt.
    pub fn encode_part(&self, text: &str) -> Result<Vec<Token>, Error> {
        match &self.language {
            Language::Echo => Ok(echo::encode(text)),
            Language::Model(model) => {
                let encoding = model.tokenizer.encode_fast(text, false);
                let encoding = encoding.map_err(|e| Error::Encode(e.to_string()))?;
                Ok(encoding.get_ids().to_vec())
            }
        }
    }

    /// Like `encode_part`, but markers that are written out stay text, as in a message.
    pub fn encode_content(&self, text: &str) -> Result<Vec<Token>, Error> {
        let Language::Model(model) = &self.language else {
            return Ok(echo::encode(text));
        };
        let disguise = model.guard.disguise([text].into_iter())?;
        disguise
            .encode(&model.tokenizer, &disguise.hide(text))
            .map_err(|e| Error::Encode(e.to_string()))
    }

    /// Renders the chat template, ready for the assistant's answer, and encodes the result. Only
    /// the template decides about the first token. Markers that are written out in a message stay
    /// text: see `text/special.rs`. Images become placeholders, in their order.
    pub fn encode_chat(&self, chat: &Conversation) -> Result<Vec<Token>, Error> {
        self.encode_chat_within(chat, usize::MAX)
    }
    /// Like `encode_chat`, with a limit as in `encode_within`.
    pub fn encode_chat_within(
        &self,
        chat: &Conversation,
        most: usize,
    ) -> Result<Vec<Token>, Error> {
        self.render(chat, izar_common::clock::wall_ms(), most)
    }
    /// Like `encode_chat`, for templates that show the date. `now_ms` is Unix time.
    pub fn encode_chat_at(&self, chat: &Conversation, now_ms: u64) -> Result<Vec<Token>, Error> {
        self.render(chat, now_ms, usize::MAX)
    }
    fn render(&self, chat: &Conversation, now_ms: u64, most: usize) -> Result<Vec<Token>, Error> {
        let has_images = images::count(chat) > 0;
        if has_images && self.vision().is_none() {
            return Err(Error::Image("it reads only text"));
        }
        let model = match &self.language {
            Language::Echo => return Ok(echo::encode_chat(&chat.messages)),
            Language::Model(model) => model,
        };
        let vision = model.vision.as_ref().filter(|_| has_images);
        let prompt = match model.deepseek {
            Some(deepseek) => deepseek.encode(&model.tokenizer, chat, most)?,
            None => model.apply_template(chat, vision, now_ms, most)?,
        };
        match vision {
            Some(vision) => vision.expand(&model.tokenizer, &prompt, chat),
            None => Ok(prompt),
        }
    }

    /// Turns each image of an encoded chat back into the one marker that the template wrote, for
    /// engines that expand images themselves. `None` if the prompt has other images than these.
    pub fn collapse_images(&self, prompt: &[Token], images: &[Image]) -> Option<Vec<Token>> {
        let Language::Model(model) = &self.language else {
            return None;
        };
        let vision = model.vision.as_ref()?;
        vision.collapse(&model.tokenizer, prompt, images)
    }

    /// Divides an answer into its parts. `tools` are those that the prompt names. `None` if there is
    /// nothing but text: the model does not think and has no tools.
    pub fn reader(&self, prompt: &[Token], tools: &[Tool]) -> Option<Reader> {
        let thinking = self.thinking(prompt);
        let (format, markers) = match &self.language {
            Language::Echo => (Format::Hermes, &Markers::default()),
            Language::Model(model) => (model.calls, &model.markers),
        };
        let reader = || Reader::of(format, thinking, markers);
        match tools {
            [] => (thinking != Thinking::Never).then(reader),
            tools => Some(reader().with_tools(format, tools, markers.clone())),
        }
    }

    /// The grammar of an answer to `prompt` that calls tools in the model's own format, with
    /// arguments that conform to their schemas. If the model may choose to call none, this only
    /// binds tools that are `strict`.
    ///
    /// Takes as long as [`grammar::check`] for each tool, and the result needs no other check.
    pub fn call_grammar(
        &self,
        prompt: &[Token],
        tools: &[Tool],
        demands: &grammar::Demands,
    ) -> Result<grammar::Enforced, grammar::Error> {
        if matches!(self.language, Language::Echo) {
            return Err(grammar::Error::NoEnd);
        }
        self.with_style(prompt, |style| {
            grammar::calls::enforce(style, tools, demands)
        })
    }

    /// Lets the model think before an answer to `prompt` that follows a grammar, if it does.
    pub fn after_thinking(
        &self,
        prompt: &[Token],
        budget: Option<u32>,
        grammar: Grammar,
    ) -> Result<Grammar, grammar::Error> {
        self.with_style(prompt, |style| {
            grammar::thinking::first(style, budget, grammar)
        })
    }

    /// The grammar of any answer to `prompt` that thinks for at most `budget` tokens.
    pub fn thinking_within(&self, prompt: &[Token], budget: u32) -> Grammar {
        self.with_style(prompt, |style| grammar::thinking::within(style, budget))
    }

    /// Whether an answer to `prompt` may begin with thinking.
    pub fn may_think(&self, prompt: &[Token]) -> bool {
        self.thinking(prompt) != Thinking::Never
    }

    /// The tokens that open the thinking, and the one that closes it, if the vocabulary has such a token.
    pub fn thinking_tokens(&self) -> Option<(Vec<Token>, Token)> {
        self.with_style(&[], |style| {
            let [open, close] = style.format.thinking_tags();
            Some((self.encode_part(open).ok()?, (style.token)(close)?.token))
        })
    }

    fn with_style<T>(&self, prompt: &[Token], make: impl FnOnce(&Style<'_>) -> T) -> T {
        let model = match &self.language {
            Language::Echo => None,
            Language::Model(model) => Some(model),
        };
        make(&Style {
            format: model.map(|model| model.calls).unwrap_or_default(),
            thinking: self.thinking(prompt),
            token: &|marker| {
                let token = model?.tokenizer.token_to_id(marker)?;
                let special = self.table.get(token).is_empty();
                Some(Marker { token, special })
            },
        })
    }

    fn thinking(&self, prompt: &[Token]) -> Thinking {
        let model = match &self.language {
            Language::Model(model) if model.thinks => model,
            _ => return Thinking::Never,
        };
        // The beginning of the answer: what follows the last marker of the template, or the last message.
        let has_messages = model.calls == Format::Harmony;
        let start = model
            .tokenizer
            .token_to_id(harmony::START)
            .filter(|_| has_messages);
        let is_marker = |token: &Token| {
            start.map_or_else(|| model.guard.is_marker(*token), |start| start == *token)
        };
        let marker = prompt.iter().rposition(is_marker);
        let begun = &prompt[marker.map_or(0, |at| at + 1)..];
        let begun: Vec<u8> = begun.iter().flat_map(|t| self.token_name(*t)).collect();
        let begun = String::from_utf8_lossy(&begun);
        let [open, close] = model.calls.thinking_tags();
        match begun.rfind(open) > begun.rfind(close) {
            true => Thinking::Begun,
            // Its prompt has already closed the thinking.
            false if model.deepseek.is_some() => Thinking::Never,
            false if has_messages && begun.trim_end() != "assistant" => Thinking::Never,
            false => Thinking::Perhaps,
        }
    }

    /// Whether the chat template reads a variable that clients can set, such as `enable_thinking`.
    pub fn knows_variable(&self, name: &str) -> bool {
        let Language::Model(model) = &self.language else {
            return false;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        templates.any(|template| template.knows_variable(name))
            || model
                .deepseek
                .is_some_and(|deepseek| deepseek.knows_variable(name))
    }

    /// Whether a chat template of the model shows tools, so that the model learned to call them.
    pub fn learned_tools(&self) -> bool {
        let Language::Model(model) = &self.language else {
            return true;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        templates.any(Template::shows_tools) || model.deepseek.is_some()
    }

    /// Whether the model writes what it thinks before it answers. A variable of its template may
    /// switch that off.
    pub fn thinks(&self) -> bool {
        matches!(&self.language, Language::Model(model) if model.thinks)
    }
    /// Whether a system message after the first turn stays in its place, before the answer begins.
    pub fn places_late_system(&self) -> bool {
        let Language::Model(model) = &self.language else {
            return true;
        };
        let mut templates = model.template.iter().chain(&model.tool_template);
        match model.deepseek {
            Some(version) => version.places_late_system(),
            None => templates.all(Template::places_late_system),
        }
    }

    /// What stands between two text parts of a message: the vendor's separator, or else a line break.
    pub fn part_separator(&self) -> &'static str {
        match &self.language {
            Language::Model(model) if model.deepseek.is_some() => DeepSeek::SEPARATOR,
            _ => "\n",
        }
    }

    /// Whether its prompts describe the format of the answer.
    pub fn shows_format(&self) -> bool {
        matches!(&self.language, Language::Model(model) if model.deepseek.is_some())
    }

    /// Whether the model has a chat template.
    pub fn has_chat(&self) -> bool {
        match &self.language {
            Language::Echo => true,
            Language::Model(model) => model.template.is_some() || model.deepseek.is_some(),
        }
    }
    /// Whether the model writes text. If not, it makes embeddings or transcripts.
    pub fn has_answers(&self) -> bool {
        match &self.language {
            Language::Echo => true,
            Language::Model(model) => model.embedding.is_none() && model.speech.is_none(),
        }
    }

    /// The tokens that steer the model, if it transcribes speech.
    pub fn speech(&self) -> Option<&Speech> {
        match &self.language {
            Language::Echo => None,
            Language::Model(model) => model.speech.as_ref(),
        }
    }
    /// How the model wants its images, if it reads any.
    pub fn vision(&self) -> Option<&Processor> {
        match &self.language {
            Language::Echo => None,
            Language::Model(model) => Some(&model.vision.as_ref()?.processor),
        }
    }
    /// The token of the vocabulary that stands for each placeholder of an image.
    pub fn image_token(&self) -> Option<Token> {
        match &self.language {
            Language::Echo => None,
            Language::Model(model) => Some(model.vision.as_ref()?.marker),
        }
    }
    /// The length of the model's embeddings, if it makes any. The echo model does both: it writes
    /// text and makes embeddings.
    pub fn dimensions(&self) -> Option<u32> {
        match &self.language {
            Language::Echo => Some(echo::DIMENSIONS),
            Language::Model(model) => Some(model.embedding?.dimensions),
        }
    }
    /// Whether the model reads a query together with a document, and returns a score.
    pub fn is_cross_encoder(&self) -> bool {
        matches!(&self.language, Language::Model(model) if model.embedding.is_some_and(|made| made.pooling.is_score()))
    }

    /// What an embedding model expects before its texts.
    pub fn prompts(&self) -> &Prompts {
        &self.prompts
    }

    pub fn description(&self) -> &Description {
        &self.description
    }

    /// One more than the highest token that the tokenizer knows. The model itself may have more
    /// rows.
    pub fn vocabulary(&self) -> u32 {
        self.table.len()
    }
    /// The tokens that end an answer.
    pub fn eos(&self) -> &[Token] {
        &self.eos
    }
    /// Sampling defaults for requests that do not set their own.
    pub fn defaults(&self) -> &Defaults {
        &self.defaults
    }
    /// The bytes that a token adds to an answer. Special tokens and those outside the vocabulary
    /// add none.
    pub fn token_bytes(&self, token: Token) -> &[u8] {
        self.table.get(token)
    }
    /// A token's name: its bytes, or the name of a special token.
    pub fn token_name(&self, token: Token) -> Vec<u8> {
        let bytes = self.table.get(token);
        match &self.language {
            Language::Model(model) if bytes.is_empty() => model
                .tokenizer
                .id_to_token(token)
                .unwrap_or_default()
                .into_bytes(),
            _ => bytes.to_vec(),
        }
    }
    /// Starts decoding an answer.
    pub fn decoder(self: &Arc<Self>) -> Detokenizer {
        Detokenizer::new(self.clone())
    }
}

impl Model {
    /// Encodes a chat with its template. `vision` is given if the chat has images.
    fn apply_template(
        &self,
        chat: &Conversation,
        vision: Option<&Vision>,
        now_ms: u64,
        most: usize,
    ) -> Result<Vec<Token>, Error> {
        let for_tools = self.tool_template.as_ref();
        let template = for_tools
            .filter(|_| !chat.tools.is_empty())
            .or(self.template.as_ref())
            .ok_or(Error::NoTemplate)?;
        let marked = vision.map(|_| Marked::new(chat)).transpose()?;
        let chat = marked.as_ref().map_or(chat, |marked| &marked.chat);
        let chat = &*history::adapt(self.calls, chat);
        let texts = template::texts(chat);
        let disguise = self.guard.disguise(texts.iter().map(|text| &**text))?;

        let render =
            |images: &[char]| template.render(chat, &|text| disguise.hide(text), images, now_ms);
        let rendered = match vision.zip(marked.as_ref()) {
            Some((vision, marked)) => vision.render(marked, render),
            None => render(&[]),
        };
        let rendered = rendered.map_err(|error| match error {
            Error::Refused(why) => Error::Refused(disguise.reveal_all(&why)),
            error => error,
        })?;
        let beginning = beginning(&rendered, most).map(|text| disguise.reveal_all(text));
        refuse_long(&self.tokenizer, beginning.as_deref(), most)?;
        disguise
            .encode(&self.tokenizer, &rendered)
            .map_err(|e| Error::Encode(e.to_string()))
    }
}

/// Rejects files whose added tokens have other ids than `tokenizers` assigns. It numbers them
/// without gaps, so the model would receive tokens that it did not learn.
fn check_added(tokenizer: &tokenizers::Tokenizer, json: &serde_json::Value) -> Result<(), Error> {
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

/// Finds out how a model writes calls from what its template makes of one. Some templates cannot
/// write one that ends a conversation, but contain the markers.
fn format_of_calls(template: Option<&Template>, bundle: &Bundle) -> Format {
    let written = template
        .map(Template::example)
        .filter(|text| !text.is_empty());
    let source = bundle.chat_template.as_deref().unwrap_or_default();
    bundle
        .deepseek
        .map_or_else(|| Format::of(written.unwrap_or(source)), Format::Dsml)
}

/// The part to encode first, if the text is probably longer than `most` tokens.
fn beginning(text: &str, most: usize) -> Option<&str> {
    let long = text.len() / BYTES_PER_TOKEN > most;
    long.then(|| &text[..text.floor_char_boundary(BEGINNING * most + 64)])
}

/// Refuses a text if its beginning alone has too many tokens. Tokenizers split text into words from
/// left to right and encode each word separately, so all but the last words of the beginning are
/// the same in the whole text. If a tokenizer reports no words, this decides nothing, and the whole
/// text is encoded.
fn refuse_long(
    tokenizer: &tokenizers::Tokenizer,
    beginning: Option<&str>,
    most: usize,
) -> Result<(), Error> {
    let Some(beginning) = beginning else {
        return Ok(());
    };
    let encoding = tokenizer
        .encode(beginning, false)
        .map_err(|e| Error::Encode(e.to_string()))?;
    let words = encoding.get_word_ids();
    let last = words.last().copied().flatten().unwrap_or(0);
    let sure = words
        .iter()
        .take_while(|word| word.is_some_and(|word| word + OPEN_WORDS <= last));
    match sure.count() > most {
        true => Err(Error::TooLong { least: most }),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
