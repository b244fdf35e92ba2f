//! What `admit` hands to `answer`: the caller, the model, and one struct for each concern of a turn.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use izar_cluster::agents::RequestCrashAttribution;
use izar_common::chat::{JobTask, SamplingOptions, TokenId};
use izar_common::id::{ApiKeyId, DeploymentId, Hash, ItemId};
use izar_state::filter::{FilterVerdict, WordListCategory};
use izar_state::sites::PartnerReplicationMode;
use izar_state::turns::{TurnOutcome, TurnRecord};
use izar_text::ShownSpecialTokens;
use izar_text::answer_parser::AnswerParser;
use tokio::sync::OwnedSemaphorePermit;

use super::NewOrExistingTurn;
use super::hosted::PreparedProviderRequest;
use super::identity::check_repeatable;
use super::quota_limit::QuotaLimit;
use crate::answer::quota_wait::QuotaWait;
use crate::audit_content::AuditedRequestBody;
use crate::auth::ApiCaller;
use crate::cacheable::CacheableRequest;
use crate::contexts::PendingConversationExchange;
use crate::cursor::{StreamCursor, StreamCursorMac};
use crate::error::Error;
use crate::gate::ContentCheckProof;
use crate::generation::EchoPrompt;
use crate::guards::RequestGuardChecker;
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;
use crate::omissions::OmittedRequestFields;
use crate::permits::Permit;
use crate::queues::{QueueWaitTrace, WorkerDispatchPermit};
use crate::request_context::RequestContext;
use crate::word_lists::WordListWithPromptFindings;

/// A request that has passed all checks and may run as soon as there is capacity.
///
/// It is large and passes through several futures, so it stays in a box.
pub struct AdmittedRequest {
    pub(crate) ctx: RequestContext,
    pub(crate) caller: ApiCaller,
    pub model: ResolvedModel,
    pub(crate) turn_kind: NewOrExistingTurn,
    pub job_spec: WorkerJobSpec,
    pub resources: RequestResources,
    pub delivery: AnswerDeliveryOptions,
    pub record: TurnRecordInputs,
    pub(super) _gate_proof: ContentCheckProof,
}

/// What the worker job of each choice is built from.
pub struct WorkerJobSpec {
    /// What workers do with the prompt.
    pub(crate) task: JobTask,
    pub prompt: Vec<TokenId>,
    pub sampling: SamplingOptions,
    pub(crate) choice_count: u32,
    /// The encrypted request. Agents keep it, so that a stream can be resumed from its event id alone.
    pub(crate) sealed_request: Vec<u8>,
    /// Set if a hosted model answers instead. `prompt` is empty then.
    pub(crate) hosted_request: Option<Box<PreparedProviderRequest>>,
}

/// The permits and the memory that a request holds. `answer::wait` adds all but the memory.
pub struct RequestResources {
    /// Counts against the API key's limit of concurrent requests. Released just before the answer ends, so that a
    /// client that sends its next request at once finds it free.
    pub(crate) key_permit: Option<Permit<ApiKeyId>>,
    /// The permit from the deployment's queue.
    pub(crate) queue_permit: Option<WorkerDispatchPermit>,
    /// How long the request waited for that permit.
    pub(crate) queue_wait: Option<QueueWaitTrace>,
    /// Counts against the controller's limit of open requests. Held until the turn's end is recorded, so that it also
    /// limits the closing turns that wait for a quorum.
    pub(crate) controller_permit: Option<OwnedSemaphorePermit>,
    /// Identifies the request if a worker crashes. Set when it first needs a worker.
    pub(crate) crash_watch: OnceLock<RequestCrashAttribution>,
    /// Its place among the requests that wait for reserved tokens.
    pub(crate) quota_wait: QuotaWait,
    /// Memory for its tokens and everything that belongs to them.
    pub memory: MemoryReservation,
}

