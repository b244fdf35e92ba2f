//! Lists every text of a request. Pure.
//!
//! No pattern here or in `visit` has `..`. Whoever adds a field must either list its text, or put it among
//! those that no model reads and no provider gets.

mod visit;

use std::sync::Arc;

use izar_common::chat::{Conversation, Grammar, Message, Role, Token, Tool, ToolChoice};
use izar_text::Text;
use serde_json::Value;

use crate::admit::inputs::{Inputs, Prompting};
use crate::admit::message_bytes;
use crate::aside::at_length;
use crate::body_size::json_bytes;
use crate::error::Error;
use crate::input::{Options, Prompt, Variable};
pub use visit::{Form, Place};

/// The most text that the tokens of a request are decoded to. One token can stand for many bytes.
const DECODED_BYTES: usize = 4 << 20;

/// The texts of a request. The prompt comes last, because some guards read only the last text.
pub struct Texts<'a> {
    pub items: Vec<Item<'a>>,
    /// The field that held the prompt.
    field: String,
    decoded_bytes: usize,
}

/// A part of a request that has text.
pub enum Item<'a> {
    Instructions(&'a mut String),
    /// The answer's JSON schema.
    Schema(&'a mut String),
    Variable(&'a mut Value),
    Stop(&'a mut String),
    /// The name of the tool that must be called.
    Choice(&'a mut String),
    Tools(&'a mut Vec<Tool>),
    /// Its parts are joined.
    Message(Age, &'a mut Message),
    Text(&'a mut String),
    /// What a prompt of tokens says. `text` is checked, and must stay equal to `decoded`.
    Tokens {
        text: String,
        decoded: String,
    },
}

/// Which turn a text belongs to. Only a new one can stop a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Age {
    /// The user's last message and all after it, instructions, and tools.
    New,
    /// History that the client has sent again.
    Earlier,
    Stored,
}

impl<'a> Texts<'a> {
    /// `stored` has the earlier turns of a stored conversation.
    pub fn of_request(
        field: &str,
        prompt: &'a mut Prompt,
        options: &'a mut Options,
        stored: Vec<&'a mut Message>,
        tokenizer: &Arc<Text>,
    ) -> Result<Self, Error> {
        let mut texts = Self::new(field, []);
        texts.add_options(options);
        texts.items.extend(
            stored
                .into_iter()
                .map(|one| Item::Message(Age::Stored, one)),
        );
        texts.add_prompt(prompt, tokenizer)?;
        Ok(texts)
    }

    pub fn of_inputs(inputs: &'a mut Inputs, tokenizer: &Arc<Text>) -> Result<Self, Error> {
        let Inputs {
            texts: prompts,
            prompting,
            field,
            model: _,
            wanted: _,
            queries: _,
            cut: _,
            shares: _,
            dimensions: _,
        } = inputs;
        let instruction = match prompting {
            Prompting::Instruction(text) => Some(Item::Instructions(text)),
            // These choose among the model's own prompts.
            Prompting::Default | Prompting::None | Prompting::Named { field: _, name: _ } => None,
        };
        let mut texts = Self::new(&field(0), instruction);
        for prompt in prompts {
            texts.add_prompt(prompt, tokenizer)?;
        }
        Ok(texts)
    }

    /// Messages that are all new.
    pub fn of_messages(field: &str, messages: &'a mut [Message]) -> Self {
        Self::new(
            field,
            messages.iter_mut().map(|one| Item::Message(Age::New, one)),
        )
    }

    pub fn of_strings(field: &str, texts: Vec<&'a mut String>) -> Self {
        Self::new(field, texts.into_iter().map(Item::Text))
    }

    pub fn bytes(&self) -> usize {
        self.items.iter().map(Item::bytes).sum()
    }

    /// Refuses tokens whose text has changed. Encoding that again would lose the special ones.
    pub fn check_tokens(&self) -> Result<(), Error> {
        let is_changed =
            |item: &Item<'_>| matches!(item, Item::Tokens { text, decoded } if text != decoded);
        match self.items.iter().any(is_changed) {
            true => Err(self.needs_text("changes")),
            false => Ok(()),
        }
    }

    fn new(field: &str, items: impl IntoIterator<Item = Item<'a>>) -> Self {
        Self {
            items: Vec::from_iter(items),
            field: field.to_owned(),
            decoded_bytes: 0,
        }
    }

    fn add_options(&mut self, options: &'a mut Options) {
        let Options {
            instructions,
            grammar,
            variables,
            suffix,
            stops,
            tool_choice,
            routed,
            // What these name is in the messages by now.
            attached: _,
            references: _,
            retrieval: _,
            store: _,
            // Text that no model reads and no provider gets.
            user: _,
            bad_words: _,
            repeated: _,
            tool_paths: _,
            // Izar's own words.
            hints: _,
            format_field: _,
            schema_field: _,
            omitted: _,
            withheld: _,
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
            pixels: _,
            shows_special: _,
            echo: _,
            budget: _,
            seed: _,
            choices: _,
            max_tokens: _,
            min_tokens: _,
            ignore_eos: _,
            stop_tokens: _,
            include_stop: _,
            allowed_tokens: _,
            stream: _,
            include_usage: _,
            parallel_calls: _,
            reasoning: _,
            repeats_model: _,
            background: _,
            reads_document: _,
            is_schema_loose: _,
            can_wait: _,
        } = options;

        if !instructions.is_empty() {
            self.items.push(Item::Instructions(instructions));
        }
        self.add_grammar(grammar);
        for Variable {
            value,
            name: _,
            field: _,
        } in variables
        {
            self.items.push(Item::Variable(value));
        }
        if !suffix.is_empty() {
            self.items.push(Item::Text(suffix));
        }
        // No model reads them, but a route may send them to a provider.
        if routed.is_some() {
            self.items.extend(stops.iter_mut().map(Item::Stop));
        }
        match tool_choice {
            ToolChoice::Named(name) => self.items.push(Item::Choice(name)),
            ToolChoice::Auto | ToolChoice::Required => {}
        }
    }

    fn add_grammar(&mut self, grammar: &'a mut Option<Grammar>) {
        match grammar {
            Some(Grammar::JsonSchema(schema)) => self.items.push(Item::Schema(schema)),
            // These only restrict a local sampler.
            Some(Grammar::Regex(_) | Grammar::Choice(_) | Grammar::Lark(_)) => {}
            Some(Grammar::JsonObject) | None => {}
        }
    }

    fn add_prompt(&mut self, prompt: &'a mut Prompt, tokenizer: &Arc<Text>) -> Result<(), Error> {
        match prompt {
            Prompt::Chat(chat) => self.add_chat(chat),
            Prompt::Text(text) => self.items.push(Item::Text(text)),
            Prompt::Tokens(tokens) => {
                let decoded = decode(tokens, tokenizer, DECODED_BYTES - self.decoded_bytes);
                let decoded = decoded.ok_or_else(|| self.needs_text("must read"))?;
                self.decoded_bytes += decoded.len();
                let text = decoded.clone();
                self.items.push(Item::Tokens { text, decoded });
            }
        }
        Ok(())
    }

    fn add_chat(&mut self, chat: &'a mut Conversation) {
        let Conversation {
            messages,
            tools,
            variables,
            format,
            images: _,
            continues: _,
        } = chat;
        self.add_grammar(format);
        self.items
            .extend(variables.values_mut().map(Item::Variable));

        // Some clients keep a blocked question without an answer, so two in a row are two turns.
        let question = messages.iter().rposition(|one| one.role == Role::User);
        for (at, message) in messages.iter_mut().enumerate() {
            let age = match message.role {
                Role::System | Role::Developer => Age::New,
                Role::User | Role::Assistant | Role::Tool if Some(at) < question => Age::Earlier,
                Role::User | Role::Assistant | Role::Tool => Age::New,
            };
            self.items.push(Item::Message(age, message));
        }
        self.items.push(Item::Tools(tools));
    }

    fn needs_text(&self, verb: &str) -> Error {
        let field = self.field.as_str();
        let message = format!(
            "this project's word list or guard {verb} this `{field}`; send it as text, not as tokens"
        );
        Error::invalid(field, message)
    }
}

impl Item<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Instructions(text)
            | Self::Schema(text)
            | Self::Stop(text)
            | Self::Choice(text)
            | Self::Text(text) => text.len(),
            Self::Variable(value) => json_bytes(value),
            Self::Tools(tools) => tools.iter().map(|tool| json_bytes(&tool.definition)).sum(),
            Self::Message(_, message) => message_bytes(message),
            Self::Tokens { text, decoded: _ } => text.len(),
        }
    }
}

/// Returns `None` if the text would have more than `room` bytes.
fn decode(tokens: &[Token], tokenizer: &Arc<Text>, room: usize) -> Option<String> {
    let (mut decoder, mut text) = (tokenizer.decoder(), String::new());
    at_length(size_of_val(tokens), || {
        tokens.iter().try_for_each(|token| {
            decoder.push_to(*token, &mut text);
            (text.len() <= room).then_some(())
        })
    })?;
    Some(text)
}
