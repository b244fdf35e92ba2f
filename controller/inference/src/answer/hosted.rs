//! Sends an admitted chat to its hosted model, and passes the answer on through the word list.
//!
//! The turn is committed by now. Nothing is retried here: `routes` decides whether another model gets a new turn.

use std::sync::atomic::Ordering;
use std::time::Duration;

use izar_admin_types::Stage;
use izar_admin_types::trace::EventKind;
use izar_common::chat::{Finish, Usage};
use izar_common::wire::{Tagged, level};
use izar_hosted::Exchange;
use izar_hosted::events::{self, TOKEN_BYTES, Update};
use izar_state::command::Command;
use izar_state::turns::Course;
use izar_state::turns::usage::Estimate;
use izar_state::{State, audit};
use izar_text::reply::Kind;
use tokio::time::{Instant, sleep_until};

use super::client::Client;
use super::outcome::{Ended, Totals};
use super::restore::Restoring;
use crate::Inference;
use crate::admit::Admitted;
use crate::admit::hosted::{Outgoing, check_access};
use crate::contexts::Pieces;
use crate::error::{Error, Fault};
use crate::evidence::Answered;
use crate::generation::{End, Guard, Step};
use crate::memory::{self, Charge};
use crate::output::{Call, Ending};
use crate::running::Listed;

/// A hosted answer while it arrives.
struct Relay<'a> {
    inference: &'a Inference,
    exchange: Exchange<'a>,
    request: &'a Admitted,
    outgoing: &'a Outgoing,
    listed: &'a Listed,
    restoring: Option<Restoring>,
    guard: Option<Guard>,
    answered: Answered,
    pieces: Pieces,
    memory: Charge,
    has_calls: bool,
    bytes: usize,
    first_token: Option<Duration>,
    /// The text so far, if it has a schema.
    text: String,
}

/// Returns how the turn ended.
pub async fn relay(
    inference: &Inference,
    request: &Admitted,
    listed: &Listed,
    client: &mut Client,
) -> (Ended, Totals) {
    let outgoing = request
        .work
        .outgoing
        .as_deref()
        .expect("its supply is hosted");
    if let Err(error) = check_current(inference, request, outgoing).await {
        return (error.into(), Totals::default());
    }
    let pseudonyms = outgoing
        .pseudonyms
        .as_ref()
        .zip(request.delivery.screening.as_ref());
    let mut relay = Relay {
        inference,
        exchange: Exchange::new(&outgoing.model, outgoing.body.clone()),
        request,
        outgoing,
        listed,
        restoring: pseudonyms.map(|(all, screening)| Restoring::new(all, screening.syntax)),
        guard: request.delivery.screening.as_ref().and_then(Guard::new),
        answered: Answered::new(&request.caller),
        pieces: Pieces::default(),
        memory: request.held.memory.another(),
        has_calls: false,
        bytes: 0,
        first_token: None,
        text: String::new(),
    };
    let ended = loop {
        let beat = match request.may_pass_on() {
            true => None,
            false => client.beat(Instant::now()),
        };
        tokio::select! {
            biased;
            () = client.gone() => break Ended::Gone,
            () = inference.kill.cancelled() => break Error::Stopping.into(),
            update = relay.exchange.update() => {
                if let Err(ended) = relay.pass_on(update, client).await {
                    break ended;
                }
            }
            () = sleep_until(beat.unwrap_or_else(Instant::now)), if beat.is_some() => {}
        }
    };
    let (usage, estimated) = relay.usage(&ended);
    let totals = relay.totals(usage);
    relay.count(usage);
    // The provider must stop now, however long the record takes.
    drop(relay);
    if usage.is_estimate {
        record_estimate(inference, request, estimated).await;
    }
    (ended, totals)
}

/// Notes in the audit trail that a part of a turn's charge is an estimate.
async fn record_estimate(inference: &Inference, request: &Admitted, tokens: u32) {
    let is_known = inference.raft.state().read(State::usable_level) >= level::FOURTH;
    let turn = inference.turns.find(request.ctx.turn).filter(|_| is_known);
    let Some(opening) = turn.map(|turn| turn.opening) else {
        return;
    };
    let order = audit::Order::NoteEstimate(Tagged(Estimate {
        turn: opening.turn,
        project: opening.project,
        key: opening.key,
        model: opening.deployment,
        day: opening.terms.day,
        tokens,
    }));
    if inference.raft.propose(Command::Audit(order)).await.is_err() {
        log::warn!(turn:% = request.ctx.turn, tokens; "cannot mark an estimated charge without a quorum");
    }
}