/// How tokens become the answer that the client reads.
pub struct AnswerDeliveryOptions {
    /// The client reads the answer while it is computed.
    pub stream: bool,
    /// Where the client is in the stream: at its beginning, or where another controller left it.
    pub(crate) cursor: StreamCursor,
    pub(crate) stop_strings: Vec<String>,
    pub(crate) shown_special_tokens: ShownSpecialTokens,
    /// The answer continues the text of the prompt.
    pub(crate) continues_prompt: bool,
    /// The prompt, if the client wants it repeated before the answer.
    pub(crate) echo: Option<EchoPrompt>,
    /// Separates thinking and tool calls from the text of the answer.
    pub(crate) answer_parser: Option<AnswerParser>,
    /// The client does not want to read what the model thinks.
    pub(crate) hides_reasoning: bool,
    /// The answer may have only one tool call.
    pub(crate) single_tool_call: bool,
    /// The client has given the answer's text a form, such as JSON, so a program will read it.
    pub(crate) is_structured: bool,
    /// Set if its project has a word list.
    pub(crate) word_list_check: Option<WordListWithPromptFindings>,
    /// Set if its project has a guard.
    pub(crate) guard_check: Option<Box<RequestGuardChecker>>,
    /// Set if it uses the answer cache.
    pub cacheable: Option<CacheableRequest>,
    /// Set if a quota may shorten the answer.
    pub quota_limit: Option<QuotaLimit>,
    /// What was left out of the request.
    pub omissions: OmittedRequestFields,
}

/// What is recorded and stored of a turn, besides its usage.
pub struct TurnRecordInputs {
    /// The request's body, for the audit trail.
    pub(crate) audited_body: AuditedRequestBody,
    /// The items whose passages or images are in the prompt.
    pub source_items: BTreeSet<ItemId>,
    /// The keyed digests of the images in the request.
    pub(crate) image_digests: Vec<Hash>,
    /// The sampling seed, if the answer cache has chosen it.
    pub(crate) cache_seed: Option<u64>,
    /// Set if the turn is added to a stored conversation.
    pub pending_exchange: Option<PendingConversationExchange>,
}

impl AdmittedRequest {
    /// A request with an empty prompt and default options. Callers fill it in for anything but local text generation.
    pub fn with_defaults(
        ctx: RequestContext,
        caller: ApiCaller,
        model: ResolvedModel,
        task: JobTask,
        audited_body: AuditedRequestBody,
        memory: MemoryReservation,
        gate_proof: ContentCheckProof,
    ) -> Box<Self> {
        Box::new(Self {
            ctx,
            caller,
            model,
            turn_kind: NewOrExistingTurn::New { idempotency: None },
            job_spec: WorkerJobSpec {
                task,
                prompt: Vec::new(),
                sampling: SamplingOptions {
                    max_tokens: 0,
                    ..SamplingOptions::default()
                },
                choice_count: 1,
                sealed_request: Vec::new(),
                hosted_request: None,
            },
            resources: RequestResources::new(memory),
            delivery: AnswerDeliveryOptions {
                stream: false,
                cursor: StreamCursor::at_start(ctx.turn_id, StreamCursorMac::default(), 1),
                stop_strings: Vec::new(),
                shown_special_tokens: ShownSpecialTokens::None,
                continues_prompt: false,
                echo: None,
                answer_parser: None,
                hides_reasoning: false,
                single_tool_call: false,
                is_structured: false,
                word_list_check: None,
                guard_check: None,
                cacheable: None,
                quota_limit: None,
                omissions: OmittedRequestFields::default(),
            },
            record: TurnRecordInputs {
                audited_body,
                source_items: BTreeSet::new(),
                image_digests: Vec::new(),
                cache_seed: None,
                pending_exchange: None,
            },
            _gate_proof: gate_proof,
        })
    }

    pub fn deployment(&self) -> &DeploymentId {
        &self.model.deployment
    }

    /// The tokens that are reserved for the prompt.
    pub fn prompt_tokens(&self) -> u32 {
        let hosted_request = self.job_spec.hosted_request.as_ref();
        hosted_request.map_or(self.job_spec.prompt.len() as u32, |hosted| {
            hosted.reserved_prompt_tokens
        })
    }

