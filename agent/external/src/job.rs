//! One job as one stream from the engine. A job that has moved sends its delivered tokens as part of the prompt.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, ensure};
use izar_common::chat::{Finish, Job, JobEvent, Usage};
use izar_common::wire::external::Kind;
use izar_text::Text;
use izar_text::grammar::{Compiler, Matcher};
use tokio::sync::mpsc;

use crate::dialect::{self, Ask, Event};
use crate::http::{Complaint, Reply, Server};
use crate::slots::{Lease, Slots};

/// An engine that takes requests.
pub struct Engine {
    pub kind: Kind,
    pub server: Server,
    /// Its name for the model.
    pub model: String,
    /// Izar has chosen its flags.
    pub is_ours: bool,
    pub text: Text,
    pub slots: Option<Slots>,
    /// Set for llama.cpp, which ignores a grammar that it cannot read. Its tokens are checked here.
    pub grammars: Option<Arc<Compiler>>,
    /// Milliseconds with jobs since the last sign of progress.
    pub silent_ms: AtomicU32,
}

/// Events, each with the agent's number for its job.
pub type Outbox = mpsc::Sender<(u64, JobEvent)>;

/// A request that the engine has accepted.
struct Stream<'a> {
    ask: Ask<'a>,
    reply: Reply,
    lease: Option<Lease<'a>>,
    matcher: Option<Matcher>,
}

impl Engine {
    /// Sends the job's tokens, and returns its last event. Dropping the future cancels the request.
    pub async fn answer(&self, id: u64, job: &Job, outbox: &Outbox) -> JobEvent {
        let mut usage = Usage {
            prompt_tokens: job.prompt.len() as u32,
            completion_tokens: job.delivered.len() as u32,
            ..Usage::default()
        };
        let finished = async {
            self.check(job)?;
            // The last worker may have failed between its last token and its end.
            if job
                .delivered
                .last()
                .is_some_and(|last| job.sampling.stop_tokens.contains(last))
            {
                return Ok(Finish::Stop);
            }
            if usage.completion_tokens >= job.sampling.max_tokens {
                return Ok(Finish::Length);
            }
            self.relay(self.open(job).await?, &mut usage, id, outbox)
                .await
        };
        match finished.await {
            Ok(finish) => JobEvent::Done { finish, usage },
            Err(error) => match error.downcast_ref() {
                Some(Complaint {
                    status: 400 | 422,
                    message,
                }) => JobEvent::Refused {
                    reason: format!("the model runs on {}: {message:.500}", self.kind),
                },
                _ => JobEvent::Failed {
                    reason: format!("{error:#}"),
                    retryable: true,
                },
            },
        }
    }

    /// Controllers check this too, but not while a deployment changes its engine.
    fn check(&self, job: &Job) -> anyhow::Result<()> {
        ensure!(
            job.task.is_answer() && job.task.adapter().is_none(),
            Complaint::refusal("adapters and tuning need Izar's own engine".into())
        );
        if let Some(field) = self.kind.unsupported(&job.sampling) {
            return Err(Complaint::refusal(format!("`{field}` is not supported")));
        }
        ensure!(
            job.sampling.grammar.is_none() || job.delivered.is_empty(),
            "the engine cannot continue structured output"
        );
        Ok(())
    }

