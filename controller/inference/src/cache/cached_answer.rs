//! The tokens of a cached answer, replayed as the events that a worker would send.

use futures_util::stream::{self, BoxStream, StreamExt};
use izar_common::chat::{FinishReason, JobEvent, TokenId, TokenUsage};
use izar_common::id::NumericsId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The most tokens in one event, so that a long answer does not delay other requests.
const MAX_CACHE_REPLAY_EVENT_TOKENS: usize = 256;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct CachedAnswer {
    /// The numerics id of the worker that computed the tokens.
    pub numerics: Option<NumericsId>,
    pub tokens: Vec<TokenId>,
    /// How the answer ended, and its completion tokens, which include an end-of-text token.
    pub end: Option<(FinishReason, u32)>,
}

/// Reads a cached answer from its beginning, even while it is still being written.
#[derive(Clone)]
pub struct CachedAnswerReader(watch::Receiver<CachedAnswer>);

impl CachedAnswerReader {
    /// An answer without tokens.
    pub fn empty() -> Self {
        Self::from_finished(CachedAnswer {
            end: Some((FinishReason::Stop, 0)),
            ..CachedAnswer::default()
        })
    }

    pub(super) fn from_finished(answer: CachedAnswer) -> Self {
        Self(watch::channel(answer).1)
    }

    pub(super) fn following(answer: watch::Receiver<CachedAnswer>) -> Self {
        Self(answer)
    }

    pub fn has_begun(&self) -> bool {
        self.0.borrow().has_event_at(0)
    }

    /// Waits for the first token or the end. Returns false if the writer stopped before that. Cancellation-safe.
    pub async fn wait_for_start(&mut self) -> bool {
        self.0
            .wait_for(|answer| answer.has_event_at(0))
            .await
            .is_ok()
    }

    /// Known once the answer has begun.
    pub fn numerics(&self) -> Option<NumericsId> {
        self.0.borrow().numerics
    }

    /// The answer's events. If the writer stops early, they end without `Done`.
    pub fn into_events(self, prompt_tokens: u32) -> BoxStream<'static, JobEvent> {
        let next = move |(mut answer, position): (watch::Receiver<CachedAnswer>, usize)| async move {
            let (event, position) = {
                let current = answer
                    .wait_for(|answer| answer.has_event_at(position))
                    .await
                    .ok()?;
                current.event_at(position, prompt_tokens)
            };
            Some((event, (answer, position)))
        };
        stream::unfold((self.0, 0), next).boxed()
    }
}

impl CachedAnswer {
    fn has_event_at(&self, position: usize) -> bool {
        position < self.tokens.len() || self.end.is_some()
    }

    /// The event at a position, and the position after it.
    fn event_at(&self, position: usize, prompt_tokens: u32) -> (JobEvent, usize) {
        let end = self
            .tokens
            .len()
            .min(position + MAX_CACHE_REPLAY_EVENT_TOKENS);
        let event = match self.end.filter(|_| position == end) {
            Some((finish, completion_tokens)) => JobEvent::Done {
                finish,
                usage: TokenUsage {
                    prompt_tokens,
                    completion_tokens,
                    ..TokenUsage::default()
                },
            },
            None => JobEvent::Tokens {
                position: position as u32,
                tokens: self.tokens[position..end].to_vec(),
                logprobs: Vec::new(),
            },
        };
        (event, end)
    }
}
