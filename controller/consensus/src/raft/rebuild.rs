//! Data directories of stopped members: reads what a member left behind, and creates the files of a member that starts
//! from a state without its log. That is a restore into a new life, or the installation of a snapshot in the same life
//! (`consensus/rejoin`).
//!
//! A new life has its own terms and indices, all above those of the old one, so a term shows its life. Members of
//! different lives ignore each other (`message::drop_other_life_messages`): a member that is left over from the old
//! life cannot commit anything in the new one, and members of the new life acknowledge nothing to it. Nothing here
//! works while a daemon runs, because redb locks its files.

use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::durable;
use izar_common::id::{Hash, NodeId};
use izar_disk::{AuditSegment, InitialAuditSegments, StateStore};
use izar_state::ReplicatedState;
use izar_state::cluster::new_life::{MAX_RAFT_TERMS_PER_SITE_LIFE, RestoredSiteStartValues};

use super::applier::decode_batch;
use super::log::{self, LogPosition, VoteState};
use super::marker::{self, DataDirStatus};
use super::{AUDIT_SEGMENTS_DIR, RAFT_LOG_FILE, RaftOptions, STATE_DATABASE_FILE, TEXT_STORE_DIR};
use crate::texts::{self, SealedTextStore};

/// The data of a stopped member, with its whole log applied.
#[derive(Debug)]
pub struct StoppedMemberState {
    pub state: ReplicatedState,
    pub text_store: SealedTextStore,
    /// The audit trail on its disk, in order.
    pub audit_segments: Vec<AuditSegment>,
    /// The audit records after those segments, from entries that the state on disk did not contain yet.
    pub audit_tail: Vec<u8>,
    pub progress: StoppedMemberProgress,
}

/// How far a stopped member got.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct StoppedMemberProgress {
    pub node: NodeId,
    /// The last entry that its state on disk contains.
    pub applied: u64,
    /// The last entry that it knew to be committed.
    pub committed: u64,
    /// Its last index. The most up-to-date of several members is the one with the highest term, then the highest index.
    pub last: u64,
    pub last_term: u64,
    /// Time of the last entry, in Unix milliseconds.
    pub latest_ms: u64,
}

/// Reads a stopped member's data directory and applies its whole log, including entries that it did
/// not know to be committed: they may have been committed and acknowledged. An entry that was not
/// committed takes effect late, which can happen to any proposal.
pub fn replay_stopped_member(options: &RaftOptions) -> anyhow::Result<StoppedMemberState> {
    let dir = &options.data_dir;
    let node = marker::owner(options)?;
    let path = dir.join(STATE_DATABASE_FILE);
    ensure!(
        path.exists(),
        "{} is missing: take another member's data directory",
        path.display()
    );
    let opened = StateStore::open(&path, &dir.join(AUDIT_SEGMENTS_DIR), &options.site, &[])?;
    let mut state = opened.state;
    let audit_segments = opened.store.reader().audit_trail()?.segments;
    let contents = log::read_after(&dir.join(RAFT_LOG_FILE), state.applied_index())?;
    let applied = state.applied_index();
    let last_entry = contents.last_position();
    let truncated_index = contents.truncated.index;
    let committed = contents.hard_state.commit;
    ensure!(
        truncated_index <= applied && applied <= last_entry.index,
        "log and state in {} do not fit together: the log holds {}..={}, applied are {applied}",
        dir.display(),
        truncated_index + 1,
        last_entry.index
    );
    let text_store = RaftOptions {
        node: node.clone(),
        ..options.clone()
    }
    .open_texts(&state, None)?
    .reader();
    let mut audit_tail = Vec::new();
    for entry in &contents.entries[(applied - truncated_index) as usize..] {
        match decode_batch(entry)? {
            Some(batch) => {
                let applied = state.apply(entry.index, &batch);
                text_store.stage(&applied.text_changes);
                audit_tail.extend_from_slice(applied.audit.bytes());
            }
            None => state.advance_applied_index(entry.index),
        }
    }
    let latest_ms = state.clamp_future_time(state.latest_change_time()).ms();
    let progress = StoppedMemberProgress {
        node,
        applied,
        committed,
        last: last_entry.index,
        last_term: last_entry.term,
        latest_ms,
    };
    Ok(StoppedMemberState {
        state,
        text_store,
        audit_segments,
        audit_tail,
        progress,
    })
}

