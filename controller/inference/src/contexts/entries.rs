//! Conversations: trees of stored turns that a client names by one id, and continues without knowing the last
//! turn.
//!
//! Each change is a further exchange, called an entry: a response, added messages, or new metadata. So a
//! conversation is sealed, replicated, audited, expired and erased like any other stored turn. A turn that
//! branches off by `previous_response_id` is in the same tree, but is no entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_common::chat::{ChatMessage, FinishReason, TokenUsage};
use izar_common::id::{ContextId, DeploymentId, TurnId};
use izar_common::tasks;
use izar_state::base::text::SealedTextId;
use izar_state::command::{Command, CommandReply};
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::turns::facts::NO_MODEL_REVISION;
use izar_state::turns::{TurnOpening, TurnOutcome, TurnQuotaCheckInputs, TurnRequestAuditDetails};
use serde::{Deserialize, Serialize};

use super::{ConversationStore, StoredAnswerParts, StoredExchange};
use crate::InferenceService;
use crate::admit::history::MAX_STORED_TURN_BYTES;
use crate::admit::{files, images, message_bytes};
use crate::answer::record;
use crate::audit_content::{self, AuditedRequestBody};
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::gate::{ContentCheckProof, GatedTextPurpose};
use crate::input::GenerationOptions;
use crate::memory::MemoryReservation;
use crate::request_context::RequestContext;
use crate::word_lists::WordListWithPromptFindings;

/// What records and usage name as the model of an entry that no model has answered.
const UNANSWERED_ENTRY_MODEL_NAME: &str = "conversations";

/// The field of a request that has the messages.
const CONVERSATION_ITEMS_FIELD_NAME: &str = "items";

/// What an entry has besides its messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConversationMetadataUpdate {
    /// Replaces the conversation's metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// An entry that a client adds without asking for an answer.
pub struct NewConversationEntry {
    /// `None` begins a conversation, whose id is that of this turn.
    pub conversation: Option<TurnId>,
    pub messages: Vec<ChatMessage>,
    /// What the dialect has noted about the messages.
    pub options: GenerationOptions,
    pub entry: ConversationMetadataUpdate,
}

impl NewConversationEntry {
    fn take_exchange(&mut self, _: ContentCheckProof) -> StoredExchange {
        StoredExchange {
            messages: std::mem::take(&mut self.messages),
            answer: StoredAnswerParts::default(),
            receipt: None,
            images: Vec::new(),
            entry: Some(std::mem::take(&mut self.entry)),
        }
    }
}

impl ConversationStore {
    /// The entries of a conversation of the caller's project, oldest first. Reserves `memory` for them.
    pub async fn read_entries(
        &self,
        caller: &ApiCaller,
        id: TurnId,
        memory: &mut MemoryReservation,
    ) -> Result<Vec<(ConversationExchange, StoredExchange)>, Error> {
        let tree = self.find_tree(caller, id)?;
        let stored = self.read_exchanges(&tree, memory).await?;
        if tree[0].turn != id || stored[0].entry.is_none() {
            return Err(Error::UnknownContext);
        }
        let exchanges = tree.into_iter().zip(stored);
        Ok(exchanges
            .filter(|(_, stored)| stored.entry.is_some())
            .collect())
    }

    /// Like [`Self::read_entries`], but without their texts. There is at least one.
    pub(crate) async fn entry_exchanges(
        &self,
        caller: &ApiCaller,
        id: TurnId,
    ) -> Result<Vec<ConversationExchange>, Error> {
        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        let entries = self.read_entries(caller, id, &mut memory).await?;
        Ok(entries.into_iter().map(|(exchange, _)| exchange).collect())
    }
}

impl InferenceService {
    /// Stores an entry as the turn of `ctx`, and returns it. It counts as a call without tokens.
    pub async fn add_conversation_entry(
        self: &Arc<Self>,
        caller: &ApiCaller,
        ctx: &RequestContext,
        audited_body: AuditedRequestBody,
        new_entry: &mut NewConversationEntry,
    ) -> Result<StoredExchange, Error> {
        let parent = match new_entry.conversation {
            Some(id) => self.contexts.entry_exchanges(caller, id).await?.pop(),
            None => None,
        };
        let link = TurnConversationLink {
            context: ContextId(new_entry.conversation.unwrap_or(ctx.turn_id)),
            parent: parent.map(|parent| parent.turn),
            branches: true,
        };

        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        let (checked_details, gate_proof) = self
            .check_entry(caller, ctx.turn_id, new_entry, &mut memory)
            .await?;
        let mut details = TurnRequestAuditDetails {
            address: ctx.address.map(|address| address.to_canonical()),
            route: ctx.metric_labels.route.to_owned(),
            request_digest: Some(audited_body.digest),
            ..checked_details
        };
        if let Some(user) = self.user_digest(caller, ctx.user) {
            user.add_to(&mut details.parameters);
        }
        let stored = new_entry.take_exchange(gate_proof);
        let sealed = self
            .sealed_texts
            .seal(&caller.tenant, SealedTextId::exchange(ctx.turn_id), &stored)
            .await?;
        let _disk_reservation = self
            .raft
            .reserve_disk_space(Some(&caller.tenant), sealed.len())
            .await?;

        let opening = self.entry_opening(caller, ctx.turn_id, link, details);
        let replication = opening.admission_terms.replicated;
        self.record_entry(caller, opening, audited_body, sealed)
            .await?;
        self.partner_link
            .confirm_turn(ctx.turn_id, replication)
            .await?;
        Ok(stored)
    }

