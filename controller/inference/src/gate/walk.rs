//! Lists every text of a request. Pure.
//!
//! No pattern here or in `visit` has `..`. Whoever adds a field must either list its text, or put it among
//! those that no model reads and no provider gets.

mod visit;

use std::sync::Arc;

use izar_common::chat::{
    ChatMessage, ChatTool, Conversation, MessageRole, OutputGrammar, TokenId, ToolChoice,
};
use izar_text::ModelTokenizer;
use serde_json::Value;

use crate::admit::embedding_inputs::{EmbedOrRerankRequest, EmbeddingPrefix};
use crate::admit::message_bytes;
use crate::body_size::json_bytes;
use crate::error::Error;
use crate::input::{ChatTemplateVariable, GenerationOptions, Prompt};
use crate::offload::offload_if_large;
pub use visit::{MaskingTextKind, RequestTextDescriptor};

/// The most text that the tokens of a request are decoded to. One token can stand for many bytes.
const MAX_DETOKENIZED_PROMPT_BYTES: usize = 4 << 20;

/// The texts of a request. The prompt comes last, because some guards read only the last text.
pub struct RequestTextsToCheck<'a> {
    pub items: Vec<RequestTextPart<'a>>,
    /// The field that held the prompt.
    prompt_field: String,
    decoded_bytes: usize,
}

