//! Prepares a request whose prompt has substitutes for hidden values: placeholders, or the labels of masked numbers.
//!
//! Its schemas and tools are widened to allow them, for local and hosted models alike. `typed_values` undoes that in
//! the answer. A request without substitutes is not touched.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::chat::{ChatMessage, Conversation, MessageRole, OutputGrammar};
use izar_hosted::schema::{MAX_WIDENED_FIELDS, Substitutes};
use izar_state::filter::{PseudonymTable, TextSyntax, label_pattern};
use serde_json::Value;

use super::PromptAwaitingAdmission;
use super::tokenize::prompt_bytes;
use crate::error::Error;
use crate::gate::{ContentGateResult, ModelLocation};
use crate::input::Prompt;
use crate::offload::offload_if_large;
use crate::typed_values::AnswerSchemas;

/// It has no example, which a small model would copy.
const PLACEHOLDER_INSTRUCTION: &str = "Words that begin with ID, CARD, MOBILE, EMAIL or TERM and a number are \
    placeholders for real values, and the same number means the same value. Wherever you need such a value, copy its \
    whole placeholder exactly, also in place of a number or a required format.";

/// Widens the request's schemas. Returns the client's own, if the answer must be retyped.
pub fn widen_schemas(
    request: &mut PromptAwaitingAdmission,
    gate_result: &ContentGateResult,
    location: ModelLocation,
) -> Result<Option<Arc<AnswerSchemas>>, Error> {
    let placeholders = gate_result
        .pseudonyms
        .as_deref()
        .map(PseudonymTable::pattern);
    let labels = gate_result.has_labels().then(label_pattern);
    if placeholders.is_none() && labels.is_none() {
        return Ok(None);
    }
    let pseudonyms = gate_result.pseudonyms.clone().unwrap_or_default();
    let substitutes = Substitutes {
        pattern: Vec::from_iter(placeholders.into_iter().chain(labels)).join("|"),
        has_small_number: pseudonyms.has_numeric_term(),
        has_term_with_digit: pseudonyms.has_term_with_digit(),
        // Log-probabilities belong to the tokens as they were generated.
        allows_quoted_numbers: request.options.logprobs.is_none(),
        relies_on_grammar: location == ModelLocation::Local,
    };
    let mut schemas = AnswerSchemas {
        text: None,
        tools: HashMap::new(),
        pseudonyms,
    };

    let PromptAwaitingAdmission {
        prompt, options, ..
    } = request;
    let schema_bytes = match &options.grammar {
        Some(OutputGrammar::JsonSchema(text)) => text.len(),
        _ => 0,
    };
    let format_field = options.format_field.unwrap_or("response_format");
    let grammar = &mut options.grammar;
    let count = offload_if_large(schema_bytes + prompt_bytes(prompt), || {
        let mut count = widen_format(grammar, &substitutes, &mut schemas);
        if let Prompt::Chat(chat) = prompt {
            count += widen_tools(chat, &substitutes, &mut schemas);
        }
        count
    });
    if count > MAX_WIDENED_FIELDS {
        let field = if schemas.tools.is_empty() {
            format_field
        } else {
            "tools"
        };
        let detail = format!(
            "a word list, or a provider without `--real-numbers`, needs values in the prompt hidden, so schemas are limited to {MAX_WIDENED_FIELDS} numbers and strings with a format; send fewer"
        );
        return Err(Error::unsupported(field, &detail));
    }
    Ok((count > 0 && substitutes.allows_quoted_numbers).then(|| Arc::new(schemas)))
}

/// Tells a model to copy placeholders. Many templates take only one system message, so an existing one gets the text.
pub fn explain_placeholders(chat: &mut Conversation) {
    match chat.messages.first_mut() {
        Some(first) if matches!(first.role, MessageRole::System | MessageRole::Developer) => {
            first.content.extend(["\n\n", PLACEHOLDER_INSTRUCTION]);
        }
        _ => {
            let instruction = ChatMessage::new(MessageRole::System, PLACEHOLDER_INSTRUCTION);
            chat.messages.insert(0, instruction);
        }
    }
}

/// Returns the number of fields that have changed.
fn widen_format(
    grammar: &mut Option<OutputGrammar>,
    substitutes: &Substitutes,
    schemas: &mut AnswerSchemas,
) -> usize {
    let Some(OutputGrammar::JsonSchema(text)) = grammar else {
        return 0;
    };
    // A schema that is not JSON is refused later.
    let mut schema: Value = serde_json::from_str(text).unwrap_or_default();
    let count = substitutes.widen(&mut schema);
    if count > 0 {
        schemas.text = Some(schemas.pseudonyms.restore(text, TextSyntax::Json));
        *text = schema.to_string();
    }
    count
}

/// Returns the number of fields that have changed. It stops once these are too many.
fn widen_tools(
    chat: &mut Conversation,
    substitutes: &Substitutes,
    schemas: &mut AnswerSchemas,
) -> usize {
    let mut total = 0;
    for tool in &mut chat.tools {
        let Some(parameters) = tool.definition.pointer_mut("/function/parameters") else {
            continue;
        };
        let original = parameters.to_string();
        let count = substitutes.widen(parameters);
        if count > 0 {
            let name = schemas.pseudonyms.restore(&tool.name, TextSyntax::Plain);
            let schema = schemas.pseudonyms.restore(&original, TextSyntax::Json);
            schemas.tools.insert(name, schema);
        }
        total += count;
        if total > MAX_WIDENED_FIELDS {
            break;
        }
    }
    total
}
