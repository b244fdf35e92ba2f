//! Status reports that members exchange regularly, besides Raft's messages: their log progress, what they know of the
//! receiver's past, their free disk space, the fingerprints of their secrets, and their fitness to lead.
//!
//! An exchange carries a report each way, so a member that starts and its peers learn of each other at once. The member
//! takes part in Raft after the leader or all peers have responded, or after a short wait, so any majority can start.
//! All of this is soft state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future;
use izar_common::id::{Hash, NodeId, NodeRole};
use izar_common::quic::{
    self, ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender,
};
use izar_common::wire::WireMessage;
use izar_common::wire::handshake::StreamKind;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::disk_space::FreeSpace;
use super::rollback::last_known_incarnation;
use super::terms::life_number_of_term;
use super::{LogPosition, RaftHandle, RaftOptions, RaftPeer};

/// The time between two exchanges that one member begins with another.
const PEER_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two exchanges, used while much data is being stored.
const MIN_PEER_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of connecting, and of an exchange.
const PEER_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member whose last report is older counts as unreachable.
const MAX_PEER_REPORT_AGE: Duration = Duration::from_secs(15);

/// A report as JSON, so that versions can add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReportFrame(pub String);
impl WireMessage for PeerReportFrame {
    const MESSAGE_TYPE: u16 = 58;
    /// Each tenant can have a disk of its own.
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// The status that one member reports to another.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatusReport {
    #[serde(rename = "reach")]
    pub log_progress: LogProgress,
    pub leads: bool,
    pub applied: u64,
    pub members_version: u64,
    /// The newest incarnation of the receiver that the sender's state knows.
    #[serde(rename = "your_starts")]
    pub receiver_incarnation: u64,
    /// The last entry that the receiver has reported as applied, and so had on its disk.
    #[serde(rename = "your_applied")]
    pub receiver_applied_index: u64,
    #[serde(rename = "room")]
    pub free_space: Vec<FreeSpace>,
    pub secrets: Option<SecretFingerprints>,
    /// The sender's start has failed. Only `secrets` is set.
    pub has_failed: bool,
    pub fitness: LeaderFitness,
}

/// How well a member would do a leader's work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderFitness {
    /// The member serves, keeps up with the log, and would not transfer leadership away at once.
    pub can_lead: bool,
    /// How many agents have reported to it recently.
    pub agents: usize,
    pub reaches_partner: bool,
    /// How many members it cannot reach.
    pub missing_peers: usize,
}

/// A member's term, last persisted entry and commit index.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct LogProgress {
    pub term: u64,
    /// The last entry on its disk.
    pub stored: LogPosition,
    pub committed: LogPosition,
    /// The highest index that it knows to be committed, even if it lacks the entry.
    pub announced: u64,
}

/// The public fingerprints of a controller's current secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretFingerprints {
    pub pepper: Hash,
    pub master_key: String,
}

/// What this member reports, and the last report of each peer.
#[derive(Debug)]
pub struct PeerReportExchange {
    state: Mutex<PeerReportExchangeState>,
    expedite_signal: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct PeerReportExchangeState {
    log_progress: LogProgress,
    secrets: Option<SecretFingerprints>,
    fitness: LeaderFitness,
    /// This member votes for no candidate whose log ends before this position.
    min_candidate_log_end: LogPosition,
    /// Until when a member that has just started waits for reports.
    startup_deadline: Option<Instant>,
    /// Until this is set, this incarnation cannot have sent a proposal.
    has_had_leader: bool,
    /// The last report of each peer, by Raft id.
    peers: BTreeMap<u64, ReceivedPeerReport>,
}

#[derive(Debug)]
struct ReceivedPeerReport {
    received_at: Instant,
    report: Arc<MemberStatusReport>,
}

impl PeerReportExchange {
    /// `max_wait` is how long this member waits for the first reports.
    pub(super) fn new(
        log_progress: LogProgress,
        min_candidate_log_end: LogPosition,
        max_wait: Duration,
    ) -> Self {
        let startup_deadline = Some(Instant::now() + max_wait.min(PEER_REPORT_TIMEOUT));
        Self {
            state: Mutex::new(PeerReportExchangeState {
                log_progress,
                min_candidate_log_end,
                startup_deadline,
                ..PeerReportExchangeState::default()
            }),
            expedite_signal: watch::Sender::new(()),
        }
    }

