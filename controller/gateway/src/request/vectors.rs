//! Answers a request whose answer is made of vectors: embeddings and rankings.
//!
//! Such a request waits, runs, counts and is recorded like any other, as one turn for all its
//! inputs. It has no stream to resume. An `Idempotency-Key` has no effect, because the same inputs
//! give the same vectors again.

use axum::body::Body;
use axum::http::Response;
use bytes::Bytes;
use izar_common::id::KeyId;
use izar_inference::admit::inputs::Inputs;
use izar_inference::aside::at_length;
use izar_inference::auth::Caller;
use izar_inference::end_user::EndUser;
use izar_inference::error::Error;
use izar_inference::input::Reasoning;
use izar_inference::memory::charged;
use izar_inference::output::Head;
use izar_inference::permits::Permit;
use izar_inference::request_context::RequestContext;
use izar_inference::routes::Routed;
use izar_state::turns::Turn;

use super::{REQUEST_ID, Taken, request_id, wait_for_intake};
use crate::response::json;
use crate::{Gateway, headers};

/// Memory for each number of a vector: 4 bytes as it arrives, and at most 16 as text.
const NUMBER_BYTES: usize = 20;

/// Reads the body of a request.
pub type Parse = fn(&[u8]) -> Result<Asked, Error>;

/// Writes the body of a response, from a vector for each input.
pub type Write = Box<dyn FnOnce(&Head, Vec<Vec<f32>>) -> Vec<u8> + Send>;

/// A request as its route has read it.
pub struct Asked {
    pub inputs: Inputs,
    pub write: Write,
    pub user: Option<EndUser>,
}

/// What a request needs anew for each model that it tries.
struct Attempt {
    asked: Asked,
    permit: Permit<KeyId>,
    routed: Option<Routed>,
}

/// Answers a request that `parse` reads.
pub async fn answer(gateway: Gateway, taken: Taken, parse: Parse) -> Result<Response<Body>, Error> {
    let Taken {
        ctx,
        caller,
        body,
        permit,
        ..
    } = taken;
    answer_again(&gateway, ctx, caller, body, permit, parse, None).await
}

/// Like [`answer`], but repeats the `earlier` turn of the same request, if there is one.
pub(super) async fn answer_again(
    gateway: &Gateway,
    mut ctx: RequestContext,
    caller: Caller,
    received: Bytes,
    permit: Permit<KeyId>,
    parse: Parse,
    earlier: Option<Turn>,
) -> Result<Response<Body>, Error> {
    if let Some(earlier) = &earlier {
        ctx.turn = earlier.opening.turn;
    }
    // The received body's memory stays reserved until the end: the answer may repeat parts of it.
    let read = || at_length(received.len(), || parse(&received));
    let asked = read().inspect_err(|_| crate::visit::note_invalid_body(&received))?;
    crate::visit::note_body(asked.user, &asked.inputs.model);
    let ctx = ctx.or_user(asked.user);
    let first_model = earlier.as_ref().map(|turn| &turn.opening.deployment);
    let targets = gateway
        .inference
        .input_targets(&ctx, &caller, &asked.inputs, first_model)?;
    let mut attempt = Attempt {
        asked,
        permit,
        routed: None,
    };
    let Some(mut targets) = targets else {
        return respond(gateway, ctx, caller, &received, attempt, earlier).await;
    };
    loop {
        targets.skip_unready();
        attempt.routed = Some(targets.current());
        match respond(
            gateway,
            ctx,
            caller.clone(),
            &received,
            attempt,
            earlier.clone(),
        )
        .await
        {
            Err(error) => targets.pass_on(ctx.turn, error)?,
            answered => return answered,
        }
        let permit = wait_for_intake(gateway, &caller, &ctx).await?;
        attempt = Attempt {
            asked: read()?,
            permit,
            routed: None,
        };
    }
}

async fn respond(
    gateway: &Gateway,
    ctx: RequestContext,
    caller: Caller,
    received: &Bytes,
    attempt: Attempt,
    earlier: Option<Turn>,
) -> Result<Response<Body>, Error> {
    let Asked {
        mut inputs, write, ..
    } = attempt.asked;
    if let Some(routed) = &attempt.routed {
        inputs.model = routed.model.to_string();
    }
    let (key, model) = (caller.key.id.clone(), inputs.model.clone());
    let dimensions = inputs.dimensions;
    let asked = gateway.inference.asked(&caller, received);
    let admitted = gateway
        .inference
        .admit_inputs(ctx, caller, inputs, asked)
        .await;
    let mut admitted =
        admitted.inspect_err(|error| gateway.turns.note_refusal(&ctx, &key, &model, error))?;
    admitted.served.routed = attempt.routed;
    if let Some(earlier) = earlier {
        admitted.repeat(earlier)?;
    }
    let numbers = admitted.inputs() * admitted.served.text.dimensions().unwrap_or(0) as usize;
    let mut memory = admitted.held.memory.another();
    memory.grow(NUMBER_BYTES * numbers)?;
    drop(attempt.permit);

    let head = Head {
        turn: ctx.turn,
        context: None,
        background: false,
        created: ctx.turn.ms() / 1000,
        model: admitted.deployment().clone(),
        prompt_tokens: admitted.work.prompt.len() as u32,
        include_usage: false,
        event_ids: Default::default(),
        temperature: admitted.work.sampling.temperature,
        top_p: admitted.work.sampling.top_p,
        reasoning: Reasoning::default(),
        repeated: Default::default(),
        grounds: None,
    };
    let omitted = admitted.delivery.omitted.clone();
    let mut answer = gateway.inference.answer(admitted).await?;
    let mut vectors = std::mem::take(&mut answer.choices[0].vectors);
    let written = at_length(size_of::<f32>() * numbers, || {
        if let Some(dimensions) = dimensions {
            vectors
                .iter_mut()
                .for_each(|vector| shorten(vector, dimensions as usize));
        }
        write(&head, vectors)
    });
    let mut response = json(charged(written.into(), memory));
    response
        .headers_mut()
        .insert(REQUEST_ID, request_id(head.turn));
    headers::write_omitted(&omitted, response.headers_mut());
    Ok(response)
}

/// Keeps the first numbers of a vector, and its length: most models make vectors of length 1.
fn shorten(vector: &mut Vec<f32>, dimensions: usize) {
    if dimensions >= vector.len() {
        return;
    }
    let length = |vector: &[f32]| {
        let squares = vector.iter().map(|x| f64::from(*x).powi(2));
        squares.sum::<f64>().sqrt()
    };
    let before = length(vector);
    vector.truncate(dimensions);
    let after = length(vector);
    if after > 0.0 {
        let factor = before / after;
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
            shorten(&mut vector, dimensions);
            vector
        };
        assert_eq!(shortened(&[3.0, 4.0, 12.0], 2), [7.8, 10.4]);
        assert_eq!(shortened(&[3.0, 4.0], 2), [3.0, 4.0], "nothing was cut");
        assert_eq!(shortened(&[0.0, 0.0, 1.0], 2), [0.0, 0.0]);
    }
}
