//! The texts of stored conversations: sealed before they are replicated, opened when they are read.
//!
//! Each text is bound to its tenant and its turn, so it cannot be opened anywhere else.

pub mod entries;
mod images;

use std::sync::Arc;

use izar_common::chat::{ChatMessage, MessageRole, TokenUsage, ToolCall};
use izar_common::clock::wall_ms;
use izar_common::id::{ContextId, ProjectId, TenantId, TurnId};
use izar_consensus::raft::RaftHandle;
use izar_state::base::text::SealedTextId;
use izar_state::command::{Command, CommandReply};
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::{ReplicatedState, reports};
use izar_text::answer_parser::AnswerPartKind;
use serde::{Deserialize, Serialize};

use crate::auth::ApiCaller;
use crate::budget::MemoryAndThreadBudget;
use crate::error::Error;
use crate::generation::StreamEventContent;
use crate::memory::MemoryReservation;
use crate::output::{AnswerChoice, AnswerMetadata, ChoiceEnding, tool_call_id};
use crate::sealed_texts::StoredTextCipher;

/// A turn that is added to a context if it finishes.
#[derive(Debug)]
pub struct PendingConversationExchange {
    pub link: TurnConversationLink,
    /// What the client says in this turn.
    pub messages: Vec<ChatMessage>,
    /// Set if the client can fetch the answer again.
    pub metadata: Option<AnswerMetadata>,
    /// Whether it is an entry of a conversation (`entries`).
    pub is_conversation_entry: bool,
}

/// The pieces of an answer, without log-probabilities.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredAnswerParts(Vec<(AnswerPartKind, String)>);

/// The text of an exchange, as it is sealed and stored: the client's messages and the answer.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredExchange {
    pub messages: Vec<ChatMessage>,
    pub answer: StoredAnswerParts,
    /// What else is needed to write the response again.
    pub receipt: Option<(AnswerMetadata, ChoiceEnding, TokenUsage)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    images: Vec<images::StoredImageRef>,
    /// Set if it belongs to a conversation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<entries::ConversationMetadataUpdate>,
}

/// An earlier turn: what the client said, followed by the answer.
#[derive(Debug)]
pub struct PastTurn {
    pub turn: TurnId,
    pub messages: Vec<ChatMessage>,
}

impl PendingConversationExchange {
    /// Adds a piece to what is stored of the answer. The pieces of a background request stay apart, so
    /// that its events can be replayed.
    pub fn collect_piece(&self, answer: &mut StoredAnswerParts, piece: StreamEventContent<'_>) {
        let is_replayed = self
            .metadata
            .as_ref()
            .is_some_and(|metadata| metadata.background);
        match answer.0.last_mut() {
            // No client could fetch this reasoning again.
            _ if self.metadata.is_none() && piece.kind == AnswerPartKind::Reasoning => {}
            Some((kind, text)) if *kind == piece.kind && !is_replayed => text.push_str(piece.text),
            _ => answer.0.push((piece.kind, piece.text.to_owned())),
        }
    }

    /// Completes the exchange with its answer.
    pub fn into_stored(
        self,
        answer: StoredAnswerParts,
        ending: &ChoiceEnding,
        usage: TokenUsage,
    ) -> StoredExchange {
        StoredExchange {
            messages: self.messages,
            answer,
            receipt: self
                .metadata
                .map(|metadata| (metadata, ending.clone(), usage)),
            images: Vec::new(),
            entry: self
                .is_conversation_entry
                .then(entries::ConversationMetadataUpdate::default),
        }
    }
}

impl StoredAnswerParts {
    pub fn iter(&self) -> impl Iterator<Item = StreamEventContent<'_>> {
        self.0.iter().map(|(kind, text)| StreamEventContent {
            kind: *kind,
            text,
            scored_tokens: &[],
        })
    }

    pub fn to_choice(&self) -> AnswerChoice {
        let mut choice = AnswerChoice::default();
        self.iter().for_each(|piece| choice.push(piece));
        choice
    }
}

impl StoredExchange {
    /// Its messages, with their images and the answer.
    pub fn into_past_turn(mut self, turn: TurnId) -> PastTurn {
        self.attach_images();
        if self.entry.is_some() && self.receipt.is_none() {
            let messages = self.messages;
            return PastTurn { turn, messages };
        }
        let AnswerChoice {
            text,
            reasoning,
            tool_calls,
            ..
        } = self.answer.to_choice();
        let mut answer = ChatMessage::new(MessageRole::Assistant, text);
        // Models read their earlier thoughts only while they work with tools.
        answer.reasoning = (!reasoning.is_empty() && !tool_calls.is_empty()).then_some(reasoning);
        for (index, call) in (0..).zip(tool_calls) {
            answer.calls.push(ToolCall {
                id: tool_call_id(turn, 0, index),
                name: call.name,
                arguments: call.arguments,
            });
        }
        self.messages.push(answer);
        PastTurn {
            turn,
            messages: self.messages,
        }
    }
}

