//! Data directories of stopped members: reads what a member left behind, and creates the files of a
//! member that continues from a state without the log that it came from. That happens in a new
//! life, or, if the member lost its data, in the same one (`consensus/rejoin`).
//!
//! A new life has its own terms and indices, all above those of the old one, so a term shows its
//! life. Members of different lives ignore each other (`message::strike_other_lives`): a member
//! that is left over from the old life cannot decide anything in the new one, and members of the
//! new life acknowledge nothing to it. Nothing here works while a daemon runs, because redb locks
//! its files.

use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::durable;
use izar_common::id::{Hash, NodeId};
use izar_disk::{self as store, Segment, Segments, Store};
use izar_state::State;
use izar_state::cluster::rebirth::{Rebirth, TERMS};

use super::applier::batch_of;
use super::log::{self, Position, Promise};
use super::marker::{self, Memory};
use super::{AUDIT_DIR, LOG_FILE, Options, STATE_FILE, TEXTS_DIR};
use crate::texts::{self, Texts};

/// The data of a stopped member, with its whole log applied.
#[derive(Debug)]
pub struct Remains {
    pub state: State,
    pub texts: Texts,
    /// The audit trail on its disk, in order.
    pub segments: Vec<Segment>,
    /// The audit records after it, from entries that the state on disk did not contain yet.
    pub tail: Vec<u8>,
    pub reach: Reach,
}

/// How far a stopped member got.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Reach {
    pub node: NodeId,
    /// The last entry that its state on disk contains.
    pub applied: u64,
    /// The last entry that it knew to be committed.
    pub committed: u64,
    /// Its last entry. The most advanced of several members is the one with the highest term, then
    /// the highest index.
    pub last: u64,
    pub last_term: u64,
    /// Time of the last entry, in Unix milliseconds.
    pub latest_ms: u64,
}

/// Reads a stopped member's data directory and applies its whole log, including entries that it did
/// not know to be committed: they may have been committed and acknowledged. An entry that was not
/// committed takes effect late, which can happen to any proposal.
pub fn remains(options: &Options) -> anyhow::Result<Remains> {
    let dir = &options.data_dir;
    let node = marker::owner(options)?;
    let path = dir.join(STATE_FILE);
    ensure!(
        path.exists(),
        "{} is missing: take another member's data directory",
        path.display()
    );
    let opened = Store::open(&path, &dir.join(AUDIT_DIR), &options.site, &[])?;
    let (mut state, segments) = (opened.state, opened.store.reader().trail()?.segments);
    let kept = log::read_after(&dir.join(LOG_FILE), state.applied())?;
    let (applied, last) = (state.applied(), kept.last());
    let (first, committed) = (kept.truncated.index, kept.hard_state.commit);
    ensure!(
        first <= applied && applied <= last.index,
        "log and state in {} do not fit together: the log holds {}..={}, applied are {applied}",
        dir.display(),
        first + 1,
        last.index
    );
    let texts = Options {
        node: node.clone(),
        ..options.clone()
    }
    .open_texts(&state, None)?
    .reader();
    let mut tail = Vec::new();
    for entry in &kept.entries[(applied - first) as usize..] {
        match batch_of(entry)? {
            Some(batch) => {
                let applied = state.apply(entry.index, &batch);
                texts.stage(&applied.texts);
                tail.extend_from_slice(applied.audit.bytes());
            }
            None => state.pass(entry.index),
        }
    }
    let latest_ms = state.not_ahead(state.latest()).ms();
    let reach = Reach {
        node,
        applied,
        committed,
        last: last.index,
        last_term: last.term,
        latest_ms,
    };
    Ok(Remains {
        state,
        texts,
        segments,
        tail,
        reach,
    })
}

