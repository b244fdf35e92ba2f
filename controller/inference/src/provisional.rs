//! Notes about turns that cannot be recorded while there is no quorum, or no room for the audit trail. They are kept on the local
//! disk, and recorded in the replicated state as soon as there is a quorum again.
//!
//! There are two kinds of turns here:
//!
//! - Turns of projects that prefer availability. Their openings are noted before the first byte of
//!   the answer, and so are their ends.
//! - Turns that were opened normally but ended without a quorum. Only their ends are noted.
//!
//! Each note is appended to a file and synced. After a restart, the controller reads the file
//! again; turns without an end were interrupted by the restart. The replicated state identifies
//! turns by their ids, so recording one again has no further effect. When all turns are recorded,
//! the file is truncated. There are limits for the number of notes and for the time without a
//! quorum.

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
use izar_common::wire::{self, Wire};
use izar_consensus::raft::{Raft, Unavailable};
use izar_state::command::{Command, Rejection, Reply};
use izar_state::turns::{Opening, Outcome};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The file in the data directory.
const FILE: &str = "provisional.log";
/// How many turns can be opened without a quorum. This keeps the file below 10 MiB.
const TURNS: usize = 10_000;
/// How many ends of other turns can be noted; far more than can run here at once.
const ENDS: usize = 10_000;
/// How long requests are answered without a quorum. This covers short interruptions. For longer
/// ones it would be too risky, because keys that the rest of the cluster has revoked still work
/// here.
const ANSWER_FOR: Duration = Duration::from_secs(300);
/// Pause between attempts to record.
const RECORD_AGAIN: Duration = Duration::from_millis(500);

/// One entry of the file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Note {
    Opened(Box<Opening>),
    /// The end of a turn whose opening is noted here, too.
    Closed {
        turn: TurnId,
        outcome: Outcome,
    },
    /// The end of a turn whose opening is in the replicated state.
    Ended {
        turn: TurnId,
        outcome: Outcome,
    },
}

impl Wire for Note {
    const TYPE: u16 = 71;
    const LIMIT: usize = 16 << 10;
}

/// Why a request cannot be answered without a quorum.
#[derive(Debug, thiserror::Error)]
pub enum Refused {
    #[error("{TURNS} turns are waiting to be recorded, which is the limit")]
    Full,
    #[error("there has been no quorum for {} s, which is the limit", ANSWER_FOR.as_secs())]
    TooLong,
    #[error("this controller cannot write to its provisional.log")]
    Write,
}

/// A turn that is waiting to be recorded.
#[derive(Debug, Clone, PartialEq)]
struct Noted {
    /// `None` once the replicated state has it.
    opening: Option<Opening>,
    /// `None` while the turn runs.
    outcome: Option<Outcome>,
}

/// The turns that are waiting to be recorded, and what is in the file.
#[derive(Debug, Default)]
struct Book {
    turns: BTreeMap<TurnId, Noted>,
    /// How many openings the file has, including those that are recorded by now.
    written: usize,
    /// How many ends of other turns the file has.
    ends: usize,
    /// When the quorum was lost.
    lost: Option<Instant>,
}

impl Book {
    /// Restores the notes of an earlier process. Turns without an end were interrupted when it
    /// stopped.
    fn restore(notes: Vec<Note>) -> Self {
        let mut book = Self::default();
        for note in notes {
            match note {
                Note::Opened(opening) => book.open(*opening),
                Note::Closed { turn, outcome } => book.close(turn, outcome),
                Note::Ended { turn, outcome } => book.end(turn, outcome),
            }
        }
        for noted in book.turns.values_mut() {
            noted.outcome.get_or_insert(Outcome::Abandoned);
        }
        book
    }

    /// Checks whether another turn may be opened without a quorum.
    fn admits(&self, now: Instant) -> Result<(), Refused> {
        if self.lost.is_some_and(|lost| lost + ANSWER_FOR <= now) {
            return Err(Refused::TooLong);
        }
        if self.written >= TURNS {
            Err(Refused::Full)
        } else {
            Ok(())
        }
    }

