//! Turns a backup into a member with a new data directory. The member belongs to a new life of the cluster;
//! `snapshot_codec` fills a member of the current life.
//!
//! In a new life, every member is restored from the same file and begins with the same rows, so
//! Raft does not have to send them. The directory only becomes usable when everything is on disk;
//! the daemon refuses it after an interrupted restore. A restore that fails removes what it wrote.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_admin_types::storage::BackupGaps;
use izar_common::blob;
use izar_common::durable;
use izar_common::id::{Hash, ProjectId};
use izar_common::seal::MasterKey;
use izar_config::drill;
use izar_disk::InitialAuditSegments;
use izar_state::ReplicatedConfig;
use izar_state::base::text::SealedTextChange;
use izar_state::cluster::new_life::MAX_SITE_LIFE_NUMBER;
use serde::{Deserialize, Serialize};

use super::archive::BackupArchiveEntry;
use super::chain::{BackupChain, SiblingFileOpener};
use super::erasures::{self, ErasureListFile, ErasureListFindings};
use super::load::{ReferencedModel, VerifiedBackup, load};
use super::receipt::{self, RestoreReceipt};
use super::segment;
use izar_consensus::raft::{self, rebuild};
use izar_consensus::texts;

/// Describes a restored member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    pub data_dir: PathBuf,
    #[serde(rename = "incarnation")]
    pub life_number: u64,
    pub applied: u64,
    /// When the backup was made. Anything later is lost.
    pub taken_ms: u64,
    /// Turns that were open at that time and are closed now.
    pub abandoned: usize,
    pub keys: usize,
    pub turns: usize,
    pub records: u64,
    /// Audit segments that are missing or damaged next to the backup.
    #[serde(default)]
    pub missing_segments: usize,
    /// Fingerprint of the state: the same on every member.
    pub digest: Hash,
    pub models: Vec<ReferencedModel>,
    /// Whether it is an isolated copy.
    #[serde(default)]
    pub drill: bool,
    /// The projects and tenants that another history erased as a whole, and that this restore keeps.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub spared_projects: BTreeSet<ProjectId>,
    /// Whether a list next to the backup names the revocations, holds and withdrawals to repeat.
    #[serde(default)]
    pub repeats_prohibitions: bool,
    #[serde(flatten)]
    pub coverage: BackupGaps,
}

/// How to restore a member.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions<'a> {
    /// The number of the new life; `None` means the one after the backup's.
    pub life_number: Option<u64>,
    /// The highest life that a file next to the backup shows.
    pub highest_known_life: u64,
    /// The lists next to the backup, whose erasures and prohibitions the member repeats before it serves.
    pub erasure_lists: &'a [ErasureListFile],
    /// Whether to continue if none of the lists is from the backup's own history.
    pub without_erasures: bool,
    pub is_drill: bool,
}

/// Restores a member.
pub fn restore<R: Read>(
    chain: BackupChain<'_, R>,
    options: &raft::RaftOptions,
    models_folder: &Path,
    restore_options: RestoreOptions<'_>,
) -> anyhow::Result<RestoreReport> {
    let reader = &chain.newest;
    let key = chain.key;
    let open_sibling = chain.open_sibling;
    reader.header.check_site(&options.cluster, &options.site)?;
    let life_number = restore_options
        .life_number
        .unwrap_or(reader.header.life_number + 1);
    ensure!(
        life_number > reader.header.life_number,
        "--incarnation: {life_number} is not above the backup's own, {}",
        reader.header.life_number
    );
    // A drill meets no other controller, so it cannot be mistaken for one.
    let highest = restore_options.highest_known_life;
    ensure!(
        life_number > highest || restore_options.is_drill,
        "the files next to the backup show that the site has had life {highest}, so life {life_number} could lose acknowledged data; restore every controller with --incarnation {}, or higher. To add one controller to the running site, start it with an empty data directory instead",
        highest.saturating_add(1)
    );
    ensure!(
        life_number <= MAX_SITE_LIFE_NUMBER,
        "--incarnation: {life_number} is above {MAX_SITE_LIFE_NUMBER}: take the next number after the last life's"
    );
    ensure!(
        restore_options
            .erasure_lists
            .iter()
            .any(|list| list.is_own_history)
            || restore_options.without_erasures
            || !reader.header.conversations,
        "there is no .izarerased file next to the backup that is as new and of its history, so erased conversations could come back; copy the newest one there, or add --without-erasures"
    );
    let findings = erasures::verify(restore_options.erasure_lists, key, open_sibling)?;

    let existed = options.data_dir.exists();
    rebuild::claim_for_restore(options)?;
    write_member(
        chain,
        options,
        models_folder,
        life_number,
        restore_options,
        findings,
    )
    .map_err(|error| match rebuild::abort_restore(options, existed) {
        Ok(()) => error,
        Err(cause) => error.context(format!("the failed restore left files behind ({cause:#})")),
    })
}

