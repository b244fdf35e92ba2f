//! The one gate for users' text: it applies a project's word list, and then its guard.
//!
//! `walk` lists the texts of a request, and `purpose` says what applies to them. Both are exhaustive, so a new
//! field or purpose does not compile until it is classified. Admission, a provider's body and a stored entry
//! each need a [`Checked`], which only this module can make. Answers are checked later, with the list and the
//! guard that [`Passed`] hands on.

mod chat;
mod judge;
mod list;
mod moderation;
mod passages;
mod purpose;
mod training;
mod walk;

use std::sync::Arc;

use izar_common::chat::Message;
use izar_common::id::{ProjectId, TurnId};
use izar_state::filter::{Labels, Pseudonyms, Verdict};
use izar_text::Text;

use crate::Inference;
use crate::admit::inputs::Inputs;
use crate::auth::Caller;
use crate::error::Error;
use crate::guards::Guarding;
use crate::screening::Screening;
use list::Masker;
pub use moderation::Moderation;
use purpose::{GuardRule, ListRule, Rules};
pub use purpose::{Purpose, Reach};
pub use training::{FileScreen, Screened};
use walk::Texts;

/// The kind of an omission: text that the project's rules keep from the model.
const WITHHELD: &str = "content_filter";

/// What applies to the texts of one request.
pub struct Gate {
    rules: Rules,
    masker: Option<Box<Masker>>,
    guarding: Option<Box<Guarding>>,
}

/// Shows that the texts of a request have been through the gate.
#[derive(Debug, Clone, Copy)]
pub struct Checked(());

/// What the gate has found, and what the answer needs. The prompt may be stopped; it is admitted even so, to be
/// recorded.
pub(crate) struct Passed {
    pub checked: Checked,
    pub screening: Option<Screening>,
    pub guarding: Option<Box<Guarding>>,
    /// Set if the prompt has placeholders.
    pub pseudonyms: Option<Arc<Pseudonyms>>,
}

impl Inference {
    /// Opens the gate for one request. `model` is the name that the client asked for.
    pub async fn gate(
        &self,
        caller: &Caller,
        turn: TurnId,
        model: Option<&str>,
        purpose: Purpose,
    ) -> Result<Gate, Error> {
        let rules = purpose.rules();
        let guarding = match rules.guard {
            GuardRule::Off => None,
            GuardRule::PromptAndAnswer => Guarding::new(self, caller, turn, model),
            GuardRule::Prompt => Guarding::new(self, caller, turn, model).map(|mut guarding| {
                guarding.guard.checks_answers = false;
                guarding
            }),
        };
        let project = &caller.project.id;
        let screening = self.screening(project, rules, guarding.is_some()).await?;
        let masker = screening.map(|one| Masker::new(one, self.labels(project), rules.reach));
        Ok(Gate {
            rules,
            masker,
            guarding,
        })
    }

    async fn screening(
        &self,
        project: &ProjectId,
        rules: Rules,
        is_guarded: bool,
    ) -> Result<Option<Screening>, Error> {
        match rules.list {
            ListRule::Off => Ok(None),
            ListRule::GuardCopy if !is_guarded => Ok(None),
            ListRule::GuardCopy | ListRule::Enforced => {
                self.word_lists.begin(&self.keys.config(), project).await
            }
        }
    }

    /// Every controller gives a number the same label, so stored turns and resumed streams need no table.
    fn labels(&self, project: &ProjectId) -> Labels {
        let (pepper, project) = (self.pepper.clone(), project.clone());
        Labels::new(move |number: &[u8]| {
            let hash =
                pepper.keyed_hash_of(&[b"label of a number", project.as_str().as_bytes(), number]);
            *hash.0.first_chunk().expect("a hash has 32 bytes")
        })
    }
}

impl Gate {
    /// Checks and changes texts that are no turn's prompt. A stop is an error.
    pub async fn texts(
        mut self,
        field: &'static str,
        texts: Vec<&mut String>,
    ) -> Result<Checked, Error> {
        if !self.is_open() {
            Box::pin(self.check(Texts::of_strings(field, texts))).await?;
        }
        Ok(self.pass_unless_stopped()?.checked)
    }

    /// Checks and changes messages that are stored without an answer. A stop is an error.
    pub(crate) async fn entry(
        mut self,
        field: &'static str,
        messages: &mut [Message],
    ) -> Result<Passed, Error> {
        if !self.is_open() {
            Box::pin(self.check(Texts::of_messages(field, messages))).await?;
        }
        self.pass_unless_stopped()
    }

    /// Checks and changes the inputs of embeddings and rankings.
    pub(crate) async fn inputs(
        mut self,
        inputs: &mut Inputs,
        tokenizer: &Arc<Text>,
    ) -> Result<Passed, Error> {
        if !self.is_open() {
            Box::pin(self.check(Texts::of_inputs(inputs, tokenizer)?)).await?;
        }
        Ok(self.pass())
    }

    pub(crate) fn has_guard(&self) -> bool {
        self.guarding.is_some()
    }

    /// Whether there is neither a list nor a guard.
    fn is_open(&self) -> bool {
        self.masker.is_none() && self.guarding.is_none()
    }

    /// Applies the list and then the guard. Returns the fields of which something was withheld.
    async fn check(&mut self, mut texts: Texts<'_>) -> Result<Vec<String>, Error> {
        let is_enforced = self.rules.list == ListRule::Enforced;
        let masker = self.masker.as_deref_mut().filter(|_| is_enforced);
        let withheld = list::apply(masker, &mut texts)?;

        // A prompt that the list only refuses can be stored, and so reach the model in a later turn.
        let stop = self.masker.as_ref().and_then(|one| one.screening.stop());
        if stop.is_some_and(|stop| stop.verdict == Verdict::Block || !self.rules.stores_refusals) {
            self.guarding = None;
        }
        if let Some(guarding) = &mut self.guarding {
            let veil = self.masker.as_ref().map(|one| one.veil());
            Box::pin(judge::judge(guarding, veil, &mut texts)).await?;
        }
        if stop.is_none() {
            texts.check_tokens()?;
        }
        Ok(withheld)
    }

    fn pass(self) -> Passed {
        let masker = self
            .masker
            .filter(|_| self.rules.list == ListRule::Enforced);
        let (screening, pseudonyms) = masker.map(|one| (one.screening, one.pseudonyms)).unzip();
        Passed {
            checked: Checked(()),
            screening,
            guarding: self.guarding,
            pseudonyms: pseudonyms
                .flatten()
                .filter(|all| !all.is_empty())
                .map(Arc::new),
        }
    }

    fn pass_unless_stopped(self) -> Result<Passed, Error> {
        let passed = self.pass();
        if let Some(stop) = passed.screening.as_ref().and_then(Screening::stop) {
            let category = stop.name.clone();
            return Err(Error::Blocked { category });
        }
        let blocked = passed.guarding.as_ref().and_then(|one| one.blocked());
        blocked.map_or(Ok(passed), Err)
    }
}
