//! Serves the web console at `/console`. Its files are in `controller/console`, and are compiled in.
//!
//! The files hold no data and need no key. The page gets everything from `/admin/v1` and `/v1`, with the key or
//! the token in a header. There are no cookies, so other sites cannot make a browser act for its user.

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Redirect;
use axum::routing::get;
use bytes::Bytes;
use izar_config::admin::oidc;
use izar_config::console::ConsoleSettings;
use serde_json::json;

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
    "audit.js",
    "bars.js",
    "catalogue.js",
    "chat.js",
    "conflicts.js",
    "deploy.js",
    "differences.js",
    "documents.js",
    "dom.js",
    "explain.js",
    "export.js",
    "forms.js",
    "formula.js",
    "guards.js",
    "history.js",
    "keys.js",
    "main.js",
    "manual.js",
    "markdown.js",
    "messages.js",
    "models.js",
    "oidc.js",
    "own.js",
    "pages.js",
    "parts.js",
    "plot.js",
    "policy.js",
    "project-key.js",
    "projects.js",
    "providers.js",
    "pull.js",
    "route-editor.js",
    "requests.js",
    "routes.js",
    "scaling.js",
    "secret.js",
    "sentences.js",
    "sources.js",
    "text.js",
    "uploads.js",
    "usage.js",
    "users.js",
    "views.js",
    "words.js",
    "zh-CN-codes.js",
    "zh-CN-details.js",
    "zh-CN-events.js",
    "zh-CN-imports.js",
    "zh-CN-refusals.js",
    "zh-CN-sentences.js",
    "zh-CN.js"
];

/// The console's routes. The settings must have been checked.
pub fn routes(
    settings: &ConsoleSettings,
    oidc: Option<&oidc::Settings>,
    has_manual: bool,
) -> Router {
    let provider = oidc.map(|oidc| json!({"issuer": oidc.issuer, "client_id": oidc.audience}));
    let settings_json =
        json!({"controllers": settings.controllers, "oidc": provider, "manual": has_manual})
            .to_string();
    let files = CONSOLE_FILES
        .iter()
        .map(|(name, text)| (*name, Bytes::from(*text)));
    let common_headers = security_headers(settings, oidc);

    let mut router = Router::new().route("/console/", get(Redirect::permanent("/console")));
    for (name, content) in files.chain([("settings.json", settings_json.into())]) {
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
