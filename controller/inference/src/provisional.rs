//! A local write-ahead log for turns that cannot be recorded while there is no quorum, or no space for the audit trail.
//! They are recorded in the replicated state as soon as there is a quorum again.
//!
//! There are two kinds of turns here:
//!
//! - Turns of projects that prefer availability. Their openings are logged before the first byte of the answer, and
//!   their ends are logged too.
//! - Turns that were opened normally but ended without a quorum. Only their ends are logged.
//!
//! Each entry is appended to a file and synced. After a restart, the controller reads the file again; turns without an
//! end were interrupted by the restart. The replicated state identifies turns by their ids, so recording one again has
//! no further effect. When all turns are recorded, the file is truncated. There are limits for the number of entries
//! and for the time without a quorum.

mod salvage;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use izar_common::id::TurnId;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::{self, WireMessage};
use izar_consensus::raft::{RaftHandle, RaftUnavailableError};
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::turns::{TurnOpening, TurnOutcome};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The file in the data directory.
const PROVISIONAL_LOG_FILE: &str = "provisional.log";
/// How many turns can be opened without a quorum. This keeps the file below 10 MiB.
const MAX_TURNS_WITHOUT_QUORUM: usize = 10_000;
/// How many ends of normally opened turns can be logged; far more than can run here at once.
const MAX_DEFERRED_TURN_ENDS: usize = 10_000;
/// How long requests are answered without a quorum. This covers short interruptions. For longer
/// ones it would be too risky, because keys that the rest of the cluster has revoked still work
/// here.
const MAX_TIME_WITHOUT_QUORUM: Duration = Duration::from_secs(300);
/// Pause between attempts to record.
const NO_QUORUM_TURN_COMMIT_BACKOFF: Duration = Duration::from_millis(500);

/// One entry of the file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum NoQuorumTurnEntry {
    Opened(Box<TurnOpening>),
    /// The end of a turn whose opening is in this file, too.
    Closed {
        turn: TurnId,
        outcome: TurnOutcome,
    },
    /// The end of a turn whose opening is in the replicated state.
    Ended {
        turn: TurnId,
        outcome: TurnOutcome,
    },
}

impl WireMessage for NoQuorumTurnEntry {
    const MESSAGE_TYPE: u16 = 71;
    const MAX_PAYLOAD_BYTES: usize = 16 << 10;
}

/// Why a request cannot be answered without a quorum.
#[derive(Debug, thiserror::Error)]
pub enum NoQuorumRefusalReason {
    #[error("{MAX_TURNS_WITHOUT_QUORUM} turns are waiting to be recorded, which is the limit")]
    TooManyTurns,
    #[error("there has been no quorum for {} s, which is the limit", MAX_TIME_WITHOUT_QUORUM.as_secs())]
    NoQuorumTooLong,
    #[error("this controller cannot write to its provisional.log")]
    WriteFailed,
}

/// A turn that is waiting to be recorded.
#[derive(Debug, Clone, PartialEq)]
struct TurnAwaitingRaftCommit {
    /// `None` once the replicated state has it.
    opening: Option<TurnOpening>,
    /// `None` while the turn runs.
    outcome: Option<TurnOutcome>,
}

/// The turns that are waiting to be recorded, and what is in the file.
#[derive(Debug, Default)]
struct NoQuorumTurnLogState {
    turns: BTreeMap<TurnId, TurnAwaitingRaftCommit>,
    /// How many openings the file has, including those that are recorded by now.
    opening_count: usize,
    /// How many ends of normally opened turns the file has.
    deferred_end_count: usize,
    /// When the quorum was lost.
    quorum_lost_at: Option<Instant>,
}

