//! Asks a project's guard, an external moderation service, for its verdict on a prompt or an answer.
//!
//! `contract` defines the request and the response, and `copy` decodes and masks the texts for the guard. `gate` checks
//! a turn's prompt, and `answer` holds its answer back for a second check. No verdict is remembered, so a guard also
//! sees what is cached, repeated or resumed.

mod contract;
mod copy;
mod health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, anyhow};
use izar_cluster::guards::GuardServiceClient;
use izar_cluster::metrics::ControllerMetrics;
use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, ProjectId, TenantId, TurnId};
use izar_state::ReplicatedConfig;
use izar_state::access::external_services::ProjectGuardRule;
use izar_state::filter::{self, CategoryHitCount, FilterDirection};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::budget::MemoryAndThreadBudget;
use crate::error::Error;
use crate::offload::offload_if_large;
use crate::permits::KeyedSemaphore;
use contract::GuardResponse;
pub use contract::GuardVerdict;
pub(crate) use contract::{GuardInputContent, json_strings_mut};
pub(crate) use copy::GuardWordListRedactor;
use copy::UnmaskedGuardContent;
use health::GuardHealth;

/// What the category of a guard's hit begins with. No category of a word list has a colon.
pub(crate) const GUARD_CATEGORY_PREFIX: &str = "guard:";

/// The reason why a guard that a project names cannot be called.
const GUARD_NOT_CONFIGURED_MESSAGE: &str = "it is not in this controller's settings";

/// How many copies of a text a check needs memory for. It is sent twice, alone and in its message, and may come back as
/// often.
const TEXT_COPIES_PER_GUARD_CHECK: usize = 4;

/// A guard's response may be this many times as long as its request, because many libraries escape all but ASCII, and
/// have `GUARD_RESPONSE_SLACK_BYTES` more.
const MAX_GUARD_RESPONSE_SIZE_RATIO: usize = 4;
const GUARD_RESPONSE_SLACK_BYTES: usize = 64 << 10;

/// The guard services of this controller.
pub struct GuardServiceRegistry {
    services: BTreeMap<String, GuardService>,
    config: watch::Receiver<Arc<ReplicatedConfig>>,
    /// Limits the concurrent checks of each project, so that none takes all of a service. An operator's test has no
    /// project.
    checks_per_project: KeyedSemaphore<Option<ProjectId>>,
    metrics: Arc<ControllerMetrics>,
    budget: Arc<MemoryAndThreadBudget>,
}

/// One guard service, and how the last call to it went.
struct GuardService {
    client: GuardServiceClient,
    health: GuardHealth,
}

/// The project's guard as it applies to one request: to its prompt, and perhaps to its answer.
pub struct RequestGuardChecker {
    services: Arc<GuardServiceRegistry>,
    pub(crate) settings: ProjectGuardRule,
    tenant: TenantId,
    project: ProjectId,
    key: ApiKeyId,
    turn: TurnId,
    model: Option<String>,
    /// The guard's verdict on the prompt.
    pub(crate) prompt_verdict: GuardVerdict,
}

impl RequestGuardChecker {
    /// Begins to guard one request, if its project has a guard. Only the gate calls this.
    pub(crate) fn new(
        inference: &InferenceService,
        caller: &ApiCaller,
        turn: TurnId,
        model: Option<&str>,
    ) -> Option<Box<Self>> {
        let settings = inference
            .keys
            .config()
            .guard_of(&caller.project.id)?
            .clone();
        Some(Box::new(Self {
            services: inference.guards.clone(),
            settings,
            tenant: caller.tenant.clone(),
            project: caller.project.id.clone(),
            key: caller.key.id.clone(),
            turn,
            model: model.map(str::to_owned),
            prompt_verdict: GuardVerdict::Passed,
        }))
    }

    /// The error of a request whose prompt is blocked.
    pub(crate) fn blocked_error(&self) -> Option<Error> {
        let GuardVerdict::Blocked { reason } = &self.prompt_verdict else {
            return None;
        };
        let service = &self.settings.service;
        Some(Error::BlockedByGuard {
            message: format!("this project's guard `{service}` has blocked the request"),
            reason: reason.clone(),
        })
    }

    /// Adds the guard and its verdict on the prompt to a turn's record.
    pub(crate) fn add_to_record(&self, details: &mut izar_state::turns::TurnRequestAuditDetails) {
        let ProjectGuardRule {
            service,
            checks_answers,
            ..
        } = &self.settings;
        let gap = if details.parameters.is_empty() {
            ""
        } else {
            " "
        };
        let answers = if *checks_answers { "+answers" } else { "" };
        details.parameters += &format!("{gap}guard={service}{answers}");
        details.hits.extend(self.to_hit(&self.prompt_verdict));
    }

    /// Converts a verdict into the form in which a turn's record holds the hits of a word list.
    pub(crate) fn to_hit(&self, verdict: &GuardVerdict) -> Option<CategoryHitCount> {
        let (verdict, suffix) = match verdict {
            GuardVerdict::Passed => return None,
            GuardVerdict::Flagged => (filter::FilterVerdict::Flag, ""),
            GuardVerdict::Changed => (filter::FilterVerdict::Mask, ""),
            GuardVerdict::Blocked { .. } => (filter::FilterVerdict::Block, ""),
            GuardVerdict::Skipped => (filter::FilterVerdict::Flag, ":skipped"),
        };
        Some(CategoryHitCount {
            category: format!("{GUARD_CATEGORY_PREFIX}{}{suffix}", self.settings.service),
            verdict,
            count: 1,
        })
    }