/// Claims an empty directory for a member of a new life. From now on, a daemon refuses it until
/// `finish` was called.
///
/// It may already contain model files, and answers that are still to be recorded.
pub fn claim(options: &Options) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let name = entry
            .with_context(|| format!("list {}", dir.display()))?
            .file_name();
        let welcome = MAY_BE_THERE.iter().any(|may| name == *may);
        ensure!(
            welcome,
            "{} is not empty: it holds {}; stop its controller, and move its contents away (after an interrupted restore, delete all of them)",
            dir.display(),
            name.to_string_lossy()
        );
        refuse_links(&dir.join(name))?;
    }
    marker::claim(options)?;
    // A directory that is marked ready but has no log and state belongs to a member that lost its
    // data. No daemon starts on it.
    marker::set_ready(options)?;
    create_audit(dir)
}

/// Undoes a successful [`claim`] and what was written since. Whatever `claim` accepts stays, and so
/// does the directory if it `existed` before.
pub fn release(options: &Options, existed: bool) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    let mut entries = std::fs::read_dir(dir)
        .and_then(|entries| entries.collect::<std::io::Result<Vec<_>>>())
        .with_context(|| format!("list {}", dir.display()))?;
    entries.retain(|entry| !MAY_BE_THERE.iter().any(|may| entry.file_name() == *may));
    // The state goes first and the marker last, so that no daemon starts after an interruption.
    entries.sort_by_key(|entry| {
        let name = entry.file_name();
        (name != STATE_FILE, name == marker::MARKER)
    });
    for entry in entries {
        let path = entry.path();
        let removed = match entry.file_type()?.is_dir() {
            true => std::fs::remove_dir_all(&path),
            false => std::fs::remove_file(&path),
        };
        absent(removed).with_context(|| format!("remove {}", path.display()))?;
    }
    if !existed {
        // This fails if model files have arrived, which do not block another restore.
        let _ = std::fs::remove_dir(dir);
    }
    Ok(())
}

/// Claims a directory for a member that receives the group's state, and removes what an earlier
/// attempt left. From now on, a daemon does not start without that state.
pub fn claim_to_join(options: &Options) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    ensure!(
        marker::memory(options)? != Memory::Begun,
        "{} already holds a member's log and state",
        dir.display()
    );
    marker::claim(options)?;
    marker::set_joining(options)?;
    for file in [LOG_FILE, STATE_FILE] {
        absent(std::fs::remove_file(dir.join(file))).with_context(|| format!("remove {file}"))?;
    }
    for folder in [AUDIT_DIR, TEXTS_DIR] {
        absent(std::fs::remove_dir_all(dir.join(folder)))
            .with_context(|| format!("remove {folder}"))?;
    }
    create_audit(dir)
}

