//! Answers a line of a batch: a request that was read from a file instead of a connection. From its body on, it takes
//! the path of every other request. The caller of this module has checked the key.

use axum::body::Body;
use axum::http::Response;
use futures_util::future::BoxFuture;
use izar_common::id::TurnId;
use izar_inference::admit::NewOrExistingTurn;
use izar_inference::error::Error;
use izar_services::batches::{BatchLineAnswer, BatchLineAttempt, BatchLineHandler};
use izar_state::access::policy::ApiOperationScope;

use super::{
    AuthorizedRawRequest, acquire_intake_permit, admit_and_respond, parse_request, vectors,
};
use crate::Gateway;
use crate::dialect::ApiDialect;
use crate::headers::OMITTED_REQUEST_PARTS_HEADER;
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

    fn answer(&self, line: BatchLineAttempt) -> BoxFuture<'_, Result<BatchLineAnswer, Error>> {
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

    fn answer(&self, line: BatchLineAttempt) -> BoxFuture<'_, Result<BatchLineAnswer, Error>> {
        Box::pin(answer_vectors(&self.gateway, self.parse, line))
    }
}

async fn answer_text(
    gateway: &Gateway,
    dialect: &'static dyn ApiDialect,
    line: BatchLineAttempt,
) -> Result<BatchLineAnswer, Error> {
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
    Ok(into_line_answer(response, ctx.turn_id).await)
}

async fn answer_vectors(
    gateway: &Gateway,
    parse: vectors::EmbedOrRerankParser,
    line: BatchLineAttempt,
) -> Result<BatchLineAnswer, Error> {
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
    Ok(into_line_answer(response, ctx.turn_id).await)
}

/// `default_turn` counts if the response names none.
async fn into_line_answer(response: Response<Body>, default_turn: TurnId) -> BatchLineAnswer {
    let request_id = response.headers().get(REQUEST_ID_HEADER);
    let turn = request_id
        .and_then(|id| id.to_str().ok()?.parse().ok())
        .unwrap_or(default_turn);
    let omitted = response.headers().get(OMITTED_REQUEST_PARTS_HEADER);
    let omitted = omitted.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    BatchLineAnswer {
        turn,
        body: body.expect("a whole answer is already in memory"),
        omitted,
    }
}