/// A part of a request that has text.
pub enum RequestTextPart<'a> {
    Instructions(&'a mut String),
    /// The answer's JSON schema.
    ResponseSchema(&'a mut String),
    TemplateVariable(&'a mut Value),
    StopString(&'a mut String),
    /// The name of the tool that must be called.
    ToolChoiceName(&'a mut String),
    Tools(&'a mut Vec<ChatTool>),
    /// A message whose parts have been joined.
    Message(RequestTextRecency, &'a mut ChatMessage),
    Text(&'a mut String),
    /// The detokenized text of a prompt of tokens. `text` is checked, and must stay equal to `decoded`.
    Tokens {
        text: String,
        decoded: String,
    },
}

/// Which turn a text belongs to. Only a new one can stop a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestTextRecency {
    /// The user's last message and all after it, instructions, and tools.
    New,
    /// History that the client has sent again.
    Earlier,
    Stored,
}

impl<'a> RequestTextsToCheck<'a> {
    /// `stored` has the earlier turns of a stored conversation.
    pub fn from_request(
        field: &str,
        prompt: &'a mut Prompt,
        options: &'a mut GenerationOptions,
        stored: Vec<&'a mut ChatMessage>,
        tokenizer: &Arc<ModelTokenizer>,
    ) -> Result<Self, Error> {
        let mut texts = Self::new(field, []);
        texts.add_options(options);
        texts.items.extend(
            stored
                .into_iter()
                .map(|message| RequestTextPart::Message(RequestTextRecency::Stored, message)),
        );
        texts.add_prompt(prompt, tokenizer)?;
        Ok(texts)
    }

    pub fn from_inputs(
        inputs: &'a mut EmbedOrRerankRequest,
        tokenizer: &Arc<ModelTokenizer>,
    ) -> Result<Self, Error> {
        let EmbedOrRerankRequest {
            texts: prompts,
            prefix,
            field_of,
            model_name: _,
            task: _,
            query_count: _,
            trusts_token_ids: _,
            truncation: _,
            pools: _,
            dimensions: _,
        } = inputs;
        let instruction = match prefix {
            EmbeddingPrefix::Instruction(text) => Some(RequestTextPart::Instructions(text)),
            // These choose among the model's own prompts.
            EmbeddingPrefix::Default
            | EmbeddingPrefix::None
            | EmbeddingPrefix::Named { field: _, name: _ } => None,
        };
        let mut texts = Self::new(&field_of(0), instruction);
        for prompt in prompts {
            texts.add_prompt(prompt, tokenizer)?;
        }
        Ok(texts)
    }

    /// Messages that are all new.
    pub fn from_messages(field: &str, messages: &'a mut [ChatMessage]) -> Self {
        Self::new(
            field,
            messages
                .iter_mut()
                .map(|message| RequestTextPart::Message(RequestTextRecency::New, message)),
        )
    }

    /// The messages of a chat, of which only the last turn is new.
    pub fn from_history(field: &str, messages: &'a mut [ChatMessage]) -> Self {
        let mut texts = Self::new(field, []);
        texts.add_messages(messages);
        texts
    }

    pub fn from_strings(field: &str, texts: Vec<&'a mut String>) -> Self {
        Self::new(field, texts.into_iter().map(RequestTextPart::Text))
    }

    pub fn bytes(&self) -> usize {
        self.items.iter().map(RequestTextPart::bytes).sum()
    }

    /// Refuses a prompt of tokens whose text has changed. Tokenizing the new text would lose the special tokens.
    pub fn check_tokens_unchanged(&self) -> Result<(), Error> {
        let is_changed = |item: &RequestTextPart<'_>| matches!(item, RequestTextPart::Tokens { text, decoded } if text != decoded);
        if self.items.iter().any(is_changed) {
            Err(self.text_required_error("changes"))
        } else {
            Ok(())
        }
    }

    fn new(field: &str, items: impl IntoIterator<Item = RequestTextPart<'a>>) -> Self {
        Self {
            items: Vec::from_iter(items),
            prompt_field: field.to_owned(),
            decoded_bytes: 0,
        }
    }

    fn add_options(&mut self, options: &'a mut GenerationOptions) {
        let GenerationOptions {
            instructions,
            grammar,
            template_variables,
            suffix,
            stop_strings,
            tool_choice,
            route_choice,
            // The content that these refer to is in the messages by now.
            attachments: _,
            references: _,
            retrieval: _,
            store: _,
            // Text that no model reads and no provider gets.
            user: _,
            bad_words: _,
            echoed_fields: _,
            tool_paths: _,
            // Written by Izar, not by the client.
            template_hints: _,
            format_field: _,
            schema_field: _,
            omissions: _,
            withheld_findings: _,
            // Numbers and switches.
            temperature: _,
            top_p: _,
            top_k: _,
            min_p: _,
            repetition_penalty: _,
            frequency_penalty: _,
            presence_penalty: _,
            logit_bias: _,
            logprobs: _,
            truncation: _,
            overflow: _,
            pixel_limits: _,
            shows_special_tokens: _,
            echo: _,
            thinking_budget: _,
            seed: _,
            choice_count: _,
            max_tokens: _,
            min_tokens: _,
            ignore_eos: _,
            stop_tokens: _,
            include_stop: _,
            allowed_tokens: _,
            stream: _,
            include_usage: _,
            parallel_tool_calls: _,
            reasoning: _,
            echoes_model_name: _,
            background: _,
            is_document_scan: _,
            is_schema_loose: _,
            can_wait: _,
        } = options;

        if !instructions.is_empty() {
            self.items.push(RequestTextPart::Instructions(instructions));
        }
        self.add_grammar(grammar);
        for ChatTemplateVariable {
            value,
            name: _,
            field: _,
        } in template_variables
        {
            self.items.push(RequestTextPart::TemplateVariable(value));
        }
        if !suffix.is_empty() {
            self.items.push(RequestTextPart::Text(suffix));
        }
        // No model reads stop strings, but a route may send them to a provider.
        if route_choice.is_some() {
            self.items
                .extend(stop_strings.iter_mut().map(RequestTextPart::StopString));
        }
        match tool_choice {
            ToolChoice::Named(name) => self.items.push(RequestTextPart::ToolChoiceName(name)),
            ToolChoice::Auto | ToolChoice::Required => {}
        }
    }

    fn add_grammar(&mut self, grammar: &'a mut Option<OutputGrammar>) {
        match grammar {
            Some(OutputGrammar::JsonSchema(schema)) => {
                self.items.push(RequestTextPart::ResponseSchema(schema))
            }
            // These only restrict a local sampler.
            Some(OutputGrammar::Regex(_) | OutputGrammar::Choice(_) | OutputGrammar::Lark(_)) => {}
            Some(OutputGrammar::JsonObject) | None => {}
        }
    }

    fn add_prompt(
        &mut self,
        prompt: &'a mut Prompt,
        tokenizer: &Arc<ModelTokenizer>,
    ) -> Result<(), Error> {
        match prompt {
            Prompt::Chat(chat) => self.add_chat(chat),
            Prompt::Text(text) => self.items.push(RequestTextPart::Text(text)),
            Prompt::Tokens(tokens) => {
                let decoded = detokenize(
                    tokens,
                    tokenizer,
                    MAX_DETOKENIZED_PROMPT_BYTES - self.decoded_bytes,
                );
                let decoded = decoded.ok_or_else(|| self.text_required_error("must read"))?;
                self.decoded_bytes += decoded.len();
                let text = decoded.clone();
                self.items.push(RequestTextPart::Tokens { text, decoded });
            }
        }
        Ok(())
    }

    fn add_chat(&mut self, chat: &'a mut Conversation) {
        let Conversation {
            messages,
            tools,
            template_variables,
            output_grammar,
            images: _,
            continues_last_message: _,
        } = chat;
        self.add_grammar(output_grammar);
        self.items.extend(
            template_variables
                .values_mut()
                .map(RequestTextPart::TemplateVariable),
        );
        self.add_messages(messages);
        self.items.push(RequestTextPart::Tools(tools));
    }

    fn add_messages(&mut self, messages: &'a mut [ChatMessage]) {
        // Some clients keep a blocked question without an answer, so two user messages in a row are two turns.
        // If the first is the question's attachment instead, it keeps all paragraphs that the list does not stop.
        let last_user_index = messages
            .iter()
            .rposition(|message| message.role == MessageRole::User);
        for (at, message) in messages.iter_mut().enumerate() {
            let age = match message.role {
                MessageRole::System | MessageRole::Developer => RequestTextRecency::New,
                MessageRole::User | MessageRole::Assistant | MessageRole::Tool
                    if Some(at) < last_user_index =>
                {
                    RequestTextRecency::Earlier
                }
                MessageRole::User | MessageRole::Assistant | MessageRole::Tool => {
                    RequestTextRecency::New
                }
            };
            self.items.push(RequestTextPart::Message(age, message));
        }
    }

    fn text_required_error(&self, verb: &str) -> Error {
        let field = self.prompt_field.as_str();
        let message = format!(
            "this project's word list or guard {verb} this `{field}`; send it as text, not as tokens"
        );
        Error::invalid(field, message)
    }
}

impl RequestTextPart<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Instructions(text)
            | Self::ResponseSchema(text)
            | Self::StopString(text)
            | Self::ToolChoiceName(text)
            | Self::Text(text) => text.len(),
            Self::TemplateVariable(value) => json_bytes(value),
            Self::Tools(tools) => tools.iter().map(|tool| json_bytes(&tool.definition)).sum(),
            Self::Message(_, message) => message_bytes(message),
            Self::Tokens { text, decoded: _ } => text.len(),
        }
    }
}

/// Returns `None` if the text would have more than `max_bytes`.
fn detokenize(
    tokens: &[TokenId],
    tokenizer: &Arc<ModelTokenizer>,
    max_bytes: usize,
) -> Option<String> {
    let mut detokenizer = tokenizer.detokenizer();
    let mut text = String::new();
    offload_if_large(size_of_val(tokens), || {
        tokens.iter().try_for_each(|token| {
            detokenizer.push_to(*token, &mut text);
            (text.len() <= max_bytes).then_some(())
        })
    })?;
    Some(text)
}
