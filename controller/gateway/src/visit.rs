//! Notes calls that open no turn for the audit trail.

use axum::body::Body;
use axum::http::{Method, Response, Uri};
use izar_cluster::audit::Audit;
use izar_common::id::{KeyId, ProjectId, TenantId};
use izar_common::key_text::redact;
use izar_inference::error::Error;
use izar_inference::request_context::RequestContext;
use izar_inference::turns::Turns;
use izar_state::Key;
use izar_state::audit::Call;

use crate::front::{REQUEST_ID, client_address};

/// A call while it is being answered.
pub struct Visit {
    method: Method,
    uri: Uri,
    ctx: RequestContext,
    tenant: Option<TenantId>,
    caller: Option<(ProjectId, KeyId)>,
    code: Option<&'static str>,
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
        }
    }

    /// Names the key, which may be a revoked one.
    pub fn identify(&mut self, key: &Key) {
        self.tenant = Some(key.tenant.clone());
        self.caller = Some((key.project.clone(), key.id.clone()));
    }

    pub fn fail(&mut self, error: &Error) {
        self.code = Some(error.row().code);
    }

    /// Records the call, unless it has opened a turn. If that turn is only noted on this controller's disk
    /// so far, the response says so.
    pub fn end(self, turns: &Turns, audit: &Audit, response: &mut Response<Body>) {
        let RequestContext { turn, label, .. } = self.ctx;
        if turns.is_provisional(turn) {
            let deferred = "deferred".try_into().expect("it is plain ASCII");
            response.headers_mut().insert("x-izar-audit", deferred);
            return;
        }
        if turns.is_recorded(turn) {
            return;
        }
        // A path that was not understood can hold anything, and that of a stream lets others read it.
        let path = match response.status().is_success() && !label.route.starts_with("/v1/streams") {
            true => self.uri.path(),
            false => label.route,
        };
        let earlier = response.headers().get(REQUEST_ID);
        let (project, key) = self.caller.unzip();
        audit.note(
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
        );
    }
}
