//! Raft's messages over QUIC. This node dials one connection to each peer and keeps three streams
//! open on it.
//!
//! Heartbeats and votes have their own stream, so that appends cannot delay them. Only the newest
//! heartbeat (or answer to one) waits, because it contains everything that the older ones said. Those
//! that confirm a read all wait: Raft needs a majority for the same read, and followers that each
//! answered only their newest one would never form it.
//!
//! Appends wait in a limited queue. If it is full, or the peer is away, they are dropped and Raft
//! is reported, which it is designed for.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use izar_common::id::{NodeId, Role};
use izar_common::quic::{Connection, Endpoint, Profile};
use izar_common::tasks;
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{Proposal, RaftBatch};
use izar_state::cluster::members::{Membership, Stage};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::inbox::Inbox;
use super::roster::Roster;
use super::{Member, message};

/// Votes and read-index requests that wait for a peer. An election sends a few; if there are more,
/// the oldest are dropped.
const VOTES: usize = 64;
/// The same for heartbeats that confirm a read, and their answers.
const READS: usize = 64;
/// Bytes of appends and their answers that wait for a peer: twice what Raft keeps in flight.
const BULK_BYTES: usize = 64 << 20;
/// Bytes in one frame of appends, unless a single message is larger.
const FRAME_BYTES: usize = 1 << 20;
/// Batches that wait for the leader. A controller has a handful unsettled; if there are more, the
/// oldest are dropped and sent again later.
const PROPOSALS: usize = 64;
/// Shortest and longest pause between attempts to connect. It doubles each time, and half of it is
/// random.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The connections to all peers. Sending never waits.
#[derive(Debug)]
pub struct Net {
    pub me: u64,
    /// The members in the configuration file.
    pub configured: Vec<Member>,
    /// Whether the list of version 0 is complete.
    pub has_founders: bool,
    /// The newest committed list that this node knows. It may be ahead of the state.
    pub lists: watch::Sender<Arc<Membership>>,
    peers: ArcSwap<BTreeMap<u64, Arc<Peer>>>,
}

#[derive(Debug)]
struct Peer {
    id: u64,
    node: NodeId,
    up: AtomicBool,
    connection: watch::Sender<Option<Connection>>,
    /// Since when there has been no connection.
    away_since: Mutex<Option<Instant>>,
    urgent: Mutex<Urgent>,
    urgent_filled: Notify,
    bulk: Mutex<Bulk>,
    bulk_filled: Notify,
    proposals: Mutex<VecDeque<Bytes>>,
    proposals_filled: Notify,
}

/// Withdraws a shared connection when it is dropped.
struct Unshare<'a>(&'a watch::Sender<Option<Connection>>);

impl Drop for Unshare<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

#[derive(Debug, Default)]
struct Urgent {
    heartbeat: Option<Message>,
    heartbeat_answer: Option<Message>,
    votes: VecDeque<Message>,
    reads: VecDeque<Message>,
}

#[derive(Debug, Default)]
struct Bulk {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl Net {
    /// Prepares a connection to every member except this node.
    pub fn new(roster: Roster, configured: Vec<Member>) -> Self {
        let net = Self {
            me: roster.me,
            configured,
            has_founders: roster.has_founders,
            lists: watch::Sender::new(Arc::new(roster.newest)),
            peers: ArcSwap::default(),
        };
        net.set_peers(&net.members());
        net
    }

    pub fn members(&self) -> Arc<Membership> {
        self.lists.borrow().clone()
    }

    /// Follows a committed list, if it is newer and of this life.
    pub fn learn(&self, list: &Membership) {
        let is_newer = self.lists.send_if_modified(|known| {
            let is_newer = list.life == known.life && list.version > known.version;
            if is_newer {
                self.set_peers(list);
                *known = Arc::new(list.clone());
            }
            is_newer
        });
        if is_newer {
            log::info!(version = list.version, members = list.members.len(), voters = list.voters().len(); "the site's controllers changed");
        }
    }

    fn set_peers(&self, list: &Membership) {
        let before = self.peers.load_full();
        let peers = list.iter().filter(|one| one.id != self.me).map(|one| {
            let kept = before.get(&one.id).cloned();
            (
                one.id,
                kept.unwrap_or_else(|| Arc::new(Peer::new(one.id, one.node.clone()))),
            )
        });
        self.peers.store(Arc::new(peers.collect()));
    }

