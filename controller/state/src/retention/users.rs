//! Erases what a project has stored for an end user. `erasures/users` explains what that covers.

use std::collections::BTreeSet;

use izar_common::id::ProjectId;

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::erasures::ErasureRecord;
use crate::erasures::users::ExchangeErasureLink;
use crate::turns::user::EndUserDigest;

impl ReplicatedState {
    pub(super) fn erase_user(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        digests: &[EndUserDigest],
    ) -> Result<(), CommandRejection> {
        let Some(found) = self.config.projects.get(project) else {
            return Err(CommandRejection::UnknownProject(project.to_string()));
        };
        let tenant = found.tenant.clone();
        // An exchange can arrive before the erasure that it names, whose clock may have been ahead.
        let highest_cited = self.highest_cited_version(project);
        for user in digests {
            let previous = self
                .user_erasure(project, *user)
                .map(|erasure| erasure.at_ms);
            let min_at_ms = previous
                .max(highest_cited)
                .map_or(0, |at_ms| at_ms.saturating_add(1));
            let erasure = ErasureRecord {
                tenant: tenant.clone(),
                project: project.clone(),
                turn: Some(ExchangeErasureLink::User(*user).id().0),
                at_ms: journal.proposed_at.ms().max(min_at_ms),
                expires_ms: u64::MAX,
            };
            self.repeat_erasures(journal, &[erasure]);
        }
        Ok(())
    }

    /// Erases the background requests of an erased user, and the turns that would be stored later. Returns
    /// how many were removed.
    pub(super) fn erase_unanswered(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
        user: EndUserDigest,
    ) -> u64 {
        let project = &erasure.project;
        let unanswered: BTreeSet<_> = self
            .turns()
            .filter(|turn| !turn.is_finished())
            .map(|turn| &turn.opening)
            .filter(|opening| opening.project == *project && opening.admission_terms.link.is_some())
            .filter(|opening| opening.facts().user == Some(user))
            .map(|opening| opening.turn)
            .chain(self.background_requests_of_user(project, &[user]))
            .collect();
        let expires_ms = self.new_expiry_ms(journal, &erasure.tenant);
        let erasure_of_turn = |turn| ErasureRecord {
            turn: Some(turn),
            expires_ms,
            ..erasure.clone()
        };
        let erasures = unanswered.into_iter().map(erasure_of_turn);
        erasures
            .map(|one| self.execute_erasure(journal, &one))
            .sum()
    }
}