fn absent(removed: std::io::Result<()>) -> std::io::Result<()> {
    removed.or_else(|error| {
        if error.kind() == std::io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

fn create_audit(dir: &Path) -> anyhow::Result<()> {
    let audit = dir.join(AUDIT_DIR);
    std::fs::create_dir(&audit).with_context(|| format!("create {}", audit.display()))
}

/// Refuses everything but real directories and regular files, at every depth. A restore may run as
/// root in a directory of another user, who could otherwise make root write to any file, or give it
/// away.
pub fn refuse_links(path: &Path) -> anyhow::Result<()> {
    let kind = std::fs::symlink_metadata(path)
        .with_context(|| format!("look at {}", path.display()))?
        .file_type();
    ensure!(
        kind.is_dir() || kind.is_file(),
        "{} is neither a file nor a directory: remove it",
        path.display()
    );
    if kind.is_dir() {
        for entry in std::fs::read_dir(path).with_context(|| format!("list {}", path.display()))? {
            refuse_links(
                &entry
                    .with_context(|| format!("list {}", path.display()))?
                    .path(),
            )?;
        }
    }
    Ok(())
}

/// What a new member's directory may already contain.
const MAY_BE_THERE: [&str; 2] = [BLOBS, "provisional.log"];
/// The folder of model files.
const BLOBS: &str = "blobs";

/// The folder of a member's sealed audit segments.
pub fn sealed_segments(options: &Options) -> std::path::PathBuf {
    options.data_dir.join(AUDIT_DIR).join(store::SEALED_DIR)
}

/// Writes texts into a claimed directory. The daemon moves them to their tenants' storage.
pub fn texts(options: &Options) -> anyhow::Result<texts::Writer> {
    texts::Writer::empty(options.data_dir.join(TEXTS_DIR), options.node.to_string())
}

/// Writes bulk rows into a claimed directory. Finishing it adds the other rows.
pub fn rows(options: &Options) -> anyhow::Result<store::Import> {
    store::Import::create(&options.data_dir.join(STATE_FILE))
}

/// The fingerprint of a finished member's rows.
pub fn digest(options: &Options) -> anyhow::Result<Hash> {
    store::digest_of(&options.data_dir.join(STATE_FILE))
}

/// The path of a plain audit segment in a member's directory.
pub fn audit_segment(options: &Options, number: u64) -> std::path::PathBuf {
    store::audit_segment(&options.data_dir.join(AUDIT_DIR), number)
}

/// Writes state and log of a claimed member of a new life.
pub fn finish(
    options: &Options,
    state: &State,
    rebirth: &Rebirth,
    segments: &Segments,
) -> anyhow::Result<()> {
    let base = Position {
        index: rebirth.applied,
        term: first_term(state.incarnation()),
    };
    write(
        options,
        state,
        base,
        Promise {
            term: base.term,
            vote: 0,
            starts: rebirth.starts,
        },
        segments,
    )
}

/// Writes state and log of a member that received the group's state at an entry of `term`. It
/// counts as having voted for itself in that term, so that it does not vote twice in a term in
/// which it may already have voted.
pub(crate) fn finish_joining(
    options: &Options,
    state: &State,
    term: u64,
    segments: &Segments,
) -> anyhow::Result<()> {
    let me = options
        .members
        .iter()
        .find(|member| member.node == options.node);
    let me = me
        .with_context(|| format!("{} is not among the members", options.node))?
        .id;
    // It may have voted for any voter, so it must have asked them all for their terms.
    let was_asked = |id: u64| options.members.iter().any(|member| member.id == id);
    ensure!(
        state
            .members()
            .is_none_or(|list| list.voters().into_iter().all(was_asked)),
        "the site's controllers changed during the copy; start this one again"
    );
    let base = Position {
        index: state.applied(),
        term,
    };
    let promise = Promise {
        term,
        vote: me,
        starts: state.starts_of(&options.node),
    };
    write(options, state, base, promise, segments)?;
    marker::set_ready(options)
}

/// The directory in which a member that is behind collects another one's state. Its own data stays
/// until the copy is complete.
pub(crate) fn aside(options: &Options) -> Options {
    Options {
        data_dir: options.data_dir.join("refill"),
        ..options.clone()
    }
}

/// Removes that directory.
fn clear_aside(options: &Options) -> anyhow::Result<()> {
    let dir = aside(options).data_dir;
    absent(std::fs::remove_dir_all(&dir)).with_context(|| format!("remove {}", dir.display()))
}

/// Records that this member, which is stopped, must take the state from another one.
pub fn set_behind(options: &Options) -> anyhow::Result<()> {
    // Remains of an earlier attempt must not be taken for the new state.
    clear_aside(options)?;
    marker::set_behind(options)
}

/// The promises of a member that is behind, and the life that it belongs to.
pub(crate) fn promised(options: &Options) -> anyhow::Result<Promise> {
    log::promise(&options.data_dir.join(LOG_FILE))
}

/// Whether the state at `decided` would bring a member that is behind forward, without losing
/// anything that it may have acknowledged.
pub(crate) fn lacks(options: &Options, decided: Position) -> anyhow::Result<bool> {
    log::lacks(&options.data_dir.join(LOG_FILE), decided)
}

/// Lets a member that is behind continue with its own state, log and promises, because no member
/// has more.
pub(crate) fn keep_own(options: &Options) -> anyhow::Result<()> {
    marker::set_ready(options)?;
    clear_aside(options)
}

/// Writes the new state and log of a member that is behind next to its own ones. `term` is that of
/// the last entry in the state.
pub(crate) fn finish_refill(
    aside: &Options,
    state: &State,
    term: u64,
    promise: Promise,
    segments: &Segments,
) -> anyhow::Result<()> {
    // It has not voted in a term that it did not know.
    let promise = if term > promise.term {
        Promise {
            term,
            vote: 0,
            ..promise
        }
    } else {
        promise
    };
    write(
        aside,
        state,
        Position {
            index: state.applied(),
            term,
        },
        promise,
        segments,
    )?;
    marker::set_ready(aside)
}

/// Replaces the data of a member that is behind with the state that it collected; returns whether
/// that was complete. If a crash interrupts this at any step, the next start completes it.
pub(crate) fn refill(options: &Options) -> anyhow::Result<bool> {
    let (dir, from) = (&options.data_dir, aside(options));
    if marker::memory(&from)? != Memory::Begun {
        return Ok(false);
    }
    let moved = |name: &Path| {
        absent(std::fs::rename(from.data_dir.join(name), dir.join(name)))
            .with_context(|| format!("move {} into {}", name.display(), dir.display()))
    };
    moved(Path::new(LOG_FILE))?;
    let index = options.data_dir.join(TEXTS_DIR).join(texts::INDEX_FILE);
    absent(std::fs::remove_file(index)).context("remove the index of the old state's texts")?;
    moved(Path::new(STATE_FILE))?;
    // Existing sealed segments stay; the next start removes those that the new state does not list.
    for folder in [
        Path::new(AUDIT_DIR),
        &Path::new(AUDIT_DIR).join(store::SEALED_DIR),
        Path::new(BLOBS),
        Path::new(TEXTS_DIR),
    ] {
        std::fs::create_dir_all(dir.join(folder))
            .with_context(|| format!("create {}", folder.display()))?;
        for entry in std::fs::read_dir(from.data_dir.join(folder))
            .into_iter()
            .flatten()
        {
            let entry = entry.with_context(|| format!("list {}", folder.display()))?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                moved(&folder.join(entry.file_name()))?;
            }
        }
        durable::sync_folder(&dir.join(folder))
            .with_context(|| format!("sync {}", folder.display()))?;
    }
    durable::sync_folder(dir).with_context(|| format!("sync {}", dir.display()))?;
    marker::set_ready(options)?;
    clear_aside(options)?;
    Ok(true)
}

fn write(
    options: &Options,
    state: &State,
    base: Position,
    promise: Promise,
    segments: &Segments,
) -> anyhow::Result<()> {
    let dir: &Path = &options.data_dir;
    let (audit, blobs) = (dir.join(AUDIT_DIR), dir.join(BLOBS));
    durable::sync_folder(&audit).with_context(|| format!("sync {}", audit.display()))?;
    if blobs.is_dir() {
        durable::sync_folder(&blobs).with_context(|| format!("sync {}", blobs.display()))?;
    }
    let mut voters: Vec<u64> = options.members.iter().map(|member| member.id).collect();
    voters.sort_unstable();
    store::begin(&dir.join(STATE_FILE), &audit, state, &voters, segments)?;
    log::begin(&dir.join(LOG_FILE), base, promise)?;
    durable::sync_folder(dir).with_context(|| format!("sync {}", dir.display()))
}

/// The first term of a life, above every term of the lives before.
fn first_term(incarnation: u64) -> u64 {
    incarnation.saturating_mul(TERMS)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use izar_state::cluster::level::Program;

    use super::*;
    use crate::raft::Member;

    fn options(dir: &Path) -> Options {
        let member = |id: u64| Member {
            id,
            node: format!("c{id}").parse().unwrap(),
            address: format!("127.0.0.1:{id}").parse().unwrap(),
        };
        Options {
            partner: None,
            data_dir: dir.join("data"),
            cluster: "bank".parse().unwrap(),
            site: "east".parse().unwrap(),
            node: "c1".parse().unwrap(),
            members: (1..=3).map(member).collect(),
            tick: Duration::from_millis(20),
            election_ticks: 10,
            heartbeat_ticks: 2,
            program: Program::own(),
            log_bytes: 1 << 30,
            audit_ms: u64::MAX,
        }
    }

    #[test]
    fn a_restored_member_opens_and_a_half_restored_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        claim(&options).unwrap();
        let error = format!(
            "{:#}",
            super::super::start::open(&options).err().expect("refused")
        );
        assert!(error.contains("is missing"), "{error}");
        let error = format!("{:#}", claim(&options).unwrap_err());
        assert!(error.contains("is not empty"), "{error}");
        let mut state = State::new(options.site.clone());
        let rebirth = state.begin_life(2);
        std::fs::write(audit_segment(&options, 1), b"").unwrap();
        finish(
            &options,
            &state,
            &rebirth,
            &Segments {
                open: 1,
                ..Segments::default()
            },
        )
        .unwrap();
        drop(super::super::start::open(&options).unwrap());
        let remains = remains(&options).unwrap();
        assert_eq!(
            (remains.state.digest(), remains.tail.len()),
            (state.digest(), 0)
        );
        assert_eq!(
            (remains.reach.last, remains.reach.last_term),
            (rebirth.applied, 2 << 32)
        );
    }

    /// A member that has started three times, voted for member 2 in term 5, and has entries 1 to 4,
    /// of which only the first two are known to be committed.
    fn behind(options: &Options) {
        drop(super::super::start::open(options).unwrap());
        let path = options.data_dir.join(LOG_FILE);
        for _ in 0..2 {
            let mut opened = log::Disk::open(&path).unwrap();
            let entry = |index| {
                let mut entry = raft::eraftpb::Entry::default();
                (entry.index, entry.term) = (index, 4);
                entry
            };
            let hard_state = raft::eraftpb::HardState {
                term: 5,
                vote: 2,
                commit: 2,
                ..Default::default()
            };
            opened
                .disk
                .write(&[1, 2, 3, 4].map(entry), Some(&hard_state), None)
                .unwrap();
        }
        marker::set_behind(options).unwrap();
    }

    /// Writes another member's state at entry 9 of `term` to where a member that is behind collects
    /// it.
    fn collect(options: &Options, term: u64) -> State {
        let aside = aside(options);
        claim_to_join(&aside).unwrap();
        let mut state = State::new(options.site.clone());
        (1..=9).for_each(|index| state.pass(index));
        std::fs::create_dir(aside.data_dir.join(BLOBS)).unwrap();
        std::fs::write(aside.data_dir.join(BLOBS).join("text"), "a").unwrap();
        std::fs::write(audit_segment(&aside, 1), b"").unwrap();
        let segments = Segments {
            open: 1,
            ..Segments::default()
        };
        finish_refill(&aside, &state, term, promised(options).unwrap(), &segments).unwrap();
        state
    }

    #[test]
    fn a_member_that_takes_the_state_of_another_keeps_its_promises() {
        for (term, promised_then) in [(4, (5, 2)), (5, (5, 2)), (6, (6, 0))] {
            let dir = tempfile::tempdir().unwrap();
            let options = options(dir.path());
            behind(&options);
            assert!(!refill(&options).unwrap(), "nothing was collected yet");
            assert_eq!(marker::memory(&options).unwrap(), Memory::Behind);
            assert!(lacks(&options, Position { index: 9, term }).unwrap());
            assert!(!lacks(&options, Position { index: 4, term: 4 }).unwrap());
            let state = collect(&options, term);
            assert!(refill(&options).unwrap());
            assert_eq!(marker::memory(&options).unwrap(), Memory::Begun);
            let kept = promised(&options).unwrap();
            assert_eq!(
                (kept.term, kept.vote, kept.starts),
                (promised_then.0, promised_then.1, 3),
                "term {term}"
            );
            let remains = remains(&options).unwrap();
            assert_eq!(
                (
                    remains.state.digest(),
                    remains.reach.last,
                    remains.reach.last_term
                ),
                (state.digest(), 9, term)
            );
            assert!(
                options.data_dir.join("blobs/text").exists()
                    && !options.data_dir.join("refill").exists()
            );
        }
    }

    #[test]
    fn a_member_that_is_behind_can_continue_with_its_own_data() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        behind(&options);
        let promise = promised(&options).unwrap();
        keep_own(&options).unwrap();
        assert_eq!(marker::memory(&options).unwrap(), Memory::Begun);
        assert_eq!(promised(&options).unwrap(), promise);
        assert_eq!(remains(&options).unwrap().reach.last, 4);
    }

    #[test]
    fn a_refill_that_a_crash_interrupts_is_completed_by_the_next_start() {
        // What a crash can leave behind: the first steps are done, the rest are not.
        let steps: [fn(&Options); 4] = [
            |_| {},
            |options| {
                std::fs::rename(
                    aside(options).data_dir.join(LOG_FILE),
                    options.data_dir.join(LOG_FILE),
                )
                .unwrap()
            },
            |options| {
                std::fs::rename(
                    aside(options).data_dir.join(STATE_FILE),
                    options.data_dir.join(STATE_FILE),
                )
                .unwrap()
            },
            |options| {
                std::fs::rename(audit_segment(&aside(options), 1), audit_segment(options, 1))
                    .unwrap()
            },
        ];
        for done in 0..steps.len() {
            let dir = tempfile::tempdir().unwrap();
            let options = options(dir.path());
            behind(&options);
            let state = collect(&options, 6);
            steps[..=done].iter().for_each(|step| step(&options));
            assert_eq!(marker::memory(&options).unwrap(), Memory::Behind);
            assert!(refill(&options).unwrap(), "after step {done}");
            let found = super::super::start::open(&options);
            assert!(found.is_ok(), "after step {done}");
            drop(found);
            assert_eq!(remains(&options).unwrap().state.digest(), state.digest());
        }
    }

    #[test]
    fn a_new_members_directory_may_contain_model_files_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        std::fs::create_dir_all(options.data_dir.join("blobs")).unwrap();
        claim(&options).unwrap();
        let other = Options {
            data_dir: dir.path().join("other"),
            ..options
        };
        std::fs::create_dir(&other.data_dir).unwrap();
        std::fs::write(other.data_dir.join("notes"), "").unwrap();
        let error = claim(&other).unwrap_err().to_string();
        assert!(error.contains("holds notes"), "{error}");
    }

    #[test]
    fn a_link_in_the_place_of_model_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = dir.path().join("elsewhere");
        std::fs::create_dir(&elsewhere).unwrap();
        let refused = |options: &Options, link: &str, to: &Path| {
            std::os::unix::fs::symlink(to, options.data_dir.join(link)).unwrap();
            let error = claim(options).unwrap_err().to_string();
            assert!(
                error.contains(link) && error.contains("neither a file nor a directory"),
                "{error}"
            );
            assert!(
                !options.data_dir.join("izar.json").exists(),
                "nothing was written"
            );
        };
        let one = options(dir.path());
        std::fs::create_dir(&one.data_dir).unwrap();
        refused(&one, "blobs", &elsewhere);
        let other = Options {
            data_dir: dir.path().join("other"),
            ..one
        };
        std::fs::create_dir_all(other.data_dir.join("blobs")).unwrap();
        refused(&other, "blobs/x", Path::new("/etc/hostname"));
    }
}
