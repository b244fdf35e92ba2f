//! Gives each API request a span, with a child for each phase: queue, prefill and decode.
//!
//! The phases are taken afterwards from the events that `izar explain` shows, so the path of a token
//! knows nothing about tracing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt;
use izar_admin_types::trace::{EventKind, Trace};
use izar_cluster::traces::{self, Span, TRACEPARENT, Traces};
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::key_text::redact;
use izar_gateway::front::{REQUEST_ID, Streamed, context};
use izar_inference::turns::Turns;

/// Completes a span when the response is over, or the client has left.
struct Ending {
    span: Span,
    turns: Arc<Turns>,
    turn: TurnId,
}

/// A part of a request. Times are milliseconds since its start.
#[derive(Debug, PartialEq, Eq)]
struct Phase {
    name: &'static str,
    start_ms: u64,
    /// `None` if it lasted until the end.
    end_ms: Option<u64>,
    attributes: Vec<(&'static str, String)>,
}

pub(super) async fn follow(
    State((turns, traces)): State<(Arc<Turns>, Traces)>,
    request: Request,
    next: Next,
) -> Response {
    let (ctx, headers) = (context(request.extensions()), request.headers());
    let (method, route) = (redact(request.method().as_str()), ctx.label.route);
    let is_api = ctx.label.dialect != "none";
    let name = || format!("{method} {route}");
    let span = is_api.then(|| traces.span(name, headers)).flatten();
    if span.is_none() {
        return next.run(request).await;
    }

    let traceparent = traces::traceparent(span.as_ref(), headers).map(|value| (TRACEPARENT, value));
    let ending = span.filter(Span::is_sampled).map(|span| {
        span.set("http.request.method", method.to_string());
        span.set("http.route", route);
        let turn = ctx.turn;
        Ending { span, turns, turn }
    });
    let mut response = next.run(request).await;
    response.headers_mut().extend(traceparent);
    match ending {
        Some(ending) => ending.attach(response),
        None => response,
    }
}

impl Ending {
    fn attach(mut self, response: Response) -> Response {
        let status = response.status();
        self.span
            .set("http.response.status_code", i64::from(status.as_u16()));
        if status.is_server_error() {
            self.span.fail();
        }
        // A resumed stream keeps the id of its turn.
        let resumed = response.headers().get(REQUEST_ID);
        let resumed = resumed.and_then(|id| id.to_str().ok()?.parse().ok());
        self.turn = resumed.unwrap_or(self.turn);

        if response.extensions().get::<Streamed>().is_none() {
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

impl Drop for Ending {
    fn drop(&mut self) {
        let span = &self.span;
        span.set("izar.request.id", self.turn.to_string());
        let Some(trace) = self.turns.explain(self.turn) else {
            return;
        };
        span.set("izar.key.id", trace.key.to_string());
        if !trace.omitted.is_empty() {
            span.set("izar.omitted", trace.omitted.join(", "));
        }
        for event in &trace.events {
            match &event.what {
                EventKind::Ended { outcome, tokens } => {
                    span.set("gen_ai.request.model", trace.model.clone());
                    span.set("gen_ai.usage.output_tokens", i64::from(*tokens));
                    span.set("izar.outcome", outcome.clone());
                    if outcome == "failed" {
                        span.fail();
                    }
                }
                EventKind::Refused { code, .. } => span.set("error.type", code.clone()),
                _ => {}
            }
        }

        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(trace.started_ms + ms);
        for phase in phases(&trace) {
            let end = phase.end_ms.map_or_else(SystemTime::now, at);
            span.child(phase.name, [at(phase.start_ms), end], &phase.attributes);
        }
    }
}

/// The phases of a request. If it has several choices, they follow the first one.
fn phases(trace: &Trace) -> Vec<Phase> {
    let place = |agent: &NodeId, worker: &WorkerId| {
        vec![
            ("izar.agent", agent.to_string()),
            ("izar.worker", worker.to_string()),
        ]
    };
    let mut phases: Vec<Phase> = Vec::new();
    let mut has_tokens = false;
    for event in &trace.events {
        let next = match &event.what {
            EventKind::Waited {
                class, waited_ms, ..
            } => {
                phases.push(Phase {
                    name: "queue",
                    start_ms: event.at_ms.saturating_sub(*waited_ms),
                    end_ms: Some(event.at_ms),
                    attributes: vec![("izar.class", class.to_string())],
                });
                continue;
            }
            EventKind::Placed {
                choice: 0,
                agent,
                worker,
                ..
            }
            | EventKind::Attached {
                choice: 0,
                agent,
                worker,
            } => Some((
                if has_tokens { "decode" } else { "prefill" },
                place(agent, worker),
            )),
            EventKind::FirstToken => {
                has_tokens = true;
                phases
                    .last()
                    .map(|prefill| ("decode", prefill.attributes.clone()))
            }
            EventKind::Lost { choice: 0, .. } | EventKind::Ended { .. } => None,
            _ => continue,
        };
        if let Some(last) = phases.last_mut() {
            last.end_ms.get_or_insert(event.at_ms);
        }
        phases.extend(next.map(|(name, attributes)| Phase {
            name,
            start_ms: event.at_ms,
            end_ms: None,
            attributes,
        }));
    }
    phases
}
