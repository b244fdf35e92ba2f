//! Reports what a project's word list and guard find in a text if it is a prompt. No model runs.

use izar_common::id::TurnId;
use izar_state::filter::{CategoryHitCount, FilterDirection, FilterVerdict, WordListCategory};

use super::GatedTextPurpose;
use super::walk::RequestTextsToCheck;
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::guards::GuardVerdict;

/// What the word list and the guard have found in a text.
#[derive(Debug, Default)]
pub struct ModerationResult {
    /// Which of `word_list` and `guard` have checked the text.
    pub checked_by: Vec<&'static str>,
    pub hits: Vec<CategoryHitCount>,
    /// Why the guard blocks the text.
    pub block_reason: Option<String>,
}

impl InferenceService {
    /// Checks one text. It never fails open, because the verdict is all that the caller wants.
    pub async fn moderate(
        &self,
        caller: &ApiCaller,
        turn: TurnId,
        mut text: String,
    ) -> Result<ModerationResult, Error> {
        let mut gate = self
            .content_gate(caller, turn, None, GatedTextPurpose::Moderation)
            .await?;
        let mut moderation = ModerationResult::default();
        if let Some(guard_check) = &mut gate.guard_check {
            guard_check.settings.fails_open = false;
        }
        gate.run_checks(RequestTextsToCheck::from_strings("input", vec![&mut text]))
            .await?;

        let gate_result = gate.into_result();
        if let Some(word_list_check) = gate_result.word_list_check
            && word_list_check.list.categories().iter().any(judges_prompts)
        {
            moderation.checked_by.push("word_list");
            moderation.hits = word_list_check.hits();
        }
        if let Some(guard_check) = gate_result.guard_check {
            moderation.checked_by.push("guard");
            moderation
                .hits
                .extend(guard_check.to_hit(&guard_check.prompt_verdict));
            if let GuardVerdict::Blocked { reason } = guard_check.prompt_verdict {
                moderation.block_reason = Some(reason);
            }
        }
        if moderation.checked_by.is_empty() {
            let message = "nothing can check this text, because this project has neither a word list for prompts nor \
                 a guard; ask an operator to run izar filters set or izar guards set";
            return Err(Error::Invalid {
                field: None,
                message: message.to_owned(),
            });
        }
        Ok(moderation)
    }
}

/// Placeholders are no verdict on a text.
fn judges_prompts(category: &WordListCategory) -> bool {
    category.direction != Some(FilterDirection::Output)
        && category.verdict != FilterVerdict::Pseudonymize
}
