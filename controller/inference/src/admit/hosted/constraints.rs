//! What a local model's grammar would enforce, and a provider may ignore: schemas, and the choice of tools. Pure.
//!
//! Answers are checked against the client's own schemas, with their real values. A masked number never comes back, so
//! its label may stand in any typed field. Schemas are kept as text, because a compiled one can be a thousand times as
//! large.

use std::collections::HashMap;

use izar_common::chat::{Conversation, OutputGrammar, ToolChoice};
use izar_hosted::events::{Error, is_json_object};
use izar_hosted::schema::{JsonSchemaValidator, Substitutes};
use izar_state::filter::{TextSyntax, contains_label, label_pattern};
use serde_json::Value;

use crate::gate::ContentGateResult;
use crate::input::GenerationOptions;
use crate::output::AnswerToolCall;

/// The constraints that a hosted model's complete answer must satisfy.
pub struct HostedAnswerConstraints {
    /// The schema of its text, if that is strict.
    schema: Option<String>,
    /// The tools that it may call, with the schemas of the strict ones.
    tools: HashMap<String, Option<String>>,
    tool_choice: ToolChoice,
    /// Whether the prompt has the label of a masked number.
    has_labels: bool,
}

impl HostedAnswerConstraints {
    /// The request has passed the gate, and its schemas have not been widened yet.
    pub(crate) fn new(
        chat: &Conversation,
        options: &GenerationOptions,
        gate_result: &ContentGateResult,
    ) -> Self {
        let restore = |text: &str, syntax| match &gate_result.pseudonyms {
            Some(table) => table.restore(text, syntax),
            None => text.to_owned(),
        };
        let tools = chat.tools.iter().map(|tool| {
            let function = &tool.definition["function"];
            let is_strict = function["strict"].as_bool() == Some(true);
            let schema =
                is_strict.then(|| restore(&function["parameters"].to_string(), TextSyntax::Json));
            (restore(&tool.name, TextSyntax::Plain), schema)
        });
        Self {
            schema: match &options.grammar {
                Some(OutputGrammar::JsonSchema(text)) if !options.is_schema_loose => {
                    Some(restore(text, TextSyntax::Json))
                }
                _ => None,
            },
            tools: tools.collect(),
            tool_choice: match &options.tool_choice {
                _ if chat.tools.is_empty() => ToolChoice::Auto,
                ToolChoice::Named(name) => ToolChoice::Named(restore(name, TextSyntax::Plain)),
                other => other.clone(),
            },
            has_labels: gate_result.has_labels(),
        }
    }

    pub fn has_schema(&self) -> bool {
        self.schema.is_some()
    }

    /// Whether the schema compiles. This can take long.
    pub fn is_schema_valid(&self) -> bool {
        self.schema
            .as_deref()
            .is_none_or(|text| JsonSchemaValidator::new(text).is_some())
    }

    /// Checks the calls of strict and forced tools. Any other call reaches the client as the model wrote it, so that an
    /// agent can tell the model what is wrong. `is_complete`: neither a limit nor a filter has ended the answer.
    pub fn check_tool_calls(
        &self,
        calls: &[AnswerToolCall],
        is_complete: bool,
    ) -> Result<(), Error> {
        let is_forced = self.tool_choice != ToolChoice::Auto;
        if is_forced && is_complete && calls.is_empty() {
            return Err(Error::MissingToolCall);
        }
        for call in calls {
            let is_strict = match self.tools.get(&call.name) {
                Some(schema) => schema.is_some(),
                None if is_forced || self.tools.values().all(Option::is_some) => {
                    return Err(Error::UnknownTool);
                }
                None => false,
            };
            if matches!(&self.tool_choice, ToolChoice::Named(name) if *name != call.name) {
                return Err(Error::MissingToolCall);
            }
            if (is_strict || is_forced) && is_complete && !is_json_object(&call.arguments) {
                return Err(Error::BrokenArguments);
            }
        }
        Ok(())
    }

    /// Whether [`Self::conforms`] has anything to check.
    pub fn needs_validation(&self, calls: &[AnswerToolCall]) -> bool {
        self.has_schema() || calls.iter().any(|call| self.schema_of(call).is_some())
    }

    /// Validates the answer against its schemas, which can take long. As with local models, a tool's schema that cannot
    /// be enforced stops no call.
    pub fn conforms(&self, text: &str, calls: &[AnswerToolCall]) -> bool {
        let fits = |schema: Option<&str>, json: &str| {
            schema.is_none_or(|schema| {
                JsonSchemaValidator::new(schema).is_none_or(|compiled| compiled.accepts(json))
                    || self.has_labels && conforms_with_labels(schema, json)
            })
        };
        match calls {
            [] => fits(self.schema.as_deref(), text),
            _ => calls
                .iter()
                .all(|call| fits(self.schema_of(call), &call.arguments)),
        }
    }

    fn schema_of(&self, call: &AnswerToolCall) -> Option<&str> {
        self.tools.get(&call.name)?.as_deref()
    }
}

/// Whether JSON conforms to a schema, apart from labels in its typed fields.
fn conforms_with_labels(schema: &str, json: &str) -> bool {
    if !contains_label(json) {
        return false;
    }
    let labels = Substitutes {
        pattern: label_pattern(),
        has_small_number: false,
        has_term_with_digit: false,
        allows_quoted_numbers: false,
        relies_on_grammar: false,
    };
    let mut schema: Value = serde_json::from_str(schema).unwrap_or_default();
    labels.widen(&mut schema);
    JsonSchemaValidator::new(&schema.to_string()).is_some_and(|compiled| compiled.accepts(json))
}
