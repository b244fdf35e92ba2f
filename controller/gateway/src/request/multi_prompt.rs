//! Answers a request with several prompts, as evaluation harnesses send them.
//!
//! Each prompt becomes a separate turn, which waits, runs, counts and is recorded like any other
//! request. Only a few run at once, so a long list does not delay other requests. The answers are
//! joined in the order of the prompts. A streamed answer contains each choice as soon as it and all
//! earlier ones are complete. Such a request can neither be resumed nor use an `Idempotency-Key`;
//! harnesses repeat the whole request instead.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::Response;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use izar_common::chat::{SamplingOptions, TokenUsage};
use izar_common::clock::wall_ms;
use izar_common::id::{NumericsId, TurnId};
use izar_inference::admit::{NewOrExistingTurn, PromptAwaitingAdmission};
use izar_inference::audit_content::AuditedRequestBody;
use izar_inference::error::Error;
use izar_inference::input::{GenerationOptions, InferenceRequest, Prompt};
use izar_inference::memory::MemoryReservation;
use izar_inference::output::{AnswerChoice, AnswerMetadata, CompleteAnswer, StreamEventWriter};
use izar_inference::request_context::{RequestContext, RequestUrgency};
use tokio::time::Instant;

use super::AuthorizedRawRequest;
use crate::Gateway;
use crate::dialect::ApiDialect;
use crate::response::{json_response, sse_response};

/// How many prompts are computed at once, if the key allows as many concurrent requests.
const MAX_CONCURRENT_PROMPTS_PER_REQUEST: usize = 8;
/// For how long after its arrival a request retries prompts that are refused for lack of capacity.
const MULTI_PROMPT_BUSY_RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the HTTP head of a streamed response waits for the first prompt's answer.
const STREAM_HEAD_MAX_WAIT: Duration = Duration::from_secs(3);
/// The longest silence in a streamed answer.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Memory for a choice, in addition to its text.
const CHOICE_OVERHEAD_BYTES: usize = 200;
/// Memory for a token with a log-probability, in addition to its alternatives.
const MEMORY_BYTES_PER_LOGPROB_TOKEN: usize = 100;
/// Memory for each alternative of such a token.
const MEMORY_BYTES_PER_TOP_LOGPROB: usize = 50;

type PerPromptAnswerStream = BoxStream<'static, Result<CompleteAnswer, Error>>;

/// What all prompts of a request have in common.
#[derive(Clone)]
struct MultiPromptSharedState {
    gateway: Gateway,
    /// Also keeps the body, whose memory stays reserved until the last prompt is answered.
    envelope: AuthorizedRawRequest,
    audited_body: AuditedRequestBody,
    model_name: String,
    prompt_field: &'static str,
    options: GenerationOptions,
}

/// Answers all prompts of a request.
pub async fn respond(
    gateway: &Gateway,
    mut envelope: AuthorizedRawRequest,
    request: InferenceRequest,
    turn_kind: &NewOrExistingTurn,
) -> Result<Response<Body>, Error> {
    envelope.ctx = envelope.ctx.or_user(request.options.user);
    if !matches!(turn_kind, NewOrExistingTurn::New { idempotency: None }) {
        let message =
            "Idempotency-Key and Last-Event-ID are not supported for requests with several prompts";
        return Err(Error::invalid(request.prompt_field, message));
    }
    let model = gateway.models.resolve_routed(
        &envelope.caller,
        &request.model,
        request.options.route_choice.as_ref(),
    )?;
    let turn = envelope.ctx.turn_id;
    let metadata = AnswerMetadata {
        turn,
        context: None,
        background: false,
        created: turn.ms() / 1000,
        model: model.name().clone(),
        prompt_tokens: 0,
        include_usage: request.options.include_usage,
        event_ids: envelope.event_id_placement,
        temperature: SamplingOptions::default().temperature,
        top_p: SamplingOptions::default().top_p,
        reasoning: request.options.reasoning,
        echoed_fields: request.options.echoed_fields.clone(),
        passages: None,
    };
    let key = &envelope.caller.key;
    let memory = gateway
        .budget
        .new_reservation(&envelope.caller.tenant, &key.id);
    let concurrency = MAX_CONCURRENT_PROMPTS_PER_REQUEST
        .min(key.max_concurrent as usize)
        .max(1);
    let dialect = envelope.dialect;
    let is_streaming = request.options.stream;

    let shared = MultiPromptSharedState {
        gateway: gateway.clone(),
        audited_body: gateway
            .inference
            .audited_body(&envelope.caller, &envelope.body),
        envelope,
        model_name: request.model,
        prompt_field: request.prompt_field,
        // Each answer is complete before any of it is sent.
        options: GenerationOptions {
            stream: false,
            ..request.options
        },
    };
    let answers: PerPromptAnswerStream = Box::pin(
        stream::iter(request.prompts)
            .enumerate()
            .map(move |(index, prompt)| shared.clone().answer_prompt(index, prompt))
            .buffered(concurrency),
    );
    if is_streaming {
        streaming_response(answers, dialect.event_writer(&metadata)).await
    } else {
        joined_response(answers, dialect, &metadata, memory).await
    }
}

