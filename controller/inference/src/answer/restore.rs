//! Puts the values back into a hosted answer, before the word list and the guard read it. Pure.

use std::sync::Arc;

use izar_state::filter::{Pseudonyms, Restorer, Syntax};
use izar_text::reply::Kind;

/// The placeholders of one answer.
pub struct Restoring {
    pseudonyms: Arc<Pseudonyms>,
    reasoning: Restorer,
    text: Restorer,
}

impl Restoring {
    /// `syntax` is that of the answer's text.
    pub fn new(pseudonyms: &Arc<Pseudonyms>, syntax: Syntax) -> Self {
        Self {
            pseudonyms: pseudonyms.clone(),
            reasoning: Restorer::new(pseudonyms.clone(), Syntax::Plain),
            text: Restorer::new(pseudonyms.clone(), syntax),
        }
    }

    /// Returns what may be passed on of an update. Calls arrive whole, with the last one.
    pub fn update(&mut self, pieces: Vec<(Kind, String)>, is_last: bool) -> Vec<(Kind, String)> {
        let (mut restored, mut calls) = (Vec::new(), Vec::new());
        for (kind, text) in pieces {
            match kind {
                Kind::Reasoning => restored.push((kind, self.reasoning.push(&text))),
                Kind::Text => {
                    restored.push((Kind::Reasoning, self.reasoning.finish()));
                    restored.push((kind, self.text.push(&text)));
                }
                Kind::Call(_) => calls.push((kind, self.pseudonyms.restore(&text, Syntax::Plain))),
                Kind::Arguments(_) => {
                    calls.push((kind, self.pseudonyms.restore(&text, Syntax::Json)))
                }
            }
        }
        if is_last {
            restored.push((Kind::Reasoning, self.reasoning.finish()));
            restored.push((Kind::Text, self.text.finish()));
        }
        restored.retain(|(_, text)| !text.is_empty());
        restored.extend(calls);
        restored
    }
}
