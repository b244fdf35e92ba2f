//! Says what a project's word list and guard make of a text as a prompt, without a model.

use izar_common::id::TurnId;
use izar_state::filter::Hit;

use super::Purpose;
use super::walk::Texts;
use crate::Inference;
use crate::auth::Caller;
use crate::error::Error;
use crate::guards::Verdict;

/// What was found in a text.
#[derive(Debug, Default)]
pub struct Moderation {
    /// `word_list` and `guard`, as far as they have read it.
    pub checked_by: Vec<&'static str>,
    pub hits: Vec<Hit>,
    /// Why the guard blocks it.
    pub reason: Option<String>,
}

impl Inference {
    /// Checks one text. It never fails open, because the verdict is all that the caller wants.
    pub async fn moderate(
        &self,
        caller: &Caller,
        turn: TurnId,
        mut text: String,
    ) -> Result<Moderation, Error> {
        let mut gate = self.gate(caller, turn, None, Purpose::Moderation).await?;
        let mut found = Moderation::default();
        if gate.is_open() {
            return Ok(found);
        }
        if let Some(guarding) = &mut gate.guarding {
            guarding.guard.fails_open = false;
        }
        gate.check(Texts::of_strings("input", vec![&mut text]))
            .await?;

        let passed = gate.pass();
        if let Some(screening) = passed.screening {
            found.checked_by.push("word_list");
            found.hits = screening.hits();
        }
        if let Some(guarding) = passed.guarding {
            found.checked_by.push("guard");
            found.hits.extend(guarding.hit(&guarding.verdict));
            if let Verdict::Blocked { reason } = guarding.verdict {
                found.reason = Some(reason);
            }
        }
        Ok(found)
    }
}
