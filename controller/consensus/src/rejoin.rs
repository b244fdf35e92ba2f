//! How a member installs a snapshot before it takes part in Raft again: after it lost its data, because its disk was
//! wiped or its server replaced, or after it fell behind log compaction.
//!
//! Votes and acknowledgements are promises. A member that started again under its old Raft id without knowing them
//! could help to elect a second leader in one term, or lose an entry that it had acknowledged. So a member without a
//! log first queries every other member:
//!
//! - All respond, and none has any data: the group bootstraps. A majority is not enough, because the unreachable member
//!   may be all that is left of an older group. If the leader has never seen this member, it also starts with an empty
//!   log.
//! - Otherwise, every other member must respond, either with the newest term that it knows or that it has no data
//!   either. A candidate persists its term before it requests votes, so this member cannot have voted in a term above
//!   the newest one. From then on, it votes in no term up to there.
//! - The leader commits one more entry without this member (`Command::Readmit`) and sends a snapshot at that entry, or
//!   at a later one of the same term. Everything that this member ever acknowledged, to this leader or an earlier one,
//!   is before that entry.
//!
//! A lagging member, which needs entries that the others have compacted, still has its data and its hard state. It
//! fetches a snapshot from any other member, and keeps its term and vote. This needs no majority, and its own data
//! stays until the snapshot is complete. Only then does it start. If no member that responds has more than it has
//! itself, it starts with its own data: a member that has more is unreachable, and will provide a snapshot when it
//! returns.
//!
//! The first procedure is the recovery of Viewstamped Replication (Liskov and Cowling 2012, section 4.3) in Raft's
//! terms. The member's log begins after the snapshot, so nothing is replayed. Until then it has not started, so it
//! neither votes nor acknowledges.

mod codec;
mod decide;
mod snapshot_sender;
mod transfer;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future;
use izar_common::events;
use izar_common::id::{NodeId, NodeRole};
use izar_common::planted_bugs::PlantedBug;
use izar_common::quic::{
    self, ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender,
};
use izar_common::seal::MasterKey;
use izar_common::tasks;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::{RejoinRequest, RejoinResponse};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::chunk_pipe::BlockingChannelReader;
use crate::members::{self, gossip::MemberDiscovery};
use crate::raft::terms::life_number_of_term;
use crate::raft::{self, DataDirStatus, LogPosition, RaftPeer, rebuild};
pub use codec::{RaftSnapshot, SnapshotCodec};
use decide::{
    PeerRaftStatus, PeerStatusResponse, RejoinDecision, SnapshotFetchFailure, decide_rejoin,
    is_up_to_date,
};
pub use snapshot_sender::RejoinRequestServer;
pub use transfer::SnapshotSendProgress;
use transfer::receive_snapshot;

/// The timeouts of the attempts to connect to another member. A daemon that is just starting is soon tried again, and a
/// busy one gets more time. After the last attempt, three seconds in all, the member counts as unreachable.
const REJOIN_CONNECT_TIMEOUTS_MS: [u64; 5] = [100, 200, 400, 800, 1_600];
/// How long the response may take once the last attempt has connected. A leader first confirms its leadership with a
/// read index, for up to five seconds.
const REJOIN_PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(6);

/// The backoff before all members are queried again.
const REJOIN_RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// The backoff after a snapshot from the leader has failed, because each attempt makes the leader commit and read
/// again.
const SNAPSHOT_RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// How long the leader may take to commit an entry and to open its snapshot.
const SNAPSHOT_OPEN_TIMEOUT: Duration = Duration::from_secs(90);

