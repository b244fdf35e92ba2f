//! Admits a chat for a hosted model, and writes the body that will leave the site.
//!
//! A request that such a model may not get or cannot honour is refused with an error that names the field, and a route
//! then skips the model. Each adaptation is reported as an omission. `answer::hosted` sends the body once the turn is
//! recorded.

mod constraints;
mod limits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use izar_common::chat::{Conversation, JobTask, OutputGrammar};
use izar_common::id::{Hash, ItemId};
use izar_common::image::AttachmentSource;
use izar_hosted::HostedModel;
use izar_hosted::body::{HostedChatRequest, ProviderRequestBody, RequestedJsonFormat};
use izar_hosted::estimate::TokenEstimate;
use izar_hosted::losses::LossDetector;
use izar_state::access::external_services::ProjectGuardRule;
use izar_state::filter::PseudonymTable;
use izar_state::items::ItemKind;
use serde_json::Value;

use super::images::{self, all_attachments};
use super::sampling::resolve_sampling;
use super::tokenize::chat_bytes;
use super::{
    AdmittedRequest, PromptAwaitingAdmission, assemble, files, quota_limit, references,
    substitutes, trim,
};
use crate::error::Error;
use crate::gate::ContentCheckProof;
use crate::input::{GenerationOptions, Prompt, ReasoningPlacement};
use crate::memory::{self, MemoryReservation};
use crate::models::ResolvedModel;
use crate::offload::offload_if_large;
use crate::typed_values::AnswerSchemas;
use crate::{InferenceService, audit_content, template_variables};
pub use constraints::HostedAnswerConstraints;
pub use limits::{check, check_access, check_claim, only_chats_error};

/// An estimate of the remaining context never lowers `max_tokens` below this.
const ESTIMATED_MAX_TOKENS_FLOOR: u32 = 256;
/// What a server's chat template may add, such as a system message or how to call tools.
const HOSTED_TEMPLATE_OVERHEAD_TOKENS: u32 = 256;

/// The request that a provider gets, and what was assumed when its body was written.
pub struct PreparedProviderRequest {
    pub model: Arc<HostedModel>,
    pub body: Bytes,
    /// The tokens that are reserved for the prompt. `estimate` is what it probably has.
    pub reserved_prompt_tokens: u32,
    pub estimate: TokenEstimate,
    pub loss_detector: LossDetector,
    /// Set with the first token.
    pub has_first_token: AtomicBool,
    /// The kind of content in the body that needs the provider's `documents` permission, if any.
    pub document_kind: Option<&'static str>,
    pub guard: Option<ProjectGuardRule>,
    pub constraints: Arc<HostedAnswerConstraints>,
    /// Set if the body has placeholders. Their real values are kept only here.
    pub pseudonyms: Option<Arc<PseudonymTable>>,
    /// Set if the body has wider schemas than the client's.
    pub answer_schemas: Option<Arc<AnswerSchemas>>,
    _gate_proof: ContentCheckProof,
}

