//! Makes the jobs whose tokens have piled up wait in line, so that overload only slows answers.
//!
//! A task that worked off all its tokens at once would not yield meanwhile. Thousands of them would keep the tasks of
//! QUIC and Raft waiting for seconds, and so look like a dead peer. The waiting tokens are taken out of the connection,
//! because its window is shared with the agent's reports.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures_util::FutureExt;
use izar_common::chat::JobEvent;
use izar_common::quic::StreamReceiver;
use izar_common::wire;
use tokio::sync::Semaphore;

/// The tokens that a job may pass on without waiting, each time that new ones wake it.
const MAX_UNPACED_TOKENS: usize = 16;

/// Together, these limit the paced work between two runs of any other task to 4,096 tokens.
const TOKENS_PER_SLICE: usize = 64;
const CONCURRENT_SLICES: usize = 64;

/// Beyond this much memory, a job's events stay in the connection.
const MAX_BACKLOG_BYTES: usize = 64 << 10;

/// An event, the end of the stream, or why it broke.
type Received = Result<Option<JobEvent>, wire::Error>;

/// The line in which all jobs of a controller wait; a handle, cheap to clone.
#[derive(Clone)]
pub(super) struct TokenPacer(Arc<Semaphore>);

/// Reads the events of one job.
pub(super) struct PacedReceiver {
    pub stream: StreamReceiver,
    pacer: TokenPacer,
    backlog: EventBacklog,
    /// The tokens that it may still pass on without a new slice.
    credit: usize,
    /// Kept here, so that a cancelled call does not lose its place.
    next_slice: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

/// Events in their order, with consecutive tokens merged.
#[derive(Default)]
struct EventBacklog(VecDeque<Received>);

impl TokenPacer {
    pub fn new() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_SLICES)))
    }

    /// Yields once, after those that came first.
    async fn wait_for_slice(self) {
        let _permit = self.0.acquire().await;
        tokio::task::yield_now().await;
    }
}

impl PacedReceiver {
    pub fn new(stream: StreamReceiver, pacer: TokenPacer) -> Self {
        Self {
            stream,
            pacer,
            backlog: EventBacklog::default(),
            credit: MAX_UNPACED_TOKENS,
            next_slice: None,
        }
    }

    /// Whether its tokens are late because the controller is overloaded.
    pub fn is_held_up(&self) -> bool {
        !self.backlog.0.is_empty() && self.pacer.0.available_permits() == 0
    }

    /// Cancellation-safe.
    pub async fn next(&mut self) -> Received {
        if self.backlog.0.is_empty() {
            let received = poll_fn(|cx| {
                let polled = pin!(self.stream.next()).poll(cx);
                if polled.is_pending() {
                    self.credit = MAX_UNPACED_TOKENS;
                }
                polled
            })
            .await;
            if let Some(credit) = self.credit.checked_sub(token_count(&received)) {
                self.credit = credit;
                return received;
            }
            self.backlog.push(received);
            self.credit = 0;
        }
        if self.credit == 0 {
            (self.next_slice)
                .get_or_insert_with(|| Box::pin(self.pacer.clone().wait_for_slice()))
                .await;
            self.next_slice = None;
            self.credit = TOKENS_PER_SLICE;
            self.fill_backlog();
        }
        let received = self.backlog.pop(self.credit);
        self.credit -= token_count(&received);
        received
    }

    fn fill_backlog(&mut self) {
        let mut bytes: usize = self.backlog.0.iter().map(memory_bytes).sum();
        while bytes < MAX_BACKLOG_BYTES
            && matches!(self.backlog.0.back(), Some(Ok(Some(event))) if !event.is_last())
            && let Some(received) = self.stream.next().now_or_never()
        {
            bytes += memory_bytes(&received);
            self.backlog.push(received);
        }
    }
}

impl EventBacklog {
    fn push(&mut self, mut received: Received) {
        if let Some(Ok(Some(JobEvent::Tokens {
            position,
            tokens,
            logprobs,
        }))) = self.0.back_mut()
            && let Ok(Some(JobEvent::Tokens {
                position: next_position,
                tokens: next_tokens,
                logprobs: next_logprobs,
            })) = &mut received
            && *position as usize + tokens.len() == *next_position as usize
        {
            tokens.append(next_tokens);
            logprobs.append(next_logprobs);
        } else {
            self.0.push_back(received);
        }
    }

    /// Takes the first event, or its first `max_tokens`.
    fn pop(&mut self, max_tokens: usize) -> Received {
        match self.0.front_mut() {
            Some(Ok(Some(JobEvent::Tokens {
                position,
                tokens,
                logprobs,
            }))) if tokens.len() > max_tokens => {
                let first = JobEvent::Tokens {
                    position: *position,
                    tokens: tokens.drain(..max_tokens).collect(),
                    logprobs: logprobs.drain(..max_tokens.min(logprobs.len())).collect(),
                };
                *position = position.saturating_add(max_tokens as u32);
                Ok(Some(first))
            }
            _ => self.0.pop_front().expect("the caller has seen one"),
        }
    }
}

fn token_count(received: &Received) -> usize {
    match received {
        Ok(Some(JobEvent::Tokens { tokens, .. })) => tokens.len(),
        _ => 0,
    }
}

fn memory_bytes(received: &Received) -> usize {
    let content = match received {
        Ok(Some(JobEvent::Tokens {
            tokens, logprobs, ..
        })) => {
            let alternatives = logprobs.iter().map(|one| size_of_val(&one.top[..]));
            size_of_val(&tokens[..]) + size_of_val(&logprobs[..]) + alternatives.sum::<usize>()
        }
        _ => 0,
    };
    size_of::<Received>() + content
}
