//! What a hosted model may get, and what it can do. Pure.

use izar_common::chat::{Conversation, OutputGrammar};
use izar_common::id::DeploymentId;
use izar_common::image::MessageAttachment;
use izar_hosted::HostedModel;
use izar_hosted::body::ThinkingOptions;
use izar_hosted::flavor::{ProviderRequestQuirks, ThinkingSwitchStyle};
use izar_state::ReplicatedConfig;
use serde_json::Value;

use crate::admit::images::all_attachments;
use crate::admit::{NewOrExistingTurn, files};
use crate::attachments::AttachmentKind;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::input::{
    ChatTemplateVariable, ConversationTarget, GenerationOptions, Prompt, REASONING_EFFORTS,
    ReasoningPlacement,
};
use crate::template_variables::{REASONING_EFFORT_VARIABLE, THINKING_SWITCH_NAMES};

/// Checks a request as its client sent it. Returns the kind of content in it that needs the provider's `documents`
/// permission.
pub fn check(
    config: &ReplicatedConfig,
    caller: &ApiCaller,
    model: &HostedModel,
    prompts: &[Prompt],
    options: &GenerationOptions,
    turn_kind: &NewOrExistingTurn,
) -> Result<Option<&'static str>, Error> {
    let [Prompt::Chat(chat)] = prompts else {
        return Err(only_chats_error(&model.name));
    };
    let document_kind = find_document_kind(chat, options);
    check_access(config, caller, model, document_kind)?;
    check_claim(&model.name, turn_kind)?;
    if let Some(field) = first_unsupported_field(&model.rules, chat, options) {
        return Err(unsupported_error(model, field));
    }
    for attachment in all_attachments(&chat.messages) {
        if *options.attachments.kind_of(attachment) == AttachmentKind::Image {
            check_image(model, attachment)?;
        }
    }
    parse_thinking(model, options)?;
    Ok(document_kind)
}

pub fn check_access(
    config: &ReplicatedConfig,
    caller: &ApiCaller,
    model: &HostedModel,
    document_kind: Option<&'static str>,
) -> Result<(), Error> {
    let content_kind = match (
        config.provider_access_of(&caller.project.id, &model.provider),
        document_kind,
    ) {
        (None, _) => "requests",
        (Some(access), Some(content_kind)) if !access.documents => content_kind,
        (Some(_), _) => return Ok(()),
    };
    let provider = model.provider.clone();
    Err(Error::ProviderNotAllowed {
        provider,
        content_kind,
    })
}

pub fn only_chats_error(model: &DeploymentId) -> Error {
    Error::invalid(
        "model",
        format!("the hosted model `{model}` only answers chats"),
    )
}

pub fn check_image(model: &HostedModel, image: &MessageAttachment) -> Result<(), Error> {
    if model.settings.images {
        return Ok(());
    }
    let detail = format!(
        "it is an image or a scan, and the hosted model `{}` reads only text",
        model.name
    );
    Err(Error::unsupported(&image.field, &detail))
}

/// Whether a request continues a stored conversation.
fn has_history(options: &GenerationOptions) -> bool {
    !matches!(
        options.store,
        None | Some(ConversationTarget::New | ConversationTarget::Branch { parent: None, .. })
    )
}

/// Reads the variables about thinking. There is no chat template here that could take others.
pub fn parse_thinking(
    model: &HostedModel,
    options: &GenerationOptions,
) -> Result<ThinkingOptions, Error> {
    // Most of OpenAI's models refuse the field. The thinking is hidden instead, as for local models.
    let can_follow = |hint: &&ChatTemplateVariable| {
        model.rules.thinking_switch != ThinkingSwitchStyle::ReasoningEffort || hint.value != false
    };
    let mut thinking = ThinkingOptions::default();
    for ChatTemplateVariable { name, value, field } in options
        .template_hints
        .iter()
        .filter(can_follow)
        .chain(&options.template_variables)
    {
        let effort = REASONING_EFFORTS
            .into_iter()
            .find(|known| name == REASONING_EFFORT_VARIABLE && value == known);
        thinking.is_on = Some(match (value, effort) {
            (_, Some(effort)) => effort != "none",
            (Value::Bool(on), _) if THINKING_SWITCH_NAMES.contains(&name.as_str()) => *on,
            _ => return Err(unsupported_error(model, field)),
        });
        thinking.effort = effort
            .or(thinking.effort)
            .filter(|_| thinking.is_on == Some(true));
    }
    Ok(thinking)
}