impl MultiPromptSharedState {
    /// Answers one of the prompts as a separate turn. The first one uses the id of the request.
    async fn answer_prompt(self, index: usize, prompt: Prompt) -> Result<CompleteAnswer, Error> {
        let ctx = self.envelope.ctx;
        let ctx = RequestContext {
            turn_id: if index == 0 {
                ctx.turn_id
            } else {
                TurnId::random(wall_ms())
            },
            ..ctx
        };
        retry_while_busy(
            ctx.urgency,
            ctx.arrived_at + MULTI_PROMPT_BUSY_RETRY_TIMEOUT,
            move || self.clone().admit_and_answer(ctx, prompt.clone()),
        )
        .await
    }

    async fn admit_and_answer(
        self,
        ctx: RequestContext,
        prompt: Prompt,
    ) -> Result<CompleteAnswer, Error> {
        let request = PromptAwaitingAdmission {
            ctx,
            caller: self.envelope.caller,
            model_name: self.model_name,
            prompt,
            prompt_field: self.prompt_field,
            options: self.options,
            turn_kind: NewOrExistingTurn::New { idempotency: None },
            audited_body: self.audited_body,
        };
        let admitted = self.gateway.inference.admit(request).await?;
        self.gateway.inference.answer(admitted).await
    }
}

/// Retries a prompt while there is no capacity for it. An error would discard the answers to all other prompts.
async fn retry_while_busy<T, F>(
    urgency: RequestUrgency,
    deadline: Instant,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        let answer = attempt().await;
        let Err(
            Error::TooManyRequests { retry_after_s, .. }
            | Error::RateLimited { retry_after_s, .. }
            | Error::QueueFull { retry_after_s, .. },
        ) = &answer
        else {
            return answer;
        };
        let backoff = Duration::from_secs((*retry_after_s).into());
        if urgency.is_too_late_after(backoff) || Instant::now() + backoff > deadline {
            return answer;
        }
        tokio::time::sleep(backoff).await;
    }
}

/// Joins all answers into one response. `memory` grows by their size.
async fn joined_response(
    mut answers: PerPromptAnswerStream,
    dialect: &dyn ApiDialect,
    metadata: &AnswerMetadata,
    mut memory: MemoryReservation,
) -> Result<Response<Body>, Error> {
    let mut joined = CompleteAnswer {
        choices: Vec::new(),
        usage: TokenUsage::default(),
        numerics: None,
    };
    while let Some(answer) = answers.next().await {
        let CompleteAnswer {
            choices,
            usage,
            numerics,
            ..
        } = answer?;
        let is_first = joined.choices.is_empty();
        joined.numerics = if is_first || joined.numerics == numerics {
            numerics
        } else {
            Some(NumericsId::NOT_REPRODUCIBLE)
        };
        memory.grow_for_answer(choices.iter().map(choice_memory_bytes).sum())?;
        joined.choices.extend(choices);
        add_usage(&mut joined.usage, usage);
    }
    Ok(json_response(dialect.write_answer(metadata, &joined)))
}

