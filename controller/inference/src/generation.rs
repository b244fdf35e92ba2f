//! Output processing for one choice of an answer, as a pure state machine: token ids go in, text deltas and the finish
//! reason come out.
//!
//! It detokenizes, looks for stop strings, counts tokens, and decides whether a failed job is
//! retried. A retried job continues after the last token that has arrived. All tokens so far are
//! kept, and so is the state of the detokenizer and of the stop strings. So the answer does not
//! show that it moved to another worker.
//!
//! This file uses no clock, no client and no dialect; the `answer` module does the I/O.

mod delta;
mod echo;
mod vectors;
mod word_filter;

use std::sync::Arc;

use izar_common::chat::{FinishReason, JobEvent, TokenId, TokenLogprobs, TokenUsage};
use izar_text::answer_parser::{AnswerParser, AnswerPart, AnswerPartKind};
use izar_text::{Detokenizer, ModelTokenizer, ShownSpecialTokens, StopMatcher};

pub use delta::{AnswerDelta, StreamEventContent, TokenWithLogprobs, TopLogprob};
use echo::DecodedEchoPrompt;
pub use echo::EchoPrompt;
use vectors::VectorCollector;
pub use word_filter::AnswerWordFilter;

/// After this many failed workers without a new token, the job itself is probably the cause, and it
/// is not retried.
pub const MAX_JOB_ATTEMPTS: u32 = 3;

/// How many lost agents or workers count as one failure that a worker reports. A loss alone says little about the job,
/// and `izar_scheduler::suspects` limits the crashes that it may have caused.
pub const WORKER_LOSSES_PER_JOB_FAILURE: u32 = 3;

/// The result of one event from a worker.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WorkerEventOutput {
    /// New text for the client.
    pub delta: AnswerDelta,
    pub end: Option<JobEnd>,
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobEnd {
    Finished(FinishReason),
    /// Its worker failed. The job must be sent to another one as `attempt`, and continue after the
    /// last token that has arrived.
    Retry {
        reason: String,
        attempt: u32,
    },
    /// The request cannot be answered.
    Refused {
        reason: String,
    },
    Failed {
        reason: String,
        retryable: bool,
    },
}

/// The options that decide how tokens become the text of an answer.
#[derive(Debug, Clone)]
pub struct OutputProcessingSettings {
    pub stop_strings: Vec<String>,
    pub shown_special_tokens: ShownSpecialTokens,
    /// Whether the answer includes the stop string that ends it.
    pub include_stop: bool,
    /// Stop strings do not end an answer that has no more tokens than this.
    pub min_tokens: u32,
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    /// Whether workers send log-probabilities with the tokens.
    pub has_logprobs: bool,
    /// Whether the answer continues the text of the prompt. Completions do, chats do not.
    pub continues_prompt: bool,
    /// The prompt, if the client wants it repeated before the answer. With `has_logprobs`, the worker also sends the
    /// prompt's tokens, except for the first one.
    pub echo: Option<EchoPrompt>,
    /// Separates thinking and tool calls from the text, if the model writes them.
    pub answer_parser: Option<AnswerParser>,
    /// How many vectors to expect instead of text.
    pub vector_count: usize,
    /// The client does not want to read what the model thinks.
    pub hides_reasoning: bool,
    /// The answer ends before a second tool call.
    pub single_tool_call: bool,
}

/// One choice of an answer while it is computed.
#[derive(Debug)]
pub struct ChoiceGeneration {
    tokenizer: Arc<ModelTokenizer>,
    settings: OutputProcessingSettings,
    detokenizer: Detokenizer,
    stop_matcher: StopMatcher,
    usage: TokenUsage,
    /// How many tokens of the prompt came from the worker's prefix cache, once the worker has reported that.
    cached_tokens: Option<u32>,
    /// The tokens that have arrived from workers; the client may not have them yet. After a failover, the new job gets
    /// them as `WorkerJob::delivered`.
    tokens_from_workers: Vec<TokenId>,
    attempt: u32,
    /// Retries since the last token arrived.
    retries_without_progress: u32,
    /// Evidence since the last token that the job itself causes the failures. A lost agent counts 1, a failed worker
    /// `WORKER_LOSSES_PER_JOB_FAILURE`.
    failure_score: u32,
    /// Tokens with log-probabilities whose text has not been emitted yet.
    pending_logprobs: Vec<TokenWithLogprobs>,
    /// How many characters were decoded, and how many of them were emitted. Only counted to know which of
    /// `pending_logprobs` to emit.
    decoded_chars: usize,
    emitted_chars: usize,
    /// The echoed prompt, until it is emitted. It is emitted in one piece, so that the events are the same whichever
    /// worker computes them.
    pending_echo: Option<DecodedEchoPrompt>,
    /// How many tokens of the prompt the worker sends.
    echo_token_count: usize,
    has_tool_calls: bool,
    /// What arrives instead of text if the request is for embeddings.
    pub vectors: VectorCollector,
}

