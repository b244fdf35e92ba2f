//! Which exchanges and background requests belong to an end user. `erasures/users` explains how an exchange refers to
//! its user.

use std::collections::BTreeSet;

use izar_common::id::{ContextId, ItemId, ProjectId, TurnId};
use izar_common::wire::level;
use izar_tables::SecondaryIndexKind;

use super::ConversationExchange;
use super::background::BackgroundRequest;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::erasures::users::ExchangeErasureLink;
use crate::erasures::{ErasureBookkeepingEntry, ErasureRecord};
use crate::turns::TurnOpening;
use crate::turns::user::EndUserDigest;

impl ConversationExchange {
    /// The sources that are items.
    pub(super) fn cited_items(&self) -> impl Iterator<Item = ItemId> {
        let items = self
            .decoded_sources()
            .filter(|source| matches!(source, ExchangeErasureLink::Item(_)));
        items.map(ExchangeErasureLink::id)
    }

    fn user(&self) -> Option<EndUserDigest> {
        self.decoded_sources().find_map(ExchangeErasureLink::user)
    }

    fn decoded_sources(&self) -> impl Iterator<Item = ExchangeErasureLink> {
        self.sources
            .iter()
            .copied()
            .map(ExchangeErasureLink::decode)
    }
}

impl ReplicatedState {
    /// The turns of the user with these digests, for each context after `after` that has any. A turn that
    /// names nobody belongs to the user of its parent.
    pub fn contexts_of_user(
        &self,
        project: &ProjectId,
        digests: &[EndUserDigest],
        after: Option<ContextId>,
    ) -> impl Iterator<Item = Vec<ConversationExchange>> {
        let next = move |after: Option<ContextId>| {
            let from = after.map_or(0, |id| id.0.0).checked_add(1)?;
            let ids = digests
                .iter()
                .map(|user| ExchangeErasureLink::User(*user).id());
            ids.filter_map(|id| self.contexts_citing(project, id, from).next())
                .min()
        };
        std::iter::successors(next(after), move |last| next(Some(*last)))
            .filter_map(move |id| self.context(project, id, 0))
            .map(move |chain| turns_of_user(chain, digests))
            .filter(|turns| !turns.is_empty())
    }

    /// The background requests without an answer of the user with these digests.
    pub fn background_requests_of_user(
        &self,
        project: &ProjectId,
        digests: &[EndUserDigest],
    ) -> Vec<TurnId> {
        let belongs_to_user = |turn: &TurnId| {
            let user = self.submitter(project, *turn);
            user.is_some_and(|user| digests.contains(&user))
        };
        let turns = self
            .background_requests
            .of_project(project)
            .map(|request| request.turn);
        turns.filter(belongs_to_user).collect()
    }

    pub(crate) fn submit_for_user(
        &mut self,
        journal: &mut ApplyJournal,
        user: EndUserDigest,
        request: &BackgroundRequest,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        self.submit_background_request(journal, request, sealed)?;
        let mark = ErasureBookkeepingEntry::Submitter(request.project.clone(), request.turn, user);
        self.bulk.save(journal, &mark);
        Ok(())
    }

    /// The highest version of a user's erasure that any exchange of a project refers to.
    pub(crate) fn highest_cited_version(&self, project: &ProjectId) -> Option<u64> {
        let prefix = || SecondaryIndexKind::CitingTurns.key().name(project.as_str());
        let key_of = |version| prefix().id(ExchangeErasureLink::Version(version).id().0.0);
        let span = prefix()
            .prefix_range()
            .from(key_of(0))
            .before(key_of(u64::MAX));
        let entry = self.bulk.entries(span).next_back()?;
        let mut fields = entry.fields();
        fields.name::<ProjectId>();
        ExchangeErasureLink::decode(ItemId(TurnId(fields.id()))).version()
    }

    /// The sources of a turn that is stored now.
    pub(super) fn sources_with_user(&self, opening: &TurnOpening) -> Vec<ItemId> {
        let mut sources = opening.details.sources.clone();
        if self.level() >= level::FEATURE_LEVEL_3
            && let Some(user) = opening.facts().user
        {
            let erasure = self.user_erasure(&opening.project, user);
            sources.extend(erasure.map(|erasure| ExchangeErasureLink::Version(erasure.at_ms).id()));
            sources.push(ExchangeErasureLink::User(user).id());
        }
        sources
    }

    /// An erasure of an exchange's user that the exchange's site had not yet applied when it stored the exchange.
    pub(super) fn later_user_erasure(
        &self,
        exchange: &ConversationExchange,
    ) -> Option<ErasureRecord> {
        let erasure = self.user_erasure(&exchange.project, exchange.user()?)?;
        let applied = exchange
            .decoded_sources()
            .find_map(ExchangeErasureLink::version);
        (applied < Some(erasure.at_ms)).then_some(erasure)
    }
}

fn turns_of_user(
    mut chain: Vec<ConversationExchange>,
    digests: &[EndUserDigest],
) -> Vec<ConversationExchange> {
    // A parent always precedes its children.
    let mut user_turns = BTreeSet::new();
    for exchange in &chain {
        let belongs_to_user = match exchange.user() {
            Some(user) => digests.contains(&user),
            None => exchange
                .link
                .parent
                .is_some_and(|parent| user_turns.contains(&parent)),
        };
        user_turns.extend(belongs_to_user.then_some(exchange.turn));
    }
    chain.retain(|exchange| user_turns.contains(&exchange.turn));
    chain
}
