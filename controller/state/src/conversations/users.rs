//! Which exchanges and background requests belong to an end user. `erasures/users` explains how they say so.

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, ProjectId, TurnId};
use izar_common::wire::level;

use super::Exchange;
use super::background::Background;
use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::bulk::Index;
use crate::erasures::users::Cited;
use crate::erasures::{Erasure, Mark};
use crate::turns::Opening;
use crate::turns::user::UserDigest;

impl Exchange {
    /// The sources that are items.
    pub(super) fn cited_items(&self) -> impl Iterator<Item = ItemId> {
        let items = self.cited().filter(|one| matches!(one, Cited::Item(_)));
        items.map(Cited::id)
    }

    fn user(&self) -> Option<UserDigest> {
        self.cited().find_map(Cited::user)
    }

    fn cited(&self) -> impl Iterator<Item = Cited> {
        self.sources.iter().copied().map(Cited::of)
    }
}

impl State {
    /// The turns of the user with these digests, for each context after `after` that has any. A turn that
    /// names nobody belongs to the user of its parent.
    pub fn contexts_of_user(
        &self,
        project: &ProjectId,
        digests: &[UserDigest],
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<Exchange>> {
        let next = move |after: Option<ContextId>| {
            let from = after.map_or(0, |id| id.0.0).checked_add(1)?;
            let ids = digests.iter().map(|user| Cited::User(*user).id());
            ids.filter_map(|id| self.citing(project, id, from).next())
                .min()
        };
        std::iter::successors(next(after), move |last| next(Some(*last)))
            .filter_map(move |id| self.context(project, id, 0))
            .map(move |chain| own_turns(chain, digests))
            .filter(|turns| !turns.is_empty())
    }

    /// That user's background requests without an answer.
    pub fn backgrounds_of_user(&self, project: &ProjectId, digests: &[UserDigest]) -> Vec<TurnId> {
        let is_own = |turn: &TurnId| {
            let user = self.submitter(project, *turn);
            user.is_some_and(|user| digests.contains(&user))
        };
        let turns = self.backgrounds.of(project).map(|request| request.turn);
        turns.filter(is_own).collect()
    }

    pub(crate) fn submit_for_user(
        &mut self,
        step: &mut Step,
        user: UserDigest,
        request: &Background,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        self.submit(step, request, sealed)?;
        let mark = Mark::Submitter(request.project.clone(), request.turn, user);
        self.bulk.save(step, &mark);
        Ok(())
    }

    /// The highest version of a user's erasure that any exchange of a project names.
    pub(crate) fn highest_cited_version(&self, project: &ProjectId) -> Option<u64> {
        let all = || Index::Citing.key().name(project.as_str());
        let at = |version| all().id(Cited::Version(version).id().0.0);
        let span = all().all().from(at(0)).before(at(u64::MAX));
        let entry = self.bulk.entries(span).next_back()?;
        let mut fields = entry.fields();
        fields.name::<ProjectId>();
        Cited::of(ItemId(TurnId(fields.id()))).version()
    }

    /// The sources of a turn that is stored now.
    pub(super) fn sources_with_user(&self, opening: &Opening) -> Vec<ItemId> {
        let mut sources = opening.details.sources.clone();
        if self.level() >= level::THIRD
            && let Some(user) = opening.facts().user
        {
            let erasure = self.user_erasure(&opening.project, user);
            sources.extend(erasure.map(|erasure| Cited::Version(erasure.at_ms).id()));
            sources.push(Cited::User(user).id());
        }
        sources
    }

    /// An erasure of an exchange's user that its site had not applied when it stored it.
    pub(super) fn later_user_erasure(&self, exchange: &Exchange) -> Option<Erasure> {
        let erasure = self.user_erasure(&exchange.project, exchange.user()?)?;
        let applied = exchange.cited().find_map(Cited::version);
        (applied < Some(erasure.at_ms)).then_some(erasure)
    }
}

fn own_turns(mut chain: Vec<Exchange>, digests: &[UserDigest]) -> Vec<Exchange> {
    // A parent always precedes its children.
    let mut own = BTreeSet::new();
    for exchange in &chain {
        let is_own = match exchange.user() {
            Some(user) => digests.contains(&user),
            None => exchange.link.parent.is_some_and(|it| own.contains(&it)),
        };
        own.extend(is_own.then_some(exchange.turn));
    }
    chain.retain(|exchange| own.contains(&exchange.turn));
    chain
}
