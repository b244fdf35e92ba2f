//! `GET /v1/requests/{id}`: what happened to a request, on every controller that was involved.
//!
//! The record of the turn is replicated. The details (where it waited, why it moved) are only on
//! the controllers that handled the request, so this asks all of them.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use futures_util::future;
use izar_admin_types::trace::RequestTrace;
use izar_admin_types::{ControllerRequestTrace, TurnExplanation, TurnView};
use izar_cluster::sites::protocol::PartnerStatusQuery;
use izar_common::id::{NodeId, NodeRole, TurnId};
use izar_common::quic::{self, ConnectionProfile, StreamReceiver, StreamSender};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::{ExplainTurnRequest, ExplainTurnResponse};
use izar_inference::turns::TurnFinder;

use super::error::Error;
use super::{ControlApi, ControlApiState, traffic};

/// Longest wait for another controller, because an operator is waiting, too.
const PEER_TRACE_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses a request id in any form that clients and listings show.
pub(super) fn parse_request_id(id: &str) -> Result<TurnId, Error> {
    let bare = id.rsplit(['-', '_']).next().unwrap_or(id);
    let plain = u128::from_str_radix(bare, 16)
        .ok()
        .filter(|_| bare.len() == 32)
        .map(TurnId);
    plain.ok_or_else(|| {
        Error::Invalid(format!(
            "`{id}` is not a request id; see the X-Request-Id header or izar turns list"
        ))
    })
}

pub async fn explain(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<TurnExplanation>, Error> {
    let turn = parse_request_id(&id)?;
    let deps = &control.deps;
    let others = deps.raft.peer_addresses();
    let queries = others
        .iter()
        .map(|(node, address)| fetch_peer_trace(&control, node, *address, turn));
    let (responses, partner_traces) = tokio::join!(
        future::join_all(queries),
        deps.partner_link
            .query_all::<Option<RequestTrace>>(PartnerStatusQuery::Explain(turn))
    );
    let unreachable_site = control
        .partner_site()
        .ok()
        .filter(|_| partner_traces.is_empty());
    let local_trace = deps
        .turns
        .explain(turn)
        .map(|trace| ControllerRequestTrace {
            node: deps.raft.origin().node.clone(),
            trace,
        });
    let mut traces: Vec<ControllerRequestTrace> = local_trace.into_iter().collect();
    let mut unreachable: Vec<NodeId> = Vec::new();
    for ((node, _), response) in others.iter().zip(responses) {
        match response {
            Some(trace) => traces.extend(trace.map(|trace| ControllerRequestTrace {
                node: node.clone(),
                trace,
            })),
            None => unreachable.push(node.clone()),
        }
    }
    traces.extend(partner_traces.into_iter().filter_map(|(node, trace)| {
        Some(ControllerRequestTrace {
            node,
            trace: trace?,
        })
    }));
    traces.sort_by_key(|entry| entry.trace.started_ms);
    let mut record = deps.raft.state().read(|state| {
        let site = if state.is_own_turn(&turn) {
            state.site()
        } else {
            &state.partner()?.site
        };
        Some(TurnView::new(site, state.turn(&turn)?))
    });
    if record.is_none() && traces.is_empty() {
        record = traffic::find_audited_turn(&control, turn).await?;
    }
    if record.is_none() && traces.is_empty() {
        let site = unreachable_site.map(|site| format!("site {site}"));
        let unreachable_names: Vec<_> = unreachable
            .iter()
            .map(NodeId::to_string)
            .chain(site)
            .collect();
        let unreachable_note = if unreachable_names.is_empty() {
            String::new()
        } else {
            format!(" (could not ask {})", unreachable_names.join(", "))
        };
        return Err(Error::NotFound(format!(
            "no controller has a record of request {turn}{unreachable_note}"
        )));
    }
    Ok(Json(TurnExplanation {
        turn,
        record,
        stories: traces,
        unreachable,
        unreachable_site,
    }))
}

/// Requests a turn's trace from another controller. `None` means that it did not respond.
async fn fetch_peer_trace(
    control: &ControlApi,
    node: &NodeId,
    address: SocketAddr,
    turn: TurnId,
) -> Option<Option<RequestTrace>> {
    let fetching = async {
        let connecting = control.deps.quic_endpoint.connect(
            address,
            NodeRole::Controller,
            Some(node),
            ConnectionProfile::Requests,
        );
        let connection = connecting.await.ok()?;
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Explain).await.ok()?;
        tx.send(&ExplainTurnRequest { turn }).await.ok()?;
        quic::finish(&mut tx);
        let response = rx.expect::<ExplainTurnResponse>().await.ok()?;
        connection.close("done");
        response
            .trace
            .map(|json| serde_json::from_str(&json))
            .transpose()
            .ok()
    };
    tokio::time::timeout(PEER_TRACE_FETCH_TIMEOUT, fetching)
        .await
        .ok()?
}

/// Responds to another controller's request for a trace.
pub async fn serve_peer(
    turns: &TurnFinder,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
) -> anyhow::Result<()> {
    let ExplainTurnRequest { turn } =
        tokio::time::timeout(PEER_TRACE_FETCH_TIMEOUT, rx.expect()).await??;
    let trace = turns
        .explain(turn)
        .map(|trace| serde_json::to_string(&trace))
        .transpose()?;
    tx.send(&ExplainTurnResponse { trace }).await?;
    quic::finish(&mut tx);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_parsed_in_every_form() {
        let turn = TurnId(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        let hex = format!("{:032x}", turn.0);
        for id in [
            turn.to_string(),
            format!("chatcmpl-{hex}"),
            format!("cmpl-{hex}"),
            format!("resp_{hex}"),
            hex,
        ] {
            assert_eq!(parse_request_id(&id).unwrap(), turn, "{id}");
        }
        assert!(
            parse_request_id("nonsense")
                .unwrap_err()
                .to_string()
                .contains("X-Request-Id")
        );
    }
}
