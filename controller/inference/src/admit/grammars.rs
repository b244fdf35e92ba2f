//! Checks the form that an answer must have, and makes the grammar of one that calls tools.

use std::sync::Arc;

use izar_common::chat::{Grammar, Token, Tool, ToolChoice};
use izar_common::id::KeyId;
use izar_text::grammar::{self, Demands};
use izar_text::reply::Reader;
use serde_json::Value;

use crate::Inference;
use crate::error::Error;
use crate::input::{Options, Prompt};
use crate::models::Served;

/// An answer whose grammar is to be made.
pub struct Answer<'a> {
    pub inference: &'a Inference,
    pub served: &'a Served,
    pub key: &'a KeyId,
    pub given: &'a Arc<Prompt>,
    /// The tokens of `given`.
    pub prompt: &'a [Token],
    pub max_tokens: u32,
}

impl Answer<'_> {
    /// Combines the format, the tools and the thinking budget. `None` if nothing restricts the answer.
    pub async fn grammar(&self, options: &mut Options) -> Result<Option<Grammar>, Error> {
        let text = &self.served.text;
        let tools = tools(self.given, options);
        let budget = self.budget(options);

        // A required call replaces the format.
        if let Some(format) = options.grammar.take().filter(|_| !is_required(options)) {
            let field = options.format_field.unwrap_or(grammar_field(&format));
            let format =
                check_grammar(self.inference, self.served, format, field, self.key).await?;
            if !tools.is_empty() {
                return self.calls(options, Some(format), budget).await.map(Some);
            }
            if self.continues() {
                return Ok(Some(format));
            }
            let invalid = |error| Error::invalid(field, format!("`{field}`: {error}"));
            return text
                .after_thinking(self.prompt, budget, format)
                .map(Some)
                .map_err(invalid);
        }
        if must_follow_schemas(self.served, tools, options) {
            return self.calls(options, None, budget).await.map(Some);
        }
        match budget {
            None => Ok(None),
            Some(budget) if tools.is_empty() => Ok(Some(text.thinking_within(self.prompt, budget))),
            // Free text has no special tokens, so the grammar must spell out the calls.
            Some(_) => match self.calls(options, None, budget).await {
                Err(Error::Invalid { .. }) => {
                    omit_budget(options);
                    Ok(None)
                }
                made => made.map(Some),
            },
        }
    }

    fn continues(&self) -> bool {
        !matches!(&**self.given, Prompt::Chat(chat) if !chat.continues)
    }

    /// The thinking budget, if it can have an effect. Otherwise the answer is spared a grammar.
    fn budget(&self, options: &mut Options) -> Option<u32> {
        let text = &self.served.text;
        let tokens = options.budget?.tokens;
        // The closing marker takes a token, too.
        if tokens.saturating_add(1) >= self.max_tokens || !text.may_think(self.prompt) {
            return None;
        }
        let cannot_end =
            options.ignore_eos || !options.allowed_tokens.is_empty() || text.eos().is_empty();
        if cannot_end || self.continues() {
            omit_budget(options);
            return None;
        }
        Some(tokens)
    }

    /// Makes the grammar of an answer that may or must call tools.
    async fn calls(
        &self,
        options: &mut Options,
        format: Option<Grammar>,
        budget: Option<u32>,
    ) -> Result<Grammar, Error> {
        let demands = Demands {
            choice: options.tool_choice.clone(),
            parallel: options.parallel_calls,
            format,
            budget,
        };
        let (given, prompt, text) = (
            self.given.clone(),
            self.prompt.to_vec(),
            self.served.text.clone(),
        );
        let make = move || {
            let made = text.call_grammar(&prompt, offered(&given), &demands)?;
            grammar::check_characters(&made.grammar, &text)?;
            Ok(made)
        };
        let made = self.inference.budget.compute(self.key, None, make).await?;
        let made = made.unwrap_or_else(|| Err(grammar::Error::Refused("it failed".to_owned())));

        let field = |index: usize| {
            let path = options.tool_paths.get(&offered(self.given)[index].name);
            format!(
                "{}.{}",
                path.map_or("tools", String::as_str),
                options.schema_field
            )
        };
        let made = made.map_err(|error| match error {
            grammar::Error::Tool { index, error } => {
                let field = field(index);
                let message = format!("`{field}` cannot be enforced: {error}");
                Error::invalid(field, message)
            }
            error => Error::invalid("tools", format!("`tools`: {error}")),
        })?;
        for (index, keyword) in made.skipped {
            options.omitted.add(&field(index), keyword);
        }
        Ok(made.grammar)
    }
}

/// Separates thinking and calls from the text of an answer, as its grammar allows them.
pub fn reader(
    served: &Served,
    given: &Prompt,
    prompt: &[Token],
    options: &Options,
) -> Option<Reader> {
    let reader = served.text.reader(prompt, tools(given, options))?;
    Some(match options.grammar {
        _ if is_required(options) => reader.only_calls(),
        Some(_) => reader.calls_or_text(),
        None => reader,
    })
}

fn omit_budget(options: &mut Options) {
    if let Some(budget) = options.budget.take() {
        options.omitted.add(budget.field, "unsupported");
    }
}

/// The field that asks for a grammar, for errors.
fn grammar_field(grammar: &Grammar) -> &'static str {
    match grammar {
        Grammar::JsonObject | Grammar::JsonSchema(_) => "response_format",
        Grammar::Regex(_) => "guided_regex",
        Grammar::Choice(_) => "guided_choice",
        Grammar::Lark(_) => "guided_grammar",
    }
}

/// Checks that a grammar can be compiled and satisfied, before anything is recorded or computed.
/// `field` is the one that asks for it.
async fn check_grammar(
    inference: &Inference,
    served: &Served,
    grammar: Grammar,
    field: &str,
    key: &KeyId,
) -> Result<Grammar, Error> {
    let invalid =
        |reason: &dyn std::fmt::Display| Error::invalid(field, format!("`{field}`: {reason}"));
    if served.text.eos().is_empty() {
        return Err(invalid(&grammar::Error::NoEnd));
    }
    let text = served.text.clone();
    let check = move || {
        grammar::check(&grammar)?;
        grammar::check_characters(&grammar, &text)?;
        Ok(grammar)
    };
    match inference.budget.compute(key, None, check).await? {
        Some(checked) => checked.map_err(|error: grammar::Error| invalid(&error)),
        None => Err(invalid(&"it cannot be compiled")),
    }
}

/// The tools that the answer may call. A text with a format that has begun cannot become a call.
fn tools<'a>(given: &'a Prompt, options: &Options) -> &'a [Tool] {
    match given {
        Prompt::Chat(chat)
            if chat.continues && options.grammar.is_some() && !is_required(options) =>
        {
            &[]
        }
        _ => offered(given),
    }
}

fn offered(given: &Prompt) -> &[Tool] {
    match given {
        Prompt::Chat(chat) => &chat.tools,
        Prompt::Text(_) | Prompt::Tokens(_) => &[],
    }
}

fn is_required(options: &Options) -> bool {
    options.tool_choice != ToolChoice::Auto
}

/// Whether the arguments of at least one tool must conform to its schema. Without end tokens, no
/// grammar can be enforced; of the models that answer chats, only the echo model has none.
fn must_follow_schemas(served: &Served, tools: &[Tool], options: &Options) -> bool {
    let is_strict = |tool: &Tool| tool.definition["function"]["strict"] == Value::Bool(true);
    let has_end = !served.text.eos().is_empty();
    is_required(options) || (has_end && tools.iter().any(is_strict))
}
