//! Gossips the membership to controllers that cannot learn it from the Raft log.
//!
//! A controller that was down may not know the leader, or that it was removed. A controller without data has only its
//! configuration file. So controllers exchange their newest memberships, all of which are committed. A membership may
//! come from a sender that is not known yet, so it is sealed under the master key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use izar_common::durable;
use izar_common::id::{NodeId, NodeRole};
use izar_common::quic::{
    self, ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender,
};
use izar_common::seal::MasterKey;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::SealedRaftMemberList;
use izar_state::cluster::members::{RaftMemberStage, RaftMembership};
use tokio::time::{sleep, timeout};

use crate::raft::{RaftHandle, RaftOptions, RaftPeer, membership};

/// The time between two gossip rounds, and also the timeout of each exchange.
const MEMBERSHIP_GOSSIP_INTERVAL: Duration = Duration::from_secs(2);
/// The associated data with which memberships are sealed.
const MEMBERSHIP_SEAL_CONTEXT: &[u8] = b"members";

/// Exchanges memberships with the other controllers, and saves the newest. Cancellation-safe.
pub async fn run(
    raft: RaftHandle,
    options: RaftOptions,
    endpoint: Arc<QuicEndpoint>,
    key: Arc<MasterKey>,
) {
    // Saving waits for no peer: a member that needs a snapshot stops soon after it learns a membership, and then needs
    // the file.
    tokio::join!(
        save_loop(&raft, &options),
        gossip_loop(&raft, &options, &endpoint, &key)
    );
}

async fn save_loop(raft: &RaftHandle, options: &RaftOptions) {
    let mut membership_watch = raft.watch_membership();
    let file = options.data_dir.join(membership::MEMBERSHIP_FILE);
    loop {
        let membership = membership_watch.borrow_and_update().clone();
        if membership.version > 0
            && let Err(error) = durable::save_json(&file, &*membership).await
        {
            log::warn!(error:%; "cannot save the list of controllers");
        }
        let _ = membership_watch.changed().await;
    }
}

/// Makes no exchanges while this member is a voter, knows a leader, and all voters have confirmed its membership.
async fn gossip_loop(
    raft: &RaftHandle,
    options: &RaftOptions,
    endpoint: &QuicEndpoint,
    key: &MasterKey,
) {
    // The membership version that each controller has responded with.
    let mut confirmed_versions: BTreeMap<NodeId, u64> = BTreeMap::new();
    for round in (0..usize::MAX).cycle() {
        let membership = raft.membership();
        let is_leaderless = raft.leadership().borrow().leader.is_none();
        let mut targets: Vec<RaftPeer> = Vec::new();
        if membership.version > 0 || is_leaderless {
            let voters = membership
                .in_stage(RaftMemberStage::Voting)
                .filter(|peer| peer.node != options.node);
            let unconfirmed = voters
                .filter(|peer| confirmed_versions.get(&peer.node) != Some(&membership.version));
            targets.extend(unconfirmed.map(RaftPeer::from));
        }
        // This member may have missed a change, so it also asks one peer per round. A learner never notices that its
        // leader is gone.
        if is_leaderless || !membership.voters().contains(&raft.id()) {
            let mut sources = raft.peers();
            sources.extend(
                options
                    .members
                    .iter()
                    .filter(|peer| peer.node != options.node)
                    .cloned(),
            );
            let next_source = sources.get(round % sources.len().max(1));
            let next_source = next_source.filter(|peer| !targets.contains(peer)).cloned();
            targets.extend(next_source);
        }

        let own_membership = raft.complete_membership();
        let own_membership = own_membership.as_deref();
        let exchanges = targets.into_iter().map(|member| async move {
            let connecting = connect(raft, endpoint, &member);
            let peer_membership = exchange(connecting, key, &member.node, own_membership).await?;
            raft.on_gossiped_membership(&peer_membership);
            Some((member.node, peer_membership.version))
        });
        let responses = future::join_all(exchanges).await;
        confirmed_versions.extend(responses.into_iter().flatten());
        sleep(MEMBERSHIP_GOSSIP_INTERVAL).await;
    }
}

/// Responds on a stream that a controller opened with `StreamKind::Members`.
pub async fn serve(
    raft: &RaftHandle,
    key: &MasterKey,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
) -> anyhow::Result<()> {
    if let Some(membership) = timeout(MEMBERSHIP_GOSSIP_INTERVAL, receive(key, &mut rx)).await?? {
        raft.on_gossiped_membership(&membership);
    }
    send(key, raft.complete_membership().as_deref(), &mut tx).await
}

