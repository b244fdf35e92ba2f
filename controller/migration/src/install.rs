//! Replaces the files of format 0 in a data directory.
//!
//! The new files are built in a folder of their own. Renaming that folder commits the migration: before
//! it, the original is untouched; after it, only renames remain, which a second run completes. The old
//! files are moved aside and never deleted.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::durable;
use izar_common::seal::MasterKey;

use super::directory::{
    AUDIT_FOLDER, BLOBS_FOLDER, Format0MemberContents, PROVISIONAL_LOG_FILE, RAFT_LOG_FILE,
    STATE_DATABASE_FILE, sync_folder,
};
use super::export::{export, export_path};
use super::provisional;
use izar_backup::BackupHeader;
use izar_backup::chain::{self, BackupChain};
use izar_backup::restore::{RestoreOptions, RestoreReport, restore};
use izar_consensus::raft::{RaftOptions, rebuild};

/// Folders in the data directory: for the old files, the unfinished new ones, and the finished ones.
pub const ORIGINAL_FILES_FOLDER: &str = "format0";
const PARTIAL_MIGRATION_FOLDER: &str = "migration.partial";
pub const READY_MIGRATION_FOLDER: &str = "migration.ready";

/// Migrates a stopped member. `from` is the folder with the exports of all members, or the one export to
/// use; a single controller needs neither. Returns `None` if it only completed an interrupted run.
pub fn install(
    options: &RaftOptions,
    key: &MasterKey,
    from: Option<&Path>,
    now_ms: u64,
) -> anyhow::Result<Option<RestoreReport>> {
    let dir = &options.data_dir;
    let lock = File::open(dir)?;
    lock.try_lock().context("another migration is running")?;
    if dir.join(READY_MIGRATION_FOLDER).exists() {
        swap_files(dir)?;
        return Ok(None);
    }

    ensure!(
        from.is_some() || options.members.len() == 1,
        "the site has several controllers: run this with `--to FOLDER` on each, copy the files so that each has all of them, then run it with `--from FOLDER` on each"
    );
    ensure!(
        options.partner.is_none(),
        "remove [partner] from the configuration, and add the second site after the migration"
    );
    ensure!(
        !dir.join(ORIGINAL_FILES_FOLDER).exists(),
        "{} exists; move it away",
        dir.join(ORIGINAL_FILES_FOLDER).display()
    );

    let partial = dir.join(PARTIAL_MIGRATION_FOLDER);
    if partial.exists() {
        fs::remove_dir_all(&partial).context("remove the files of an earlier attempt")?;
    }
    let restored = build_member(options, key, from, now_ms).inspect_err(|_| {
        // If this fails too, the next attempt removes it.
        let _ = fs::remove_dir_all(&partial);
    })?;
    rename(&partial, &dir.join(READY_MIGRATION_FOLDER))?;
    swap_files(dir)?;
    Ok(Some(restored))
}

/// Writes a whole new member into [`PARTIAL_MIGRATION_FOLDER`].
fn build_member(
    options: &RaftOptions,
    key: &MasterKey,
    from: Option<&Path>,
    now_ms: u64,
) -> anyhow::Result<RestoreReport> {
    let dir = &options.data_dir;
    let partial = create_folder(dir, PARTIAL_MIGRATION_FOLDER)?;
    // The restore puts tokenizers into this folder. They are dropped, because this member has them already or fetches
    // them.
    let scratch = partial.join(BLOBS_FOLDER);
    let file = match from {
        Some(from) => choose_export(options, from)?,
        None => export(options, key, &scratch, now_ms)?,
    };

    let old_log_path = dir.join(PROVISIONAL_LOG_FILE);
    let converted_log = match fs::read(&old_log_path) {
        Ok(bytes) => provisional::convert(&bytes),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    };
    let converted_log =
        converted_log.with_context(|| format!("read {}", old_log_path.display()))?;
    let mut new_log = File::create_new(partial.join(PROVISIONAL_LOG_FILE))?;
    new_log.write_all(&converted_log)?;
    new_log.sync_all()?;

    let staged = RaftOptions {
        data_dir: partial,
        ..options.clone()
    };
    let restored = BackupChain::open(File::open(&file)?, key, &chain::no_sibling_files)
        .and_then(|chain| restore(chain, &staged, &scratch, RestoreOptions::default()))
        .with_context(|| file.display().to_string())?;
    sync_folder(&staged.data_dir.join(AUDIT_FOLDER))?;
    Ok(restored)
}

