//! Erases what a project has stored for an end user. `erasures/users` explains what that covers.

use std::collections::BTreeSet;

use izar_common::id::ProjectId;

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::erasures::Erasure;
use crate::erasures::users::Cited;
use crate::turns::user::UserDigest;

impl State {
    pub(super) fn erase_user(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        digests: &[UserDigest],
    ) -> Result<(), Rejection> {
        let Some(found) = self.config.projects.get(project) else {
            return Err(Rejection::UnknownProject(project.to_string()));
        };
        let tenant = found.tenant.clone();
        // An exchange can arrive before the erasure that it names, whose clock may have been ahead.
        let cited = self.highest_cited_version(project);
        for user in digests {
            let previous = self.user_erasure(project, *user).map(|it| it.at_ms);
            let least = previous.max(cited).map_or(0, |it| it.saturating_add(1));
            let erasure = Erasure {
                tenant: tenant.clone(),
                project: project.clone(),
                turn: Some(Cited::User(*user).id().0),
                at_ms: step.at.ms().max(least),
                expires_ms: u64::MAX,
            };
            self.repeat_erasures(step, &[erasure]);
        }
        Ok(())
    }

    /// Erases the background requests of an erased user, and the turns that would be stored later. Returns
    /// how many were removed.
    pub(super) fn erase_unanswered(
        &mut self,
        step: &mut Step,
        erasure: &Erasure,
        user: UserDigest,
    ) -> u64 {
        let project = &erasure.project;
        let unanswered: BTreeSet<_> = self
            .turns()
            .filter(|turn| !turn.is_finished())
            .map(|turn| &turn.opening)
            .filter(|opening| opening.project == *project && opening.terms.link.is_some())
            .filter(|opening| opening.facts().user == Some(user))
            .map(|opening| opening.turn)
            .chain(self.backgrounds_of_user(project, &[user]))
            .collect();
        let expires_ms = self.expiry_ms(step, &erasure.tenant);
        let of_turn = |turn| Erasure {
            turn: Some(turn),
            expires_ms,
            ..erasure.clone()
        };
        let erasures = unanswered.into_iter().map(of_turn);
        erasures.map(|one| self.carry_out(step, &one)).sum()
    }
}
