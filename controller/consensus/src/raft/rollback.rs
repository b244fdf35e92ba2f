//! How a member recovers after its data directory was rolled back to an old copy, such as a VM snapshot.
//!
//! The data is valid, but the member has forgotten what it promised: votes, acknowledged entries, and the sequence
//! numbers of its proposals. It detects that from a peer's report (`reports`), from the leader's messages
//! (`node/rollback_checks`), or from an entry in its name that it has not proposed (`applier`). From then on, it stays
//! silent: it neither votes, acknowledges nor proposes.
//!
//! It queries every other member, and restarts with `RollbackRecoveryBounds` that cover all that it can have promised:
//!
//! - A term above theirs. A candidate stores its term first, so this member has not voted in that one. The
//!   term also causes an election, and a new leader assumes nothing about its followers' logs.
//! - A minimum for candidates' logs (`floor`): it votes for no log that is behind the most up-to-date of theirs, which
//!   has every entry that was committed with this member's help.
//! - An incarnation above all that it can have used.
//!
//! Then it catches up like any lagging follower. Nothing is deleted for this, and no leader is needed, so several
//! rolled-back members can recover at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future;
use izar_common::durable;
use izar_common::id::NodeId;
use izar_common::planted_bugs::PlantedBug;
use izar_common::quic::QuicEndpoint;
use izar_state::ReplicatedState;
use izar_state::cluster::members::RaftMemberStage;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::reports;
use super::terms::life_number_of_term;
use super::{LogPosition, RaftHandle, RaftPeer, abort_process};
use crate::rejoin;

/// Holds a [`DiskRollbackRecord`] until the member has caught up. A restart would hide some of the evidence.
const DETECTED_DATA_ROLLBACK_FILE: &str = "rolled-back.json";
/// Added to the highest known incarnation: more starts than can have left no trace at any other member.
const ROLLBACK_INCARNATION_JUMP: u64 = 1_024;
/// The backoff before the peers are queried again, or a read index is repeated.
const ROLLBACK_RECOVERY_RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Recovery can be over in a second. It is reported for this long, so that operators learn of it.
const ROLLBACK_ALERT_DURATION: Duration = Duration::from_secs(600);

/// Whether this member's data directory was rolled back, and how far the recovery is.
#[derive(Debug)]
pub struct DiskRollbackRecovery {
    record_path: PathBuf,
    phase: watch::Sender<RollbackRecoveryPhase>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RollbackRecoveryPhase {
    NotDetected,
    QueryingPeers {
        evidence: String,
        silent_peers: Vec<NodeId>,
    },
    Restarting,
    CatchingUp(RollbackRecoveryBounds),
    Recovered,
}

#[derive(Serialize, Deserialize)]
struct DiskRollbackRecord {
    evidence: String,
    promises: Option<RollbackRecoveryBounds>,
}

/// Upper bounds of the term, the log position and the incarnation that a rolled-back member can have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RollbackRecoveryBounds {
    pub term: u64,
    /// The member votes for no candidate whose log ends before this position.
    pub floor: LogPosition,
    /// The highest incarnation that the member can have used.
    pub starts: u64,
}