/// Chooses the export with the most advanced log, as a Raft election would. That one has everything that
/// was acknowledged.
fn choose_export(options: &RaftOptions, from: &Path) -> anyhow::Result<PathBuf> {
    let mut newest = ((0, 0), from.to_owned());
    if from.is_dir() {
        for member in &options.members {
            let file = export_path(from, member.node.as_str());
            let header = read_header(options, &file).with_context(|| format!("the export of {} is needed (if that controller is lost, see docs/migration.md)", member.node))?;
            ensure!(
                header.node == member.node,
                "{} is the export of {}",
                file.display(),
                header.node
            );
            newest = newest.max(((header.term, header.applied), file));
        }
    } else {
        let header = read_header(options, from)?;
        ensure!(
            header.term > 0,
            "{} is not an export of `izar migrate`; use `izar restore` for a backup",
            from.display()
        );
        newest.0 = (header.term, header.applied);
    }

    let ((term, index), file) = newest;
    let own_last_entry = Format0MemberContents::read(options)?.log.last_position();
    ensure!(
        (own_last_entry.term, own_last_entry.index) <= (term, index),
        "{} ends at entry {index} of term {term}, but this controller has entry {} of term {}; stop all controllers, export each again, and use the newest export",
        file.display(),
        own_last_entry.index,
        own_last_entry.term
    );
    Ok(file)
}

fn read_header(options: &RaftOptions, file: &Path) -> anyhow::Result<BackupHeader> {
    let read = || {
        let (header, _) = BackupHeader::read(&mut File::open(file)?)?;
        header.check_site(&options.cluster, &options.site)?;
        anyhow::Ok(header)
    };
    read().with_context(|| format!("read {}", file.display()))
}

/// Moves the old files aside and the new ones in. May be repeated after a crash at any point.
fn swap_files(dir: &Path) -> anyhow::Result<()> {
    let ready = dir.join(READY_MIGRATION_FOLDER);
    let original = dir.join(ORIGINAL_FILES_FOLDER);
    if !original.exists() {
        create_folder(dir, ORIGINAL_FILES_FOLDER)?;
    }
    rebuild::refuse_links(&ready)?;
    ensure!(
        !original.is_symlink(),
        "{} is a link; remove it",
        original.display()
    );

    // The state goes first, because the old release does not start without its own.
    for name in [
        STATE_DATABASE_FILE,
        RAFT_LOG_FILE,
        AUDIT_FOLDER,
        PROVISIONAL_LOG_FILE,
    ] {
        if !ready.join(name).exists() {
            continue;
        }
        if dir.join(name).exists() {
            ensure!(
                !original.join(name).exists(),
                "both {} and {} have {name}; move the one that is not the original away",
                dir.display(),
                original.display()
            );
            rename(&dir.join(name), &original.join(name))?;
        }
        rename(&ready.join(name), &dir.join(name))?;
    }
    fs::remove_dir_all(&ready).with_context(|| format!("remove {}", ready.display()))?;
    sync_folder(dir)
}

/// Creates a folder for the owner of the data directory, even if root runs the migration.
fn create_folder(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let folder = dir.join(name);
    fs::create_dir(&folder).with_context(|| format!("create {}", folder.display()))?;
    if nix::unistd::Uid::effective().is_root() {
        let owner = fs::metadata(dir)?;
        lchown(&folder, Some(owner.uid()), Some(owner.gid()))?;
    }
    sync_folder(dir)?;
    Ok(folder)
}

/// Renames durably.
fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    durable::replace(from, to)
        .with_context(|| format!("move {} to {}", from.display(), to.display()))
}
