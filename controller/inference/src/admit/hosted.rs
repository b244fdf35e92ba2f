//! Admits a chat for a hosted model, and writes the body that will leave the site.
//!
//! Whatever such a model cannot get or do is refused by name, and a route then skips it. What is adapted is
//! named as an omission. `answer::hosted` sends the body once the turn is on record.

mod demands;
mod limits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use izar_common::chat::{Conversation, Grammar, Task};
use izar_common::id::{Hash, ItemId};
use izar_common::image::Source;
use izar_hosted::Model;
use izar_hosted::body::{Body, Chat, Format};
use izar_hosted::estimate::Estimate;
use izar_state::access::controls::Guard;
use izar_state::filter::Pseudonyms;
use izar_state::items::Kind;
use serde_json::Value;

use super::images::{self, attachments};
use super::tokenize::chat_bytes;
use super::{Admitted, Query, allowance, assemble, files, references, sampling, trim};
use crate::aside::at_length;
use crate::error::Error;
use crate::gate::Checked;
use crate::input::{Options, Overflow, Prompt, Reasoning};
use crate::memory::{self, Charge};
use crate::models::Served;
use crate::{Inference, evidence, variables};
pub use demands::Demands;
pub use limits::{check, check_access, check_claim, only_chats};

/// An estimate of the rest of a context never lowers an answer's limit below this.
const LEAST_ROOM: u32 = 256;
/// What a server's chat template may add, such as a system message or how to call tools.
const TEMPLATE_TOKENS: u32 = 256;

/// What a provider gets, and what was assumed when it was written.
pub struct Outgoing {
    pub model: Arc<Model>,
    pub body: Bytes,
    /// What is reserved for the prompt, and what it probably has.
    pub prompt_tokens: u32,
    pub estimate: Estimate,
    /// Set with the first token.
    pub has_begun: AtomicBool,
    /// What it contains that needs the second permission.
    pub documents: Option<&'static str>,
    pub guard: Option<Guard>,
    pub demands: Arc<Demands>,
    /// Set if the body has placeholders. They exist only here.
    pub pseudonyms: Option<Arc<Pseudonyms>>,
    _checked: Checked,
}

pub(super) async fn admit(
    inference: &Inference,
    served: Served,
    model: Arc<Model>,
    mut query: Query,
) -> Result<Box<Admitted>, Error> {
    let config = inference.models.config();
    let prompts = std::slice::from_ref(&query.prompt);
    let documents = check(
        &config,
        &query.caller,
        &model,
        prompts,
        &query.options,
        &query.claim,
    )?;
    let mut memory = inference
        .budget
        .open(&query.caller.tenant, &query.caller.key.id);
    let sources = read_own(inference, &mut query, &mut memory).await?;

    let (passed, pending) = assemble::assemble(inference, &served, &mut query, &mut memory).await?;
    if query.options.overflow == Overflow::TrimAll {
        Box::pin(trim::trim(inference, &served, &mut query, &memory)).await?;
    }
    let image_digests = load_images(inference, &model, &mut query, &mut memory).await?;

    let demands = Arc::new(Demands::new(
        chat(&mut query.prompt),
        &query.options,
        passed.pseudonyms.as_deref(),
    ));
    if demands.has_schema() {
        let demands = demands.clone();
        let checked = inference
            .budget
            .compute(&query.caller.key.id, None, move || demands.can_be_checked());
        if checked.await? != Some(true) {
            let field = query.options.format_field.unwrap_or("response_format");
            let detail =
                "the schema is invalid, or too complex to check a hosted model's answer against it";
            return Err(Error::unsupported(field, detail));
        }
    }
    variables::imply(&query.model, &mut query.options);
    let body = write(
        &model,
        chat(&mut query.prompt),
        &mut query.options,
        &mut memory,
    )?;
    let max_tokens = answer_limit(inference, &model, &mut query, &body).await;
    let outgoing = Outgoing {
        prompt_tokens: body.reserved_tokens,
        estimate: body.estimate,
        has_begun: AtomicBool::new(false),
        body: body.with_limit(max_tokens).into(),
        demands,
        guard: config.guard_of(&query.caller.project.id).cloned(),
        model,
        documents,
        pseudonyms: passed.pseudonyms,
        _checked: passed.checked,
    };

    let Query {
        ctx,
        caller,
        options,
        claim,
        asked,
        ..
    } = query;
    let mut admitted = Admitted::plain(
        ctx,
        caller,
        served,
        Task::answer(None, Vec::new()),
        asked,
        memory,
        passed.checked,
    );
    admitted.claim = claim;
    admitted.work.sampling = sampling(
        &admitted.served,
        &options,
        options.grammar.clone(),
        max_tokens,
    );
    admitted.work.sampling.seed = options.seed.unwrap_or(ctx.turn.seed());
    admitted.work.outgoing = Some(Box::new(outgoing));
    let Admitted {
        delivery, record, ..
    } = &mut *admitted;
    delivery.stream = options.stream;
    delivery.stops = options.stops;
    delivery.hides_reasoning = options.reasoning == Reasoning::Hidden;
    delivery.single_call = !options.parallel_calls;
    delivery.omitted = options.omitted;
    delivery.screening = passed.screening;
    delivery.guarding = passed.guarding;
    record.sources = sources;
    record.image_digests = image_digests;
    record.pending = pending;
    Ok(admitted)
}

fn chat(prompt: &mut Prompt) -> &mut Conversation {
    match prompt {
        Prompt::Chat(chat) => chat,
        Prompt::Text(_) | Prompt::Tokens(_) => unreachable!("`check` allows only chats"),
    }
}

