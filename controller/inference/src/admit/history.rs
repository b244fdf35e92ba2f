//! Puts the earlier turns of a stored conversation before a request's own messages.
//!
//! If they do not all fit into the model's context, the request fails. With truncation, the system message stays, and
//! whole turns are left out, oldest first. They remain stored.

use std::collections::HashSet;

use izar_common::chat::{ChatMessage, Conversation, MessageRole};
use izar_common::id::{ContextId, TurnId};
use izar_common::image::AttachmentSource;
use izar_state::ReplicatedState;
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::turns::TurnOutcome;

use super::images::{self, all_attachments, pixel_bytes};
use super::tokenize::{chat_bytes, message_bytes};
use super::{PromptAwaitingAdmission, trim};
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::contexts::{PastTurn, PendingConversationExchange};
use crate::error::Error;
use crate::gate::ContentCheckProof;
use crate::input::{ConversationTarget, Prompt};
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;

/// The most that a client can have stored in one turn. With the answer, it must fit into a command.
pub const MAX_STORED_TURN_BYTES: usize = 1 << 20;

/// Which turns provide the system message.
#[derive(Clone, Copy, PartialEq)]
enum SystemMessageRetention {
    /// Each system message stays in its position, so that a new one does not change the cached prefix.
    All,
    /// Only the latest turn that has a system message.
    Latest,
}

/// The stored turns before a request, from when they are read until they have passed the gate.
pub(crate) struct ConversationHistory {
    /// Set if the turn is stored.
    link: Option<TurnConversationLink>,
    past: Vec<PastTurn>,
    /// This many of the oldest turns are known not to fit.
    skipped_turns: usize,
    /// The messages to store for this turn, if they differ from those of its prompt.
    stored_messages: Option<Vec<ChatMessage>>,
    _memory: MemoryReservation,
}

impl ConversationHistory {
    /// Reads the stored turns before a request. Returns `None` if it has nothing to do with stored conversations.
    pub(super) async fn load(
        inference: &InferenceService,
        model: &ResolvedModel,
        request: &mut PromptAwaitingAdmission,
        memory: &MemoryReservation,
    ) -> Result<Option<Self>, Error> {
        let (Some(store), Prompt::Chat(new_chat)) = (request.options.store, &request.prompt) else {
            return Ok(None);
        };
        let bytes = chat_bytes(new_chat) + request.options.echoed_fields.len();
        let (link, earlier_exchanges) =
            find_link_and_ancestors(inference, request, store, bytes).await?;

        let mut read_memory = memory.new_for_same_key();
        let mut past = inference
            .contexts
            .read_past_turns(&earlier_exchanges, &mut read_memory)
            .await?;
        if model.tokenizer.image_processor().is_none() && model.hosted.is_none() {
            for message in past.iter_mut().flat_map(|past| &mut past.messages) {
                images::replace_with_notes(model, message, &mut request.options.omissions);
            }
        }
        if !past.is_empty() || !request.options.references.is_empty() {
            check_tool_results(&past, &new_chat.messages, request.prompt_field)?;
        }
        Ok(Some(Self {
            link,
            past,
            skipped_turns: 0,
            stored_messages: None,
            _memory: read_memory,
        }))
    }

    /// Leaves out the turns that do not fit even before they are masked.
    pub(super) async fn skip_oldest_turns(
        &mut self,
        inference: &InferenceService,
        model: &ResolvedModel,
        request: &PromptAwaitingAdmission,
        memory: &MemoryReservation,
    ) -> Result<(), Error> {
        if let (Prompt::Chat(new_chat), false) = (&request.prompt, self.past.is_empty()) {
            self.skipped_turns = fit_to_context(inference, model, request, self, new_chat, memory)
                .await?
                .1;
        }
        Ok(())
    }