/// How often a member that receives a snapshot renews the others' compaction holds.
const COMPACTION_HOLD_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The same while it opens its files. An ordinary start is over before the first renewal.
const STARTUP_COMPACTION_HOLD_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Installs a snapshot if this member needs one before it starts. Waits as long as necessary.
pub async fn install_snapshot_if_needed(
    options: &raft::RaftOptions,
    endpoint: &Arc<QuicEndpoint>,
    master_key: &Arc<MasterKey>,
    codec: SnapshotCodec,
) -> anyhow::Result<()> {
    // Check first that the directory belongs to this node, before any other member is asked.
    raft::claim_data_dir(options)?;
    members::ensure_not_removed(options)?;
    let dir_status = raft::data_dir_status(options)?;
    if dir_status == DataDirStatus::Initialized
        || MemberDiscovery::new(options)?.options().members.len() == 1
    {
        return Ok(());
    }
    if dir_status == DataDirStatus::Empty && PlantedBug::StartsAfterLostDisk.is_planted() {
        return Ok(());
    }
    if dir_status == DataDirStatus::NeedsSnapshot {
        let own_term = rebuild::read_vote_state(options)?.term;
        return tokio::select! {
            caught_up = catch_up_from_snapshot(options, endpoint, master_key, codec) => caught_up,
            never = serve_status_before_start(endpoint, own_term) => match never {},
        };
    }
    tokio::select! {
        joined = join_without_data(options, dir_status, endpoint, master_key, codec) => joined,
        never = serve_status_before_start(endpoint, 0) => match never {},
    }
}

/// Holds back the other members' log compaction until the result is dropped. Opening a large state for the first time,
/// which builds its indexes, can take as long as receiving it.
pub fn hold_peer_compaction(
    options: &raft::RaftOptions,
    endpoint: &Arc<QuicEndpoint>,
) -> anyhow::Result<JoinSet<()>> {
    let mut peers = MemberDiscovery::new(options)?.options().members;
    peers.retain(|member| member.node != options.node);
    let mut renewals = JoinSet::new();
    for member in peers {
        let endpoint = endpoint.clone();
        renewals.spawn(tasks::reporting_panic("log-hold", async move {
            loop {
                sleep(STARTUP_COMPACTION_HOLD_RENEWAL_INTERVAL).await;
                query_status(&endpoint, &member).await;
            }
        }));
    }
    Ok(renewals)
}

/// Installs a snapshot on a lagging member, from the first member that provides one. The leader is tried first.
async fn catch_up_from_snapshot(
    options: &raft::RaftOptions,
    endpoint: &Arc<QuicEndpoint>,
    master_key: &Arc<MasterKey>,
    codec: SnapshotCodec,
) -> anyhow::Result<()> {
    let mut logged_reason = String::new();
    let mut discovery = MemberDiscovery::new(options)?;
    loop {
        if rebuild::install_staged_snapshot(options)? {
            return Ok(());
        }
        discovery.refresh(endpoint, master_key).await;
        ensure!(
            !discovery.is_excluded(),
            raft::membership::removal_message(options)
        );
        let options = &discovery.options();
        let peers = options
            .members
            .iter()
            .filter(|member| member.node != options.node);
        let queries =
            peers.map(|member| async move { (member, query_status(endpoint, member).await) });
        let mut started_peers: Vec<(&RaftPeer, PeerRaftStatus)> = future::join_all(queries)
            .await
            .into_iter()
            .filter_map(|(member, response)| {
                if let PeerStatusResponse::Started(status) = response {
                    Some((member, status))
                } else {
                    None
                }
            })
            .collect();
        started_peers.sort_by_key(|(member, status)| {
            (
                status.leader.as_ref() != Some(&member.node),
                u64::MAX - status.term,
            )
        });
        let mut reason = "no other member answers".to_owned();
        let mut failures = Vec::new();
        for (member, _) in started_peers {
            match stage_snapshot_from(options, endpoint, master_key, codec, member).await? {
                Ok(applied_index) => {
                    log::info!(from:% = member.node, applied = applied_index; "this member was away for too long and takes the state of another one");
                    break;
                }
                Err(failure) => {
                    if let SnapshotFetchFailure::Refused(refusal) = &failure {
                        reason = format!("{} did not give its state: {refusal}", member.node);
                    }
                    failures.push(failure);
                }
            }
        }
        if rebuild::install_staged_snapshot(options)? {
            return Ok(());
        }
        if is_up_to_date(&failures) {
            log::info!(
                "this member was away for too long, but already has everything that the others have"
            );
            return rebuild::continue_without_snapshot(options);
        }
        if reason != logged_reason {
            log::warn!(message_id = events::JOIN_WAITS, reason; "this member was away for too long and is waiting for the state of another one");
            logged_reason = reason;
        }
        sleep(REJOIN_RETRY_BACKOFF).await;
    }
}

