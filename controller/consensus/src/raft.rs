//! Raft: a handle to propose commands and to read the state, and the driver behind it.
//!
//! ```text
//! propose ─ proposer ─┬─ inbox ─ raft loop ─ writer (log, fsync) ─ inbox …
//!                     └─ net (to the leader)     └─ applier (state) ─ keeper (state on disk)
//! ```
//! The raft loop, the log writer, the applier and the keeper run on their own threads, so that a
//! busy executor never causes an election. Tasks talk to the peers. If log or state fail to reach
//! the disk, or one of the threads panics, the process ends, because it would otherwise acknowledge
//! what is not stored. Only the applier changes the state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::ensure;
use izar_common::clock::{Clock, Hlc};
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::quic::{self, Endpoint};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{Proposal, RaftBatch};
use izar_common::{events, wire};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod applier;
mod behalf;
mod compaction;
mod drive;
mod fingerprints;
mod health;
mod inbox;
mod keeper;
mod log;
mod logger;
mod marker;
mod message;
mod net;
mod node;
mod old_copy;
mod proposer;
mod purge;
mod reads;
pub mod rebuild;
mod rejoining;
pub mod reports;
pub mod room;
pub(crate) mod roster;
mod start;
mod strain;
pub mod tail;
pub mod terms;
mod writer;

use izar_disk::Reader;
use izar_state::cluster::level::{FIRST, Program};
use izar_state::cluster::members::Membership;
use izar_state::command::{Batch, Command, Origin, Rejection, Reply};
use izar_state::{Config, State};

use crate::texts::{self, Texts};
pub use applier::observe;
pub use behalf::on_behalf_of;
pub use fingerprints::Fingerprints;
pub use health::{Hindrance, Progress};
use inbox::Inbox;
pub use log::Position;
pub use log::{Kept, read as read_log};
pub use marker::{Memory, memory};
use net::Net;
pub use old_copy::OldCopy;
use proposer::Waiting;

/// Raft's log in the data directory.
const LOG_FILE: &str = "raft.redb";
/// The state in the data directory.
const STATE_FILE: &str = "state.redb";
/// The folder of audit segments in the data directory.
const AUDIT_DIR: &str = "audit";
/// The folder of texts in the data directory.
const TEXTS_DIR: &str = "texts";

/// How a member is configured.
#[derive(Debug, Clone)]
pub struct Options {
    pub data_dir: PathBuf,
    pub cluster: ClusterId,
    pub site: SiteId,
    pub node: NodeId,
    /// The members in the configuration, this node among them. [`Raft::members`] has the current ones.
    pub members: Vec<Member>,
    pub tick: Duration,
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// This member's program. It stops if the group's feature level is higher than it knows.
    pub program: Program,
    /// Bytes of the log that are kept for a member that is away.
    pub log_bytes: u64,
    /// How long audit records are kept at least, in milliseconds.
    pub audit_ms: u64,
    /// The other site, if there is one.
    pub partner: Option<SiteId>,
}

impl Options {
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
                .map(|m| Member {
                    id: m.id,
                    node: m.node.clone(),
                    address: m.address,
                })
                .collect(),
            tick: Duration::from_millis(config.raft.tick_ms),
            election_ticks: config.raft.election_ticks,
            heartbeat_ticks: config.raft.heartbeat_ticks,
            program: Program::own(),
            log_bytes: config.raft.log_mib << 20,
            audit_ms: config.audit.retention_days * 86_400_000,
            partner: config.partner.as_ref().map(|partner| partner.site.clone()),
        }
    }

    /// The name of this controller's folder in a tenant's storage. With the life in it, no restore erases
    /// texts that are newer than its backup.
    ///
    /// A drill gets an absolute path in its data directory, which replaces any storage that it is joined to.
    pub fn storage_folder(&self, state: &State) -> String {
        if izar_config::drill::is_marked(&self.data_dir) {
            let own = std::path::absolute(self.data_dir.join("storage"));
            return own.expect("the directory exists").display().to_string();
        }
        let life = state.incarnation();
        format!("{}-{}-{}.{life}", self.cluster, self.site, self.node)
    }

    /// Finds this member's texts. `state` says which ones exist.
    fn open_texts(&self, state: &State, start: Option<u64>) -> anyhow::Result<texts::Writer> {
        let (home, config) = (self.data_dir.join(TEXTS_DIR), state.config_snapshot());
        let owner = self.storage_folder(state);
        let named = state.texts().map(|(tenant, id)| (tenant.clone(), id));
        texts::Writer::open(home, owner, start, &config, named)
    }
}

