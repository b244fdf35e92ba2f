//! Admission: decides whether a request may run, with every check that needs no worker and leaves no record.
//!
//! [`InferenceService::admit`] is a list of steps. Each one refuses the request with an error that names the field, or
//! adds its part to the [`AdmittedRequest`]. To add a limit or a permission for single requests, add a step there.
//! Everything that a request has to wait for comes later, in `answer::wait`.

mod adapt;
mod admitted_request;
mod assemble;
pub mod embedding_inputs;
pub mod files;
mod grammars;
pub mod history;
pub(crate) mod hosted;
mod identity;
pub mod images;
mod prompt;
pub mod quota_limit;
mod references;
mod sampling;
mod substitutes;
mod tokenize;
mod trim;
pub mod windows;
mod word_tokens;

use std::collections::BTreeSet;
use std::sync::Arc;

use izar_common::chat::JobTask;
use izar_common::id::{ItemId, NumericsId, TurnId};
use izar_state::turns::{IdempotencyHashes, TurnOutcome, TurnRecord};

use crate::audit_content::AuditedRequestBody;
use crate::auth::ApiCaller;
use crate::cursor::StreamCursor;
use crate::error::Error;
use crate::gate::ModelLocation;
use crate::generation::EchoPrompt;
use crate::input::{GenerationOptions, InferenceRequest, Prompt, ReasoningPlacement};
use crate::memory::MemoryReservation;
use crate::models::{self, ModelTask, ResolvedModel};
use crate::request_context::RequestContext;
use crate::{InferenceService, template_variables};
pub use admitted_request::{
    AdmittedRequest, AnswerDeliveryOptions, RequestResources, TurnRecordInputs, WorkerJobSpec,
};
use assemble::assemble_prompt;
use identity::resolve_seed_and_identity;
use images::TurnImageProvenance;
use prompt::{adapt_to_model, tokenize_prompt};
pub(crate) use sampling::fit_tokens_to_context;
use sampling::plan_generation;
pub(crate) use tokenize::message_bytes;
pub use tokenize::prompt_bytes;
use tokenize::tokenize;

/// One prompt that a client wants answered, before admission.
pub struct PromptAwaitingAdmission {
    pub ctx: RequestContext,
    pub caller: ApiCaller,
    /// The model's name as the client wrote it.
    pub model_name: String,
    pub prompt: Prompt,
    /// The field that held the prompt, for errors.
    pub prompt_field: &'static str,
    pub options: GenerationOptions,
    pub turn_kind: NewOrExistingTurn,
    pub audited_body: AuditedRequestBody,
}

/// Which turn a request belongs to: a new one, or one that it resumes or repeats.
#[derive(Debug, Clone)]
pub enum NewOrExistingTurn {
    /// A new turn. `idempotency` is set if the client may repeat the request and wants only one answer.
    New {
        idempotency: Option<IdempotencyHashes>,
    },
    /// The turn whose stream the client resumes. It may have begun on another controller.
    Resume(StreamCursor),
    /// The turn that an earlier request with the same `Idempotency-Key` began.
    Repeat(Box<TurnRecord>),
}

impl NewOrExistingTurn {
    /// The turn, if it exists already.
    pub fn existing_turn(&self) -> Option<TurnId> {
        match self {
            NewOrExistingTurn::New { .. } => None,
            NewOrExistingTurn::Resume(cursor) => Some(cursor.turn),
            NewOrExistingTurn::Repeat(first_turn) => Some(first_turn.opening.turn),
        }
    }

