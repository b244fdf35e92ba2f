//! Raft, on top of raft-rs: a handle to propose commands and to read the state, and the server behind it.
//!
//! One command takes this path:
//!
//! 1. `proposer` puts it into a batch, and passes the batch to the leader's `inbox`, through `transport` if this node
//!    is a follower.
//! 2. `raft_loop` steps the `node`, which appends the batch as one log entry and replicates it.
//! 3. `log_writer` persists the entry with an fsync on each member. Only then does a follower acknowledge it.
//! 4. `applier` applies the committed entry to the state in memory, and replies to the caller.
//! 5. `flusher` writes the changed state to disk. From then on, `compaction` may drop the entry.
//!
//! The raft loop, the log writer, the applier and the flusher run on their own threads, so that a busy executor never
//! causes an election. Tasks talk to the peers. If log or state fail to reach the disk, or one of the threads panics,
//! the process ends, because it would otherwise acknowledge what is not stored. Only the applier changes the state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::ensure;
use izar_common::clock::{Hlc, HybridClock};
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::quic::{self, QuicEndpoint};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::level::OLDEST_SERVED_LEVEL;
use izar_common::wire::peer::{ForwardedProposal, RaftMessageBatch};
use izar_common::{events, wire};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod applier;
pub mod audit_tail;
mod caller;
mod compaction;
mod compaction_holds;
pub mod disk_space;
mod election_throttle;
mod flusher;
mod health;
mod inbox;
mod log;
mod log_writer;
mod logger;
mod marker;
pub(crate) mod membership;
mod message;
mod node;
mod proposer;
mod purge;
mod raft_loop;
mod read_index;
pub mod rebuild;
pub mod reports;
mod rollback;
mod served_level;
mod start;
mod state_digests;
pub mod terms;
mod transport;

use izar_disk::StoreReader;
use izar_state::cluster::level::ProgramVersion;
use izar_state::cluster::members::RaftMembership;
use izar_state::command::{
    Command, CommandBatch, CommandRejection, CommandReply, ControllerIncarnation,
};
use izar_state::{ReplicatedConfig, ReplicatedState};

use crate::texts::{self, SealedTextStore};
pub use applier::set_apply_observer;
pub use caller::on_behalf_of;
pub use health::{ApplyProgress, NotReadyReason};
use inbox::RaftInbox;
pub use log::LogPosition;
pub use log::{LogContents, read as read_log};
pub use marker::{DataDirStatus, data_dir_status};
use proposer::QueuedProposal;
pub use rollback::DiskRollbackRecovery;
pub use state_digests::StateDigests;
use transport::RaftTransport;

/// Raft's log in the data directory.
const RAFT_LOG_FILE: &str = "raft.redb";
/// The state in the data directory.
const STATE_DATABASE_FILE: &str = "state.redb";
/// The folder of audit segments in the data directory.
const AUDIT_SEGMENTS_DIR: &str = "audit";
/// The folder of texts in the data directory.
const TEXT_STORE_DIR: &str = "texts";

/// How a member is configured.
#[derive(Debug, Clone)]
pub struct RaftOptions {
    pub data_dir: PathBuf,
    pub cluster: ClusterId,
    pub site: SiteId,
    pub node: NodeId,
    /// The members in the configuration, this node among them. [`RaftHandle::membership`] has the current ones.
    pub members: Vec<RaftPeer>,
    pub tick_interval: Duration,
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// This member's program. It stops if the group's feature level is higher than it knows.
    pub program_version: ProgramVersion,
    /// Bytes of the log that are retained for an unreachable member.
    pub max_log_bytes: u64,
    /// How long audit records are kept at least, in milliseconds.
    pub audit_retention_ms: u64,
    /// The other site, if there is one.
    pub partner: Option<SiteId>,
}

impl RaftOptions {
    /// The options that a controller's configuration sets.
    pub fn new(config: &izar_config::Config) -> Self {
        Self {
            data_dir: config.data_dir.clone(),
            cluster: config.cluster.clone(),
            site: config.site.clone(),
            node: config.node.clone(),
            members: config
                .members
                .iter()
                .map(|m| RaftPeer {
                    id: m.id,
                    node: m.node.clone(),
                    address: m.address,
                })
                .collect(),
            tick_interval: Duration::from_millis(config.raft.tick_ms),
            election_ticks: config.raft.election_ticks,
            heartbeat_ticks: config.raft.heartbeat_ticks,
            program_version: ProgramVersion::current(),
            max_log_bytes: config.raft.log_mib << 20,
            audit_retention_ms: config.audit.retention_days * 86_400_000,
            partner: config.partner.as_ref().map(|partner| partner.site.clone()),
        }
    }