impl NoQuorumTurnLogState {
    /// Restores the entries of an earlier process. Turns without an end were interrupted when it stopped.
    fn restore(entries: Vec<NoQuorumTurnEntry>) -> Self {
        let mut state = Self::default();
        for entry in entries {
            match entry {
                NoQuorumTurnEntry::Opened(opening) => state.add_opening(*opening),
                NoQuorumTurnEntry::Closed { turn, outcome } => state.set_outcome(turn, outcome),
                NoQuorumTurnEntry::Ended { turn, outcome } => state.add_deferred_end(turn, outcome),
            }
        }
        for unrecorded in state.turns.values_mut() {
            unrecorded.outcome.get_or_insert(TurnOutcome::Abandoned);
        }
        state
    }

    /// Checks whether another turn may be opened without a quorum.
    fn check_may_open(&self, now: Instant) -> Result<(), NoQuorumRefusalReason> {
        if self
            .quorum_lost_at
            .is_some_and(|lost_at| lost_at + MAX_TIME_WITHOUT_QUORUM <= now)
        {
            return Err(NoQuorumRefusalReason::NoQuorumTooLong);
        }
        if self.opening_count >= MAX_TURNS_WITHOUT_QUORUM {
            Err(NoQuorumRefusalReason::TooManyTurns)
        } else {
            Ok(())
        }
    }

    fn add_opening(&mut self, opening: TurnOpening) {
        self.opening_count += 1;
        self.turns.insert(
            opening.turn,
            TurnAwaitingRaftCommit {
                opening: Some(opening),
                outcome: None,
            },
        );
    }

    fn add_deferred_end(&mut self, turn: TurnId, outcome: TurnOutcome) {
        self.deferred_end_count += 1;
        self.turns.insert(
            turn,
            TurnAwaitingRaftCommit {
                opening: None,
                outcome: Some(outcome),
            },
        );
    }

    fn set_outcome(&mut self, turn: TurnId, outcome: TurnOutcome) {
        if let Some(unrecorded) = self.turns.get_mut(&turn) {
            unrecorded.outcome = Some(outcome);
        }
    }
}

/// A handle to the log of turns that are not in the replicated state yet. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NoQuorumTurnLog(Arc<NoQuorumTurnLogShared>);

#[derive(Debug)]
struct NoQuorumTurnLogShared {
    state: Mutex<NoQuorumTurnLogState>,
    /// Locked while an entry is written, and while the file is truncated.
    file: Mutex<File>,
    /// Wakes `run` when there is something new to record.
    appended: Notify,
}

/// Why a lock of this file cannot be poisoned.
const LOCK_NOT_POISONED: &str = "no code panics while it holds this lock";

