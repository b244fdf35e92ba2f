//! One job as a stream from the engine. A job that has moved from another worker sends its delivered tokens as part of
//! the prompt.
//!
//! Every answer is checked against its grammar and the length of its prompt, before the client gets its tokens.

mod scoring;

use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, ensure};
use izar_common::chat::{
    FinishReason, JobEvent, OutputGrammar, TokenId, TokenLogprobs, TokenUsage, WorkerJob,
};
use izar_common::engine_quotes::ENGINE_REFUSAL_MARKER;
use izar_common::prefix::{PrefixBlockHasher, PromptBlocks};
use izar_common::wire::external::ExternalEngineKind;
use izar_text::ModelTokenizer;
use izar_text::grammar::{GrammarCompiler, GrammarMatcher, export};
use tokio::sync::mpsc;

use crate::dialect::{self, CompletionEvent, CompletionRequest, EngineProperties};
use crate::http::{EngineApiError, EngineClient, EngineResponse};
use crate::prefix_cache::{PrefixCacheEstimate, ReusedTokens};
use crate::progress::ProgressTracker;
use crate::slots::{LlamaSlotLease, LlamaSlotPool};
use crate::thinking::SeparateThinkingRequestPlan;

/// An external engine that takes requests.
pub struct RunningEngine {
    pub kind: ExternalEngineKind,
    pub client: EngineClient,
    /// The engine's name for the model.
    pub model_name: String,
    /// Izar has chosen the engine's flags.
    pub is_managed: bool,
    pub tokenizer: ModelTokenizer,
    pub slots: Option<LlamaSlotPool>,
    /// `None` for a model without an end token, whose answers can follow no grammar.
    pub grammar_compiler: Option<Arc<GrammarCompiler>>,
    pub properties: EngineProperties,
    pub grammar_support: GrammarEnforcementScope,
    /// Why the engine must not be given images.
    pub image_refusal: Option<String>,
    pub progress: Mutex<ProgressTracker>,
    pub prefix_cache: Mutex<PrefixCacheEstimate>,
}

/// When an engine applies a grammar.
#[derive(Debug, PartialEq, Eq)]
pub enum GrammarEnforcementScope {
    Always,
    /// Only after the token that ends the thinking, in the prompt or in the answer.
    AfterThinking,
    /// With the reason.
    Never(String),
}

/// Relays one answer from the engine to the agent, in one request or in several.
pub struct AnswerRelay<'a> {
    pub engine: &'a RunningEngine,
    /// The tokens of the answer that the client has.
    pub tokens: Vec<TokenId>,
    usage: TokenUsage,
    /// Whether the engine has said how many tokens it found in its cache.
    has_cached_count: bool,
    /// Whether a cache hit is still to be announced. A trial announces none: its channel has room only for tokens.
    announces_cache_hit: bool,
    /// How many tokens of the prompt the client has got before the answer.
    echo_len: u32,
    job_id: u64,
    event_sender: &'a JobEventSender,
}

/// Sends events, each with the id that the agent gave its job.
pub type JobEventSender = mpsc::Sender<(u64, JobEvent)>;

/// A request that the engine has accepted.
struct CompletionStream<'a> {
    request: CompletionRequest<'a>,
    /// A token that ends this request, but not the answer.
    pause_token: Option<TokenId>,
    response: EngineResponse,
    lease: Option<LlamaSlotLease<'a>>,
    matcher: Option<GrammarMatcher>,
}