/// Finds, reads and erases stored conversations.
pub struct ConversationStore {
    pub(crate) raft: RaftHandle,
    pub(crate) texts: Arc<StoredTextCipher>,
    pub(crate) budget: Arc<MemoryAndThreadBudget>,
}

impl ConversationStore {
    /// Finds a context of the caller's project, as far as this controller has applied the log.
    pub fn find_chain(
        &self,
        caller: &ApiCaller,
        id: ContextId,
    ) -> Result<Vec<ConversationExchange>, Error> {
        self.raft.state().read(
            |state| match state.context(&caller.project.id, id, wall_ms()) {
                Some(chain) => Ok(chain),
                None => Err(state
                    .missing_context_rejection(&caller.project.id, id)
                    .into()),
            },
        )
    }

    /// Finds the tree that contains a turn of the caller's project.
    pub fn find_tree(
        &self,
        caller: &ApiCaller,
        turn: TurnId,
    ) -> Result<Vec<ConversationExchange>, Error> {
        let project = &caller.project.id;
        self.raft
            .state()
            .read(|state| match state.context_tree(project, turn, wall_ms()) {
                Some(tree) => Ok(tree),
                None if state
                    .unfinished_background_requests()
                    .contains(&(project.clone(), turn)) =>
                {
                    Err(Error::ContextBusy)
                }
                None => Err(state
                    .missing_context_rejection(project, ContextId(turn))
                    .into()),
            })
    }

    /// Reads the texts of exchanges from disk, and reserves `memory` for them.
    pub async fn read_past_turns(
        &self,
        exchanges: &[ConversationExchange],
        memory: &mut MemoryReservation,
    ) -> Result<Vec<PastTurn>, Error> {
        let stored = self.read_exchanges(exchanges, memory).await?;
        let to_past_turn = |(stored, exchange): (StoredExchange, &ConversationExchange)| {
            stored.into_past_turn(exchange.turn)
        };
        Ok(stored
            .into_iter()
            .zip(exchanges)
            .map(to_past_turn)
            .collect())
    }

    async fn read_exchanges(
        &self,
        exchanges: &[ConversationExchange],
        memory: &mut MemoryReservation,
    ) -> Result<Vec<StoredExchange>, Error> {
        let Some(ConversationExchange {
            tenant,
            project,
            link,
            turn,
            ..
        }) = exchanges.last()
        else {
            return Ok(Vec::new());
        };
        memory.grow(
            exchanges
                .iter()
                .map(|exchange| exchange.bytes as usize)
                .sum(),
        )?;
        let turns = exchanges.iter().map(|exchange| exchange.turn);
        self.texts
            .open(tenant, turns.map(SealedTextId::exchange).collect())
            .await
            .map_err(|error| {
                let has_turn = |chain: Vec<ConversationExchange>| {
                    chain.iter().any(|exchange| exchange.turn == *turn)
                };
                let still_exists = self.raft.state().read(|state| {
                    state
                        .context(project, link.context, 0)
                        .is_some_and(has_turn)
                });
                if still_exists {
                    error
                } else {
                    Error::UnknownContext
                }
            })
    }

    /// Erases a turn of the caller's project, and all that follow from it.
    pub async fn erase(&self, caller: &ApiCaller, turn: TurnId) -> Result<(), Error> {
        // The state would take the id of an erased user for that of an erased turn, and report success.
        if izar_state::erasures::users::is_reserved_id(turn) {
            return Err(Error::UnknownContext);
        }
        let command = Command::Erase {
            project: caller.project.id.clone(),
            turn: Some(turn),
        };
        match self.raft.propose(command).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    /// Reads the text of one exchange.
    pub async fn read_exchange(
        &self,
        tenant: &TenantId,
        turn: TurnId,
    ) -> Result<StoredExchange, Error> {
        let texts = self.texts.open(tenant, vec![SealedTextId::exchange(turn)]);
        Ok(texts.await?.remove(0))
    }

    /// Lists a page of the contexts of the caller's project, on a thread of its key.
    pub async fn list(
        &self,
        caller: &ApiCaller,
        after: Option<ContextId>,
    ) -> Result<reports::ConversationListPage, Error> {
        let snapshot = self.raft.state().read(ReplicatedState::detached_copy);
        let project = caller.project.id.clone();
        let list = move || reports::list_contexts(&snapshot, &project, after);
        let page = self.budget.run_blocking(&caller.key.id, None, list).await?;
        page.ok_or(Error::ShuttingDown)
    }

    /// Whether a turn is a stored or a background response of a project.
    pub fn is_response(&self, project: &ProjectId, turn: TurnId) -> bool {
        self.raft.state().read(|state| {
            state.context_tree(project, turn, wall_ms()).is_some()
                || state.background_request(project, turn).is_some()
        })
    }
}