    /// The numerics id of the finished answer that must be repeated.
    fn required_numerics(&self) -> Option<NumericsId> {
        match self {
            NewOrExistingTurn::Repeat(first_turn) => match first_turn.closed {
                Some((_, TurnOutcome::Finished { numerics, .. })) => numerics,
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether the client may repeat the request to get the same answer.
    pub fn is_idempotent(&self) -> bool {
        matches!(
            self,
            NewOrExistingTurn::New {
                idempotency: Some(_)
            } | NewOrExistingTurn::Repeat(_)
        )
    }
}

/// The sources of what a request has attached, for the record of its turn.
struct AttachmentProvenance {
    uploaded_files: BTreeSet<ItemId>,
    images: TurnImageProvenance,
}

impl InferenceService {
    /// Checks a request, tokenizes its prompt, and resolves its sampling options.
    pub async fn admit(
        &self,
        mut request: PromptAwaitingAdmission,
    ) -> Result<Box<AdmittedRequest>, Error> {
        let model = self.resolve_text_model(&request)?;
        if let Some(hosted_model) = model.hosted.clone() {
            return Box::pin(hosted::admit(self, model, hosted_model, request)).await;
        }

        let caller = &request.caller;
        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        let attachments = self
            .read_attachments(&model, &mut request, &mut memory)
            .await?;
        let (mut gate_result, pending_exchange) =
            assemble_prompt(self, &model, &mut request, &mut memory).await?;
        let answer_schemas =
            substitutes::widen_schemas(&mut request, &gate_result, ModelLocation::Local)?;
        if let Some(word_list_check) = &mut gate_result.word_list_check {
            word_list_check.answer_schemas = answer_schemas;
        }
        let is_structured = request.options.grammar.is_some();
        let prompt = tokenize_prompt(self, &model, &mut request, &mut memory).await?;
        let mut generation_plan =
            plan_generation(self, &model, &mut request, &prompt, &mut memory).await?;
        let identity = resolve_seed_and_identity(
            self,
            &model,
            &mut request,
            &gate_result,
            &prompt,
            &mut generation_plan,
        )?;

        let options = request.options;
        let delivery = AnswerDeliveryOptions {
            stream: options.stream,
            cursor: identity.cursor,
            shown_special_tokens: word_tokens::shown_special_tokens(&model.tokenizer, &options),
            stop_strings: options.stop_strings,
            continues_prompt: prompt.is_continued(),
            echo: options.echo.then(|| EchoPrompt {
                tokens: prompt.token_ids.clone(),
                text: prompt.echo_text,
            }),
            answer_parser: generation_plan.answer_parser,
            hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
            single_tool_call: !options.parallel_tool_calls,
            is_structured,
            word_list_check: gate_result.word_list_check,
            guard_check: gate_result.guard_check,
            cacheable: identity.cacheable,
            quota_limit: generation_plan.quota_limit,
            omissions: options.omissions,
        };
        let job_spec = WorkerJobSpec {
            task: JobTask::answer(model.adapter_id(), prompt.images),
            prompt: prompt.token_ids,
            sampling: generation_plan.sampling,
            choice_count: options.choice_count,
            sealed_request: Vec::new(),
            hosted_request: None,
        };
        let mut source_items = attachments.uploaded_files;
        source_items.extend(attachments.images.uploads);
        let record = TurnRecordInputs {
            audited_body: request.audited_body,
            source_items,
            image_digests: attachments.images.digests,
            cache_seed: identity.cache_seed,
            pending_exchange,
        };
        Ok(Box::new(AdmittedRequest {
            ctx: request.ctx,
            caller: request.caller,
            model,
            turn_kind: request.turn_kind,
            job_spec,
            resources: RequestResources::new(memory),
            delivery,
            record,
            _gate_proof: gate_result.gate_proof,
        }))
    }

    /// Counts the tokens of a request's prompt, which may be longer than the context.
    pub async fn count_prompt_tokens(
        &self,
        caller: &ApiCaller,
        request: InferenceRequest,
    ) -> Result<usize, Error> {
        let field = request.prompt_field;
        let (mut model, prompt, _memory) = self.preview_prompt(caller, request).await?;
        model.context_len = u32::MAX;
        let prompt = Arc::new(prompt);
        let max_prompt_tokens = model.context_len as usize;
        let tokens = tokenize(
            self,
            &model,
            &prompt,
            field,
            max_prompt_tokens,
            &caller.key.id,
        )
        .await?;
        Ok(tokens.len())
    }

    /// Builds a request's prompt as `admit` does, but without the word list and stored turns. The memory reservation
    /// covers its files and images.
    pub async fn preview_prompt(
        &self,
        caller: &ApiCaller,
        request: InferenceRequest,
    ) -> Result<(ResolvedModel, Prompt, MemoryReservation), Error> {
        let InferenceRequest {
            model: model_name,
            mut prompts,
            mut options,
            ..
        } = request;
        let model = self.models.resolve(caller, &model_name)?;
        let mut prompt = prompts.remove(0);
        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        self.read_files_and_images(&model, caller, &mut prompt, &mut options, &mut memory)
            .await?;
        template_variables::infer_thinking_from_name(&model_name, &mut options);
        adapt_to_model(&model, &mut prompt, &mut options)?;
        Ok((model, prompt, memory))
    }

    /// Finds the requested model, and refuses a local one that generates no text.
    fn resolve_text_model(
        &self,
        request: &PromptAwaitingAdmission,
    ) -> Result<ResolvedModel, Error> {
        let PromptAwaitingAdmission {
            caller,
            model_name,
            options,
            ..
        } = request;
        let model =
            self.models
                .resolve_routed(caller, model_name, options.route_choice.as_ref())?;
        if model.hosted.is_none() && !model.tokenizer.generates_text() {
            let config = self.models.config();
            return Err(models::unsuitable_model_error(
                &config,
                caller,
                model_name,
                ModelTask::Text,
            ));
        }
        Ok(model)
    }

    /// Puts the stored items, files and images that the request refers to into its prompt.
    async fn read_attachments(
        &self,
        model: &ResolvedModel,
        request: &mut PromptAwaitingAdmission,
        memory: &mut MemoryReservation,
    ) -> Result<AttachmentProvenance, Error> {
        if !request.options.references.is_empty() {
            Box::pin(references::resolve(self, request, memory)).await?;
        }
        let PromptAwaitingAdmission {
            caller,
            prompt,
            options,
            ..
        } = request;
        self.read_files_and_images(model, caller, prompt, options, memory)
            .await
    }

    async fn read_files_and_images(
        &self,
        model: &ResolvedModel,
        caller: &ApiCaller,
        prompt: &mut Prompt,
        options: &mut GenerationOptions,
        memory: &mut MemoryReservation,
    ) -> Result<AttachmentProvenance, Error> {
        let uploaded_files = if let Prompt::Chat(chat) = prompt {
            let file_reader = files::FileAttachmentReader {
                inference: self,
                caller,
                separator: model.tokenizer.part_separator(),
                supports_images: model.tokenizer.image_processor().is_some(),
            };
            file_reader
                .read(&mut chat.messages, options, memory)
                .await?
        } else {
            BTreeSet::new()
        };
        let image_reader = images::ImageAttachmentReader {
            inference: self,
            model,
            caller,
            pixel_limits: options.pixel_limits,
        };
        let images = image_reader.read(prompt, options, memory).await?;
        Ok(AttachmentProvenance {
            uploaded_files,
            images,
        })
    }
}
