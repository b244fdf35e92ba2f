//! Every dialect and every route of the API.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect};
use axum::routing::{get, post};
use axum::{Extension, Router};
use bytes::Bytes;
use izar_cluster::metrics::ControllerMetrics;
use izar_common::watchdog;
use izar_gateway::access::HttpAccessRules;
use izar_gateway::dialect::ApiDialect;
use izar_gateway::request::{self, AuthorizingRouteHandler};
use izar_gateway::response::typed_response;
use izar_gateway::{Gateway, headers, middleware};
use izar_inference::error::Error;
use izar_inference::health::ControllerReadinessService;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::request_context::RequestMetricLabels;
use izar_inference::{InferenceHandles, auth};
use izar_state::access::policy::ApiOperationScope;
use serde_json::Value;

use crate::{ApiServerDeps, anthropic, ollama, openai, openapi, signed, site_admission, spans};

/// How long `/readyz` tries to catch up before it checks a key. A controller that lags must still be
/// able to say so.
const READYZ_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Every dialect that clients can speak.
pub static DIALECTS: &[&dyn ApiDialect] = &[
    &openai::OpenAiChatDialect,
    &openai::OpenAiCompletionsDialect,
    &openai::ResponsesDialect,
    &anthropic::AnthropicDialect,
    &ollama::OllamaChatDialect,
    &ollama::OllamaGenerateDialect,
    &signed::SignedChatDialect,
];

/// Builds the router, and gives each group of routes the dependencies that it needs.
pub fn router(handles: &InferenceHandles, server_deps: &ApiServerDeps) -> Router {
    let ApiServerDeps {
        gateway,
        access,
        traces,
        ..
    } = server_deps;
    let signed_deps = Arc::new(signed::SignedRouteDeps {
        contexts: handles.contexts.clone(),
        items: handles.items.clone(),
        models: handles.models.clone(),
        quotas: handles.quotas.clone(),
        budget: handles.budget.clone(),
    });
    let readyz = get(readyz).with_state((handles.keys.clone(), handles.health.clone()));
    let metrics = get(metrics).layer(Extension((access.clone(), server_deps.metrics.clone())));
    let admin_document = server_deps.admin_document;
    let mut router = Router::new()
        .route("/healthz", get(healthz))
        // The path that vLLM uses. Some load generators check it first.
        .route("/health", get(healthz))
        .route("/readyz", readyz)
        .route("/metrics", metrics)
        .route(
            "/openapi.json",
            get(move || serve_openapi_document(admin_document)),
        )
        .route("/v1/streams/{id}", get(request::resume_stream))
        .route(
            anthropic::count::COUNT_TOKENS_ROUTE,
            post(
                AuthorizingRouteHandler::new(
                    &anthropic::AnthropicDialect,
                    ApiOperationScope::Chat,
                    &handles.inference,
                    anthropic::count::count_tokens,
                )
                .accepting_images()
                .available_without_quorum()
                .rate_limited(),
            ),
        )
        .merge(openai::routes(handles, server_deps))
        .merge(ollama::routes(handles))
        .merge(signed::routes(signed_deps));
    for dialect in DIALECTS.iter().copied() {
        router = router.route(
            dialect.path(),
            post(AuthorizingRouteHandler::for_dialect(dialect)),
        );
    }
    let mut router = with_fallbacks(router.with_state(gateway.clone()));
    router = router.layer(axum::middleware::from_fn_with_state(
        (
            handles.site_gate.clone(),
            retryable_error_response as site_admission::RefusalWriter,
        ),
        site_admission::admit_request,
    ));
    if traces.is_enabled() {
        router = router.layer(axum::middleware::from_fn_with_state(
            (handles.turns.clone(), traces.clone()),
            spans::trace_request,
        ));
    }
    // The outermost layer, so that browsers can also read errors.
    match access.api_cors_layer() {
        Some(cors) => router.layer(cors),
        None => router,
    }
}

