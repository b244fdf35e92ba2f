//! What a chat needs of the gate while it searches a knowledge base, before its prompt is complete.

use std::slice;

use izar_common::chat::Message;
use izar_state::filter::{Findings, Screen, Side, Syntax, check_depth};

use super::walk::Texts;
use super::{Gate, WITHHELD, list};
use crate::aside::at_length;
use crate::error::Error;
use crate::guards::{Content, Verdict};
use crate::input::Options;

impl Gate {
    /// Whether a question will be kept from the model. Nothing is counted.
    pub fn stops(&self, question: &Message) -> bool {
        !self.is_open()
            && self
                .objection(Texts::of_messages(
                    "",
                    slice::from_mut(&mut question.clone()),
                ))
                .is_some()
    }

    /// Replaces the passages that would stop the prompt, and notes them for its header and its record. The
    /// others keep their text, which is masked and counted with the prompt.
    pub fn withhold(&self, passages: &mut [String], options: &mut Options) {
        if self.is_open() {
            return;
        }
        for (at, passage) in passages.iter_mut().enumerate() {
            if let Some(findings) =
                self.objection(Texts::of_strings("", vec![&mut passage.clone()]))
            {
                *passage = "*".to_owned();
                options.omitted.add(&format!("sources[{at}]"), WITHHELD);
                let masker = self.masker.as_ref();
                options
                    .withheld
                    .extend(masker.map(|one| (one.screening.version, findings)));
            }
        }
    }

    /// Checks and changes parts of a prompt that are sent back with the answer, so both sides of the list apply.
    /// A text that it would stop becomes `*`, and all do if the guard blocks them. Nothing is counted.
    pub async fn quotations(&self, mut texts: Vec<&mut String>) -> Result<(), Error> {
        if self.is_open() {
            return Ok(());
        }
        at_length(texts.iter().map(|text| text.len()).sum(), || {
            for text in &mut texts {
                **text = self.quotation(text).unwrap_or_else(|| "*".to_owned());
            }
        });
        let Some(guarding) = &self.guarding else {
            return Ok(());
        };
        let (side, veil) = match guarding.guard.checks_answers {
            true => (Side::Output, None),
            false => (Side::Input, self.masker.as_ref().map(|one| one.veil())),
        };
        let mut content = Content::of(texts);
        if let Verdict::Blocked { .. } = guarding.check(side, veil, &mut content).await? {
            for text in content.texts {
                *text = "*".to_owned();
            }
        }
        Ok(())
    }

    fn quotation(&self, text: &str) -> Option<String> {
        check_depth(text).ok()?;
        let Some(masker) = &self.masker else {
            return Some(text.to_owned());
        };
        let list = &masker.screening.list;
        let check = |side, text: &str| {
            let mut findings = Findings::default();
            let masked = Screen::new(list.clone(), side, Syntax::Plain).check(text, &mut findings);
            findings.stop(list).is_none().then_some(masked)
        };
        check(Side::Output, &check(Side::Input, text)?)
    }

    /// What the list finds in texts that it stops, or that are nested too deeply.
    fn objection(&self, mut texts: Texts<'_>) -> Option<Findings> {
        let mut trial = self.masker.as_ref().map(|one| one.on_site());
        if list::apply(trial.as_deref_mut(), &mut texts).is_err() {
            return Some(Findings::default());
        }
        let screening = trial?.screening;
        screening.stop().is_some().then_some(screening.findings)
    }
}