/// Receives a member's snapshot into the staging directory. Returns its last index, or why there is none now.
async fn stage_snapshot_from(
    options: &raft::RaftOptions,
    endpoint: &QuicEndpoint,
    master_key: &Arc<MasterKey>,
    codec: SnapshotCodec,
    from: &RaftPeer,
) -> anyhow::Result<Result<u64, SnapshotFetchFailure>> {
    let refused = |cause: String| Ok(Err(SnapshotFetchFailure::Refused(cause)));
    let (_connection, rx, response) =
        match request_snapshot(endpoint, from, RejoinRequest::State).await {
            Ok(opened) => opened,
            Err(reason) => return refused(reason),
        };
    let (snapshot_index, term) = match response {
        RejoinResponse::State {
            applied: snapshot_index,
            term,
        } => (snapshot_index, term),
        RejoinResponse::Refused { reason } => return refused(reason),
        RejoinResponse::Standing { .. } => return Ok(Err(SnapshotFetchFailure::PeerAlsoLagging)),
        other => return refused(format!("it answers {other:?}")),
    };
    let vote_state = rebuild::read_vote_state(options)?;
    if vote_state.term > 0 && life_number_of_term(term) != life_number_of_term(vote_state.term) {
        return refused("it belongs to another life of this cluster".into());
    }
    if !rebuild::lacks_entry(
        options,
        LogPosition {
            index: snapshot_index,
            term,
        },
    )? {
        return Ok(Err(SnapshotFetchFailure::NotNewer));
    }
    let staging = rebuild::staging_options(options);
    let master_key = master_key.clone();
    let install = move |snapshot_stream| {
        let (state, segments) = (codec.install)(snapshot_stream, &master_key, &staging)?;
        ensure!(
            state.applied_index() == snapshot_index,
            "it is of entry {}, not of {snapshot_index}",
            state.applied_index()
        );
        rebuild::finish_staging(&staging, &state, term, vote_state, &segments)?;
        Ok(snapshot_index)
    };
    let received = receive_and_renew_holds(options, endpoint, rx, &from.node, install).await?;
    Ok(received.map_err(SnapshotFetchFailure::Refused))
}