impl RunningEngine {
    pub fn progress(&self) -> MutexGuard<'_, ProgressTracker> {
        self.progress.lock().expect("no panic while it is held")
    }

    pub fn prefix_cache(&self) -> MutexGuard<'_, PrefixCacheEstimate> {
        self.prefix_cache.lock().expect("no panic while it is held")
    }

    /// Sends the job's tokens, and returns its last event. Dropping the future cancels the request.
    pub async fn run_job(
        &self,
        job_id: u64,
        job: &WorkerJob,
        event_sender: &JobEventSender,
    ) -> JobEvent {
        let mut answer = self.start_answer(job_id, job, event_sender);
        answer.announces_cache_hit = true;
        let mut blocks = PromptBlocks::default();
        let reused_tokens = self.record_in_cache(job, &job.prompt, &mut blocks);
        let finished = async {
            self.check_supported(job)?;
            // The last worker may have failed between its last token and its end.
            if job
                .answer_tokens()
                .last()
                .is_some_and(|last| job.sampling.stop_tokens.contains(last))
            {
                return Ok(FinishReason::Stop);
            }
            if job.sampling.echo {
                return answer.run_with_prompt_logprobs(job).await;
            }
            if let Some(thinking) = SeparateThinkingRequestPlan::for_job(job, self) {
                return thinking.run(job, &mut answer).await;
            }
            self.check_grammar_applies(job)?;
            answer.run_request(job, None).await
        };
        let finished = finished.await;
        let usage = answer.usage;
        if let Some(reused_tokens) = reused_tokens.filter(|_| answer.has_cached_count) {
            (self.prefix_cache()).correct(reused_tokens, usage.cached_tokens);
        }
        // The next turn of a conversation begins with this answer.
        let conversation = [&job.prompt[..], &answer.tokens].concat();
        self.record_in_cache(job, &conversation, &mut blocks);

        match finished {
            Ok(finish) => JobEvent::Done { finish, usage },
            Err(error) => match error.downcast_ref() {
                Some(EngineApiError {
                    status: 400 | 422,
                    message,
                }) => JobEvent::Refused {
                    reason: format!("{ENGINE_REFUSAL_MARKER}{}: {message:.500}", self.kind),
                },
                _ => JobEvent::Failed {
                    reason: format!("{error:#}"),
                    retryable: true,
                },
            },
        }
    }

    /// Records that the engine computes a job's `tokens`. `blocks` has those of them that are hashed already.
    fn record_in_cache(
        &self,
        job: &WorkerJob,
        tokens: &[TokenId],
        blocks: &mut PromptBlocks,
    ) -> Option<ReusedTokens> {
        // An attached llama.cpp could not keep tenants apart, so it is told not to cache.
        if self.kind == ExternalEngineKind::LlamaCpp && self.slots.is_none() {
            return None;
        }
        blocks.hash_rest(&PrefixBlockHasher::new(job.cache_salt), tokens);
        self.prefix_cache().record(blocks)
    }

    pub fn start_answer<'a>(
        &'a self,
        job_id: u64,
        job: &WorkerJob,
        event_sender: &'a JobEventSender,
    ) -> AnswerRelay<'a> {
        AnswerRelay {
            engine: self,
            tokens: job.answer_tokens().to_vec(),
            echo_len: job.echoed_len() as u32,
            usage: TokenUsage {
                prompt_tokens: job.prompt.len() as u32,
                completion_tokens: job.answer_tokens().len() as u32,
                ..TokenUsage::default()
            },
            has_cached_count: false,
            announces_cache_hit: false,
            job_id,
            event_sender,
        }
    }

    /// Controllers check this too, but not while a deployment changes its engine.
    fn check_supported(&self, job: &WorkerJob) -> anyhow::Result<()> {
        ensure!(
            job.task.is_answer() && job.task.adapter().is_none(),
            EngineApiError::refusal("adapters and tuning need Izar's own engine".into())
        );
        if let Some(field) = self.kind.unsupported_field(&job.sampling) {
            return Err(EngineApiError::refusal(format!(
                "`{field}` is not supported"
            )));
        }
        if let Some(why) = self
            .image_refusal
            .as_ref()
            .filter(|_| !job.task.images().is_empty())
        {
            return Err(EngineApiError::refusal(why.clone()));
        }
        ensure!(
            job.sampling.grammar.is_none() || job.delivered.is_empty(),
            "the engine cannot continue structured output"
        );
        Ok(())
    }

    /// Refuses a grammar that the engine would not apply from the first token on.
    fn check_grammar_applies(&self, job: &WorkerJob) -> anyhow::Result<()> {
        let has_thought = || {
            let close = self.tokenizer.thinking_tokens();
            close.is_some_and(|(_, close)| job.prompt.contains(&close))
        };
        match &job.sampling.grammar {
            Some(grammar)
                if self.grammar_support == GrammarEnforcementScope::AfterThinking
                    && !has_thought() =>
            {
                let why = "it does so only after thinking; use a chat, or start it without --reasoning-parser";
                Err(dialect::grammar_refusal(grammar, why))
            }
            _ => Ok(()),
        }
    }

    /// Compiles the matcher that checks an answer against its grammar.
    async fn compile_matcher(&self, grammar: &OutputGrammar) -> anyhow::Result<GrammarMatcher> {
        if let GrammarEnforcementScope::Never(why) = &self.grammar_support {
            return Err(dialect::grammar_refusal(grammar, why));
        }
        let no_end = || dialect::grammar_refusal(grammar, "the model has no end token");
        let compiler = self.grammar_compiler.clone().ok_or_else(no_end)?;
        let lenient = export::lenient(grammar);
        let compiled = tokio::task::spawn_blocking(move || compiler.compile(&lenient)).await?;
        compiled.map_err(|why| dialect::grammar_refusal(grammar, &why.to_string()))
    }

    /// How many more tokens fit into the engine's context.
    fn free_context(&self, job: &WorkerJob) -> u32 {
        let used = (job.prompt.len() + job.delivered.len()) as u32;
        self.properties
            .max_context
            .unwrap_or(u32::MAX)
            .saturating_sub(used)
    }

    async fn open_stream<'a>(
        &'a self,
        job: &'a WorkerJob,
        pause_token: Option<TokenId>,
        wants_prompt_logprobs: bool,
    ) -> anyhow::Result<CompletionStream<'a>> {
        let eos = if job.sampling.ignore_eos {
            &[]
        } else {
            self.tokenizer.eos()
        };
        let mut prompt = match job.task.images() {
            [] => job.prompt.clone(),
            images => (self.tokenizer.collapse_images(&job.prompt, images))
                .context("the prompt does not match its images")?,
        };
        prompt.extend(&job.delivered);
        let request = CompletionRequest {
            job,
            prompt,
            model_name: &self.model_name,
            stop_tokens: [eos, &job.sampling.stop_tokens, pause_token.as_slice()].concat(),
            free_context: self.free_context(job),
            needs_seed: self.properties.needs_seed,
            is_managed: self.is_managed,
            wants_prompt_logprobs,
        };
        let (path, mut body) = dialect::for_kind(self.kind).build_request(&request)?;

        let mut matcher = None;
        if let Some(grammar) = &job.sampling.grammar {
            matcher = Some(self.compile_matcher(grammar).await?);
        }
        let mut lease = None;
        if let Some(slots) = &self.slots {
            let lease = lease.insert(slots.lease(job).await);
            body["id_slot"] = lease.slot_id().into();
            body["cache_prompt"] = lease.may_reuse_prompt.into();
        }
        Ok(CompletionStream {
            response: self.client.call(path, Some(&body)).await?,
            request,
            pause_token,
            lease,
            matcher,
        })
    }
}

