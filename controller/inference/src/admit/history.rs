//! Puts the earlier turns of a stored conversation before a request's own messages.
//!
//! If they do not all fit into the model's context, the system message stays, and whole turns are
//! left out, oldest first, unless the client forbids that. They remain stored.

use std::collections::HashSet;

use izar_common::chat::{Conversation, Message, Role};
use izar_common::id::{ContextId, TurnId};
use izar_common::image::Source;
use izar_common::wire::level;
use izar_state::State;
use izar_state::command::Rejection;
use izar_state::conversations::{Exchange, Link};
use izar_state::turns::Outcome;

use super::images::{self, attachments, pixel_bytes};
use super::tokenize::{chat_bytes, message_bytes};
use super::{Query, trim};
use crate::Inference;
use crate::auth::Caller;
use crate::contexts::{Past, Pending};
use crate::error::Error;
use crate::gate::Checked;
use crate::input::{Overflow, Prompt, Store};
use crate::memory::Charge;
use crate::models::Served;

/// The most that a client can have stored in one turn. With the answer, it must fit into a command.
pub const TURN_BYTES: usize = 1 << 20;

/// Which turns provide the system message.
#[derive(Clone, Copy, PartialEq)]
enum System {
    /// Each stays in its place, so that a new one does not change the cached prefix.
    All,
    /// The latest one that has any.
    Latest,
}

/// The stored turns before a request, from when they are read until they have passed the gate.
pub(crate) struct History {
    /// Set if the turn is stored.
    link: Option<Link>,
    past: Vec<Past>,
    /// This many of the oldest turns are known not to fit.
    skipped: usize,
    /// What is stored of the request, if not the messages of its prompt.
    kept: Option<Vec<Message>>,
    _memory: Charge,
}

impl History {
    /// Returns `None` for a request that has nothing to do with stored conversations.
    pub(super) async fn recall(
        inference: &Inference,
        served: &Served,
        query: &mut Query,
        memory: &Charge,
    ) -> Result<Option<Self>, Error> {
        let (Some(store), Prompt::Chat(own)) = (query.options.store, &query.prompt) else {
            return Ok(None);
        };
        let bytes = chat_bytes(own) + query.options.repeated.len();
        let (link, earlier) = find(inference, query, store, bytes).await?;

        let mut reading = memory.another();
        let mut past = inference.contexts.read(&earlier, &mut reading).await?;
        if served.text.vision().is_none() && served.hosted.is_none() {
            for message in past.iter_mut().flat_map(|past| &mut past.messages) {
                images::omit_all(served, message, &mut query.options.omitted);
            }
        }
        if !past.is_empty() || !query.options.references.is_empty() {
            check_results(&past, &own.messages, query.prompt_field)?;
        }
        Ok(Some(Self {
            link,
            past,
            skipped: 0,
            kept: None,
            _memory: reading,
        }))
    }

    /// Leaves out the turns that do not fit even before they are masked.
    pub(super) async fn shorten(
        &mut self,
        inference: &Inference,
        served: &Served,
        query: &Query,
        memory: &Charge,
    ) -> Result<(), Error> {
        if let (Prompt::Chat(own), false) = (&query.prompt, self.past.is_empty()) {
            self.skipped = fit(inference, served, query, self, own, memory).await?.1;
        }
        Ok(())
    }

    /// All stored messages that the prompt may get.
    pub fn messages(&mut self) -> Vec<&mut Message> {
        let (skipped, rest) = self.past.split_at_mut(self.skipped);
        let skipped = skipped.iter_mut().flat_map(|past| &mut past.messages);
        let rest = rest.iter_mut().flat_map(|past| &mut past.messages);
        skipped
            .filter(|one| one.role == Role::System)
            .chain(rest)
            .collect()
    }

    pub fn store_instead(&mut self, messages: Vec<Message>) {
        self.kept = Some(messages);
    }

