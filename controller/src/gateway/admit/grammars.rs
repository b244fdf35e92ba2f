//! Checks the form that an answer must have, and makes the grammar of one that calls tools.

use std::sync::Arc;

use izar_common::chat::{Grammar, Token, Tool, ToolChoice};
use izar_common::grammar;
use izar_common::id::KeyId;
use serde_json::Value;

use super::compute;
use crate::gateway::Gateway;
use crate::gateway::dialect::{Options, Prompt};
use crate::gateway::error::Error;
use crate::gateway::models::Served;

/// Lets a model that thinks do so before its answer follows a grammar.
pub fn after_thinking(
    served: &Served,
    prompt: &[Token],
    field: &str,
    grammar: Grammar,
) -> Result<Grammar, Error> {
    let grammar = served.text.after_thinking(prompt, grammar);
    grammar.map_err(|error| Error::invalid(field, format!("`{field}`: {error}")))
}

/// The field that asks for a grammar, for errors.
pub fn grammar_field(grammar: &Grammar) -> &'static str {
    match grammar {
        Grammar::JsonObject | Grammar::JsonSchema(_) => "response_format",
        Grammar::Regex(_) => "guided_regex",
        Grammar::Choice(_) => "guided_choice",
        Grammar::Lark(_) => "guided_grammar",
    }
}

/// Checks that a grammar can be compiled and satisfied, before anything is recorded or computed.
/// `field` is the one that asks for it.
pub async fn check_grammar(
    gateway: &Gateway,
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
    match compute(gateway, key, None, check).await? {
        Some(checked) => checked.map_err(|error: grammar::Error| invalid(&error)),
        None => Err(invalid(&"it cannot be compiled")),
    }
}

/// The tools that the answer may call. As in vLLM, a format of the answer applies to all of it, so
/// the model cannot call a tool, unless it must.
pub fn tools<'a>(given: &'a Prompt, options: &Options) -> &'a [Tool] {
    match given {
        Prompt::Chat(chat) if options.grammar.is_none() || is_required(options) => &chat.tools,
        _ => &[],
    }
}

pub fn is_required(options: &Options) -> bool {
    options.tool_choice != ToolChoice::Auto
}

/// Whether the arguments of at least one tool must conform to its schema. Without end tokens, no
/// grammar can be enforced; of the models that answer chats, only the echo model has none.
pub fn must_follow_schemas(served: &Served, tools: &[Tool], options: &Options) -> bool {
    let is_strict = |tool: &Tool| tool.definition["function"]["strict"] == Value::Bool(true);
    let has_end = !served.text.eos().is_empty();
    is_required(options) || (has_end && tools.iter().any(is_strict))
}

/// Makes the grammar of an answer that calls tools.
pub async fn call_grammar(
    gateway: &Gateway,
    served: &Served,
    given: &Arc<Prompt>,
    prompt: &[Token],
    options: &Options,
    key: &KeyId,
) -> Result<Grammar, Error> {
    let (given, prompt, text) = (given.clone(), prompt.to_vec(), served.text.clone());
    let (choice, parallel) = (options.tool_choice.clone(), options.parallel_calls);
    let make = move || match &*given {
        Prompt::Chat(chat) => {
            let made = text.call_grammar(&prompt, &chat.tools, &choice, parallel)?;
            grammar::check_characters(&made, &text)?;
            Ok(made)
        }
        Prompt::Text(_) | Prompt::Tokens(_) => Err(grammar::Error::NoTool),
    };
    let made = compute(gateway, key, None, make).await?;
    let made = made.unwrap_or_else(|| Err(grammar::Error::Refused("it failed".to_owned())));
    made.map_err(|error| match error {
        grammar::Error::Tool { index, error } => {
            let field = format!("tools[{index}].{}", options.schema_field);
            let message = format!("`{field}` cannot be enforced: {error}");
            Error::invalid(field, message)
        }
        error => Error::invalid("tools", format!("`tools`: {error}")),
    })
}