/// Writes the member of a new life into its claimed directory.
fn write_member<R: Read>(
    chain: BackupChain<'_, R>,
    options: &raft::RaftOptions,
    models_folder: &Path,
    life_number: u64,
    restore_options: RestoreOptions<'_>,
    findings: ErasureListFindings,
) -> anyhow::Result<RestoreReport> {
    let key = chain.key;
    let open_sibling = chain.open_sibling;
    // The erasures are copied first, because `--keep` may replace a list during a long restore.
    erasures::write_pending(
        restore_options.erasure_lists,
        key,
        open_sibling,
        &options.data_dir,
    )
    .context("copy the erasures")?;
    let mut verified = unpack(chain, options, models_folder)?;
    let missing_segments = restore_listed_segments(&verified, key, options, open_sibling)?;
    let receipt = serde_json::to_vec(&RestoreReceipt::new(&verified.header))?;
    write_synced(
        &options.data_dir.join(receipt::RESTORE_RECEIPT_FILE),
        &receipt,
    )?;
    if restore_options.is_drill {
        drill::mark(&options.data_dir).context("mark the copy as a drill")?;
        verified.state.forget_partner();
    } else if let Some(partner) = &options.partner {
        verified.state.expect_partner(partner);
    }
    let new_life = verified.state.begin_life(life_number);
    let models = verified.models();
    let segments = InitialAuditSegments {
        open_number: verified.segments.open_number + 1,
        ..verified.segments
    };
    write_synced(
        &rebuild::audit_segment_path(options, segments.open_number),
        new_life.audit.bytes(),
    )?;
    rebuild::finish_restore(options, &verified.state, &new_life, &segments)?;
    chown_to_owner(&options.data_dir, &options.data_dir)?;
    if !verified.model_files.is_empty() {
        durable::sync_folder(models_folder)?;
        chown_to_owner(models_folder, &options.data_dir)?;
    }
    let state = &verified.state;
    Ok(RestoreReport {
        data_dir: options.data_dir.clone(),
        life_number: state.life_number(),
        applied: state.applied_index(),
        taken_ms: verified.header.taken_ms,
        abandoned: new_life.abandoned_turns,
        keys: state.config_snapshot().keys.len(),
        turns: state.turns().count(),
        records: state.audit_seq(),
        missing_segments,
        digest: rebuild::row_digest(options)?,
        models,
        drill: restore_options.is_drill,
        spared_projects: findings.spared_projects,
        repeats_prohibitions: findings.knows_prohibitions,
        coverage: verified.coverage,
    })
}

/// Reads a backup and writes its bulk rows, texts, audit segments and model files to disk.
pub(crate) fn unpack<R: Read>(
    chain: BackupChain<'_, R>,
    options: &raft::RaftOptions,
    models_folder: &Path,
) -> anyhow::Result<VerifiedBackup> {
    let mut item_writer = RestoredFileWriter {
        options,
        models_folder,
        texts: rebuild::text_writer(options)?,
        open_file: None,
    };
    let mut rows = rebuild::row_importer(options)?;
    let verified = load(
        chain,
        |row| rows.push(row),
        |item| item_writer.write_item(item),
    )?;
    rows.flush()?;
    item_writer.close()?;
    item_writer.texts.flush(&ReplicatedConfig::default())?;
    Ok(verified)
}