/// Claims an empty directory for a member of a new life. From now on, a daemon refuses it until `finish_restore` was
/// called.
///
/// It may already contain model files, and answers that are still to be recorded.
pub fn claim_for_restore(options: &RaftOptions) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let name = entry
            .with_context(|| format!("list {}", dir.display()))?
            .file_name();
        let is_allowed = FILES_ALLOWED_IN_NEW_DATA_DIR
            .iter()
            .any(|allowed| name == *allowed);
        ensure!(
            is_allowed,
            "{} is not empty: it holds {}; stop its controller, and move its contents away (after an interrupted restore, delete all of them)",
            dir.display(),
            name.to_string_lossy()
        );
        refuse_links(&dir.join(name))?;
    }
    marker::claim(options)?;
    // A directory that is marked as initialized but has no log and state belongs to a member that lost its data. No
    // daemon starts on it.
    marker::mark_initialized(options)?;
    create_audit_dir(dir)
}

/// Undoes a successful [`claim_for_restore`] and what was written since. The files that a claim accepts stay, and so
/// does the directory if it `existed` before.
pub fn abort_restore(options: &RaftOptions, existed: bool) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    let mut entries = std::fs::read_dir(dir)
        .and_then(|entries| entries.collect::<std::io::Result<Vec<_>>>())
        .with_context(|| format!("list {}", dir.display()))?;
    entries.retain(|entry| {
        !FILES_ALLOWED_IN_NEW_DATA_DIR
            .iter()
            .any(|allowed| entry.file_name() == *allowed)
    });
    // The state goes first and the marker last, so that no daemon starts after an interruption.
    entries.sort_by_key(|entry| {
        let name = entry.file_name();
        (
            name != STATE_DATABASE_FILE,
            name == marker::DATA_DIR_MARKER_FILE,
        )
    });
    for entry in entries {
        let path = entry.path();
        let removed = if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        ignore_not_found(removed).with_context(|| format!("remove {}", path.display()))?;
    }
    if !existed {
        // This fails if model files have arrived, which do not block another restore.
        let _ = std::fs::remove_dir(dir);
    }
    Ok(())
}

/// Claims a directory for a member that installs a snapshot, and removes what an earlier attempt left. From now on, a
/// daemon does not start without a complete snapshot.
pub fn claim_for_snapshot(options: &RaftOptions) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    ensure!(
        marker::data_dir_status(options)? != DataDirStatus::Initialized,
        "{} already holds a member's log and state",
        dir.display()
    );
    marker::claim(options)?;
    marker::mark_joining(options)?;
    for file in [RAFT_LOG_FILE, STATE_DATABASE_FILE] {
        ignore_not_found(std::fs::remove_file(dir.join(file)))
            .with_context(|| format!("remove {file}"))?;
    }
    for folder in [AUDIT_SEGMENTS_DIR, TEXT_STORE_DIR] {
        ignore_not_found(std::fs::remove_dir_all(dir.join(folder)))
            .with_context(|| format!("remove {folder}"))?;
    }
    create_audit_dir(dir)
}