/// Passes a member's snapshot, at `min_index` or later, to `read` on a thread that may block.
pub(crate) async fn read_peer_snapshot(
    endpoint: &QuicEndpoint,
    from: &RaftPeer,
    min_index: u64,
    read: impl FnOnce(BlockingChannelReader) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<u64> {
    let opened = request_snapshot(endpoint, from, RejoinRequest::State).await;
    let (_connection, rx, response) = opened.map_err(anyhow::Error::msg)?;
    ensure!(
        matches!(response, RejoinResponse::State { applied, .. } if applied >= min_index),
        "it answers {response:?}"
    );
    receive_snapshot(rx, &from.node, read)
        .await?
        .map_err(anyhow::Error::msg)
}

/// Bootstraps or joins the group, for a member without data.
async fn join_without_data(
    options: &raft::RaftOptions,
    mut dir_status: DataDirStatus,
    endpoint: &Arc<QuicEndpoint>,
    master_key: &Arc<MasterKey>,
    codec: SnapshotCodec,
) -> anyhow::Result<()> {
    let mut discovery = MemberDiscovery::new(options)?;
    let mut previous_reason = String::new();
    let mut logged_reason = String::new();
    loop {
        let options = &discovery.options();
        let peers: Vec<&RaftPeer> = options
            .members
            .iter()
            .filter(|member| member.node != options.node)
            .collect();
        let responses =
            future::join_all(peers.iter().map(|member| query_status(endpoint, member))).await;
        let responses: Vec<_> = peers
            .iter()
            .map(|member| member.node.clone())
            .zip(responses)
            .collect();
        let decision = decide_rejoin(dir_status, &responses);
        if decision != RejoinDecision::StartEmpty && discovery.refresh(endpoint, master_key).await {
            continue;
        }
        let reason = match decision {
            RejoinDecision::StartEmpty => return Ok(()),
            _ if discovery.is_excluded() => {
                "it is not a controller of this site; run izar controllers add".into()
            }
            RejoinDecision::Wait(reason) => reason,
            RejoinDecision::InstallSnapshot {
                leader,
                newest_term,
            } => {
                let member = peers
                    .iter()
                    .find(|member| member.node == leader)
                    .expect("it has answered");
                match install_leader_snapshot(
                    options,
                    endpoint,
                    master_key,
                    codec,
                    member,
                    newest_term,
                )
                .await?
                {
                    Ok(applied_index) => {
                        log::warn!(leader:%, applied = applied_index; "this member had lost its data and received the group's state");
                        return Ok(());
                    }
                    Err(reason) => {
                        sleep(SNAPSHOT_RETRY_BACKOFF).await;
                        format!("{leader} did not give its own: {reason}")
                    }
                }
            }
        };
        dir_status = raft::data_dir_status(options)?;
        // While a new group is starting, the first reason is normal and not logged.
        if reason == previous_reason && reason != logged_reason {
            log::warn!(message_id = events::JOIN_WAITS, reason; "this member has no data and is waiting for the group's state");
            logged_reason.clone_from(&reason);
        }
        previous_reason = reason;
        sleep(REJOIN_RETRY_BACKOFF).await;
    }
}

/// The newest term that a member knows; 0 if it has no data, and `None` if it does not respond.
pub(crate) async fn query_term(endpoint: &QuicEndpoint, member: &RaftPeer) -> Option<u64> {
    match query_status(endpoint, member).await {
        PeerStatusResponse::Started(status) => Some(status.term),
        PeerStatusResponse::NoData => Some(0),
        PeerStatusResponse::Unreachable => None,
    }
}

/// Queries a member for its term and leader. If this member must install a snapshot, that also renews its compaction
/// hold there.
async fn query_status(endpoint: &QuicEndpoint, member: &RaftPeer) -> PeerStatusResponse {
    for timeout_ms in REJOIN_CONNECT_TIMEOUTS_MS {
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);
        let is_last_attempt = REJOIN_CONNECT_TIMEOUTS_MS.last() == Some(&timeout_ms);
        let round_trip = async {
            let requesting = send_request(endpoint, member, RejoinRequest::Standing);
            let (_connection, _, mut rx) = timeout_at(deadline, requesting).await??;
            let deadline = if is_last_attempt {
                deadline + REJOIN_PEER_STATUS_TIMEOUT
            } else {
                deadline
            };
            anyhow::Ok(timeout_at(deadline, rx.expect::<RejoinResponse>()).await??)
        };
        match round_trip.await {
            Ok(RejoinResponse::Standing { term: 0, .. }) => return PeerStatusResponse::NoData,
            Ok(RejoinResponse::Standing {
                term,
                leader,
                known: requires_snapshot,
            }) => {
                return PeerStatusResponse::Started(PeerRaftStatus {
                    term,
                    leader,
                    requires_snapshot,
                });
            }
            Ok(other) => {
                log::warn!(node:% = member.node, answer:? = other; "a member sent an unexpected answer")
            }
            Err(error) => {
                log::debug!(node:% = member.node, reason = format!("{error:#}"); "a member does not answer")
            }
        }
        // If it refuses at once, its daemon may be about to start.
        sleep_until(deadline).await;
    }
    PeerStatusResponse::Unreachable
}

async fn send_request(
    endpoint: &QuicEndpoint,
    member: &RaftPeer,
    request: RejoinRequest,
) -> anyhow::Result<(PeerConnection, StreamSender, StreamReceiver)> {
    let connecting = endpoint.connect(
        member.address,
        NodeRole::Controller,
        Some(&member.node),
        ConnectionProfile::Requests,
    );
    let connection = connecting.await?;
    let (mut tx, rx) = connection.open_bi(StreamKind::Rejoin).await?;
    tx.send(&request).await?;
    quic::finish(&mut tx);
    Ok((connection, tx, rx))
}

