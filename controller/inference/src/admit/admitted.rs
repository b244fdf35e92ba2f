//! What `admit` hands to `answer`: who asks which model, and one part for each concern of a turn.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use izar_cluster::agents::Watch;
use izar_common::chat::{Sampling, Task, Token};
use izar_common::id::{DeploymentId, Hash, ItemId, KeyId};
use izar_state::filter::{Category, Verdict};
use izar_state::sites::Replication;
use izar_state::turns::{Outcome, Turn};
use izar_text::Special;
use izar_text::reply::Reader;
use tokio::sync::OwnedSemaphorePermit;

use super::hosted::Outgoing;
use super::{Claim, check_repeated};
use crate::auth::Caller;
use crate::contexts::Pending;
use crate::cursor::{Cursor, Seal};
use crate::error::Error;
use crate::evidence::Asked;
use crate::gate::Checked;
use crate::generation::Echo;
use crate::guards::Guarding;
use crate::memory::Charge;
use crate::models::Served;
use crate::omitted::Omitted;
use crate::permits::Permit;
use crate::queues::{Pass, Wait};
use crate::request_context::RequestContext;
use crate::reuse::Reuse;
use crate::screening::Screening;

/// A request that has passed all checks and may run as soon as there is room.
///
/// It is large and passes through several futures, so it stays in a box.
pub struct Admitted {
    pub(crate) ctx: RequestContext,
    pub(crate) caller: Caller,
    pub served: Served,
    pub(crate) claim: Claim,
    pub work: Work,
    pub held: Held,
    pub delivery: Delivery,
    pub record: Record,
    pub(super) _checked: Checked,
}

/// What workers get.
pub struct Work {
    /// What workers do with the prompt.
    pub(crate) task: Task,
    pub prompt: Vec<Token>,
    pub sampling: Sampling,
    pub(crate) choices: u32,
    /// The sealed request, which agents keep.
    pub(crate) capsule: Vec<u8>,
    /// Set if a hosted model answers instead. `prompt` is empty then.
    pub(crate) outgoing: Option<Box<Outgoing>>,
}

/// What a request holds of the controller's limits. `answer::wait` adds all but the memory.
pub struct Held {
    /// One of the key's concurrent requests. Given back just before the answer ends, so that a
    /// client that sends its next request at once finds it free.
    pub(crate) permit: Option<Permit<KeyId>>,
    /// Its permission from the deployment's queue.
    pub(crate) pass: Option<Pass>,
    /// How long it waited for that.
    pub(crate) wait: Option<Wait>,
    /// One of the controller's open requests. Held until the end is recorded, so that closings that
    /// wait for a quorum are limited as well.
    pub(crate) place: Option<OwnedSemaphorePermit>,
    /// What identifies it if a worker crashes, once it has needed one.
    pub(crate) watch: OnceLock<Watch>,
    /// Memory for its tokens and everything that belongs to them.
    pub memory: Charge,
}

/// How tokens become the answer that the client reads.
pub struct Delivery {
    /// The client reads the answer while it is computed.
    pub stream: bool,
    /// Where the client is in the stream: at its beginning, or where another controller left it.
    pub(crate) cursor: Cursor,
    pub(crate) stops: Vec<String>,
    pub(crate) special: Special,
    /// The answer continues the text of the prompt.
    pub(crate) continues: bool,
    /// The prompt, if the client wants it repeated before the answer.
    pub(crate) echo: Option<Echo>,
    /// Separates thinking and tool calls from the text of the answer.
    pub(crate) reader: Option<Reader>,
    /// The client does not want to read what the model thinks.
    pub(crate) hides_reasoning: bool,
    /// The answer may have only one tool call.
    pub(crate) single_call: bool,
    /// Set if its project has a word list.
    pub(crate) screening: Option<Screening>,
    /// Set if its project has a guard.
    pub(crate) guarding: Option<Box<Guarding>>,
    /// Set if it uses the answer cache.
    pub reuse: Option<Reuse>,
    /// What was left out of the request.
    pub omitted: Omitted,
}

/// What is recorded and stored of a turn, besides its usage.
pub struct Record {
    /// Its body, for the audit trail.
    pub(crate) asked: Asked,
    /// The items whose passages or images are in the prompt.
    pub sources: BTreeSet<ItemId>,
    /// The keyed digests of the images in the request.
    pub(crate) image_digests: Vec<Hash>,
    /// Its seed, if the cache has chosen one.
    pub(crate) cache_seed: Option<u64>,
    /// Set if the turn is added to a stored conversation.
    pub pending: Option<Pending>,
}