/// Finds the dialect that takes requests at a path.
pub fn dialect_at(route: &str) -> Option<&'static dyn ApiDialect> {
    let mut dialects = DIALECTS.iter().copied();
    dialects.find(|dialect| dialect.path() == route)
}

/// The labels of a path in metrics.
pub fn metric_label(path: &str) -> RequestMetricLabels {
    if let Some(dialect) = dialect_at(path) {
        return RequestMetricLabels {
            dialect: dialect.name(),
            route: dialect.path(),
        };
    }
    if let Some(route) = openai::route_label(path) {
        let dialect = openai::OPENAI_API_NAME;
        return RequestMetricLabels { dialect, route };
    }
    if let Some(route) = signed::route_label(path) {
        let dialect = signed::SIGNED_API_METRIC_LABEL;
        return RequestMetricLabels { dialect, route };
    }
    if let Some(route) = ollama::route_label(path) {
        let dialect = ollama::OLLAMA_API_NAME;
        return RequestMetricLabels { dialect, route };
    }
    let (dialect, route) = match path {
        anthropic::count::COUNT_TOKENS_ROUTE => (
            anthropic::ANTHROPIC_API_NAME,
            anthropic::count::COUNT_TOKENS_ROUTE,
        ),
        path if path.starts_with("/v1/models/") => (openai::OPENAI_API_NAME, "/v1/models/{id}"),
        path if path.starts_with("/v1/responses/") => {
            (openai::OPENAI_API_NAME, "/v1/responses/{id}")
        }
        path if path.starts_with("/admin/") => ("none", "admin"),
        path if path.starts_with("/v1/streams/") => (openai::OPENAI_API_NAME, "/v1/streams/{id}"),
        path if path.starts_with("/v1/") => (openai::OPENAI_API_NAME, "other"),
        "/healthz" | "/health" => ("none", "/healthz"),
        "/readyz" => ("none", "/readyz"),
        "/metrics" => ("none", "/metrics"),
        "/openapi.json" => ("none", "/openapi.json"),
        _ => ("none", "other"),
    };
    RequestMetricLabels { dialect, route }
}

/// Writes an error in the dialect of a route.
pub fn dialect_error_response(metric_labels: RequestMetricLabels, error: &Error) -> Response<Body> {
    match DIALECTS
        .iter()
        .find(|dialect| dialect.name() == metric_labels.dialect)
    {
        Some(dialect) => dialect.error_response(error, false),
        None => write_error(error),
    }
}

/// Like [`dialect_error_response`], for a request that has had no effect.
fn retryable_error_response(dialect_name: &str, error: &Error) -> Response<Body> {
    match DIALECTS
        .iter()
        .find(|dialect| dialect.name() == dialect_name)
    {
        Some(dialect) => dialect.error_response(error, true),
        None => write_error(error),
    }
}

/// Like [`dialect_error_response`], but also for the admin API, whose clients expect `error` to be a string.
pub fn front_error_response(metric_labels: RequestMetricLabels, error: &Error) -> Response<Body> {
    let mut response = dialect_error_response(metric_labels, error);
    if metric_labels.route == "admin" {
        let body = serde_json::json!({ "error": error.to_string() });
        *response.body_mut() = body.to_string().into();
    }
    response
}

