//! Asks a project's guard service for its verdict on a prompt or an answer.
//!
//! `contract` has what is sent and what comes back, and `copy` decodes and masks it for the guard.
//! `gate` and `answer::held` are the two steps of a turn. No verdict is remembered, so a guard also
//! sees what is cached, repeated or resumed.

mod contract;
mod copy;
mod health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, anyhow};
use izar_cluster::guards::Service;
use izar_cluster::metrics::Metrics;
use izar_common::clock::wall_ms;
use izar_common::id::{KeyId, ProjectId, TenantId, TurnId};
use izar_state::Config;
use izar_state::access::controls::Guard;
use izar_state::filter::{self, Hit, Side};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::Inference;
use crate::aside::at_length;
use crate::auth::Caller;
use crate::budget::Budget;
use crate::error::Error;
use crate::permits::Permits;
use contract::Reply;
pub use contract::Verdict;
pub(crate) use contract::{Content, strings};
use copy::Originals;
pub(crate) use copy::Veil;
use health::Health;

/// What the category of a guard's hit begins with. No category of a word list has a colon.
pub(crate) const CATEGORY: &str = "guard:";

/// Why a guard that a project names cannot be asked.
const UNKNOWN: &str = "it is not in this controller's settings";

/// A text is sent twice, alone and in its message, and may come back as often.
const COPIES: usize = 4;

/// A reply may be this many times as long as its request, because many libraries escape all but ASCII,
/// and have `REPLY_BYTES` more.
const REPLY_FACTOR: usize = 4;
const REPLY_BYTES: usize = 64 << 10;

/// The guard services of this controller.
pub struct Guards {
    services: BTreeMap<String, (Service, Health)>,
    config: watch::Receiver<Arc<Config>>,
    /// Keeps one project from taking all of a service. An operator's trial has no project.
    running: Permits<Option<ProjectId>>,
    metrics: Arc<Metrics>,
    budget: Arc<Budget>,
}

/// The guard of one request.
pub struct Guarding {
    guards: Arc<Guards>,
    pub(crate) guard: Guard,
    tenant: TenantId,
    project: ProjectId,
    key: KeyId,
    turn: TurnId,
    model: Option<String>,
    /// The verdict on its prompt.
    pub(crate) verdict: Verdict,
}

impl Guarding {
    /// Begins to guard one request, if its project has a guard. Only the gate calls this.
    pub(crate) fn new(
        inference: &Inference,
        caller: &Caller,
        turn: TurnId,
        model: Option<&str>,
    ) -> Option<Box<Self>> {
        let guard = inference
            .keys
            .config()
            .guard_of(&caller.project.id)?
            .clone();
        Some(Box::new(Self {
            guards: inference.guards.clone(),
            guard,
            tenant: caller.tenant.clone(),
            project: caller.project.id.clone(),
            key: caller.key.id.clone(),
            turn,
            model: model.map(str::to_owned),
            verdict: Verdict::Passed,
        }))
    }

    /// The error of a request whose prompt is blocked.
    pub(crate) fn blocked(&self) -> Option<Error> {
        let Verdict::Blocked { reason } = &self.verdict else {
            return None;
        };
        let service = &self.guard.service;
        Some(Error::Guarded {
            message: format!("this project's guard `{service}` has blocked the request"),
            reason: reason.clone(),
        })
    }

    /// Adds the guard and its verdict on the prompt to a turn's record.
    pub(crate) fn record(&self, details: &mut izar_state::turns::Details) {
        let Guard {
            service,
            checks_answers,
            ..
        } = &self.guard;
        let gap = if details.parameters.is_empty() {
            ""
        } else {
            " "
        };
        let answers = if *checks_answers { "+answers" } else { "" };
        details.parameters += &format!("{gap}guard={service}{answers}");
        details.hits.extend(self.hit(&self.verdict));
    }

    /// Records have a verdict in the same form as a word list's.
    pub(crate) fn hit(&self, verdict: &Verdict) -> Option<Hit> {
        let (verdict, suffix) = match verdict {
            Verdict::Passed => return None,
            Verdict::Flagged => (filter::Verdict::Flag, ""),
            Verdict::Changed => (filter::Verdict::Mask, ""),
            Verdict::Blocked { .. } => (filter::Verdict::Block, ""),
            Verdict::Skipped => (filter::Verdict::Flag, ":skipped"),
        };
        Some(Hit {
            category: format!("{CATEGORY}{}{suffix}", self.guard.service),
            verdict,
            count: 1,
        })
    }

