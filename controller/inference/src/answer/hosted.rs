//! Sends an admitted chat to its hosted model, and passes the answer on through the word list.
//!
//! The turn is committed by now. Nothing is retried, because the provider would give another answer.

use std::time::Duration;

use futures_util::StreamExt;
use izar_admin_types::Stage;
use izar_admin_types::trace::EventKind;
use izar_common::chat::{Finish, Usage};
use izar_hosted::events::{self, Update};
use izar_state::turns::Course;
use izar_text::reply::Kind;
use tokio::time::{Instant, sleep_until};

use super::client::Client;
use super::outcome::{Ended, Totals};
use super::restore::Restoring;
use crate::Inference;
use crate::admit::Admitted;
use crate::admit::hosted::{Outgoing, check_access};
use crate::contexts::Pieces;
use crate::error::Error;
use crate::evidence::Answered;
use crate::generation::{End, Guard, Step};
use crate::memory::{self, Charge};
use crate::output::Ending;
use crate::running::Listed;

/// An answer may have this many bytes for each token of its limit. The longest tokens have about as many.
pub const TOKEN_BYTES: usize = 128;

/// A hosted answer while it arrives.
struct Relay<'a> {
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
    reported: Option<Usage>,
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
        reported: None,
    };
    let mut updates = outgoing.model.answer(outgoing.body.clone());
    let ended = loop {
        let beat = client.beat(Instant::now());
        tokio::select! {
            biased;
            () = client.gone() => break Ended::Gone,
            () = inference.kill.cancelled() => break Error::Stopping.into(),
            Some(update) = updates.next() => {
                if let Err(ended) = relay.pass_on(update, client) {
                    break ended;
                }
            }
            () = sleep_until(beat.unwrap_or_else(Instant::now)), if beat.is_some() => {}
        }
    };
    let totals = relay.totals(inference, &ended);
    relay.count(inference, totals.usage);
    (ended, totals)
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
    let hosted = config
        .routes
        .get(&routed.route)
        .and_then(|route| route.hosted.as_ref());
    if hosted != Some(&routed.model)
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
    fn pass_on(
        &mut self,
        update: Result<Update, izar_hosted::Error>,
        client: &mut Client,
    ) -> Result<(), Ended> {
        let mut update = update.map_err(|error| self.explain(error))?;
        self.bytes += update.bytes;
        if self.bytes > TOKEN_BYTES * self.request.work.sampling.max_tokens as usize {
            return Err(self.explain(events::Error::TooLarge.into()).into());
        }
        self.memory
            .grow(memory::BODY_COPIES * update.bytes)
            .map_err(Error::from)?;
        self.reported = update.usage;
        if self.first_token.is_none() {
            self.first_token = Some(self.request.ctx.at.elapsed());
            self.listed.note(EventKind::FirstToken);
            self.listed.enter(Stage::Answering);
        }

        let is_unknown = |(kind, name): &(Kind, String)| {
            matches!(kind, Kind::Call(_)) && !self.outgoing.tools.contains(name)
        };
        if update.pieces.iter().any(is_unknown) {
            return Err(self.explain(events::Error::UnknownTool.into()).into());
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

    fn explain(&self, error: izar_hosted::Error) -> Error {
        let failure = Error::Provider {
            model: self.outgoing.model.name.to_string(),
            reason: error.to_string(),
        };
        match error {
            izar_hosted::Error::TooLong => Error::invalid("messages", failure.to_string()),
            izar_hosted::Error::Invalid(field) => Error::Invalid {
                field: field.map(str::to_owned),
                message: failure.to_string(),
            },
            _ => failure,
        }
    }

    fn totals(&self, inference: &Inference, ended: &Ended) -> Totals {
        let request = self.request;
        let screened = self.guard.as_ref().zip(request.delivery.screening.as_ref());
        let hits = screened.map(|(guard, screening)| guard.findings().hits(&screening.list));
        Totals {
            usage: match ended {
                Ended::Failed(_) if self.bytes == 0 => Usage::default(),
                _ => self.usage(),
            },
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

    /// What the provider has reported, or else a token for each byte; never more than was reserved.
    fn usage(&self) -> Usage {
        let (prompt, limit) = (
            self.outgoing.prompt_tokens,
            self.request.work.sampling.max_tokens,
        );
        let usage = self.reported.unwrap_or(Usage {
            prompt_tokens: prompt,
            completion_tokens: self.bytes.min(limit as usize) as u32,
            ..Usage::default()
        });
        let prompt_tokens = usage
            .prompt_tokens
            .min(prompt + limit - usage.completion_tokens.min(limit));
        let completion_tokens = usage.completion_tokens.min(prompt + limit - prompt_tokens);
        Usage {
            prompt_tokens,
            completion_tokens,
            cached_tokens: usage.cached_tokens.min(prompt_tokens),
            reasoning_tokens: usage.reasoning_tokens.min(completion_tokens),
            ..usage
        }
    }

    fn count(&self, inference: &Inference, usage: Usage) {
        let (metrics, name) = (&inference.metrics, self.outgoing.model.name.as_str());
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