    /// All stored messages that the prompt may get.
    pub fn messages_mut(&mut self) -> Vec<&mut ChatMessage> {
        let (skipped, rest) = self.past.split_at_mut(self.skipped_turns);
        let skipped = skipped.iter_mut().flat_map(|past| &mut past.messages);
        let rest = rest.iter_mut().flat_map(|past| &mut past.messages);
        skipped
            .filter(|message| message.role == MessageRole::System)
            .chain(rest)
            .collect()
    }

    pub fn store_instead(&mut self, messages: Vec<ChatMessage>) {
        self.stored_messages = Some(messages);
    }

    /// Completes the prompt, and returns what will be stored.
    pub(super) async fn complete_prompt(
        mut self,
        inference: &InferenceService,
        model: &ResolvedModel,
        request: &mut PromptAwaitingAdmission,
        memory: &mut MemoryReservation,
        _: ContentCheckProof,
    ) -> Result<Option<PendingConversationExchange>, Error> {
        let Prompt::Chat(new_chat) = &request.prompt else {
            unreachable!("only a chat has a history");
        };
        if self.link.is_some() {
            let size = |messages: &[ChatMessage]| messages.iter().map(message_bytes).sum::<usize>();
            let stored_messages = self.stored_messages.as_ref().unwrap_or(&new_chat.messages);
            let bytes = chat_bytes(new_chat) - size(&new_chat.messages)
                + size(stored_messages)
                + request.options.echoed_fields.len();
            if bytes > MAX_STORED_TURN_BYTES {
                let message = "a stored turn is limited to 1 MiB; shorten it, or send it with `store` set to false";
                return Err(Error::invalid(request.prompt_field, message));
            }
            memory.grow(bytes + inline_image_bytes(stored_messages))?;
        }
        let pending_exchange = self.link.map(|link| PendingConversationExchange {
            link,
            messages: self
                .stored_messages
                .take()
                .unwrap_or_else(|| new_chat.messages.clone()),
            metadata: None,
            is_conversation_entry: matches!(
                request.options.store,
                Some(ConversationTarget::Conversation(_))
            ),
        });

        if !self.past.is_empty() {
            let (chat, skipped) =
                fit_to_context(inference, model, request, &self, new_chat, memory).await?;
            if skipped > 0 {
                request.options.omissions.add("stored_turns", "truncated");
            }
            memory.grow(pixel_bytes(&chat.images) - pixel_bytes(&new_chat.images))?;
            request.prompt = Prompt::Chat(chat);
        } else if let Prompt::Chat(new_chat) = &mut request.prompt {
            prepend_instructions(&mut new_chat.messages, &request.options.instructions);
        }
        Ok(pending_exchange)
    }
}

/// The messages of the last `count` stored turns that a turn follows, oldest first.
pub async fn recent_messages(
    inference: &InferenceService,
    caller: &ApiCaller,
    turn: TurnId,
    store: ConversationTarget,
    count: usize,
) -> Result<Vec<ChatMessage>, Error> {
    let (ConversationTarget::Continue(ContextId(known_turn))
    | ConversationTarget::Conversation(known_turn)
    | ConversationTarget::Branch {
        parent: Some(known_turn),
        ..
    }) = store
    else {
        return Ok(Vec::new());
    };
    inference.raft.read_index().await?;
    let earlier_exchanges = match store {
        ConversationTarget::Branch { parent, .. } => {
            ancestry(inference.contexts.find_tree(caller, known_turn)?, parent)
        }
        _ => {
            let chain = match store {
                ConversationTarget::Conversation(_) => {
                    inference
                        .contexts
                        .entry_exchanges(caller, known_turn)
                        .await?
                }
                _ => inference
                    .contexts
                    .find_chain(caller, ContextId(known_turn))?,
            };
            // A repeated turn is stored already.
            Vec::from_iter(
                chain
                    .into_iter()
                    .take_while(|exchange| exchange.turn != turn),
            )
        }
    };
    let last = &earlier_exchanges[earlier_exchanges.len().saturating_sub(count)..];
    let mut memory = inference
        .budget
        .new_reservation(&caller.tenant, &caller.key.id);
    let past = inference
        .contexts
        .read_past_turns(last, &mut memory)
        .await?;
    Ok(past
        .into_iter()
        .flat_map(|exchange| exchange.messages)
        .collect())
}