/// A controller of the site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Raft's number for it, from 1; never reused.
    pub id: u64,
    pub node: NodeId,
    pub address: SocketAddr,
}

/// The current leader, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Whether this node leads.
    pub here: bool,
    /// Since when this node has known no leader.
    pub leaderless_since: Option<Instant>,
}

/// No decision was reached in time. The caller may try again; a proposal may still take effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Unavailable {
    pub reason: String,
}

/// A handle to the replicated state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Raft {
    commands: mpsc::Sender<Waiting>,
    readers: mpsc::Sender<oneshot::Sender<()>>,
    config: watch::Receiver<Arc<Config>>,
    leadership: watch::Receiver<Leadership>,
    state: izar_state::Shared,
    applied: watch::Receiver<u64>,
    texts: Texts,
    tail: Arc<tail::Tail>,
    durable: Durable,
    fingerprints: watch::Receiver<Fingerprints>,
    behind: watch::Receiver<bool>,
    origin: Origin,
    clock: Arc<Clock>,
    net: Arc<net::Net>,
    unsettled: Arc<proposer::Unsettled>,
    health: Arc<health::Health>,
    old_copy: Arc<OldCopy>,
    reports: Arc<reports::Reports>,
    room: Arc<room::Room>,
    inbox: Arc<Inbox>,
}

/// The part of the state that is on disk, for those who copy it.
#[derive(Debug, Clone)]
struct Durable {
    store: Reader,
    terms: log::Terms,
    /// The index that the disk has reached.
    reached: watch::Receiver<u64>,
}

/// How long a copy waits for the disk, which is normally a tenth of a second behind the state.
const DURABLE_WITHIN: Duration = Duration::from_secs(30);

/// How long an election takes at most when the followers start it at once. A leader that has lost
/// its followers gives up after this time.
const ELECTED: Duration = Duration::from_millis(500);
/// How long callers wait for a leader while a majority is connected. With split votes or slow disks, an
/// election takes several rounds.
const ELECTION_PATIENCE: Duration = proposer::PATIENCE;

/// How long they wait without a majority. A controller that has only restarted is back by then.
const QUORUM_PATIENCE: Duration = Duration::from_secs(1);

/// How often they check whether the majority is still connected.
const QUORUM_LOOK: Duration = Duration::from_millis(100);

/// How long a hand-over to another leader may take; normally it takes milliseconds.
pub const HAND_OVER: Duration = Duration::from_secs(2);
/// After this time, another follower is asked to lead. It is far longer than an election takes that
/// a follower starts at once.
const HAND_OVER_AGAIN: Duration = Duration::from_millis(100);

impl Raft {
    /// Opens the data directory and joins the group. Must be called within a tokio runtime.
    pub fn start(
        options: Options,
        endpoint: Arc<Endpoint>,
        clock: Arc<Clock>,
    ) -> anyhow::Result<(Self, Driver)> {
        let found = start::open(&options)?;
        Ok(start::run(&options, found, &endpoint, clock))
    }

    /// Proposes a command; returns its reply once this node has applied it.
    ///
    /// `Unavailable` does not mean that nothing happened: a leader may have received the command
    /// and may still decide it, once. The same is true if this future is dropped.
    pub async fn propose(&self, command: Command) -> Result<Reply, Unavailable> {
        if command.weight() > proposer::COMMAND_BYTES {
            let limit = proposer::COMMAND_BYTES as u64;
            return Ok(Reply::Rejected(Rejection::Full {
                what: "bytes of a command".into(),
                limit,
            }));
        }
        let needed = command.level();
        if needed > FIRST {
            // This node's own state is enough: the level never falls, so every member that applies
            // the command has reached it before.
            let level = match command.is_local() {
                true => self.state.read(State::level),
                false => self.state.read(State::usable_level),
            };
            if needed > level {
                return Ok(Reply::Rejected(Rejection::Level { needed, level }));
            }
        }
        let command = match behalf::attach_caller(command, &self.state) {
            Ok(command) => command,
            Err(rejection) => return Ok(Reply::Rejected(rejection)),
        };
        proposer::propose(&self.commands, command, None).await
    }