    /// Completes the prompt, and returns what will be stored.
    pub(super) async fn complete(
        mut self,
        inference: &Inference,
        served: &Served,
        query: &mut Query,
        memory: &mut Charge,
        _: Checked,
    ) -> Result<Option<Pending>, Error> {
        let Prompt::Chat(own) = &query.prompt else {
            unreachable!("only a chat has a history");
        };
        if self.link.is_some() {
            let size = |messages: &[Message]| messages.iter().map(message_bytes).sum::<usize>();
            let kept = self.kept.as_ref().unwrap_or(&own.messages);
            let bytes =
                chat_bytes(own) - size(&own.messages) + size(kept) + query.options.repeated.len();
            if bytes > TURN_BYTES {
                let message = "a stored turn is limited to 1 MiB; shorten it";
                return Err(Error::invalid(query.prompt_field, message));
            }
            memory.grow(bytes + file_bytes(inference, kept)?)?;
        }
        let pending = self.link.map(|link| Pending {
            link,
            messages: self.kept.take().unwrap_or_else(|| own.messages.clone()),
            head: None,
            is_entry: matches!(query.options.store, Some(Store::Conversation(_))),
        });

        if !self.past.is_empty() {
            let (chat, skipped) = fit(inference, served, query, &self, own, memory).await?;
            if skipped > 0 {
                query.options.omitted.add("stored_turns", "truncated");
            }
            memory.grow(pixel_bytes(&chat.images) - pixel_bytes(&own.images))?;
            query.prompt = Prompt::Chat(chat);
        } else if let Prompt::Chat(own) = &mut query.prompt {
            instruct(&mut own.messages, &query.options.instructions);
        }
        Ok(pending)
    }
}

/// The messages of the last `count` stored turns that a turn follows, oldest first.
pub async fn recent(
    inference: &Inference,
    caller: &Caller,
    turn: TurnId,
    store: Store,
    count: usize,
) -> Result<Vec<Message>, Error> {
    let (Store::Continue(ContextId(known))
    | Store::Conversation(known)
    | Store::Branch {
        parent: Some(known),
        ..
    }) = store
    else {
        return Ok(Vec::new());
    };
    inference.raft.read_index().await?;
    let earlier = match store {
        Store::Branch { parent, .. } => ancestry(inference.contexts.tree(caller, known)?, parent),
        _ => {
            let chain = match store {
                Store::Conversation(_) => inference.contexts.entry_exchanges(caller, known).await?,
                _ => inference.contexts.chain(caller, ContextId(known))?,
            };
            // A repeated turn is stored already.
            Vec::from_iter(chain.into_iter().take_while(|one| one.turn != turn))
        }
    };
    let last = &earlier[earlier.len().saturating_sub(count)..];
    let mut memory = inference.budget.open(&caller.tenant, &caller.key.id);
    let past = inference.contexts.read(last, &mut memory).await?;
    Ok(past.into_iter().flat_map(|one| one.messages).collect())
}

/// The size of the images that are stored with these messages.
fn file_bytes(inference: &Inference, messages: &[Message]) -> Result<usize, Error> {
    let mut bytes = 0;
    for attachment in attachments(messages) {
        // An older controller would continue the conversation without its images.
        let level = inference.raft.state().read(State::usable_level);
        if level < level::SECOND {
            let needed = level::SECOND;
            let detail = format!(
                "it cannot be stored: {}",
                Rejection::Level { needed, level }
            );
            return Err(Error::unsupported(&attachment.field, &detail));
        }
        if let Source::Data(file) = &attachment.source {
            bytes += file.len();
        }
    }
    Ok(bytes)
}

/// Finds the turn's place if it is to be stored, and the exchanges before it.
async fn find(
    inference: &Inference,
    query: &Query,
    store: Store,
    bytes: usize,
) -> Result<(Option<Link>, Vec<Exchange>), Error> {
    let (caller, turn) = (&query.caller, query.ctx.turn);
    let is_new = query.claim.turn().is_none();
    if !is_new || !matches!(store, Store::New | Store::Branch { parent: None, .. }) {
        // Another controller may have acknowledged the last turn a moment ago.
        inference.raft.read_index().await?;
    }
    let chain = match store {
        Store::Continue(context) => inference.contexts.chain(caller, context)?,
        Store::Branch {
            parent: Some(parent),
            ..
        } => inference.contexts.tree(caller, parent)?,
        Store::Conversation(id) => Box::pin(inference.contexts.entry_exchanges(caller, id)).await?,
        _ => Vec::new(),
    };

    let context = chain
        .first()
        .map_or(ContextId(turn), |first| first.link.context);
    let is_conversation = matches!(store, Store::Conversation(_));
    let (parent, branches, keep) = match store {
        Store::Branch { parent, keep } => (parent, true, keep),
        _ => (
            chain.last().map(|head| head.turn),
            is_conversation,
            Some(true),
        ),
    };
    let can_keep = || {
        // The rest is for clients that have asked for storage.
        let has_room = inference
            .raft
            .state()
            .read(|state| state.has_spare_storage(&caller.tenant));
        // Storing needs a quorum, which such a project does not want to depend on.
        has_room && bytes <= TURN_BYTES && !caller.project.available
    };
    // The other site may have been lost before it could send the record.
    let is_unrecorded = || {
        inference
            .raft
            .state()
            .read(|state| state.partner().is_some() && state.turn(&turn).is_none())
    };
    let link = match is_new || is_unrecorded() {
        true if !keep.unwrap_or_else(can_keep) => None,
        true => match check_disks(inference, query, bytes).await {
            Ok(()) => Some(Link {
                context,
                parent,
                branches,
            }),
            Err(Error::DiskFull) if keep.is_none() => None,
            Err(error) => return Err(error),
        },
        false => recorded_link(inference, query)?,
    };
    let parent = link.map_or(parent, |link| link.parent);
    if is_conversation {
        // Turns that ran at the same time have the same parent, and all of them count.
        let last = chain.iter().position(|one| Some(one.turn) == parent);
        return Ok((link, chain[..=last.ok_or(Error::UnknownContext)?].to_vec()));
    }
    Ok((link, ancestry(chain, parent)))
}

