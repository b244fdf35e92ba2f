//! Applies a word list to one choice of an answer.
//!
//! The filter comes after [`ChoiceGeneration`] and sees every piece before the client does. It lives as long as the
//! choice, so text that it holds back stays held while the answer moves to another worker. Thinking, text, and the name
//! and arguments of each tool call are checked separately.

use std::sync::Arc;

use izar_common::chat::{FinishReason, JobEvent};
use izar_state::filter::{
    FilterDirection, FilterFindings, FilterVerdict, TextFilter, TextSyntax, WordList,
    WordListCategory,
};
use izar_text::answer_parser::AnswerPartKind;

use super::{AnswerDelta, ChoiceGeneration, JobEnd, WorkerEventOutput};
use crate::typed_values::AnswerRetyper;
use crate::word_lists::WordListWithPromptFindings;

/// Masks or ends one choice of an answer as the project's word list demands.
pub struct AnswerWordFilter {
    list: Arc<WordList>,
    /// Set if the model got wider schemas than the client's. It reads each piece before the filters do.
    retyper: Option<AnswerRetyper>,
    /// One filter for all plain text, because clients join it even if tool calls come between.
    text_filter: TextFilter,
    /// The filter for thinking, or for the arguments of a tool call.
    part_filter: Option<TextFilter>,
    /// The part of the answer that the last piece belonged to.
    part_kind: AnswerPartKind,
    findings: FilterFindings,
    /// The category that has refused the prompt.
    refusal: Option<WordListCategory>,
    has_text: bool,
    /// The position in the JSON of the tool arguments that were emitted so far.
    json_state: JsonStringState,
    /// A mask fell on a tool's name, or on a number in its arguments. No client could run that call.
    is_call_broken: bool,
}

/// Whether a position in JSON is inside a string.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonStringState {
    Outside,
    InString,
    AfterBackslash,
}

impl AnswerWordFilter {
    /// Returns `None` if the word list has not refused the prompt, and cannot change the answer.
    pub fn new(word_list_check: &WordListWithPromptFindings) -> Option<Self> {
        let list = &word_list_check.list;
        let refusal = word_list_check.rejecting_category().cloned();
        let schemas = word_list_check.answer_schemas.as_ref();
        let is_needed =
            refusal.is_some() || schemas.is_some() || list.applies_to(FilterDirection::Output);
        is_needed.then(|| Self {
            list: list.clone(),
            retyper: schemas.map(AnswerRetyper::new),
            text_filter: TextFilter::new(
                list.clone(),
                FilterDirection::Output,
                word_list_check.answer_syntax,
            ),
            part_filter: None,
            part_kind: AnswerPartKind::Text,
            findings: FilterFindings::default(),
            refusal,
            has_text: false,
            json_state: JsonStringState::Outside,
            is_call_broken: false,
        })
    }

    pub fn findings(&self) -> &FilterFindings {
        &self.findings
    }

    /// Whether the word list has ended the answer.
    pub fn has_ended(&self) -> bool {
        self.is_call_broken || self.rejecting_category().is_some()
    }

    /// Like [`ChoiceGeneration::handle_event`], but returns only what the client may see.
    pub fn handle_event(
        &mut self,
        generation: &mut ChoiceGeneration,
        event: JobEvent,
    ) -> WorkerEventOutput {
        let mut delta = AnswerDelta::default();
        let end = match event {
            // One at a time, so that the usage of a blocked answer does not depend on how many tokens
            // arrive together.
            JobEvent::Tokens {
                position, tokens, ..
            } => (position..).zip(tokens).find_map(|(position, token)| {
                self.filter_pieces(
                    generation.handle_tokens(position, &[token], Vec::new()),
                    &mut delta,
                )
            }),
            other => self.filter_pieces(generation.handle_event(other), &mut delta),
        };
        self.finish_step(delta, end)
    }

    /// Like [`Self::handle_event`], for a hosted model's answer, which arrives as text.
    pub fn filter_step(&mut self, generated: WorkerEventOutput) -> WorkerEventOutput {
        let mut delta = AnswerDelta::default();
        let end = self.filter_pieces(generated, &mut delta);
        self.finish_step(delta, end)
    }

    /// If the answer has ended, adds what was held back, and the reply of a refusal.
    fn finish_step(
        &mut self,
        mut delta: AnswerDelta,
        mut end: Option<JobEnd>,
    ) -> WorkerEventOutput {
        if let Some(JobEnd::Finished(finish)) = &mut end {
            self.flush_part(&mut delta);
            if self.has_ended() {
                *finish = FinishReason::Stop;
            }
            if let Some(refusal) = self
                .rejecting_category()
                .filter(|category| category.verdict == FilterVerdict::Refuse)
            {
                let gap = if self.has_text { "\n\n" } else { "" };
                delta.push_text(format!("{gap}{}", refusal.reply), []);
            }
        }
        WorkerEventOutput { delta, end }
    }

    fn rejecting_category(&self) -> Option<&WordListCategory> {
        self.refusal
            .as_ref()
            .or(self.findings.rejecting_category(&self.list))
    }

    /// Filters the pieces of a step into `delta`. Returns how the choice ends, if it does.
    fn filter_pieces(
        &mut self,
        generated: WorkerEventOutput,
        delta: &mut AnswerDelta,
    ) -> Option<JobEnd> {
        for piece in generated.delta.pieces() {
            if piece.kind != self.part_kind {
                self.flush_part(delta);
                self.part_kind = piece.kind;
            }
            match &mut self.retyper {
                Some(retyper) => {
                    let retyped = retyper.push(piece.kind, piece.text);
                    self.filter_text(&retyped, delta);
                }
                None => self.filter_text(piece.text, delta),
            }
        }
        self.has_ended()
            .then_some(JobEnd::Finished(FinishReason::Stop))
            .or(generated.end)
    }