    /// The name of this controller's folder in a tenant's storage. It contains the life number, so a restored
    /// controller gets a new folder, and does not erase the texts that were stored after its backup.
    ///
    /// A copy for a restore drill (`izar restore --drill`) must not touch the tenants' real storage. It gets an
    /// absolute path in its data directory, which `Path::join` puts in place of the storage's path.
    pub fn storage_folder(&self, state: &ReplicatedState) -> String {
        if izar_config::drill::is_marked(&self.data_dir) {
            let drill_storage = std::path::absolute(self.data_dir.join("storage"));
            return drill_storage
                .expect("the directory exists")
                .display()
                .to_string();
        }
        let life_number = state.life_number();
        format!("{}-{}-{}.{life_number}", self.cluster, self.site, self.node)
    }

    /// Opens this member's text store. `state` says which texts exist.
    fn open_texts(
        &self,
        state: &ReplicatedState,
        incarnation: Option<u64>,
    ) -> anyhow::Result<texts::SealedTextStoreWriter> {
        let texts_dir = self.data_dir.join(TEXT_STORE_DIR);
        let config = state.config_snapshot();
        let folder_name = self.storage_folder(state);
        let referenced_texts = state.texts().map(|(tenant, id)| (tenant.clone(), id));
        texts::SealedTextStoreWriter::open(
            texts_dir,
            folder_name,
            incarnation,
            &config,
            referenced_texts,
        )
    }
}

/// A member of the Raft group, which may be this node: its Raft id, name and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftPeer {
    /// Its Raft id, from 1; never reused.
    pub id: u64,
    pub node: NodeId,
    pub address: SocketAddr,
}

/// The current leader, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeadershipStatus {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// Since when this node has known no leader.
    pub leaderless_since: Option<Instant>,
}

/// A proposal or a read index got no quorum in time. The caller may try again; a proposal may still take effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RaftUnavailableError {
    pub reason: String,
}

/// A handle to the replicated state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RaftHandle {
    proposals: mpsc::Sender<QueuedProposal>,
    read_requests: mpsc::Sender<oneshot::Sender<()>>,
    config: watch::Receiver<Arc<ReplicatedConfig>>,
    leadership: watch::Receiver<LeadershipStatus>,
    state: izar_state::SharedReplicatedState,
    applied_index: watch::Receiver<u64>,
    text_store: SealedTextStore,
    audit_tail: Arc<audit_tail::AuditTail>,
    durable: FlushedStateReader,
    state_digests: watch::Receiver<StateDigests>,
    needs_snapshot: watch::Receiver<bool>,
    origin: ControllerIncarnation,
    clock: Arc<HybridClock>,
    transport: Arc<transport::RaftTransport>,
    in_flight: Arc<proposer::InFlightProposalBatches>,
    health: Arc<health::RaftReadinessFlags>,
    rollback_recovery: Arc<DiskRollbackRecovery>,
    peer_reports: Arc<reports::PeerReportExchange>,
    disk_space: Arc<disk_space::DiskSpaceTracker>,
    inbox: Arc<RaftInbox>,
    has_partner: bool,
    /// Held while this member proposes a step towards the level at which a site serves.
    rise_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Read access to the flushed state, for snapshots and backups.
#[derive(Debug, Clone)]
struct FlushedStateReader {
    reader: StoreReader,
    term_reader: log::LogTermReader,
    /// The applied index of the state on disk.
    flushed_index: watch::Receiver<u64>,
}

/// How long a reader waits for the state on disk, which is normally a tenth of a second behind the state in memory.
const STATE_FLUSH_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `transfer_leadership` waits for a new leader to become known. An election takes at most this long when a
/// follower campaigns at once, as after a leadership transfer.
const TRANSFER_ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long callers wait for a leader while a majority is connected. With split votes or slow disks, an
/// election takes several rounds.
const LEADER_WAIT_TIMEOUT: Duration = proposer::PROPOSAL_TIMEOUT;

