//! The one content gate for users' text: it applies a project's word list, and then its guard (an external moderation
//! service).
//!
//! `walk` lists the texts of a request, and `purpose` says which checks apply to them. Both are exhaustive, so a new
//! field or purpose does not compile until it is classified. Admission, a provider's request body and a stored entry
//! each need a [`ContentCheckProof`], which only this module can make. Answers are checked later, with the word list and the
//! guard that [`ContentGateResult`] carries.

mod chat;
mod echo;
mod guard_input;
mod masker;
mod moderation;
mod paragraphs;
mod passages;
mod purpose;
mod training;
mod transcript;
mod walk;

use std::sync::Arc;

use izar_common::chat::ChatMessage;
use izar_common::id::{ProjectId, TurnId};
use izar_state::access::external_services::ProviderAccess;
use izar_state::filter::{FilterVerdict, MaskLabeler, PseudonymTable};
use izar_text::ModelTokenizer;

use crate::InferenceService;
use crate::admit::embedding_inputs::EmbedOrRerankRequest;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::guards::RequestGuardChecker;
use crate::models::ResolvedModel;
use crate::word_lists::WordListWithPromptFindings;
use masker::PromptMasker;
pub use moderation::ModerationResult;
use purpose::{ContentCheckModes, GuardCheckScope, WordListEnforcementMode};
pub use purpose::{GatedTextPurpose, ModelLocation};
pub use training::{TrainingFileWordFilter, TrainingFileWordFilterHits};
pub use transcript::TranscriptFilter;
use walk::RequestTextsToCheck;

/// The omission kind of a text that the project's rules keep from the model.
const CONTENT_FILTER_OMISSION_KIND: &str = "content_filter";

/// The word list and the guard that apply to the texts of one request.
pub struct RequestContentGate {
    rules: ContentCheckModes,
    masker: Option<Box<PromptMasker>>,
    guard_check: Option<Box<RequestGuardChecker>>,
}

/// Proves that the texts of a request have been through the gate.
#[derive(Debug, Clone, Copy)]
pub struct ContentCheckProof(());

/// What the gate has found in a prompt, and the checks that its answer needs. A prompt that was stopped is still
/// admitted, so that its turn is recorded.
pub(crate) struct ContentGateResult {
    pub gate_proof: ContentCheckProof,
    pub word_list_check: Option<WordListWithPromptFindings>,
    pub guard_check: Option<Box<RequestGuardChecker>>,
    /// Set if personal data in the prompt was replaced by placeholders.
    pub pseudonyms: Option<Arc<PseudonymTable>>,
}

impl InferenceService {
    /// Creates the gate for one request. `model` is the name that the client asked for.
    pub async fn content_gate(
        &self,
        caller: &ApiCaller,
        turn: TurnId,
        model: Option<&str>,
        purpose: GatedTextPurpose,
    ) -> Result<RequestContentGate, Error> {
        let rules = purpose.rules();
        let guard_check = match rules.guard {
            GuardCheckScope::Off => None,
            GuardCheckScope::PromptAndAnswer => RequestGuardChecker::new(self, caller, turn, model),
            GuardCheckScope::Prompt => {
                RequestGuardChecker::new(self, caller, turn, model).map(|mut guard_check| {
                    guard_check.settings.checks_answers = false;
                    guard_check
                })
            }
        };
        let project = &caller.project.id;
        let word_list_check = self
            .begin_word_list_check(project, rules, guard_check.is_some())
            .await?;
        let masker = word_list_check
            .map(|check| PromptMasker::new(check, self.mask_labeler(project), rules.location));
        Ok(RequestContentGate {
            rules,
            masker,
            guard_check,
        })
    }

    /// Where a model runs, and what it may read of a project's texts.
    pub fn location_of(&self, model: &ResolvedModel, project: &ProjectId) -> ModelLocation {
        let Some(hosted_model) = &model.hosted else {
            return ModelLocation::Local;
        };
        let config = self.keys.config();
        let access = config.provider_access_of(project, &hosted_model.provider);
        ModelLocation::Provider {
            hides_numbers: access.is_none_or(ProviderAccess::hides_numbers),
        }
    }

    async fn begin_word_list_check(
        &self,
        project: &ProjectId,
        rules: ContentCheckModes,
        is_guarded: bool,
    ) -> Result<Option<WordListWithPromptFindings>, Error> {
        match rules.word_list {
            WordListEnforcementMode::Off => Ok(None),
            WordListEnforcementMode::GuardCopyOnly if !is_guarded => Ok(None),
            WordListEnforcementMode::GuardCopyOnly | WordListEnforcementMode::Enforced => {
                self.word_lists
                    .begin_check(&self.keys.config(), project, rules.location.hides_numbers())
                    .await
            }
        }
    }