impl ChoiceGeneration {
    pub fn new(tokenizer: Arc<ModelTokenizer>, settings: OutputProcessingSettings) -> Self {
        let pending_echo = settings
            .echo
            .as_ref()
            .map(|echo| DecodedEchoPrompt::new(&tokenizer, echo));
        let scored_echo = settings.echo.as_ref().filter(|_| settings.has_logprobs);
        let first_token = scored_echo.and_then(|echo| echo.tokens.first());
        let first_token = first_token.map(|token| TokenWithLogprobs {
            token: tokenizer.token_name(*token),
            logprob: None,
            top_logprobs: Vec::new(),
            char_offset: 0,
        });
        let mut detokenizer = tokenizer
            .detokenizer()
            .with_special_tokens(settings.shown_special_tokens.clone());
        if settings.continues_prompt {
            detokenizer = detokenizer.keep_leading_space();
        }
        if let Some(parser) = &settings.answer_parser {
            detokenizer = detokenizer.with_markers(parser.markers());
        }
        Self {
            detokenizer,
            pending_echo,
            echo_token_count: scored_echo.map_or(0, |echo| echo.tokens.len().saturating_sub(1)),
            stop_matcher: StopMatcher::new(settings.stop_strings.clone())
                .include_stop_string(settings.include_stop),
            tokenizer,
            usage: TokenUsage {
                prompt_tokens: settings.prompt_tokens,
                cached_tokens: 0,
                completion_tokens: 0,
                ..TokenUsage::default()
            },
            cached_tokens: None,
            vectors: VectorCollector::new(settings.vector_count),
            settings,
            tokens_from_workers: Vec::new(),
            attempt: 0,
            retries_without_progress: 0,
            failure_score: 0,
            pending_logprobs: Vec::from_iter(first_token),
            decoded_chars: 0,
            emitted_chars: 0,
            has_tool_calls: false,
        }
    }

    /// Forgets the answer so far, but not its failures.
    pub fn restart(&mut self, settings: OutputProcessingSettings) {
        *self = Self {
            attempt: self.attempt,
            retries_without_progress: self.retries_without_progress,
            failure_score: self.failure_score,
            ..Self::new(self.tokenizer.clone(), settings)
        };
    }

    /// The usage so far.
    pub fn usage(&self) -> TokenUsage {
        self.usage
    }

    /// How many tokens of the prompt came from the prefix cache, if the worker has reported that.
    pub fn cached_tokens(&self) -> Option<u32> {
        self.cached_tokens
    }

    /// The tokens that have arrived. A retried job continues after them.
    pub fn tokens_from_workers(&self) -> &[TokenId] {
        &self.tokens_from_workers
    }

    /// The number of the job's current attempt, from 0.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Retries since the last token arrived.
    pub fn retries_without_progress(&self) -> u32 {
        self.retries_without_progress
    }

    /// Whether the model has called a tool.
    pub fn has_tool_calls(&self) -> bool {
        self.has_tool_calls
    }

    /// The stop string that ended the answer, if one did.
    pub fn stop_string(&self) -> Option<&str> {
        self.stop_matcher.matched()
    }

    /// Handles the next event of the job. Must not be called again after an `end` other than [`JobEnd::Retry`].
    pub fn handle_event(&mut self, event: JobEvent) -> WorkerEventOutput {
        match event {
            JobEvent::Tokens {
                position,
                tokens,
                logprobs,
            } => self.handle_tokens(position, &tokens, logprobs),
            JobEvent::Embeddings { first, vectors } => match self.vectors.push(first, vectors) {
                Ok(()) => {
                    self.retries_without_progress = 0;
                    self.failure_score = 0;
                    WorkerEventOutput::default()
                }
                Err(reason) => protocol_failure(reason),
            },
            JobEvent::Done { finish, usage } => match self.vectors.check_complete() {
                Ok(()) => self.handle_done(finish, usage),
                Err(reason) => protocol_failure(reason),
            },
            JobEvent::Failed { reason, retryable } => WorkerEventOutput {
                end: Some(self.retry_or_fail(reason, retryable, WORKER_LOSSES_PER_JOB_FAILURE)),
                ..WorkerEventOutput::default()
            },
            JobEvent::Drafted(drafted) => {
                self.usage.drafted += *drafted;
                WorkerEventOutput::default()
            }
            JobEvent::CacheHit(hit) => {
                self.cached_tokens = Some(hit.cached_tokens.min(self.settings.prompt_tokens));
                WorkerEventOutput::default()
            }
            JobEvent::Progress(_) => WorkerEventOutput::default(),
            JobEvent::Lost(loss) => self.handle_job_lost(loss.0.reason),
            JobEvent::Tuned(_) => {
                protocol_failure("the worker does not keep the adapter".to_owned())
            }
            JobEvent::Refused { reason } => WorkerEventOutput {
                end: Some(JobEnd::Refused { reason }),
                ..WorkerEventOutput::default()
            },
        }
    }