/// How long callers wait for a leader without a connected majority. A controller that has only restarted is back by
/// then.
const NO_QUORUM_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How often waiting callers check whether a majority is still connected.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a leadership transfer may take; normally it takes milliseconds.
pub const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, the leadership transfer is tried again, possibly to another follower. It is far longer than an
/// election takes when the transferee campaigns at once.
const LEADERSHIP_TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl RaftHandle {
    /// Opens the data directory and joins the group. Must be called within a tokio runtime.
    pub fn start(
        options: RaftOptions,
        endpoint: Arc<QuicEndpoint>,
        clock: Arc<HybridClock>,
    ) -> anyhow::Result<(Self, RaftServer)> {
        let data_dir = start::open(&options)?;
        Ok(start::run(&options, data_dir, &endpoint, clock))
    }

    /// Proposes a command; returns its reply once this node has applied it.
    ///
    /// `RaftUnavailableError` does not mean that nothing happened: a leader may have received the command and may still commit
    /// it, once. The same is true if this future is dropped.
    pub async fn propose(&self, command: Command) -> Result<CommandReply, RaftUnavailableError> {
        if command.estimated_bytes() > proposer::MAX_COMMAND_BYTES {
            let limit = proposer::MAX_COMMAND_BYTES as u64;
            return Ok(CommandReply::Rejected(CommandRejection::Full {
                what: "bytes of a command".into(),
                limit,
            }));
        }
        if !self.is_at_served_level() {
            // Boxed, because it is rare, and would make every caller's future larger.
            Box::pin(self.rise_to_served_level()).await?;
        }
        // This node's own state is enough: the feature level never falls, so every member that applies the command
        // has reached it before.
        let needed = command.level();
        let level = if command.is_site_local() {
            self.state.read(ReplicatedState::level)
        } else {
            self.state.read(ReplicatedState::shared_feature_level)
        };
        if needed > level {
            if level < OLDEST_SERVED_LEVEL {
                let reason = NotReadyReason::OldData.to_string();
                return Err(RaftUnavailableError { reason });
            }
            return Ok(CommandReply::Rejected(CommandRejection::Level {
                needed,
                level,
            }));
        }
        proposer::propose(&self.proposals, caller::attach_caller(command), None).await
    }

    /// Whether this controller's configuration names another site. The state knows that only once there is a leader.
    pub fn is_partner_configured(&self) -> bool {
        self.has_partner
    }

    /// Proposes `Expire` with a timestamp that the caller has checked, so that a clock jump cannot come between.
    pub async fn propose_expire(&self, at: Hlc) -> Result<CommandReply, RaftUnavailableError> {
        proposer::propose(&self.proposals, Command::Expire, Some(at)).await
    }

    /// Makes the next read linearizable: returns once this node has applied everything that was committed when this was
    /// called.
    pub async fn read_index(&self) -> Result<(), RaftUnavailableError> {
        read_index::wait_until_applied(&self.read_requests).await
    }

    /// Does a read index, and waits until this node has flushed the state up to it. Returns a reader of the state on
    /// disk.
    pub async fn wait_for_flush(&self) -> Result<StoreReader, RaftUnavailableError> {
        self.read_index().await?;
        let applied_index = self.state.applied();
        let mut flushed_index = self.durable.flushed_index.clone();
        let caught_up = tokio::time::timeout(
            STATE_FLUSH_WAIT_TIMEOUT,
            flushed_index.wait_for(|flushed_index| *flushed_index >= applied_index),
        )
        .await;
        match caught_up {
            Ok(Ok(_)) => Ok(self.durable.reader.clone()),
            Ok(Err(_)) => Err(RaftUnavailableError {
                reason: "this controller is stopping".into(),
            }),
            Err(_) => Err(RaftUnavailableError {
                reason: "this controller's disk is far behind".into(),
            }),
        }
    }

    /// Returns a reader of the state that is on this node's disk now. All of it is committed, but other nodes may have
    /// more.
    pub fn disk_reader(&self) -> StoreReader {
        self.durable.reader.clone()
    }

    /// The term of a recent entry. Blocks on the disk.
    pub(crate) fn term_of(&self, index: u64) -> anyhow::Result<u64> {
        self.durable.term_reader.term_at(index)
    }

    /// Holds back log compaction for a member that is installing a snapshot. Repeat it while the transfer runs.
    pub(crate) fn hold_compaction_for(&self, node: &NodeId) {
        if let Some(id) = self.transport.id_of(node) {
            self.inbox.request_compaction_hold(id);
        }
    }

    /// Resolves when the leader has compacted entries that this member still needs. The member must then restart and
    /// install a snapshot (`rebuild::mark_needs_snapshot`).
    pub async fn wait_until_snapshot_needed(&self) {
        if self
            .needs_snapshot
            .clone()
            .wait_for(|needs_snapshot| *needs_snapshot)
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }

    /// Whether this member's data directory was rolled back, and how far the recovery is.
    pub fn rollback_recovery(&self) -> &DiskRollbackRecovery {
        &self.rollback_recovery
    }

    /// If this node is the leader, transfers leadership to one of the `candidates` and waits for that. Returns the new
    /// leader, or `None` after `timeout`, if no candidate is a member, or without a quorum.
    pub async fn transfer_leadership(
        &self,
        timeout: Duration,
        candidates: &[NodeId],
    ) -> Option<NodeId> {
        let mut leadership = self.leadership();
        let candidates: BTreeSet<u64> = candidates
            .iter()
            .filter_map(|node| self.transport.id_of(node))
            .collect();
        let transferring = async {
            while leadership.borrow_and_update().is_leader && !candidates.is_empty() {
                self.inbox.request_leadership_transfer(candidates.clone());
                let _ = tokio::time::timeout(
                    LEADERSHIP_TRANSFER_RETRY_INTERVAL,
                    leadership.wait_for(|status| !status.is_leader),
                )
                .await;
                // The new leader becomes known with its first message.
                let _ = tokio::time::timeout(
                    TRANSFER_ELECTION_TIMEOUT,
                    leadership.wait_for(|status| status.leader.is_some()),
                )
                .await;
            }
            // An election may have been under way before.
            let _ = tokio::time::timeout(
                TRANSFER_ELECTION_TIMEOUT,
                leadership.wait_for(|status| status.leader.is_some()),
            )
            .await;
        };
        let _ = tokio::time::timeout(timeout, transferring).await;
        let final_status = self.leadership.borrow().clone();
        final_status.leader.filter(|_| !final_status.is_leader)
    }

    /// Waits for an election in progress. Returns whether there is a leader.
    ///
    /// The wait counts from the loss of the last leader, so during a long outage it ends at once.
    pub async fn wait_for_leader(&self) -> bool {
        let mut leadership = self.leadership();
        loop {
            let Some(leaderless_since) = leadership.borrow_and_update().leaderless_since else {
                return true;
            };
            let wait_timeout = if self.transport.has_majority() {
                LEADER_WAIT_TIMEOUT
            } else {
                NO_QUORUM_WAIT_TIMEOUT
            };
            if leaderless_since.elapsed() >= wait_timeout {
                return false;
            }
            if let Ok(Err(_stopped)) =
                tokio::time::timeout(QUORUM_POLL_INTERVAL, leadership.changed()).await
            {
                return false;
            }
        }
    }

    /// Watches the replicated configuration. It lags behind `state` by less than the time to apply an entry.
    pub fn config(&self) -> watch::Receiver<Arc<ReplicatedConfig>> {
        self.config.clone()
    }
    /// Watches the leadership status.
    pub fn leadership(&self) -> watch::Receiver<LeadershipStatus> {
        self.leadership.clone()
    }
    /// The state machine, for readers.
    pub fn state(&self) -> &izar_state::SharedReplicatedState {
        &self.state
    }
    /// Watches the applied index.
    pub fn watch_applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index.clone()
    }

    /// The digests that other members compare their state with.
    pub fn state_digests(&self) -> StateDigests {
        self.state_digests.borrow().clone()
    }

    /// The store of the texts that the state references.
    pub fn text_store(&self) -> &SealedTextStore {
        &self.text_store
    }

    /// The newest audit records, for the other site.
    pub fn audit_tail(&self) -> &audit_tail::AuditTail {
        &self.audit_tail
    }

    /// The newest committed membership that this node knows.
    pub fn membership(&self) -> Arc<RaftMembership> {
        // A caller may get its reply before the raft loop has seen the conf change.
        let config = self.config.borrow().clone();
        if let Some(membership) = &config.members {
            self.transport.update_membership(membership);
        }
        self.transport.membership()
    }

    /// Like `membership`, but `None` if it comes from a configuration file that lacks some of the initial members.
    pub fn complete_membership(&self) -> Option<Arc<RaftMembership>> {
        Some(self.membership())
            .filter(|membership| membership.version > 0 || self.transport.has_all_initial_members)
    }

    /// Watches the membership.
    pub(crate) fn watch_membership(&self) -> watch::Receiver<Arc<RaftMembership>> {
        self.transport.membership_watch.subscribe()
    }

    /// The members in the configuration file.
    pub fn configured_members(&self) -> &[RaftPeer] {
        &self.transport.configured_members
    }

    /// The other members.
    pub fn peers(&self) -> Vec<RaftPeer> {
        let membership = self.membership();
        membership
            .iter()
            .filter(|member| member.node != self.origin.node)
            .map(RaftPeer::from)
            .collect()
    }

    /// The names and addresses of the other members.
    pub fn peer_addresses(&self) -> Vec<(NodeId, SocketAddr)> {
        self.peers()
            .into_iter()
            .map(|peer| (peer.node, peer.address))
            .collect()
    }

    /// This member's Raft id.
    pub(crate) fn id(&self) -> u64 {
        self.transport.own_id
    }

    /// Adopts a membership that another controller has gossiped, if it is newer.
    pub(crate) fn on_gossiped_membership(&self, membership: &RaftMembership) {
        // A site's only member cannot miss a change. It has lost its disk and begun another history, which
        // must not mix with the site's.
        let is_alone = |own_membership: Arc<RaftMembership>| {
            own_membership.version == 0
                && own_membership.members.len() == 1
                && own_membership.life_number == membership.life_number
        };
        if membership.version > 0 && self.complete_membership().is_some_and(is_alone) {
            return ::log::error!(
                "this controller runs alone, but its site has more; stop it, list them in members, and start it with an empty data directory"
            );
        }
        self.transport.update_membership(membership);
    }

    /// The peers that this member cannot reach, and for how long.
    pub fn unreachable_peers(&self) -> Vec<(NodeId, Duration)> {
        self.transport.unreachable_peers()
    }
    /// Waits for Raft's connection to a peer, without a timeout. `None` if it is no member. Cancellation-safe.
    ///
    /// Periodic requests share this connection, because the handshakes around a process pause would cost more than
    /// catching up.
    pub async fn connection_to(&self, node: &NodeId) -> Option<quic::PeerConnection> {
        let mut connections = self.transport.watch_connection(node)?;
        let connected = connections.wait_for(Option::is_some).await.ok()?;
        connected.clone()
    }
    /// Whether a node is another member of this group.
    pub(crate) fn is_peer(&self, node: &NodeId) -> bool {
        self.transport.id_of(node).is_some()
    }
    /// This process's node and incarnation: the `origin` of the batches that it proposes.
    pub fn origin(&self) -> &ControllerIncarnation {
        &self.origin
    }
    pub fn clock(&self) -> &HybridClock {
        &self.clock
    }
}

