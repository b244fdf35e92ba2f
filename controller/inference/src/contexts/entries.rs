//! Conversations: trees of stored turns that a client names by one id, and continues without knowing the last
//! turn.
//!
//! Each change is a further exchange, called an entry: a response, added messages, or new metadata. So a
//! conversation is sealed, replicated, audited, expired and erased like any other stored turn. A turn that
//! branches off by `previous_response_id` is in the same tree, but is no entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_common::chat::{Finish, Message, Usage};
use izar_common::id::{ContextId, DeploymentId, TurnId};
use izar_common::tasks;
use izar_common::wire::level;
use izar_state::base::text::TextId;
use izar_state::command::{Command, Reply};
use izar_state::conversations::{Exchange, Link};
use izar_state::turns::facts::NO_REVISION;
use izar_state::turns::{Details, Opening, Outcome, Terms};
use serde::{Deserialize, Serialize};

use super::{Contexts, Pieces, Stored};
use crate::Inference;
use crate::admit::history::TURN_BYTES;
use crate::admit::{files, images, message_bytes};
use crate::answer::record;
use crate::auth::Caller;
use crate::error::Error;
use crate::evidence::{self, Asked};
use crate::gate::{Checked, Purpose};
use crate::input::Options;
use crate::memory::Charge;
use crate::request_context::RequestContext;
use crate::screening::Screening;

/// What records and usage name as the model of an entry that no model has answered.
const NO_MODEL: &str = "conversations";

/// The field of a request that has the messages.
const FIELD: &str = "items";

/// What an entry has besides its messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// Replaces the conversation's metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// An entry that a client adds without asking for an answer.
pub struct Addition {
    /// `None` begins a conversation, whose id is that of this turn.
    pub conversation: Option<TurnId>,
    pub messages: Vec<Message>,
    /// What the dialect has noted about the messages.
    pub options: Options,
    pub entry: Entry,
}

impl Addition {
    fn take(&mut self, _: Checked) -> Stored {
        Stored {
            messages: std::mem::take(&mut self.messages),
            answer: Pieces::default(),
            receipt: None,
            images: Vec::new(),
            entry: Some(std::mem::take(&mut self.entry)),
        }
    }
}

impl Contexts {
    /// The entries of a conversation of the caller's project, oldest first. `memory` is charged for them.
    pub async fn entries(
        &self,
        caller: &Caller,
        id: TurnId,
        memory: &mut Charge,
    ) -> Result<Vec<(Exchange, Stored)>, Error> {
        let tree = self.tree(caller, id)?;
        let stored = self.open(&tree, memory).await?;
        if tree[0].turn != id || stored[0].entry.is_none() {
            return Err(Error::UnknownContext);
        }
        let all = tree.into_iter().zip(stored);
        Ok(all.filter(|(_, stored)| stored.entry.is_some()).collect())
    }

    /// The same without their texts. There is at least one.
    pub(crate) async fn entry_exchanges(
        &self,
        caller: &Caller,
        id: TurnId,
    ) -> Result<Vec<Exchange>, Error> {
        let mut memory = self.budget.open(&caller.tenant, &caller.key.id);
        let entries = self.entries(caller, id, &mut memory).await?;
        Ok(entries.into_iter().map(|(exchange, _)| exchange).collect())
    }
}

impl Inference {
    /// Stores an entry as the turn of `ctx`, and returns it. It counts as a call without tokens.
    pub async fn add_entry(
        self: &Arc<Self>,
        caller: &Caller,
        ctx: &RequestContext,
        asked: Asked,
        addition: &mut Addition,
    ) -> Result<Stored, Error> {
        // An older controller would continue it as if a model had answered with nothing.
        self.items.check_level("conversation", level::THIRD)?;
        let parent = match addition.conversation {
            Some(id) => self.contexts.entry_exchanges(caller, id).await?.pop(),
            None => None,
        };
        let link = Link {
            context: ContextId(addition.conversation.unwrap_or(ctx.turn)),
            parent: parent.map(|parent| parent.turn),
            branches: true,
        };

        let mut memory = self.budget.open(&caller.tenant, &caller.key.id);
        let (found, checked) = self
            .check_entry(caller, ctx.turn, addition, &mut memory)
            .await?;
        let mut details = Details {
            address: ctx.address.map(|address| address.to_canonical()),
            route: ctx.label.route.to_owned(),
            request_digest: Some(asked.digest),
            ..found
        };
        if let Some(user) = self.user_digest(caller, ctx.user) {
            user.add_to(&mut details.parameters);
        }
        let stored = addition.take(checked);
        let sealed = self
            .texts
            .seal(&caller.tenant, TextId::exchange(ctx.turn), &stored)
            .await?;
        let _room = self
            .raft
            .reserve(Some(&caller.tenant), sealed.len())
            .await?;

        let opening = self.entry_opening(caller, ctx.turn, link, details);
        let replication = opening.terms.replicated;
        self.record_entry(caller, opening, asked, sealed).await?;
        self.sites.confirm_turn(ctx.turn, replication).await?;
        Ok(stored)
    }