    pub(super) fn is_awaiting_first_reports(&self) -> bool {
        self.lock_state()
            .startup_deadline
            .is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn min_candidate_log_end(&self) -> LogPosition {
        self.lock_state().min_candidate_log_end
    }

    pub(super) fn log_progress(&self) -> LogProgress {
        self.lock_state().log_progress
    }

    /// The raft loop calls this before it executes the effects of a step.
    pub(super) fn set_log_progress(&self, log_progress: LogProgress, has_leader: bool) {
        let mut report_state = self.lock_state();
        report_state.log_progress = log_progress;
        report_state.has_had_leader |= has_leader;
    }

    /// Makes the next exchanges take place soon.
    pub(super) fn expedite(&self) {
        self.expedite_signal.send_replace(());
    }

    fn lock_state(&self) -> MutexGuard<'_, PeerReportExchangeState> {
        self.state
            .lock()
            .expect("no panic while the reports are held")
    }
}

impl RaftHandle {
    /// Sets the fingerprints of the secrets that this member reports.
    pub fn report_secrets(&self, secrets: SecretFingerprints) {
        self.peer_reports.lock_state().secrets = Some(secrets);
        self.peer_reports.expedite();
    }

    /// Sets the fitness that this member reports.
    pub fn report_fitness(&self, fitness: LeaderFitness) {
        self.peer_reports.lock_state().fitness = fitness;
    }

    /// The reports of the peers that can be reached, and of those whose last start has failed.
    pub fn peer_reports(&self) -> Vec<(NodeId, Arc<MemberStatusReport>)> {
        let membership = self.transport.membership();
        let report_state = self.peer_reports.lock_state();
        let valid = report_state.peers.iter().filter(|(_, last)| {
            last.report.has_failed || last.received_at.elapsed() < MAX_PEER_REPORT_AGE
        });
        valid
            .filter_map(|(peer_id, last)| {
                Some((
                    membership.by_id(*peer_id)?.node.clone(),
                    last.report.clone(),
                ))
            })
            .collect()
    }

    /// Responds on a stream that `peer` opened with `StreamKind::Report`.
    pub async fn serve_report(
        &self,
        peer: &NodeId,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        let peer_id = self
            .transport
            .id_of(peer)
            .with_context(|| format!("{peer} is no member of this group"))?;
        let peer_report = timeout(PEER_REPORT_TIMEOUT, receive(&mut rx)).await??;
        self.handle_report(peer_id, peer, peer_report);
        send(&self.build_report(peer_id, peer).await, &mut tx).await
    }

    async fn build_report(&self, peer_id: u64, peer: &NodeId) -> MemberStatusReport {
        let free_space = self.measure_free_space().await;
        let (applied_index, receiver_incarnation) = self
            .state
            .read(|state| (state.applied_index(), last_known_incarnation(state, peer)));
        let leads = self.leadership.borrow().is_leader;
        let members_version = self.membership().version;
        let report_state = self.peer_reports.lock_state();
        MemberStatusReport {
            log_progress: report_state.log_progress,
            leads,
            applied: applied_index,
            members_version,
            receiver_incarnation,
            receiver_applied_index: report_state
                .peers
                .get(&peer_id)
                .map_or(0, |last| last.report.applied),
            free_space,
            secrets: report_state.secrets.clone(),
            has_failed: false,
            fitness: report_state.fitness,
        }
    }

