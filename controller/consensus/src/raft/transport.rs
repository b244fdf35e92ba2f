//! The Raft transport, over QUIC. This node dials one connection to each peer and keeps three streams open on it:
//! control messages, appends, and forwarded proposals.
//!
//! Heartbeats and votes use the control stream, so that appends cannot delay them. Only the newest heartbeat (or
//! heartbeat response) is queued, because it contains everything that the older ones said. Heartbeats that confirm a
//! read index are all queued: Raft needs a majority for the same read, and followers that each responded only to their
//! newest one would never form it.
//!
//! Appends wait in a bounded queue. If it is full, or the peer is unreachable, they are dropped and raft-rs gets
//! `report_unreachable`. Raft tolerates such losses.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use izar_common::backoff::ExponentialBackoff;
use izar_common::id::{NodeId, NodeRole};
use izar_common::quic::{ConnectionProfile, PeerConnection, QuicEndpoint};
use izar_common::tasks;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::{ForwardedProposal, RaftMessageBatch};
use izar_state::cluster::members::{RaftMemberStage, RaftMembership};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::inbox::RaftInbox;
use super::membership::StartupMembership;
use super::{RaftPeer, message};

/// Votes and read-index requests that wait for a peer. An election sends a few; if there are more,
/// the oldest are dropped.
const MAX_OUTBOX_VOTES: usize = 64;
/// Heartbeats that confirm a read index, and their responses, that wait for a peer. If there are more, the oldest are
/// dropped.
const MAX_OUTBOX_READ_INDEX_HEARTBEATS: usize = 64;
/// Bytes of appends and append responses that wait for a peer: twice what Raft keeps in flight.
const MAX_OUTBOX_APPEND_BYTES: usize = 64 << 20;
/// Bytes in one frame of appends, unless a single message is larger.
const MAX_APPEND_FRAME_BYTES: usize = 1 << 20;
/// Batches that wait to be forwarded to the leader. A controller has a handful in flight; if there are more, the oldest
/// are dropped and sent again later.
const MAX_QUEUED_PROPOSAL_BATCHES: usize = 64;
/// Minimum and maximum backoff between attempts to connect. It doubles each time, and half of it is jitter.
const RECONNECT_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_secs(1));

/// The connections to all peers. Sending never waits.
#[derive(Debug)]
pub struct RaftTransport {
    pub own_id: u64,
    /// The members in the configuration file.
    pub configured_members: Vec<RaftPeer>,
    /// Whether the membership of version 0, which comes from the configuration file, has all initial members.
    pub has_all_initial_members: bool,
    /// The newest committed membership that this node knows. It may be ahead of the state.
    pub membership_watch: watch::Sender<Arc<RaftMembership>>,
    peers: ArcSwap<BTreeMap<u64, Arc<PeerOutbox>>>,
}

#[derive(Debug)]
struct PeerOutbox {
    id: u64,
    node: NodeId,
    is_connected: AtomicBool,
    connection: watch::Sender<Option<PeerConnection>>,
    /// Since when there has been no connection.
    unreachable_since: Mutex<Option<Instant>>,
    control_queue: Mutex<OutboxControlMessageQueue>,
    control_queued: Notify,
    appends: Mutex<OutboxAppendQueue>,
    appends_queued: Notify,
    proposals: Mutex<VecDeque<Bytes>>,
    proposals_queued: Notify,
}

/// Clears a peer's published connection when it is dropped.
struct ClearConnectionOnDrop<'a>(&'a watch::Sender<Option<PeerConnection>>);

impl Drop for ClearConnectionOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

#[derive(Debug, Default)]
struct OutboxControlMessageQueue {
    heartbeat: Option<Message>,
    heartbeat_response: Option<Message>,
    votes: VecDeque<Message>,
    read_heartbeats: VecDeque<Message>,
}

