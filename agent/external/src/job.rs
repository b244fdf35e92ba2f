//! One job as a stream from the engine. A job that has moved sends its delivered tokens as part of the prompt.
//!
//! Every answer is checked against its grammar and the length of its prompt, before the client gets its tokens.

mod scoring;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, ensure};
use izar_common::chat::{Finish, Grammar, Job, JobEvent, Logprobs, Token, Usage};
use izar_common::quotes::REFUSAL;
use izar_common::wire::external::Kind;
use izar_text::Text;
use izar_text::grammar::{Compiler, Matcher, export};
use tokio::sync::mpsc;

use crate::dialect::{self, Ask, Event, Facts};
use crate::http::{Complaint, Reply, Server};
use crate::slots::{Lease, Slots};
use crate::thinking::Thinking;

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
    /// `None` for a model without an end token, whose answers can follow no grammar.
    pub compiler: Option<Arc<Compiler>>,
    pub facts: Facts,
    pub grammars: Grammars,
    /// Why it must not be given images.
    pub no_images: Option<String>,
    /// Milliseconds with jobs since the last sign of progress.
    pub silent_ms: AtomicU32,
}

/// When an engine applies a grammar.
#[derive(Debug, PartialEq, Eq)]
pub enum Grammars {
    Always,
    /// Only after the token that ends the thinking, in the prompt or in the answer.
    AfterThinking,
    /// With the reason.
    Never(String),
}

/// An answer while it is written, in one request or in several.
pub struct Answer<'a> {
    pub engine: &'a Engine,
    /// What the client has of it.
    pub tokens: Vec<Token>,
    usage: Usage,
    /// How many tokens of the prompt the client has got before it.
    echoed: u32,
    id: u64,
    outbox: &'a Outbox,
}

/// Events, each with the agent's number for its job.
pub type Outbox = mpsc::Sender<(u64, JobEvent)>;

/// A request that the engine has accepted.
struct Stream<'a> {
    ask: Ask<'a>,
    /// A token that ends this request, but not the answer.
    pause: Option<Token>,
    reply: Reply,
    lease: Option<Lease<'a>>,
    matcher: Option<Matcher>,
}

impl Engine {
    /// Sends the job's tokens, and returns its last event. Dropping the future cancels the request.
    pub async fn answer(&self, id: u64, job: &Job, outbox: &Outbox) -> JobEvent {
        let mut answer = self.begin(id, job, outbox);
        let finished = async {
            self.check(job)?;
            // The last worker may have failed between its last token and its end.
            if job
                .answered()
                .last()
                .is_some_and(|last| job.sampling.stop_tokens.contains(last))
            {
                return Ok(Finish::Stop);
            }
            if job.sampling.echo {
                return answer.after_scores(job).await;
            }
            if let Some(thinking) = Thinking::of(job, self) {
                return thinking.write(job, &mut answer).await;
            }
            self.check_whole(job)?;
            answer.part(job, None).await
        };
        let finished = finished.await;
        let usage = answer.usage;
        match finished {
            Ok(finish) => JobEvent::Done { finish, usage },
            Err(error) => match error.downcast_ref() {
                Some(Complaint {
                    status: 400 | 422,
                    message,
                }) => JobEvent::Refused {
                    reason: format!("{REFUSAL}{}: {message:.500}", self.kind),
                },
                _ => JobEvent::Failed {
                    reason: format!("{error:#}"),
                    retryable: true,
                },
            },
        }
    }

