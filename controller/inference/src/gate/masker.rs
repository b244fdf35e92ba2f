//! Applies a word list to the texts of a request, and refuses those whose escapes are nested too deeply.
//!
//! A new text with a blocked or refused term stops the request. It is replaced as a whole, so that it reaches no model
//! in a later turn of a stored conversation either. Any other text stops nothing, and loses only some `paragraphs`.

mod found_values;

use izar_common::id::TurnId;
use izar_state::filter::{
    FilterDirection, FilterFindings, FoundValues, MaskLabeler, PROVIDER_CATEGORY_NAME,
    PseudonymTable, TextFilter, TextSyntax, check_escape_depth,
};

use super::walk::{
    MaskingTextKind, RequestTextDescriptor, RequestTextRecency, RequestTextsToCheck,
};
use super::{ModelLocation, paragraphs};
use crate::error::Error;
use crate::guards::GuardWordListRedactor;
use crate::offload::offload;
use crate::word_lists::WordListWithPromptFindings;

/// Checking this much takes about a millisecond. More would delay the streams of other requests.
const MAX_INLINE_WORD_FILTER_BYTES: usize = 128 << 10;

/// Applies a word list to the prompt of one request, and collects the findings.
pub struct PromptMasker {
    pub word_list_check: WordListWithPromptFindings,
    /// Set if the request goes to a provider, and the word list pseudonymizes.
    pub pseudonyms: Option<PseudonymTable>,
    found_values: FoundValues,
    labeler: MaskLabeler,
    location: ModelLocation,
}

/// The result of applying a word list to one text.
enum WordListMaskOutcome {
    Unchanged,
    Changed(String),
    /// What is left of a text that would have been stopped.
    PartlyWithheld(String),
    Stopped,
}

/// Masks all texts. Returns the request's fields from which something was withheld.
pub fn mask_texts(
    mut masker: Option<&mut PromptMasker>,
    texts: &mut RequestTextsToCheck<'_>,
) -> Result<Vec<String>, Error> {
    let is_long = texts.bytes() > MAX_INLINE_WORD_FILTER_BYTES;
    let mut withheld_fields = Vec::new();
    let mut mask_all = || {
        // Only a provider's exact values are masked. A local model must be able to repeat them.
        if let Some(masker) = masker
            .as_deref_mut()
            .filter(|candidate| candidate.location != ModelLocation::Local)
        {
            texts.visit(&mut |position, text| {
                Ok(masker
                    .mask_exact_value(position, text)?
                    .into_replacement(position, &mut withheld_fields))
            })?;
        }
        texts.visit(&mut |position, text| {
            let outcome = match (check_escape_depth(text), &mut masker) {
                // The client could not repair its history, so the text is withheld instead of failing the request.
                (Err(_), _) if position.age != RequestTextRecency::New => {
                    WordListMaskOutcome::Stopped
                }
                (Err(error), _) => {
                    return Err(Error::invalid(
                        position.field,
                        format!("`{}`: {error}", position.field),
                    ));
                }
                (Ok(()), Some(masker)) if !is_exact(position.form) => {
                    masker.mask_text(position, text)
                }
                (Ok(()), _) => WordListMaskOutcome::Unchanged,
            };
            let outcome = match outcome {
                WordListMaskOutcome::Stopped => {
                    withhold_paragraphs(masker.as_deref_mut(), position, text)
                }
                other => other,
            };
            Ok(outcome.into_replacement(position, &mut withheld_fields))
        })
    };
    if is_long {
        offload(mask_all)?
    } else {
        mask_all()?
    }
    if let Some(masker) = masker.filter(|masker| !masker.found_values.is_empty()) {
        // This pass is slower, but most requests do not need it.
        let is_long = texts.bytes() > MAX_INLINE_WORD_FILTER_BYTES / 8;
        let mut hide_all = || masker.hide_found_values(texts, &mut withheld_fields);
        if is_long {
            offload(hide_all)?
        } else {
            hide_all()?
        }
    }
    Ok(withheld_fields)
}

