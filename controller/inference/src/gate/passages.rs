//! The checks of what a search finds in a knowledge base: before it enters a prompt, and before a client reads it.

use std::slice;

use izar_common::chat::ChatMessage;
use izar_state::filter::{
    FilterDirection, FilterFindings, TextFilter, TextSyntax, check_escape_depth,
};
use serde_json::{Map, Value};

use super::walk::RequestTextsToCheck;
use super::{CONTENT_FILTER_OMISSION_KIND, RequestContentGate, masker};
use crate::error::Error;
use crate::guards::{GuardInputContent, GuardVerdict};
use crate::input::GenerationOptions;
use crate::offload::offload_if_large;
use crate::output::PassageSearchHit;

impl RequestContentGate {
    /// Whether the gate will keep a question from the model. No findings are counted.
    pub fn would_stop(&self, question: &ChatMessage) -> bool {
        !self.has_no_checks()
            && self
                .findings_if_stopped(RequestTextsToCheck::from_messages(
                    "",
                    slice::from_mut(&mut question.clone()),
                ))
                .is_some()
    }

    /// Replaces the passages that would stop the prompt, and lists them for the response header and the turn's record.
    /// The others keep their text, which is masked and counted with the prompt.
    pub fn withhold_passages(&self, passages: &mut [String], options: &mut GenerationOptions) {
        if self.has_no_checks() {
            return;
        }
        for (at, passage) in passages.iter_mut().enumerate() {
            if let Some(findings) = self.findings_if_stopped(RequestTextsToCheck::from_strings(
                "",
                vec![&mut passage.clone()],
            )) {
                *passage = "*".to_owned();
                options
                    .omissions
                    .add(&format!("sources[{at}]"), CONTENT_FILTER_OMISSION_KIND);
                let masker = self.masker.as_ref();
                let version = masker.and_then(|masker| masker.word_list_check.version);
                options
                    .withheld_findings
                    .extend(version.map(|version| (version, findings)));
            }
        }
    }

    /// Checks and rewrites all that a client reads of some sources, and of the query that is shown with them. Both
    /// directions of the word list apply. A text that the list would stop becomes `*`, and all do if the guard blocks
    /// them. No findings are counted.
    pub async fn check_sources(
        &self,
        sources: &mut [PassageSearchHit],
        query: Option<&mut String>,
    ) -> Result<(), Error> {
        if self.has_no_checks() {
            return Ok(());
        }
        for source in sources.iter_mut() {
            self.mask_keys_and_numbers(&mut source.attributes);
        }
        let mut texts: Vec<_> = sources.iter_mut().flat_map(client_texts).collect();
        texts.extend(query);
        self.check_quotations(texts).await
    }

    /// A masked number becomes a string.
    fn mask_keys_and_numbers(&self, attributes: &mut Map<String, Value>) {
        for (key, mut value) in std::mem::take(attributes) {
            if let Value::Number(number) = &value {
                let digits = number.to_string();
                let masked = self.mask_quotation(&digits);
                if masked != digits {
                    value = masked.into();
                }
            }
            attributes.insert(self.mask_quotation(&key), value);
        }
    }

    async fn check_quotations(&self, mut texts: Vec<&mut String>) -> Result<(), Error> {
        offload_if_large(texts.iter().map(|text| text.len()).sum(), || {
            for text in &mut texts {
                **text = self.mask_quotation(text);
            }
        });
        let Some(guard_check) = &self.guard_check else {
            return Ok(());
        };
        let (direction, redactor) = if guard_check.settings.checks_answers {
            (FilterDirection::Output, None)
        } else {
            (
                FilterDirection::Input,
                self.masker.as_ref().map(|masker| masker.guard_redactor()),
            )
        };
        let mut content = GuardInputContent::from_texts(texts);
        if let GuardVerdict::Blocked { .. } = guard_check
            .evaluate(direction, redactor, &mut content)
            .await?
        {
            for text in content.texts {
                *text = "*".to_owned();
            }
        }
        Ok(())
    }

    pub(super) fn mask_quotation(&self, text: &str) -> String {
        self.mask_unless_stopped(text)
            .unwrap_or_else(|| "*".to_owned())
    }

    fn mask_unless_stopped(&self, text: &str) -> Option<String> {
        check_escape_depth(text).ok()?;
        let Some(masker) = &self.masker else {
            return Some(text.to_owned());
        };
        let list = &masker.word_list_check.list;
        let check = |direction, text: &str| {
            let mut findings = FilterFindings::default();
            let masked = TextFilter::new(list.clone(), direction, TextSyntax::Plain)
                .check(text, &mut findings);
            findings
                .rejecting_category(list)
                .is_none()
                .then_some(masked)
        };
        check(
            FilterDirection::Output,
            &check(FilterDirection::Input, text)?,
        )
    }

    /// Returns the findings if the word list stops the texts, or if their escapes are nested too deeply.
    fn findings_if_stopped(&self, mut texts: RequestTextsToCheck<'_>) -> Option<FilterFindings> {
        let mut trial_masker = self.masker.as_ref().map(|masker| masker.for_local_model());
        if masker::mask_texts(trial_masker.as_deref_mut(), &mut texts).is_err() {
            return Some(FilterFindings::default());
        }
        let word_list_check = trial_masker?.word_list_check;
        word_list_check
            .rejecting_category()
            .is_some()
            .then_some(word_list_check.findings)
    }
}

/// All that a client reads of a source.
fn client_texts(source: &mut PassageSearchHit) -> impl Iterator<Item = &mut String> {
    let attributes = source
        .attributes
        .values_mut()
        .filter_map(|value| match value {
            Value::String(text) => Some(text),
            _ => None,
        });
    attributes.chain(&mut source.passage.subject).chain([
        &mut source.filename,
        &mut source.passage.heading,
        &mut source.passage.text,
    ])
}