    /// Proposes `Expire` with a time that was checked, so that a jump of the clock cannot come between.
    pub async fn expire(&self, at: Hlc) -> Result<Reply, Unavailable> {
        proposer::propose(&self.commands, Command::Expire, Some(at)).await
    }

    /// Returns once the state on this node includes everything that any node had committed when
    /// this was called.
    pub async fn read_index(&self) -> Result<(), Unavailable> {
        reads::read_index(&self.readers).await
    }

    /// Waits until everything that any node had acknowledged when this was called is on this node's
    /// disk; returns a reader for it.
    pub async fn durable(&self) -> Result<Reader, Unavailable> {
        self.read_index().await?;
        let applied = self.state.applied();
        let mut reached = self.durable.reached.clone();
        let caught_up = tokio::time::timeout(
            DURABLE_WITHIN,
            reached.wait_for(|reached| *reached >= applied),
        )
        .await;
        match caught_up {
            Ok(Ok(_)) => Ok(self.durable.store.clone()),
            Ok(Err(_)) => Err(Unavailable {
                reason: "this controller is stopping".into(),
            }),
            Err(_) => Err(Unavailable {
                reason: "this controller's disk is far behind".into(),
            }),
        }
    }

    /// Returns a reader for what is on this node's disk now. All of it is committed, but other
    /// nodes may have more.
    pub fn on_disk(&self) -> Reader {
        self.durable.store.clone()
    }

    /// The term of a recent entry. Blocks on the disk.
    pub(crate) fn term_of(&self, index: u64) -> anyhow::Result<u64> {
        self.durable.terms.of(index)
    }

    /// Keeps the log for a member that is copying the state. Repeat it while the copy runs.
    pub(crate) fn hold_log_for(&self, node: &NodeId) {
        if let Some(id) = self.net.id_of(node) {
            self.inbox.rejoining(id);
        }
    }

    /// Resolves when the leader's log no longer reaches back to what this member has. The member
    /// must then restart and take the state from another one (`set_behind`).
    pub async fn behind(&self) {
        if self
            .behind
            .clone()
            .wait_for(|behind| *behind)
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }

    /// Whether this member runs on an old copy of its data directory.
    pub fn old_copy(&self) -> &OldCopy {
        &self.old_copy
    }

    /// If this node leads, hands leadership to one of the members in `to` and waits for it. Returns
    /// the new leader, or `None` after `limit`, if `to` names no member, or without a quorum.
    pub async fn hand_over(&self, limit: Duration, to: &[NodeId]) -> Option<NodeId> {
        let mut leadership = self.leadership();
        let to: BTreeSet<u64> = to.iter().filter_map(|node| self.net.id_of(node)).collect();
        let handing_over = async {
            while leadership.borrow_and_update().here && !to.is_empty() {
                self.inbox.hand_over(to.clone());
                let _ = tokio::time::timeout(HAND_OVER_AGAIN, leadership.wait_for(|now| !now.here))
                    .await;
                // The new leader becomes known with its first message.
                let _ =
                    tokio::time::timeout(ELECTED, leadership.wait_for(|now| now.leader.is_some()))
                        .await;
            }
            // An election may have been under way before.
            let _ = tokio::time::timeout(ELECTED, leadership.wait_for(|now| now.leader.is_some()))
                .await;
        };
        let _ = tokio::time::timeout(limit, handing_over).await;
        let lead = self.leadership.borrow().clone();
        lead.leader.filter(|_| !lead.here)
    }

    /// Waits for an election that is under way. Returns whether there is a leader.
    ///
    /// The wait counts from the loss of the last leader, so during a long outage it ends at once.
    pub async fn wait_for_leader(&self) -> bool {
        let mut leadership = self.leadership();
        loop {
            let Some(since) = leadership.borrow_and_update().leaderless_since else {
                return true;
            };
            let patience = match self.net.has_majority() {
                true => ELECTION_PATIENCE,
                false => QUORUM_PATIENCE,
            };
            if since.elapsed() >= patience {
                return false;
            }
            if let Ok(Err(_stopped)) = tokio::time::timeout(QUORUM_LOOK, leadership.changed()).await
            {
                return false;
            }
        }
    }

