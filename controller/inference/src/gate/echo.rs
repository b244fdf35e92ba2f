//! Applies a word list to the fields that a stored response repeats from its request.
//!
//! They are stored as they were sent, and every key of the project can fetch them.

use std::sync::Arc;

use serde_json::Value;

use super::RequestContentGate;
use crate::error::Error;
use crate::offload::offload_if_large;

/// The echoed fields that a model has read, and the keys of the prose within them.
const PROMPT_FIELDS: [&str; 3] = ["instructions", "tools", "text"];
const PROSE_KEYS: [&str; 6] = [
    "instructions",
    "description",
    "title",
    "example",
    "examples",
    "$comment",
];

impl RequestContentGate {
    /// Masks the prose in a JSON object, as in a search's result. Names stay, because the answer's calls refer to them.
    pub fn mask_echoed_fields(&self, echoed_fields: &mut Arc<str>) -> Result<(), Error> {
        if self.masker.is_none() || echoed_fields.is_empty() {
            return Ok(());
        }
        offload_if_large(echoed_fields.len(), || {
            let mut fields: Value = serde_json::from_str(echoed_fields).map_err(|_| Error::Failed {
                reason: "the word list cannot check the tools or the schema of this response; fetch it with a key that has `documents`".into(),
            })?;
            let mut is_changed = false;
            for name in PROMPT_FIELDS {
                if let Some(value) = fields.get_mut(name) {
                    is_changed |= self.mask_prose(value, PROSE_KEYS.contains(&name));
                }
            }
            if is_changed {
                *echoed_fields = fields.to_string().into();
            }
            Ok(())
        })
    }

    /// Returns whether it has changed anything.
    fn mask_prose(&self, value: &mut Value, is_prose: bool) -> bool {
        let mut is_changed = false;
        match value {
            Value::String(text) if is_prose => {
                let masked = self.mask_quotation(text);
                is_changed = masked != *text;
                *text = masked;
            }
            Value::Array(items) => {
                for item in items {
                    is_changed |= self.mask_prose(item, is_prose);
                }
            }
            Value::Object(fields) => {
                for (key, inner) in fields {
                    is_changed |=
                        self.mask_prose(inner, is_prose || PROSE_KEYS.contains(&key.as_str()));
                }
            }
            _ => {}
        }
        is_changed
    }
}