    async fn open<'a>(&'a self, job: &'a Job) -> anyhow::Result<Stream<'a>> {
        let eos = if job.sampling.ignore_eos {
            &[]
        } else {
            self.text.eos()
        };
        let mut prompt = match job.task.images() {
            [] => job.prompt.clone(),
            images => (self.text.collapse_images(&job.prompt, images))
                .context("the prompt does not match its images")?,
        };
        prompt.extend(&job.delivered);
        let ask = Ask {
            job,
            prompt,
            model: &self.model,
            ends: [eos, &job.sampling.stop_tokens].concat(),
            is_ours: self.is_ours,
        };
        let (path, mut body) = dialect::of(self.kind).request(&ask)?;

        let mut matcher = None;
        if let Some((compiler, grammar)) = self.grammars.clone().zip(job.sampling.grammar.clone()) {
            matcher = Some(tokio::task::spawn_blocking(move || compiler.compile(&grammar)).await??);
        }
        let mut lease = None;
        if let Some(slots) = &self.slots {
            let lease = lease.insert(slots.lease(job).await);
            body["id_slot"] = lease.number().into();
            body["cache_prompt"] = lease.may_reuse.into();
        }
        let reply = self.server.call(path, Some(&body)).await;
        let reply = reply.map_err(|error| match error.downcast_ref() {
            Some(Complaint { status: 404, .. }) if !job.task.images().is_empty() => {
                Complaint::refusal("it takes no images; vLLM needs --enable-scale-out".into())
            }
            _ => error,
        })?;
        Ok(Stream {
            ask,
            reply,
            lease,
            matcher,
        })
    }

    async fn relay(
        &self,
        mut stream: Stream<'_>,
        usage: &mut Usage,
        id: u64,
        outbox: &Outbox,
    ) -> anyhow::Result<Finish> {
        let job = stream.ask.job;
        let mut finish = None;
        // The number of cached tokens may follow the end.
        while let Some(data) = stream.reply.event().await? {
            let position = usage.completion_tokens;
            let seen = position as usize - job.delivered.len();
            let mut event = dialect::of(self.kind).event(&data, seen, &self.text)?;
            if event.has_advanced || !event.tokens.is_empty() {
                self.silent_ms.store(0, Relaxed);
            }
            usage.cached_tokens = event.cached.unwrap_or(usage.cached_tokens);

            let end = event
                .tokens
                .iter()
                .position(|token| stream.ask.ends.contains(token));
            usage.completion_tokens +=
                end.map_or(event.tokens.len(), |at| at + 1) as u32 + event.withheld;
            finish = finish.or(end.map(|_| Finish::Stop)).or(event.finish);
            stream.trim(&mut event, end)?;

            let Event {
                tokens, logprobs, ..
            } = event;
            if !tokens.is_empty() {
                outbox
                    .send((
                        id,
                        JobEvent::Tokens {
                            position,
                            tokens,
                            logprobs,
                        },
                    ))
                    .await?;
            }
            // The engine does not know that this token ends the answer.
            if end.is_some() && event.finish.is_none() {
                break;
            }
        }
        finish.context("the engine's answer broke off")
    }
}

impl Stream<'_> {
    /// Checks an event, and cuts it to what the client gets. `end` is the index of a token that ends the answer.
    fn trim(&mut self, event: &mut Event, end: Option<usize>) -> anyhow::Result<()> {
        let sampling = &self.ask.job.sampling;
        if let Some(lease) = self.lease.as_mut().filter(|_| !event.tokens.is_empty()) {
            lease.fill(self.ask.job);
        }
        if sampling.logprobs.is_some() && event.logprobs.len() != event.tokens.len() {
            return Err(Complaint::refusal(
                "it has no `logprobs` for some tokens of this answer, such as parts of characters"
                    .into(),
            ));
        }
        if let Some((matcher, grammar)) = self.matcher.as_mut().zip(sampling.grammar.as_ref()) {
            let tokens = &event.tokens[..end.unwrap_or(event.tokens.len())];
            matcher
                .accept(tokens)
                .map_err(|_| dialect::unenforced(grammar, "its answer has another form"))?;
        }

        if let Some(at) = end {
            let is_shown =
                sampling.include_stop && sampling.stop_tokens.contains(&event.tokens[at]);
            event.tokens.truncate(at + usize::from(is_shown));
            event.logprobs.truncate(event.tokens.len());
        }
        for scores in &mut event.logprobs {
            scores.top.sort_by(|a, b| b.1.total_cmp(&a.1));
            scores.top.truncate(sampling.logprobs.unwrap_or(0).into());
        }
        Ok(())
    }
}
