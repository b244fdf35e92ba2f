//! Replaces the pseudonyms in a hosted answer by their real values, before the word list and the guard read it. Pure.
//!
//! A program acts on JSON and on tool calls, so these fail if a value cannot come back right. A person who reads prose
//! sees a damaged placeholder for what it is.

use std::sync::Arc;

use izar_hosted::events::{Error, ProviderFinishReason};
use izar_state::filter::{PseudonymRestorer, PseudonymTable, TextSyntax};
use izar_text::answer_parser::AnswerPartKind;
use serde::de::IgnoredAny;

use crate::admit::hosted::PreparedProviderRequest;
use crate::typed_values::AnswerRetyper;

/// Restores the pseudonyms of one answer while it arrives.
pub struct AnswerPseudonymRestorer {
    pseudonyms: Arc<PseudonymTable>,
    /// Set if the provider got wider schemas than the client's.
    retyper: Option<AnswerRetyper>,
    reasoning: PseudonymRestorer,
    text: PseudonymRestorer,
    /// The text as the provider has sent it, if it is JSON.
    received_json: Option<String>,
}

impl AnswerPseudonymRestorer {
    /// `syntax` is that of the answer's text. Returns `None` if the answer can stay as it is.
    pub fn new(request: &PreparedProviderRequest, syntax: TextSyntax) -> Option<Self> {
        if request.pseudonyms.is_none() && request.answer_schemas.is_none() {
            return None;
        }
        let pseudonyms = request.pseudonyms.clone().unwrap_or_default();
        Some(Self {
            retyper: request.answer_schemas.as_ref().map(AnswerRetyper::new),
            reasoning: PseudonymRestorer::new(pseudonyms.clone(), TextSyntax::Plain),
            text: PseudonymRestorer::new(pseudonyms.clone(), syntax),
            received_json: (syntax == TextSyntax::Json).then(String::new),
            pseudonyms,
        })
    }

    /// Returns the restored pieces of an update that may be sent on. Tool calls arrive whole, with the last update.
    pub fn restore_pieces(
        &mut self,
        pieces: Vec<(AnswerPartKind, String)>,
        finish_reason: Option<ProviderFinishReason>,
    ) -> Result<Vec<(AnswerPartKind, String)>, Error> {
        self.check_for_damage(&pieces, finish_reason)?;
        let mut restored = Vec::new();
        let mut calls = Vec::new();
        for (kind, mut text) in pieces {
            if let Some(retyper) = &mut self.retyper {
                text = retyper.push(kind, &text);
            }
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
                    text += &self.flush_retyper(kind);
                    calls.push((kind, self.pseudonyms.restore(&text, TextSyntax::Json)))
                }
            }
        }
        if finish_reason.is_some() {
            let rest = self.flush_retyper(AnswerPartKind::Text);
            let rest = self.text.push(&rest) + &self.text.finish();
            restored.push((AnswerPartKind::Reasoning, self.reasoning.finish()));
            restored.push((AnswerPartKind::Text, rest));
        }
        if self.retyper.as_ref().is_some_and(AnswerRetyper::has_misfit) {
            return Err(Error::SchemaViolation);
        }
        restored.retain(|(_, text)| !text.is_empty());
        restored.extend(calls);
        Ok(restored)
    }

    fn flush_retyper(&mut self, kind: AnswerPartKind) -> String {
        let retyper = self.retyper.as_mut();
        retyper.map_or_else(String::new, |retyper| retyper.flush(kind))
    }

    /// JSON that a limit has cut may end inside a placeholder. No program can read it, so it does not fail.
    fn check_for_damage(
        &mut self,
        pieces: &[(AnswerPartKind, String)],
        finish_reason: Option<ProviderFinishReason>,
    ) -> Result<(), Error> {
        let pseudonyms = &self.pseudonyms;
        let is_damaged = |json: &str| {
            let is_whole = finish_reason == Some(ProviderFinishReason::Stop)
                || serde_json::from_str::<IgnoredAny>(json).is_ok();
            is_whole && pseudonyms.has_damaged_placeholder(json)
        };
        for (kind, text) in pieces {
            match (kind, &mut self.received_json) {
                (AnswerPartKind::Text, Some(json)) => json.push_str(text),
                (AnswerPartKind::Arguments(_), _) if is_damaged(text) => {
                    return Err(Error::DamagedPlaceholder);
                }
                _ => {}
            }
        }
        if finish_reason.is_some() && self.received_json.as_deref().is_some_and(is_damaged) {
            return Err(Error::DamagedPlaceholder);
        }
        Ok(())
    }
}
