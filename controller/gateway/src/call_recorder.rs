//! Records calls that open no turn in the audit trail, and counts refusals for the history of traffic.

use std::cell::Cell;
use std::pin::Pin;

use axum::body::Body;
use axum::http::{Method, Response, Uri};
use izar_common::id::{ApiKeyId, DeploymentId, MAX_MODEL_NAME_BYTES, ProjectId, TenantId};
use izar_common::secret_scan::redact;
use izar_inference::end_user::EndUserNameHash;
use izar_inference::error::Error;
use izar_inference::offload::offload_if_large;
use izar_inference::request_context::RequestContext;
use izar_state::ApiKey;
use izar_state::audit::AuditedApiCall;
use izar_state::audit::refusals::RefusalGroup;
use izar_state::turns::facts::{RequestRoutingFacts, provider_of};

use crate::Gateway;
use crate::middleware::{REQUEST_ID_HEADER, client_address};

const MS_PER_MINUTE: u64 = 60_000;

tokio::task_local! {
    static CURRENT_REQUEST_AUDIT_NOTES: Cell<RequestAuditNotes>;
}

/// The user and the model that a request names, noted for the audit trail in case it is refused.
#[derive(Default)]
struct RequestAuditNotes {
    user: Option<EndUserNameHash>,
    model: Option<String>,
    /// The first model of its route that refused it.
    first_refusing_target: Option<DeploymentId>,
}

/// Collects what is known of an API call while it is handled, and records the call at its end.
pub struct ApiCallRecorder {
    method: Method,
    uri: Uri,
    ctx: RequestContext,
    tenant: Option<TenantId>,
    project: Option<ProjectId>,
    key: Option<ApiKeyId>,
    error_code: Option<&'static str>,
    notes: RequestAuditNotes,
}

/// Notes the user and the model of a body for the call that [`ApiCallRecorder::run_handler`] runs, in case it is
/// refused.
pub(crate) fn note_user_and_model_for_audit(user: Option<EndUserNameHash>, model: &str) {
    let model = (model.len() <= MAX_MODEL_NAME_BYTES).then(|| model.to_owned());
    // The lines of a batch are not API calls, so they have no notes.
    let _ = CURRENT_REQUEST_AUDIT_NOTES.try_with(|notes| {
        notes.set(RequestAuditNotes {
            user,
            model,
            first_refusing_target: None,
        })
    });
}

/// Notes that a model of the call's route has refused it.
pub(crate) fn note_refusing_target_for_audit(model: DeploymentId) {
    let _ = CURRENT_REQUEST_AUDIT_NOTES.try_with(|cell| {
        let mut notes = cell.take();
        notes.first_refusing_target.get_or_insert(model);
        cell.set(notes);
    });
}

/// Like [`note_user_and_model_for_audit`], for a body that its dialect has refused, as far as it is JSON with the usual fields.
pub(crate) fn note_invalid_body_for_audit(body: &[u8]) {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct RefusedBodyAuditFields {
        model: String,
        user: Option<String>,
        safety_identifier: Option<String>,
        metadata: Option<Metadata>,
    }
    #[derive(serde::Deserialize)]
    struct Metadata {
        user_id: Option<String>,
    }

    let parsed = offload_if_large(body.len(), || serde_json::from_slice(body));
    let fields: RefusedBodyAuditFields = parsed.unwrap_or_default();
    let names = [
        fields.user,
        fields.safety_identifier,
        fields.metadata.and_then(|metadata| metadata.user_id),
    ];
    let user = names.iter().flatten().find_map(|name| name.parse().ok());
    note_user_and_model_for_audit(user, &fields.model);
}

impl ApiCallRecorder {
    pub fn new(method: &Method, uri: &Uri, ctx: RequestContext) -> Self {
        Self {
            method: method.clone(),
            uri: uri.clone(),
            ctx,
            tenant: None,
            project: None,
            key: None,
            error_code: None,
            notes: RequestAuditNotes::default(),
        }
    }

    /// Sets the caller's key, which may be a revoked one.
    pub fn set_key(&mut self, key: &ApiKey) {
        self.tenant = Some(key.tenant.clone());
        self.project = Some(key.project.clone());
        self.key = Some(key.id.clone());
    }

    /// Sets the end user that the request's header names.
    pub fn set_end_user(&mut self, user: Option<EndUserNameHash>) {
        self.ctx.user = user;
    }