    /// Stores a peer's report, checks it for evidence of a rollback, and raises `min_candidate_log_end` to its
    /// committed entry.
    fn handle_report(&self, peer_id: u64, peer: &NodeId, mut report: MemberStatusReport) {
        let membership = self.transport.membership();
        let mut report_state = self.peer_reports.lock_state();
        if !report.has_failed
            && life_number_of_term(report.log_progress.term)
                != life_number_of_term(report_state.log_progress.term)
        {
            // The terms and indices of another life mean nothing here.
            report = MemberStatusReport::default();
        }
        // A rollback recovery already covers all that a peer can remember.
        if self.rollback_recovery.bounds().is_none()
            && let Some(evidence) = report_state.rollback_evidence(&report, self.origin.incarnation)
        {
            self.rollback_recovery
                .report_evidence(format!("{peer} {evidence}"));
        }
        report_state.min_candidate_log_end = report_state
            .min_candidate_log_end
            .max(report.log_progress.committed);

        let leads = report.leads;
        if let Some(previous) = report_state.peers.get(&peer_id) {
            report.applied = report.applied.max(previous.report.applied);
        }
        let received = ReceivedPeerReport {
            received_at: Instant::now(),
            report: Arc::new(report),
        };
        report_state.peers.insert(peer_id, received);
        report_state
            .peers
            .retain(|peer_id, _| membership.by_id(*peer_id).is_some());
        if leads || report_state.peers.len() + 1 >= membership.members.len() {
            report_state.startup_deadline = None;
        }
    }
}

impl PeerReportExchangeState {
    /// Describes what a report proves this member to have forgotten. `incarnation` is this member's current one.
    fn rollback_evidence(&self, report: &MemberStatusReport, incarnation: u64) -> Option<String> {
        let MemberStatusReport {
            receiver_incarnation,
            receiver_applied_index,
            ..
        } = *report;
        if receiver_incarnation > incarnation
            || (receiver_incarnation == incarnation && !self.has_had_leader)
        {
            return Some(format!(
                "already knows start {receiver_incarnation} of this controller, and this is start {incarnation}"
            ));
        }
        let last_index = self.log_progress.stored.index;
        (receiver_applied_index > last_index).then(|| {
            format!("has seen this controller at entry {receiver_applied_index}, but its log ends at {last_index}")
        })
    }
}

/// Reports to the other members with which secrets this one has failed to start, so that they can raise an alert.
pub async fn report_failed_start(
    options: &RaftOptions,
    endpoint: &QuicEndpoint,
    secrets: SecretFingerprints,
) {
    let report = &MemberStatusReport {
        secrets: Some(secrets),
        has_failed: true,
        ..MemberStatusReport::default()
    };
    let mut peers = options.members.clone();
    peers.retain(|member| member.node != options.node);
    let exchanges = peers
        .iter()
        .map(|member| async move { exchange_on(&connect(endpoint, member).await?, report).await });
    future::join_all(exchanges).await;
}

/// Exchanges reports with every peer. Cancellation-safe.
pub(super) async fn run(raft: RaftHandle) {
    let mut membership_watch = raft.watch_membership();
    loop {
        let peers = raft.peers();
        let exchange_loops = peers.iter().map(|peer| exchange_loop(&raft, peer));
        tokio::select! {
            _ = future::join_all(exchange_loops), if !peers.is_empty() => {}
            _ = membership_watch.changed() => {}
        }
    }
}

async fn exchange_loop(raft: &RaftHandle, peer: &RaftPeer) {
    let mut expedite_signal = raft.peer_reports.expedite_signal.subscribe();
    let Some(mut connections) = raft.transport.watch_connection(&peer.node) else {
        return;
    };
    loop {
        if let Some(report) = exchange(raft, peer).await {
            raft.handle_report(peer.id, &peer.node, report);
        }
        // A new connection may lead to a new process, whose report must arrive before Raft relies on it.
        let due = async {
            tokio::select! {
                _ = expedite_signal.changed() => {}
                Ok(()) = connections.changed() => {}
            }
        };
        let _ = tokio::join!(
            sleep(MIN_PEER_REPORT_INTERVAL),
            timeout(PEER_REPORT_INTERVAL, due)
        );
    }
}

/// Sends a report to a peer, and returns the peer's report, if it can be reached.
pub(super) async fn exchange(raft: &RaftHandle, peer: &RaftPeer) -> Option<MemberStatusReport> {
    let connected = timeout(PEER_REPORT_TIMEOUT, raft.connection_to(&peer.node)).await;
    let connection = connected.ok().flatten()?;
    exchange_on(&connection, &raft.build_report(peer.id, &peer.node).await).await
}

async fn connect(endpoint: &QuicEndpoint, peer: &RaftPeer) -> Option<PeerConnection> {
    let connecting = endpoint.connect(
        peer.address,
        NodeRole::Controller,
        Some(&peer.node),
        ConnectionProfile::Requests,
    );
    let connected = timeout(PEER_REPORT_TIMEOUT, connecting).await;
    connected.ok().and_then(Result::ok)
}

async fn exchange_on(
    connection: &PeerConnection,
    own_report: &MemberStatusReport,
) -> Option<MemberStatusReport> {
    let round_trip = async {
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Report).await?;
        send(own_report, &mut tx).await?;
        receive(&mut rx).await
    };
    let response = timeout(PEER_REPORT_TIMEOUT, round_trip).await;
    response.ok().and_then(Result::ok)
}

async fn send(report: &MemberStatusReport, tx: &mut StreamSender) -> anyhow::Result<()> {
    tx.send(&PeerReportFrame(serde_json::to_string(report)?))
        .await?;
    quic::finish(tx);
    Ok(())
}

async fn receive(rx: &mut StreamReceiver) -> anyhow::Result<MemberStatusReport> {
    let PeerReportFrame(json) = rx.expect().await?;
    Ok(serde_json::from_str(&json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_knows_this_start_or_a_longer_log_proves_an_old_copy() {
        let is_old = |receiver_incarnation, receiver_applied_index, has_had_leader| {
            let mut report_state = PeerReportExchangeState {
                has_had_leader,
                ..PeerReportExchangeState::default()
            };
            report_state.log_progress.stored.index = 40;
            let report = MemberStatusReport {
                receiver_incarnation,
                receiver_applied_index,
                ..MemberStatusReport::default()
            };
            report_state.rollback_evidence(&report, 5).is_some()
        };
        assert!(!is_old(4, 40, false), "an ordinary restart");
        assert!(!is_old(5, 40, true), "this start has proposed");
        assert!(is_old(4, 41, false), "a copy from the last run");
        assert!(is_old(5, 0, false), "one start old");
        assert!(is_old(7, 0, true), "three starts old");
    }
}