/// Marks the data directory as this node's. Refuses a directory of another cluster, site or node,
/// or of a newer version, and leaves it untouched. `RaftHandle::start` does the same; call this to write
/// into the directory before.
pub fn claim_data_dir(options: &RaftOptions) -> anyhow::Result<()> {
    marker::claim(options)
}

/// Ends the process, because its storage can no longer be trusted or one of its threads has
/// stopped.
fn abort_process(operation: &str, error: &anyhow::Error) -> ! {
    ::log::error!(what = operation, error = format!("{error:#}"); "storage or state failed, the process ends");
    ::log::logger().flush();
    std::process::abort()
}

/// Reads the Raft streams that the code accepting connections passes to it, and owns the threads behind the handle. The
/// `Ready` loop is in `raft_loop`.
#[derive(Debug)]
pub struct RaftServer {
    own_id: u64,
    /// The number of the site's life that this member's terms belong to.
    life_number: u64,
    inbox: Arc<RaftInbox>,
    transport: Arc<RaftTransport>,
    tasks: TaskTracker,
    shutdown_token: CancellationToken,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl RaftServer {
    /// Reads a peer's Raft stream until it ends or this node stops. Do not call it for other
    /// streams.
    ///
    /// Returns the frame's error if the peer violated the wire format, which is a reason to close
    /// its connection.
    pub async fn on_stream(
        &self,
        peer: NodeId,
        stream_kind: StreamKind,
        mut stream: quic::StreamReceiver,
    ) -> Option<wire::Error> {
        let Some(peer_id) = self.transport.id_of(&peer) else {
            ::log::warn!(peer:%; "refused a raft stream: the controller is not a member of this group");
            return None;
        };
        let read = async {
            match stream_kind {
                StreamKind::RaftUrgent | StreamKind::RaftBulk => {
                    self.read_messages(&peer, peer_id, stream_kind, &mut stream)
                        .await
                }
                StreamKind::Propose => self.read_proposals(&peer, &mut stream).await,
                _ => anyhow::bail!("not a raft stream: {stream_kind:?}"),
            }
        };
        let mut membership_watch = self.transport.membership_watch.subscribe();
        let outcome = tokio::select! {
        outcome = self.shutdown_token.run_until_cancelled(read) => outcome,
        _ = membership_watch.wait_for(|membership| membership.by_id(peer_id).is_none()) => None,
        };
        quic::stop(&mut stream);
        let Some(Err(error)) = outcome else {
            return None;
        };
        match error.downcast::<wire::Error>() {
            Ok(error) if error.is_disconnect() => None,
            Ok(error) => Some(error),
            Err(error) => {
                ::log::warn!(peer:%, reason = format!("{error:#}"); "closed an invalid raft stream");
                None
            }
        }
    }

    async fn read_messages(
        &self,
        peer: &NodeId,
        peer_id: u64,
        stream_kind: StreamKind,
        stream: &mut quic::StreamReceiver,
    ) -> anyhow::Result<()> {
        let mut has_warned = false;
        while let Some(RaftMessageBatch(mut messages)) = stream.next().await? {
            if let Some(other_life_number) =
                message::drop_other_life_messages(&mut messages, self.life_number)
                && !std::mem::replace(&mut has_warned, true)
            {
                let life_number = self.life_number.max(1);
                let peer_life_number = other_life_number.max(1);
                ::log::error!(message_id = events::OTHER_LIFE, peer:%, life = life_number, its = peer_life_number; "ignoring a peer from another life of this cluster");
            }
            let checked = messages
                .into_iter()
                .map(|message| message::from_wire(message, peer_id, self.own_id));
            let messages = checked.collect::<Result<Vec<_>, _>>()?;
            match stream_kind {
                StreamKind::RaftUrgent => self.inbox.push_control(messages),
                _ => self.inbox.push_appends(messages).await,
            }
        }
        Ok(())
    }

    /// Every member must be able to apply what the log contains, so a proposal is decoded before it
    /// may enter the log.
    async fn read_proposals(
        &self,
        peer: &NodeId,
        stream: &mut quic::StreamReceiver,
    ) -> anyhow::Result<()> {
        while let Some(ForwardedProposal(bytes)) = stream.next().await? {
            let decoded = wire::decode::<CommandBatch>(&bytes);
            let (batch, length) =
                decoded.map_err(|error| anyhow::anyhow!("a proposal does not decode: {error}"))?;
            ensure!(length == bytes.len(), "a proposal has trailing bytes");
            ensure!(
                batch.origin.node == *peer,
                "a proposal on behalf of {}",
                batch.origin.node
            );
            let mut new_memberships = batch.commands.iter().filter_map(Command::new_members);
            if let Some(membership) = new_memberships.next() {
                ensure!(
                    new_memberships.next().is_none(),
                    "a proposal changes the members twice"
                );
                self.inbox
                    .propose_conf_change(bytes.into(), membership.clone());
            } else if !self.inbox.propose(bytes.into()) {
                ::log::debug!(peer:%; "dropped a proposal: too many are waiting");
            }
        }
        Ok(())
    }

    /// Stops Raft: waiting callers get `RaftUnavailableError`, log and state are flushed, and the threads end.
    pub async fn shutdown(&self) {
        self.shutdown_token.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.inbox.shutdown();
        let threads = std::mem::take(
            &mut *self
                .threads
                .lock()
                .expect("no panic while the threads are held"),
        );
        let join = move || threads.into_iter().for_each(|thread| drop(thread.join()));
        spawn_blocking(join).await.expect("joining does not panic");
    }
}

#[cfg(test)]
mod tests;