/// Installs the leader's snapshot in the data directory. Returns its last index, or why there is none now. Failures of
/// this machine's disk are errors.
async fn install_leader_snapshot(
    options: &raft::RaftOptions,
    endpoint: &QuicEndpoint,
    master_key: &Arc<MasterKey>,
    codec: SnapshotCodec,
    leader: &RaftPeer,
    newest_term: u64,
) -> anyhow::Result<Result<u64, String>> {
    let (_connection, rx, term) =
        match request_snapshot(endpoint, leader, RejoinRequest::Snapshot).await {
            Ok((connection, rx, RejoinResponse::Snapshot { term })) if term >= newest_term => {
                (connection, rx, term)
            }
            Ok((_, _, RejoinResponse::Snapshot { term })) => {
                return Ok(Err(format!("term {term} is not the newest")));
            }
            Ok((_, _, RejoinResponse::Refused { reason })) => return Ok(Err(reason)),
            Ok((_, _, other)) => return Ok(Err(format!("it answers {other:?}"))),
            Err(reason) => return Ok(Err(reason)),
        };
    let own_options = options.clone();
    let master_key = master_key.clone();
    let install = move |snapshot_stream| {
        let (state, segments) = (codec.install)(snapshot_stream, &master_key, &own_options)?;
        rebuild::finish_join(&own_options, &state, term, &segments)?;
        Ok(state.applied_index())
    };
    receive_and_renew_holds(options, endpoint, rx, &leader.node, install).await
}

/// Requests a snapshot from a member. Returns the response and the stream on which the snapshot follows, or why there
/// is none now.
async fn request_snapshot(
    endpoint: &QuicEndpoint,
    member: &RaftPeer,
    request: RejoinRequest,
) -> Result<(PeerConnection, StreamReceiver, RejoinResponse), String> {
    let round_trip = async {
        let (connection, _, mut rx) = send_request(endpoint, member, request).await?;
        let response = rx.expect::<RejoinResponse>().await?;
        anyhow::Ok((connection, rx, response))
    };
    match timeout(SNAPSHOT_OPEN_TIMEOUT, round_trip).await {
        Ok(opened) => opened.map_err(|error| format!("{error:#}")),
        Err(_) => Err("it takes too long".into()),
    }
}

/// Receives a snapshot. Meanwhile it keeps querying all other members, which holds back their log compaction
/// (`raft/compaction_holds`).
async fn receive_and_renew_holds(
    options: &raft::RaftOptions,
    endpoint: &QuicEndpoint,
    rx: StreamReceiver,
    from: &NodeId,
    install: impl FnOnce(BlockingChannelReader) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<Result<u64, String>> {
    let mut receiving = std::pin::pin!(receive_snapshot(rx, from, install));
    loop {
        let renewing_holds = async {
            sleep(COMPACTION_HOLD_RENEWAL_INTERVAL).await;
            let peers = options
                .members
                .iter()
                .filter(|member| member.node != options.node);
            future::join_all(peers.map(|member| query_status(endpoint, member))).await;
        };
        tokio::select! {
            received = &mut receiving => return received,
            () = renewing_holds => {}
        }
    }
}

/// Responds to the status queries of other members that start at the same time, until this one may start. Then the
/// connections end, and the others connect again. `term` is the newest term that this member knows; 0 if it has no
/// data.
async fn serve_status_before_start(endpoint: &QuicEndpoint, term: u64) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let Some(connection) = endpoint.accept().await else {
            pending().await
        };
        if connection.peer().role == NodeRole::Controller {
            connections.spawn(tasks::reporting_panic("rejoin-answer", async move {
                while let Ok((stream_kind, mut tx, _rx)) = connection.accept_bi().await {
                    if stream_kind == StreamKind::Rejoin {
                        let status = RejoinResponse::Standing {
                            term,
                            leader: None,
                            known: false,
                        };
                        let _ = tx.send(&status).await;
                        quic::finish(&mut tx);
                        quic::stopped(&mut tx).await;
                    }
                }
            }));
        }
    }
}