    /// Runs the call's handler, and keeps what that passes to [`note_user_and_model_for_audit`].
    pub async fn run_handler<F: Future>(&mut self, handler: Pin<&mut F>) -> F::Output {
        let collecting_notes = async {
            let output = handler.await;
            self.notes = CURRENT_REQUEST_AUDIT_NOTES.with(Cell::take);
            output
        };
        CURRENT_REQUEST_AUDIT_NOTES
            .scope(Cell::default(), collecting_notes)
            .await
    }

    pub fn set_error(&mut self, error: &Error) {
        self.error_code = Some(error.http_spec().code);
    }

    /// Records the call, unless it has opened a turn. If that turn is so far only on this controller's disk, the
    /// response says so.
    pub fn finish(self, gateway: &Gateway, response: &mut Response<Body>) {
        let RequestContext {
            turn_id,
            metric_labels,
            ..
        } = self.ctx;
        let is_provisional = gateway.turns.is_provisional(turn_id);
        let has_turn = is_provisional || gateway.turns.is_recorded(turn_id);
        // A turn that ends in a server error has failed, which its own record says.
        if let Some(code) = self.error_code
            && !(has_turn && response.status().is_server_error())
        {
            gateway.audit.count_refusal(RefusalGroup {
                minute_ms: turn_id.ms() - turn_id.ms() % MS_PER_MINUTE,
                project: self.project.clone(),
                model: self.intended_model(gateway),
                code: code.to_owned(),
                has_turn,
            });
        }
        if is_provisional {
            let deferred = "deferred".try_into().expect("it is plain ASCII");
            response.headers_mut().insert("x-izar-audit", deferred);
        }
        if has_turn {
            return;
        }
        // Record only the route if the path was not understood, because it can hold anything, or if it is a stream's,
        // because that lets others read the stream.
        let path =
            if response.status().is_success() && !metric_labels.route.starts_with("/v1/streams") {
                self.uri.path()
            } else {
                metric_labels.route
            };
        let request_id = response.headers().get(REQUEST_ID_HEADER);
        // A call that failed authentication gets no routing facts: anybody can send the name of a key pair, and that of
        // a user.
        let is_refusal = self.error_code.is_some() && response.status() != 401;
        let facts = is_refusal.then(|| self.routing_facts(gateway)).flatten();
        gateway.audit.queue_call(
            self.tenant,
            AuditedApiCall {
                turn: request_id
                    .and_then(|id| id.to_str().ok()?.parse().ok())
                    .unwrap_or(turn_id),
                address: client_address(&self.ctx).to_canonical(),
                project: self.project,
                key: self.key,
                request: format!("{} {:.200}", self.method, redact(path)),
                status: response.status().as_u16(),
                code: self.error_code.map(str::to_owned),
            },
            facts.unwrap_or_default(),
        );
    }

    /// The model that the call was meant for, if the configuration has it; a route, if none of its models was tried.
    fn intended_model(&self, gateway: &Gateway) -> Option<DeploymentId> {
        let name: DeploymentId = self.notes.model.as_ref()?.parse().ok()?;
        let config = gateway.keys.config();
        if config.deployment_of_any_site(&name).is_some() || config.routes.contains_key(&name) {
            self.notes.first_refusing_target.clone().or(Some(name))
        } else {
            config.aliases.get(&name).cloned()
        }
    }

    /// The user, route, provider and guard of a refused call. Only names that the configuration has are recorded,
    /// because a body can hold anything.
    fn routing_facts(&self, gateway: &Gateway) -> Option<RequestRoutingFacts> {
        let tenant = self.tenant.as_ref()?;
        let project = self.project.as_ref()?;
        let config = gateway.keys.config();
        let user = self.ctx.or_user(self.notes.user).user;
        let route = self
            .notes
            .model
            .as_deref()
            .and_then(|name| config.routes.get_key_value(name));
        // A request for a route with targets of its own need not have been meant for its provider.
        let hosted =
            route.and_then(|(_, route)| route.hosted.as_ref().filter(|_| route.targets.is_empty()));
        Some(RequestRoutingFacts {
            user: user.map(|user| gateway.audit.user_digest(tenant, project.as_str(), user)),
            route: route.map(|(name, _)| name.to_string()),
            provider: hosted.and_then(provider_of).map(str::to_owned),
            sent_to: None,
            guard: config.guard_of(project).map(|guard| guard.service.clone()),
        })
    }
}