/// A request in the background was checked when it was accepted.
async fn check_disks(inference: &Inference, query: &Query, bytes: usize) -> Result<(), Error> {
    let caller = &query.caller;
    let is_accepted = |state: &State| {
        state
            .background(&caller.project.id, query.ctx.turn)
            .is_some()
    };
    match Box::pin(inference.raft.reserve(Some(&caller.tenant), bytes)).await {
        Err(_) if inference.raft.state().read(is_accepted) => Ok(()),
        reserved => Ok(reserved.map(drop)?),
    }
}

/// A repeated or resumed turn keeps its place, whatever has followed it since.
fn recorded_link(inference: &Inference, query: &Query) -> Result<Option<Link>, Error> {
    let id = query.ctx.turn;
    let turn = inference
        .raft
        .state()
        .read(|state| state.turn(&id).cloned());
    let turn = turn
        .filter(|turn| turn.opening.key == query.caller.key.id)
        .ok_or(Error::UnknownStream)?;
    if let (Some(link), Some((_, Outcome::Finished { .. }))) =
        (turn.opening.terms.link, &turn.closed)
    {
        // An agent may still have an answer that was erased.
        let chain = inference.contexts.chain(&query.caller, link.context)?;
        if chain.iter().all(|exchange| exchange.turn != id) {
            return Err(Error::UnknownContext);
        }
    }
    Ok(turn.opening.terms.link)
}

/// The exchanges from the first one to `last`, without other branches.
fn ancestry(chain: Vec<Exchange>, mut last: Option<TurnId>) -> Vec<Exchange> {
    let mut path = Vec::new();
    for exchange in chain.into_iter().rev() {
        if Some(exchange.turn) == last {
            last = exchange.link.parent;
            path.push(exchange);
        }
    }
    path.reverse();
    path
}

/// Checks that each result of a tool belongs to a call.
fn check_results(past: &[Past], own: &[Message], field: &str) -> Result<(), Error> {
    let messages = past.iter().flat_map(|past| &past.messages).chain(own);
    let calls: HashSet<_> = messages
        .flat_map(|message| &message.calls)
        .map(|call| &call.id)
        .collect();
    match own
        .iter()
        .filter_map(|message| message.call_id.as_ref())
        .find(|id| !calls.contains(id))
    {
        Some(id) => Err(Error::invalid(
            field,
            format!("`{field}`: `{id:.100}` is not the `call_id` of an earlier function call"),
        )),
        None => Ok(()),
    }
}

/// Puts instructions first. Many chat templates take only one system message.
fn instruct(messages: &mut Vec<Message>, instructions: &str) {
    match messages.first_mut() {
        _ if instructions.is_empty() => {}
        Some(first) if first.role == Role::System => {
            first.content = format!("{instructions}\n{}", first.content)
        }
        _ => messages.insert(0, Message::new(Role::System, instructions)),
    }
}