fn ignore_not_found(result: std::io::Result<()>) -> std::io::Result<()> {
    result.or_else(|error| {
        if error.kind() == std::io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

fn create_audit_dir(dir: &Path) -> anyhow::Result<()> {
    let audit = dir.join(AUDIT_SEGMENTS_DIR);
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
const FILES_ALLOWED_IN_NEW_DATA_DIR: [&str; 2] = [MODEL_BLOBS_DIR, "provisional.log"];
/// The folder of model files.
const MODEL_BLOBS_DIR: &str = "blobs";

/// The folder of a member's sealed audit segments.
pub fn sealed_segments_dir(options: &RaftOptions) -> std::path::PathBuf {
    options
        .data_dir
        .join(AUDIT_SEGMENTS_DIR)
        .join(izar_disk::SEALED_AUDIT_SEGMENTS_DIR)
}

/// Writes texts into a claimed directory. The daemon moves them to their tenants' storage.
pub fn text_writer(options: &RaftOptions) -> anyhow::Result<texts::SealedTextStoreWriter> {
    texts::SealedTextStoreWriter::empty(
        options.data_dir.join(TEXT_STORE_DIR),
        options.node.to_string(),
    )
}

/// Writes bulk rows into a claimed directory. Finishing it adds the other rows.
pub fn row_importer(options: &RaftOptions) -> anyhow::Result<izar_disk::RowImporter> {
    izar_disk::RowImporter::create(&options.data_dir.join(STATE_DATABASE_FILE))
}

/// The fingerprint of a finished member's rows.
pub fn row_digest(options: &RaftOptions) -> anyhow::Result<Hash> {
    izar_disk::digest_closed_store(&options.data_dir.join(STATE_DATABASE_FILE))
}

/// The path of a plain audit segment in a member's directory.
pub fn audit_segment_path(options: &RaftOptions, number: u64) -> std::path::PathBuf {
    izar_disk::audit_segment_path(&options.data_dir.join(AUDIT_SEGMENTS_DIR), number)
}

/// Writes state and log of a claimed member of a new life.
pub fn finish_restore(
    options: &RaftOptions,
    state: &ReplicatedState,
    new_life: &RestoredSiteStartValues,
    segments: &InitialAuditSegments,
) -> anyhow::Result<()> {
    let base = LogPosition {
        index: new_life.applied_index,
        term: first_term(state.life_number()),
    };
    write_state_and_log(
        options,
        state,
        base,
        VoteState {
            term: base.term,
            vote: 0,
            last_incarnation: new_life.starts,
        },
        segments,
    )
}

/// Writes state and log of a member that lost its data, from a snapshot whose last entry is of `term`. The member
/// counts as having voted for itself in that term, so that it does not vote twice in a term in which it may already
/// have voted.
pub(crate) fn finish_join(
    options: &RaftOptions,
    state: &ReplicatedState,
    term: u64,
    segments: &InitialAuditSegments,
) -> anyhow::Result<()> {
    let own_id = options
        .members
        .iter()
        .find(|member| member.node == options.node);
    let own_id = own_id
        .with_context(|| format!("{} is not among the members", options.node))?
        .id;
    // The member may have voted for any voter, so it must have queried them all for their terms.
    let was_queried = |id: u64| options.members.iter().any(|member| member.id == id);
    ensure!(
        state
            .members()
            .is_none_or(|membership| membership.voters().into_iter().all(was_queried)),
        "the site's controllers changed during the copy; start this one again"
    );
    let base = LogPosition {
        index: state.applied_index(),
        term,
    };
    let vote_state = VoteState {
        term,
        vote: own_id,
        last_incarnation: state.last_incarnation_of(&options.node),
    };
    write_state_and_log(options, state, base, vote_state, segments)?;
    marker::mark_initialized(options)
}

/// The options for the staging directory, in which a lagging member receives a snapshot. Its own data stays until the
/// snapshot is complete.
pub(crate) fn staging_options(options: &RaftOptions) -> RaftOptions {
    RaftOptions {
        data_dir: options.data_dir.join("refill"),
        ..options.clone()
    }
}

/// Removes the staging directory.
fn remove_staging_dir(options: &RaftOptions) -> anyhow::Result<()> {
    let dir = staging_options(options).data_dir;
    ignore_not_found(std::fs::remove_dir_all(&dir))
        .with_context(|| format!("remove {}", dir.display()))
}

/// Records that this member, which is stopped, must install a snapshot.
pub fn mark_needs_snapshot(options: &RaftOptions) -> anyhow::Result<()> {
    // Leftovers of an earlier attempt must not be taken for the new snapshot.
    remove_staging_dir(options)?;
    marker::mark_needs_snapshot(options)
}

/// The term, vote and incarnation of a lagging member. The term also shows its life.
pub(crate) fn read_vote_state(options: &RaftOptions) -> anyhow::Result<VoteState> {
    log::read_vote_state(&options.data_dir.join(RAFT_LOG_FILE))
}

/// Whether a snapshot at `committed` would bring a lagging member forward, without losing anything that it may have
/// acknowledged.
pub(crate) fn lacks_entry(options: &RaftOptions, committed: LogPosition) -> anyhow::Result<bool> {
    log::lacks_entry(&options.data_dir.join(RAFT_LOG_FILE), committed)
}

/// Lets a lagging member continue with its own state, log and hard state, because no member has more.
pub(crate) fn continue_without_snapshot(options: &RaftOptions) -> anyhow::Result<()> {
    marker::mark_initialized(options)?;
    remove_staging_dir(options)
}

/// Writes the new state and log of a lagging member into the staging directory. `term` is that of the snapshot's last
/// entry.
pub(crate) fn finish_staging(
    staging: &RaftOptions,
    state: &ReplicatedState,
    term: u64,
    vote_state: VoteState,
    segments: &InitialAuditSegments,
) -> anyhow::Result<()> {
    // The member has not voted in a term that it did not know.
    let vote_state = if term > vote_state.term {
        VoteState {
            term,
            vote: 0,
            ..vote_state
        }
    } else {
        vote_state
    };
    write_state_and_log(
        staging,
        state,
        LogPosition {
            index: state.applied_index(),
            term,
        },
        vote_state,
        segments,
    )?;
    marker::mark_initialized(staging)
}

/// Replaces a lagging member's data with the staged snapshot, if that is complete; returns whether it was. If a crash
/// interrupts this at any step, the next start completes it.
pub(crate) fn install_staged_snapshot(options: &RaftOptions) -> anyhow::Result<bool> {
    let dir = &options.data_dir;
    let staging = staging_options(options);
    if marker::data_dir_status(&staging)? != DataDirStatus::Initialized {
        return Ok(false);
    }
    let move_file = |name: &Path| {
        ignore_not_found(std::fs::rename(staging.data_dir.join(name), dir.join(name)))
            .with_context(|| format!("move {} into {}", name.display(), dir.display()))
    };
    move_file(Path::new(RAFT_LOG_FILE))?;
    let text_index = options
        .data_dir
        .join(TEXT_STORE_DIR)
        .join(texts::INDEX_FILE);
    ignore_not_found(std::fs::remove_file(text_index))
        .context("remove the index of the old state's texts")?;
    move_file(Path::new(STATE_DATABASE_FILE))?;
    // Existing sealed segments stay; the next start removes those that the new state does not list.
    for folder in [
        Path::new(AUDIT_SEGMENTS_DIR),
        &Path::new(AUDIT_SEGMENTS_DIR).join(izar_disk::SEALED_AUDIT_SEGMENTS_DIR),
        Path::new(MODEL_BLOBS_DIR),
        Path::new(TEXT_STORE_DIR),
    ] {
        std::fs::create_dir_all(dir.join(folder))
            .with_context(|| format!("create {}", folder.display()))?;
        for entry in std::fs::read_dir(staging.data_dir.join(folder))
            .into_iter()
            .flatten()
        {
            let entry = entry.with_context(|| format!("list {}", folder.display()))?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                move_file(&folder.join(entry.file_name()))?;
            }
        }
        durable::sync_folder(&dir.join(folder))
            .with_context(|| format!("sync {}", folder.display()))?;
    }
    durable::sync_folder(dir).with_context(|| format!("sync {}", dir.display()))?;
    marker::mark_initialized(options)?;
    remove_staging_dir(options)?;
    Ok(true)
}

fn write_state_and_log(
    options: &RaftOptions,
    state: &ReplicatedState,
    base: LogPosition,
    vote_state: VoteState,
    segments: &InitialAuditSegments,
) -> anyhow::Result<()> {
    let dir: &Path = &options.data_dir;
    let audit = dir.join(AUDIT_SEGMENTS_DIR);
    let blobs = dir.join(MODEL_BLOBS_DIR);
    durable::sync_folder(&audit).with_context(|| format!("sync {}", audit.display()))?;
    if blobs.is_dir() {
        durable::sync_folder(&blobs).with_context(|| format!("sync {}", blobs.display()))?;
    }
    let mut voters: Vec<u64> = options.members.iter().map(|member| member.id).collect();
    voters.sort_unstable();
    izar_disk::create_store(
        &dir.join(STATE_DATABASE_FILE),
        &audit,
        state,
        &voters,
        segments,
    )?;
    log::create_empty(&dir.join(RAFT_LOG_FILE), base, vote_state)?;
    durable::sync_folder(dir).with_context(|| format!("sync {}", dir.display()))
}

/// The first term of a life, above every term of the lives before.
fn first_term(life_number: u64) -> u64 {
    life_number.saturating_mul(MAX_RAFT_TERMS_PER_SITE_LIFE)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use izar_state::cluster::level::ProgramVersion;

    use super::*;
    use crate::raft::RaftPeer;

    fn options(dir: &Path) -> RaftOptions {
        let member = |id: u64| RaftPeer {
            id,
            node: format!("c{id}").parse().unwrap(),
            address: format!("127.0.0.1:{id}").parse().unwrap(),
        };
        RaftOptions {
            partner: None,
            data_dir: dir.join("data"),
            cluster: "bank".parse().unwrap(),
            site: "east".parse().unwrap(),
            node: "c1".parse().unwrap(),
            members: (1..=3).map(member).collect(),
            tick_interval: Duration::from_millis(20),
            election_ticks: 10,
            heartbeat_ticks: 2,
            program_version: ProgramVersion::current(),
            max_log_bytes: 1 << 30,
            audit_retention_ms: u64::MAX,
        }
    }

    #[test]
    fn a_restored_member_opens_and_a_half_restored_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        claim_for_restore(&options).unwrap();
        let error = format!(
            "{:#}",
            super::super::start::open(&options).err().expect("refused")
        );
        assert!(error.contains("is missing"), "{error}");
        let error = format!("{:#}", claim_for_restore(&options).unwrap_err());
        assert!(error.contains("is not empty"), "{error}");
        let mut state = ReplicatedState::new(options.site.clone());
        let new_life = state.begin_life(2);
        std::fs::write(audit_segment_path(&options, 1), b"").unwrap();
        finish_restore(
            &options,
            &state,
            &new_life,
            &InitialAuditSegments {
                open_number: 1,
                ..InitialAuditSegments::default()
            },
        )
        .unwrap();
        drop(super::super::start::open(&options).unwrap());
        let remains = replay_stopped_member(&options).unwrap();
        assert_eq!(
            (remains.state.digest(), remains.audit_tail.len()),
            (state.digest(), 0)
        );
        assert_eq!(
            (remains.progress.last, remains.progress.last_term),
            (new_life.applied_index, 2 << 32)
        );
    }

    /// A member that has started three times, voted for member 2 in term 5, and has entries 1 to 4,
    /// of which only the first two are known to be committed.
    fn behind(options: &RaftOptions) {
        drop(super::super::start::open(options).unwrap());
        let path = options.data_dir.join(RAFT_LOG_FILE);
        for _ in 0..2 {
            let mut opened = log::RaftLogFile::open(&path).unwrap();
            let entry = |index| {
                let mut entry = raft::eraftpb::Entry::default();
                entry.index = index;
                entry.term = 4;
                entry
            };
            let hard_state = raft::eraftpb::HardState {
                term: 5,
                vote: 2,
                commit: 2,
                ..Default::default()
            };
            opened
                .file
                .write(&[1, 2, 3, 4].map(entry), Some(&hard_state), None)
                .unwrap();
        }
        marker::mark_needs_snapshot(options).unwrap();
    }

    /// Writes another member's state at entry 9 of `term` to where a member that is behind collects
    /// it.
    fn collect(options: &RaftOptions, term: u64) -> ReplicatedState {
        let aside = staging_options(options);
        claim_for_snapshot(&aside).unwrap();
        let mut state = ReplicatedState::new(options.site.clone());
        (1..=9).for_each(|index| state.advance_applied_index(index));
        std::fs::create_dir(aside.data_dir.join(MODEL_BLOBS_DIR)).unwrap();
        std::fs::write(aside.data_dir.join(MODEL_BLOBS_DIR).join("text"), "a").unwrap();
        std::fs::write(audit_segment_path(&aside, 1), b"").unwrap();
        let segments = InitialAuditSegments {
            open_number: 1,
            ..InitialAuditSegments::default()
        };
        finish_staging(
            &aside,
            &state,
            term,
            read_vote_state(options).unwrap(),
            &segments,
        )
        .unwrap();
        state
    }

    #[test]
    fn a_member_that_takes_the_state_of_another_keeps_its_promises() {
        for (term, promised_then) in [(4, (5, 2)), (5, (5, 2)), (6, (6, 0))] {
            let dir = tempfile::tempdir().unwrap();
            let options = options(dir.path());
            behind(&options);
            assert!(
                !install_staged_snapshot(&options).unwrap(),
                "nothing was collected yet"
            );
            assert_eq!(
                marker::data_dir_status(&options).unwrap(),
                DataDirStatus::NeedsSnapshot
            );
            assert!(lacks_entry(&options, LogPosition { index: 9, term }).unwrap());
            assert!(!lacks_entry(&options, LogPosition { index: 4, term: 4 }).unwrap());
            let state = collect(&options, term);
            assert!(install_staged_snapshot(&options).unwrap());
            assert_eq!(
                marker::data_dir_status(&options).unwrap(),
                DataDirStatus::Initialized
            );
            let kept = read_vote_state(&options).unwrap();
            assert_eq!(
                (kept.term, kept.vote, kept.last_incarnation),
                (promised_then.0, promised_then.1, 3),
                "term {term}"
            );
            let remains = replay_stopped_member(&options).unwrap();
            assert_eq!(
                (
                    remains.state.digest(),
                    remains.progress.last,
                    remains.progress.last_term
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
        let vote_state = read_vote_state(&options).unwrap();
        continue_without_snapshot(&options).unwrap();
        assert_eq!(
            marker::data_dir_status(&options).unwrap(),
            DataDirStatus::Initialized
        );
        assert_eq!(read_vote_state(&options).unwrap(), vote_state);
        assert_eq!(replay_stopped_member(&options).unwrap().progress.last, 4);
    }

    #[test]
    fn a_refill_that_a_crash_interrupts_is_completed_by_the_next_start() {
        // What a crash can leave behind: the first steps are done, the rest are not.
        let steps: [fn(&RaftOptions); 4] = [
            |_| {},
            |options| {
                std::fs::rename(
                    staging_options(options).data_dir.join(RAFT_LOG_FILE),
                    options.data_dir.join(RAFT_LOG_FILE),
                )
                .unwrap()
            },
            |options| {
                std::fs::rename(
                    staging_options(options).data_dir.join(STATE_DATABASE_FILE),
                    options.data_dir.join(STATE_DATABASE_FILE),
                )
                .unwrap()
            },
            |options| {
                std::fs::rename(
                    audit_segment_path(&staging_options(options), 1),
                    audit_segment_path(options, 1),
                )
                .unwrap()
            },
        ];
        for done in 0..steps.len() {
            let dir = tempfile::tempdir().unwrap();
            let options = options(dir.path());
            behind(&options);
            let state = collect(&options, 6);
            steps[..=done].iter().for_each(|step| step(&options));
            assert_eq!(
                marker::data_dir_status(&options).unwrap(),
                DataDirStatus::NeedsSnapshot
            );
            assert!(
                install_staged_snapshot(&options).unwrap(),
                "after step {done}"
            );
            let found = super::super::start::open(&options);
            assert!(found.is_ok(), "after step {done}");
            drop(found);
            assert_eq!(
                replay_stopped_member(&options).unwrap().state.digest(),
                state.digest()
            );
        }
    }

    #[test]
    fn a_new_members_directory_may_contain_model_files_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        std::fs::create_dir_all(options.data_dir.join("blobs")).unwrap();
        claim_for_restore(&options).unwrap();
        let other = RaftOptions {
            data_dir: dir.path().join("other"),
            ..options
        };
        std::fs::create_dir(&other.data_dir).unwrap();
        std::fs::write(other.data_dir.join("notes"), "").unwrap();
        let error = claim_for_restore(&other).unwrap_err().to_string();
        assert!(error.contains("holds notes"), "{error}");
    }

    #[test]
    fn a_link_in_the_place_of_model_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = dir.path().join("elsewhere");
        std::fs::create_dir(&elsewhere).unwrap();
        let refused = |options: &RaftOptions, link: &str, to: &Path| {
            std::os::unix::fs::symlink(to, options.data_dir.join(link)).unwrap();
            let error = claim_for_restore(options).unwrap_err().to_string();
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
        let other = RaftOptions {
            data_dir: dir.path().join("other"),
            ..one
        };
        std::fs::create_dir_all(other.data_dir.join("blobs")).unwrap();
        refused(&other, "blobs/x", Path::new("/etc/hostname"));
    }
}