    /// Handles the loss of the job's agent.
    pub fn handle_job_lost(&mut self, reason: String) -> WorkerEventOutput {
        WorkerEventOutput {
            end: Some(self.retry_or_fail(reason, true, 1)),
            ..WorkerEventOutput::default()
        }
    }

    fn handle_tokens(
        &mut self,
        position: u32,
        tokens: &[TokenId],
        logprobs: Vec<TokenLogprobs>,
    ) -> WorkerEventOutput {
        if position as usize != self.tokens_from_workers.len() {
            let reason = format!(
                "the worker sent tokens for position {position}, but {} was expected",
                self.tokens_from_workers.len()
            );
            return protocol_failure(reason);
        }
        if self.settings.has_logprobs && logprobs.len() != tokens.len() {
            let reason = format!(
                "the worker sent {} log-probabilities for {} tokens",
                logprobs.len(),
                tokens.len()
            );
            return protocol_failure(reason);
        }
        let mut logprobs = logprobs.into_iter();
        let mut delta = AnswerDelta::default();
        for &token in tokens {
            // The tokens of an echoed prompt are kept until all of them are here.
            if self.tokens_from_workers.len() < self.echo_token_count {
                let scored = logprobs
                    .next()
                    .map(|logprobs| self.scored_token(token, logprobs));
                self.pending_logprobs.extend(scored);
                self.tokens_from_workers.push(token);
                self.retries_without_progress = 0;
                self.failure_score = 0;
                continue;
            }
            self.emit_echo(&mut delta);
            // Workers stop at `max_tokens` by themselves. This is for one that does not.
            if self.usage.completion_tokens >= self.settings.max_tokens {
                let finish_reason = self.flush(&mut delta, FinishReason::Length);
                return WorkerEventOutput {
                    delta,
                    end: Some(JobEnd::Finished(finish_reason)),
                };
            }
            self.usage.completion_tokens += 1;
            self.tokens_from_workers.push(token);
            self.retries_without_progress = 0;
            self.failure_score = 0;
            let text = self.detokenizer.push(token);
            if self.settings.has_logprobs {
                self.pending_logprobs.extend(
                    logprobs
                        .next()
                        .map(|logprobs| self.scored_token(token, logprobs)),
                );
                self.decoded_chars += text.chars().count();
            }
            if self.parse_and_emit(&mut delta, text) {
                return WorkerEventOutput {
                    delta,
                    end: Some(JobEnd::Finished(FinishReason::Stop)),
                };
            }
            if self.current_part_kind() == AnswerPartKind::Reasoning {
                self.usage.reasoning_tokens += 1;
            }
        }
        WorkerEventOutput { delta, end: None }
    }

    /// Emits the echoed prompt, once all of its tokens have arrived.
    fn emit_echo(&mut self, delta: &mut AnswerDelta) {
        if self.tokens_from_workers.len() < self.echo_token_count {
            return;
        }
        if let Some(DecodedEchoPrompt {
            text, detokenizer, ..
        }) = self.pending_echo.take()
        {
            self.decoded_chars = text.chars().count();
            self.detokenizer =
                detokenizer.with_special_tokens(self.settings.shown_special_tokens.clone());
            self.emitted_chars = self.decoded_chars;
            delta.push_text(text, self.pending_logprobs.drain(..));
        }
    }

    /// The part of the answer that the next text belongs to.
    fn current_part_kind(&self) -> AnswerPartKind {
        let parser = self.settings.answer_parser.as_ref();
        parser.map_or(AnswerPartKind::Text, AnswerParser::current_kind)
    }

    /// Parses and emits newly detokenized text. Returns whether it has ended the answer.
    fn parse_and_emit(&mut self, delta: &mut AnswerDelta, text: String) -> bool {
        let Some(parser) = &mut self.settings.answer_parser else {
            return self.emit_until_stop(delta, text);
        };
        let mut parts = Vec::new();
        parser.push(&text, &mut parts);
        self.emit_parts(delta, parts)
    }

    /// Emits parts of the answer. Returns whether a stop string or a second tool call has ended it.
    fn emit_parts(&mut self, delta: &mut AnswerDelta, parts: Vec<AnswerPart>) -> bool {
        for AnswerPart { kind, text } in parts {
            if kind == AnswerPartKind::Text {
                if self.emit_until_stop(delta, text) {
                    return true;
                }
                continue;
            }
            if self.settings.single_tool_call && matches!(kind, AnswerPartKind::Call(1..)) {
                return true;
            }
            self.has_tool_calls |= matches!(kind, AnswerPartKind::Call(_));
            let held_back = self.stop_matcher.finish();
            self.emit_piece(delta, AnswerPartKind::Text, held_back);
            if kind == AnswerPartKind::Reasoning && self.settings.hides_reasoning {
                self.emit_piece(&mut AnswerDelta::default(), kind, text);
            } else {
                self.emit_piece(delta, kind, text);
            }
        }
        false
    }

