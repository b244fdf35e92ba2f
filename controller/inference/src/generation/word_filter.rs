//! Applies a word list to one choice of an answer.
//!
//! The filter comes after [`ChoiceGeneration`] and sees every piece before the client does. It lives as long as the
//! choice, so text that it holds back stays held while the answer moves to another worker. Thinking, text, and the name
//! and arguments of each tool call are checked separately.
//!
//! Programs act on tool calls and structured answers, and cannot tell a mask from a value. So these reach the client
//! only once the answer has ended, and only unchanged.

use std::sync::Arc;

use izar_common::chat::{FinishReason, JobEvent};
use izar_state::filter::{
    FilterDirection, FilterFindings, FilterVerdict, TextFilter, TextSyntax, WordList,
    WordListCategory,
};
use izar_text::answer_parser::AnswerPartKind;

use super::{AnswerDelta, ChoiceGeneration, JobEnd, WorkerEventOutput};
use crate::admit::AnswerDeliveryOptions;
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
    /// Whether the answer's text has a form that the client has asked for, such as JSON.
    is_structured: bool,
    /// Whether the list can mask or stop an answer. If not, nothing needs to be held.
    can_change_answer: bool,
    /// The first part that a program reads, and everything after it.
    held: Vec<(AnswerPartKind, String)>,
    /// What the model has written of such a part, and the filter has not released yet.
    unreleased: String,
    /// The filter has changed such a part, which ends the answer.
    is_withheld: bool,
}

impl AnswerWordFilter {
    /// Returns `None` unless a word list has refused the prompt, or applies to the answer.
    pub fn for_delivery(delivery: &AnswerDeliveryOptions) -> Option<Self> {
        Self::new(delivery.word_list_check.as_ref()?, delivery.is_structured)
    }