    /// Returns the peers that cannot be reached, and for how long.
    pub fn away(&self) -> Vec<(NodeId, Duration)> {
        let away =
            |peer: &Arc<Peer>| Some((peer.node.clone(), (*lock(&peer.away_since))?.elapsed()));
        self.peers.load().values().filter_map(away).collect()
    }

    /// Whether this member and the peers that it reaches are a majority.
    pub fn has_majority(&self) -> bool {
        let (members, away) = (self.members(), self.away());
        let voters = || members.at(Stage::Voting);
        let reached = voters().filter(|voter| away.iter().all(|(node, _)| *node != voter.node));
        reached.count() > voters().count() / 2
    }

    /// Raft's number of a peer.
    pub fn id_of(&self, node: &NodeId) -> Option<u64> {
        self.peers
            .load()
            .values()
            .find(|peer| peer.node == *node)
            .map(|peer| peer.id)
    }

    /// Follows the connection to a peer.
    pub fn connection(&self, node: &NodeId) -> Option<watch::Receiver<Option<Connection>>> {
        let peers = self.peers.load();
        let peer = peers.values().find(|peer| peer.node == *node)?;
        Some(peer.connection.subscribe())
    }

    /// Queues messages for sending. What cannot be sent is dropped and reported to `inbox`.
    pub fn send(&self, messages: Vec<Message>, inbox: &Inbox) {
        let peers = self.peers.load();
        for message in messages {
            let Some(peer) = peers.get(&message.to) else {
                continue;
            };
            let delivered = match message.msg_type {
                MessageType::MsgAppend | MessageType::MsgAppendResponse => peer.put_bulk(message),
                _ => {
                    peer.put_urgent(message);
                    true
                }
            };
            if !delivered {
                inbox.unreachable(peer.id);
            }
        }
    }

    /// Queues a batch for the leader. If it is lost, its proposer sends it again.
    pub fn propose(&self, leader: &NodeId, batch: Bytes) {
        let peers = self.peers.load();
        let Some(peer) = peers.values().find(|peer| peer.node == *leader) else {
            return;
        };
        if !peer.up.load(Ordering::Acquire) {
            return;
        }
        push_within(&mut lock(&peer.proposals), PROPOSALS, batch);
        peer.proposals_filled.notify_one();
    }

    /// Keeps a connection to each peer until this future is dropped.
    pub async fn dial_all(self: Arc<Self>, endpoint: Arc<Endpoint>, inbox: Arc<Inbox>) {
        let mut lists = self.lists.subscribe();
        let mut tasks = JoinSet::new();
        let mut dialled = BTreeMap::new();
        loop {
            let peers = self.peers.load_full();
            for (id, peer) in peers.iter() {
                let dial = || {
                    peer.clone()
                        .dial(self.clone(), endpoint.clone(), inbox.clone())
                };
                dialled
                    .entry(*id)
                    .or_insert_with(|| tasks.spawn(tasks::indispensable("raft-peer", dial())));
            }
            dialled.retain(|id, task| {
                let stays = peers.contains_key(id);
                if !stays {
                    task.abort();
                }
                stays
            });
            while tasks.try_join_next().is_some() {}
            let _ = lists.changed().await;
        }
    }

