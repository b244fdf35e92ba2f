//! Lists, adds, moves and removes controllers. `izar_state::cluster::members` has the rules, and
//! `izar_consensus::members` completes what a call begins.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::controllers::{ControllerList, ControllerView};
use izar_cluster::peers::ask_all;
use izar_common::id::NodeId;
use izar_common::wire::Tagged;
use izar_common::wire::peer::Presence;
use izar_state::cluster::members::{Addresses, Change, Controller, Membership, Refusal, Stage};
use izar_state::command::{Command, Effect};

use super::error::Error;
use super::orders::{JsonBody, read};
use super::{Control, Shared};

pub async fn list(Extract(control): Shared) -> Json<ControllerList> {
    Json(control.controllers())
}

pub async fn add(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<Addresses>,
) -> Result<Json<ControllerList>, Error> {
    let addresses = read(body).await?;
    change(&control, &name, Change::Add(addresses)).await
}

pub async fn set_address(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<Addresses>,
) -> Result<Json<ControllerList>, Error> {
    let addresses = read(body).await?;
    change(&control, &name, Change::Move(addresses)).await
}

pub async fn remove(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<ControllerList>, Error> {
    change(&control, &name, Change::Remove).await
}

async fn change(
    control: &Control,
    name: &str,
    change: Change,
) -> Result<Json<ControllerList>, Error> {
    let node = NodeId::new(name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let raft = &control.parts.raft;
    raft.read_index().await?;
    let list = raft.whole_members().ok_or_else(|| {
        Error::Conflict("this controller's configuration lacks some of the site's members; use another controller".into())
    })?;

    let next = match check(control, &list, &node, change).await {
        Ok(next) => next,
        Err(refusal) => {
            let text = refusal.to_string();
            control.note(Effect::Refused(text.clone())).await;
            return Err(match refusal {
                Refusal::Unknown(_) => Error::NotFound(text),
                Refusal::BadAddress(_) => Error::Invalid(text),
                _ => Error::Conflict(text),
            });
        }
    };
    control.order(Command::SetMembers(Tagged(next))).await?;
    Ok(Json(control.controllers()))
}

/// Returns the next list, if enough of its voters answer at their addresses in it.
async fn check(
    control: &Control,
    list: &Membership,
    node: &NodeId,
    change: Change,
) -> Result<Membership, Refusal> {
    let next = list.changed(node, change)?;
    let voters: Vec<_> = next
        .at(Stage::Voting)
        .map(|voter| (voter.node.clone(), voter.address))
        .collect();
    let answering: BTreeSet<NodeId> = ask_all(&control.parts.peers, &voters)
        .await
        .into_iter()
        .filter(|peer| matches!(peer.presence, Some(Presence::Serves | Presence::Drains)))
        .map(|peer| peer.node)
        .collect();
    next.check_reachable(node, change, &answering)?;
    Ok(next)
}

impl Control {
    fn controllers(&self) -> ControllerList {
        let raft = &self.parts.raft;
        let (list, away) = (raft.members(), raft.away());
        let view = |member: &Controller| ControllerView {
            node: member.node.clone(),
            id: member.id,
            address: member.address,
            partner_address: member.partner_address,
            stage: member.stage,
            connected: away.iter().all(|(node, _)| *node != member.node),
        };
        let listed: BTreeSet<_> = list.iter().map(|one| (&one.node, one.address)).collect();
        let configured = raft.configured_members().iter();
        let configured: BTreeSet<_> = configured.map(|one| (&one.node, one.address)).collect();
        ControllerList {
            node: raft.origin().node.clone(),
            leader: raft.leadership().borrow().leader.clone(),
            file_differs: listed != configured || raft.whole_members().is_none(),
            controllers: list.iter().map(view).collect(),
        }
    }
}
