//! Resolves references to the output items of stored answers, and puts those items into the conversation.

use std::collections::BTreeMap;
use std::mem::discriminant;

use izar_common::chat::{ChatMessage, ToolCall};
use izar_common::id::TurnId;
use izar_text::answer_parser::AnswerPartKind;

use super::PromptAwaitingAdmission;
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::contexts::StoredAnswerParts;
use crate::conversation_builder::append_line;
use crate::error::Error;
use crate::generation::StreamEventContent;
use crate::input::{AnswerItemReference, Prompt};
use crate::memory::{self, MemoryReservation};
use crate::output::tool_call_id;

/// The most text that references add to a prompt: about a million tokens.
const MAX_REFERENCED_ANSWER_BYTES: usize = 4 << 20;

/// One output item of a stored answer: text, thinking, or a tool call.
#[derive(Debug, Default, PartialEq)]
struct StoredAnswerOutputItem {
    kind: AnswerPartKind,
    /// For a call, the name of its tool.
    text: String,
    arguments: String,
}

/// Adds the items that a request refers to. Only answers of the caller's project are found.
pub async fn resolve(
    inference: &InferenceService,
    request: &mut PromptAwaitingAdmission,
    memory: &mut MemoryReservation,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = &mut request.prompt else {
        return Ok(());
    };
    // Another controller may have stored the answer a moment ago.
    inference.raft.read_index().await?;

    let mut by_turn: BTreeMap<TurnId, Vec<&AnswerItemReference>> = BTreeMap::new();
    for reference in &request.options.references {
        by_turn.entry(reference.turn).or_default().push(reference);
    }
    let mut answers = BTreeMap::new();
    for (turn, references) in by_turn {
        let items =
            match read_answer(inference, &request.caller, turn, memory.new_for_same_key()).await {
                Ok(answer) => items_in_client_order(&answer, &references),
                Err(Error::UnknownContext) => return Err(unknown_item(references[0])),
                Err(error) => return Err(error),
            };
        memory.grow(items.iter().map(StoredAnswerOutputItem::bytes).sum())?;
        answers.insert(turn, items);
    }

    // A reference is short, so without a limit a small body could make a prompt of any size.
    let mut remaining_bytes = MAX_REFERENCED_ANSWER_BYTES;
    for reference in &request.options.references {
        let item = find_item(&answers[&reference.turn], reference)
            .ok_or_else(|| unknown_item(reference))?;
        remaining_bytes = remaining_bytes.checked_sub(item.bytes()).ok_or_else(|| {
            let message = format!(
                "the items that a request refers to may have at most {MAX_REFERENCED_ANSWER_BYTES} bytes together"
            );
            Error::invalid(request.prompt_field, message)
        })?;
        memory.grow(item.bytes())?;
        item.add_to(&mut chat.messages[reference.message_index], reference.turn);
    }
    Ok(())
}

fn unknown_item(reference: &AnswerItemReference) -> Error {
    Error::UnknownItem {
        id: reference.id.clone(),
    }
}

async fn read_answer(
    inference: &InferenceService,
    caller: &ApiCaller,
    turn: TurnId,
    mut memory: MemoryReservation,
) -> Result<StoredAnswerParts, Error> {
    let tree = inference.contexts.find_tree(caller, turn)?;
    let exchange = tree
        .iter()
        .find(|exchange| exchange.turn == turn)
        .ok_or(Error::UnknownContext)?;
    memory.grow(memory::BODY_COPIES_IN_MEMORY * exchange.bytes as usize)?;
    let stored = inference
        .contexts
        .read_exchange(&exchange.tenant, turn)
        .await?;
    Ok(stored.answer)
}

/// The items of an answer in the order in which the client got them. A non-streaming answer has all text before its
/// calls, and a stream has the model's order. Which one it was is not stored, so the references decide.
fn items_in_client_order(
    answer: &StoredAnswerParts,
    references: &[&AnswerItemReference],
) -> Vec<StoredAnswerOutputItem> {
    let non_streaming = group_into_items(answer.to_choice().pieces());
    if references
        .iter()
        .all(|reference| find_item(&non_streaming, reference).is_some())
    {
        return non_streaming;
    }
    group_into_items(answer.iter())
}

fn group_into_items<'a>(
    pieces: impl Iterator<Item = StreamEventContent<'a>>,
) -> Vec<StoredAnswerOutputItem> {
    let mut items: Vec<StoredAnswerOutputItem> = Vec::new();
    for StreamEventContent { kind, text, .. } in pieces {
        match items.last_mut() {
            Some(last) if matches!(kind, AnswerPartKind::Arguments(_)) => {
                last.arguments.push_str(text)
            }
            Some(last) if last.kind == kind => last.text.push_str(text),
            _ => items.push(StoredAnswerOutputItem {
                kind,
                text: text.to_owned(),
                arguments: String::new(),
            }),
        }
    }
    // An empty answer has an empty message.
    if items.is_empty() {
        items.push(StoredAnswerOutputItem::default());
    }
    items
}

fn find_item<'a>(
    items: &'a [StoredAnswerOutputItem],
    reference: &AnswerItemReference,
) -> Option<&'a StoredAnswerOutputItem> {
    let item = items.get(reference.index)?;
    (discriminant(&item.kind) == discriminant(&reference.kind)).then_some(item)
}

impl StoredAnswerOutputItem {
    fn bytes(&self) -> usize {
        self.text.len() + self.arguments.len()
    }

    fn add_to(&self, message: &mut ChatMessage, turn: TurnId) {
        match self.kind {
            AnswerPartKind::Text => append_line(&mut message.content, &self.text),
            AnswerPartKind::Reasoning => {
                append_line(message.reasoning.get_or_insert_default(), &self.text)
            }
            AnswerPartKind::Call(number) | AnswerPartKind::Arguments(number) => {
                message.calls.push(ToolCall {
                    id: tool_call_id(turn, 0, number),
                    name: self.text.clone(),
                    arguments: self.arguments.clone(),
                })
            }
        }
    }
}