fn find_document_kind(chat: &Conversation, options: &GenerationOptions) -> Option<&'static str> {
    // Anthropic's documents of plain text are already a part of their messages.
    let has_text_file = || {
        chat.messages
            .iter()
            .any(|message| message.content.contains(files::PROMPT_FILE_END_MARKER))
    };
    if options.retrieval.is_some() {
        Some("passages of knowledge bases")
    } else if has_history(options) || !options.references.is_empty() {
        Some("stored history")
    } else if all_attachments(&chat.messages).next().is_some() || has_text_file() {
        Some("images or attachments")
    } else {
        None
    }
}

/// Each call of a provider is a turn of its own, with its own record and charge. So no turn runs again.
pub fn check_claim(model: &DeploymentId, turn_kind: &NewOrExistingTurn) -> Result<(), Error> {
    let reason = format!("the hosted model `{model}` cannot give an answer again");
    match turn_kind {
        NewOrExistingTurn::New { .. } => Ok(()),
        NewOrExistingTurn::Resume(_) => Err(Error::unsupported("Last-Event-ID", &reason)),
        NewOrExistingTurn::Repeat(first_turn) if first_turn.closed.is_none() => {
            Err(Error::IdempotencyInProgress)
        }
        NewOrExistingTurn::Repeat(_) => Err(Error::AnswerLost { reason }),
    }
}

/// The first field that a provider would ignore, or that needs tokens or a repeatable answer.
fn first_unsupported_field(
    rules: &ProviderRequestQuirks,
    chat: &Conversation,
    options: &GenerationOptions,
) -> Option<&'static str> {
    let is_json = matches!(
        options.grammar,
        None | Some(OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_))
    );
    let fields = [
        ("n", options.choice_count > 1),
        ("background", options.background),
        ("logprobs", options.logprobs.is_some()),
        ("logit_bias", !options.logit_bias.is_empty()),
        ("top_k", options.top_k.is_some_and(|k| k != 0)),
        ("min_p", options.min_p.is_some_and(|p| p != 0.0)),
        (
            "repetition_penalty",
            options.repetition_penalty.is_some_and(|it| it != 1.0),
        ),
        ("stop", options.stop_strings.len() > rules.max_stop_strings),
        ("min_tokens", options.min_tokens > 0),
        ("ignore_eos", options.ignore_eos),
        ("stop_token_ids", !options.stop_tokens.is_empty()),
        ("include_stop_str_in_output", options.include_stop),
        ("bad_words", !options.bad_words.is_empty()),
        ("allowed_token_ids", !options.allowed_tokens.is_empty()),
        ("skip_special_tokens", options.shows_special_tokens),
        ("truncate_prompt_tokens", options.truncation.is_some()),
        ("echo", options.echo),
        (
            "mm_processor_kwargs",
            options.pixel_limits != Default::default(),
        ),
        (
            "reasoning_format",
            options.reasoning == ReasoningPlacement::Inline,
        ),
        ("continue_final_message", chat.continues_last_message),
        (
            options.format_field.unwrap_or("structured_outputs"),
            !is_json,
        ),
    ];
    fields.into_iter().find_map(|(field, is_set)| {
        (is_set && !rules.extra_sampling_fields.contains(&field)).then_some(field)
    })
}

fn unsupported_error(model: &HostedModel, field: &str) -> Error {
    Error::unsupported(
        field,
        &format!("the hosted model `{}` cannot honour it", model.name),
    )
}
