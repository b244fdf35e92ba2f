//! Notes calls that open no turn for the audit trail, and counts refusals for the history of traffic.

use std::cell::Cell;
use std::pin::Pin;

use axum::body::Body;
use axum::http::{Method, Response, Uri};
use izar_common::id::{DeploymentId, KeyId, ProjectId, SERVED_LIMIT, TenantId};
use izar_common::key_text::redact;
use izar_inference::aside::at_length;
use izar_inference::end_user::EndUser;
use izar_inference::error::Error;
use izar_inference::request_context::RequestContext;
use izar_state::Key;
use izar_state::audit::Call;
use izar_state::audit::refusals::Refusal;
use izar_state::turns::facts::{RequestFacts, provider_of};

use crate::Gateway;
use crate::front::{REQUEST_ID, client_address};

const MINUTE_MS: u64 = 60_000;

tokio::task_local! {
    static NAMED: Cell<Named>;
}

/// What a request has named.
#[derive(Default)]
struct Named {
    user: Option<EndUser>,
    model: Option<String>,
    /// The first model of its route that refused it.
    target: Option<DeploymentId>,
}

/// A call while it is being answered.
pub struct Visit {
    method: Method,
    uri: Uri,
    ctx: RequestContext,
    tenant: Option<TenantId>,
    caller: Option<(ProjectId, KeyId)>,
    code: Option<&'static str>,
    named: Named,
}

/// Tells the call that [`Visit::watch`] runs what its body names, in case it is refused.
pub(crate) fn note_body(user: Option<EndUser>, model: &str) {
    let model = (model.len() <= SERVED_LIMIT).then(|| model.to_owned());
    // The lines of a batch are no calls.
    let _ = NAMED.try_with(|named| {
        named.set(Named {
            user,
            model,
            target: None,
        })
    });
}

/// Tells the call that a model of its route has refused it.
pub(crate) fn note_target(model: DeploymentId) {
    let _ = NAMED.try_with(|cell| {
        let mut named = cell.take();
        named.target.get_or_insert(model);
        cell.set(named);
    });
}

/// Like [`note_body`], for a body that its dialect has refused, as far as it is JSON with the usual fields.
pub(crate) fn note_invalid_body(body: &[u8]) {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct Fields {
        model: String,
        user: Option<String>,
        safety_identifier: Option<String>,
        metadata: Option<Metadata>,
    }
    #[derive(serde::Deserialize)]
    struct Metadata {
        user_id: Option<String>,
    }

    let read = at_length(body.len(), || serde_json::from_slice(body));
    let fields: Fields = read.unwrap_or_default();
    let names = [
        fields.user,
        fields.safety_identifier,
        fields.metadata.and_then(|metadata| metadata.user_id),
    ];
    let user = names.iter().flatten().find_map(|name| name.parse().ok());
    note_body(user, &fields.model);
}

impl Visit {
    pub fn new(method: &Method, uri: &Uri, ctx: RequestContext) -> Self {
        Self {
            method: method.clone(),
            uri: uri.clone(),
            ctx,
            tenant: None,
            caller: None,
            code: None,
            named: Named::default(),
        }
    }

    /// Names the key, which may be a revoked one.
    pub fn identify(&mut self, key: &Key) {
        self.tenant = Some(key.tenant.clone());
        self.caller = Some((key.project.clone(), key.id.clone()));
    }

    /// Names the end user in its header.
    pub fn name_user(&mut self, user: Option<EndUser>) {
        self.ctx.user = user;
    }

    /// Runs the call's handler, and keeps what that passes to [`note_body`].
    pub async fn watch<F: Future>(&mut self, handler: Pin<&mut F>) -> F::Output {
        let watched = async {
            let output = handler.await;
            self.named = NAMED.with(Cell::take);
            output
        };
        NAMED.scope(Cell::default(), watched).await
    }

    pub fn fail(&mut self, error: &Error) {
        self.code = Some(error.row().code);
    }

    /// Records the call, unless it has opened a turn. If that turn is only noted on this controller's disk
    /// so far, the response says so.
    pub fn end(self, gateway: &Gateway, response: &mut Response<Body>) {
        let RequestContext { turn, label, .. } = self.ctx;
        let is_provisional = gateway.turns.is_provisional(turn);
        let has_turn = is_provisional || gateway.turns.is_recorded(turn);
        // A turn that ends in a server error has failed, which its own record says.
        if let Some(code) = self.code
            && !(has_turn && response.status().is_server_error())
        {
            gateway.audit.count_refusal(Refusal {
                minute_ms: turn.ms() - turn.ms() % MINUTE_MS,
                project: self.caller.as_ref().map(|(project, _)| project.clone()),
                model: self.model(gateway),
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
        // A path that was not understood can hold anything, and that of a stream lets others read it.
        let path = match response.status().is_success() && !label.route.starts_with("/v1/streams") {
            true => self.uri.path(),
            false => label.route,
        };
        let earlier = response.headers().get(REQUEST_ID);
        // Anybody can send the name of a key pair, and that of a user.
        let is_refusal = self.code.is_some() && response.status() != 401;
        let facts = is_refusal.then(|| self.facts(gateway)).flatten();
        let (project, key) = self.caller.unzip();
        gateway.audit.note(
            self.tenant,
            Call {
                turn: earlier
                    .and_then(|id| id.to_str().ok()?.parse().ok())
                    .unwrap_or(turn),
                address: client_address(&self.ctx).to_canonical(),
                project,
                key,
                request: format!("{} {:.200}", self.method, redact(path)),
                status: response.status().as_u16(),
                code: self.code.map(str::to_owned),
            },
            facts.unwrap_or_default(),
        );
    }

    /// The model that the call was meant for, if the configuration has it; a route, if none of its models was tried.
    fn model(&self, gateway: &Gateway) -> Option<DeploymentId> {
        let name: DeploymentId = self.named.model.as_ref()?.parse().ok()?;
        let config = gateway.keys.config();
        match config.any_deployment(&name).is_some() || config.routes.contains_key(&name) {
            true => self.named.target.clone().or(Some(name)),
            false => config.aliases.get(&name).cloned(),
        }
    }

    /// Only names that the configuration has are recorded, because a body can hold anything.
    fn facts(&self, gateway: &Gateway) -> Option<RequestFacts> {
        let tenant = self.tenant.as_ref()?;
        let (project, _) = self.caller.as_ref()?;
        let config = gateway.keys.config();
        let user = self.ctx.or_user(self.named.user).user;
        let route = self
            .named
            .model
            .as_deref()
            .and_then(|name| config.routes.get_key_value(name));
        // A request for a route with targets of its own need not have been meant for its provider.
        let hosted =
            route.and_then(|(_, route)| route.hosted.as_ref().filter(|_| route.targets.is_empty()));
        Some(RequestFacts {
            user: user.map(|user| gateway.audit.user_digest(tenant, project.as_str(), user)),
            route: route.map(|(name, _)| name.to_string()),
            provider: hosted.and_then(provider_of).map(str::to_owned),
            sent_to: None,
            guard: config.guard_of(project).map(|guard| guard.service.clone()),
        })
    }
}
