//! Gives each API request a tracing span, with a child for each phase: queue, prefill and decode.
//!
//! The phases are derived afterwards from the events that `izar explain` shows, so the code that runs for each token
//! knows nothing about tracing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt;
use izar_admin_types::trace::{RequestTrace, TraceEventKind};
use izar_cluster::traces::{self, RequestTraceSpan, RequestTracer, TRACEPARENT_HEADER};
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::secret_scan::redact;
use izar_gateway::middleware::{REQUEST_ID_HEADER, StreamedResponseMarker, request_context};
use izar_inference::turns::TurnFinder;

/// Completes a span when the response is over, or the client has left.
struct RequestSpanGuard {
    span: RequestTraceSpan,
    turns: Arc<TurnFinder>,
    turn: TurnId,
}

/// A phase of a request. Times are milliseconds since the request's start.
#[derive(Debug, PartialEq, Eq)]
struct RequestPhaseSpan {
    name: &'static str,
    start_ms: u64,
    /// `None` if it lasted until the end.
    end_ms: Option<u64>,
    attributes: Vec<(&'static str, String)>,
}

pub(super) async fn trace_request(
    State((turns, traces)): State<(Arc<TurnFinder>, RequestTracer)>,
    request: Request,
    next: Next,
) -> Response {
    let ctx = request_context(request.extensions());
    let headers = request.headers();
    let method = redact(request.method().as_str());
    let route = ctx.metric_labels.route;
    let is_api = ctx.metric_labels.dialect != "none";
    let name = || format!("{method} {route}");
    let span = is_api.then(|| traces.start_span(name, headers)).flatten();
    if span.is_none() {
        return next.run(request).await;
    }

    let traceparent =
        traces::traceparent(span.as_ref(), headers).map(|value| (TRACEPARENT_HEADER, value));
    let guard = span.filter(RequestTraceSpan::is_sampled).map(|span| {
        span.set_attribute("http.request.method", method.to_string());
        span.set_attribute("http.route", route);
        let turn = ctx.turn_id;
        RequestSpanGuard { span, turns, turn }
    });
    let mut response = next.run(request).await;
    response.headers_mut().extend(traceparent);
    match guard {
        Some(guard) => guard.attach(response),
        None => response,
    }
}

impl RequestSpanGuard {
    fn attach(mut self, response: Response) -> Response {
        let status = response.status();
        self.span
            .set_attribute("http.response.status_code", i64::from(status.as_u16()));
        if status.is_server_error() {
            self.span.mark_failed();
        }
        // A resumed stream keeps the id of its turn.
        let resumed = response.headers().get(REQUEST_ID_HEADER);
        let resumed = resumed.and_then(|id| id.to_str().ok()?.parse().ok());
        self.turn = resumed.unwrap_or(self.turn);

        if response
            .extensions()
            .get::<StreamedResponseMarker>()
            .is_none()
        {
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _lives_as_long_as_the_body = &self;
                frame
            }))
        })
    }
}

impl Drop for RequestSpanGuard {
    fn drop(&mut self) {
        let span = &self.span;
        span.set_attribute("izar.request.id", self.turn.to_string());
        let Some(trace) = self.turns.explain(self.turn) else {
            return;
        };
        span.set_attribute("izar.key.id", trace.key.to_string());
        if !trace.omitted.is_empty() {
            span.set_attribute("izar.omitted", trace.omitted.join(", "));
        }
        for event in &trace.events {
            match &event.what {
                TraceEventKind::Ended { outcome, tokens } => {
                    span.set_attribute("gen_ai.request.model", trace.model.clone());
                    span.set_attribute("gen_ai.usage.output_tokens", i64::from(*tokens));
                    span.set_attribute("izar.outcome", outcome.clone());
                    if outcome == "failed" {
                        span.mark_failed();
                    }
                }
                TraceEventKind::Refused { code, .. } => {
                    span.set_attribute("error.type", code.clone())
                }
                _ => {}
            }
        }

        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(trace.started_ms + ms);
        for phase in request_phases(&trace) {
            let end = phase.end_ms.map_or_else(SystemTime::now, at);
            span.add_child(phase.name, [at(phase.start_ms), end], &phase.attributes);
        }
    }
}

/// The phases of a request. If it has several choices, these are the phases of the first one.
fn request_phases(trace: &RequestTrace) -> Vec<RequestPhaseSpan> {
    let worker_attributes = |agent: &NodeId, worker: &WorkerId| {
        vec![
            ("izar.agent", agent.to_string()),
            ("izar.worker", worker.to_string()),
        ]
    };
    let mut phases: Vec<RequestPhaseSpan> = Vec::new();
    let mut has_tokens = false;
    for event in &trace.events {
        let next = match &event.what {
            TraceEventKind::Waited {
                class, waited_ms, ..
            } => {
                phases.push(RequestPhaseSpan {
                    name: "queue",
                    start_ms: event.at_ms.saturating_sub(*waited_ms),
                    end_ms: Some(event.at_ms),
                    attributes: vec![("izar.class", class.to_string())],
                });
                continue;
            }
            TraceEventKind::Placed {
                choice: 0,
                agent,
                worker,
                ..
            }
            | TraceEventKind::Attached {
                choice: 0,
                agent,
                worker,
            } => Some((
                if has_tokens { "decode" } else { "prefill" },
                worker_attributes(agent, worker),
            )),
            TraceEventKind::FirstToken => {
                has_tokens = true;
                phases
                    .last()
                    .map(|prefill| ("decode", prefill.attributes.clone()))
            }
            TraceEventKind::Lost { choice: 0, .. } | TraceEventKind::Ended { .. } => None,
            _ => continue,
        };
        if let Some(last) = phases.last_mut() {
            last.end_ms.get_or_insert(event.at_ms);
        }
        phases.extend(next.map(|(name, attributes)| RequestPhaseSpan {
            name,
            start_ms: event.at_ms,
            end_ms: None,
            attributes,
        }));
    }
    phases
}