#[derive(Debug, Default)]
struct OutboxAppendQueue {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl RaftTransport {
    /// Prepares a connection to every member except this node.
    pub fn new(initial: StartupMembership, configured_members: Vec<RaftPeer>) -> Self {
        let transport = Self {
            own_id: initial.own_id,
            configured_members,
            has_all_initial_members: initial.has_all_initial_members,
            membership_watch: watch::Sender::new(Arc::new(initial.newest)),
            peers: ArcSwap::default(),
        };
        transport.set_peers(&transport.membership());
        transport
    }

    pub fn membership(&self) -> Arc<RaftMembership> {
        self.membership_watch.borrow().clone()
    }

    /// Adopts a committed membership, if it is newer and of this life.
    pub fn update_membership(&self, membership: &RaftMembership) {
        let is_newer = self.membership_watch.send_if_modified(|current| {
            let is_newer = membership.life_number == current.life_number
                && membership.version > current.version;
            if is_newer {
                self.set_peers(membership);
                *current = Arc::new(membership.clone());
            }
            is_newer
        });
        if is_newer {
            log::info!(version = membership.version, members = membership.members.len(), voters = membership.voters().len(); "the site's controllers changed");
        }
    }

    fn set_peers(&self, membership: &RaftMembership) {
        let old_peers = self.peers.load_full();
        let peers = membership
            .iter()
            .filter(|member| member.id != self.own_id)
            .map(|member| {
                let existing = old_peers.get(&member.id).cloned();
                (
                    member.id,
                    existing.unwrap_or_else(|| {
                        Arc::new(PeerOutbox::new(member.id, member.node.clone()))
                    }),
                )
            });
        self.peers.store(Arc::new(peers.collect()));
    }

    /// Returns the peers that cannot be reached, and for how long.
    pub fn unreachable_peers(&self) -> Vec<(NodeId, Duration)> {
        let unreachable_for = |peer: &Arc<PeerOutbox>| {
            Some((
                peer.node.clone(),
                (*lock(&peer.unreachable_since))?.elapsed(),
            ))
        };
        self.peers
            .load()
            .values()
            .filter_map(unreachable_for)
            .collect()
    }

    /// Whether this member and the peers that it reaches are a majority of the voters.
    pub fn has_majority(&self) -> bool {
        let membership = self.membership();
        let unreachable_peers = self.unreachable_peers();
        let voters = || membership.in_stage(RaftMemberStage::Voting);
        let reached = voters().filter(|voter| {
            unreachable_peers
                .iter()
                .all(|(node, _)| *node != voter.node)
        });
        reached.count() > voters().count() / 2
    }

    /// The Raft id of a peer.
    pub fn id_of(&self, node: &NodeId) -> Option<u64> {
        self.peers
            .load()
            .values()
            .find(|peer| peer.node == *node)
            .map(|peer| peer.id)
    }

    /// Watches the connection to a peer.
    pub fn watch_connection(
        &self,
        node: &NodeId,
    ) -> Option<watch::Receiver<Option<PeerConnection>>> {
        let peers = self.peers.load();
        let peer = peers.values().find(|peer| peer.node == *node)?;
        Some(peer.connection.subscribe())
    }

    /// Queues messages for sending. If an append is dropped, its peer is reported to `inbox` as unreachable.
    pub fn send(&self, messages: Vec<Message>, inbox: &RaftInbox) {
        let peers = self.peers.load();
        for message in messages {
            let Some(peer) = peers.get(&message.to) else {
                continue;
            };
            let is_queued = match message.msg_type {
                MessageType::MsgAppend | MessageType::MsgAppendResponse => {
                    peer.queue_append(message)
                }
                _ => {
                    peer.queue_control(message);
                    true
                }
            };
            if !is_queued {
                inbox.report_unreachable(peer.id);
            }
        }
    }

    /// Queues a batch for the leader. If it is lost, its proposer sends it again.
    pub fn forward_proposal(&self, leader: &NodeId, batch: Bytes) {
        let peers = self.peers.load();
        let Some(peer) = peers.values().find(|peer| peer.node == *leader) else {
            return;
        };
        if !peer.is_connected.load(Ordering::Acquire) {
            return;
        }
        push_bounded(
            &mut lock(&peer.proposals),
            MAX_QUEUED_PROPOSAL_BATCHES,
            batch,
        );
        peer.proposals_queued.notify_one();
    }