/// Keeps as many turns as leave room for the answer, and says how many it leaves out.
async fn fit(
    inference: &Inference,
    served: &Served,
    query: &Query,
    history: &History,
    own: &Conversation,
    memory: &Charge,
) -> Result<(Conversation, usize), Error> {
    let past = &history.past[..];
    let room = trim::room(served, query);
    let system = match query.options.store {
        Some(Store::Branch { .. } | Store::Conversation(_)) => System::All,
        _ => System::Latest,
    };
    let mut cuts = match query.options.overflow {
        Overflow::Refuse => vec![0],
        Overflow::TrimStored | Overflow::TrimAll => cuts(past, &own.messages),
    };
    let reader = images::Reader {
        inference,
        served,
        caller: &query.caller,
        pixels: query.options.pixels,
    };
    let (needed, mut copies) = (past.len() - cuts[cuts.len() - 1], memory.another());
    let earlier = match served.hosted {
        // A provider gets the files of images, which are loaded later.
        Some(_) => vec![Vec::new(); past.len()],
        None => Box::pin(reader.read_past(past, needed, &own.images, room, &mut copies)).await?,
    };
    let first = past.len() - earlier.len();
    cuts.retain(|cut| *cut >= first.max(history.skipped));

    let candidate = |cut: usize| {
        let mut messages = join(past, cuts[cut], &own.messages, system);
        instruct(&mut messages, &query.options.instructions);
        let earlier = earlier[cuts[cut] - first..].iter().flatten();
        Conversation {
            messages,
            images: earlier.chain(&own.images).cloned().collect(),
            ..own.clone()
        }
    };

    let skipped = trim::fewest(inference, served, query, cuts.len() - 1, candidate, memory).await?;
    Ok((candidate(skipped), cuts[skipped]))
}

/// The numbers of turns that can be left out without separating a tool's result from its call. What the user
/// has added since the last answer stays.
fn cuts(past: &[Past], own: &[Message]) -> Vec<usize> {
    let last_role = |past: &Past| {
        let mut roles = past.messages.iter().map(|message| message.role);
        roles.rfind(|role| matches!(role, Role::User | Role::Assistant))
    };
    let answered = past
        .iter()
        .rposition(|past| last_role(past) == Some(Role::Assistant));
    let asked =
        (answered.map_or(0, |at| at + 1)..past.len()).find(|at| last_role(&past[*at]).is_some());
    let turns = past
        .iter()
        .map(|past| &past.messages[..])
        .chain([own])
        .enumerate()
        .take(asked.unwrap_or(past.len()) + 1);
    let can_begin = |(at, messages): &(usize, &[Message])| {
        *at == 0 || messages.iter().all(|message| message.role != Role::Tool)
    };
    turns.filter(can_begin).map(|(at, _)| at).collect()
}

/// Joins all turns but the first `skipped`, whose system messages still apply.
fn join(past: &[Past], skipped: usize, own: &[Message], system: System) -> Vec<Message> {
    let is_system = |message: &Message| message.role == Role::System;
    let turns = || past.iter().map(|past| &past.messages[..]).chain([own]);
    let mut messages: Vec<_> = turns().skip(skipped).flatten().cloned().collect();
    let moved: Vec<_> = match system {
        System::All => turns().take(skipped).collect(),
        System::Latest => {
            messages.retain(|message| !is_system(message));
            Vec::from_iter(turns().rfind(|turn| turn.iter().any(is_system)))
        }
    };
    for message in moved
        .into_iter()
        .flatten()
        .rev()
        .filter(|message| is_system(message))
    {
        instruct(&mut messages, &message.content);
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_system_message_stays_when_its_turn_is_left_out() {
        let (system, user) = (
            |text| Message::new(Role::System, text),
            |text| Message::new(Role::User, text),
        );
        let turns = [
            vec![system("old"), user("a")],
            vec![system("new"), user("b")],
            vec![user("c")],
        ];
        let past = turns.map(|messages| Past {
            turn: TurnId(1),
            messages,
        });
        assert_eq!(
            join(&past, 2, &[user("d")], System::Latest),
            [system("new"), user("c"), user("d")]
        );
        assert_eq!(join(&past, 3, &[], System::All), [system("old\nnew")]);
    }

    /// Where turns can be cut, given a letter for each message. The last turn is the request's own.
    fn cuts_of(turns: &str) -> Vec<usize> {
        let role = |letter| match letter {
            'u' => Role::User,
            'a' => Role::Assistant,
            _ => Role::Tool,
        };
        let turn = |letters: &str| Past {
            turn: TurnId(1),
            messages: letters
                .chars()
                .map(|letter| Message::new(role(letter), ""))
                .collect(),
        };
        let mut past: Vec<_> = turns.split(' ').map(turn).collect();
        let own = past.pop().unwrap();
        cuts(&past, &own.messages)
    }

    #[test]
    fn the_result_of_a_tool_stays_with_its_call() {
        assert_eq!(cuts_of("ua ta ua t"), [0, 2]);
    }

    #[test]
    fn what_the_user_has_added_since_the_last_answer_stays() {
        assert_eq!(cuts_of("ua ua u"), [0, 1, 2]);
        assert_eq!(cuts_of("ua uau  u u"), [0, 1]);
        assert_eq!(cuts_of("u u"), [0]);
    }
}
