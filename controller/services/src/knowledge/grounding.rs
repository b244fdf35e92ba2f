//! Puts the retrieved passages before the user's question, numbered so that the answer can cite them.
//!
//! Izar always searches, instead of offering the model a tool. So it works with every model.

use izar_common::chat::{ChatMessage, Conversation, MessageRole};
use izar_inference::admit::history;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::gate::{GatedTextPurpose, RequestContentGate};
use izar_inference::input::{GenerationOptions, RetrievalOptions};
use izar_inference::models::ResolvedModel;
use izar_inference::output::{PassageSearchHit, RetrievedPassages};
use izar_inference::parts::{self, prepend};
use izar_inference::request_context::RequestContext;

use super::follow_up::MAX_EARLIER_QUESTIONS;
use super::ingest::count_tokens;
use super::search::search;
use super::{KnowledgeService, internal_error};

const GROUNDING_INSTRUCTION: &str = "Answer from the sources above, in the language of the question. Cite a source by its number, like [1]. If the sources do not have the answer, say so.\n\nQuestion: ";

/// Searches for the user's last message, with the subject of the earlier ones, and adds as many passages to it as
/// fit into half of the model's context.
///
/// The search stays on site, so it uses the real text. The result is shown and stored, so the project's word list
/// and guard apply to it. The message keeps its terms, because `admit` masks and counts them with all others.
pub async fn add_retrieved_passages(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    ctx: &RequestContext,
    model: ResolvedModel,
    retrieval: &RetrievalOptions,
    chat: &mut Conversation,
    options: &mut GenerationOptions,
) -> Result<RetrievedPassages, Error> {
    for message in &mut chat.messages {
        parts::join(message, model.tokenizer.part_separator());
    }
    // A request that only returns the result of a tool has no question.
    let is_question = |message: &ChatMessage| message.role == MessageRole::User;
    let Some(last) = chat.messages.iter().rposition(is_question) else {
        return Ok(RetrievedPassages::default());
    };
    let (before, [question, ..]) = chat.messages.split_at_mut(last) else {
        unreachable!("it was just found");
    };
    if question.content.trim().is_empty() && !question.attachments.is_empty() {
        return Ok(RetrievedPassages::default());
    }
    let location = knowledge_service
        .inference
        .location_of(&model, &caller.project.id);
    let model_name = Some(model.deployment.as_str());
    let gate = knowledge_service
        .inference
        .content_gate(
            caller,
            ctx.turn_id,
            model_name,
            GatedTextPurpose::Chat(location),
        )
        .await?;
    if gate.would_stop(question) {
        return Ok(RetrievedPassages {
            query: "*".to_owned(),
            sources: Vec::new(),
        });
    }
    let stored_messages = match options.store {
        Some(stored) => {
            history::recent_messages(
                &knowledge_service.inference,
                caller,
                ctx.turn_id,
                stored,
                MAX_EARLIER_QUESTIONS,
            )
            .await?
        }
        None => Vec::new(),
    };
    let earlier = earlier_questions(stored_messages.iter().chain(&*before), &gate);
    drop(stored_messages);
    let mut query = question.content.clone();
    let found = search(
        knowledge_service,
        caller,
        ctx,
        retrieval,
        &query,
        &earlier,
        location,
    )
    .await?;

    let fitted = knowledge_service
        .budget
        .run_blocking(&caller.key.id, None, move || {
            fit_into_context(found, &model)
        });
    let mut sources = fitted
        .await?
        .ok_or_else(|| internal_error("the search failed"))?;
    let mut passages: Vec<_> = sources.iter().map(prompt_text).collect();
    gate.withhold_passages(&mut passages, options);
    gate.check_sources(&mut sources, Some(&mut query)).await?;

    let mut text: String = (1..)
        .zip(&passages)
        .map(|(number, passage)| numbered_entry(number, passage))
        .collect();
    if text.is_empty() {
        text.push_str("No source was found.\n\n");
    }
    prepend(question, &format!("{text}{GROUNDING_INSTRUCTION}"));
    Ok(RetrievedPassages { query, sources })
}

/// The last few questions, newest first, without those that are withheld. A stored question still has its passages
/// before it, so they are stripped.
fn earlier_questions<'a>(
    messages: impl DoubleEndedIterator<Item = &'a ChatMessage>,
    gate: &RequestContentGate,
) -> Vec<String> {
    let user_messages = messages
        .rev()
        .filter(|message| message.role == MessageRole::User);
    user_messages
        .filter_map(|message| message.content.rsplit(GROUNDING_INSTRUCTION).next())
        .filter(|text| !text.trim().is_empty())
        .take(MAX_EARLIER_QUESTIONS)
        .map(|text| ChatMessage::new(MessageRole::User, text))
        .filter(|question| !gate.would_stop(question))
        .map(|question| question.content)
        .collect()
}

/// The first sources that fit into half of the model's context.
fn fit_into_context(found: Vec<PassageSearchHit>, model: &ResolvedModel) -> Vec<PassageSearchHit> {
    let mut sources = Vec::new();
    let mut free_tokens = model.context_len as usize / 2;
    for source in found {
        let tokens = count_tokens(
            model,
            &numbered_entry(sources.len() + 1, &prompt_text(&source)),
        );
        let Some(rest) = free_tokens.checked_sub(tokens) else {
            break;
        };
        free_tokens = rest;
        sources.push(source);
    }
    sources
}

/// All that the model reads of a source.
fn prompt_text(source: &PassageSearchHit) -> String {
    let name = &source.filename;
    let text = source.passage.text_with_heading();
    match source.passage.subject.as_deref() {
        None | Some("") => format!("{name}\n{text}"),
        Some(subject) => format!("{name} (document: {subject})\n{text}"),
    }
}

fn numbered_entry(number: usize, passage: &str) -> String {
    format!("[{number}] {passage}\n\n")
}