    /// Follows the configuration. It lags behind `state` by less than the time to apply an entry.
    pub fn config(&self) -> watch::Receiver<Arc<Config>> {
        self.config.clone()
    }
    /// Follows the changes of leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }
    /// The state for readers: turns, digest.
    pub fn state(&self) -> &izar_state::Shared {
        &self.state
    }
    /// Follows the index of the last applied entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// What other members compare their state with.
    pub fn fingerprints(&self) -> Fingerprints {
        self.fingerprints.borrow().clone()
    }

    /// The texts that the state names.
    pub fn texts(&self) -> &Texts {
        &self.texts
    }

    /// The newest audit records, for the other site.
    pub fn tail(&self) -> &tail::Tail {
        &self.tail
    }

    /// The newest list of members that this node knows.
    pub fn members(&self) -> Arc<Membership> {
        // A caller may get its reply before the raft loop has seen the change.
        let config = self.config.borrow().clone();
        if let Some(list) = &config.members {
            self.net.learn(list);
        }
        self.net.members()
    }

    /// The same list, unless it comes from a configuration that lacks some members.
    pub fn whole_members(&self) -> Option<Arc<Membership>> {
        Some(self.members()).filter(|list| list.version > 0 || self.net.has_founders)
    }

    /// Follows the list of members.
    pub(crate) fn watch_members(&self) -> watch::Receiver<Arc<Membership>> {
        self.net.lists.subscribe()
    }

    /// The members in the configuration file.
    pub fn configured_members(&self) -> &[Member] {
        &self.net.configured
    }

    /// The other members.
    pub fn peers(&self) -> Vec<Member> {
        let members = self.members();
        members
            .iter()
            .filter(|one| one.node != self.origin.node)
            .map(Member::from)
            .collect()
    }

    /// The names and addresses of the other members.
    pub fn others(&self) -> Vec<(NodeId, SocketAddr)> {
        self.peers()
            .into_iter()
            .map(|peer| (peer.node, peer.address))
            .collect()
    }

    /// Raft's number for this member.
    pub(crate) fn id(&self) -> u64 {
        self.net.me
    }

    /// Takes note of another controller's list.
    pub(crate) fn hear_of(&self, list: &Membership) {
        // A site's only member cannot miss a change. It has lost its disk and begun another history, which
        // must not mix with the site's.
        let is_alone = |own: Arc<Membership>| {
            own.version == 0 && own.members.len() == 1 && own.life == list.life
        };
        if list.version > 0 && self.whole_members().is_some_and(is_alone) {
            return ::log::error!(
                "this controller runs alone, but its site has more; stop it, list them in members, and start it with an empty data directory"
            );
        }
        self.net.learn(list);
    }

    /// The other members that this one cannot reach, and for how long.
    pub fn away(&self) -> Vec<(NodeId, Duration)> {
        self.net.away()
    }
    /// Waits for Raft's connection to a peer, without a limit. `None` if it is no member. Cancellation-safe.
    ///
    /// Regular questions share it, because the handshakes around a pause would cost more than catching up.
    pub async fn connection_to(&self, node: &NodeId) -> Option<quic::Connection> {
        let mut connections = self.net.connection(node)?;
        let connected = connections.wait_for(Option::is_some).await.ok()?;
        connected.clone()
    }
    /// Whether a node is another member of this group.
    pub(crate) fn is_peer(&self, node: &NodeId) -> bool {
        self.net.id_of(node).is_some()
    }
    /// This process, as the state identifies it.
    pub fn origin(&self) -> &Origin {
        &self.origin
    }
    pub fn clock(&self) -> &Clock {
        &self.clock
    }
}

/// Marks the data directory as this node's. Refuses a directory of another cluster, site or node,
/// or of a newer version, and leaves it untouched. `Raft::start` does the same; call this to write
/// into the directory before.
pub fn claim_data_dir(options: &Options) -> anyhow::Result<()> {
    marker::claim(options)
}