pub(super) async fn admit(
    inference: &InferenceService,
    model: ResolvedModel,
    hosted_model: Arc<HostedModel>,
    mut request: PromptAwaitingAdmission,
) -> Result<Box<AdmittedRequest>, Error> {
    let config = inference.models.config();
    let prompts = std::slice::from_ref(&request.prompt);
    let document_kind = check(
        &config,
        &request.caller,
        &hosted_model,
        prompts,
        &request.options,
        &request.turn_kind,
    )?;
    let mut memory = inference
        .budget
        .new_reservation(&request.caller.tenant, &request.caller.key.id);
    let source_items = resolve_references_and_files(inference, &mut request, &mut memory).await?;

    let (gate_result, pending_exchange) =
        assemble::assemble_prompt(inference, &model, &mut request, &mut memory).await?;
    if request.options.overflow.allows_truncation(&model) {
        Box::pin(trim::trim_to_fit(inference, &model, &mut request, &memory)).await?;
    }
    let image_digests = load_images(inference, &hosted_model, &mut request, &mut memory).await?;

    let constraints = Arc::new(HostedAnswerConstraints::new(
        expect_chat(&mut request.prompt),
        &request.options,
        &gate_result,
    ));
    let location = inference.location_of(&model, &request.caller.project.id);
    let answer_schemas = substitutes::widen_schemas(&mut request, &gate_result, location)?;
    if gate_result.pseudonyms.is_some() {
        substitutes::explain_placeholders(expect_chat(&mut request.prompt));
    }
    if constraints.has_schema() {
        let constraints = constraints.clone();
        let checked = inference
            .budget
            .run_blocking(&request.caller.key.id, None, move || {
                constraints.is_schema_valid()
            });
        if checked.await? != Some(true) {
            let field = request.options.format_field.unwrap_or("response_format");
            let detail =
                "the schema is invalid, or too complex to check a hosted model's answer against it";
            return Err(Error::unsupported(field, detail));
        }
    }
    template_variables::infer_thinking_from_name(&request.model_name, &mut request.options);
    let cache_salt = inference.provider_cache_salt(&hosted_model.provider, &request.caller);
    let body = build_body(
        &hosted_model,
        &cache_salt.to_string(),
        expect_chat(&mut request.prompt),
        &mut request.options,
        &mut memory,
    )?;
    let max_tokens = resolve_max_tokens(&hosted_model, &mut request, &body);
    let quota_limit =
        quota_limit::QuotaLimit::for_new_turn(&request.caller, &request.options, max_tokens);
    let hosted_request = PreparedProviderRequest {
        reserved_prompt_tokens: body.reserved_tokens,
        estimate: body.prompt_estimate,
        loss_detector: body.loss_detector.clone(),
        has_first_token: AtomicBool::new(false),
        body: body.with_max_tokens(max_tokens).into(),
        constraints,
        guard: config.guard_of(&request.caller.project.id).cloned(),
        model: hosted_model,
        document_kind,
        pseudonyms: gate_result.pseudonyms,
        answer_schemas,
        _gate_proof: gate_result.gate_proof,
    };

    let PromptAwaitingAdmission {
        ctx,
        caller,
        options,
        turn_kind,
        audited_body,
        ..
    } = request;
    let mut admitted = AdmittedRequest::with_defaults(
        ctx,
        caller,
        model,
        JobTask::answer(None, Vec::new()),
        audited_body,
        memory,
        gate_result.gate_proof,
    );
    admitted.turn_kind = turn_kind;
    admitted.job_spec.sampling = resolve_sampling(
        &admitted.model,
        &options,
        options.grammar.clone(),
        max_tokens,
    );
    admitted.job_spec.sampling.seed = options.seed.unwrap_or(ctx.turn_id.seed());
    admitted.job_spec.hosted_request = Some(Box::new(hosted_request));
    let AdmittedRequest {
        delivery, record, ..
    } = &mut *admitted;
    delivery.stream = options.stream;
    delivery.quota_limit = quota_limit;
    delivery.is_structured = options.grammar.is_some();
    delivery.stop_strings = options.stop_strings;
    delivery.hides_reasoning = options.reasoning == ReasoningPlacement::Hidden;
    delivery.single_tool_call = !options.parallel_tool_calls;
    delivery.omissions = options.omissions;
    delivery.word_list_check = gate_result.word_list_check;
    delivery.guard_check = gate_result.guard_check;
    record.source_items = source_items;
    record.image_digests = image_digests;
    record.pending_exchange = pending_exchange;
    Ok(admitted)
}

fn expect_chat(prompt: &mut Prompt) -> &mut Conversation {
    match prompt {
        Prompt::Chat(chat) => chat,
        Prompt::Text(_) | Prompt::Tokens(_) => unreachable!("`check` allows only chats"),
    }
}

/// Puts the texts of stored answers and of files into the request's own messages. Returns the uploads that it uses.
async fn resolve_references_and_files(
    inference: &InferenceService,
    request: &mut PromptAwaitingAdmission,
    memory: &mut MemoryReservation,
) -> Result<BTreeSet<ItemId>, Error> {
    if !request.options.references.is_empty() {
        references::resolve(inference, request, memory).await?;
    }
    let caller = &request.caller;
    let messages = &mut expect_chat(&mut request.prompt).messages;
    let file_reader = files::FileAttachmentReader {
        inference,
        caller,
        separator: "\n",
        supports_images: true,
    };
    let mut uploads = file_reader
        .read(messages, &mut request.options, memory)
        .await?;
    for image in Vec::from_iter(all_attachments(messages)) {
        request.options.attachments.check_has_content(image)?;
        if let AttachmentSource::File(_) = image.source {
            let is_upload = |kind: &ItemKind| matches!(kind, ItemKind::File { .. });
            uploads.insert(
                images::find_stored_file(inference, caller, image, is_upload)
                    .await?
                    .id,
            );
        }
    }
    Ok(uploads)
}

