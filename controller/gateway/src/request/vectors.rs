//! Answers a request whose answer is made of vectors: embeddings and rankings.
//!
//! Such a request waits, runs, counts and is recorded like any other, as one turn for all its
//! inputs. It has no stream to resume. An `Idempotency-Key` has no effect, because the same inputs
//! give the same vectors again.

use axum::body::Body;
use axum::http::Response;
use bytes::Bytes;
use izar_common::id::ApiKeyId;
use izar_inference::admit::embedding_inputs::EmbedOrRerankRequest;
use izar_inference::auth::ApiCaller;
use izar_inference::end_user::EndUserNameHash;
use izar_inference::error::Error;
use izar_inference::input::ReasoningPlacement;
use izar_inference::memory::attach_reservation;
use izar_inference::offload::offload_if_large;
use izar_inference::output::AnswerMetadata;
use izar_inference::permits::Permit;
use izar_inference::request_context::RequestContext;
use izar_inference::routes::ChosenRouteTarget;
use izar_state::turns::TurnRecord;

use super::{AuthorizedRequest, REQUEST_ID_HEADER, acquire_intake_permit, request_id_value};
use crate::response::json_response;
use crate::{Gateway, headers};

/// Memory for each number of a vector: 4 bytes as it arrives, and at most 16 as text.
const MEMORY_BYTES_PER_VECTOR_ELEMENT: usize = 20;

/// Parses the body of a request.
pub type EmbedOrRerankParser = fn(&[u8]) -> Result<ParsedEmbedOrRerankBody, Error>;

/// Writes the body of a response, from a vector for each input.
pub type EmbedOrRerankResponseWriter =
    Box<dyn FnOnce(&AnswerMetadata, Vec<Vec<f32>>) -> Vec<u8> + Send>;

/// A request for embeddings or rankings, as its route has parsed it.
pub struct ParsedEmbedOrRerankBody {
    pub inputs: EmbedOrRerankRequest,
    pub write_response: EmbedOrRerankResponseWriter,
    pub user: Option<EndUserNameHash>,
}

/// What a request needs anew for each model of its route that it tries.
struct RouteTargetAttempt {
    request: ParsedEmbedOrRerankBody,
    intake_permit: Permit<ApiKeyId>,
    route_choice: Option<ChosenRouteTarget>,
}

/// Parses a request with `parse` and responds with its vectors.
pub async fn respond(
    gateway: Gateway,
    request: AuthorizedRequest,
    parse: EmbedOrRerankParser,
) -> Result<Response<Body>, Error> {
    let AuthorizedRequest {
        ctx,
        caller,
        body,
        intake_permit,
        ..
    } = request;
    respond_or_repeat(&gateway, ctx, caller, body, intake_permit, parse, None).await
}

/// Like [`respond`], but repeats `earlier_turn`, the turn of the same request, if there is one.
pub(super) async fn respond_or_repeat(
    gateway: &Gateway,
    mut ctx: RequestContext,
    caller: ApiCaller,
    body: Bytes,
    intake_permit: Permit<ApiKeyId>,
    parse: EmbedOrRerankParser,
    earlier_turn: Option<TurnRecord>,
) -> Result<Response<Body>, Error> {
    if let Some(earlier_turn) = &earlier_turn {
        ctx.turn_id = earlier_turn.opening.turn;
    }
    // The body's memory stays reserved until the end: the answer may repeat parts of it.
    let parse_body = || offload_if_large(body.len(), || parse(&body));
    let request =
        parse_body().inspect_err(|_| crate::call_recorder::note_invalid_body_for_audit(&body))?;
    crate::call_recorder::note_user_and_model_for_audit(request.user, &request.inputs.model_name);
    let ctx = ctx.or_user(request.user);
    let first_model = earlier_turn.as_ref().map(|turn| &turn.opening.deployment);
    let candidates = gateway.inference.route_candidates_for_vectors(
        &ctx,
        &caller,
        &request.inputs,
        first_model,
    )?;
    let mut attempt = RouteTargetAttempt {
        request,
        intake_permit,
        route_choice: None,
    };
    let Some(mut candidates) = candidates else {
        return respond_with_model(gateway, ctx, caller, &body, attempt, earlier_turn).await;
    };
    loop {
        candidates.skip_unready();
        attempt.route_choice = Some(candidates.current());
        match respond_with_model(
            gateway,
            ctx,
            caller.clone(),
            &body,
            attempt,
            earlier_turn.clone(),
        )
        .await
        {
            Err(error) => candidates.fall_back(ctx.turn_id, error)?,
            result => return result,
        }
        let intake_permit = acquire_intake_permit(gateway, &caller, &ctx).await?;
        attempt = RouteTargetAttempt {
            request: parse_body()?,
            intake_permit,
            route_choice: None,
        };
    }
}

