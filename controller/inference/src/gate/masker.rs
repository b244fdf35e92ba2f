//! Applies a word list to the texts of a request, and refuses those whose escapes are nested too deeply.
//!
//! A text with a blocked or refused term is replaced as a whole, so that it reaches no model, now or in a
//! later turn of a stored conversation. It stops the request only if it is new.

use izar_common::id::TurnId;
use izar_state::filter::{
    FilterDirection, FilterFindings, MaskLabeler, PseudonymTable, TextFilter, TextSyntax,
    check_escape_depth,
};

use super::ModelLocation;
use super::walk::{
    MaskingTextKind, RequestTextDescriptor, RequestTextRecency, RequestTextsToCheck,
};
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
    labeler: MaskLabeler,
    location: ModelLocation,
}

/// The result of applying a word list to one text.
enum WordListMaskOutcome {
    Unchanged,
    Changed(String),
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
        // A pseudonym is restored in the spelling that was seen first, so exact values are visited first.
        if let Some(masker) = masker
            .as_deref_mut()
            .filter(|candidate| candidate.location == ModelLocation::Provider)
        {
            texts.visit(&mut |position, text| {
                Ok(masker
                    .mask_exact_value(position, text)?
                    .into_replacement(position, &mut withheld_fields))
            })?;
        }
        texts.visit(&mut |position, text| {
            let outcome = match (check_escape_depth(text), &mut masker) {
                // The client could not repair a stored turn, so the text is withheld instead of failing the request.
                (Err(_), _) if position.age == RequestTextRecency::Stored => {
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
            Ok(outcome.into_replacement(position, &mut withheld_fields))
        })
    };
    if is_long {
        offload(mask_all)?
    } else {
        mask_all()?
    }
    Ok(withheld_fields)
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
            location == ModelLocation::Provider && word_list_check.list.pseudonymizes();
        Box::new(Self {
            word_list_check,
            pseudonyms: pseudonymizes.then(new_pseudonym_table),
            labeler,
            location,
        })
    }

    /// A masker with the same word list, as it applies to a local model, and without findings.
    pub fn for_local_model(&self) -> Box<Self> {
        let word_list_check = WordListWithPromptFindings {
            list: self.word_list_check.list.clone(),
            findings: FilterFindings::default(),
            ..self.word_list_check
        };
        Self::new(word_list_check, self.labeler.clone(), ModelLocation::Local)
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
            target_findings,
        );
        let is_stopped = target_findings.rejecting_category(list).is_some();
        if !may_stop {
            findings.merge(&separate_findings);
        }
        if is_stopped {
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
        if !is_exact(position.form) {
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
        let detail = "it has a name or a value that this project's word list masks, so it cannot go to a hosted model";
        Err(Error::unsupported(position.field, detail))
    }
}

impl WordListMaskOutcome {
    /// The replacement text, if there is one. Adds the field of a withheld earlier text to `withheld_fields`.
    fn into_replacement(
        self,
        position: RequestTextDescriptor<'_>,
        withheld_fields: &mut Vec<String>,
    ) -> Option<String> {
        let field = match (self, position.age) {
            (Self::Unchanged, _) => return None,
            (Self::Changed(text), _) => return Some(text),
            // The request goes no further, but its schemas must stay readable until it is recorded.
            (Self::Stopped, RequestTextRecency::New) if is_exact(position.form) => return None,
            (Self::Stopped, RequestTextRecency::New) => None,
            (Self::Stopped, RequestTextRecency::Earlier) => Some(position.field),
            (Self::Stopped, RequestTextRecency::Stored) => Some("stored_turns"),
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
        Some(placeholder.to_owned())
    }
}

/// Creates a table with a random tag. No input can know the tag, so text that looks like a placeholder stays text.
fn new_pseudonym_table() -> PseudonymTable {
    PseudonymTable::new(TurnId::random(0).seed())
}
