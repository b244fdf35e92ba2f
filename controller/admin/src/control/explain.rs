//! `GET /v1/requests/{id}`: what happened to a request, on every controller that was involved.
//!
//! The record of the turn is replicated. The details (where it waited, why it moved) are only on
//! the controllers that handled the request, so this asks all of them.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State as Extract};
use futures_util::future;
use izar_admin_types::trace::Trace;
use izar_admin_types::{Explained, Story, TurnView};
use izar_cluster::sites::protocol::Question;
use izar_common::id::{NodeId, Role, TurnId};
use izar_common::quic::{self, Profile, Receiver, Sender};
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{ExplainAnswer, ExplainRequest};
use izar_inference::turns::Turns;

use super::error::Error;
use super::{Control, Shared, traffic};

/// Longest wait for another controller, because an operator is waiting, too.
const PEER_LIMIT: Duration = Duration::from_secs(2);

/// Parses a request id in any form that clients and listings show.
pub(super) fn parse(id: &str) -> Result<TurnId, Error> {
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
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<Explained>, Error> {
    let turn = parse(&id)?;
    let parts = &control.parts;
    let others = parts.raft.others();
    let asked = others
        .iter()
        .map(|(node, address)| ask(&control, node, *address, turn));
    let (answers, far) = tokio::join!(
        future::join_all(asked),
        parts
            .sites
            .inquire::<Option<Trace>>(Question::Explain(turn))
    );
    let unreachable_site = control.partner().ok().filter(|_| far.is_empty());
    let here = parts.turns.explain(turn).map(|trace| Story {
        node: parts.raft.origin().node.clone(),
        trace,
    });
    let (mut stories, mut unreachable): (Vec<Story>, Vec<NodeId>) =
        (here.into_iter().collect(), Vec::new());
    for ((node, _), answer) in others.iter().zip(answers) {
        match answer {
            Some(trace) => stories.extend(trace.map(|trace| Story {
                node: node.clone(),
                trace,
            })),
            None => unreachable.push(node.clone()),
        }
    }
    stories.extend(far.into_iter().filter_map(|(node, trace)| {
        Some(Story {
            node,
            trace: trace?,
        })
    }));
    stories.sort_by_key(|story| story.trace.started_ms);
    let mut record = parts.raft.state().read(|state| {
        let site = match state.is_own_turn(&turn) {
            true => state.site(),
            false => &state.partner()?.site,
        };
        Some(TurnView::at(site, state.turn(&turn)?))
    });
    if record.is_none() && stories.is_empty() {
        record = traffic::recorded(&control, turn).await?;
    }
    if record.is_none() && stories.is_empty() {
        let site = unreachable_site.map(|site| format!("site {site}"));
        let lost: Vec<_> = unreachable
            .iter()
            .map(NodeId::to_string)
            .chain(site)
            .collect();
        let unasked = if lost.is_empty() {
            String::new()
        } else {
            format!(" (could not ask {})", lost.join(", "))
        };
        return Err(Error::NotFound(format!(
            "no controller has a record of request {turn}{unasked}"
        )));
    }
    Ok(Json(Explained {
        turn,
        record,
        stories,
        unreachable,
        unreachable_site,
    }))
}

/// Asks another controller. `None` means that it did not answer.
async fn ask(
    control: &Control,
    node: &NodeId,
    address: SocketAddr,
    turn: TurnId,
) -> Option<Option<Trace>> {
    let asking = async {
        let connecting =
            control
                .parts
                .peers
                .connect(address, Role::Controller, Some(node), Profile::Requests);
        let connection = connecting.await.ok()?;
        let (mut tx, mut rx) = connection.open_bi(Open::Explain).await.ok()?;
        tx.send(&ExplainRequest { turn }).await.ok()?;
        quic::finish(&mut tx);
        let answer = rx.expect::<ExplainAnswer>().await.ok()?;
        connection.close("done");
        answer
            .trace
            .map(|json| serde_json::from_str(&json))
            .transpose()
            .ok()
    };
    tokio::time::timeout(PEER_LIMIT, asking).await.ok()?
}

/// Answers another controller.
pub async fn serve(turns: &Turns, mut tx: Sender, mut rx: Receiver) -> anyhow::Result<()> {
    let ExplainRequest { turn } = tokio::time::timeout(PEER_LIMIT, rx.expect()).await??;
    let trace = turns
        .explain(turn)
        .map(|trace| serde_json::to_string(&trace))
        .transpose()?;
    tx.send(&ExplainAnswer { trace }).await?;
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
            assert_eq!(parse(&id).unwrap(), turn, "{id}");
        }
        assert!(
            parse("nonsense")
                .unwrap_err()
                .to_string()
                .contains("X-Request-Id")
        );
    }
}
