//! What a local model's grammar would enforce, and a provider may ignore: schemas, and the choice of tools. Pure.
//!
//! Answers are checked with their real values, because a placeholder fits no pattern. Schemas are kept as text,
//! because a compiled one can be a thousand times as large.

use std::collections::HashMap;

use izar_common::chat::{Conversation, Grammar, ToolChoice};
use izar_hosted::events::Error;
use izar_hosted::schema::Schema;
use izar_state::filter::{Pseudonyms, Syntax};

use crate::input::Options;
use crate::output::Call;

/// What a whole answer must fulfil.
pub struct Demands {
    /// The schema of its text, if that is strict.
    schema: Option<String>,
    /// The tools that it may call, with the schemas of the strict ones.
    tools: HashMap<String, Option<String>>,
    choice: ToolChoice,
}

impl Demands {
    /// The request has passed the gate, which may have put `pseudonyms` into it.
    pub fn new(chat: &Conversation, options: &Options, pseudonyms: Option<&Pseudonyms>) -> Self {
        let real = |text: &str, syntax| match pseudonyms {
            Some(all) => all.restore(text, syntax),
            None => text.to_owned(),
        };
        let tools = chat.tools.iter().map(|tool| {
            let function = &tool.definition["function"];
            let is_strict = function["strict"].as_bool() == Some(true);
            let schema = is_strict.then(|| real(&function["parameters"].to_string(), Syntax::Json));
            (real(&tool.name, Syntax::Plain), schema)
        });
        Self {
            schema: match &options.grammar {
                Some(Grammar::JsonSchema(text)) if !options.is_schema_loose => {
                    Some(real(text, Syntax::Json))
                }
                _ => None,
            },
            tools: tools.collect(),
            choice: match &options.tool_choice {
                _ if chat.tools.is_empty() => ToolChoice::Auto,
                ToolChoice::Named(name) => ToolChoice::Named(real(name, Syntax::Plain)),
                other => other.clone(),
            },
        }
    }

    pub fn has_schema(&self) -> bool {
        self.schema.is_some()
    }

    /// This can take long.
    pub fn can_be_checked(&self) -> bool {
        self.schema
            .as_deref()
            .is_none_or(|text| Schema::new(text).is_some())
    }

    /// `is_whole`: neither a limit nor a filter has ended the answer.
    pub fn check_names(&self, calls: &[Call], is_whole: bool) -> Result<(), Error> {
        if calls
            .iter()
            .any(|call| !self.tools.contains_key(&call.name))
        {
            return Err(Error::UnknownTool);
        }
        match &self.choice {
            ToolChoice::Auto => Ok(()),
            ToolChoice::Named(name) if calls.iter().any(|call| call.name != *name) => {
                Err(Error::NoCall)
            }
            _ if is_whole && calls.is_empty() => Err(Error::NoCall),
            _ => Ok(()),
        }
    }

    /// Whether [`Self::conforms`] has anything to check.
    pub fn restricts(&self, calls: &[Call]) -> bool {
        self.has_schema() || calls.iter().any(|call| self.schema_of(call).is_some())
    }

    /// This can take long. As with local models, a tool's schema that cannot be enforced stops no call.
    pub fn conforms(&self, text: &str, calls: &[Call]) -> bool {
        let fits = |schema: Option<&str>, json: &str| {
            schema
                .and_then(Schema::new)
                .is_none_or(|one| one.accepts(json))
        };
        match calls {
            [] => fits(self.schema.as_deref(), text),
            _ => calls
                .iter()
                .all(|call| fits(self.schema_of(call), &call.arguments)),
        }
    }

    fn schema_of(&self, call: &Call) -> Option<&str> {
        self.tools.get(&call.name)?.as_deref()
    }
}