    pub fn begin<'a>(&'a self, id: u64, job: &Job, outbox: &'a Outbox) -> Answer<'a> {
        Answer {
            engine: self,
            tokens: job.answered().to_vec(),
            echoed: job.echoed() as u32,
            usage: Usage {
                prompt_tokens: job.prompt.len() as u32,
                completion_tokens: job.answered().len() as u32,
                ..Usage::default()
            },
            id,
            outbox,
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
        if let Some(why) = self
            .no_images
            .as_ref()
            .filter(|_| !job.task.images().is_empty())
        {
            return Err(Complaint::refusal(why.clone()));
        }
        ensure!(
            job.sampling.grammar.is_none() || job.delivered.is_empty(),
            "the engine cannot continue structured output"
        );
        Ok(())
    }

    /// Refuses a grammar that the engine would not apply from the first token on.
    fn check_whole(&self, job: &Job) -> anyhow::Result<()> {
        let has_thought = || {
            let close = self.text.thinking_tokens();
            close.is_some_and(|(_, close)| job.prompt.contains(&close))
        };
        match &job.sampling.grammar {
            Some(grammar) if self.grammars == Grammars::AfterThinking && !has_thought() => {
                let why = "it does so only after thinking; use a chat, or start it without --reasoning-parser";
                Err(dialect::unenforced(grammar, why))
            }
            _ => Ok(()),
        }
    }

    /// What checks an answer against its grammar.
    async fn matcher(&self, grammar: &Grammar) -> anyhow::Result<Matcher> {
        if let Grammars::Never(why) = &self.grammars {
            return Err(dialect::unenforced(grammar, why));
        }
        let no_end = || dialect::unenforced(grammar, "the model has no end token");
        let compiler = self.compiler.clone().ok_or_else(no_end)?;
        let lenient = export::lenient(grammar);
        let compiled = tokio::task::spawn_blocking(move || compiler.compile(&lenient)).await?;
        compiled.map_err(|why| dialect::unenforced(grammar, &why.to_string()))
    }

    /// How many more tokens the engine has room for.
    fn room(&self, job: &Job) -> u32 {
        let used = (job.prompt.len() + job.delivered.len()) as u32;
        self.facts.context.unwrap_or(u32::MAX).saturating_sub(used)
    }

    async fn open<'a>(
        &'a self,
        job: &'a Job,
        pause: Option<Token>,
        scores_prompt: bool,
    ) -> anyhow::Result<Stream<'a>> {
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
            ends: [eos, &job.sampling.stop_tokens, pause.as_slice()].concat(),
            room: self.room(job),
            needs_seed: self.facts.needs_seed,
            is_ours: self.is_ours,
            scores_prompt,
        };
        let (path, mut body) = dialect::of(self.kind).request(&ask)?;

        let mut matcher = None;
        if let Some(grammar) = &job.sampling.grammar {
            matcher = Some(self.matcher(grammar).await?);
        }
        let mut lease = None;
        if let Some(slots) = &self.slots {
            let lease = lease.insert(slots.lease(job).await);
            body["id_slot"] = lease.number().into();
            body["cache_prompt"] = lease.may_reuse.into();
        }
        Ok(Stream {
            reply: self.server.call(path, Some(&body)).await?,
            ask,
            pause,
            lease,
            matcher,
        })
    }
}

