//! Lists, adds, moves and removes controllers. `izar_state::cluster::members` has the rules, and
//! `izar_consensus::members` completes what a call begins.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::controllers::{ControllerList, ControllerView};
use izar_cluster::peers::query_all;
use izar_common::id::NodeId;
use izar_common::wire::Extensible;
use izar_common::wire::peer::ControllerLifecycle;
use izar_state::cluster::members::{
    Addresses, MembershipChange, MembershipChangeError, RaftMember, RaftMemberStage, RaftMembership,
};
use izar_state::command::{AdminCallEffect, Command};

use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};

pub async fn list(State(control): ControlApiState) -> Json<ControllerList> {
    Json(control.controller_list())
}

pub async fn add(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<Addresses>,
) -> Result<Json<ControllerList>, Error> {
    let addresses = read_json(body).await?;
    change_membership(&control, &name, MembershipChange::Add(addresses)).await
}

pub async fn set_address(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<Addresses>,
) -> Result<Json<ControllerList>, Error> {
    let addresses = read_json(body).await?;
    change_membership(&control, &name, MembershipChange::Move(addresses)).await
}

pub async fn remove(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<ControllerList>, Error> {
    change_membership(&control, &name, MembershipChange::Remove).await
}

async fn change_membership(
    control: &ControlApi,
    name: &str,
    change: MembershipChange,
) -> Result<Json<ControllerList>, Error> {
    let node = NodeId::new(name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let raft = &control.deps.raft;
    raft.read_index().await?;
    let membership = raft.complete_membership().ok_or_else(|| {
        Error::Conflict("this controller's configuration lacks some of the site's members; use another controller".into())
    })?;

    let next = match check_membership_change(control, &membership, &node, change).await {
        Ok(next) => next,
        Err(refusal) => {
            let text = refusal.to_string();
            control
                .try_record_act(AdminCallEffect::Refused(text.clone()))
                .await;
            return Err(match refusal {
                MembershipChangeError::UnknownController(_) => Error::NotFound(text),
                MembershipChangeError::BadAddress(_) => Error::Invalid(text),
                _ => Error::Conflict(text),
            });
        }
    };
    control
        .propose(Command::SetMembers(Extensible(next)))
        .await?;
    Ok(Json(control.controller_list()))
}

/// Returns the membership after the change, if enough of its voters respond at their addresses in it.
async fn check_membership_change(
    control: &ControlApi,
    membership: &RaftMembership,
    node: &NodeId,
    change: MembershipChange,
) -> Result<RaftMembership, MembershipChangeError> {
    let next = membership.with_change(node, change)?;
    let voters: Vec<_> = next
        .in_stage(RaftMemberStage::Voting)
        .map(|voter| (voter.node.clone(), voter.address))
        .collect();
    let reachable: BTreeSet<NodeId> = query_all(&control.deps.quic_endpoint, &voters)
        .await
        .into_iter()
        .filter(|peer| {
            matches!(
                peer.presence,
                Some(ControllerLifecycle::Serves | ControllerLifecycle::Drains)
            )
        })
        .map(|peer| peer.node)
        .collect();
    next.check_reachable(node, change, &reachable)?;
    Ok(next)
}

impl ControlApi {
    fn controller_list(&self) -> ControllerList {
        let raft = &self.deps.raft;
        let membership = raft.membership();
        let unreachable = raft.unreachable_peers();
        let view = |member: &RaftMember| ControllerView {
            node: member.node.clone(),
            id: member.id,
            address: member.address,
            partner_address: member.partner_address,
            stage: member.stage,
            connected: unreachable.iter().all(|(node, _)| *node != member.node),
        };
        let listed: BTreeSet<_> = membership
            .iter()
            .map(|one| (&one.node, one.address))
            .collect();
        let configured = raft.configured_members().iter();
        let configured: BTreeSet<_> = configured.map(|one| (&one.node, one.address)).collect();
        ControllerList {
            node: raft.origin().node.clone(),
            leader: raft.leadership().borrow().leader.clone(),
            file_differs: listed != configured || raft.complete_membership().is_none(),
            controllers: membership.iter().map(view).collect(),
        }
    }
}
