//! How a member recovers that runs on an old copy of its data directory, such as a VM snapshot.
//!
//! The data is valid, but the member has forgotten promises: votes, acknowledged entries, and the numbers
//! of its proposals. It notices that from a peer's report (`reports`), from the leader's messages
//! (`node/promises`), or from an entry in its name that it has not proposed (`applier`). From then on, it
//! abstains: it neither votes, acknowledges nor proposes.
//!
//! It asks every other member, and restarts with promises that cover all that it can have made:
//!
//! - A term above theirs. A candidate stores its term first, so this member has not voted in that one. The
//!   term also causes an election, and a new leader assumes nothing about its followers' logs.
//! - A floor: it helps to elect no log that is behind the most advanced of theirs, which has every entry
//!   that was committed with this member's help.
//! - A start number above all that it can have used.
//!
//! Then it catches up like any member that was away. Nothing is deleted for this, and no leader is needed,
//! so several old copies can recover at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future;
use izar_common::durable;
use izar_common::id::NodeId;
use izar_common::planted::Bug;
use izar_common::quic::Endpoint;
use izar_state::State;
use izar_state::cluster::members::Stage;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::reports::{self, Unanswered};
use super::terms::life_of;
use super::{Member, Position, Raft, fatal};
use crate::rejoin;

/// Keeps a [`Finding`] until the member has caught up. A restart would hide some of the evidence.
const FILE: &str = "rolled-back.json";
/// More starts than can have left no trace at any other member.
const UNSEEN_STARTS: u64 = 1_024;
/// Pause before a question is repeated.
const AGAIN: Duration = Duration::from_millis(500);
/// Recovery can be over in a second. It is reported for this long, so that operators learn of it.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// Whether this member's data directory is an old copy, and how far the recovery is.
#[derive(Debug)]
pub struct OldCopy {
    file: PathBuf,
    phase: watch::Sender<Phase>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Unsuspected,
    Asking {
        evidence: String,
        silent: Vec<NodeId>,
    },
    Restarting,
    CatchingUp(Promises),
    Recovered,
}

#[derive(Serialize, Deserialize)]
struct Finding {
    evidence: String,
    promises: Option<Promises>,
}

/// Upper bounds of what a member has promised.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Promises {
    pub term: u64,
    pub floor: Position,
    pub starts: u64,
}

impl OldCopy {
    /// Continues a recovery that an earlier start has begun.
    pub(super) fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let file = data_dir.join(FILE);
        let read = || match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(Phase::Unsuspected),
            bytes => {
                let Finding { evidence, promises } = serde_json::from_slice(&bytes?)?;
                let silent = Vec::new();
                Ok(promises.map_or(Phase::Asking { evidence, silent }, Phase::CatchingUp))
            }
        };
        let phase = read().with_context(|| {
            format!("read {} (if it is damaged, move the whole directory away, and this member receives the group's state)", file.display())
        })?;
        Ok(Self {
            file,
            phase: watch::Sender::new(phase),
        })
    }

    /// Whether the state here is known to be outdated. It may still accept revoked keys.
    pub fn is_recovering(&self) -> bool {
        !matches!(*self.phase.borrow(), Phase::Unsuspected | Phase::Recovered)
    }

    /// What has happened and what to do, during the recovery and for a while after it.
    pub fn trouble(&self) -> Option<String> {
        let progress = match &*self.phase.borrow() {
            Phase::Unsuspected => return None,
            Phase::Asking { silent, .. } if !silent.is_empty() => {
                let silent: Vec<&str> = silent.iter().map(NodeId::as_str).collect();
                format!(
                    "it rejoins once every other controller answers, so start {}",
                    silent.join(", ")
                )
            }
            Phase::Recovered => "it has rejoined, and no action is needed".to_owned(),
            _ => "it is rejoining by itself".to_owned(),
        };
        Some(format!(
            "the data directory was rolled back to an old copy, such as a VM snapshot; {progress}"
        ))
    }

    /// Resolves when the controller must restart to continue its recovery.
    pub async fn needs_restart(&self) {
        self.reaches(|phase| *phase == Phase::Restarting).await;
    }

    /// Makes this member abstain, and begins the recovery.
    pub(super) fn notice(&self, evidence: String) {
        self.phase.send_if_modified(|phase| {
            let is_news = !phase.abstains() && !Bug::IgnoresOldCopy.is_planted();
            if is_news {
                *phase = Phase::Asking {
                    evidence,
                    silent: Vec::new(),
                };
            }
            is_news
        });
    }

    pub(super) fn abstains(&self) -> bool {
        self.phase.borrow().abstains()
    }

    /// What this start must promise.
    pub(super) fn promises(&self) -> Option<Promises> {
        match *self.phase.borrow() {
            Phase::CatchingUp(promises) => Some(promises),
            _ => None,
        }
    }

    async fn reaches(&self, is_wanted: impl FnMut(&Phase) -> bool) {
        let _ = self.phase.subscribe().wait_for(is_wanted).await;
    }

    /// Moves on, unless the directory was found to be old once more.
    fn advance(&self, next: Phase) {
        self.phase.send_modify(|phase| {
            if !phase.abstains() {
                *phase = next;
            }
        });
    }

    async fn save(&self, evidence: &str, promises: Option<Promises>) {
        let finding = Finding {
            evidence: evidence.to_owned(),
            promises,
        };
        if let Err(error) = durable::save_json(&self.file, &finding).await {
            fatal(
                "record that the data directory is an old copy",
                &error.into(),
            );
        }
    }
}