    /// Filters the next text of the current part into `delta`.
    fn filter_text(&mut self, text: &str, delta: &mut AnswerDelta) {
        let new_filter =
            |syntax| TextFilter::new(self.list.clone(), FilterDirection::Output, syntax);
        let shown = match self.part_kind {
            // A name must stay in one piece.
            AnswerPartKind::Call(_) => {
                let name = new_filter(TextSyntax::Plain).check(text, &mut self.findings);
                self.is_call_broken |= name != text;
                name
            }
            AnswerPartKind::Text => self.text_filter.push(text, &mut self.findings),
            AnswerPartKind::Reasoning => self
                .part_filter
                .get_or_insert_with(|| new_filter(TextSyntax::Plain))
                .push(text, &mut self.findings),
            AnswerPartKind::Arguments(_) => self
                .part_filter
                .get_or_insert_with(|| new_filter(TextSyntax::Json))
                .push(text, &mut self.findings),
        };
        self.emit(delta, shown);
    }

    /// Emits what was held back, so that the parts of the answer stay in order.
    fn flush_part(&mut self, delta: &mut AnswerDelta) {
        if let Some(retyper) = &mut self.retyper {
            let held = retyper.flush(self.part_kind);
            if !held.is_empty() {
                self.filter_text(&held, delta);
            }
        }
        let rest = match self.part_filter.take() {
            Some(text_filter) => text_filter.finish(&mut self.findings),
            None => self.text_filter.pause(&mut self.findings),
        };
        self.emit(delta, rest);
        self.json_state = JsonStringState::Outside;
    }

    fn emit(&mut self, delta: &mut AnswerDelta, text: String) {
        if let AnswerPartKind::Arguments(_) = self.part_kind {
            for c in text.chars() {
                self.is_call_broken |= c == '*' && self.json_state == JsonStringState::Outside;
                self.json_state = match (self.json_state, c) {
                    (JsonStringState::Outside, '"') | (JsonStringState::AfterBackslash, _) => {
                        JsonStringState::InString
                    }
                    (JsonStringState::InString, '"') => JsonStringState::Outside,
                    (JsonStringState::InString, '\\') => JsonStringState::AfterBackslash,
                    (same, _) => same,
                };
            }
        }
        if !self.is_call_broken {
            self.has_text |= self.part_kind == AnswerPartKind::Text && !text.is_empty();
            delta.push_part(self.part_kind, text, []);
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::Hash;

    use super::*;

    /// What the client sees of these pieces, and whether the answer ends.
    fn check(pieces: &[(AnswerPartKind, &str)]) -> (Vec<(AnswerPartKind, String)>, bool) {
        let list = WordList::parse("[names] mask\n夜莺\n4711\n[secret] block\nmerger").unwrap();
        let word_list_check = WordListWithPromptFindings {
            version: Hash([0; 32]),
            list: list.into(),
            findings: FilterFindings::default(),
            answer_syntax: TextSyntax::Plain,
            has_labels: false,
            answer_schemas: None,
        };
        let mut generated = WorkerEventOutput::default();
        let mut delta = AnswerDelta::default();
        for (kind, text) in pieces {
            generated.delta.push_part(*kind, text.to_string(), []);
        }
        let end = AnswerWordFilter::new(&word_list_check)
            .unwrap()
            .filter_pieces(generated, &mut delta);
        let pieces = delta
            .pieces()
            .map(|piece| (piece.kind, piece.text.to_owned()));
        (pieces.collect(), end.is_some())
    }

    #[test]
    fn a_term_is_found_around_a_tool_call() {
        let (shown, has_ended) = check(&[
            (AnswerPartKind::Text, "a mer"),
            (AnswerPartKind::Call(0), "f"),
            (AnswerPartKind::Text, "ger."),
        ]);
        let texts: Vec<_> = shown.iter().map(|(_, text)| text).collect();
        assert_eq!(texts, ["a ", "mer", "f"]);
        assert!(has_ended);
    }

    #[test]
    fn a_mask_that_would_break_a_call_ends_the_answer() {
        let ends = |name, arguments| {
            check(&[
                (AnswerPartKind::Call(0), name),
                (AnswerPartKind::Arguments(0), arguments),
            ])
            .1
        };
        assert!(!ends("f", r#"{"a":"\"4711"}"#));
        assert!(ends("f", r#"{"a":"\\","b":4711}"#));
        assert!(ends("call_4711", "{}"));
    }

    #[test]
    fn thinking_and_tool_calls_are_checked_and_keep_their_order() {
        let call = AnswerPartKind::Call(0);
        let arguments = AnswerPartKind::Arguments(0);
        let (shown, has_ended) = check(&[
            (AnswerPartKind::Reasoning, "夜"),
            (AnswerPartKind::Reasoning, "莺 me"),
            (call, "merge"),
            (arguments, r#"{"a":"\u59"#),
            (arguments, r#"1c莺","b":"mer"#),
            (arguments, r#"ger"}"#),
            (AnswerPartKind::Text, "done"),
        ]);
        let expected = [
            (AnswerPartKind::Reasoning, "** "),
            (AnswerPartKind::Reasoning, "me"),
            (call, "merge"),
            (arguments, r#"{"a":""#),
            (arguments, r#"**","b":""#),
        ];
        assert_eq!(shown, expected.map(|(kind, text)| (kind, text.to_owned())));
        assert!(has_ended);
    }
}
