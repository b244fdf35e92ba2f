//! Answers a request that was read from a file instead of a connection. From its body on, it takes the
//! path of every other request. Whoever calls this has checked the key.

use axum::body::Body;
use axum::http::Response;
use bytes::Bytes;
use izar_inference::admit::Claim;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::request_context::RequestContext;
use izar_state::policy::Operation;
use izar_state::turns::Turn;

use super::{Received, parse, respond, vectors, wait_for_intake};
use crate::Gateway;
use crate::dialect::Dialect;

/// What reads the requests of a route.
#[derive(Clone, Copy)]
pub enum Handler {
    Text(&'static dyn Dialect),
    Vectors(vectors::Parse),
}

impl Handler {
    /// The scope that its requests need.
    pub fn operation(self) -> Operation {
        match self {
            Self::Text(dialect) => dialect.operation(),
            Self::Vectors(_) => Operation::Embeddings,
        }
    }

    /// Returns the whole answer. Unless it has several prompts, a request repeats its `earlier` turn, and
    /// so counts only once.
    pub async fn answer(
        self,
        gateway: &Gateway,
        ctx: RequestContext,
        mut caller: Caller,
        body: Bytes,
        earlier: Option<Turn>,
    ) -> Result<Response<Body>, Error> {
        let permit = wait_for_intake(gateway, &caller, &ctx).await?;
        let dialect = match self {
            Self::Text(dialect) => dialect,
            Self::Vectors(parse) => {
                return vectors::answer_again(gateway, ctx, caller, body, permit, parse, earlier)
                    .await;
            }
        };

        let request = parse(dialect, &body)?;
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
        respond(gateway, received, request, claim, Some(permit)).await
    }
}