    /// Every controller gives a masked number the same label, so stored turns and resumed streams need no table.
    fn mask_labeler(&self, project: &ProjectId) -> MaskLabeler {
        let pepper = self.pepper.clone();
        let project = project.clone();
        MaskLabeler::new(move |number: &[u8]| {
            let hash =
                pepper.keyed_hash_of(&[b"label of a number", project.as_str().as_bytes(), number]);
            *hash.0.first_chunk().expect("a hash has 32 bytes")
        })
    }
}

impl ContentGateResult {
    /// Whether the prompt has the label of a masked number.
    pub fn has_labels(&self) -> bool {
        let word_list_check = self.word_list_check.as_ref();
        word_list_check.is_some_and(|check| check.has_labels)
    }
}

impl RequestContentGate {
    /// Checks and rewrites texts that are not a turn's prompt. Fails if the word list or the guard stops them.
    pub async fn check_texts(
        mut self,
        field: &'static str,
        texts: Vec<&mut String>,
    ) -> Result<ContentCheckProof, Error> {
        if !self.has_no_checks() {
            Box::pin(self.run_checks(RequestTextsToCheck::from_strings(field, texts))).await?;
        }
        Ok(self.into_result_unless_stopped()?.gate_proof)
    }

    /// Checks and rewrites messages that are stored without an answer. Fails if the word list or the guard stops them.
    pub(crate) async fn check_entry(
        mut self,
        field: &'static str,
        messages: &mut [ChatMessage],
    ) -> Result<ContentGateResult, Error> {
        if !self.has_no_checks() {
            Box::pin(self.run_checks(RequestTextsToCheck::from_messages(field, messages))).await?;
        }
        self.into_result_unless_stopped()
    }

    /// Checks and rewrites the inputs of embeddings and rankings.
    pub(crate) async fn check_inputs(
        mut self,
        inputs: &mut EmbedOrRerankRequest,
        tokenizer: &Arc<ModelTokenizer>,
    ) -> Result<ContentGateResult, Error> {
        if !self.has_no_checks() {
            Box::pin(self.run_checks(RequestTextsToCheck::from_inputs(inputs, tokenizer)?)).await?;
        }
        Ok(self.into_result())
    }

    pub(crate) fn has_guard(&self) -> bool {
        self.guard_check.is_some()
    }

    /// Whether there is neither a word list nor a guard.
    fn has_no_checks(&self) -> bool {
        self.masker.is_none() && self.guard_check.is_none()
    }

    /// Applies the word list and then the guard. Returns the request's fields from which something was withheld.
    async fn run_checks(
        &mut self,
        mut texts: RequestTextsToCheck<'_>,
    ) -> Result<Vec<String>, Error> {
        let is_enforced = self.rules.word_list == WordListEnforcementMode::Enforced;
        let enforced_masker = self.masker.as_deref_mut().filter(|_| is_enforced);
        let withheld_fields = masker::mask_texts(enforced_masker, &mut texts)?;

        // A prompt that the word list only refuses can be stored and reach the model in a later turn, so the guard must
        // still check it.
        let rejecting_category = self
            .masker
            .as_ref()
            .and_then(|masker| masker.word_list_check.rejecting_category());
        if rejecting_category.is_some_and(|rejecting_category| {
            rejecting_category.verdict == FilterVerdict::Block || !self.rules.stores_refusals
        }) {
            self.guard_check = None;
        }
        if let Some(guard_check) = &mut self.guard_check {
            let redactor = self.masker.as_ref().map(|masker| masker.guard_redactor());
            Box::pin(guard_input::run_guard(guard_check, redactor, &mut texts)).await?;
        }
        if rejecting_category.is_none() {
            texts.check_tokens_unchanged()?;
        }
        Ok(withheld_fields)
    }

    fn into_result(self) -> ContentGateResult {
        let enforced_masker = self
            .masker
            .filter(|_| self.rules.word_list == WordListEnforcementMode::Enforced);
        let (word_list_check, pseudonyms) = enforced_masker
            .map(|masker| (masker.word_list_check, masker.pseudonyms))
            .unzip();
        ContentGateResult {
            gate_proof: ContentCheckProof(()),
            word_list_check,
            guard_check: self.guard_check,
            pseudonyms: pseudonyms
                .flatten()
                .filter(|table| !table.is_empty())
                .map(Arc::new),
        }
    }

    fn into_result_unless_stopped(self) -> Result<ContentGateResult, Error> {
        let gate_result = self.into_result();
        if let Some(rejecting_category) = gate_result
            .word_list_check
            .as_ref()
            .and_then(WordListWithPromptFindings::rejecting_category)
        {
            let category = rejecting_category.name.clone();
            return Err(Error::BlockedByWordList { category });
        }
        let blocked_error = gate_result
            .guard_check
            .as_ref()
            .and_then(|check| check.blocked_error());
        blocked_error.map_or(Ok(gate_result), Err)
    }
}