    /// Gets the guard's verdict, and applies its changes to `content`. After an error or a cancellation, the content
    /// must not be used.
    pub(crate) async fn evaluate(
        &self,
        direction: FilterDirection,
        redactor: Option<GuardWordListRedactor>,
        content: &mut GuardInputContent<'_>,
    ) -> Result<GuardVerdict, Error> {
        let bytes = content.estimated_bytes();
        let swapped = offload_if_large(bytes, || {
            // The gate has checked the escapes of a prompt already.
            if direction == FilterDirection::Output {
                content
                    .strings_mut()
                    .iter()
                    .try_for_each(|text| filter::check_escape_depth(text))?;
            }
            Ok::<_, filter::EscapesTooDeep>(UnmaskedGuardContent::swap_out(content, redactor))
        });
        let originals = match swapped {
            Ok(originals) => originals,
            Err(error) => {
                return Ok(GuardVerdict::Blocked {
                    reason: error.to_string(),
                });
            }
        };
        let verdict = self.evaluate_copy(direction, content).await?;
        offload_if_large(bytes, || {
            originals.restore(content, verdict == GuardVerdict::Changed)
        });
        Ok(verdict)
    }

    async fn evaluate_copy(
        &self,
        direction: FilterDirection,
        content: &mut GuardInputContent<'_>,
    ) -> Result<GuardVerdict, Error> {
        let bytes = content.estimated_bytes();
        if bytes == 0 {
            return Ok(GuardVerdict::Passed);
        }
        let guards = &self.services;
        let service = self.settings.service.as_str();
        let mut memory = guards.budget.new_reservation(&self.tenant, &self.key);
        memory.grow(TEXT_COPIES_PER_GUARD_CHECK * bytes)?;

        let mut envelope = contract::request_envelope(direction, self.turn);
        envelope["model"] = json!(self.model);
        envelope["request_data"] = json!({
            "user_api_key_org_id": self.tenant, "user_api_key_team_id": self.project,
        });
        let started_at = Instant::now();
        let request = guards.send_request(service, Some(self.project.clone()), envelope, content);
        let response = Box::pin(request).await;
        let metrics = &guards.metrics;
        metrics
            .guard_seconds
            .with_labels(&[service])
            .observe(started_at.elapsed());

        let has_response = response.is_ok();
        let verdict = match response {
            // A guard that wanted a change has objected, so this never fails open.
            Ok(response) => offload_if_large(bytes, || response.apply(content)),
            Err(_) if self.settings.fails_open => Ok(GuardVerdict::Skipped),
            Err(error) => Err(error),
        };
        let direction_name = if direction == FilterDirection::Input {
            "input"
        } else {
            "output"
        };
        let verdict_name = verdict.as_ref().map_or("failed", GuardVerdict::name);
        metrics
            .guard_checks
            .with_labels(&[service, direction_name, verdict_name])
            .add(1);
        verdict.map_err(|error| Error::GuardUnavailable {
            service: service.to_owned(),
            reason: error.to_string(),
            is_permanent: has_response,
        })
    }
}

impl GuardServiceRegistry {
    pub(crate) fn new(
        services: BTreeMap<String, GuardServiceClient>,
        metrics: Arc<ControllerMetrics>,
        budget: Arc<MemoryAndThreadBudget>,
    ) -> Self {
        let with_health = |(name, client)| {
            let health = GuardHealth::default();
            (name, GuardService { client, health })
        };
        Self {
            services: services.into_iter().map(with_health).collect(),
            config: budget.config.clone(),
            checks_per_project: KeyedSemaphore::new(usize::MAX),
            metrics,
            budget,
        }
    }

    /// The names of the services, sorted.
    pub fn names(&self) -> Vec<String> {
        self.services.keys().cloned().collect()
    }

    /// Checks and rewrites an operator's test text as if it were a prompt.
    pub async fn test_text(
        &self,
        service: &str,
        text: &mut String,
    ) -> anyhow::Result<GuardVerdict> {
        let envelope =
            contract::request_envelope(FilterDirection::Input, TurnId::random(wall_ms()));
        let mut content = GuardInputContent::from_texts(vec![text]);
        let originals = UnmaskedGuardContent::swap_out(&mut content, None);
        let response = self.send_request(service, None, envelope, &content).await?;
        let verdict = response.apply(&mut content)?;
        originals.restore(&mut content, verdict == GuardVerdict::Changed);
        Ok(verdict)
    }

    async fn send_request(
        &self,
        name: &str,
        project: Option<ProjectId>,
        mut envelope: Value,
        content: &GuardInputContent<'_>,
    ) -> anyhow::Result<GuardResponse> {
        let found = self.services.get(name);
        let GuardService { client, health } = found.context(GUARD_NOT_CONFIGURED_MESSAGE)?;
        let settings = &client.settings;
        let timeout = client.timeout();
        envelope["additional_provider_specific_params"] = settings.parameters.clone().into();

        let exchange = async {
            let permit = self
                .checks_per_project
                .acquire(&project, settings.concurrent, timeout);
            let _permit = permit.await.ok().context("too many checks wait for it")?;
            let json = offload_if_large(content.estimated_bytes(), || {
                content.to_request_body(envelope)
            });
            let max_response_bytes =
                MAX_GUARD_RESPONSE_SIZE_RATIO * json.len() + GUARD_RESPONSE_SLACK_BYTES;
            let response = client.post(json, max_response_bytes).await?;
            offload_if_large(response.len(), || GuardResponse::parse(&response))
        };
        let timeout_error = |_| {
            Err(anyhow!(
                "it did not answer within {} ms",
                settings.timeout_ms
            ))
        };
        let response = tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or_else(timeout_error);

        health.record_result(name, response.as_ref().err());
        response
    }
}

impl GuardVerdict {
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
