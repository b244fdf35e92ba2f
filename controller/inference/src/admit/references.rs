//! Puts the items of stored answers into a conversation that only names them.

use std::collections::BTreeMap;
use std::mem::discriminant;

use izar_common::chat::{Message, ToolCall};
use izar_common::id::TurnId;
use izar_text::reply::Kind;

use super::Query;
use crate::Inference;
use crate::auth::Caller;
use crate::contexts::Pieces;
use crate::error::Error;
use crate::generation::Piece;
use crate::input::{Prompt, Reference};
use crate::memory::{self, Charge};
use crate::output::call_id;
use crate::transcript::append;

/// The most text that references add to a prompt: about a million tokens.
const ADDED_BYTES: usize = 4 << 20;

/// A text, thinking, or a call.
#[derive(Debug, Default, PartialEq)]
struct Item {
    kind: Kind,
    /// For a call, the name of its tool.
    text: String,
    arguments: String,
}

/// Adds the items that a request refers to. Only answers of the caller's project are found.
pub async fn resolve(
    inference: &Inference,
    query: &mut Query,
    memory: &mut Charge,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = &mut query.prompt else {
        return Ok(());
    };
    // Another controller may have stored the answer a moment ago.
    inference.raft.read_index().await?;

    let mut by_turn: BTreeMap<TurnId, Vec<&Reference>> = BTreeMap::new();
    for reference in &query.options.references {
        by_turn.entry(reference.turn).or_default().push(reference);
    }
    let mut answers = BTreeMap::new();
    for (turn, references) in by_turn {
        let items = match read(inference, &query.caller, turn, memory.another()).await {
            Ok(answer) => numbered(&answer, &references),
            Err(Error::UnknownContext) => return Err(unknown(references[0])),
            Err(error) => return Err(error),
        };
        memory.grow(items.iter().map(Item::bytes).sum())?;
        answers.insert(turn, items);
    }

    // A reference is short, so without a limit a small body could make a prompt of any size.
    let mut room = ADDED_BYTES;
    for reference in &query.options.references {
        let item = find(&answers[&reference.turn], reference).ok_or_else(|| unknown(reference))?;
        room = room.checked_sub(item.bytes()).ok_or_else(|| {
            let message = format!(
                "the items that a request refers to may have at most {ADDED_BYTES} bytes together"
            );
            Error::invalid(query.prompt_field, message)
        })?;
        memory.grow(item.bytes())?;
        item.add_to(&mut chat.messages[reference.message], reference.turn);
    }
    Ok(())
}

fn unknown(reference: &Reference) -> Error {
    Error::UnknownItem {
        id: reference.id.clone(),
    }
}

async fn read(
    inference: &Inference,
    caller: &Caller,
    turn: TurnId,
    mut memory: Charge,
) -> Result<Pieces, Error> {
    let tree = inference.contexts.tree(caller, turn)?;
    let exchange = tree
        .iter()
        .find(|exchange| exchange.turn == turn)
        .ok_or(Error::UnknownContext)?;
    memory.grow(memory::BODY_COPIES * exchange.bytes as usize)?;
    let stored = inference.contexts.exchange(&exchange.tenant, turn).await?;
    Ok(stored.answer)
}

/// The items of an answer as the client got them. A whole answer has all text before its calls, and
/// a stream has the model's order. Which one it was is not stored, so the references decide.
fn numbered(answer: &Pieces, references: &[&Reference]) -> Vec<Item> {
    let whole = items(answer.joined().pieces());
    if references
        .iter()
        .all(|reference| find(&whole, reference).is_some())
    {
        return whole;
    }
    items(answer.iter())
}

fn items<'a>(pieces: impl Iterator<Item = Piece<'a>>) -> Vec<Item> {
    let mut items: Vec<Item> = Vec::new();
    for Piece { kind, text, .. } in pieces {
        match items.last_mut() {
            Some(last) if matches!(kind, Kind::Arguments(_)) => last.arguments.push_str(text),
            Some(last) if last.kind == kind => last.text.push_str(text),
            _ => items.push(Item {
                kind,
                text: text.to_owned(),
                arguments: String::new(),
            }),
        }
    }
    // An empty answer has an empty message.
    if items.is_empty() {
        items.push(Item::default());
    }
    items
}

fn find<'a>(items: &'a [Item], reference: &Reference) -> Option<&'a Item> {
    let item = items.get(reference.index)?;
    (discriminant(&item.kind) == discriminant(&reference.kind)).then_some(item)
}

impl Item {
    fn bytes(&self) -> usize {
        self.text.len() + self.arguments.len()
    }

    fn add_to(&self, message: &mut Message, turn: TurnId) {
        match self.kind {
            Kind::Text => append(&mut message.content, &self.text),
            Kind::Reasoning => append(message.reasoning.get_or_insert_default(), &self.text),
            Kind::Call(number) | Kind::Arguments(number) => message.calls.push(ToolCall {
                id: call_id(turn, 0, number),
                name: self.text.clone(),
                arguments: self.arguments.clone(),
            }),
        }
    }
}
