//! Answers a request that was read from a file instead of a connection. From its body on, it takes the
//! path of every other request. Whoever calls this has checked the key.

use axum::body::Body;
use axum::http::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::id::TurnId;
use izar_inference::admit::Claim;
use izar_inference::error::Error;
use izar_services::batches::{Line, Route};
use izar_state::access::policy::Operation;

use super::{Received, parse, respond, vectors, wait_for_intake};
use crate::Gateway;
use crate::dialect::Dialect;
use crate::front::REQUEST_ID;

/// A route that answers with text.
pub struct Text {
    pub gateway: Gateway,
    pub dialect: &'static dyn Dialect,
}

/// A route that answers with vectors.
pub struct Vectors {
    pub gateway: Gateway,
    pub path: &'static str,
    pub parse: vectors::Parse,
}

impl Route for Text {
    fn path(&self) -> &'static str {
        self.dialect.route()
    }

    fn operation(&self) -> Operation {
        self.dialect.operation()
    }

    fn charges_answers(&self) -> bool {
        false
    }

    fn answer(&self, line: Line) -> BoxFuture<'_, Result<(TurnId, Bytes), Error>> {
        Box::pin(answer_text(&self.gateway, self.dialect, line))
    }
}

impl Route for Vectors {
    fn path(&self) -> &'static str {
        self.path
    }

    fn operation(&self) -> Operation {
        Operation::Embeddings
    }

    fn charges_answers(&self) -> bool {
        true
    }

    fn answer(&self, line: Line) -> BoxFuture<'_, Result<(TurnId, Bytes), Error>> {
        Box::pin(answer_vectors(&self.gateway, self.parse, line))
    }
}

async fn answer_text(
    gateway: &Gateway,
    dialect: &'static dyn Dialect,
    line: Line,
) -> Result<(TurnId, Bytes), Error> {
    let Line {
        ctx,
        mut caller,
        body,
        earlier,
        can_wait,
    } = line;
    let permit = wait_for_intake(gateway, &caller, &ctx).await?;

    let mut request = parse(dialect, &body)?;
    request.options.can_wait = can_wait;
    for (field, is_set) in [
        ("stream", request.options.stream),
        ("background", request.options.background),
        // The passages in its answer would outlive their documents.
        ("file_search", request.options.retrieval.is_some()),
    ] {
        if is_set {
            return Err(Error::unsupported(field, "a line of a batch cannot use it"));
        }
    }
    // Several prompts are several turns, which cannot share a nonce.
    caller.nonce = caller.nonce.filter(|_| request.prompts.len() == 1);
    let claim = match earlier {
        Some(turn) if request.prompts.len() == 1 => Claim::Repeat(Box::new(turn)),
        _ => Claim::Begin { once: None },
    };
    let received = Received {
        dialect,
        ctx,
        event_ids: Default::default(),
        caller,
        body,
    };
    let response = respond(gateway, received, request, claim, Some(permit)).await?;
    Ok(unpack(response, ctx.turn).await)
}

async fn answer_vectors(
    gateway: &Gateway,
    parse: vectors::Parse,
    line: Line,
) -> Result<(TurnId, Bytes), Error> {
    let Line {
        ctx,
        caller,
        body,
        earlier,
        ..
    } = line;
    let permit = wait_for_intake(gateway, &caller, &ctx).await?;
    let response =
        vectors::answer_again(gateway, ctx, caller, body, permit, parse, earlier).await?;
    Ok(unpack(response, ctx.turn).await)
}

/// The turn that a response names, or else `own`, and its body.
async fn unpack(response: Response<Body>, own: TurnId) -> (TurnId, Bytes) {
    let named = response.headers().get(REQUEST_ID);
    let turn = named
        .and_then(|id| id.to_str().ok()?.parse().ok())
        .unwrap_or(own);
    let answer = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    (turn, answer.expect("a whole answer is already in memory"))
}