impl AnswerRelay<'_> {
    /// Continues the answer with one request, which also ends after `pause_token`.
    pub async fn run_request(
        &mut self,
        job: &WorkerJob,
        pause_token: Option<TokenId>,
    ) -> anyhow::Result<FinishReason> {
        let engine = self.engine;
        if let Some(context) = engine
            .properties
            .max_context
            .filter(|_| engine.free_context(job) == 0)
        {
            let prompt = job.prompt.len();
            ensure!(
                !job.delivered.is_empty(),
                EngineApiError::refusal(format!(
                    "the prompt has {prompt} tokens, but its cache holds only {context}"
                ))
            );
            return Ok(FinishReason::Length);
        }
        // An earlier request may have ended inside a character, whose tokens the client never got.
        self.usage.completion_tokens = job.delivered.len() as u32;
        if self.usage.completion_tokens >= job.sampling.max_tokens {
            return Ok(FinishReason::Length);
        }
        let prompt_tokens = (job.prompt.len() + job.delivered.len()) as u32;
        engine.progress().record_request(self.job_id, prompt_tokens);
        self.relay(engine.open_stream(job, pause_token, false).await?)
            .await
    }

    async fn relay(&mut self, mut stream: CompletionStream<'_>) -> anyhow::Result<FinishReason> {
        let engine = self.engine;
        let job = stream.request.job;
        let mut finish = None;
        // The number of cached tokens may follow the end.
        while let Some(data) = stream.response.next_event().await? {
            let usage = &mut self.usage;
            let position = usage.completion_tokens;
            let received_tokens = position as usize - job.delivered.len();
            let mut event = dialect::for_kind(engine.kind).parse_event(
                &data,
                received_tokens,
                &engine.tokenizer,
            )?;
            if let Some(unread_tokens) = event.unread_tokens {
                engine.progress().record_prefill(self.job_id, unread_tokens);
            } else if !event.tokens.is_empty() {
                engine.progress().record_output(self.job_id);
            }
            if let Some(engine_count) = event.prompt_tokens {
                stream.check_prompt_len(engine_count)?;
            }
            // Later requests find in the cache what this answer has put there.
            if let Some(cached) = event
                .cached_tokens
                .filter(|_| job.delivered.is_empty() && self.echo_len == 0)
            {
                // Only a count that comes before the tokens can help an answer that is cut short.
                if let Some(hit) = JobEvent::cache_hit(cached)
                    && position == 0
                    && std::mem::take(&mut self.announces_cache_hit)
                {
                    self.event_sender.send((self.job_id, hit)).await?;
                }
                usage.cached_tokens = cached;
                self.has_cached_count = true;
            }

            let stop_index = event
                .tokens
                .iter()
                .position(|token| stream.request.stop_tokens.contains(token));
            usage.completion_tokens +=
                stop_index.map_or(event.tokens.len(), |at| at + 1) as u32 + event.withheld_tokens;
            if finish.is_none() {
                stream.check_grammar(&event, stop_index, &engine.tokenizer)?;
            }
            finish = finish
                .or(stop_index.map(|_| FinishReason::Stop))
                .or(event.finish);
            stream.trim(&mut event, stop_index)?;

            let CompletionEvent {
                tokens, logprobs, ..
            } = event;
            if !tokens.is_empty() {
                self.tokens.extend(&tokens);
                let tokens = JobEvent::Tokens {
                    position: self.echo_len + position,
                    tokens,
                    logprobs,
                };
                self.event_sender.send((self.job_id, tokens)).await?;
            }
            // The engine does not know that this token ends the answer.
            if stop_index.is_some() && event.finish.is_none() {
                break;
            }
        }
        finish.context("the engine's answer broke off")
    }
}