/// Puts the texts of stored answers and of files into the request's own messages. Returns the uploads that it uses.
async fn read_own(
    inference: &Inference,
    query: &mut Query,
    memory: &mut Charge,
) -> Result<BTreeSet<ItemId>, Error> {
    if !query.options.references.is_empty() {
        references::resolve(inference, query, memory).await?;
    }
    let (caller, messages) = (&query.caller, &mut chat(&mut query.prompt).messages);
    let reader = files::Reader {
        inference,
        caller,
        separator: "\n",
        reads_images: true,
    };
    let mut uploads = reader.read(messages, &mut query.options, memory).await?;
    for image in Vec::from_iter(attachments(messages)) {
        query.options.attached.check(image)?;
        if let Source::File(_) = image.source {
            let is_upload = |kind: &Kind| matches!(kind, Kind::File { .. });
            uploads.insert(images::find(inference, caller, image, is_upload).await?.id);
        }
    }
    Ok(uploads)
}

/// Gives every image its file, also those of earlier turns. Returns their keyed digests.
async fn load_images(
    inference: &Inference,
    model: &Model,
    query: &mut Query,
    memory: &mut Charge,
) -> Result<Vec<Hash>, Error> {
    let (caller, messages) = (&query.caller, &mut chat(&mut query.prompt).messages);
    images::check_places(messages)?;
    let mut digests = Vec::new();
    for message in messages {
        for image in &mut message.attachments {
            limits::check_image(model, image)?;
            let file = match &image.source {
                Source::Data(file) => file.clone(),
                Source::File(_) => {
                    let item = images::find(inference, caller, image, |_| true).await?;
                    memory.grow(item.bytes as usize)?;
                    inference.items.content(&item).await?.into()
                }
            };
            let field = &image.field;
            izar_documents::image::check_start(&file)
                .map_err(|error| Error::invalid(field, format!("`{field}`: {error}")))?;
            digests.push(evidence::file_digest(inference, &caller.tenant, &file));
            image.source = Source::Data(file);
        }
    }
    Ok(digests)
}

fn write(
    model: &Model,
    conversation: &Conversation,
    options: &mut Options,
    memory: &mut Charge,
) -> Result<Body, Error> {
    // Anthropic's API has no thinking without a budget, so refusing one would refuse thinking.
    if let Some(budget) = options.budget {
        options.omitted.add(budget.field, "unsupported");
    }
    let chat = Chat {
        conversation,
        tool_choice: &options.tool_choice,
        parallel_calls: options.parallel_calls,
        format: match &options.grammar {
            Some(Grammar::JsonSchema(text)) => Some(Format::JsonSchema {
                schema: schema(text)?,
                is_strict: !options.is_schema_loose,
            }),
            other => other.as_ref().map(|_| Format::JsonObject),
        },
        stops: &options.stops,
        temperature: options.temperature,
        top_p: options.top_p,
        top_k: options.top_k.filter(|it| *it != 0),
        min_p: options.min_p.filter(|it| *it != 0.0),
        repetition_penalty: options.repetition_penalty.filter(|it| *it != 1.0),
        frequency_penalty: Some(options.frequency_penalty).filter(|it| *it != 0.0),
        presence_penalty: Some(options.presence_penalty).filter(|it| *it != 0.0),
        seed: options.seed,
        thinking: limits::thinking(model, options)?,
    };
    let files = attachments(&conversation.messages).map(|image| match &image.source {
        Source::Data(file) => file.len(),
        Source::File(_) => 0,
    });
    let bytes = chat_bytes(conversation) + files.sum::<usize>();
    memory.grow(memory::TURN_BYTES + memory::BODY_COPIES * bytes)?;
    let body = at_length(bytes, || Body::new(model, &chat)).map_err(|field| {
        let detail = format!(
            "the hosted model `{}` cannot honour it while it thinks",
            model.name
        );
        Error::unsupported(field, &detail)
    })?;
    for (field, kind) in &body.changes {
        options.omitted.add(field, kind);
    }
    Ok(body)
}

fn schema(text: &str) -> Result<Value, Error> {
    serde_json::from_str(text).map_err(|error| {
        Error::invalid(
            "response_format",
            format!("the schema is not JSON: {error}"),
        )
    })
}

/// The least of what the client, the settings, the context and the quota allow.
async fn answer_limit(inference: &Inference, model: &Model, query: &mut Query, body: &Body) -> u32 {
    let (context, mut most) = (model.settings.context, model.settings.max_answer_tokens);
    // Beyond the context, either the provider refuses the prompt, or the setting is too low.
    if model.rules.limit_must_fit && body.estimate.tokens() < context {
        let room = context.saturating_sub(body.estimate.cautious_tokens() + TEMPLATE_TOKENS);
        most = most.min(room.max(LEAST_ROOM));
    }
    let most = u64::from(most);
    if query.options.max_tokens > Some(most) {
        query.options.omitted.add("max_tokens", "lowered");
    }
    let max_tokens = query.options.max_tokens.unwrap_or(most).min(most) as u32;
    let wanted = allowance::Wanted {
        prompt: body.reserved_tokens as usize,
        max_tokens,
        options: &query.options,
    };
    let allowed = allowance::limit(inference, &query.caller, &query.claim, wanted).await;
    if allowed.is_some() {
        query.options.omitted.add("max_tokens", "quota");
    }
    allowed.unwrap_or(max_tokens)
}
