//! The second pass over a request: what the word list has found in one text is hidden in all of them.

use izar_state::filter::{PseudonymTable, TextSyntax};

use super::{PromptMasker, WordListMaskOutcome, is_exact, syntax_of};
use crate::error::Error;
use crate::gate::ModelLocation;
use crate::gate::walk::{MaskingTextKind, RequestTextRecency, RequestTextsToCheck};

/// The words of tools and schemas that no client has chosen. The name `Max` must not break `maximum`.
const SCHEMA_VOCABULARY: &str = "function name description parameters strict $schema $id $ref $defs $comment \
    definitions title default example examples deprecated nullable readOnly writeOnly discriminator type string \
    integer number boolean object array null enum const format pattern minLength maxLength minimum maximum \
    exclusiveMinimum exclusiveMaximum multipleOf properties required additionalProperties patternProperties \
    propertyNames minProperties maxProperties unevaluatedProperties dependencies dependentRequired dependentSchemas \
    items prefixItems additionalItems unevaluatedItems minItems maxItems uniqueItems contains minContains maxContains \
    allOf anyOf oneOf not if then else date time date-time duration email hostname uri uuid ipv4 ipv6";

impl PromptMasker {
    /// Adds to `withheld_fields` if an earlier call loses its name.
    pub(super) fn hide_found_values(
        &mut self,
        texts: &mut RequestTextsToCheck<'_>,
        withheld_fields: &mut Vec<String>,
    ) -> Result<(), Error> {
        // A local model gets exact values as they are, and a stopped request goes nowhere.
        let hides_exact_values = self.location != ModelLocation::Local
            && self.word_list_check.rejecting_category().is_none();
        let refusal = self.exact_value_refusal();
        let Self {
            word_list_check,
            pseudonyms,
            labeler,
            found_values,
            ..
        } = self;
        let list = word_list_check.list.clone();
        let hider = found_values.hider(&list, labeler);
        texts.visit(&mut |position, text| {
            let is_exact_value = is_exact(position.form);
            if is_exact_value && (!hides_exact_values || is_schema_word(text)) {
                return Ok(None);
            }
            let findings = &mut word_list_check.findings;
            let hidden = if is_exact_value {
                hider.hide_in_name(text, pseudonyms.as_mut(), findings)
            } else {
                hider.hide(
                    text,
                    syntax_of(position.form),
                    pseudonyms.as_mut(),
                    findings,
                )
            };
            let Some(changed) = hidden else {
                return Ok(None);
            };
            word_list_check.note_labels(&changed);

            let comes_back = |table: &PseudonymTable| {
                position.form == MaskingTextKind::Exact
                    && table.restore(&changed, TextSyntax::Plain)
                        == table.restore(text, TextSyntax::Plain)
            };
            if !is_exact_value || pseudonyms.as_ref().is_some_and(comes_back) {
                return Ok(Some(changed));
            }
            if position.age != RequestTextRecency::New {
                return Ok(WordListMaskOutcome::Stopped.into_replacement(position, withheld_fields));
            }
            Err(Error::unsupported(position.field, &refusal))
        })
    }
}

fn is_schema_word(text: &str) -> bool {
    SCHEMA_VOCABULARY.split(' ').any(|word| word == text)
}