impl DiskRollbackRecovery {
    /// Continues a recovery that an earlier start has begun.
    pub(super) fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let record_path = data_dir.join(DETECTED_DATA_ROLLBACK_FILE);
        let read = || match std::fs::read(&record_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                anyhow::Ok(RollbackRecoveryPhase::NotDetected)
            }
            bytes => {
                let DiskRollbackRecord {
                    evidence,
                    promises: bounds,
                } = serde_json::from_slice(&bytes?)?;
                let silent_peers = Vec::new();
                Ok(bounds.map_or(
                    RollbackRecoveryPhase::QueryingPeers {
                        evidence,
                        silent_peers,
                    },
                    RollbackRecoveryPhase::CatchingUp,
                ))
            }
        };
        let phase = read().with_context(|| {
            format!("read {} (if it is damaged, move the whole directory away, and this member receives the group's state)", record_path.display())
        })?;
        Ok(Self {
            record_path,
            phase: watch::Sender::new(phase),
        })
    }

    /// Whether the state here is known to be outdated. It may still accept revoked keys.
    pub fn is_recovering(&self) -> bool {
        !matches!(
            *self.phase.borrow(),
            RollbackRecoveryPhase::NotDetected | RollbackRecoveryPhase::Recovered
        )
    }

    /// What has happened and what to do, during the recovery and for a while after it.
    pub fn alert_message(&self) -> Option<String> {
        let progress = match &*self.phase.borrow() {
            RollbackRecoveryPhase::NotDetected => return None,
            RollbackRecoveryPhase::QueryingPeers { silent_peers, .. }
                if !silent_peers.is_empty() =>
            {
                let silent_peers: Vec<&str> = silent_peers.iter().map(NodeId::as_str).collect();
                format!(
                    "it rejoins once every other controller answers, so start {}",
                    silent_peers.join(", ")
                )
            }
            RollbackRecoveryPhase::Recovered => {
                "it has rejoined, and no action is needed".to_owned()
            }
            _ => "it is rejoining by itself".to_owned(),
        };
        Some(format!(
            "the data directory was rolled back to an old copy, such as a VM snapshot; {progress}"
        ))
    }

    /// Resolves when the controller must restart to continue its recovery.
    pub async fn wait_until_restart_needed(&self) {
        self.wait_for_phase(|phase| *phase == RollbackRecoveryPhase::Restarting)
            .await;
    }

    /// Records evidence of a rollback. This member then stays silent, and begins the recovery.
    pub(super) fn report_evidence(&self, evidence: String) {
        self.phase.send_if_modified(|phase| {
            let is_new = !phase.must_stay_silent() && !PlantedBug::IgnoresOldCopy.is_planted();
            if is_new {
                *phase = RollbackRecoveryPhase::QueryingPeers {
                    evidence,
                    silent_peers: Vec::new(),
                };
            }
            is_new
        });
    }

    pub(super) fn must_stay_silent(&self) -> bool {
        self.phase.borrow().must_stay_silent()
    }

    /// The bounds that this incarnation must respect while it catches up.
    pub(super) fn bounds(&self) -> Option<RollbackRecoveryBounds> {
        match *self.phase.borrow() {
            RollbackRecoveryPhase::CatchingUp(bounds) => Some(bounds),
            _ => None,
        }
    }

    async fn wait_for_phase(&self, predicate: impl FnMut(&RollbackRecoveryPhase) -> bool) {
        let _ = self.phase.subscribe().wait_for(predicate).await;
    }

    /// Moves to the next phase, unless another rollback was detected meanwhile.
    fn advance(&self, next: RollbackRecoveryPhase) {
        self.phase.send_modify(|phase| {
            if !phase.must_stay_silent() {
                *phase = next;
            }
        });
    }

    async fn save(&self, evidence: &str, bounds: Option<RollbackRecoveryBounds>) {
        let record = DiskRollbackRecord {
            evidence: evidence.to_owned(),
            promises: bounds,
        };
        if let Err(error) = durable::save_json(&self.record_path, &record).await {
            abort_process(
                "record that the data directory is an old copy",
                &error.into(),
            );
        }
    }
}

impl RollbackRecoveryPhase {
    fn must_stay_silent(&self) -> bool {
        matches!(self, Self::QueryingPeers { .. } | Self::Restarting)
    }
}

/// The newest incarnation of a member that the state knows. A removal raises that number, but is no evidence of a
/// rollback.
pub(super) fn last_known_incarnation(state: &ReplicatedState, node: &NodeId) -> u64 {
    match state.members() {
        Some(membership) if membership.get(node).is_none() => 0,
        _ => state.last_incarnation_of(node),
    }
}