    /// Keeps a connection to each peer until this future is dropped.
    pub async fn dial_all(self: Arc<Self>, endpoint: Arc<QuicEndpoint>, inbox: Arc<RaftInbox>) {
        let mut membership_watch = self.membership_watch.subscribe();
        let mut tasks = JoinSet::new();
        let mut dial_tasks = BTreeMap::new();
        loop {
            let peers = self.peers.load_full();
            for (id, peer) in peers.iter() {
                let dial = || {
                    peer.clone()
                        .dial(self.clone(), endpoint.clone(), inbox.clone())
                };
                dial_tasks.entry(*id).or_insert_with(|| {
                    tasks.spawn(tasks::process_critical_until_done("raft-peer", dial()))
                });
            }
            dial_tasks.retain(|id, task| {
                let is_member = peers.contains_key(id);
                if !is_member {
                    task.abort();
                }
                is_member
            });
            while tasks.try_join_next().is_some() {}
            let _ = membership_watch.changed().await;
        }
    }

    /// Where to dial a peer. Every other attempt uses the configuration file, so that a site whose
    /// addresses have all changed at once can still form the majority that records them.
    fn address_of(&self, peer: &PeerOutbox, failures: u64) -> Option<SocketAddr> {
        let replicated_address = self.membership().by_id(peer.id)?.address;
        match self
            .configured_members
            .iter()
            .find(|member| member.node == peer.node)
        {
            Some(configured) if failures % 2 == 1 => Some(configured.address),
            _ => Some(replicated_address),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no panic while a queue is held")
}

/// Appends to a bounded queue, and drops the oldest item if it is full.
fn push_bounded<T>(queue: &mut VecDeque<T>, limit: usize, newest: T) {
    if queue.len() == limit {
        queue.pop_front();
    }
    queue.push_back(newest);
}

impl PeerOutbox {
    fn new(id: u64, node: NodeId) -> Self {
        Self {
            id,
            node,
            is_connected: AtomicBool::new(false),
            connection: watch::Sender::new(None),
            unreachable_since: Mutex::new(Some(Instant::now())),
            control_queue: Mutex::default(),
            control_queued: Notify::new(),
            appends: Mutex::default(),
            appends_queued: Notify::new(),
            proposals: Mutex::default(),
            proposals_queued: Notify::new(),
        }
    }

    fn queue_control(&self, message: Message) {
        let mut control_queue = lock(&self.control_queue);
        match message.msg_type {
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
                if !message.context.is_empty() =>
            {
                push_bounded(
                    &mut control_queue.read_heartbeats,
                    MAX_OUTBOX_READ_INDEX_HEARTBEATS,
                    message,
                );
            }
            MessageType::MsgHeartbeat => control_queue.heartbeat = Some(message),
            MessageType::MsgHeartbeatResponse => control_queue.heartbeat_response = Some(message),
            _ => push_bounded(&mut control_queue.votes, MAX_OUTBOX_VOTES, message),
        }
        drop(control_queue);
        self.control_queued.notify_one();
    }

    /// Returns false if something had to be dropped: this message because the peer is unreachable, or the whole queue
    /// on overflow, because the peer would reject whatever follows a gap.
    fn queue_append(&self, message: Message) -> bool {
        if !self.is_connected.load(Ordering::Acquire) {
            return false;
        }
        let mut appends = lock(&self.appends);
        appends.bytes += message::message_size(&message);
        appends.messages.push_back(message);
        let fits = appends.bytes <= MAX_OUTBOX_APPEND_BYTES;
        if !fits {
            *appends = OutboxAppendQueue::default();
        }
        drop(appends);
        self.appends_queued.notify_one();
        fits
    }

    fn take_control(&self) -> Vec<Message> {
        let OutboxControlMessageQueue {
            heartbeat,
            heartbeat_response,
            votes,
            read_heartbeats,
        } = std::mem::take(&mut *lock(&self.control_queue));
        votes
            .into_iter()
            .chain(read_heartbeats)
            .chain(heartbeat)
            .chain(heartbeat_response)
            .collect()
    }

    /// Takes the messages of the next frame.
    fn take_appends(&self) -> Vec<Message> {
        let mut appends = lock(&self.appends);
        let mut frame = Vec::new();
        let mut bytes = 0;
        while let Some(message) = appends.messages.front() {
            let size = message::message_size(message);
            if !frame.is_empty() && bytes + size > MAX_APPEND_FRAME_BYTES {
                break;
            }
            bytes += size;
            appends.bytes -= size;
            frame.extend(appends.messages.pop_front());
        }
        frame
    }

    fn clear_queues(&self) {
        drop(self.take_control());
        *lock(&self.appends) = OutboxAppendQueue::default();
        lock(&self.proposals).clear();
    }

    /// Keeps a connection to the peer until this future is dropped.
    async fn dial(
        self: Arc<Self>,
        transport: Arc<RaftTransport>,
        endpoint: Arc<QuicEndpoint>,
        inbox: Arc<RaftInbox>,
    ) {
        let mut backoff =
            ExponentialBackoff::new(RECONNECT_BACKOFF_RANGE.0, RECONNECT_BACKOFF_RANGE.1);
        let mut failures = 0;
        // The task is aborted at shutdown, and the connection must end with it.
        let _clear_on_drop = ClearConnectionOnDrop(&self.connection);
        let node = &self.node;
        while let Some(address) = transport.address_of(&self, failures) {
            match endpoint
                .connect(
                    address,
                    NodeRole::Controller,
                    Some(node),
                    ConnectionProfile::Raft,
                )
                .await
            {
                Ok(connection) => {
                    log::info!(peer:% = node; "connected to a peer");
                    backoff.reset();
                    failures = 0;
                    self.is_connected.store(true, Ordering::Release);
                    *lock(&self.unreachable_since) = None;
                    self.connection.send_replace(Some(connection.clone()));
                    let error = self.send_until_failure(&connection).await;
                    self.connection.send_replace(None);
                    self.is_connected.store(false, Ordering::Release);
                    *lock(&self.unreachable_since) = Some(Instant::now());
                    connection.close("the stream failed");
                    self.clear_queues();
                    inbox.report_unreachable(self.id);
                    log::info!(peer:% = node, reason = format!("{error:#}"); "lost a peer");
                }
                Err(error) if failures == 0 => {
                    failures = 1;
                    log::info!(peer:% = node, address:% = address, reason = format!("{error:#}"); "cannot reach a peer");
                }
                Err(_) => failures += 1,
            }
            tokio::time::sleep(backoff.next_jittered_delay(rand::random())).await;
        }
    }

    /// Sends what is queued until the connection fails; returns the reason.
    async fn send_until_failure(&self, connection: &PeerConnection) -> anyhow::Error {
        let outcome = tokio::select! {
            outcome = self.send_control(connection) => outcome,
            outcome = self.send_appends(connection) => outcome,
            outcome = self.send_proposals(connection) => outcome,
            () = connection.closed() => Err(anyhow::anyhow!("the connection is closed")),
        };
        match outcome {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    async fn send_control(
        &self,
        connection: &PeerConnection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(StreamKind::RaftUrgent).await?;
        stream.get_mut().set_priority(1)?;
        loop {
            let messages = self.take_control();
            if messages.is_empty() {
                self.control_queued.notified().await;
            } else {
                stream
                    .send(&RaftMessageBatch(
                        messages.into_iter().map(message::to_wire).collect(),
                    ))
                    .await?;
            }
        }
    }

    async fn send_appends(
        &self,
        connection: &PeerConnection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(StreamKind::RaftBulk).await?;
        loop {
            let messages = self.take_appends();
            if messages.is_empty() {
                self.appends_queued.notified().await;
            } else {
                stream
                    .send(&RaftMessageBatch(
                        messages.into_iter().map(message::to_wire).collect(),
                    ))
                    .await?;
            }
        }
    }

    async fn send_proposals(
        &self,
        connection: &PeerConnection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(StreamKind::Propose).await?;
        loop {
            let batch = lock(&self.proposals).pop_front();
            match batch {
                None => self.proposals_queued.notified().await,
                Some(batch) => stream.send(&ForwardedProposal(batch.to_vec())).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RaftTransport {
        /// The connections of member 1.
        pub fn among(ids: &[u64]) -> Self {
            let member = |id: u64| RaftPeer {
                id,
                node: NodeId::new(&format!("c{id}")).unwrap(),
                address: "127.0.0.1:1".parse().unwrap(),
            };
            let members: Vec<_> = ids.iter().copied().map(member).collect();
            let startup_membership = StartupMembership {
                own_id: 1,
                newest: crate::raft::membership::configured_membership(&members, 1),
                has_all_initial_members: true,
            };
            Self::new(startup_membership, members)
        }
    }

    fn net(up: bool) -> RaftTransport {
        let transport = RaftTransport::among(&[1, 2]);
        transport.peers.load()[&2]
            .is_connected
            .store(up, Ordering::Release);
        transport
    }

    fn message(kind: MessageType, commit: u64, bytes: usize) -> Message {
        let mut entry = raft::eraftpb::Entry::default();
        entry.data = vec![0; bytes].into();
        let entries = vec![entry].into();
        Message {
            msg_type: kind,
            to: 2,
            commit,
            entries,
            ..Message::default()
        }
    }

    #[test]
    fn only_the_newest_heartbeat_waits() {
        let transport = net(true);
        let inbox = RaftInbox::default();
        transport.send(
            (1..=3)
                .map(|i| message(MessageType::MsgHeartbeat, i, 0))
                .collect(),
            &inbox,
        );
        let waiting = transport.peers.load()[&2].take_control();
        assert_eq!(waiting.iter().map(|m| m.commit).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn heartbeats_that_confirm_reads_do_not_replace_each_other() {
        for kind in [MessageType::MsgHeartbeat, MessageType::MsgHeartbeatResponse] {
            let transport = net(true);
            let inbox = RaftInbox::default();
            let confirming = |read: u8| Message {
                context: vec![read].into(),
                ..message(kind, 0, 0)
            };
            transport.send(
                (0..=MAX_OUTBOX_READ_INDEX_HEARTBEATS as u8)
                    .map(confirming)
                    .collect(),
                &inbox,
            );
            let waiting = transport.peers.load()[&2].take_control();
            assert!(
                waiting
                    .iter()
                    .map(|m| m.context[0])
                    .eq(1..=MAX_OUTBOX_READ_INDEX_HEARTBEATS as u8)
            );
        }
    }

    #[test]
    fn a_full_queue_drops_its_appends_and_tells_raft() {
        let transport = net(true);
        let inbox = RaftInbox::default();
        let append = |i| message(MessageType::MsgAppend, i, MAX_OUTBOX_APPEND_BYTES / 3);
        transport.send((1..=2).map(append).collect(), &inbox);
        assert!(
            inbox
                .take(std::time::Instant::now())
                .unreachable_peers
                .is_empty()
        );
        transport.send(vec![append(3)], &inbox);
        assert!(
            inbox
                .take(std::time::Instant::now())
                .unreachable_peers
                .contains(&2)
        );
        assert!(transport.peers.load()[&2].take_appends().is_empty());
        assert_eq!(lock(&transport.peers.load()[&2].appends).bytes, 0);
    }

    #[test]
    fn appends_to_a_peer_that_is_away_are_dropped_and_raft_is_told() {
        let transport = net(false);
        let inbox = RaftInbox::default();
        transport.send(vec![message(MessageType::MsgAppend, 1, 0)], &inbox);
        assert!(
            inbox
                .take(std::time::Instant::now())
                .unreachable_peers
                .contains(&2)
        );
        assert!(transport.peers.load()[&2].take_appends().is_empty());
    }
}
