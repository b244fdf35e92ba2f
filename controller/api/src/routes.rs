//! Every dialect and every route of the API.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use axum::routing::{get, post};
use axum::{Extension, Router};
use bytes::Bytes;
use izar_cluster::metrics::Metrics;
use izar_common::vitals;
use izar_gateway::access::Access;
use izar_gateway::dialect::Dialect;
use izar_gateway::request::{self, Endpoint};
use izar_gateway::response::typed;
use izar_gateway::{Gateway, front, headers};
use izar_inference::error::Error;
use izar_inference::health::Health;
use izar_inference::keys::Keys;
use izar_inference::request_context::Label;
use izar_inference::{Handles, auth};
use izar_state::access::policy::Operation;
use serde_json::Value;

use crate::{Parts, anthropic, ollama, openai, openapi, signed, spans};

/// How long `/readyz` tries to catch up before it checks a key. A controller that lags must still be
/// able to say so.
const READYZ_CATCH_UP: Duration = Duration::from_secs(1);

/// Every dialect that clients can speak.
pub static DIALECTS: &[&dyn Dialect] = &[
    &openai::Chat,
    &openai::Completions,
    &openai::Responses,
    &anthropic::Messages,
    &ollama::Chat,
    &ollama::Generate,
    &signed::Chat,
];

/// Gives each group of routes the handles that it needs.
pub fn router(handles: &Handles, parts: &Parts) -> Router {
    let Parts {
        gateway,
        access,
        traces,
        ..
    } = parts;
    let signed = Arc::new(signed::Handles {
        contexts: handles.contexts.clone(),
        items: handles.items.clone(),
        models: handles.models.clone(),
        quotas: handles.quotas.clone(),
        budget: handles.budget.clone(),
    });
    let readyz = get(readyz).with_state((handles.keys.clone(), handles.health.clone()));
    let metrics = get(metrics).layer(Extension((access.clone(), parts.metrics.clone())));
    let admin_document = parts.admin_document;
    let mut router = Router::new()
        .route("/healthz", get(health))
        // The path that vLLM uses. Some load generators check it first.
        .route("/health", get(health))
        .route("/readyz", readyz)
        .route("/metrics", metrics)
        .route("/openapi.json", get(move || document(admin_document)))
        .route("/v1/streams/{id}", get(request::resume))
        .route(
            anthropic::count::ROUTE,
            post(
                Endpoint::new(
                    &anthropic::Messages,
                    Operation::Chat,
                    &handles.inference,
                    anthropic::count::count,
                )
                .for_images()
                .available()
                .counted(),
            ),
        )
        .merge(openai::routes(handles, parts))
        .merge(ollama::routes(handles))
        .merge(signed::routes(signed));
    for dialect in DIALECTS.iter().copied() {
        router = router.route(dialect.route(), post(Endpoint::of(dialect)));
    }
    let mut router = complete(router.with_state(gateway.clone()));
    if traces.is_on() {
        router = router.layer(axum::middleware::from_fn_with_state(
            (handles.turns.clone(), traces.clone()),
            spans::follow,
        ));
    }
    // The outermost layer, so that browsers can also read errors.
    match access.cors() {
        Some(cors) => router.layer(cors),
        None => router,
    }
}

/// Finds the dialect that takes requests at a path.
pub fn dialect_at(route: &str) -> Option<&'static dyn Dialect> {
    let mut dialects = DIALECTS.iter().copied();
    dialects.find(|dialect| dialect.route() == route)
}

/// The labels of a path in metrics.
pub fn label(path: &str) -> Label {
    if let Some(dialect) = dialect_at(path) {
        return Label {
            dialect: dialect.name(),
            route: dialect.route(),
        };
    }
    if let Some(route) = openai::route(path) {
        let dialect = openai::NAME;
        return Label { dialect, route };
    }
    if let Some(route) = signed::route(path) {
        let dialect = signed::NAME;
        return Label { dialect, route };
    }
    if let Some(route) = ollama::route(path) {
        let dialect = ollama::NAME;
        return Label { dialect, route };
    }
    let (dialect, route) = match path {
        anthropic::count::ROUTE => (anthropic::NAME, anthropic::count::ROUTE),
        path if path.starts_with("/v1/models/") => (openai::NAME, "/v1/models/{id}"),
        path if path.starts_with("/v1/responses/") => (openai::NAME, "/v1/responses/{id}"),
        path if path.starts_with("/admin/") => ("none", "admin"),
        path if path.starts_with("/v1/streams/") => (openai::NAME, "/v1/streams/{id}"),
        path if path.starts_with("/v1/") => (openai::NAME, "other"),
        "/healthz" | "/health" => ("none", "/healthz"),
        "/readyz" => ("none", "/readyz"),
        "/metrics" => ("none", "/metrics"),
        "/openapi.json" => ("none", "/openapi.json"),
        _ => ("none", "other"),
    };
    Label { dialect, route }
}