impl Phase {
    fn abstains(&self) -> bool {
        matches!(self, Self::Asking { .. } | Self::Restarting)
    }
}

/// The newest start of a member that the state knows. A removal raises that number, but is no evidence.
pub(super) fn known_starts(state: &State, node: &NodeId) -> u64 {
    match state.members() {
        Some(list) if list.get(node).is_none() => 0,
        _ => state.starts_of(node),
    }
}

/// Carries out the recovery, if one is ever needed.
pub(super) async fn run(raft: Raft, endpoint: Arc<Endpoint>) {
    let old_copy = raft.old_copy();
    tokio::select! {
        () = old_copy.reaches(Phase::abstains) => {}
        () = catch_up(&raft) => old_copy.reaches(Phase::abstains).await,
    }
    let Phase::Asking { evidence, .. } = old_copy.phase.borrow().clone() else {
        return;
    };
    log::warn!(evidence; "the data directory was rolled back to an old copy, such as a VM snapshot; this controller rejoins by itself once every other one answers");
    old_copy.save(&evidence, None).await;

    let promises = loop {
        match ask_all(&raft, &endpoint).await {
            Ok(promises) => break promises,
            Err(silent) => {
                let evidence = evidence.clone();
                old_copy
                    .phase
                    .send_replace(Phase::Asking { evidence, silent });
                sleep(AGAIN).await;
            }
        }
    };
    old_copy.save(&evidence, Some(promises)).await;
    old_copy.phase.send_replace(Phase::Restarting);
}

async fn catch_up(raft: &Raft) {
    let old_copy = raft.old_copy();
    if old_copy.promises().is_none() {
        return;
    }
    // The leader is of a later term than the floor, so its entries take this log beyond it.
    while raft.read_index().await.is_err() {
        sleep(AGAIN).await;
    }
    log::info!("this controller has rejoined after its data directory was rolled back");
    // Without an await, so that it cannot overtake the saving of a new finding.
    if let Err(error) = std::fs::remove_file(&old_copy.file) {
        log::warn!(error:%, path:% = old_copy.file.display(); "cannot remove the record of a recovery");
    }
    old_copy.advance(Phase::Recovered);
    sleep(REPORTED_FOR).await;
    old_copy.advance(Phase::Unsuspected);
}

/// Returns the promises to restart with, or the members whose answers are missing.
async fn ask_all(raft: &Raft, endpoint: &Endpoint) -> Result<Promises, Vec<NodeId>> {
    let (list, origin) = (raft.members(), raft.origin());
    // One that is joining has never voted, or asked for a vote.
    let others: Vec<Member> = list
        .iter()
        .filter(|one| one.node != origin.node && one.stage != Stage::Joining)
        .map(Member::from)
        .collect();
    let asked = others
        .iter()
        .map(|member| ask(raft, endpoint, member, list.version));
    let answers = future::join_all(asked).await;

    let recorded = raft.state().read(|state| state.starts_of(&origin.node));
    let mut most = Promises {
        term: raft.reports.reach().term,
        floor: raft.reports.floor(),
        starts: origin.incarnation.max(recorded),
    };
    let mut silent = Vec::new();
    for (member, answer) in others.into_iter().zip(answers) {
        match answer {
            Some(theirs) if theirs.term == 0 || life_of(theirs.term) == life_of(most.term) => {
                most.term = most.term.max(theirs.term);
                most.floor = most.floor.max(theirs.floor);
                most.starts = most.starts.max(theirs.starts);
            }
            _ => silent.push(member.node),
        }
    }
    most.term += 1;
    most.starts += UNSEEN_STARTS;
    silent.is_empty().then_some(most).ok_or(silent)
}

async fn ask(
    raft: &Raft,
    endpoint: &Endpoint,
    member: &Member,
    members_version: u64,
) -> Option<Promises> {
    match reports::exchange(raft, member).await {
        // There may be members that this one has not heard of yet (`members/news`).
        Ok(report) if report.members_version > members_version => None,
        Ok(report) => Some(Promises {
            term: report.reach.term,
            floor: report.reach.stored,
            starts: report.your_starts,
        }),
        // It tells only its term, so only a log of a later one is sure to be complete.
        Err(Unanswered::OldVersion) => {
            let term = rejoin::term_of(endpoint, member).await?;
            let floor = Position {
                index: u64::MAX,
                term,
            };
            Some(Promises {
                term,
                floor,
                starts: 0,
            })
        }
        // A member that has lost its disk sends no reports, and may be waiting for this one.
        Err(Unanswered::Away) => {
            let term = rejoin::term_of(endpoint, member).await?;
            (term == 0).then(Promises::default)
        }
    }
}
