//! Requests that Izar makes for a caller: to embed a query or passages, or to transcribe a piece of
//! a recording. They wait, count and are recorded like the caller's own requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::Inference;
use crate::admit::inputs::{self, Cut, Inputs};
use crate::auth::Caller;
use crate::error::Error;
use crate::evidence::Asked;
use crate::gate::Purpose;
use crate::input::Prompt;
use crate::models::Wanted;
use crate::request_context::RequestContext;

impl Inference {
    /// Returns the vector of each text. A text that is too long is cut.
    pub async fn embed(
        self: &Arc<Self>,
        caller: &Caller,
        ctx: &RequestContext,
        model: &str,
        texts: Vec<String>,
    ) -> Result<Vec<Vec<f32>>, Error> {
        self.vectors(caller, ctx, model, Wanted::Embeddings, texts)
            .await
    }

    /// Like [`Self::embed`]. A cross-encoder takes the first text as the query, and returns a logit for each other.
    pub async fn vectors(
        self: &Arc<Self>,
        caller: &Caller,
        ctx: &RequestContext,
        model: &str,
        wanted: Wanted,
        texts: Vec<String>,
    ) -> Result<Vec<Vec<f32>>, Error> {
        // A copy in the audit trail would outlive the document.
        let asked = Asked {
            text: None,
            ..self.asked(caller, &texts.concat().into())
        };
        let inputs = Inputs {
            model: model.to_owned(),
            wanted,
            // A knowledge base has prefixes of its own.
            prompting: inputs::Prompting::None,
            shares: Default::default(),
            texts: texts.into_iter().map(Prompt::Text).collect(),
            queries: usize::from(wanted == Wanted::Rankings),
            field: Box::new(|_| "query".to_owned()),
            cut: Some(Cut::Context),
            dimensions: None,
        };
        let admitted = self
            .admit_vectors(
                Purpose::Indexing,
                ctx.next_turn(),
                caller.clone(),
                inputs,
                asked,
            )
            .await?;
        Ok(self.answer(admitted).await?.choices.remove(0).vectors)
    }
}

/// Repeats a turn for up to `patience`, as a client would. Long work should not fail because one of its
/// many turns meets a rate limit.
pub async fn persist<T, F: Future<Output = Result<T, Error>>>(
    patience: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.row().repeatable && began.elapsed() < patience => {
                pause(&error).await
            }
            result => return result,
        }
    }
}

/// Waits as long as an error advises.
pub async fn pause(error: &Error) {
    let seconds = error.row().retry_after_s.unwrap_or(1);
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
}
