//! What a hosted model may get, and what it can do. Pure.

use izar_common::chat::{Conversation, Grammar};
use izar_common::id::DeploymentId;
use izar_common::image::Attachment;
use izar_hosted::Model;
use izar_hosted::body::Thinking;
use izar_hosted::flavor::{Rules, Switch};
use izar_state::Config;
use serde_json::Value;

use crate::admit::images::attachments;
use crate::admit::{Claim, files};
use crate::attached::Medium;
use crate::auth::Caller;
use crate::error::Error;
use crate::input::{EFFORTS, Options, Prompt, Reasoning, Store, Variable};
use crate::variables::{EFFORT, SWITCHES};

/// Checks a request as its client sent it. Returns what it contains that needs the second permission.
pub fn check(
    config: &Config,
    caller: &Caller,
    model: &Model,
    prompts: &[Prompt],
    options: &Options,
    claim: &Claim,
) -> Result<Option<&'static str>, Error> {
    let [Prompt::Chat(chat)] = prompts else {
        return Err(only_chats(&model.name));
    };
    let documents = documents(chat, options);
    check_access(config, caller, model, documents)?;
    check_claim(&model.name, claim)?;
    if let Some(field) = unsupported(&model.rules, chat, options) {
        return Err(lacks(model, field));
    }
    for attachment in attachments(&chat.messages) {
        if *options.attached.medium(attachment) == Medium::Image {
            check_image(model, attachment)?;
        }
    }
    thinking(model, options)?;
    Ok(documents)
}

pub fn check_access(
    config: &Config,
    caller: &Caller,
    model: &Model,
    documents: Option<&'static str>,
) -> Result<(), Error> {
    let what = match (
        config.access_of(&caller.project.id, &model.provider),
        documents,
    ) {
        (None, _) => "requests",
        (Some(access), Some(what)) if !access.documents => what,
        (Some(_), _) => return Ok(()),
    };
    let provider = model.provider.clone();
    Err(Error::ProviderNotAllowed { provider, what })
}

pub fn only_chats(model: &DeploymentId) -> Error {
    Error::invalid(
        "model",
        format!("the hosted model `{model}` only answers chats"),
    )
}

pub fn check_image(model: &Model, image: &Attachment) -> Result<(), Error> {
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
fn has_history(options: &Options) -> bool {
    !matches!(
        options.store,
        None | Some(Store::New | Store::Branch { parent: None, .. })
    )
}

/// Reads the variables about thinking. There is no chat template here that could take others.
pub fn thinking(model: &Model, options: &Options) -> Result<Thinking, Error> {
    // Most of OpenAI's models refuse the field. The thinking is hidden instead, as for local models.
    let can_follow =
        |hint: &&Variable| model.rules.switch != Switch::ReasoningEffort || hint.value != false;
    let mut thinking = Thinking::default();
    for Variable { name, value, field } in options
        .hints
        .iter()
        .filter(can_follow)
        .chain(&options.variables)
    {
        let effort = EFFORTS
            .into_iter()
            .find(|known| name == EFFORT && value == known);
        thinking.is_on = Some(match (value, effort) {
            (_, Some(effort)) => effort != "none",
            (Value::Bool(on), _) if SWITCHES.contains(&name.as_str()) => *on,
            _ => return Err(lacks(model, field)),
        });
        thinking.effort = effort
            .or(thinking.effort)
            .filter(|_| thinking.is_on == Some(true));
    }
    Ok(thinking)
}

fn documents(chat: &Conversation, options: &Options) -> Option<&'static str> {
    // Anthropic's documents of plain text are already a part of their messages.
    let has_text_file = || {
        chat.messages
            .iter()
            .any(|one| one.content.contains(files::END))
    };
    if options.retrieval.is_some() {
        Some("passages of knowledge bases")
    } else if has_history(options) || !options.references.is_empty() {
        Some("stored history")
    } else if attachments(&chat.messages).next().is_some() || has_text_file() {
        Some("images or attachments")
    } else {
        None
    }
}

/// Each call of a provider is a turn of its own, with its own record and charge. So no turn runs again.
pub fn check_claim(model: &DeploymentId, claim: &Claim) -> Result<(), Error> {
    let reason = format!("the hosted model `{model}` cannot give an answer again");
    match claim {
        Claim::Begin { .. } => Ok(()),
        Claim::Resume(_) => Err(Error::unsupported("Last-Event-ID", &reason)),
        Claim::Repeat(first) if first.closed.is_none() => Err(Error::InProgress),
        Claim::Repeat(_) => Err(Error::AnswerLost { reason }),
    }
}

/// The first field that a provider would ignore, or that needs tokens or a repeatable answer.
fn unsupported(rules: &Rules, chat: &Conversation, options: &Options) -> Option<&'static str> {
    let is_json = matches!(
        options.grammar,
        None | Some(Grammar::JsonObject | Grammar::JsonSchema(_))
    );
    let fields = [
        ("n", options.choices > 1),
        ("background", options.background),
        ("logprobs", options.logprobs.is_some()),
        ("logit_bias", !options.logit_bias.is_empty()),
        ("top_k", options.top_k.is_some_and(|k| k != 0)),
        ("min_p", options.min_p.is_some_and(|p| p != 0.0)),
        (
            "repetition_penalty",
            options.repetition_penalty.is_some_and(|it| it != 1.0),
        ),
        ("stop", options.stops.len() > rules.stops),
        ("min_tokens", options.min_tokens > 0),
        ("ignore_eos", options.ignore_eos),
        ("stop_token_ids", !options.stop_tokens.is_empty()),
        ("include_stop_str_in_output", options.include_stop),
        ("bad_words", !options.bad_words.is_empty()),
        ("allowed_token_ids", !options.allowed_tokens.is_empty()),
        ("skip_special_tokens", options.shows_special),
        ("truncate_prompt_tokens", options.truncation.is_some()),
        ("echo", options.echo),
        ("mm_processor_kwargs", options.pixels != Default::default()),
        ("reasoning_format", options.reasoning == Reasoning::Inline),
        ("continue_final_message", chat.continues),
        (
            options.format_field.unwrap_or("structured_outputs"),
            !is_json,
        ),
    ];
    fields
        .into_iter()
        .find_map(|(field, is_set)| (is_set && !rules.sampling.contains(&field)).then_some(field))
}

fn lacks(model: &Model, field: &str) -> Error {
    Error::unsupported(
        field,
        &format!("the hosted model `{}` cannot honour it", model.name),
    )
}