impl Answer<'_> {
    /// Continues the answer with one request, which also ends after the token `pause`.
    pub async fn part(&mut self, job: &Job, pause: Option<Token>) -> anyhow::Result<Finish> {
        let engine = self.engine;
        if let Some(context) = engine.facts.context.filter(|_| engine.room(job) == 0) {
            let prompt = job.prompt.len();
            ensure!(
                !job.delivered.is_empty(),
                Complaint::refusal(format!(
                    "the prompt has {prompt} tokens, but its cache holds only {context}"
                ))
            );
            return Ok(Finish::Length);
        }
        // An earlier request may have ended inside a character, whose tokens the client never got.
        self.usage.completion_tokens = job.delivered.len() as u32;
        if self.usage.completion_tokens >= job.sampling.max_tokens {
            return Ok(Finish::Length);
        }
        self.relay(engine.open(job, pause, false).await?).await
    }

    async fn relay(&mut self, mut stream: Stream<'_>) -> anyhow::Result<Finish> {
        let (engine, job) = (self.engine, stream.ask.job);
        let mut finish = None;
        // The number of cached tokens may follow the end.
        while let Some(data) = stream.reply.event().await? {
            let usage = &mut self.usage;
            let position = usage.completion_tokens;
            let seen = position as usize - job.delivered.len();
            let mut event = dialect::of(engine.kind).event(&data, seen, &engine.text)?;
            if event.has_advanced || !event.tokens.is_empty() {
                engine.silent_ms.store(0, Relaxed);
            }
            if let Some(counted) = event.prompt_tokens {
                stream.check_prompt(counted)?;
            }
            // Later requests find in the cache what this answer has put there.
            if let Some(cached) = event
                .cached
                .filter(|_| job.delivered.is_empty() && self.echoed == 0)
            {
                usage.cached_tokens = cached;
            }

            let end = event
                .tokens
                .iter()
                .position(|token| stream.ask.ends.contains(token));
            usage.completion_tokens +=
                end.map_or(event.tokens.len(), |at| at + 1) as u32 + event.withheld;
            if finish.is_none() {
                stream.check_form(&event, end, &engine.text)?;
            }
            finish = finish.or(end.map(|_| Finish::Stop)).or(event.finish);
            stream.trim(&mut event, end)?;

            let Event {
                tokens, logprobs, ..
            } = event;
            if !tokens.is_empty() {
                self.tokens.extend(&tokens);
                let tokens = JobEvent::Tokens {
                    position: self.echoed + position,
                    tokens,
                    logprobs,
                };
                self.outbox.send((self.id, tokens)).await?;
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
    /// Fails if the engine has read another prompt than it was sent.
    fn check_prompt(&self, counted: usize) -> anyhow::Result<()> {
        let (job, sent) = (self.ask.job, self.ask.prompt.len());
        let whole = job.prompt.len() + job.delivered.len();
        // An engine scales images by its own settings, so their tokens may differ somewhat.
        let is_right = match job.task.images() {
            [] => counted == sent,
            _ => counted >= sent.midpoint(whole),
        };
        ensure!(
            is_right,
            Complaint::refusal(format!(
                "it has read {counted} tokens of a prompt that has {whole}"
            ))
        );
        Ok(())
    }

    /// Fails if an event leaves the grammar, or ends the answer where the grammar does not. `end` is the index of a
    /// token that ends the answer.
    fn check_form(&mut self, event: &Event, end: Option<usize>, text: &Text) -> anyhow::Result<()> {
        let sampling = &self.ask.job.sampling;
        let Some((matcher, grammar)) = self.matcher.as_mut().zip(sampling.grammar.as_ref()) else {
            return Ok(());
        };
        let is_over = match end {
            Some(at) => !sampling.stop_tokens.contains(&event.tokens[at]),
            None => event.finish == Some(Finish::Stop),
        };
        let tokens = &event.tokens[..end.unwrap_or(event.tokens.len())];
        let is_right = matcher.accept(tokens).is_ok()
            && (!is_over || matcher.mask().is_ok_and(|next| next.has(text.eos()[0])));
        ensure!(
            is_right,
            dialect::unenforced(grammar, "its answer has another form")
        );
        Ok(())
    }

    /// Cuts an event to what the client gets.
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

        if let Some(at) = end {
            let last = event.tokens[at];
            // Clients that score a prompt expect an entry for the end token, too.
            let is_shown = self.pause == Some(last)
                || sampling.echo
                || (sampling.include_stop && sampling.stop_tokens.contains(&last));
            event.tokens.truncate(at + usize::from(is_shown));
            event.logprobs.truncate(event.tokens.len());
        }
        keep_best(&mut event.logprobs, sampling.logprobs);
        Ok(())
    }
}

/// Sorts the alternatives of each token, and keeps as many as the client wants.
fn keep_best(logprobs: &mut [Logprobs], count: Option<u8>) {
    for scores in logprobs {
        scores.top.sort_by(|a, b| b.1.total_cmp(&a.1));
        scores.top.truncate(count.unwrap_or(0).into());
    }
}