/// Adds error responses for paths and methods that have no route. A browser at the bare address is sent to the console.
pub fn with_fallbacks(router: Router) -> Router {
    let shorten = |uri: &Uri| uri.path().chars().take(200).collect();
    let refuse = |uri: &Uri, error: &Error| dialect_error_response(metric_label(uri.path()), error);
    router
        .fallback(
            move |method: Method, uri: Uri, headers: HeaderMap| async move {
                let is_read = method == Method::GET || method == Method::HEAD;
                if is_read && uri.path() == "/" && accepts_html(&headers) {
                    let vary = [(header::VARY, "accept")];
                    return (vary, Redirect::temporary("/console")).into_response();
                }
                refuse(
                    &uri,
                    &Error::UnknownRoute {
                        method: method.to_string(),
                        path: shorten(&uri),
                    },
                )
            },
        )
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

/// Whether a client asks for HTML by name, as browsers do. Programs send `*/*`.
fn accepts_html(headers: &HeaderMap) -> bool {
    let is_refusal = |parameter: &str| {
        let weight = parameter.strip_prefix("q=");
        weight.is_some_and(|weight| weight.parse::<f32>() == Ok(0.0))
    };
    let lines = headers.get_all(header::ACCEPT).iter();
    let lines = lines.filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case("text/html") && !parts.any(is_refusal)
    })
}

/// Writes an error that belongs to no dialect, in the form that most clients know.
pub fn write_error(error: &Error) -> Response<Body> {
    openai::error::to_response(error, error.http_spec().is_retryable)
}

/// Handles `/healthz`. It fails only for what a restart may fix, so never because of a missing quorum or model.
async fn healthz() -> (StatusCode, String) {
    let hanging = watchdog::hanging_loops();
    if hanging.is_empty() {
        return (StatusCode::OK, "ok\n".into());
    }
    let reason = format!("a loop hangs: {}\n", hanging.join(", "));
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// Without an API key, only the status is returned, which is enough for load balancers. With a key,
/// the body lists the deployments and what is missing.
async fn readyz(
    State((keys, health)): State<(Arc<ApiKeyAuthenticator>, Arc<ControllerReadinessService>)>,
    request: Request,
) -> Response<Body> {
    let mut is_unconfirmed = false;
    if headers::bearer_token(request.headers()).is_ok() {
        let was_starting = keys.is_starting();
        let caught_up = tokio::time::timeout(READYZ_CATCH_UP_TIMEOUT, keys.catch_up()).await;
        is_unconfirmed = was_starting && !matches!(caught_up, Ok(Ok(_)));
    }
    let readiness = health.readiness();
    let ctx = middleware::request_context(request.extensions());
    let caller =
        headers::bearer_token(request.headers()).and_then(|secret| keys.authenticate(secret));
    // The body names every deployment.
    let may_see_all_models = |caller: auth::ApiCaller| {
        caller
            .check_request_scopes(ApiOperationScope::Models, &ctx)
            .is_ok()
            && (!is_unconfirmed || caller.project.available)
            && caller
                .policies()
                .iter()
                .all(|policy| policy.models.is_none())
    };
    let mut response = if caller.is_ok_and(may_see_all_models) {
        typed_response(
            "application/json",
            serde_json::to_vec(&readiness).expect("strings are JSON"),
        )
    } else {
        Response::new(Body::empty())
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
    Extension((access, metrics)): Extension<(HttpAccessRules, Arc<ControllerMetrics>)>,
    headers: HeaderMap,
) -> Response<Body> {
    if let Err(error) = access.check_metrics_token(&headers) {
        return gateway.refuse(&error);
    }
    typed_response(
        "text/plain; version=0.0.4; charset=utf-8",
        metrics.render().into_bytes(),
    )
}

/// Describes the API to programs. Needs no key, because it is the same everywhere.
async fn serve_openapi_document(admin: fn() -> Value) -> Response<Body> {
    static OPENAPI_DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let document =
        OPENAPI_DOCUMENT.get_or_init(|| openapi::write_document(&route_docs(), admin()).into());
    typed_response("application/json", document.clone())
}

/// Every route, for `/openapi.json`.
pub fn route_docs() -> Vec<openapi::RouteDoc> {
    let mut routes = openapi::operational_routes(write_error);
    routes.extend(openai::route_docs());
    routes.extend(anthropic::route_docs());
    routes.extend(ollama::route_docs());
    routes.extend(signed::route_docs());
    routes
}