/// The size of the images that are stored with these messages.
fn inline_image_bytes(messages: &[ChatMessage]) -> usize {
    all_attachments(messages)
        .map(|attachment| match &attachment.source {
            AttachmentSource::Data(file) => file.len(),
            _ => 0,
        })
        .sum()
}

/// Returns the turn's link in its context if it is to be stored, and the exchanges before it.
async fn find_link_and_ancestors(
    inference: &InferenceService,
    request: &PromptAwaitingAdmission,
    store: ConversationTarget,
    bytes: usize,
) -> Result<(Option<TurnConversationLink>, Vec<ConversationExchange>), Error> {
    let caller = &request.caller;
    let turn = request.ctx.turn_id;
    let is_new = request.turn_kind.existing_turn().is_none();
    if !is_new
        || !matches!(
            store,
            ConversationTarget::New | ConversationTarget::Branch { parent: None, .. }
        )
    {
        // Another controller may have acknowledged the last turn a moment ago.
        inference.raft.read_index().await?;
    }
    let chain = match store {
        ConversationTarget::Continue(context) => inference.contexts.find_chain(caller, context)?,
        ConversationTarget::Branch {
            parent: Some(parent),
            ..
        } => inference.contexts.find_tree(caller, parent)?,
        ConversationTarget::Conversation(id) => {
            Box::pin(inference.contexts.entry_exchanges(caller, id)).await?
        }
        _ => Vec::new(),
    };

    let context = chain
        .first()
        .map_or(ContextId(turn), |first| first.link.context);
    let is_conversation = matches!(store, ConversationTarget::Conversation(_));
    let (parent, branches, should_store) = match store {
        ConversationTarget::Branch {
            parent,
            keep: should_store,
        } => (parent, true, should_store),
        _ => (chain.last().map(|head| head.turn), is_conversation, true),
    };
    // The other site may have been lost before it could send the record.
    let is_unrecorded = || {
        inference
            .raft
            .state()
            .read(|state| state.partner().is_some() && state.turn(&turn).is_none())
    };
    let link = if !is_new && !is_unrecorded() {
        recorded_link(inference, request)?
    } else if should_store {
        check_disk_space(inference, request, bytes).await?;
        Some(TurnConversationLink {
            context,
            parent,
            branches,
        })
    } else {
        None
    };
    let parent = link.map_or(parent, |link| link.parent);
    if is_conversation {
        // Turns that ran at the same time have the same parent, and all of them count.
        let last = chain
            .iter()
            .position(|exchange| Some(exchange.turn) == parent);
        return Ok((link, chain[..=last.ok_or(Error::UnknownContext)?].to_vec()));
    }
    Ok((link, ancestry(chain, parent)))
}

/// Checks that the disks have space for the turn. A background request was checked when it was accepted.
async fn check_disk_space(
    inference: &InferenceService,
    request: &PromptAwaitingAdmission,
    bytes: usize,
) -> Result<(), Error> {
    let caller = &request.caller;
    let is_accepted = |state: &ReplicatedState| {
        state
            .background_request(&caller.project.id, request.ctx.turn_id)
            .is_some()
    };
    match Box::pin(
        inference
            .raft
            .reserve_disk_space(Some(&caller.tenant), bytes),
    )
    .await
    {
        Err(_) if inference.raft.state().read(is_accepted) => Ok(()),
        reserved => Ok(reserved.map(drop)?),
    }
}