impl NoQuorumTurnLog {
    /// Opens the log in the data directory.
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join(PROVISIONAL_LOG_FILE);
        let read = || -> std::io::Result<(File, Vec<NoQuorumTurnEntry>)> {
            let entries = salvage::read_and_repair(&path)?;
            let file = File::options().append(true).create(true).open(&path)?;
            Ok((file, entries))
        };
        let (file, entries) = read().with_context(|| format!("open {}", path.display()))?;
        let state = NoQuorumTurnLogState::restore(entries);
        if !state.turns.is_empty() {
            log::info!(turns = state.turns.len(); "found turns from before the restart that must still be recorded");
        }
        Ok(Self(Arc::new(NoQuorumTurnLogShared {
            state: Mutex::new(state),
            file: Mutex::new(file),
            appended: Notify::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, NoQuorumTurnLogState> {
        self.0.state.lock().expect(LOCK_NOT_POISONED)
    }

    /// Whether another turn could be opened without a quorum now.
    pub fn may_open_turn(&self) -> bool {
        self.state().check_may_open(Instant::now()).is_ok()
    }

    /// Whether a turn was opened here, so that its end must be logged here, too.
    pub fn contains(&self, turn: TurnId) -> bool {
        self.state().turns.contains_key(&turn)
    }

    /// Logs that a turn begins. Returns once the entry is on disk.
    pub async fn open_turn(&self, opening: TurnOpening) -> Result<(), NoQuorumRefusalReason> {
        self.state().check_may_open(Instant::now())?;
        self.append(NoQuorumTurnEntry::Opened(opening.into())).await.map_err(|error| {
            log::error!(error = format!("{error:#}"); "cannot write the opening of a turn to provisional.log");
            NoQuorumRefusalReason::WriteFailed
        })
    }

    /// Logs the end of a turn that was opened here.
    pub async fn close_turn(&self, turn: TurnId, outcome: TurnOutcome) {
        if let Err(error) = self
            .append(NoQuorumTurnEntry::Closed { turn, outcome })
            .await
        {
            log::error!(turn:%, error = format!("{error:#}"); "cannot write the end of a turn to provisional.log");
        }
        self.0.appended.notify_one();
    }

    /// Logs the end of a turn that was opened normally but cannot be closed without a quorum. Returns false if that is
    /// not possible; then the caller must keep trying to record it.
    pub async fn try_defer_end(&self, turn: TurnId, outcome: TurnOutcome) -> bool {
        if self.state().deferred_end_count >= MAX_DEFERRED_TURN_ENDS {
            return false;
        }
        let written = self
            .append(NoQuorumTurnEntry::Ended { turn, outcome })
            .await;
        if let Err(error) = &written {
            log::error!(turn:%, error = format!("{error:#}"); "cannot write the end of a turn to provisional.log");
        }
        self.0.appended.notify_one();
        written.is_ok()
    }

    async fn append(&self, entry: NoQuorumTurnEntry) -> anyhow::Result<()> {
        let this = self.clone();
        let write = move || {
            let mut file = this.0.file.lock().expect(LOCK_NOT_POISONED);
            let len_before = file
                .metadata()
                .context("read the size of provisional.log")?
                .len();
            let written = file
                .write_all(&wire::to_bytes(&entry))
                .and_then(|()| file.sync_data());
            if written.is_err() {
                // After half an entry, later ones could not be read.
                let _ = file.set_len(len_before);
            }
            // The file is still locked, so that the state in memory always agrees with it. The end of a turn that was
            // opened here is kept in memory even if it could not be written.
            match entry {
                NoQuorumTurnEntry::Opened(opening) if written.is_ok() => {
                    this.state().add_opening(*opening)
                }
                NoQuorumTurnEntry::Closed { turn, outcome } => {
                    this.state().set_outcome(turn, outcome)
                }
                NoQuorumTurnEntry::Ended { turn, outcome } if written.is_ok() => {
                    this.state().add_deferred_end(turn, outcome)
                }
                NoQuorumTurnEntry::Opened(_) | NoQuorumTurnEntry::Ended { .. } => {}
            }
            written.context("append to provisional.log")
        };
        spawn_blocking(write)
            .await
            .context("wait for the writing thread")?
    }

    /// Records logged turns whenever there is a quorum and the disk is not full, until `shutdown` is cancelled.
    pub async fn run(
        self,
        raft: RaftHandle,
        mut is_full: watch::Receiver<bool>,
        shutdown: CancellationToken,
    ) {
        let mut leadership = raft.leadership();
        let recording = async {
            loop {
                let has_leader = leadership.borrow_and_update().leader.is_some();
                self.update_quorum(has_leader);
                let may_record = !*is_full.borrow_and_update() && has_leader;
                let failed = may_record && self.record_all(&raft).await.is_err();
                tokio::select! {
                    changed = leadership.changed() => if changed.is_err() { return },
                    Ok(()) = is_full.changed() => {}
                    () = self.0.appended.notified() => {}
                    () = tokio::time::sleep(NO_QUORUM_TURN_COMMIT_BACKOFF), if failed => {}
                }
            }
        };
        shutdown.run_until_cancelled(recording).await;
    }

    /// Remembers since when there has been no quorum.
    fn update_quorum(&self, has_leader: bool) {
        let mut state = self.state();
        state.quorum_lost_at = if has_leader {
            None
        } else {
            state.quorum_lost_at.or_else(|| Some(Instant::now()))
        };
    }

    /// Proposes all logged turns to Raft. An error means that there is no quorum after all.
    async fn record_all(&self, raft: &RaftHandle) -> Result<(), RaftUnavailableError> {
        let unrecorded: Vec<(TurnId, TurnAwaitingRaftCommit)> = self
            .state()
            .turns
            .iter()
            .map(|(id, unrecorded)| (*id, unrecorded.clone()))
            .collect();
        for (turn, TurnAwaitingRaftCommit { opening, outcome }) in unrecorded {
            if let Some(opening) = opening {
                // The entry may be from an earlier process. This one is responsible for the turn now.
                let opening = TurnOpening {
                    origin: raft.origin().clone(),
                    ..opening
                };
                match raft.propose(Command::OpenTurn(opening)).await? {
                    // The turn exists if an earlier attempt succeeded but its reply was lost.
                    CommandReply::Done
                    | CommandReply::Rejected(CommandRejection::TurnExists(_)) => {}
                    CommandReply::Rejected(rejection) => {
                        log::error!(turn:%, rejection:%; "a turn that was answered without a quorum cannot be recorded");
                        self.state().turns.remove(&turn);
                        continue;
                    }
                }
                if let Some(unrecorded) = self.state().turns.get_mut(&turn) {
                    unrecorded.opening = None;
                }
            }
            let Some(outcome) = outcome else { continue };
            match raft.propose(Command::CloseTurn { turn, outcome }).await? {
                CommandReply::Done => log::debug!(turn:%; "recorded the end of a turn late"),
                CommandReply::Rejected(rejection) => {
                    log::debug!(turn:%, rejection:%; "the end of a turn was already recorded")
                }
            }
            self.state().turns.remove(&turn);
        }
        self.truncate_if_recorded().await;
        Ok(())
    }

    /// Truncates the file if everything in it is recorded.
    async fn truncate_if_recorded(&self) {
        let this = self.clone();
        let truncate = move || {
            let mut file = this.0.file.lock().expect(LOCK_NOT_POISONED);
            let mut state = this.state();
            if state.opening_count + state.deferred_end_count == 0 || !state.turns.is_empty() {
                return;
            }
            let cleared = file
                .set_len(0)
                .and_then(|()| file.seek(SeekFrom::Start(0)))
                .and_then(|_| file.sync_all());
            match cleared {
                Ok(()) => {
                    state.opening_count = 0;
                    state.deferred_end_count = 0;
                }
                // After a restart, the turns are recorded once more, which has no effect.
                Err(error) => log::warn!(error:%; "cannot truncate provisional.log"),
            }
        };
        let _ = spawn_blocking(truncate).await;
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::TokenUsage;
    use izar_common::id::Hash;
    use izar_state::command::ControllerIncarnation;

    use super::*;

    fn opening(turn: u128) -> TurnOpening {
        TurnOpening {
            turn: TurnId(turn),
            tenant: "default".parse().unwrap(),
            project: "default".parse().unwrap(),
            key: "k".parse().unwrap(),
            deployment: "m".parse().unwrap(),
            revision: Hash([1; 32]),
            prompt_tokens: 1,
            max_tokens: 2,
            stream: true,
            origin: ControllerIncarnation {
                node: "c1".parse().unwrap(),
                incarnation: 1,
            },
            idempotency: None,
            provisional: true,
            admission_terms: Default::default(),
            details: Default::default(),
        }
    }

    fn cancelled() -> TurnOutcome {
        TurnOutcome::Cancelled {
            usage: TokenUsage::default(),
            details: Box::default(),
        }
    }

    #[tokio::test]
    async fn notes_survive_a_restart_and_an_incomplete_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let first = NoQuorumTurnLog::open(dir.path()).unwrap();
        for turn in 1..=3 {
            first.open_turn(opening(turn)).await.unwrap();
        }
        first.close_turn(TurnId(1), cancelled()).await;
        assert!(first.contains(TurnId(3)) && !first.contains(TurnId(4)));
        drop(first);
        let path = dir.path().join(PROVISIONAL_LOG_FILE);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(
            &wire::to_bytes(&NoQuorumTurnEntry::Opened(opening(4).into()))[..20],
        );
        std::fs::write(&path, bytes).unwrap();
        let second = NoQuorumTurnLog::open(dir.path()).unwrap();
        let ends: Vec<_> = second
            .state()
            .turns
            .values()
            .map(|unrecorded| unrecorded.outcome.clone().unwrap())
            .collect();
        assert_eq!(
            ends,
            [cancelled(), TurnOutcome::Abandoned, TurnOutcome::Abandoned]
        );
        second.open_turn(opening(6)).await.unwrap();
        assert!(
            NoQuorumTurnLog::open(dir.path())
                .unwrap()
                .contains(TurnId(6)),
            "notes after an incomplete one are read"
        );
        second.state().turns.clear();
        second.truncate_if_recorded().await;
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 0);
        second.open_turn(opening(5)).await.unwrap();
        assert!(
            NoQuorumTurnLog::open(dir.path())
                .unwrap()
                .contains(TurnId(5)),
            "notes after a truncation are read"
        );
    }

    #[tokio::test]
    async fn the_end_of_a_turn_that_was_opened_with_a_quorum_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = NoQuorumTurnLog::open(dir.path()).unwrap();
        assert!(first.try_defer_end(TurnId(7), cancelled()).await);
        drop(first);
        let second = NoQuorumTurnLog::open(dir.path()).unwrap();
        assert_eq!(
            second.state().turns[&TurnId(7)],
            TurnAwaitingRaftCommit {
                opening: None,
                outcome: Some(cancelled())
            }
        );
        assert!(
            second.may_open_turn(),
            "it does not count towards the limit of openings"
        );
        second.state().deferred_end_count = MAX_DEFERRED_TURN_ENDS;
        assert!(!second.try_defer_end(TurnId(8), cancelled()).await);
    }

    #[test]
    fn the_number_of_turns_and_the_time_without_a_quorum_are_limited() {
        let mut state = NoQuorumTurnLogState::default();
        let now = Instant::now();
        state.quorum_lost_at = Some(now);
        assert!(
            state
                .check_may_open(now + MAX_TIME_WITHOUT_QUORUM / 2)
                .is_ok()
        );
        assert!(matches!(
            state.check_may_open(now + MAX_TIME_WITHOUT_QUORUM),
            Err(NoQuorumRefusalReason::NoQuorumTooLong)
        ));
        (0..MAX_TURNS_WITHOUT_QUORUM as u128).for_each(|turn| state.add_opening(opening(turn)));
        assert!(matches!(
            state.check_may_open(now),
            Err(NoQuorumRefusalReason::TooManyTurns)
        ));
        state.turns.clear();
        assert!(
            state.check_may_open(now).is_err(),
            "recorded turns count until the file is truncated"
        );
    }

    #[test]
    fn a_damaged_note_is_kept_and_costs_no_other() {
        let entries = [0, 1, 2]
            .map(|turn| wire::to_bytes(&NoQuorumTurnEntry::Opened(opening(turn).into())).to_vec());
        // The magic, the schema, the length and the payload.
        for (victim, at) in (0..3).flat_map(|victim| [0, 5, 10, 30].map(|at| (victim, at))) {
            let dir = tempfile::tempdir().unwrap();
            let mut entries = entries.clone();
            entries[victim][at] ^= 3;
            std::fs::write(dir.path().join(PROVISIONAL_LOG_FILE), entries.concat()).unwrap();
            for _restart in 0..2 {
                let opened = NoQuorumTurnLog::open(dir.path()).unwrap();
                assert!(
                    (0..3).all(|turn| opened.contains(TurnId(turn as u128)) == (turn != victim))
                );
            }
            let paths = std::fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().path());
            let copies: Vec<_> = paths
                .filter(|path| !path.ends_with(PROVISIONAL_LOG_FILE))
                .map(|path| std::fs::read(path).unwrap())
                .collect();
            assert_eq!(copies, [entries.concat()], "note {victim}, byte {at}");
        }
    }
}
