//! Refuses clients while this site is out of service, and lets a leave wait for the requests that it has taken.
//!
//! This happens at the door, because a request that was admitted may still begin turns of its own.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, Response};
use axum::middleware::Next;
use izar_cluster::sites::gate::SiteAdmissionGate;
use izar_gateway::middleware::request_context;
use izar_inference::error::Error;
use izar_state::partner::leaves::SiteAdmission;

/// The routes that read an answer which may still be running, and so may not exist at the other site.
const RUNNING_ANSWER_ROUTES: [&str; 2] = ["/v1/responses/", "/v1/streams/"];

/// Writes a refusal in the dialect of a route.
pub type RefusalWriter = fn(&str, &Error) -> Response<Body>;

pub async fn admit_request(
    State((gate, write_refusal)): State<(SiteAdmissionGate, RefusalWriter)>,
    request: Request,
    next: Next,
) -> Response<Body> {
    let dialect = request_context(request.extensions()).metric_labels.dialect;
    // Health checks and metrics have no dialect.
    if dialect == "none" {
        return next.run(request).await;
    }
    let work = gate.track_work();
    let admission = gate.admission();
    let Some(reason) = admission.refusal() else {
        return next.run(request).await;
    };
    drop(work);

    let path = request.uri().path();
    let reads_answer = request.method() == Method::GET
        && RUNNING_ANSWER_ROUTES
            .iter()
            .any(|route| path.starts_with(route));
    if admission == SiteAdmission::Closed && reads_answer {
        return next.run(request).await;
    }
    let reason = reason.to_owned();
    write_refusal(dialect, &Error::Unavailable { reason })
}