/// The body was written by what this controller knew then. It leaves only if that still holds.
async fn check_current(
    inference: &Inference,
    request: &Admitted,
    outgoing: &Outgoing,
) -> Result<(), Error> {
    let caller = inference.keys.confirm(&request.caller).await?;
    let (config, project) = (inference.models.config(), &caller.project.id);
    let routed = request
        .served
        .routed
        .as_ref()
        .expect("only routes lead to hosted models");
    inference
        .models
        .find_hosted(&caller, &routed.route, &routed.model)?;
    check_access(&config, &caller, &outgoing.model, outgoing.documents)?;

    let list = config.filters.get(project).map(|list| list.version);
    let applied = request.delivery.screening.as_ref().map(|it| it.version);
    let route = config.routes.get(&routed.route);
    if !route.is_some_and(|route| route.is_hosted(&routed.model))
        || list != applied
        || config.guard_of(project) != outgoing.guard.as_ref()
    {
        let reason =
            "the route, or the project's word list or guard, has just changed; retry".into();
        return Err(Error::Interrupted { reason });
    }
    Ok(())
}

impl Relay<'_> {
    /// Shows an update. The error is how the turn ended.
    async fn pass_on(
        &mut self,
        update: Result<Update, izar_hosted::Error>,
        client: &mut Client,
    ) -> Result<(), Ended> {
        let mut update = match update {
            // As with the word list, an answer that has begun ends as filtered.
            Err(izar_hosted::Error::Filtered) if self.bytes > 0 => Update {
                end: Some(events::End::Filtered),
                ..Update::default()
            },
            update => update.map_err(|error| self.explain(error))?,
        };
        self.bytes += update.bytes;
        if self.bytes > TOKEN_BYTES * self.request.work.sampling.max_tokens as usize {
            return Err(self.explain(events::Error::TooLarge.into()).into());
        }
        self.memory
            .grow(memory::BODY_COPIES * update.bytes)
            .map_err(Error::from)?;
        if self.first_token.is_none() {
            self.first_token = Some(self.request.ctx.at.elapsed());
            self.outgoing.has_begun.store(true, Ordering::Relaxed);
            self.listed.note(EventKind::FirstToken);
            self.listed.enter(Stage::Answering);
        }

        if let Some(restoring) = &mut self.restoring {
            let size = |pieces: &[(Kind, String)]| {
                pieces.iter().map(|(_, text)| text.len()).sum::<usize>()
            };
            let before = size(&update.pieces);
            update.pieces = restoring.update(update.pieces, update.end.is_some());
            let added = size(&update.pieces).saturating_sub(before);
            self.memory
                .grow(memory::BODY_COPIES * added)
                .map_err(Error::from)?;
        }
        self.check(&update).await?;
        let is_filtered = update.end == Some(events::End::Filtered);
        let step = self.step(update);
        for piece in step.shown.pieces() {
            self.has_calls |= matches!(piece.kind, Kind::Call(_));
            self.answered.push(piece);
            if let Some(pending) = &self.request.record.pending {
                pending.collect(&mut self.pieces, piece);
            }
        }
        if !step.shown.is_empty() {
            client
                .text(0, &step.shown, Instant::now())
                .map_err(|_| Ended::Gone)?;
        }
        let Some(End::Finished(finish)) = step.end else {
            return Ok(());
        };
        let filtered = is_filtered || self.guard.as_ref().is_some_and(Guard::has_ended);
        Err(Ended::Finished {
            choice: 0,
            ending: Ending {
                calls: self.has_calls && finish == Finish::Stop && !filtered,
                filtered,
                ..finish.into()
            },
            recorded: finish,
            inexact: false,
            numerics: None,
            pieces: std::mem::take(&mut self.pieces),
        })
    }

    /// Holds the answer to its demands, before the client gets its end or any call.
    async fn check(&mut self, update: &Update) -> Result<(), Error> {
        let demands = self.outgoing.demands.clone();
        let mut calls: Vec<Call> = Vec::new();
        for (kind, text) in &update.pieces {
            match kind {
                Kind::Text if demands.has_schema() => self.text += text,
                Kind::Call(_) => calls.push(Call {
                    name: text.clone(),
                    arguments: String::new(),
                }),
                Kind::Arguments(index) => calls[*index as usize].arguments += text,
                Kind::Text | Kind::Reasoning => {}
            }
        }
        let is_whole = update.end == Some(events::End::Stop);
        demands
            .check_names(&calls, is_whole)
            .map_err(|error| self.explain(error.into()))?;
        if !is_whole || !demands.restricts(&calls) {
            return Ok(());
        }
        let (inference, request) = (self.inference, self.request);
        let text = std::mem::take(&mut self.text);
        let conforms = move || demands.conforms(&text, &calls);
        match inference
            .budget
            .compute(&request.caller.key.id, None, conforms)
            .await?
        {
            Some(true) => Ok(()),
            _ => Err(self.explain(events::Error::OffSchema.into())),
        }
    }

    /// What the client may see of an update.
    fn step(&mut self, update: Update) -> Step {
        let delivery = &self.request.delivery;
        let mut step = Step::default();
        for (kind, text) in update.pieces {
            match kind {
                Kind::Reasoning if delivery.hides_reasoning => {}
                Kind::Call(1..) | Kind::Arguments(1..) if delivery.single_call => {}
                _ => step.shown.push_part(kind, text, []),
            }
        }
        step.end = update.end.map(|end| match end {
            events::End::Length => End::Finished(Finish::Length),
            events::End::Stop | events::End::Filtered => End::Finished(Finish::Stop),
        });
        match &mut self.guard {
            Some(guard) => guard.check(step),
            None => step,
        }
    }

    /// The error is also logged, because a fall-back may hide it from the client.
    fn explain(&self, error: izar_hosted::Error) -> Error {
        use izar_hosted::Error as Cause;

        let model = &self.outgoing.model;
        let fault = match &error {
            _ if self.bytes > 0 => Fault::Broken,
            Cause::Filtered => Fault::Filtered,
            Cause::TooLong => Fault::TooLong {
                context: model.settings.context,
                prompt: self.outgoing.estimate.tokens(),
            },
            Cause::Invalid(field) => Fault::Lacks(*field),
            Cause::RateLimited(wait_s) => Fault::RateLimited { wait_s: *wait_s },
            Cause::Unreachable(_)
            | Cause::Proxy(_)
            | Cause::Certificate(_)
            | Cause::WrongKey
            | Cause::UnknownModel
            | Cause::Unpaid
            | Cause::Status(300..400 | 502 | 503 | 529)
            | Cause::Stream(events::Error::Overloaded) => Fault::Down,
            Cause::HungUp(_) | Cause::Status(_) | Cause::Silent(_) | Cause::Stream(_) => {
                Fault::Failed
            }
        };
        let cause = self.exchange.describe(&error);
        log::warn!(turn:% = self.request.ctx.turn, model:% = model.name, cause:%; "a hosted model gave no whole answer");
        Error::provider(&model.name, fault, &cause)
    }

    fn totals(&self, usage: Usage) -> Totals {
        let (inference, request) = (self.inference, self.request);
        let screened = self.guard.as_ref().zip(request.delivery.screening.as_ref());
        let hits = screened.map(|(guard, screening)| guard.findings().hits(&screening.list));
        Totals {
            usage,
            course: Box::new(Course {
                answers: vec![self.answered.digest(inference, &request.caller)],
                hits: hits.unwrap_or_default(),
                first_token_ms: self.first_token.map(|time| time.as_millis() as u32),
                ..Course::default()
            }),
            text: self
                .answered
                .text()
                .map(|text| serde_json::json!([text]).to_string()),
        }
    }

    /// What is charged, which is never more than was reserved, and how many of these tokens are estimates.
    fn usage(&self, ended: &Ended) -> (Usage, u32) {
        let (usage, estimated) = self.exchange.usage(self.outgoing.estimate);
        if matches!(ended, Ended::Failed(_)) && self.bytes == 0 && estimated > 0 {
            return (Usage::default(), 0);
        }
        let (prompt, limit) = (
            self.outgoing.prompt_tokens,
            self.request.work.sampling.max_tokens,
        );
        let most = if estimated > 0 { limit } else { u32::MAX };
        let excess = usage.completion_tokens.saturating_sub(most);
        let prompt_tokens = usage
            .prompt_tokens
            .min(prompt + limit - usage.completion_tokens.min(limit));
        let completion_tokens = usage
            .completion_tokens
            .min(most)
            .min(prompt + limit - prompt_tokens);
        let usage = Usage {
            prompt_tokens,
            completion_tokens,
            cached_tokens: usage.cached_tokens.min(prompt_tokens),
            reasoning_tokens: usage.reasoning_tokens.min(completion_tokens),
            is_estimate: estimated > 0,
            ..usage
        };
        (
            usage,
            estimated
                .saturating_sub(excess)
                .min(prompt_tokens + completion_tokens),
        )
    }

    fn count(&self, usage: Usage) {
        let (metrics, name) = (&self.inference.metrics, self.outgoing.model.name.as_str());
        for (kind, tokens) in [
            ("prompt", usage.prompt_tokens),
            ("completion", usage.completion_tokens),
        ] {
            metrics.tokens.with(&[kind, name]).add(tokens.into());
        }
        if let Some(time) = self.first_token {
            metrics.first_token_seconds.with(&[name]).observe(time);
        }
    }
}