    /// Reads the files of an entry, and takes it through the gate. Returns what its record says about both.
    async fn check_entry(
        &self,
        caller: &Caller,
        turn: TurnId,
        addition: &mut Addition,
        memory: &mut Charge,
    ) -> Result<(Details, Checked), Error> {
        let Addition {
            messages, options, ..
        } = addition;
        if let Some(reference) = options.references.first() {
            let detail = format!("send the item `{}` itself instead of its id", reference.id);
            return Err(Error::unsupported(FIELD, &detail));
        }
        let files = files::Reader {
            inference: self,
            caller,
            separator: "\n",
            reads_images: false,
        };
        let sources = files.read(messages, options, memory).await?;
        if let Some(image) = images::attachments(messages).next() {
            let detail =
                "an image needs a model; send it as `input` of a response in this conversation";
            return Err(Error::unsupported(&image.field, detail));
        }
        check_size(messages)?;
        let gate = self.gate(caller, turn, None, Purpose::Entry).await?;
        let passed = gate.entry(FIELD, messages).await?;
        // A label can be longer than its number.
        check_size(messages)?;

        let screening = passed.screening.as_ref();
        let mut details = Details {
            sources: sources.into_iter().collect(),
            filter: screening.map(|screening| screening.version),
            hits: screening.map(Screening::hits).unwrap_or_default(),
            ..Details::default()
        };
        if let Some(guarding) = &passed.guarding {
            guarding.record(&mut details);
        }
        Ok((details, passed.checked))
    }

    fn entry_opening(
        &self,
        caller: &Caller,
        turn: TurnId,
        link: Link,
        details: Details,
    ) -> Opening {
        let (today, _) = self.quotas.today(caller);
        Opening {
            turn,
            tenant: caller.tenant.clone(),
            project: caller.key.project.clone(),
            key: caller.key.id.clone(),
            deployment: DeploymentId::new(NO_MODEL).expect("it is a valid name"),
            revision: NO_REVISION,
            prompt_tokens: 0,
            max_tokens: 0,
            stream: false,
            origin: self.raft.origin().clone(),
            once: None,
            provisional: false,
            terms: Terms {
                day: today.day,
                day_began_ms: today.span_ms.start,
                replicated: caller.project.replicated.max(caller.stored_turns),
                rate_ms: self.raft.clock().moving_ms(),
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
        caller: &Caller,
        opening: Opening,
        asked: Asked,
        sealed: Vec<u8>,
    ) -> Result<(), Error> {
        let turn = opening.turn;
        let check = |reply| match reply {
            Reply::Done => Ok(()),
            Reply::Rejected(rejection) => Err(self.quotas.refusal(caller, rejection)),
        };
        let mut open = Unfinished {
            inference: Some(self.clone()),
            turn,
        };
        let opened = record::propose_opening(self, Command::OpenTurn(opening)).await?;
        check(opened).inspect_err(|_| open.inference = None)?;
        if let Some(body) = &asked.text {
            evidence::record_text(self, caller, turn, false, body).await?;
        }
        let outcome = Outcome::Finished {
            finish: Finish::Stop,
            usage: Usage::default(),
            inexact: false,
            numerics: None,
            course: Box::default(),
        };
        check(
            self.raft
                .propose(Command::AppendTurn {
                    turn,
                    outcome,
                    sealed,
                })
                .await?,
        )?;
        open.inference = None;
        Ok(())
    }
}

fn check_size(messages: &[Message]) -> Result<(), Error> {
    if messages.iter().map(message_bytes).sum::<usize>() > TURN_BYTES {
        return Err(Error::invalid(
            FIELD,
            "`items`: a stored turn is limited to 1 MiB; shorten it",
        ));
    }
    Ok(())
}

/// Closes a turn that may be open when its request fails, or its client leaves.
struct Unfinished {
    /// `None` once the turn needs no closing.
    inference: Option<Arc<Inference>>,
    turn: TurnId,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let (Some(inference), turn) = (self.inference.take(), self.turn) else {
            return;
        };
        let outcome = Outcome::Cancelled {
            usage: Usage::default(),
            course: Box::default(),
        };
        inference
            .tasks
            .clone()
            .spawn(tasks::job("entry-end", async move {
                record::record_end(&inference, turn, outcome).await
            }));
    }
}