/// Copies the audit segments that are stored next to a backup into the data directory. Returns how many are missing or
/// unreadable: this does not stop the restore, because the state is more important than a part of the trail, and
/// another member may have that part.
fn restore_listed_segments(
    verified: &VerifiedBackup,
    key: &MasterKey,
    options: &raft::RaftOptions,
    open_sibling: SiblingFileOpener<'_>,
) -> anyhow::Result<usize> {
    let segment_store = blob::BlobStore::open(rebuild::sealed_segments_dir(options))?;
    let mut missing = 0;
    for sealed in &verified.segments.sealed {
        let name = segment::file_name_for_backup(&verified.header, &verified.state, sealed);
        match open_sibling(&name).and_then(|input| segment::read(sealed, key, input)) {
            Ok(file) => drop(segment_store.add_bytes(&file)?),
            Err(_) => missing += 1,
        }
    }
    Ok(missing)
}

/// Writes texts, audit segments and model files as they arrive.
struct RestoredFileWriter<'a> {
    options: &'a raft::RaftOptions,
    models_folder: &'a Path,
    texts: texts::SealedTextStoreWriter,
    open_file: Option<PartialFile>,
}

/// A file that is being written.
struct PartialFile {
    file: File,
    partial_path: PathBuf,
    /// The name that it gets when it is complete.
    final_path: PathBuf,
}

impl RestoredFileWriter<'_> {
    fn write_item(&mut self, item: &BackupArchiveEntry) -> anyhow::Result<()> {
        if let BackupArchiveEntry::Piece(piece) = item {
            let PartialFile {
                file, partial_path, ..
            } = self
                .open_file
                .as_mut()
                .context("a piece without a segment or file")?;
            return file
                .write_all(piece)
                .with_context(|| format!("write {}", partial_path.display()));
        }
        // The verifier has checked the previous file by now.
        self.close()?;
        match item {
            BackupArchiveEntry::Text(text) => {
                self.texts.apply(SealedTextChange::Put(text.clone()))?;
                if self.texts.needs_flush() {
                    self.texts.flush(&ReplicatedConfig::default())?;
                }
                Ok(())
            }
            BackupArchiveEntry::Segment { number, .. } => {
                self.create(rebuild::audit_segment_path(self.options, *number))
            }
            BackupArchiveEntry::File { hash, .. } => {
                let blobs = self.models_folder;
                match fs::create_dir(blobs) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                        rebuild::refuse_links(blobs)?
                    }
                    made => made.with_context(|| format!("create {}", blobs.display()))?,
                }
                self.create(blobs.join(hash.to_string()))
            }
            _ => Ok(()),
        }
    }

    fn create(&mut self, path: PathBuf) -> anyhow::Result<()> {
        let partial = path.with_extension("new");
        // Remove what an earlier restore may have left. Existing files and links are never followed
        // or written to.
        let _ = fs::remove_file(&partial);
        let file =
            File::create_new(&partial).with_context(|| format!("create {}", partial.display()))?;
        self.open_file = Some(PartialFile {
            file,
            partial_path: partial,
            final_path: path,
        });
        Ok(())
    }

    fn close(&mut self) -> anyhow::Result<()> {
        let Some(PartialFile {
            partial_path,
            final_path,
            ..
        }) = self.open_file.take()
        else {
            return Ok(());
        };
        durable::replace(&partial_path, &final_path)
            .with_context(|| format!("write {}", final_path.display()))
    }
}

fn write_synced(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let write = || {
        let mut file = File::create_new(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// If root restores into another user's directory, the files must belong to that user, who runs the
/// daemon. Links are not followed, because they can point to anyone's files.
fn chown_to_owner(dir: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let owner =
        fs::metadata(data_dir).with_context(|| format!("look at {}", data_dir.display()))?;
    if !nix::unistd::Uid::effective().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let uid = Some(owner.uid());
    let gid = Some(owner.gid());
    if dir != data_dir {
        rebuild::refuse_links(dir)?;
        lchown(dir, uid, gid).with_context(|| format!("change the owner of {}", dir.display()))?;
    }
    let mut pending_folders = vec![dir.to_owned()];
    while let Some(path) = pending_folders.pop() {
        for entry in fs::read_dir(&path).with_context(|| format!("list {}", path.display()))? {
            let path = entry
                .with_context(|| format!("list {}", path.display()))?
                .path();
            let chown_entry = || -> io::Result<bool> {
                lchown(&path, uid, gid)?;
                Ok(fs::symlink_metadata(&path)?.is_dir())
            };
            if chown_entry()
                .with_context(|| format!("give {} to its directory's owner", path.display()))?
            {
                pending_folders.push(path);
            }
        }
    }
    Ok(())
}