    /// Whether a hosted model may still fail, so that the request falls back to another model. Until then a stream must
    /// not begin, because its first event names the model.
    pub(crate) fn may_fall_back(&self) -> bool {
        let hosted_request = self.job_spec.hosted_request.as_ref();
        self.model.has_fallback()
            && hosted_request.is_some_and(|hosted| !hosted.has_first_token.load(Ordering::Relaxed))
    }

    /// How many embedding vectors the client wants; 0 if it wants text.
    pub fn embedding_count(&self) -> usize {
        match &self.job_spec.task {
            JobTask::Embed(inputs) => inputs.lengths.len(),
            _ => 0,
        }
    }

    /// Whether the turn waits for the other site.
    pub fn replication(&self) -> PartnerReplicationMode {
        let stored_turn_mode = self
            .record
            .pending_exchange
            .as_ref()
            .map(|_| self.caller.stored_turn_replication);
        self.caller
            .project
            .replicated
            .max(stored_turn_mode.unwrap_or_default())
    }

    /// The error of a request whose prompt the word list or the guard has blocked.
    pub fn blocked_error(&self) -> Option<Error> {
        let Some(rejecting_category) = self
            .rejecting_category()
            .filter(|rejecting_category| rejecting_category.verdict == FilterVerdict::Block)
        else {
            return self.delivery.guard_check.as_ref()?.blocked_error();
        };
        let category = rejecting_category.name.clone();
        Some(Error::BlockedByWordList { category })
    }

    /// The category of the word list that has rejected the prompt, if any. The verdict `Block` gives an error; a
    /// refusal gives an answer that no model computes.
    pub fn rejecting_category(&self) -> Option<&WordListCategory> {
        self.delivery.word_list_check.as_ref()?.rejecting_category()
    }

    /// Whether the word list or the guard keeps the prompt from every model.
    pub(crate) fn is_prompt_rejected(&self) -> bool {
        self.rejecting_category().is_some() || self.blocked_error().is_some()
    }

    /// The guard that must check the answer before the client gets any of it.
    pub(crate) fn answer_guard(&self) -> Option<&RequestGuardChecker> {
        let guard_check = self.delivery.guard_check.as_deref()?;
        guard_check.settings.checks_answers.then_some(guard_check)
    }

    /// Whether this request begins its turn.
    pub fn is_new_turn(&self) -> bool {
        matches!(self.turn_kind, NewOrExistingTurn::New { .. })
    }

    /// Makes a request from [`Self::with_defaults`] repeat the turn whose id it has.
    pub fn mark_repeated(&mut self, first_turn: TurnRecord) -> Result<(), Error> {
        self.turn_kind = NewOrExistingTurn::Repeat(Box::new(first_turn));
        self.delivery.cursor.numerics = self.turn_kind.required_numerics();
        check_repeatable(
            &self.turn_kind,
            &self.model,
            None,
            self.job_spec.prompt.len(),
            0,
        )
    }

    /// Whether the answer must be exactly the same as an earlier one.
    pub fn must_repeat_exactly(&self) -> bool {
        let NewOrExistingTurn::Repeat(first) = &self.turn_kind else {
            return false;
        };
        matches!(first.closed, Some((_, TurnOutcome::Finished { .. })))
    }

    /// Lets agents keep the sealed request beside the answer, if there is memory for two copies:
    /// one here, one in the job that is sent.
    pub fn attach_sealed_request(&mut self, sealed_request: Vec<u8>) {
        if self.resources.memory.grow(2 * sealed_request.len()).is_ok() {
            self.job_spec.sealed_request = sealed_request;
        }
    }
}

impl RequestResources {
    pub(super) fn new(memory: MemoryReservation) -> Self {
        Self {
            key_permit: None,
            queue_permit: None,
            queue_wait: None,
            controller_permit: None,
            crash_watch: OnceLock::new(),
            quota_wait: QuotaWait::default(),
            memory,
        }
    }
}
