//! Requests that Izar makes for a caller: to embed a query or passages, or to transcribe a piece of
//! a recording. They wait, count and are recorded like the caller's own requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::InferenceService;
use crate::admit::embedding_inputs::{self, EmbedOrRerankRequest, EmbeddingInputTruncation};
use crate::audit_content::AuditedRequestBody;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::gate::GatedTextPurpose;
use crate::input::Prompt;
use crate::models::ModelTask;
use crate::request_context::RequestContext;

impl InferenceService {
    /// Returns the vector of each text. A text that is too long is read in windows.
    pub async fn embed(
        self: &Arc<Self>,
        caller: &ApiCaller,
        ctx: &RequestContext,
        model: &str,
        texts: Vec<String>,
    ) -> Result<Vec<Vec<f32>>, Error> {
        self.compute_vectors(caller, ctx, model, ModelTask::Embeddings, texts)
            .await
    }

    /// Like [`Self::embed`]. A cross-encoder takes the first text as the query, and returns a logit for each other.
    pub async fn compute_vectors(
        self: &Arc<Self>,
        caller: &ApiCaller,
        ctx: &RequestContext,
        model: &str,
        task: ModelTask,
        texts: Vec<String>,
    ) -> Result<Vec<Vec<f32>>, Error> {
        // A copy in the audit trail would outlive the document.
        let audited_body = AuditedRequestBody {
            text: None,
            ..self.audited_body(caller, &texts.concat().into())
        };
        let inputs = EmbedOrRerankRequest {
            model_name: model.to_owned(),
            task,
            // A knowledge base has prefixes of its own.
            prefix: embedding_inputs::EmbeddingPrefix::None,
            pools: Default::default(),
            texts: texts.into_iter().map(Prompt::Text).collect(),
            query_count: usize::from(task == ModelTask::Rankings),
            field_of: Box::new(|_| "query".to_owned()),
            trusts_token_ids: false,
            truncation: Some(EmbeddingInputTruncation::Windows),
            dimensions: None,
        };
        let (admitted, windows) = self
            .admit_embeddings_for(
                GatedTextPurpose::Indexing,
                ctx.next_turn(),
                caller.clone(),
                inputs,
                None,
                audited_body,
            )
            .await?;
        Ok(windows.merge(self.answer(admitted).await?.choices.remove(0).vectors))
    }
}

/// Retries a turn for up to `timeout`, as a client would. Long work should not fail because one of its many turns meets
/// a rate limit.
pub async fn retry_turn<T, F: Future<Output = Result<T, Error>>>(
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    let started_at = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.http_spec().is_retryable && started_at.elapsed() < timeout => {
                wait_retry_after(&error).await
            }
            result => return result,
        }
    }
}

/// Waits for the error's `Retry-After` time, or for a second if it has none.
pub async fn wait_retry_after(error: &Error) {
    let seconds = error.http_spec().retry_after_s.unwrap_or(1);
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
}