    fn new(word_list_check: &WordListWithPromptFindings, is_structured: bool) -> Option<Self> {
        let list = &word_list_check.list;
        let changes_answers = |category: &WordListCategory| {
            category.direction != Some(FilterDirection::Input)
                && !matches!(
                    category.verdict,
                    FilterVerdict::Flag | FilterVerdict::Pseudonymize
                )
        };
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
            is_structured,
            can_change_answer: list.categories().iter().any(changes_answers),
            held: Vec::new(),
            unreleased: String::new(),
            is_withheld: false,
        })
    }

    pub fn findings(&self) -> &FilterFindings {
        &self.findings
    }

    /// Whether the word list has ended the answer.
    pub fn has_ended(&self) -> bool {
        self.is_withheld || self.rejecting_category().is_some()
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
            } else {
                for (kind, text) in self.held.drain(..) {
                    delta.push_part(kind, text, []);
                }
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
        if self.is_read_by_program() {
            self.unreleased.push_str(text);
        }
        let new_filter =
            |syntax| TextFilter::new(self.list.clone(), FilterDirection::Output, syntax);
        let shown = match self.part_kind {
            // A name must stay in one piece.
            AnswerPartKind::Call(_) => {
                new_filter(TextSyntax::Plain).check(text, &mut self.findings)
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
        self.is_withheld |= !self.unreleased.is_empty();
    }

    /// Whether the current part must reach the client whole and unchanged, or not at all.
    fn is_read_by_program(&self) -> bool {
        self.can_change_answer
            && match self.part_kind {
                AnswerPartKind::Call(_) | AnswerPartKind::Arguments(_) => true,
                AnswerPartKind::Text => self.is_structured,
                AnswerPartKind::Reasoning => false,
            }
    }

    /// Passes on, or holds, what the filter has released of the current part.
    fn emit(&mut self, delta: &mut AnswerDelta, text: String) {
        if text.is_empty() || self.is_withheld {
            return;
        }
        if self.is_read_by_program() {
            if !self.unreleased.starts_with(&text) {
                self.is_withheld = true;
                return;
            }
            self.unreleased.drain(..text.len());
        } else if self.held.is_empty() {
            self.has_text |= self.part_kind == AnswerPartKind::Text;
            return delta.push_part(self.part_kind, text, []);
        }
        // Pieces are joined, because an event for each token at once could overflow the stream's buffer.
        match self.held.last_mut() {
            Some((kind, held)) if *kind == self.part_kind => held.push_str(&text),
            _ => self.held.push((self.part_kind, text)),
        }
    }
}

#[cfg(test)]
mod tests {
    use AnswerPartKind::{Arguments, Call, Reasoning, Text};

    use super::*;

    const LIST: &str = "[names] mask\n夜莺\n4711\n[secret] block\nmerger";

    /// What the client sees of an answer.
    #[derive(Debug, PartialEq)]
    struct Shown {
        /// Consecutive pieces of one kind are joined.
        parts: Vec<(AnswerPartKind, String)>,
        is_filtered: bool,
    }

    fn filter_for(list: &str, is_structured: bool) -> AnswerWordFilter {
        let word_list_check = WordListWithPromptFindings {
            version: None,
            list: WordList::parse(list).unwrap().into(),
            findings: FilterFindings::default(),
            answer_syntax: if is_structured {
                TextSyntax::Json
            } else {
                TextSyntax::Plain
            },
            has_labels: false,
            answer_schemas: None,
        };
        AnswerWordFilter::new(&word_list_check, is_structured).unwrap()
    }

    fn step(kind: AnswerPartKind, text: &str) -> WorkerEventOutput {
        let mut generated = WorkerEventOutput::default();
        generated.delta.push_part(kind, text.to_owned(), []);
        generated
    }

    /// Filters an answer whose parts arrive in pieces of so many characters.
    fn run(parts: &[(AnswerPartKind, &str)], is_structured: bool, piece_chars: usize) -> Shown {
        let mut steps = Vec::new();
        for (kind, text) in parts {
            let size = if matches!(kind, Call(_)) {
                usize::MAX
            } else {
                piece_chars
            };
            let chars = Vec::from_iter(text.chars());
            steps.extend(
                chars
                    .chunks(size)
                    .map(|piece| step(*kind, &String::from_iter(piece))),
            );
        }
        steps.push(WorkerEventOutput {
            end: Some(JobEnd::Finished(FinishReason::Stop)),
            ..WorkerEventOutput::default()
        });

        let mut filter = filter_for(LIST, is_structured);
        let mut parts: Vec<(AnswerPartKind, String)> = Vec::new();
        for generated in steps {
            let filtered = filter.filter_step(generated);
            for piece in filtered.delta.pieces() {
                match parts.last_mut() {
                    Some((kind, text)) if *kind == piece.kind => text.push_str(piece.text),
                    _ => parts.push((piece.kind, piece.text.to_owned())),
                }
            }
            if filtered.end.is_some() {
                break;
            }
        }
        Shown {
            parts,
            is_filtered: filter.has_ended(),
        }
    }

    /// Checks what the client sees, however the answer is cut into pieces.
    #[track_caller]
    fn check(
        parts: &[(AnswerPartKind, &str)],
        is_structured: bool,
        shown: &[(AnswerPartKind, &str)],
        is_filtered: bool,
    ) {
        let expected = Shown {
            parts: shown
                .iter()
                .map(|(kind, text)| (*kind, (*text).to_owned()))
                .collect(),
            is_filtered,
        };
        for piece_chars in [1, 2, 3, 5, 1000] {
            assert_eq!(
                run(parts, is_structured, piece_chars),
                expected,
                "pieces of {piece_chars}"
            );
        }
    }

    #[test]
    fn a_term_is_found_around_a_tool_call() {
        let parts = [(Text, "a mer"), (Call(0), "f"), (Text, "ger.")];
        check(&parts, false, &[(Text, "a mer")], true);
    }

    #[test]
    fn a_call_that_the_list_would_change_is_withheld_with_all_others() {
        for (name, arguments) in [
            ("f", r#"{"a":"\"4711"}"#),
            ("f", r#"{"a":"\u591c莺"}"#),
            ("f", r#"{"a":"\\","b":4711}"#),
            ("f", r#"{"a":"the merger"}"#),
            ("f", r#"{"a":"4711"#),
            ("call_4711", "{}"),
        ] {
            let parts = [
                (Reasoning, "夜莺 me"),
                (Call(0), "first"),
                (Arguments(0), "{}"),
                (Call(1), name),
                (Arguments(1), arguments),
            ];
            check(&parts, false, &[(Reasoning, "** me")], true);
        }
    }

    #[test]
    fn calls_without_a_hit_arrive_unchanged_and_in_order() {
        let call = [
            (Call(0), "merge"),
            (Arguments(0), r#"{"a":"2 * 47","b":"merge"}"#),
        ];
        let parts = [&[(Text, "夜莺")], &call[..], &[(Text, " 夜莺")]].concat();
        let shown = [&[(Text, "**")], &call[..], &[(Text, " **")]].concat();
        check(&parts, false, &shown, false);
    }

    #[test]
    fn a_structured_answer_arrives_unchanged_or_not_at_all() {
        for changed in [
            r#"{"value": 4711}"#,
            r#"{"value": "夜莺"}"#,
            r#"["a", "merger"]"#,
        ] {
            check(
                &[(Reasoning, "夜莺"), (Text, changed)],
                true,
                &[(Reasoning, "**")],
                true,
            );
        }
        let harmless = [(Text, r#"{"value": 47}"#)];
        check(&harmless, true, &harmless, false);
    }

    #[test]
    fn a_list_that_only_flags_holds_nothing_back() {
        let mut filter = filter_for("[watched] flag\nmerger", true);
        let text = r#"{"about": "merger", "#;
        assert_eq!(filter.filter_step(step(Text, text)).delta.text(), text);
    }
}