impl Admitted {
    /// A request for something other than text, whose prompt is still empty.
    pub fn plain(
        ctx: RequestContext,
        caller: Caller,
        served: Served,
        task: Task,
        asked: Asked,
        memory: Charge,
        checked: Checked,
    ) -> Box<Self> {
        Box::new(Self {
            ctx,
            caller,
            served,
            claim: Claim::Begin { once: None },
            work: Work {
                task,
                prompt: Vec::new(),
                sampling: Sampling {
                    max_tokens: 0,
                    ..Sampling::default()
                },
                choices: 1,
                capsule: Vec::new(),
                outgoing: None,
            },
            held: Held::new(memory),
            delivery: Delivery {
                stream: false,
                cursor: Cursor::begin(ctx.turn, Seal::default(), 1),
                stops: Vec::new(),
                special: Special::None,
                continues: false,
                echo: None,
                reader: None,
                hides_reasoning: false,
                single_call: false,
                screening: None,
                guarding: None,
                reuse: None,
                omitted: Omitted::default(),
            },
            record: Record {
                asked,
                sources: BTreeSet::new(),
                image_digests: Vec::new(),
                cache_seed: None,
                pending: None,
            },
            _checked: checked,
        })
    }

    pub fn deployment(&self) -> &DeploymentId {
        &self.served.deployment
    }

    /// The tokens that are reserved for the prompt.
    pub fn prompt_tokens(&self) -> u32 {
        let outgoing = self.work.outgoing.as_ref();
        outgoing.map_or(self.work.prompt.len() as u32, |it| it.prompt_tokens)
    }

    /// Whether a hosted model may still fail and leave the request to another. Until then a stream must not begin,
    /// because its first event names the model.
    pub(crate) fn may_pass_on(&self) -> bool {
        let outgoing = self.work.outgoing.as_ref();
        self.served.has_fallback()
            && outgoing.is_some_and(|it| !it.has_begun.load(Ordering::Relaxed))
    }

    /// How many vectors the client wants; 0 if it wants text.
    pub fn inputs(&self) -> usize {
        match &self.work.task {
            Task::Embed(inputs) => inputs.lengths.len(),
            _ => 0,
        }
    }

    /// Whether the turn waits for the other site.
    pub fn replication(&self) -> Replication {
        let stored = self
            .record
            .pending
            .as_ref()
            .map(|_| self.caller.stored_turns);
        self.caller
            .project
            .replicated
            .max(stored.unwrap_or_default())
    }

    /// The error of a request whose prompt is blocked.
    pub fn blocked(&self) -> Option<Error> {
        let Some(stop) = self.stop().filter(|stop| stop.verdict == Verdict::Block) else {
            return self.delivery.guarding.as_ref()?.blocked();
        };
        let category = stop.name.clone();
        Some(Error::Blocked { category })
    }

    /// The category of the word list that has blocked or refused the prompt, if any.
    pub fn stop(&self) -> Option<&Category> {
        self.delivery.screening.as_ref()?.stop()
    }

    /// Whether the word list or the guard keeps the prompt from every model.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop().is_some() || self.blocked().is_some()
    }

    /// The guard that must judge the answer before the client gets any of it.
    pub(crate) fn answer_guard(&self) -> Option<&Guarding> {
        let guarding = self.delivery.guarding.as_deref()?;
        guarding.guard.checks_answers.then_some(guarding)
    }

    /// Whether this request begins its turn.
    pub fn is_new(&self) -> bool {
        matches!(self.claim, Claim::Begin { .. })
    }

    /// Makes a [plain](Self::plain) request repeat the turn whose id it has.
    pub fn repeat(&mut self, first: Turn) -> Result<(), Error> {
        self.claim = Claim::Repeat(Box::new(first));
        self.delivery.cursor.numerics = self.claim.numerics();
        check_repeated(&self.claim, &self.served, None, self.work.prompt.len(), 0)
    }

    /// Whether the answer must be exactly the same as an earlier one.
    pub fn is_exact(&self) -> bool {
        let Claim::Repeat(first) = &self.claim else {
            return false;
        };
        matches!(first.closed, Some((_, Outcome::Finished { .. })))
    }

    /// Lets agents keep the sealed request beside the answer, if there is memory for two copies:
    /// one here, one in the job that is sent.
    pub fn keep(&mut self, capsule: Vec<u8>) {
        if self.held.memory.grow(2 * capsule.len()).is_ok() {
            self.work.capsule = capsule;
        }
    }
}

impl Held {
    pub(super) fn new(memory: Charge) -> Self {
        Self {
            permit: None,
            pass: None,
            wait: None,
            place: None,
            watch: OnceLock::new(),
            memory,
        }
    }
}