/// Carries out the recovery, if one is ever needed.
pub(super) async fn run(raft: RaftHandle, endpoint: Arc<QuicEndpoint>) {
    let recovery = raft.rollback_recovery();
    tokio::select! {
        () = recovery.wait_for_phase(RollbackRecoveryPhase::must_stay_silent) => {}
        () = catch_up(&raft) => recovery.wait_for_phase(RollbackRecoveryPhase::must_stay_silent).await,
    }
    let RollbackRecoveryPhase::QueryingPeers { evidence, .. } = recovery.phase.borrow().clone()
    else {
        return;
    };
    log::warn!(evidence; "the data directory was rolled back to an old copy, such as a VM snapshot; this controller rejoins by itself once every other one answers");
    recovery.save(&evidence, None).await;

    let bounds = loop {
        match query_all_peers(&raft, &endpoint).await {
            Ok(bounds) => break bounds,
            Err(silent_peers) => {
                let evidence = evidence.clone();
                recovery
                    .phase
                    .send_replace(RollbackRecoveryPhase::QueryingPeers {
                        evidence,
                        silent_peers,
                    });
                sleep(ROLLBACK_RECOVERY_RETRY_BACKOFF).await;
            }
        }
    };
    recovery.save(&evidence, Some(bounds)).await;
    recovery
        .phase
        .send_replace(RollbackRecoveryPhase::Restarting);
}

async fn catch_up(raft: &RaftHandle) {
    let recovery = raft.rollback_recovery();
    if recovery.bounds().is_none() {
        return;
    }
    // The leader's term is later than that of `floor`, so its entries take this log beyond that position.
    while raft.read_index().await.is_err() {
        sleep(ROLLBACK_RECOVERY_RETRY_BACKOFF).await;
    }
    log::info!("this controller has rejoined after its data directory was rolled back");
    // Without an await, so that it cannot overtake the saving of a new record.
    if let Err(error) = std::fs::remove_file(&recovery.record_path) {
        log::warn!(error:%, path:% = recovery.record_path.display(); "cannot remove the record of a recovery");
    }
    recovery.advance(RollbackRecoveryPhase::Recovered);
    sleep(ROLLBACK_ALERT_DURATION).await;
    recovery.advance(RollbackRecoveryPhase::NotDetected);
}

/// Returns the bounds to restart with, or the members that have not responded.
async fn query_all_peers(
    raft: &RaftHandle,
    endpoint: &QuicEndpoint,
) -> Result<RollbackRecoveryBounds, Vec<NodeId>> {
    let membership = raft.membership();
    let origin = raft.origin();
    // A joining learner has never voted, or requested a vote.
    let peers: Vec<RaftPeer> = membership
        .iter()
        .filter(|peer| peer.node != origin.node && peer.stage != RaftMemberStage::Joining)
        .map(RaftPeer::from)
        .collect();
    let queries = peers
        .iter()
        .map(|member| query_peer(raft, endpoint, member, membership.version));
    let responses = future::join_all(queries).await;

    let recorded_incarnation = raft
        .state()
        .read(|state| state.last_incarnation_of(&origin.node));
    let mut bounds = RollbackRecoveryBounds {
        term: raft.peer_reports.log_progress().term,
        floor: raft.peer_reports.min_candidate_log_end(),
        starts: origin.incarnation.max(recorded_incarnation),
    };
    let mut silent_peers = Vec::new();
    for (member, response) in peers.into_iter().zip(responses) {
        match response {
            Some(peer_bounds)
                if peer_bounds.term == 0
                    || life_number_of_term(peer_bounds.term)
                        == life_number_of_term(bounds.term) =>
            {
                bounds.term = bounds.term.max(peer_bounds.term);
                bounds.floor = bounds.floor.max(peer_bounds.floor);
                bounds.starts = bounds.starts.max(peer_bounds.starts);
            }
            _ => silent_peers.push(member.node),
        }
    }
    bounds.term += 1;
    bounds.starts += ROLLBACK_INCARNATION_JUMP;
    silent_peers
        .is_empty()
        .then_some(bounds)
        .ok_or(silent_peers)
}

async fn query_peer(
    raft: &RaftHandle,
    endpoint: &QuicEndpoint,
    member: &RaftPeer,
    membership_version: u64,
) -> Option<RollbackRecoveryBounds> {
    match reports::exchange(raft, member).await {
        // There may be members that this one does not know yet (`members/gossip`).
        Some(report) if report.members_version > membership_version => None,
        Some(report) => Some(RollbackRecoveryBounds {
            term: report.log_progress.term,
            floor: report.log_progress.stored,
            starts: report.receiver_incarnation,
        }),
        // A member that has lost its disk sends no reports, and may be waiting for this one.
        None => {
            let term = rejoin::query_term(endpoint, member).await?;
            (term == 0).then(RollbackRecoveryBounds::default)
        }
    }
}