fn add_usage(sum: &mut TokenUsage, usage: TokenUsage) {
    sum.prompt_tokens += usage.prompt_tokens;
    sum.cached_tokens += usage.cached_tokens;
    sum.completion_tokens += usage.completion_tokens;
    sum.drafted += usage.drafted;
}

fn choice_memory_bytes(choice: &AnswerChoice) -> usize {
    let scored = choice.scored_tokens.iter().map(|scored| {
        MEMORY_BYTES_PER_LOGPROB_TOKEN + MEMORY_BYTES_PER_TOP_LOGPROB * scored.top_logprobs.len()
    });
    CHOICE_OVERHEAD_BYTES + choice.text.len() + scored.sum::<usize>()
}

/// The state of a response that streams the answers to several prompts.
struct MultiPromptStream {
    answers: PerPromptAnswerStream,
    event_writer: Box<dyn StreamEventWriter>,
    choices_written: u32,
    usage: TokenUsage,
    has_ended: bool,
}

/// Streams the answers. If the first one fails early, its error becomes the status of the response.
async fn streaming_response(
    mut answers: PerPromptAnswerStream,
    event_writer: Box<dyn StreamEventWriter>,
) -> Result<Response<Body>, Error> {
    let answers: PerPromptAnswerStream =
        match tokio::time::timeout(STREAM_HEAD_MAX_WAIT, answers.next()).await {
            Ok(first) => {
                let first = first.transpose()?.map(Ok);
                Box::pin(stream::iter(first).chain(answers))
            }
            Err(_) => answers,
        };
    let state = MultiPromptStream {
        answers,
        event_writer,
        choices_written: 0,
        usage: TokenUsage::default(),
        has_ended: false,
    };
    let chunks = stream::unfold(state, |mut state| async move {
        let chunk = state.next_chunk().await?;
        Some((Ok::<_, Infallible>(chunk), state))
    });
    Ok(sse_response(Body::from_stream(chunks)))
}

impl MultiPromptStream {
    /// Returns the events of the next answer or of the end, or a keep-alive.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        let mut out = BytesMut::new();
        match tokio::time::timeout(KEEP_ALIVE_INTERVAL, self.answers.next()).await {
            Err(_) => self.event_writer.keep_alive(self.choices_written, &mut out),
            Ok(Some(Ok(answer))) => self.write_answer(&answer, &mut out),
            Ok(Some(Err(error))) => {
                self.event_writer.fail(&error, &mut out);
                self.has_ended = true;
            }
            Ok(None) => {
                self.event_writer.finish(self.usage, &mut out);
                self.has_ended = true;
            }
        }
        Some(out.freeze())
    }

    fn write_answer(&mut self, answer: &CompleteAnswer, out: &mut BytesMut) {
        for choice in &answer.choices {
            for piece in choice.pieces() {
                self.event_writer
                    .write_piece(self.choices_written, None, piece, out);
            }
            self.event_writer
                .end_choice(self.choices_written, None, &choice.ending, out);
            self.choices_written += 1;
        }
        add_usage(&mut self.usage, answer.usage);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_prompt_is_retried_while_there_is_no_room_but_not_past_its_deadline() {
        let now = Instant::now();
        let mut tries = 0;
        let mut busy_until = |last: u32| {
            tries += 1;
            let busy = Error::TooManyRequests {
                limit: 8,
                retry_after_s: 0,
            };
            ready(if tries < last {
                Err(busy)
            } else {
                Ok(std::mem::take(&mut tries))
            })
        };
        let any = RequestUrgency::default();
        let later = now + MULTI_PROMPT_BUSY_RETRY_TIMEOUT;
        assert_eq!(retry_while_busy(any, later, || busy_until(3)).await, Ok(3));
        assert!(
            retry_while_busy(any, now, || busy_until(3)).await.is_err(),
            "retries end"
        );
        let over = RequestUrgency {
            deadline: Some(now),
            ..any
        };
        assert!(
            retry_while_busy(over, later, || busy_until(9))
                .await
                .is_err()
        );
        assert_eq!(
            retry_while_busy(any, later, || ready(Err::<(), _>(Error::ShuttingDown))).await,
            Err(Error::ShuttingDown)
        );
    }
}