    fn open(&mut self, opening: Opening) {
        self.written += 1;
        self.turns.insert(
            opening.turn,
            Noted {
                opening: Some(opening),
                outcome: None,
            },
        );
    }

    fn end(&mut self, turn: TurnId, outcome: Outcome) {
        self.ends += 1;
        self.turns.insert(
            turn,
            Noted {
                opening: None,
                outcome: Some(outcome),
            },
        );
    }

    fn close(&mut self, turn: TurnId, outcome: Outcome) {
        if let Some(noted) = self.turns.get_mut(&turn) {
            noted.outcome = Some(outcome);
        }
    }
}

/// A handle to the notes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Provisional(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    book: Mutex<Book>,
    /// Locked while a note is written, and while the file is truncated.
    file: Mutex<File>,
    /// Wakes `run` when there is something new to record.
    noted: Notify,
}

/// Why a lock of this file cannot be poisoned.
const NO_PANIC: &str = "no code panics while it holds this lock";

impl Provisional {
    /// Opens the notes in the data directory.
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join(FILE);
        let read = || -> std::io::Result<(File, Vec<Note>)> {
            let notes = salvage::read(&path)?;
            let file = File::options().append(true).create(true).open(&path)?;
            Ok((file, notes))
        };
        let (file, notes) = read().with_context(|| format!("open {}", path.display()))?;
        let book = Book::restore(notes);
        if !book.turns.is_empty() {
            log::info!(turns = book.turns.len(); "found turns from before the restart that must still be recorded");
        }
        Ok(Self(Arc::new(Inner {
            book: Mutex::new(book),
            file: Mutex::new(file),
            noted: Notify::new(),
        })))
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.book.lock().expect(NO_PANIC)
    }

    /// Whether another turn could be opened without a quorum now.
    pub fn admits(&self) -> bool {
        self.book().admits(Instant::now()).is_ok()
    }

    /// Whether a turn was opened here, so that its end must be noted here, too.
    pub fn holds(&self, turn: TurnId) -> bool {
        self.book().turns.contains_key(&turn)
    }

    /// Notes that a turn begins. Returns once the note is on disk.
    pub async fn begin(&self, opening: Opening) -> Result<(), Refused> {
        self.book().admits(Instant::now())?;
        self.write(Note::Opened(opening.into())).await.map_err(|error| {
            log::error!(error = format!("{error:#}"); "cannot write the opening of a turn to provisional.log");
            Refused::Write
        })
    }

    /// Notes the end of a turn that was opened here.
    pub async fn end(&self, turn: TurnId, outcome: Outcome) {
        if let Err(error) = self.write(Note::Closed { turn, outcome }).await {
            log::error!(turn:%, error = format!("{error:#}"); "cannot write the end of a turn to provisional.log");
        }
        self.0.noted.notify_one();
    }

    /// Notes the end of a turn that was opened normally but cannot be closed without a quorum.
    /// Returns false if that is not possible; then the caller must keep trying to record it.
    pub async fn take_end(&self, turn: TurnId, outcome: Outcome) -> bool {
        if self.book().ends >= ENDS {
            return false;
        }
        let written = self.write(Note::Ended { turn, outcome }).await;
        if let Err(error) = &written {
            log::error!(turn:%, error = format!("{error:#}"); "cannot write the end of a turn to provisional.log");
        }
        self.0.noted.notify_one();
        written.is_ok()
    }

    async fn write(&self, note: Note) -> anyhow::Result<()> {
        let this = self.clone();
        let write = move || {
            let mut file = this.0.file.lock().expect(NO_PANIC);
            let before = file
                .metadata()
                .context("read the size of provisional.log")?
                .len();
            let written = file
                .write_all(&wire::to_bytes(&note))
                .and_then(|()| file.sync_data());
            if written.is_err() {
                // After half a note, later ones could not be read.
                let _ = file.set_len(before);
            }
            // The file is still locked, so that the book always agrees with it. The end of a turn
            // that was opened here is kept in memory even if it could not be written.
            match note {
                Note::Opened(opening) if written.is_ok() => this.book().open(*opening),
                Note::Closed { turn, outcome } => this.book().close(turn, outcome),
                Note::Ended { turn, outcome } if written.is_ok() => this.book().end(turn, outcome),
                Note::Opened(_) | Note::Ended { .. } => {}
            }
            written.context("append to provisional.log")
        };
        spawn_blocking(write)
            .await
            .context("wait for the writing thread")?
    }

    /// Records noted turns whenever there is a quorum and the disk is not full, until `end` is cancelled.
    pub async fn run(self, raft: Raft, mut is_full: watch::Receiver<bool>, end: CancellationToken) {
        let mut leadership = raft.leadership();
        let recording = async {
            loop {
                let has_leader = leadership.borrow_and_update().leader.is_some();
                self.note_quorum(has_leader);
                let may_record = !*is_full.borrow_and_update() && has_leader;
                let failed = may_record && self.record(&raft).await.is_err();
                tokio::select! {
                    changed = leadership.changed() => if changed.is_err() { return },
                    Ok(()) = is_full.changed() => {}
                    () = self.0.noted.notified() => {}
                    () = tokio::time::sleep(RECORD_AGAIN), if failed => {}
                }
            }
        };
        end.run_until_cancelled(recording).await;
    }

    /// Remembers since when there has been no quorum.
    fn note_quorum(&self, has_leader: bool) {
        let mut book = self.book();
        book.lost = if has_leader {
            None
        } else {
            book.lost.or_else(|| Some(Instant::now()))
        };
    }

    /// Records all that is noted. An error means that there is no quorum after all.
    async fn record(&self, raft: &Raft) -> Result<(), Unavailable> {
        let noted: Vec<(TurnId, Noted)> = self
            .book()
            .turns
            .iter()
            .map(|(id, noted)| (*id, noted.clone()))
            .collect();
        for (turn, Noted { opening, outcome }) in noted {
            if let Some(opening) = opening {
                // The note may be from an earlier process. This one is responsible for the turn
                // now.
                let opening = Opening {
                    origin: raft.origin().clone(),
                    ..opening
                };
                match raft.propose(Command::OpenTurn(opening)).await? {
                    // The turn exists if an earlier attempt succeeded but its reply was lost.
                    Reply::Done | Reply::Rejected(Rejection::TurnExists(_)) => {}
                    Reply::Rejected(rejection) => {
                        log::error!(turn:%, rejection:%; "a turn that was answered without a quorum cannot be recorded");
                        self.book().turns.remove(&turn);
                        continue;
                    }
                }
                if let Some(noted) = self.book().turns.get_mut(&turn) {
                    noted.opening = None;
                }
            }
            let Some(outcome) = outcome else { continue };
            match raft.propose(Command::CloseTurn { turn, outcome }).await? {
                Reply::Done => log::debug!(turn:%; "recorded the end of a turn late"),
                Reply::Rejected(rejection) => {
                    log::debug!(turn:%, rejection:%; "the end of a turn was already recorded")
                }
            }
            self.book().turns.remove(&turn);
        }
        self.clear().await;
        Ok(())
    }

    /// Truncates the file if everything in it is recorded.
    async fn clear(&self) {
        let this = self.clone();
        let clear = move || {
            let mut file = this.0.file.lock().expect(NO_PANIC);
            let mut book = this.book();
            if book.written + book.ends == 0 || !book.turns.is_empty() {
                return;
            }
            let cleared = file
                .set_len(0)
                .and_then(|()| file.seek(SeekFrom::Start(0)))
                .and_then(|_| file.sync_all());
            match cleared {
                Ok(()) => (book.written, book.ends) = (0, 0),
                // After a restart, the turns are recorded once more, which has no effect.
                Err(error) => log::warn!(error:%; "cannot truncate provisional.log"),
            }
        };
        let _ = spawn_blocking(clear).await;
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::Usage;
    use izar_common::id::Hash;
    use izar_state::command::Origin;

    use super::*;

    fn opening(turn: u128) -> Opening {
        Opening {
            turn: TurnId(turn),
            tenant: "default".parse().unwrap(),
            project: "default".parse().unwrap(),
            key: "k".parse().unwrap(),
            deployment: "m".parse().unwrap(),
            revision: Hash([1; 32]),
            prompt_tokens: 1,
            max_tokens: 2,
            stream: true,
            origin: Origin {
                node: "c1".parse().unwrap(),
                incarnation: 1,
            },
            once: None,
            provisional: true,
            terms: Default::default(),
            details: Default::default(),
        }
    }

    fn cancelled() -> Outcome {
        Outcome::Cancelled {
            usage: Usage::default(),
            course: Box::default(),
        }
    }

    #[tokio::test]
    async fn notes_survive_a_restart_and_an_incomplete_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let first = Provisional::open(dir.path()).unwrap();
        for turn in 1..=3 {
            first.begin(opening(turn)).await.unwrap();
        }
        first.end(TurnId(1), cancelled()).await;
        assert!(first.holds(TurnId(3)) && !first.holds(TurnId(4)));
        drop(first);
        let path = dir.path().join(FILE);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(&wire::to_bytes(&Note::Opened(opening(4).into()))[..20]);
        std::fs::write(&path, bytes).unwrap();
        let second = Provisional::open(dir.path()).unwrap();
        let ends: Vec<_> = second
            .book()
            .turns
            .values()
            .map(|noted| noted.outcome.clone().unwrap())
            .collect();
        assert_eq!(ends, [cancelled(), Outcome::Abandoned, Outcome::Abandoned]);
        second.begin(opening(6)).await.unwrap();
        assert!(
            Provisional::open(dir.path()).unwrap().holds(TurnId(6)),
            "notes after an incomplete one are read"
        );
        second.book().turns.clear();
        second.clear().await;
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 0);
        second.begin(opening(5)).await.unwrap();
        assert!(
            Provisional::open(dir.path()).unwrap().holds(TurnId(5)),
            "notes after a truncation are read"
        );
    }

    #[tokio::test]
    async fn the_end_of_a_turn_that_was_opened_with_a_quorum_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = Provisional::open(dir.path()).unwrap();
        assert!(first.take_end(TurnId(7), cancelled()).await);
        drop(first);
        let second = Provisional::open(dir.path()).unwrap();
        assert_eq!(
            second.book().turns[&TurnId(7)],
            Noted {
                opening: None,
                outcome: Some(cancelled())
            }
        );
        assert!(
            second.admits(),
            "it does not count towards the limit of openings"
        );
        second.book().ends = ENDS;
        assert!(!second.take_end(TurnId(8), cancelled()).await);
    }

    #[test]
    fn the_number_of_turns_and_the_time_without_a_quorum_are_limited() {
        let (mut book, now) = (Book::default(), Instant::now());
        book.lost = Some(now);
        assert!(book.admits(now + ANSWER_FOR / 2).is_ok());
        assert!(matches!(
            book.admits(now + ANSWER_FOR),
            Err(Refused::TooLong)
        ));
        (0..TURNS as u128).for_each(|turn| book.open(opening(turn)));
        assert!(matches!(book.admits(now), Err(Refused::Full)));
        book.turns.clear();
        assert!(
            book.admits(now).is_err(),
            "recorded turns count until the file is truncated"
        );
    }

    #[test]
    fn a_damaged_note_is_kept_and_costs_no_other() {
        let notes =
            [0, 1, 2].map(|turn| wire::to_bytes(&Note::Opened(opening(turn).into())).to_vec());
        // The magic, the schema, the length and the payload.
        for (victim, at) in (0..3).flat_map(|victim| [0, 5, 10, 30].map(|at| (victim, at))) {
            let dir = tempfile::tempdir().unwrap();
            let mut notes = notes.clone();
            notes[victim][at] ^= 3;
            std::fs::write(dir.path().join(FILE), notes.concat()).unwrap();
            for _restart in 0..2 {
                let opened = Provisional::open(dir.path()).unwrap();
                assert!((0..3).all(|turn| opened.holds(TurnId(turn as u128)) == (turn != victim)));
            }
            let paths = std::fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().path());
            let copies: Vec<_> = paths
                .filter(|path| !path.ends_with(FILE))
                .map(|path| std::fs::read(path).unwrap())
                .collect();
            assert_eq!(copies, [notes.concat()], "note {victim}, byte {at}");
        }
    }
}