/// Keeps and masks the other paragraphs of a stopped text, unless it is new or has no paragraphs.
fn withhold_paragraphs(
    mut masker: Option<&mut PromptMasker>,
    position: RequestTextDescriptor<'_>,
    text: &str,
) -> WordListMaskOutcome {
    if position.age == RequestTextRecency::New {
        return WordListMaskOutcome::Stopped;
    }
    // The first search has ended at the stop, but the values after it must be hidden in the other texts too.
    let values = masker.as_deref_mut().map_or_else(Vec::new, |masker| {
        let list = masker.word_list_check.list.clone();
        TextFilter::new(list, FilterDirection::Input, syntax_of(position.form))
            .locate(text, &mut masker.found_values)
    });
    if !matches!(
        position.form,
        MaskingTextKind::Prose | MaskingTextKind::ToolResult
    ) {
        return WordListMaskOutcome::Stopped;
    }
    // The rest is checked like any text, so a mistake in choosing paragraphs lets nothing through.
    let rest = paragraphs::withhold(text, &values);
    let Some(rest) = rest.filter(|rest| check_escape_depth(rest).is_ok()) else {
        return WordListMaskOutcome::Stopped;
    };
    match masker.map(|masker| masker.mask_text(position, &rest)) {
        None | Some(WordListMaskOutcome::Unchanged) => WordListMaskOutcome::PartlyWithheld(rest),
        Some(WordListMaskOutcome::Changed(masked)) => WordListMaskOutcome::PartlyWithheld(masked),
        Some(other) => other,
    }
}

fn syntax_of(form: MaskingTextKind) -> TextSyntax {
    match form {
        MaskingTextKind::ToolResult | MaskingTextKind::ToolArguments => TextSyntax::Json,
        MaskingTextKind::Prose | MaskingTextKind::Exact | MaskingTextKind::ExactNumber => {
            TextSyntax::Plain
        }
    }
}

fn is_exact(form: MaskingTextKind) -> bool {
    matches!(form, MaskingTextKind::Exact | MaskingTextKind::ExactNumber)
}

impl PromptMasker {
    pub fn new(
        word_list_check: WordListWithPromptFindings,
        labeler: MaskLabeler,
        location: ModelLocation,
    ) -> Box<Self> {
        let pseudonymizes =
            location != ModelLocation::Local && word_list_check.list.pseudonymizes();
        Box::new(Self {
            word_list_check,
            pseudonyms: pseudonymizes.then(new_pseudonym_table),
            found_values: FoundValues::default(),
            labeler,
            location,
        })
    }

    /// A masker with the same word list, as it applies to a local model, and without findings. It knows the same
    /// values.
    pub fn for_local_model(&self) -> Box<Self> {
        let word_list_check = WordListWithPromptFindings {
            list: self.word_list_check.list.clone(),
            findings: FilterFindings::default(),
            answer_schemas: None,
            ..self.word_list_check
        };
        let mut masker = Self::new(word_list_check, self.labeler.clone(), ModelLocation::Local);
        masker.found_values = self.found_values.clone();
        masker
    }

    /// Creates the redactor for the guard's copy. It has its own pseudonym table, so it cannot undo the prompt's
    /// placeholders.
    pub fn guard_redactor(&self) -> GuardWordListRedactor {
        GuardWordListRedactor {
            list: self.word_list_check.list.clone(),
            labeler: self.labeler.clone(),
            pseudonyms: self.pseudonyms.is_some().then(new_pseudonym_table),
        }
    }

    fn mask_text(
        &mut self,
        position: RequestTextDescriptor<'_>,
        text: &str,
    ) -> WordListMaskOutcome {
        if text.is_empty() {
            return WordListMaskOutcome::Unchanged;
        }
        if let Some(table) = self.pseudonyms.as_mut().filter(|_| position.has_images) {
            table.keep_line_breaks();
        }
        let may_stop = position.age == RequestTextRecency::New
            && self.word_list_check.rejecting_category().is_none();
        let WordListWithPromptFindings { list, findings, .. } = &mut self.word_list_check;
        let mut separate_findings = FilterFindings::default();
        let target_findings = if may_stop {
            &mut *findings
        } else {
            &mut separate_findings
        };

        let text_filter = TextFilter::new(
            list.clone(),
            FilterDirection::Input,
            syntax_of(position.form),
        );
        let masked = text_filter.check_prompt(
            text,
            &self.labeler,
            self.pseudonyms.as_mut(),
            &mut self.found_values,
            target_findings,
        );
        let stop_verdict = target_findings
            .rejecting_category(list)
            .map(|category| category.verdict);
        if let Some(verdict) = stop_verdict.filter(|_| position.age != RequestTextRecency::New) {
            // The other values are counted with the paragraphs that are kept.
            separate_findings = separate_findings.retain_verdict(list, verdict);
        }
        if !may_stop {
            findings.merge(&separate_findings);
        }
        self.word_list_check.note_labels(&masked);
        if stop_verdict.is_some() {
            WordListMaskOutcome::Stopped
        } else if masked == text {
            WordListMaskOutcome::Unchanged
        } else {
            WordListMaskOutcome::Changed(masked)
        }
    }

