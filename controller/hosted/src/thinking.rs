//! Moves thinking that a provider writes into its text, between `<think>` and `</think>`, into the reasoning. Pure.
//!
//! A server without a reasoning parser does that. The rule is that of Izar's own models: only a tag at the answer's
//! beginning counts. A closing tag alone does not, because the text before it has been sent on by then.

use std::mem::take;

use izar_text::answer_parser::{AnswerParser, AnswerPart, AnswerPartKind, ThinkingMode};

use crate::events::AnswerUpdate;

/// Separates the thinking of one answer from its text, while it arrives.
pub struct ThinkingSeparator {
    /// `None` once the provider has sent reasoning or a call in their own fields. Later text is only text.
    parser: Option<AnswerParser>,
}

impl Default for ThinkingSeparator {
    fn default() -> Self {
        Self {
            parser: Some(AnswerParser::new(ThinkingMode::Optional)),
        }
    }
}

impl ThinkingSeparator {
    /// What may be the beginning of a tag is held back until a later update.
    pub fn separate(&mut self, update: &mut AnswerUpdate) {
        let mut parts = Vec::new();
        for (kind, text) in take(&mut update.pieces) {
            match &mut self.parser {
                Some(parser) if kind == AnswerPartKind::Text => parser.push(&text, &mut parts),
                // Reasoning in its own field does not end an open tag.
                Some(parser) if kind == parser.current_kind() => {
                    parts.push(AnswerPart { kind, text })
                }
                _ => {
                    self.finish(&mut parts);
                    parts.push(AnswerPart { kind, text });
                }
            }
        }
        if update.finish_reason.is_some() {
            self.finish(&mut parts);
        }
        let pieces = parts.into_iter().map(|part| (part.kind, part.text));
        update.pieces = pieces.collect();
    }

    fn finish(&mut self, parts: &mut Vec<AnswerPart>) {
        if let Some(mut parser) = self.parser.take() {
            parser.finish(parts);
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_text::answer_parser::AnswerPartKind::{Arguments, Call, Reasoning, Text};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::events::ProviderFinishReason;

    /// Sends `step` characters in each update. Returns the pieces, with neighbours of one kind joined.
    fn separate(pieces: &[(AnswerPartKind, &str)], step: usize) -> Vec<(AnswerPartKind, String)> {
        let mut updates = Vec::new();
        for (kind, text) in pieces {
            let characters: Vec<char> = text.chars().collect();
            updates.extend(characters.chunks(step).map(|chunk| AnswerUpdate {
                pieces: vec![(*kind, chunk.iter().collect())],
                ..AnswerUpdate::default()
            }));
        }
        updates.push(AnswerUpdate {
            finish_reason: Some(ProviderFinishReason::Stop),
            ..AnswerUpdate::default()
        });

        let mut separator = ThinkingSeparator::default();
        let mut joined: Vec<(AnswerPartKind, String)> = Vec::new();
        for mut update in updates {
            separator.separate(&mut update);
            for (kind, text) in update.pieces {
                match joined.last_mut() {
                    Some((last_kind, last_text)) if *last_kind == kind => last_text.push_str(&text),
                    _ => joined.push((kind, text)),
                }
            }
        }
        joined
    }

    #[test]
    fn what_is_no_thinking_stays_as_it_is() {
        let answers: [&[(AnswerPartKind, &str)]; 5] = [
            &[(Text, "Write <think>a</think> first.")],
            &[(Text, "It ends with </think>.")],
            &[(Text, " \n<thin")],
            &[(Reasoning, "Quote it."), (Text, "<think>a</think>")],
            &[(Text, "<"), (Call(0), "f"), (Arguments(0), "{}")],
        ];
        for pieces in answers {
            let expected = pieces.iter().map(|(kind, text)| (*kind, text.to_string()));
            assert_eq!(separate(pieces, 2), expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn thinking_that_never_ends_is_reasoning() {
        let pieces = separate(&[(Text, "<think>Well</th")], 3);
        assert_eq!(pieces, [(Reasoning, "Well</th".to_owned())]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn thinking_is_separated_however_it_is_cut(
            blanks in "[ \n]{0,2}",
            thought in "[a想][a想 <>/\n]{0,9}[a想]",
            answer in "[b好<][b好 <>/\n]{0,9}",
            step in 1..50_usize,
        ) {
            let text = format!("{blanks}<think>\n{thought}\n</think>{blanks}{answer}");
            let pieces = separate(&[(Text, text.as_str())], step);
            prop_assert_eq!(pieces, vec![(Reasoning, thought), (Text, answer)]);
        }
    }
}