/// A repeated or resumed turn keeps its recorded link, whatever has followed it since.
fn recorded_link(
    inference: &InferenceService,
    request: &PromptAwaitingAdmission,
) -> Result<Option<TurnConversationLink>, Error> {
    let id = request.ctx.turn_id;
    let turn = inference
        .raft
        .state()
        .read(|state| state.turn(&id).cloned());
    let turn = turn
        .filter(|turn| turn.opening.key == request.caller.key.id)
        .ok_or(Error::UnknownStream)?;
    if let (Some(link), Some((_, TurnOutcome::Finished { .. }))) =
        (turn.opening.admission_terms.link, &turn.closed)
    {
        // An agent may still have an answer that was erased.
        let chain = inference
            .contexts
            .find_chain(&request.caller, link.context)?;
        if chain.iter().all(|exchange| exchange.turn != id) {
            return Err(Error::UnknownContext);
        }
    }
    Ok(turn.opening.admission_terms.link)
}

/// The exchanges from the first one to `last`, without other branches.
fn ancestry(
    chain: Vec<ConversationExchange>,
    mut last: Option<TurnId>,
) -> Vec<ConversationExchange> {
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

/// Checks that each tool result belongs to a tool call.
fn check_tool_results(
    past: &[PastTurn],
    new_messages: &[ChatMessage],
    field: &str,
) -> Result<(), Error> {
    let messages = past
        .iter()
        .flat_map(|past| &past.messages)
        .chain(new_messages);
    let call_ids: HashSet<_> = messages
        .flat_map(|message| &message.calls)
        .map(|call| &call.id)
        .collect();
    match new_messages
        .iter()
        .filter_map(|message| message.call_id.as_ref())
        .find(|id| !call_ids.contains(id))
    {
        Some(id) => Err(Error::invalid(
            field,
            format!("`{field}`: `{id:.100}` is not the `call_id` of an earlier function call"),
        )),
        None => Ok(()),
    }
}

/// Puts instructions first. Many chat templates take only one system message.
fn prepend_instructions(messages: &mut Vec<ChatMessage>, instructions: &str) {
    match messages.first_mut() {
        _ if instructions.is_empty() => {}
        Some(first) if first.role == MessageRole::System => {
            first.content = format!("{instructions}\n{}", first.content)
        }
        _ => messages.insert(0, ChatMessage::new(MessageRole::System, instructions)),
    }
}

/// Keeps as many turns as leave room for the answer. Returns the conversation, and how many turns it leaves out.
async fn fit_to_context(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &PromptAwaitingAdmission,
    history: &ConversationHistory,
    new_chat: &Conversation,
    memory: &MemoryReservation,
) -> Result<(Conversation, usize), Error> {
    let past = &history.past[..];
    let max_prompt_tokens = trim::prompt_token_limit(model, &request.options);
    let system_policy = match request.options.store {
        Some(ConversationTarget::Branch { .. } | ConversationTarget::Conversation(_)) => {
            SystemMessageRetention::All
        }
        _ => SystemMessageRetention::Latest,
    };
    let mut cut_points = if request.options.overflow.allows_truncation(model) {
        valid_cut_points(past, &new_chat.messages)
    } else {
        vec![0]
    };
    let image_reader = images::ImageAttachmentReader {
        inference,
        model,
        caller: &request.caller,
        pixel_limits: request.options.pixel_limits,
    };
    let required_turns = past.len() - cut_points[cut_points.len() - 1];
    let mut image_memory = memory.new_for_same_key();
    let past_images = match model.hosted {
        // A provider gets the files of images, which are loaded later.
        Some(_) => vec![Vec::new(); past.len()],
        None => {
            Box::pin(image_reader.read_past_turns(
                past,
                required_turns,
                &new_chat.images,
                max_prompt_tokens,
                &mut image_memory,
            ))
            .await?
        }
    };
    let first_loaded = past.len() - past_images.len();
    cut_points.retain(|cut| *cut >= first_loaded.max(history.skipped_turns));

    let candidate = |cut: usize| {
        let mut messages = join_turns(past, cut_points[cut], &new_chat.messages, system_policy);
        prepend_instructions(&mut messages, &request.options.instructions);
        let past_images = past_images[cut_points[cut] - first_loaded..]
            .iter()
            .flatten();
        Conversation {
            messages,
            images: past_images.chain(&new_chat.images).cloned().collect(),
            ..new_chat.clone()
        }
    };

    let chosen_cut = trim::first_fitting_candidate(
        inference,
        model,
        request,
        cut_points.len() - 1,
        candidate,
        memory,
    )
    .await?;
    Ok((candidate(chosen_cut), cut_points[chosen_cut]))
}

/// The numbers of turns that can be left out without separating a tool's result from its call. What the user
/// has added since the last answer stays.
fn valid_cut_points(past: &[PastTurn], new_messages: &[ChatMessage]) -> Vec<usize> {
    let last_role = |past: &PastTurn| {
        let mut roles = past.messages.iter().map(|message| message.role);
        roles.rfind(|role| matches!(role, MessageRole::User | MessageRole::Assistant))
    };
    let last_answer = past
        .iter()
        .rposition(|past| last_role(past) == Some(MessageRole::Assistant));
    let question_start =
        (last_answer.map_or(0, |at| at + 1)..past.len()).find(|at| last_role(&past[*at]).is_some());
    let turns = past
        .iter()
        .map(|past| &past.messages[..])
        .chain([new_messages])
        .enumerate()
        .take(question_start.unwrap_or(past.len()) + 1);
    let can_begin = |(at, messages): &(usize, &[ChatMessage])| {
        *at == 0
            || messages
                .iter()
                .all(|message| message.role != MessageRole::Tool)
    };
    turns.filter(can_begin).map(|(at, _)| at).collect()
}

/// Joins all turns but the first `skipped`, whose system messages still apply.
fn join_turns(
    past: &[PastTurn],
    skipped: usize,
    new_messages: &[ChatMessage],
    system_policy: SystemMessageRetention,
) -> Vec<ChatMessage> {
    let is_system = |message: &ChatMessage| message.role == MessageRole::System;
    let turns = || {
        past.iter()
            .map(|past| &past.messages[..])
            .chain([new_messages])
    };
    let mut messages: Vec<_> = turns().skip(skipped).flatten().cloned().collect();
    let system_turns: Vec<_> = match system_policy {
        SystemMessageRetention::All => turns().take(skipped).collect(),
        SystemMessageRetention::Latest => {
            messages.retain(|message| !is_system(message));
            Vec::from_iter(turns().rfind(|turn| turn.iter().any(is_system)))
        }
    };
    for message in system_turns
        .into_iter()
        .flatten()
        .rev()
        .filter(|message| is_system(message))
    {
        prepend_instructions(&mut messages, &message.content);
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_system_message_stays_when_its_turn_is_left_out() {
        let system = |text| ChatMessage::new(MessageRole::System, text);
        let user = |text| ChatMessage::new(MessageRole::User, text);
        let turns = [
            vec![system("old"), user("a")],
            vec![system("new"), user("b")],
            vec![user("c")],
        ];
        let past = turns.map(|messages| PastTurn {
            turn: TurnId(1),
            messages,
        });
        assert_eq!(
            join_turns(&past, 2, &[user("d")], SystemMessageRetention::Latest),
            [system("new"), user("c"), user("d")]
        );
        assert_eq!(
            join_turns(&past, 3, &[], SystemMessageRetention::All),
            [system("old\nnew")]
        );
    }

    /// Where turns can be cut, given a letter for each message. The last turn is the request's own.
    fn cuts_of(turns: &str) -> Vec<usize> {
        let role = |letter| match letter {
            'u' => MessageRole::User,
            'a' => MessageRole::Assistant,
            _ => MessageRole::Tool,
        };
        let turn = |letters: &str| PastTurn {
            turn: TurnId(1),
            messages: letters
                .chars()
                .map(|letter| ChatMessage::new(role(letter), ""))
                .collect(),
        };
        let mut past: Vec<_> = turns.split(' ').map(turn).collect();
        let own = past.pop().unwrap();
        valid_cut_points(&past, &own.messages)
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