impl CompletionStream<'_> {
    /// Fails if the engine has read another prompt than it was sent.
    fn check_prompt_len(&self, engine_count: usize) -> anyhow::Result<()> {
        let job = self.request.job;
        let sent = self.request.prompt.len();
        let expanded_len = job.prompt.len() + job.delivered.len();
        // An engine scales images by its own settings, so their tokens may differ somewhat.
        let is_right = match job.task.images() {
            [] => engine_count == sent,
            _ => engine_count >= sent.midpoint(expanded_len),
        };
        ensure!(
            is_right,
            EngineApiError::refusal(format!(
                "it has read {engine_count} tokens of a prompt that has {expanded_len}"
            ))
        );
        Ok(())
    }

    /// Fails if an event leaves the grammar, or ends the answer where the grammar does not. `stop_index` is that of a
    /// token that ends the answer.
    fn check_grammar(
        &mut self,
        event: &CompletionEvent,
        stop_index: Option<usize>,
        tokenizer: &ModelTokenizer,
    ) -> anyhow::Result<()> {
        let sampling = &self.request.job.sampling;
        let Some((matcher, grammar)) = self.matcher.as_mut().zip(sampling.grammar.as_ref()) else {
            return Ok(());
        };
        let is_over = match stop_index {
            Some(at) => !sampling.stop_tokens.contains(&event.tokens[at]),
            None => event.finish == Some(FinishReason::Stop),
        };
        let tokens = &event.tokens[..stop_index.unwrap_or(event.tokens.len())];
        let is_right = matcher.accept(tokens).is_ok()
            && (!is_over
                || matcher
                    .compute_mask()
                    .is_ok_and(|next| next.contains(tokenizer.eos()[0])));
        ensure!(
            is_right,
            dialect::grammar_refusal(grammar, "its answer has another form")
        );
        Ok(())
    }

    /// Cuts an event to what the client gets.
    fn trim(
        &mut self,
        event: &mut CompletionEvent,
        stop_index: Option<usize>,
    ) -> anyhow::Result<()> {
        let sampling = &self.request.job.sampling;
        if let Some(lease) = self.lease.as_mut().filter(|_| !event.tokens.is_empty()) {
            lease.confirm_tenant(self.request.job);
        }
        if sampling.logprobs.is_some() && event.logprobs.len() != event.tokens.len() {
            return Err(EngineApiError::refusal(
                "it has no `logprobs` for some tokens of this answer, such as parts of characters"
                    .into(),
            ));
        }

        if let Some(at) = stop_index {
            let last = event.tokens[at];
            // Clients that score a prompt expect an entry for the end token, too.
            let is_shown = self.pause_token == Some(last)
                || sampling.echo
                || (sampling.include_stop && sampling.stop_tokens.contains(&last));
            event.tokens.truncate(at + usize::from(is_shown));
            event.logprobs.truncate(event.tokens.len());
        }
        keep_top_logprobs(&mut event.logprobs, sampling.logprobs);
        Ok(())
    }
}

/// Sorts the alternatives of each token, and keeps as many as the client wants.
fn keep_top_logprobs(logprobs: &mut [TokenLogprobs], count: Option<u8>) {
    for entry in logprobs {
        entry.top.sort_by(|a, b| b.1.total_cmp(&a.1));
        entry.top.truncate(count.unwrap_or(0).into());
    }
}