    /// Masks an exact value. It may go to a provider only if it would be restored unchanged.
    fn mask_exact_value(
        &mut self,
        position: RequestTextDescriptor<'_>,
        text: &str,
    ) -> Result<WordListMaskOutcome, Error> {
        if !is_exact(position.form) || self.is_harmless_bound(position, text) {
            return Ok(WordListMaskOutcome::Unchanged);
        }
        let outcome = self.mask_text(position, text);
        let WordListMaskOutcome::Changed(changed) = &outcome else {
            return Ok(outcome);
        };
        let is_restorable =
            |table: &PseudonymTable| table.restore(changed, TextSyntax::Plain) == text;
        if position.form == MaskingTextKind::Exact
            && self.pseudonyms.as_ref().is_some_and(is_restorable)
        {
            return Ok(outcome);
        }
        if position.age != RequestTextRecency::New {
            // No answer has to repeat the name in an earlier call.
            return Ok(WordListMaskOutcome::Stopped);
        }
        Err(Error::unsupported(
            position.field,
            &self.exact_value_refusal(),
        ))
    }

    /// Whether a schema's number is round, and only the default placeholders could mistake it for a personal one.
    fn is_harmless_bound(&self, position: RequestTextDescriptor<'_>, text: &str) -> bool {
        if position.form != MaskingTextKind::ExactNumber || !is_round_number(text) {
            return false;
        }
        let list = &self.word_list_check.list;
        let mut findings = FilterFindings::default();
        TextFilter::new(list.clone(), FilterDirection::Input, TextSyntax::Plain).check_prompt(
            text,
            &self.labeler,
            Some(&mut new_pseudonym_table()),
            &mut FoundValues::default(),
            &mut findings,
        );
        let hits = findings.hits(list);
        hits.iter()
            .all(|hit| hit.category == PROVIDER_CATEGORY_NAME)
    }

    /// Says why an exact value cannot go to a provider.
    fn exact_value_refusal(&self) -> String {
        const BY_LIST: &str = "contains something that this project's word list hides";
        const BY_DEFAULT: &str = "looks like a personal number, which a provider gets only if it is allowed with `--real-numbers`";
        let cause = match (self.word_list_check.version, self.location.hides_numbers()) {
            (None, _) => BY_DEFAULT.to_owned(),
            (Some(_), false) => BY_LIST.to_owned(),
            (Some(_), true) => format!("{BY_LIST}, or {BY_DEFAULT}"),
        };
        format!(
            "it cannot go to a hosted model, because a name or a value in it, such as a `maximum` or an `enum`, {cause}"
        )
    }
}

/// Whether a number counts whole mebibytes or billions, or is one short of that, as bounds do. Of personal numbers,
/// about two in a million do.
fn is_round_number(text: &str) -> bool {
    let digits = text.trim_start_matches('-').trim_end_matches(".0");
    digits.parse::<u128>().is_ok_and(|number| {
        let is_round = |unit| number % unit == 0 || number % unit == unit - 1;
        is_round(1 << 20) || is_round(1_000_000_000)
    })
}

impl WordListMaskOutcome {
    /// The replacement text, if there is one. Adds the field of a withheld earlier text to `withheld_fields`.
    fn into_replacement(
        self,
        position: RequestTextDescriptor<'_>,
        withheld_fields: &mut Vec<String>,
    ) -> Option<String> {
        let rest = match (self, position.age) {
            (Self::Unchanged, _) => return None,
            (Self::Changed(text), _) => return Some(text),
            // The request goes no further, but its schemas must stay readable until it is recorded.
            (Self::Stopped, RequestTextRecency::New) if is_exact(position.form) => return None,
            (Self::Stopped, _) => None,
            (Self::PartlyWithheld(rest), _) => Some(rest),
        };
        let field = match position.age {
            RequestTextRecency::New => None,
            RequestTextRecency::Earlier => Some(position.field),
            RequestTextRecency::Stored => Some("stored_turns"),
        };
        if let Some(field) =
            field.filter(|field| !withheld_fields.iter().any(|known| known == field))
        {
            withheld_fields.push(field.to_owned());
        }
        let placeholder = match position.form {
            MaskingTextKind::Prose | MaskingTextKind::ToolResult => "*",
            MaskingTextKind::ToolArguments => "{}",
            MaskingTextKind::Exact | MaskingTextKind::ExactNumber => "withheld",
        };
        Some(rest.unwrap_or_else(|| placeholder.to_owned()))
    }
}

/// Creates a table with a random tag. No input can know the tag, so text that looks like a placeholder stays text.
fn new_pseudonym_table() -> PseudonymTable {
    PseudonymTable::new(TurnId::random(0).seed())
}