/// Discovers the current members for a controller that must install a snapshot before it can start.
pub(crate) struct MemberDiscovery {
    configured: RaftOptions,
    newest_membership: Option<RaftMembership>,
}

impl MemberDiscovery {
    pub fn new(options: &RaftOptions) -> anyhow::Result<Self> {
        Ok(Self {
            configured: options.clone(),
            newest_membership: membership::load_saved(options)?,
        })
    }

    /// The options with the members as far as they are known. Other joining learners are left out: they have never
    /// requested a vote, and may have no state.
    pub fn options(&self) -> RaftOptions {
        let mut options = self.configured.clone();
        let Some(membership) = self
            .newest_membership
            .as_ref()
            .filter(|_| !self.is_excluded())
        else {
            return options;
        };
        let members = membership
            .iter()
            .filter(|member| {
                member.stage != RaftMemberStage::Joining || member.node == options.node
            })
            .map(|member| {
                let mut configured = self.configured.members.iter();
                // Before the first membership change, each configuration file has its own addresses.
                let configured_member = configured.find(|configured_member| {
                    membership.version == 0 && configured_member.node == member.node
                });
                RaftPeer {
                    address: configured_member.map_or(member.address, |configured_member| {
                        configured_member.address
                    }),
                    ..member.into()
                }
            });
        options.members = members.collect();
        options
    }

    /// Whether the site's membership is known to exclude this controller.
    pub fn is_excluded(&self) -> bool {
        let excludes_this_node =
            |membership: &RaftMembership| membership.get(&self.configured.node).is_none();
        self.newest_membership
            .as_ref()
            .is_some_and(excludes_this_node)
    }

    /// Requests the membership from all known members. Returns whether that has changed [`MemberDiscovery::options`].
    pub async fn refresh(&mut self, endpoint: &QuicEndpoint, key: &MasterKey) -> bool {
        let known_members = self.options().members;
        let configured = self.configured.members.iter();
        let exchanges: Vec<_> = configured
            .filter(|member| !known_members.contains(member))
            .chain(&known_members)
            .filter(|member| member.node != self.configured.node)
            .map(|member| exchange(dial(endpoint, member), key, &member.node, None))
            .collect();
        let memberships = future::join_all(exchanges).await.into_iter().flatten();
        self.newest_membership = memberships
            .chain(self.newest_membership.take())
            .max_by_key(|membership| (membership.life_number, membership.version));
        self.options().members != known_members
    }
}

/// Sends a membership to a controller, and returns that controller's membership.
async fn exchange(
    connecting: impl Future<Output = anyhow::Result<PeerConnection>>,
    key: &MasterKey,
    node: &NodeId,
    own_membership: Option<&RaftMembership>,
) -> Option<RaftMembership> {
    let round_trip = async {
        let connection = connecting.await?;
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Members).await?;
        send(key, own_membership, &mut tx).await?;
        receive(key, &mut rx).await
    };
    timeout(MEMBERSHIP_GOSSIP_INTERVAL, round_trip)
        .await
        .ok()?
        .unwrap_or_else(|error| {
            log::debug!(node:%, error:%; "a controller did not send its list of members");
            None
        })
}

/// Uses Raft's connection to a member, because the transport already tries all its known addresses. Dials any other
/// controller.
async fn connect(
    raft: &RaftHandle,
    endpoint: &QuicEndpoint,
    member: &RaftPeer,
) -> anyhow::Result<PeerConnection> {
    match raft.connection_to(&member.node).await {
        Some(connection) => Ok(connection),
        None => dial(endpoint, member).await,
    }
}

async fn dial(endpoint: &QuicEndpoint, member: &RaftPeer) -> anyhow::Result<PeerConnection> {
    let RaftPeer { node, address, .. } = member;
    let connecting = endpoint.connect(
        *address,
        NodeRole::Controller,
        Some(node),
        ConnectionProfile::Requests,
    );
    Ok(connecting.await?)
}

async fn send(
    key: &MasterKey,
    membership: Option<&RaftMembership>,
    tx: &mut StreamSender,
) -> anyhow::Result<()> {
    let sealed = key.seal(MEMBERSHIP_SEAL_CONTEXT, &serde_json::to_vec(&membership)?);
    tx.send(&SealedRaftMemberList(sealed)).await?;
    quic::finish(tx);
    Ok(())
}

async fn receive(
    key: &MasterKey,
    rx: &mut StreamReceiver,
) -> anyhow::Result<Option<RaftMembership>> {
    let SealedRaftMemberList(sealed) = rx.expect().await?;
    Ok(serde_json::from_slice(
        &key.open(MEMBERSHIP_SEAL_CONTEXT, &sealed)?,
    )?)
}