/// Writes an error in the dialect of a route.
pub fn refuse(label: Label, error: &Error) -> Response<Body> {
    match DIALECTS
        .iter()
        .find(|dialect| dialect.name() == label.dialect)
    {
        Some(dialect) => dialect.error(error, false),
        None => write_error(error),
    }
}

/// Like [`refuse`], but also for the admin API, whose clients expect `error` to be a text.
pub fn refuse_at_front(label: Label, error: &Error) -> Response<Body> {
    let mut response = refuse(label, error);
    if label.route == "admin" {
        let body = serde_json::json!({ "error": error.to_string() });
        *response.body_mut() = body.to_string().into();
    }
    response
}

/// Answers paths and methods that have no route.
pub fn complete(router: Router) -> Router {
    let shorten = |uri: &Uri| uri.path().chars().take(200).collect();
    let refuse = |uri: &Uri, error: &Error| refuse(label(uri.path()), error);
    router
        .fallback(move |method: Method, uri: Uri| async move {
            refuse(
                &uri,
                &Error::UnknownRoute {
                    method: method.to_string(),
                    path: shorten(&uri),
                },
            )
        })
        .method_not_allowed_fallback(move |method: Method, uri: Uri| async move {
            refuse(
                &uri,
                &Error::WrongMethod {
                    method: method.to_string(),
                    path: shorten(&uri),
                },
            )
        })
}

/// Writes an error that belongs to no dialect, in the form that most clients know.
pub fn write_error(error: &Error) -> Response<Body> {
    openai::error::response(error, error.row().repeatable)
}

/// Fails only for what a restart may mend, so never because of a missing quorum or model.
async fn health() -> (StatusCode, String) {
    let hanging = vitals::hanging();
    if hanging.is_empty() {
        return (StatusCode::OK, "ok\n".into());
    }
    let reason = format!("a loop hangs: {}\n", hanging.join(", "));
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// Without an API key, only the status is returned, which is enough for load balancers. With a key,
/// the body lists the deployments and what is missing.
async fn readyz(
    State((keys, health)): State<(Arc<Keys>, Arc<Health>)>,
    request: Request,
) -> Response<Body> {
    let mut is_unconfirmed = false;
    if headers::bearer(request.headers()).is_ok() {
        let was_starting = keys.is_starting();
        let caught_up = tokio::time::timeout(READYZ_CATCH_UP, keys.catch_up()).await;
        is_unconfirmed = was_starting && !matches!(caught_up, Ok(Ok(_)));
    }
    let readiness = health.readiness();
    let ctx = front::context(request.extensions());
    let caller = headers::bearer(request.headers()).and_then(|secret| keys.authenticate(secret));
    // The body names every deployment.
    let sees_all = |caller: auth::Caller| {
        caller.check_in(Operation::Models, &ctx).is_ok()
            && (!is_unconfirmed || caller.project.available)
            && caller
                .policies()
                .iter()
                .all(|policy| policy.models.is_none())
    };
    let mut response = match caller.is_ok_and(sees_all) {
        true => typed(
            "application/json",
            serde_json::to_vec(&readiness).expect("strings are JSON"),
        ),
        false => Response::new(Body::empty()),
    };
    if (is_unconfirmed || !readiness.ready) && !readiness.available {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

async fn metrics(
    State(gateway): State<Gateway>,
    Extension((access, metrics)): Extension<(Access, Arc<Metrics>)>,
    headers: HeaderMap,
) -> Response<Body> {
    if let Err(error) = access.check_metrics(&headers) {
        return gateway.refuse(&error);
    }
    typed(
        "text/plain; version=0.0.4; charset=utf-8",
        metrics.render().into_bytes(),
    )
}

/// Describes the API to programs. Needs no key, because it is the same everywhere.
async fn document(admin: fn() -> Value) -> Response<Body> {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let document = DOCUMENT.get_or_init(|| openapi::document(&documented(), admin()).into());
    typed("application/json", document.clone())
}

/// Every route, for `/openapi.json`.
pub fn documented() -> Vec<openapi::Route> {
    let mut routes = openapi::operating(write_error);
    routes.extend(openai::documented());
    routes.extend(anthropic::documented());
    routes.extend(ollama::documented());
    routes.extend(signed::documented());
    routes
}
