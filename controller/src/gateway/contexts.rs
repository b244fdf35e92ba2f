//! The texts of stored conversations: sealed before they are replicated, opened when they are read.
//!
//! Each exchange is bound to its tenant, context and turn, so it cannot be opened anywhere else.
//! What a model thinks is not stored; chat templates leave it out of later prompts anyway.

use izar_common::chat::{Message, Role};
use izar_common::clock::wall_ms;
use izar_common::id::{ContextId, TurnId};

use super::Gateway;
use super::auth::Caller;
use super::error::Error;
use crate::state::contexts::Link;

/// A turn that is added to a context if it finishes.
#[derive(Debug)]
pub struct Pending {
    pub link: Link,
    /// What the client says in this turn.
    pub messages: Vec<Message>,
}

/// An earlier turn: what the client said, followed by the answer.
#[derive(Debug)]
pub struct Past {
    pub turn: TurnId,
    pub messages: Vec<Message>,
}

impl Pending {
    /// Encrypts the client's messages together with the answer.
    pub fn seal(&self, gateway: &Gateway, caller: &Caller, turn: TurnId, answer: &str) -> Vec<u8> {
        let said = self
            .messages
            .iter()
            .map(|message| (message.role, message.content.as_str()));
        let all: Vec<_> = said.chain([(Role::Assistant, answer)]).collect();
        let plain = serde_json::to_vec(&all).expect("strings are JSON");
        let key = gateway.master_key.of_tenant(&caller.tenant);
        key.seal(&place(self.link.context, turn), &plain)
    }
}

/// Reads a context of the caller's project, as far as this controller has applied the log.
pub fn read(gateway: &Gateway, caller: &Caller, id: ContextId) -> Result<Vec<Past>, Error> {
    let chain = gateway.raft.state().read(|state| {
        state
            .context(&caller.project.id, id, wall_ms())
            .map(<[_]>::to_vec)
            .ok_or_else(|| state.missing_context(&caller.project.id, id))
    });
    let key = gateway.master_key.of_tenant(&caller.tenant);
    let mut past = Vec::new();
    for exchange in chain? {
        let plain = key.open(&place(id, exchange.turn), &exchange.sealed).ok();
        let said: Vec<(Role, String)> = plain
            .and_then(|plain| serde_json::from_slice(&plain).ok())
            .ok_or_else(Error::wrong_master_key)?;
        let messages = said
            .into_iter()
            .map(|(role, text)| Message::new(role, text));
        past.push(Past {
            turn: exchange.turn,
            messages: messages.collect(),
        });
    }
    Ok(past)
}

fn place(ContextId(first): ContextId, turn: TurnId) -> Vec<u8> {
    [first.0.to_be_bytes(), turn.0.to_be_bytes()].concat()
}