/// Loads the pixels of every image, also for earlier turns. Returns the keyed digests of their files.
async fn load_images(
    inference: &InferenceService,
    hosted_model: &HostedModel,
    request: &mut PromptAwaitingAdmission,
    memory: &mut MemoryReservation,
) -> Result<Vec<Hash>, Error> {
    let caller = &request.caller;
    let messages = &mut expect_chat(&mut request.prompt).messages;
    images::check_roles_and_count(messages)?;
    let mut digests = Vec::new();
    for message in messages {
        for image in &mut message.attachments {
            limits::check_image(hosted_model, image)?;
            let file = match &image.source {
                AttachmentSource::Data(file) => file.clone(),
                AttachmentSource::File(_) => {
                    let item = images::find_stored_file(inference, caller, image, |_| true).await?;
                    memory.grow(item.bytes as usize)?;
                    inference.items.read_content(&item).await?.into()
                }
            };
            digests.push(audit_content::file_digest(inference, &caller.tenant, &file));
            let pixels = images::reencode(inference, caller, &image.field, &file, memory).await?;
            image.source = AttachmentSource::Data(pixels);
        }
    }
    Ok(digests)
}

fn build_body(
    hosted_model: &HostedModel,
    cache_salt: &str,
    conversation: &Conversation,
    options: &mut GenerationOptions,
    memory: &mut MemoryReservation,
) -> Result<ProviderRequestBody, Error> {
    // Anthropic's API has no thinking without a budget, so refusing one would refuse thinking.
    if let Some(budget) = options.thinking_budget {
        options.omissions.add(budget.field, "unsupported");
    }
    let chat = HostedChatRequest {
        conversation,
        tool_choice: &options.tool_choice,
        parallel_calls: options.parallel_tool_calls,
        format: match &options.grammar {
            Some(OutputGrammar::JsonSchema(text)) => Some(RequestedJsonFormat::JsonSchema {
                schema: parse_schema(text)?,
                is_strict: !options.is_schema_loose,
            }),
            other => other.as_ref().map(|_| RequestedJsonFormat::JsonObject),
        },
        stops: &options.stop_strings,
        temperature: options.temperature,
        top_p: options.top_p,
        top_k: options.top_k.filter(|it| *it != 0),
        min_p: options.min_p.filter(|it| *it != 0.0),
        repetition_penalty: options.repetition_penalty.filter(|it| *it != 1.0),
        frequency_penalty: Some(options.frequency_penalty).filter(|it| *it != 0.0),
        presence_penalty: Some(options.presence_penalty).filter(|it| *it != 0.0),
        seed: options.seed,
        cache_salt,
        thinking: limits::parse_thinking(hosted_model, options)?,
    };
    let image_sizes = all_attachments(&conversation.messages).map(|image| match &image.source {
        AttachmentSource::Data(file) => file.len(),
        AttachmentSource::File(_) => 0,
    });
    let bytes = chat_bytes(conversation) + image_sizes.sum::<usize>();
    memory.grow(memory::TURN_OVERHEAD_BYTES + memory::BODY_COPIES_IN_MEMORY * bytes)?;
    let body = offload_if_large(bytes, || ProviderRequestBody::new(hosted_model, &chat)).map_err(
        |field| {
            let detail = format!(
                "the hosted model `{}` cannot honour it while it thinks",
                hosted_model.name
            );
            Error::unsupported(field, &detail)
        },
    )?;
    for (field, kind) in &body.adaptations {
        options.omissions.add(field, kind);
    }
    Ok(body)
}

fn parse_schema(text: &str) -> Result<Value, Error> {
    serde_json::from_str(text).map_err(|error| {
        Error::invalid(
            "response_format",
            format!("the schema is not JSON: {error}"),
        )
    })
}

/// The smallest `max_tokens` that the client, the settings and the context length allow.
fn resolve_max_tokens(
    hosted_model: &HostedModel,
    request: &mut PromptAwaitingAdmission,
    body: &ProviderRequestBody,
) -> u32 {
    let max_context = hosted_model.settings.context;
    let mut limit = hosted_model.settings.max_answer_tokens;
    // Beyond the context, either the provider refuses the prompt, or the setting is too low.
    if hosted_model.rules.max_tokens_must_fit && body.prompt_estimate.tokens() < max_context {
        let remaining = max_context.saturating_sub(
            body.prompt_estimate.tokens_with_margin() + HOSTED_TEMPLATE_OVERHEAD_TOKENS,
        );
        limit = limit.min(remaining.max(ESTIMATED_MAX_TOKENS_FLOOR));
    }
    let limit = u64::from(limit);
    if request.options.max_tokens > Some(limit) {
        request.options.omissions.add("max_tokens", "lowered");
    }
    request.options.max_tokens.unwrap_or(limit).min(limit) as u32
}