    /// Reads the files of an entry, and takes it through the gate. Returns what its record says about both.
    async fn check_entry(
        &self,
        caller: &ApiCaller,
        turn: TurnId,
        new_entry: &mut NewConversationEntry,
        memory: &mut MemoryReservation,
    ) -> Result<(TurnRequestAuditDetails, ContentCheckProof), Error> {
        let NewConversationEntry {
            messages, options, ..
        } = new_entry;
        if let Some(reference) = options.references.first() {
            let detail = format!("send the item `{}` itself instead of its id", reference.id);
            return Err(Error::unsupported(CONVERSATION_ITEMS_FIELD_NAME, &detail));
        }
        let file_reader = files::FileAttachmentReader {
            inference: self,
            caller,
            separator: "\n",
            supports_images: false,
        };
        let sources = file_reader.read(messages, options, memory).await?;
        if let Some(image) = images::all_attachments(messages).next() {
            let detail =
                "an image needs a model; send it as `input` of a response in this conversation";
            return Err(Error::unsupported(&image.field, detail));
        }
        check_size(messages)?;
        let gate = self
            .content_gate(caller, turn, None, GatedTextPurpose::ConversationEntry)
            .await?;
        let gate_result = gate
            .check_entry(CONVERSATION_ITEMS_FIELD_NAME, messages)
            .await?;
        // Check again, because the label that masks a number can be longer than the number.
        check_size(messages)?;

        let word_list_check = gate_result.word_list_check.as_ref();
        let mut details = TurnRequestAuditDetails {
            sources: sources.into_iter().collect(),
            filter: word_list_check.and_then(|word_list_check| word_list_check.version),
            hits: word_list_check
                .map(WordListWithPromptFindings::hits)
                .unwrap_or_default(),
            ..TurnRequestAuditDetails::default()
        };
        if let Some(guard_check) = &gate_result.guard_check {
            guard_check.add_to_record(&mut details);
        }
        Ok((details, gate_result.gate_proof))
    }

    fn entry_opening(
        &self,
        caller: &ApiCaller,
        turn: TurnId,
        link: TurnConversationLink,
        details: TurnRequestAuditDetails,
    ) -> TurnOpening {
        let today = self.quotas.today(caller);
        TurnOpening {
            turn,
            tenant: caller.tenant.clone(),
            project: caller.key.project.clone(),
            key: caller.key.id.clone(),
            deployment: DeploymentId::new(UNANSWERED_ENTRY_MODEL_NAME).expect("it is a valid name"),
            revision: NO_MODEL_REVISION,
            prompt_tokens: 0,
            max_tokens: 0,
            stream: false,
            origin: self.raft.origin().clone(),
            idempotency: None,
            provisional: false,
            admission_terms: TurnQuotaCheckInputs {
                day: today.day,
                day_began_ms: today.span_ms.start,
                replicated: caller
                    .project
                    .replicated
                    .max(caller.stored_turn_replication),
                rate_ms: self.raft.clock().rate_time_ms(),
                tokens: 0,
                nonce: caller.nonce,
                link: Some(link),
            },
            details: Box::new(details),
        }
    }

    /// Opens the turn, and ends it with its exchange. If that fails, the turn is closed in the background.
    async fn record_entry(
        self: &Arc<Self>,
        caller: &ApiCaller,
        opening: TurnOpening,
        audited_body: AuditedRequestBody,
        sealed: Vec<u8>,
    ) -> Result<(), Error> {
        let turn = opening.turn;
        let check_reply = |reply| match reply {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => {
                Err(self.quotas.rejection_error(caller, rejection))
            }
        };
        let mut cancel_on_drop = CancelTurnOnDrop {
            inference: Some(self.clone()),
            turn,
        };
        let opened = record::propose_opening(self, Command::OpenTurn(opening)).await?;
        check_reply(opened).inspect_err(|_| cancel_on_drop.inference = None)?;
        if let Some(body) = &audited_body.text {
            audit_content::record_audit_text(self, caller, turn, false, body).await?;
        }
        let outcome = TurnOutcome::Finished {
            finish: FinishReason::Stop,
            usage: TokenUsage::default(),
            inexact: false,
            numerics: None,
            details: Box::default(),
        };
        check_reply(
            self.raft
                .propose(Command::AppendTurn {
                    turn,
                    outcome,
                    sealed,
                })
                .await?,
        )?;
        cancel_on_drop.inference = None;
        Ok(())
    }
}

fn check_size(messages: &[ChatMessage]) -> Result<(), Error> {
    if messages.iter().map(message_bytes).sum::<usize>() > MAX_STORED_TURN_BYTES {
        return Err(Error::invalid(
            CONVERSATION_ITEMS_FIELD_NAME,
            "`items`: a stored turn is limited to 1 MiB; shorten it",
        ));
    }
    Ok(())
}

/// Closes a turn that may be open when its request fails, or its client leaves.
struct CancelTurnOnDrop {
    /// `None` once the turn needs no closing.
    inference: Option<Arc<InferenceService>>,
    turn: TurnId,
}

impl Drop for CancelTurnOnDrop {
    fn drop(&mut self) {
        let (Some(inference), turn) = (self.inference.take(), self.turn) else {
            return;
        };
        let outcome = TurnOutcome::Cancelled {
            usage: TokenUsage::default(),
            details: Box::default(),
        };
        inference
            .tasks
            .clone()
            .spawn(tasks::reporting_panic("entry-end", async move {
                record::record_end(&inference, turn, outcome).await
            }));
    }
}
