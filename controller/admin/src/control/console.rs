//! Serves the web console at `/console`. Its files are in `controller/console`, and are compiled in.
//!
//! The files hold no data and need no key. The page gets everything from `/admin/v1` and `/v1`, with the key or
//! the token in a header. There are no cookies, so other sites cannot make a browser act for its user.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use izar_common::tls::{DaemonCertificates, pki};
use izar_config::admin::oidc;
use izar_config::console::ConsoleSettings;
use serde_json::{Value, json};

macro_rules! files {
    ($($name:literal),*) => {
        &[$(($name, include_str!(concat!("../../../console/", $name)))),*]
    };
}

/// Names and contents.
const CONSOLE_FILES: &[(&str, &str)] = files![
    "index.html",
    "console.css",
    "icon.svg",
    "answer.js",
    "api.js",
    "attachments.js",
    "audit-export.js",
    "audit-rows.js",
    "audit.js",
    "bars.js",
    "catalogue.js",
    "chat.js",
    "conflicts.js",
    "dependents.js",
    "deploy.js",
    "deployment.js",
    "deployments.js",
    "differences.js",
    "documents.js",
    "dom.js",
    "examples.js",
    "explain.js",
    "export.js",
    "forms.js",
    "formula.js",
    "guards.js",
    "history.js",
    "icons.js",
    "keys.js",
    "kinds.js",
    "launch.js",
    "main.js",
    "manual.js",
    "markdown.js",
    "messages.js",
    "models.js",
    "oidc.js",
    "overview.js",
    "own.js",
    "pages.js",
    "parts.js",
    "playground.js",
    "plot.js",
    "policy.js",
    "project-key.js",
    "projects.js",
    "providers.js",
    "pull.js",
    "requests.js",
    "route-editor.js",
    "routes.js",
    "scaling.js",
    "secret.js",
    "sentences.js",
    "serve.js",
    "sources.js",
    "text.js",
    "trials.js",
    "uploads.js",
    "usage.js",
    "users.js",
    "views.js",
    "words.js",
    "workers.js",
    "zh-CN-codes.js",
    "zh-CN-details.js",
    "zh-CN-events.js",
    "zh-CN-imports.js",
    "zh-CN-refusals.js",
    "zh-CN-sentences.js",
    "zh-CN.js"
];

/// The bytes of a certificate that fill a PEM line of 64 characters.
const PEM_LINE_BYTES: usize = 48;

const NO_CLUSTER_CA_MESSAGE: &str = "The cluster's CA did not issue the certificate of this address. Ask your administrator for its CA.\n\
    此地址的证书不是由集群 CA 签发的。请向管理员索取其 CA 证书。\n";

/// What the routes need that follow renewed certificates.
struct ConsoleState {
    /// `settings.json` without its field `ca`.
    settings: Value,
    headers: HeaderMap,
    certificates: Arc<DaemonCertificates>,
}

/// The console's routes. The settings must have been checked.
pub fn routes(
    settings: &ConsoleSettings,
    oidc: Option<&oidc::Settings>,
    has_manual: bool,
    certificates: Arc<DaemonCertificates>,
) -> Router {
    let provider = oidc.map(|oidc| json!({"issuer": oidc.issuer, "client_id": oidc.audience}));
    let files = CONSOLE_FILES
        .iter()
        .map(|(name, text)| (*name, Bytes::from(*text)));
    let common_headers = security_headers(settings, oidc);
    let state = ConsoleState {
        settings: json!({"controllers": settings.controllers, "oidc": provider, "manual": has_manual}),
        headers: common_headers.clone(),
        certificates,
    };

    let mut router: Router = Router::new()
        .route("/console/", get(Redirect::permanent("/console")))
        .route("/console/settings.json", get(serve_settings))
        .route("/console/ca.pem", get(serve_ca))
        .with_state(Arc::new(state));
    for (name, content) in files {
        let mut headers = common_headers.clone();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static(content_type(name)),
        );
        let path = match name {
            "index.html" => "/console".to_owned(),
            _ => format!("/console/{name}"),
        };
        router = router.route(&path, get((headers, content)));
    }
    router
}

async fn serve_settings(State(state): State<Arc<ConsoleState>>) -> Response {
    let mut settings = state.settings.clone();
    let ca = state.certificates.api_issuer();
    settings["ca"] = json!(ca.map(|ca| json!({"sha256": pki::fingerprint(&ca)})));
    (state.headers.clone(), Json(settings)).into_response()
}

/// Encodes the certificate anew, because its file may also hold a key, or a CA that the fingerprint does not cover.
async fn serve_ca(State(state): State<Arc<ConsoleState>>) -> Response {
    let headers = state.headers.clone();
    let Some(ca) = state.certificates.api_issuer() else {
        return (StatusCode::NOT_FOUND, headers, NO_CLUSTER_CA_MESSAGE).into_response();
    };
    let lines = ca.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line));
    let body = lines.collect::<Vec<_>>().join("\n");
    let pem = format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
    let download = [
        (header::CONTENT_TYPE, "application/x-pem-file"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=\"ca.pem\"",
        ),
    ];
    (headers, download, pem).into_response()
}

pub(super) fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("jpg") => "image/jpeg",
        Some("json") => "application/json",
        Some("txt") => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}

/// The page may run only its own files, and talk only to the controllers and the OIDC provider.
fn security_headers(settings: &ConsoleSettings, oidc: Option<&oidc::Settings>) -> HeaderMap {
    let mut origins = settings.controllers.clone();
    origins.extend(oidc.and_then(oidc::Settings::origin));
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
        origins.join(" ")
    );
    let policy = HeaderValue::try_from(policy).expect("origins are checked at the start");
    let fixed = [
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    let fixed = fixed.map(|(name, value)| (name, HeaderValue::from_static(value)));
    let all = fixed
        .into_iter()
        .chain([(header::CONTENT_SECURITY_POLICY, policy)]);
    all.collect()
}
