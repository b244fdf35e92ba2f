//! Gives a guard its own copy of some content, and carries its changes back. Pure.
//!
//! The copy has its escapes decoded, and hides what the word list hides, even in texts that the model must get
//! as they are. Whatever the guard leaves alone keeps its bytes.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::chat::ChatTool;
use izar_state::filter::{
    FilterDirection, MaskLabeler, PseudonymTable, RedactedText, TextFilter, TextSyntax, WordList,
    apply_changes_to_original, decode,
};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::GuardInputContent;

/// Masks a guard's copy with the project's word list.
pub struct GuardWordListRedactor {
    pub list: Arc<WordList>,
    pub labeler: MaskLabeler,
    pub pseudonyms: Option<PseudonymTable>,
}

/// The texts and tools of a [`GuardInputContent`] before they were replaced by the guard's copy.
pub struct UnmaskedGuardContent {
    copier: GuardInputMasker,
    /// One for each of [`GuardInputContent::strings_mut`]; `None` if the copy is the same.
    strings: Vec<Option<String>>,
    tools: Vec<ChatTool>,
}

/// Makes the guard's copy of a text or a JSON value. The same text always gets the same copy.
struct GuardInputMasker(Option<GuardWordListRedactor>);

impl UnmaskedGuardContent {
    /// Replaces the content by the guard's copy, and returns the originals.
    pub fn swap_out(
        content: &mut GuardInputContent<'_>,
        redactor: Option<GuardWordListRedactor>,
    ) -> Self {
        let mut copier = GuardInputMasker(redactor);
        let swap = |text: &mut String| {
            let copy = copier.copy_text(text);
            (copy != *text).then(|| std::mem::replace(text, copy))
        };
        let strings = content.strings_mut().into_iter().map(swap).collect();

        let mut tools = Vec::new();
        if let Some(copied_tools) = &mut content.tools {
            tools = std::mem::take(*copied_tools);
            copied_tools.extend(tools.iter().map(|tool| ChatTool {
                name: copier.copy_text(&tool.name),
                definition: copier.copy_value(&tool.definition),
            }));
        }
        Self {
            copier,
            strings,
            tools,
        }
    }

    /// Puts the originals back, with the guard's changes if it has made any.
    pub fn restore(self, content: &mut GuardInputContent<'_>, is_changed: bool) {
        let Self {
            mut copier,
            strings,
            mut tools,
        } = self;
        for (text, original) in content.strings_mut().into_iter().zip(strings) {
            match original {
                Some(original) if is_changed => *text = copier.merge_text(&original, text),
                Some(original) => *text = original,
                None => {}
            }
        }

        let Some(returned) = &mut content.tools else {
            return;
        };
        if !is_changed {
            **returned = tools;
            return;
        }
        // Masks can make two names equal, so each tool is matched only once.
        let mut names: Vec<_> = tools
            .iter()
            .map(|tool| copier.copy_text(&tool.name))
            .collect();
        for tool in returned.iter_mut() {
            let at = names
                .iter()
                .position(|name| *name == tool.name)
                .expect("a guard can add no tool");
            names.remove(at);
            let original = tools.remove(at);
            tool.definition = copier.merge_value(&original.definition, &tool.definition);
            tool.name = original.name;
        }
    }
}

impl GuardWordListRedactor {
    fn redact(&mut self, text: &str) -> RedactedText {
        let is_json = text.starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok();
        let syntax = if is_json {
            TextSyntax::Json
        } else {
            TextSyntax::Plain
        };
        TextFilter::new(self.list.clone(), FilterDirection::Input, syntax).redact(
            text,
            &self.labeler,
            self.pseudonyms.as_mut(),
        )
    }
}

impl GuardInputMasker {
    fn copy_text(&mut self, text: &str) -> String {
        match &mut self.0 {
            Some(redactor) => decode(&redactor.redact(text).text).into_owned(),
            None => decode(text).into_owned(),
        }
    }

    /// Applies the guard's changes to the original. Only the text's own masked numbers are restored, so a label that
    /// the model is meant to read stays a label.
    fn merge_text(&mut self, original: &str, returned: &str) -> String {
        let Some(redactor) = &mut self.0 else {
            return apply_changes_to_original(original, returned);
        };
        let redacted = redactor.redact(original);
        let changed = apply_changes_to_original(&redacted.text, returned);
        if changed == redacted.text {
            return original.to_owned();
        }
        let changed = redacted.restore_numbers(&changed);
        match &redactor.pseudonyms {
            Some(pseudonyms) => pseudonyms.restore(&changed, TextSyntax::Plain),
            None => changed,
        }
    }

    fn copy_value(&mut self, value: &Value) -> Value {
        match value {
            Value::Null | Value::Bool(_) => value.clone(),
            Value::String(text) => self.copy_text(text).into(),
            Value::Number(number) => {
                let digits = number.to_string();
                let copy = Some(self.copy_text(&digits)).filter(|copy| *copy != digits);
                copy.map_or_else(|| value.clone(), Value::from)
            }
            Value::Array(items) => items.iter().map(|item| self.copy_value(item)).collect(),
            Value::Object(fields) => fields
                .iter()
                .map(|(key, inner)| (self.copy_text(key), self.copy_value(inner)))
                .collect(),
        }
    }

    fn merge_value(&mut self, original: &Value, returned: &Value) -> Value {
        match (original, returned) {
            _ if self.copy_value(original) == *returned => original.clone(),
            (Value::String(old), Value::String(new)) => self.merge_text(old, new).into(),
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() => old
                .iter()
                .zip(new)
                .map(|(old, new)| self.merge_value(old, new))
                .collect(),
            (Value::Array(old), Value::Array(new)) => {
                let by_copy: HashMap<_, _> = old
                    .iter()
                    .map(|item| (self.copy_value(item), item))
                    .collect();
                new.iter()
                    .map(|item| by_copy.get(item).copied().unwrap_or(item).clone())
                    .collect()
            }
            (Value::Object(old), Value::Object(new)) => {
                let by_copy: HashMap<_, _> =
                    old.keys().map(|key| (self.copy_text(key), key)).collect();
                let field = |(key, inner): (&String, &Value)| match by_copy.get(key) {
                    Some(&key) => (key.clone(), self.merge_value(&old[key], inner)),
                    None => (key.clone(), inner.clone()),
                };
                new.iter().map(field).collect()
            }
            _ => returned.clone(),
        }
    }
}
