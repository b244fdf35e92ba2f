//! Answers a line of a batch: a request that was read from a file instead of a connection. From its body on, it takes
//! the path of every other request. The caller of this module has checked the key.

use axum::body::Body;
use axum::http::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::id::TurnId;
use izar_inference::admit::NewOrExistingTurn;
use izar_inference::error::Error;
use izar_services::batches::{BatchLineAttempt, BatchLineHandler};
use izar_state::access::policy::ApiOperationScope;

use super::{
    AuthorizedRawRequest, acquire_intake_permit, admit_and_respond, parse_request, vectors,
};
use crate::Gateway;
use crate::dialect::ApiDialect;
use crate::middleware::REQUEST_ID_HEADER;

/// Answers the lines of a batch that generate text.
pub struct GenerationBatchLineHandler {
    pub gateway: Gateway,
    pub dialect: &'static dyn ApiDialect,
}

/// Answers the lines of a batch that request embeddings or rankings.
pub struct EmbedRerankBatchLineHandler {
    pub gateway: Gateway,
    pub path: &'static str,
    pub parse: vectors::EmbedOrRerankParser,
}

impl BatchLineHandler for GenerationBatchLineHandler {
    fn path(&self) -> &'static str {
        self.dialect.path()
    }

    fn operation(&self) -> ApiOperationScope {
        self.dialect.operation()
    }

    fn reserves_answer_memory(&self) -> bool {
        false
    }

    fn answer(&self, line: BatchLineAttempt) -> BoxFuture<'_, Result<(TurnId, Bytes), Error>> {
        Box::pin(answer_text(&self.gateway, self.dialect, line))
    }
}

impl BatchLineHandler for EmbedRerankBatchLineHandler {
    fn path(&self) -> &'static str {
        self.path
    }

    fn operation(&self) -> ApiOperationScope {
        ApiOperationScope::Embeddings
    }

    fn reserves_answer_memory(&self) -> bool {
        true
    }

    fn answer(&self, line: BatchLineAttempt) -> BoxFuture<'_, Result<(TurnId, Bytes), Error>> {
        Box::pin(answer_vectors(&self.gateway, self.parse, line))
    }
}

async fn answer_text(
    gateway: &Gateway,
    dialect: &'static dyn ApiDialect,
    line: BatchLineAttempt,
) -> Result<(TurnId, Bytes), Error> {
    let BatchLineAttempt {
        ctx,
        mut caller,
        body,
        earlier_turn,
        can_wait,
    } = line;
    let intake_permit = acquire_intake_permit(gateway, &caller, &ctx).await?;

    let mut request = parse_request(dialect, &body)?;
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
    let turn_kind = match earlier_turn {
        Some(turn) if request.prompts.len() == 1 => NewOrExistingTurn::Repeat(Box::new(turn)),
        _ => NewOrExistingTurn::New { idempotency: None },
    };
    let envelope = AuthorizedRawRequest {
        dialect,
        ctx,
        event_id_placement: Default::default(),
        caller,
        body,
    };
    let response =
        admit_and_respond(gateway, envelope, request, turn_kind, Some(intake_permit)).await?;
    Ok(into_turn_and_body(response, ctx.turn_id).await)
}

async fn answer_vectors(
    gateway: &Gateway,
    parse: vectors::EmbedOrRerankParser,
    line: BatchLineAttempt,
) -> Result<(TurnId, Bytes), Error> {
    let BatchLineAttempt {
        ctx,
        caller,
        body,
        earlier_turn,
        ..
    } = line;
    let intake_permit = acquire_intake_permit(gateway, &caller, &ctx).await?;
    let response = vectors::respond_or_repeat(
        gateway,
        ctx,
        caller,
        body,
        intake_permit,
        parse,
        earlier_turn,
    )
    .await?;
    Ok(into_turn_and_body(response, ctx.turn_id).await)
}

/// Returns the turn that a response names, or else `default_turn`, and the response's body.
async fn into_turn_and_body(response: Response<Body>, default_turn: TurnId) -> (TurnId, Bytes) {
    let request_id = response.headers().get(REQUEST_ID_HEADER);
    let turn = request_id
        .and_then(|id| id.to_str().ok()?.parse().ok())
        .unwrap_or(default_turn);
    let answer = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    (turn, answer.expect("a whole answer is already in memory"))
}