    /// Gets a verdict, and makes the changes that the guard wants. After an error or a cancellation, the content
    /// must not be used.
    pub(crate) async fn check(
        &self,
        side: Side,
        veil: Option<Veil>,
        content: &mut Content<'_>,
    ) -> Result<Verdict, Error> {
        let bytes = content.bytes();
        let taken = at_length(bytes, || {
            // The gate has done this for a prompt.
            if side == Side::Output {
                content
                    .strings()
                    .iter()
                    .try_for_each(|text| filter::check_depth(text))?;
            }
            Ok::<_, filter::TooDeep>(Originals::take(content, veil))
        });
        let originals = match taken {
            Ok(originals) => originals,
            Err(error) => {
                return Ok(Verdict::Blocked {
                    reason: error.to_string(),
                });
            }
        };
        let verdict = self.check_copy(side, content).await?;
        at_length(bytes, || {
            originals.put_back(content, verdict == Verdict::Changed)
        });
        Ok(verdict)
    }

    async fn check_copy(&self, side: Side, content: &mut Content<'_>) -> Result<Verdict, Error> {
        let bytes = content.bytes();
        if bytes == 0 {
            return Ok(Verdict::Passed);
        }
        let (guards, service) = (&self.guards, self.guard.service.as_str());
        let mut memory = guards.budget.open(&self.tenant, &self.key);
        memory.grow(COPIES * bytes)?;

        let mut envelope = contract::envelope(side, self.turn);
        envelope["model"] = json!(self.model);
        envelope["request_data"] = json!({
            "user_api_key_org_id": self.tenant, "user_api_key_team_id": self.project,
        });
        let began = Instant::now();
        let asked = guards.ask(service, Some(self.project.clone()), envelope, content);
        let (reply, metrics) = (Box::pin(asked).await, &guards.metrics);
        metrics
            .guard_seconds
            .with(&[service])
            .observe(began.elapsed());

        let is_reply = reply.is_ok();
        let verdict = match reply {
            // A guard that wanted a change has objected, so this never fails open.
            Ok(reply) => at_length(bytes, || reply.apply(content)),
            Err(_) if self.guard.fails_open => Ok(Verdict::Skipped),
            Err(error) => Err(error),
        };
        let side = if side == Side::Input {
            "input"
        } else {
            "output"
        };
        let name = verdict.as_ref().map_or("failed", Verdict::name);
        metrics.guard_checks.with(&[service, side, name]).add(1);
        verdict.map_err(|error| Error::NoVerdict {
            service: service.to_owned(),
            reason: error.to_string(),
            is_lasting: is_reply,
        })
    }
}

impl Guards {
    pub(crate) fn new(
        services: BTreeMap<String, Service>,
        metrics: Arc<Metrics>,
        budget: Arc<Budget>,
    ) -> Self {
        let watched = |(name, service)| (name, (service, Health::default()));
        Self {
            services: services.into_iter().map(watched).collect(),
            config: budget.config.clone(),
            running: Permits::new(usize::MAX),
            metrics,
            budget,
        }
    }

    /// The names of the services, sorted.
    pub fn names(&self) -> Vec<String> {
        self.services.keys().cloned().collect()
    }

    /// Checks and changes an operator's text as a prompt.
    pub async fn trial(&self, service: &str, text: &mut String) -> anyhow::Result<Verdict> {
        let envelope = contract::envelope(Side::Input, TurnId::random(wall_ms()));
        let mut content = Content::of(vec![text]);
        let originals = Originals::take(&mut content, None);
        let reply = self.ask(service, None, envelope, &content).await?;
        let verdict = reply.apply(&mut content)?;
        originals.put_back(&mut content, verdict == Verdict::Changed);
        Ok(verdict)
    }

    async fn ask(
        &self,
        name: &str,
        project: Option<ProjectId>,
        mut envelope: Value,
        content: &Content<'_>,
    ) -> anyhow::Result<Reply> {
        let found = self.services.get(name);
        let (service, health) = found.context(UNKNOWN)?;
        let (settings, timeout) = (&service.settings, service.timeout());
        envelope["additional_provider_specific_params"] = settings.parameters.clone().into();

        let exchange = async {
            let permit = self.running.wait(&project, settings.concurrent, timeout);
            let _permit = permit.await.ok().context("too many checks wait for it")?;
            let json = at_length(content.bytes(), || content.write(envelope));
            let limit = REPLY_FACTOR * json.len() + REPLY_BYTES;
            let reply = service.post(json, limit).await?;
            at_length(reply.len(), || Reply::read(&reply))
        };
        let late = |_| {
            Err(anyhow!(
                "it did not answer within {} ms",
                settings.timeout_ms
            ))
        };
        let reply = tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or_else(late);

        health.note(name, reply.as_ref().err());
        reply
    }
}

impl Verdict {
    /// Its name in metrics and in the admin API.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Flagged => "flagged",
            Self::Changed => "changed",
            Self::Blocked { .. } => "blocked",
            Self::Skipped => "skipped",
        }
    }
}