    /// Emits the answer's plain text, up to a stop string. Returns whether there was one. Thinking and tool arguments
    /// do not come here, so they may contain stop strings.
    fn emit_until_stop(&mut self, delta: &mut AnswerDelta, text: String) -> bool {
        if self.usage.completion_tokens <= self.settings.min_tokens {
            let text = self.stop_matcher.push_early(&text);
            self.emit_piece(delta, AnswerPartKind::Text, text);
            return false;
        }
        let released = self.stop_matcher.push(&text);
        self.emit_piece(delta, AnswerPartKind::Text, released.text);
        released.stopped
    }

    /// Adds a piece to the delta, together with all pending tokens that begin in it or before it.
    fn emit_piece(&mut self, delta: &mut AnswerDelta, kind: AnswerPartKind, text: String) {
        if !self.settings.has_logprobs {
            return delta.push_part(kind, text, []);
        }
        self.emitted_chars += text.chars().count();
        // The markers between the parts of an answer are never emitted, so their tokens belong to the next piece.
        let token_count = if self.settings.answer_parser.is_some() {
            self.pending_logprobs.len()
        } else {
            self.pending_logprobs
                .partition_point(|scored| scored.char_offset < self.emitted_chars)
        };
        delta.push_part(kind, text, self.pending_logprobs.drain(..token_count));
    }

    fn scored_token(&self, token: TokenId, logprobs: TokenLogprobs) -> TokenWithLogprobs {
        let token_name = |token| self.tokenizer.token_name(token);
        let top_logprobs = logprobs
            .top
            .into_iter()
            .map(|(token, logprob)| TopLogprob {
                token: token_name(token),
                logprob,
            })
            .collect();
        // While the prompt is echoed, the offset is that of the token in the prompt.
        let offset = self
            .pending_echo
            .as_ref()
            .and_then(|decoded_echo| decoded_echo.offsets.get(self.tokens_from_workers.len() + 1));
        TokenWithLogprobs {
            token: token_name(token),
            logprob: Some(logprobs.logprob),
            top_logprobs,
            char_offset: *offset.unwrap_or(&self.decoded_chars),
        }
    }

    fn handle_done(&mut self, finish_reason: FinishReason, usage: TokenUsage) -> WorkerEventOutput {
        // The worker also counts the end-of-text token, which it may not have sent.
        self.usage.completion_tokens = self.usage.completion_tokens.max(usage.completion_tokens);
        self.cached_tokens = Some(usage.cached_tokens.min(self.settings.prompt_tokens));
        let mut delta = AnswerDelta::default();
        self.emit_echo(&mut delta);
        let final_reason = self.flush(&mut delta, finish_reason);
        WorkerEventOutput {
            delta,
            end: Some(JobEnd::Finished(final_reason)),
        }
    }

    /// Emits the text that was held back. Returns the final finish reason: that text may complete a stop string.
    fn flush(&mut self, delta: &mut AnswerDelta, finish_reason: FinishReason) -> FinishReason {
        let rest = self.detokenizer.finish();
        if self.parse_and_emit(delta, rest) {
            return FinishReason::Stop;
        }
        if let Some(parser) = &mut self.settings.answer_parser {
            let mut parts = Vec::new();
            parser.finish(&mut parts);
            if self.emit_parts(delta, parts) {
                return FinishReason::Stop;
            }
        }
        delta.push_text(self.stop_matcher.finish(), self.pending_logprobs.drain(..));
        finish_reason
    }

    fn retry_or_fail(&mut self, reason: String, retryable: bool, failure_weight: u32) -> JobEnd {
        self.failure_score += failure_weight;
        if !retryable || self.failure_score >= MAX_JOB_ATTEMPTS * WORKER_LOSSES_PER_JOB_FAILURE {
            return JobEnd::Failed { reason, retryable };
        }
        self.attempt += 1;
        self.retries_without_progress += 1;
        JobEnd::Retry {
            reason,
            attempt: self.attempt,
        }
    }
}

/// Fails an answer whose worker has violated the protocol. It is not retried, because another worker would do the same.
fn protocol_failure(reason: String) -> WorkerEventOutput {
    WorkerEventOutput {
        end: Some(JobEnd::Failed {
            reason,
            retryable: false,
        }),
        ..WorkerEventOutput::default()
    }
}

#[cfg(test)]
mod schedules;

#[cfg(test)]
mod tests;
