//! Gives a guard its own copy of some content, and carries its changes back. Pure.
//!
//! The copy has its escapes decoded, and hides what the word list hides, even in texts that the model must get
//! as they are. Whatever the guard leaves alone keeps its bytes.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::chat::Tool;
use izar_state::filter::{
    Disguise, Labels, List, Pseudonyms, Screen, Side, Syntax, carry_over, decode,
};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Content;

/// The word list, as far as a guard's copy needs it.
pub struct Veil {
    pub list: Arc<List>,
    pub labels: Labels,
    pub pseudonyms: Option<Pseudonyms>,
}

/// What a content had before it became a guard's copy.
pub struct Originals {
    lens: Lens,
    /// For each of [`Content::strings`]; `None` if the copy is the same.
    strings: Vec<Option<String>>,
    tools: Vec<Tool>,
}

/// Makes copies. The same text always gets the same one.
struct Lens(Option<Veil>);

impl Originals {
    /// Turns a content into the guard's copy.
    pub fn take(content: &mut Content<'_>, veil: Option<Veil>) -> Self {
        let mut lens = Lens(veil);
        let swap = |text: &mut String| {
            let copy = lens.text(text);
            (copy != *text).then(|| std::mem::replace(text, copy))
        };
        let strings = content.strings().into_iter().map(swap).collect();

        let mut tools = Vec::new();
        if let Some(shown) = &mut content.tools {
            tools = std::mem::take(*shown);
            shown.extend(tools.iter().map(|tool| Tool {
                name: lens.text(&tool.name),
                definition: lens.value(&tool.definition),
            }));
        }
        Self {
            lens,
            strings,
            tools,
        }
    }

    /// Puts the originals back, with the guard's changes if it has made any.
    pub fn put_back(self, content: &mut Content<'_>, is_changed: bool) {
        let Self {
            mut lens,
            strings,
            mut tools,
        } = self;
        for (text, original) in content.strings().into_iter().zip(strings) {
            match original {
                Some(original) if is_changed => *text = lens.changed_text(&original, text),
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
        let mut names: Vec<_> = tools.iter().map(|tool| lens.text(&tool.name)).collect();
        for tool in returned.iter_mut() {
            let at = names
                .iter()
                .position(|name| *name == tool.name)
                .expect("a guard can add no tool");
            names.remove(at);
            let original = tools.remove(at);
            tool.definition = lens.changed_value(&original.definition, &tool.definition);
            tool.name = original.name;
        }
    }
}

impl Veil {
    fn disguise(&mut self, text: &str) -> Disguise {
        let is_json = text.starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok();
        let syntax = if is_json { Syntax::Json } else { Syntax::Plain };
        Screen::new(self.list.clone(), Side::Input, syntax).disguise(
            text,
            &self.labels,
            self.pseudonyms.as_mut(),
        )
    }
}

impl Lens {
    fn text(&mut self, text: &str) -> String {
        match &mut self.0 {
            Some(veil) => decode(&veil.disguise(text).text).into_owned(),
            None => decode(text).into_owned(),
        }
    }

    /// Only a text's own numbers come back, so a label that the model is meant to read stays one.
    fn changed_text(&mut self, original: &str, returned: &str) -> String {
        let Some(veil) = &mut self.0 else {
            return carry_over(original, returned);
        };
        let disguise = veil.disguise(original);
        let changed = carry_over(&disguise.text, returned);
        if changed == disguise.text {
            return original.to_owned();
        }
        let changed = disguise.with_numbers(&changed);
        match &veil.pseudonyms {
            Some(pseudonyms) => pseudonyms.restore(&changed, Syntax::Plain),
            None => changed,
        }
    }

    fn value(&mut self, value: &Value) -> Value {
        match value {
            Value::Null | Value::Bool(_) => value.clone(),
            Value::String(text) => self.text(text).into(),
            Value::Number(number) => {
                let written = number.to_string();
                let copy = Some(self.text(&written)).filter(|copy| *copy != written);
                copy.map_or_else(|| value.clone(), Value::from)
            }
            Value::Array(items) => items.iter().map(|item| self.value(item)).collect(),
            Value::Object(fields) => fields
                .iter()
                .map(|(key, inner)| (self.text(key), self.value(inner)))
                .collect(),
        }
    }

    fn changed_value(&mut self, original: &Value, returned: &Value) -> Value {
        match (original, returned) {
            _ if self.value(original) == *returned => original.clone(),
            (Value::String(old), Value::String(new)) => self.changed_text(old, new).into(),
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() => old
                .iter()
                .zip(new)
                .map(|(old, new)| self.changed_value(old, new))
                .collect(),
            (Value::Array(old), Value::Array(new)) => {
                let by_copy: HashMap<_, _> =
                    old.iter().map(|item| (self.value(item), item)).collect();
                new.iter()
                    .map(|item| by_copy.get(item).copied().unwrap_or(item).clone())
                    .collect()
            }
            (Value::Object(old), Value::Object(new)) => {
                let by_copy: HashMap<_, _> = old.keys().map(|key| (self.text(key), key)).collect();
                let field = |(key, inner): (&String, &Value)| match by_copy.get(key) {
                    Some(&key) => (key.clone(), self.changed_value(&old[key], inner)),
                    None => (key.clone(), inner.clone()),
                };
                new.iter().map(field).collect()
            }
            _ => returned.clone(),
        }
    }
}
