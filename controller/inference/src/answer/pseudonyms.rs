//! Replaces the pseudonyms in a hosted answer by their real values, before the word list and the guard read it. Pure.

use std::sync::Arc;

use izar_state::filter::{PseudonymRestorer, PseudonymTable, TextSyntax};
use izar_text::answer_parser::AnswerPartKind;

/// Restores the pseudonyms of one answer while it arrives.
pub struct AnswerPseudonymRestorer {
    pseudonyms: Arc<PseudonymTable>,
    reasoning: PseudonymRestorer,
    text: PseudonymRestorer,
}

impl AnswerPseudonymRestorer {
    /// `syntax` is that of the answer's text.
    pub fn new(pseudonyms: &Arc<PseudonymTable>, syntax: TextSyntax) -> Self {
        Self {
            pseudonyms: pseudonyms.clone(),
            reasoning: PseudonymRestorer::new(pseudonyms.clone(), TextSyntax::Plain),
            text: PseudonymRestorer::new(pseudonyms.clone(), syntax),
        }
    }

    /// Returns the restored pieces of an update that may be sent on. Tool calls arrive whole, with the last update.
    pub fn restore_pieces(
        &mut self,
        pieces: Vec<(AnswerPartKind, String)>,
        is_last: bool,
    ) -> Vec<(AnswerPartKind, String)> {
        let mut restored = Vec::new();
        let mut calls = Vec::new();
        for (kind, text) in pieces {
            match kind {
                AnswerPartKind::Reasoning => restored.push((kind, self.reasoning.push(&text))),
                AnswerPartKind::Text => {
                    restored.push((AnswerPartKind::Reasoning, self.reasoning.finish()));
                    restored.push((kind, self.text.push(&text)));
                }
                AnswerPartKind::Call(_) => {
                    calls.push((kind, self.pseudonyms.restore(&text, TextSyntax::Plain)))
                }
                AnswerPartKind::Arguments(_) => {
                    calls.push((kind, self.pseudonyms.restore(&text, TextSyntax::Json)))
                }
            }
        }
        if is_last {
            restored.push((AnswerPartKind::Reasoning, self.reasoning.finish()));
            restored.push((AnswerPartKind::Text, self.text.finish()));
        }
        restored.retain(|(_, text)| !text.is_empty());
        restored.extend(calls);
        restored
    }
}