    /// Where to dial a peer. Every other attempt uses the configuration file, so that a site whose
    /// addresses have all changed at once can still form the majority that records them.
    fn address_of(&self, peer: &Peer, failures: u64) -> Option<SocketAddr> {
        let listed = self.members().by_id(peer.id)?.address;
        match self.configured.iter().find(|one| one.node == peer.node) {
            Some(configured) if failures % 2 == 1 => Some(configured.address),
            _ => Some(listed),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no panic while a queue is held")
}

/// Makes room by dropping the oldest.
fn push_within<T>(queue: &mut VecDeque<T>, limit: usize, newest: T) {
    if queue.len() == limit {
        queue.pop_front();
    }
    queue.push_back(newest);
}

impl Peer {
    fn new(id: u64, node: NodeId) -> Self {
        Self {
            id,
            node,
            up: AtomicBool::new(false),
            connection: watch::Sender::new(None),
            away_since: Mutex::new(Some(Instant::now())),
            urgent: Mutex::default(),
            urgent_filled: Notify::new(),
            bulk: Mutex::default(),
            bulk_filled: Notify::new(),
            proposals: Mutex::default(),
            proposals_filled: Notify::new(),
        }
    }

    fn put_urgent(&self, message: Message) {
        let mut urgent = lock(&self.urgent);
        match message.msg_type {
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
                if !message.context.is_empty() =>
            {
                push_within(&mut urgent.reads, READS, message);
            }
            MessageType::MsgHeartbeat => urgent.heartbeat = Some(message),
            MessageType::MsgHeartbeatResponse => urgent.heartbeat_answer = Some(message),
            _ => push_within(&mut urgent.votes, VOTES, message),
        }
        drop(urgent);
        self.urgent_filled.notify_one();
    }

    /// Returns false if something had to be dropped: this message because the peer is away, or the
    /// whole queue, because the peer would refuse whatever follows a gap.
    fn put_bulk(&self, message: Message) -> bool {
        if !self.up.load(Ordering::Acquire) {
            return false;
        }
        let mut bulk = lock(&self.bulk);
        bulk.bytes += message::size(&message);
        bulk.messages.push_back(message);
        let whole = bulk.bytes <= BULK_BYTES;
        if !whole {
            *bulk = Bulk::default();
        }
        drop(bulk);
        self.bulk_filled.notify_one();
        whole
    }

    fn take_urgent(&self) -> Vec<Message> {
        let Urgent {
            heartbeat,
            heartbeat_answer,
            votes,
            reads,
        } = std::mem::take(&mut *lock(&self.urgent));
        votes
            .into_iter()
            .chain(reads)
            .chain(heartbeat)
            .chain(heartbeat_answer)
            .collect()
    }

    /// Takes the messages of the next frame.
    fn take_bulk(&self) -> Vec<Message> {
        let mut bulk = lock(&self.bulk);
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(message) = bulk.messages.front() {
            let size = message::size(message);
            if !taken.is_empty() && bytes + size > FRAME_BYTES {
                break;
            }
            bytes += size;
            bulk.bytes -= size;
            taken.extend(bulk.messages.pop_front());
        }
        taken
    }

    fn forget(&self) {
        drop(self.take_urgent());
        *lock(&self.bulk) = Bulk::default();
        lock(&self.proposals).clear();
    }

    /// Keeps a connection to the peer until this future is dropped.
    async fn dial(self: Arc<Self>, net: Arc<Net>, endpoint: Arc<Endpoint>, inbox: Arc<Inbox>) {
        let mut pause = BACK_OFF.0;
        let mut failures = 0;
        // The task is aborted at a stop, and the connection must end with it.
        let _unshare = Unshare(&self.connection);
        let node = &self.node;
        while let Some(address) = net.address_of(&self, failures) {
            match endpoint
                .connect(address, Role::Controller, Some(node), Profile::Raft)
                .await
            {
                Ok(connection) => {
                    log::info!(peer:% = node; "connected to a peer");
                    (pause, failures) = (BACK_OFF.0, 0);
                    self.up.store(true, Ordering::Release);
                    *lock(&self.away_since) = None;
                    self.connection.send_replace(Some(connection.clone()));
                    let error = self.serve(&connection).await;
                    self.connection.send_replace(None);
                    self.up.store(false, Ordering::Release);
                    *lock(&self.away_since) = Some(Instant::now());
                    connection.close("the stream failed");
                    self.forget();
                    inbox.unreachable(self.id);
                    log::info!(peer:% = node, reason = format!("{error:#}"); "lost a peer");
                }
                Err(error) if failures == 0 => {
                    failures = 1;
                    log::info!(peer:% = node, address:% = address, reason = format!("{error:#}"); "cannot reach a peer");
                }
                Err(_) => failures += 1,
            }
            let jitter = 0.5 + rand::random::<f64>() / 2.0;
            tokio::time::sleep(pause.mul_f64(jitter)).await;
            pause = (pause * 2).min(BACK_OFF.1);
        }
    }

    /// Sends what is queued until the connection fails; returns the reason.
    async fn serve(&self, connection: &Connection) -> anyhow::Error {
        let ended = tokio::select! {
            ended = self.serve_urgent(connection) => ended,
            ended = self.serve_bulk(connection) => ended,
            ended = self.serve_proposals(connection) => ended,
            () = connection.closed() => Err(anyhow::anyhow!("the connection is closed")),
        };
        match ended {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    async fn serve_urgent(
        &self,
        connection: &Connection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(Open::RaftUrgent).await?;
        stream.get_mut().set_priority(1)?;
        loop {
            let messages = self.take_urgent();
            if messages.is_empty() {
                self.urgent_filled.notified().await;
            } else {
                stream
                    .send(&RaftBatch(
                        messages.into_iter().map(message::to_wire).collect(),
                    ))
                    .await?;
            }
        }
    }

    async fn serve_bulk(
        &self,
        connection: &Connection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(Open::RaftBulk).await?;
        loop {
            let messages = self.take_bulk();
            if messages.is_empty() {
                self.bulk_filled.notified().await;
            } else {
                stream
                    .send(&RaftBatch(
                        messages.into_iter().map(message::to_wire).collect(),
                    ))
                    .await?;
            }
        }
    }

    async fn serve_proposals(
        &self,
        connection: &Connection,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut stream = connection.open_uni(Open::Propose).await?;
        loop {
            let batch = lock(&self.proposals).pop_front();
            match batch {
                None => self.proposals_filled.notified().await,
                Some(batch) => stream.send(&Proposal(batch.to_vec())).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Net {
        /// The connections of member 1.
        pub fn among(ids: &[u64]) -> Self {
            let member = |id: u64| Member {
                id,
                node: NodeId::new(&format!("c{id}")).unwrap(),
                address: "127.0.0.1:1".parse().unwrap(),
            };
            let members: Vec<_> = ids.iter().copied().map(member).collect();
            let roster = Roster {
                me: 1,
                newest: crate::raft::roster::configured(&members, 1),
                has_founders: true,
            };
            Self::new(roster, members)
        }
    }

    fn net(up: bool) -> Net {
        let net = Net::among(&[1, 2]);
        net.peers.load()[&2].up.store(up, Ordering::Release);
        net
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
        let (net, inbox) = (net(true), Inbox::default());
        net.send(
            (1..=3)
                .map(|i| message(MessageType::MsgHeartbeat, i, 0))
                .collect(),
            &inbox,
        );
        let waiting = net.peers.load()[&2].take_urgent();
        assert_eq!(waiting.iter().map(|m| m.commit).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn heartbeats_that_confirm_reads_do_not_replace_each_other() {
        for kind in [MessageType::MsgHeartbeat, MessageType::MsgHeartbeatResponse] {
            let (net, inbox) = (net(true), Inbox::default());
            let confirming = |read: u8| Message {
                context: vec![read].into(),
                ..message(kind, 0, 0)
            };
            net.send((0..=READS as u8).map(confirming).collect(), &inbox);
            let waiting = net.peers.load()[&2].take_urgent();
            assert!(waiting.iter().map(|m| m.context[0]).eq(1..=READS as u8));
        }
    }

    #[test]
    fn a_full_queue_drops_its_appends_and_tells_raft() {
        let (net, inbox) = (net(true), Inbox::default());
        let append = |i| message(MessageType::MsgAppend, i, BULK_BYTES / 3);
        net.send((1..=2).map(append).collect(), &inbox);
        assert!(inbox.take(std::time::Instant::now()).unreachable.is_empty());
        net.send(vec![append(3)], &inbox);
        assert!(
            inbox
                .take(std::time::Instant::now())
                .unreachable
                .contains(&2)
        );
        assert!(net.peers.load()[&2].take_bulk().is_empty());
        assert_eq!(lock(&net.peers.load()[&2].bulk).bytes, 0);
    }

    #[test]
    fn appends_to_a_peer_that_is_away_are_dropped_and_raft_is_told() {
        let (net, inbox) = (net(false), Inbox::default());
        net.send(vec![message(MessageType::MsgAppend, 1, 0)], &inbox);
        assert!(
            inbox
                .take(std::time::Instant::now())
                .unreachable
                .contains(&2)
        );
        assert!(net.peers.load()[&2].take_bulk().is_empty());
    }
}