/// Ends the process, because its storage can no longer be trusted or one of its threads has
/// stopped.
fn fatal(what: &str, error: &anyhow::Error) -> ! {
    ::log::error!(what, error = format!("{error:#}"); "storage or state failed, the process ends");
    ::log::logger().flush();
    std::process::abort()
}

/// The driver behind the handle. The code that accepts connections passes it the Raft streams.
#[derive(Debug)]
pub struct Driver {
    me: u64,
    /// The life of the cluster that this member's terms belong to.
    life: u64,
    inbox: Arc<Inbox>,
    net: Arc<Net>,
    tasks: TaskTracker,
    end: CancellationToken,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Driver {
    /// Reads a peer's Raft stream until it ends or this node stops. Do not call it for other
    /// streams.
    ///
    /// Returns the frame's error if the peer violated the wire format, which is a reason to close
    /// its connection.
    pub async fn on_stream(
        &self,
        peer: NodeId,
        open: Open,
        mut stream: quic::Receiver,
    ) -> Option<wire::Error> {
        let Some(id) = self.net.id_of(&peer) else {
            ::log::warn!(peer:%; "refused a raft stream: the controller is not a member of this group");
            return None;
        };
        let read = async {
            match open {
                Open::RaftUrgent | Open::RaftBulk => {
                    self.read_messages(&peer, id, open, &mut stream).await
                }
                Open::Propose => self.read_proposals(&peer, &mut stream).await,
                _ => anyhow::bail!("not a raft stream: {open:?}"),
            }
        };
        let mut lists = self.net.lists.subscribe();
        let ended = tokio::select! {
        ended = self.end.run_until_cancelled(read) => ended,
        _ = lists.wait_for(|list| list.by_id(id).is_none()) => None,
        };
        quic::stop(&mut stream);
        let Some(Err(error)) = ended else { return None };
        match error.downcast::<wire::Error>() {
            Ok(error) if error.is_lost() => None,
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
        id: u64,
        open: Open,
        stream: &mut quic::Receiver,
    ) -> anyhow::Result<()> {
        let mut reported = false;
        while let Some(RaftBatch(mut messages)) = stream.next().await? {
            if let Some(other) = message::strike_other_lives(&mut messages, self.life)
                && !std::mem::replace(&mut reported, true)
            {
                let (life, its) = (self.life.max(1), other.max(1));
                ::log::error!(message_id = events::OTHER_LIFE, peer:%, life, its; "ignoring a peer from another life of this cluster");
            }
            let checked = messages
                .into_iter()
                .map(|message| message::from_wire(message, id, self.me));
            let messages = checked.collect::<Result<Vec<_>, _>>()?;
            match open {
                Open::RaftUrgent => self.inbox.urgent(messages),
                _ => self.inbox.bulk(messages).await,
            }
        }
        Ok(())
    }

    /// Every member must be able to apply what the log contains, so a proposal is decoded before it
    /// may enter the log.
    async fn read_proposals(
        &self,
        peer: &NodeId,
        stream: &mut quic::Receiver,
    ) -> anyhow::Result<()> {
        while let Some(Proposal(bytes)) = stream.next().await? {
            let decoded = wire::decode::<Batch>(&bytes);
            let (batch, length) =
                decoded.map_err(|error| anyhow::anyhow!("a proposal does not decode: {error}"))?;
            ensure!(length == bytes.len(), "a proposal has trailing bytes");
            ensure!(
                batch.origin.node == *peer,
                "a proposal on behalf of {}",
                batch.origin.node
            );
            let mut lists = batch.commands.iter().filter_map(Command::new_members);
            if let Some(list) = lists.next() {
                ensure!(
                    lists.next().is_none(),
                    "a proposal changes the members twice"
                );
                self.inbox.propose_change(bytes.into(), list.clone());
            } else if !self.inbox.propose(bytes.into()) {
                ::log::debug!(peer:%; "dropped a proposal: too many are waiting");
            }
        }
        Ok(())
    }

    /// Stops the driver: waiting callers get `Unavailable`, log and state become durable, and the
    /// threads end.
    pub async fn shutdown(&self) {
        self.end.cancel();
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