async fn respond_with_model(
    gateway: &Gateway,
    ctx: RequestContext,
    caller: ApiCaller,
    body: &Bytes,
    attempt: RouteTargetAttempt,
    earlier_turn: Option<TurnRecord>,
) -> Result<Response<Body>, Error> {
    let ParsedEmbedOrRerankBody {
        mut inputs,
        write_response,
        ..
    } = attempt.request;
    if let Some(route_choice) = &attempt.route_choice {
        inputs.model_name = route_choice.model.to_string();
    }
    let key_id = caller.key.id.clone();
    let model_name = inputs.model_name.clone();
    let dimensions = inputs.dimensions;
    let audited_body = gateway.inference.audited_body(&caller, body);
    let admitted = gateway
        .inference
        .admit_embeddings(
            ctx,
            caller,
            inputs,
            attempt.route_choice.as_ref(),
            audited_body,
        )
        .await;
    let (mut admitted, windows) = admitted.inspect_err(|error| {
        gateway
            .turns
            .record_refusal(&ctx, &key_id, &model_name, error)
    })?;
    if let Some(earlier_turn) = earlier_turn {
        admitted.mark_repeated(earlier_turn)?;
    }
    let element_count = admitted.embedding_count()
        * admitted.model.tokenizer.embedding_dimensions().unwrap_or(0) as usize;
    let mut memory = admitted.resources.memory.new_for_same_key();
    memory.grow(MEMORY_BYTES_PER_VECTOR_ELEMENT * element_count)?;
    drop(attempt.intake_permit);

    let metadata = AnswerMetadata {
        turn: ctx.turn_id,
        context: None,
        background: false,
        created: ctx.turn_id.ms() / 1000,
        model: admitted.deployment().clone(),
        prompt_tokens: admitted.job_spec.prompt.len() as u32,
        include_usage: false,
        event_ids: Default::default(),
        temperature: admitted.job_spec.sampling.temperature,
        top_p: admitted.job_spec.sampling.top_p,
        reasoning: ReasoningPlacement::default(),
        echoed_fields: Default::default(),
        passages: None,
    };
    let omissions = admitted.delivery.omissions.clone();
    let mut answer = gateway.inference.answer(admitted).await?;
    let vectors = std::mem::take(&mut answer.choices[0].vectors);
    let response_body = offload_if_large(size_of::<f32>() * element_count, || {
        let mut vectors = windows.merge(vectors);
        if let Some(dimensions) = dimensions {
            vectors
                .iter_mut()
                .for_each(|vector| truncate_keeping_norm(vector, dimensions as usize));
        }
        write_response(&metadata, vectors)
    });
    let mut response = json_response(attach_reservation(response_body.into(), memory));
    response
        .headers_mut()
        .insert(REQUEST_ID_HEADER, request_id_value(metadata.turn));
    headers::write_omitted(&omissions, response.headers_mut());
    Ok(response)
}

/// Truncates a vector to `dimensions` and rescales it to its former norm: most models make vectors of norm 1.
fn truncate_keeping_norm(vector: &mut Vec<f32>, dimensions: usize) {
    if dimensions >= vector.len() {
        return;
    }
    let norm = |vector: &[f32]| {
        let squares = vector.iter().map(|x| f64::from(*x).powi(2));
        squares.sum::<f64>().sqrt()
    };
    let norm_before = norm(vector);
    vector.truncate(dimensions);
    let norm_after = norm(vector);
    if norm_after > 0.0 {
        let factor = norm_before / norm_after;
        vector
            .iter_mut()
            .for_each(|x| *x = (f64::from(*x) * factor) as f32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_vector_keeps_its_length() {
        let shortened = |vector: &[f32], dimensions| {
            let mut vector = vector.to_vec();
            truncate_keeping_norm(&mut vector, dimensions);
            vector
        };
        assert_eq!(shortened(&[3.0, 4.0, 12.0], 2), [7.8, 10.4]);
        assert_eq!(shortened(&[3.0, 4.0], 2), [3.0, 4.0], "nothing was cut");
        assert_eq!(shortened(&[0.0, 0.0, 1.0], 2), [0.0, 0.0]);
    }
}
