//! Decides how much of a conversation belongs to an end user.
//!
//! The state knows the turns that name a user, and those that follow them. But a conversation often begins
//! without a name, because `/v1/conversations` has no field for one.

use std::collections::BTreeSet;
use std::sync::Arc;

use izar_common::id::ContextId;
use izar_state::ReplicatedState;
use izar_state::conversations::ConversationExchange;
use izar_state::erasures::users::is_reserved_id;

use super::{ControlApi, Error, ProjectEndUser, read_blocking};

/// A user's turns in one context.
pub(super) struct UserConversationTurns {
    pub context: ContextId,
    /// Sorted by their ids.
    pub turns: Vec<ConversationExchange>,
    pub first_turn_owner: FirstTurnOwnership,
}

/// To whom the first turn of a context belongs.
pub(super) enum FirstTurnOwnership {
    /// It names the user.
    Named,
    /// It names nobody, and the context has no other user.
    Implied,
    /// Others may depend on it.
    Shared,
}

impl ProjectEndUser {
    /// The user's turns in the first context after `after` in which the user has any.
    pub(super) async fn next_context_turns(
        &self,
        control: &ControlApi,
        state_copy: &Arc<ReplicatedState>,
        after: Option<ContextId>,
    ) -> Result<Option<UserConversationTurns>, Error> {
        let Self { project, digests } = self.clone();
        let state_copy = state_copy.clone();
        let find = move || {
            let user_turns = state_copy
                .contexts_of_user(&project, &digests, after)
                .next();
            Ok(user_turns.map(|user_turns| {
                (
                    state_copy.context(&project, user_turns[0].link.context, 0),
                    user_turns,
                )
            }))
        };
        let Some((all_turns, mut turns)) = read_blocking(find).await? else {
            return Ok(None);
        };
        let context = turns[0].link.context;
        let mut first_turn_owner = FirstTurnOwnership::Named;
        if let Some(all_turns) = all_turns.filter(|all_turns| all_turns[0].turn != turns[0].turn) {
            first_turn_owner = FirstTurnOwnership::Shared;
            if is_only_user(control, &turns, &all_turns).await {
                first_turn_owner = FirstTurnOwnership::Implied;
                turns = all_turns;
            }
        }
        turns.sort_by_key(|exchange| exchange.turn);
        Ok(Some(UserConversationTurns {
            context,
            turns,
            first_turn_owner,
        }))
    }
}

/// Whether all turns of a context belong to the user who has `user_turns`.
async fn is_only_user(
    control: &ControlApi,
    user_turns: &[ConversationExchange],
    all_turns: &[ConversationExchange],
) -> bool {
    let user_turns: BTreeSet<_> = user_turns.iter().map(|exchange| exchange.turn).collect();
    let others: Vec<_> = all_turns
        .iter()
        .filter(|exchange| !user_turns.contains(&exchange.turn))
        .collect();
    if others
        .iter()
        .flat_map(|exchange| &exchange.sources)
        .any(|id| is_reserved_id(id.0))
    {
        return false;
    }
    let parents: BTreeSet<_> = all_turns
        .iter()
        .filter_map(|exchange| exchange.link.parent)
        .collect();
    if !all_turns[0].link.branches
        || others
            .iter()
            .all(|exchange| parents.contains(&exchange.turn))
    {
        return true;
    }
    // A branch names nobody. Among responses, it may be a stranger's. A conversation branches whenever two
    // of its changes overlap. An unreadable text must not stop an erasure, which then lists the context.
    let first = control
        .deps
        .contexts
        .read_exchange(&all_turns[0].tenant, all_turns[0].turn);
    first.await.is_ok_and(|stored| stored.entry.is_some())
}
