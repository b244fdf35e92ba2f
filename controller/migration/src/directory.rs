//! Recognizes and reads a data directory of format 0 without changing a byte of it.
//!
//! redb writes to a file when it opens it after a crash, so only temporary copies are opened.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable;
use izar_disk::{SEALED_AUDIT_SEGMENTS_DIR, database};
use redb::{
    Database, DatabaseError, ReadOnlyDatabase, ReadableDatabase, ReadableTable, TableDefinition,
};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::install::READY_MIGRATION_FOLDER;
use izar_backup::format0::{decode, site};
use izar_consensus::raft::{self, DataDirStatus, RaftOptions};

/// The names in a data directory, in both formats.
pub const STATE_DATABASE_FILE: &str = "state.redb";
pub const RAFT_LOG_FILE: &str = "raft.redb";
pub const AUDIT_FOLDER: &str = "audit";
pub const BLOBS_FOLDER: &str = "blobs";
pub const PROVISIONAL_LOG_FILE: &str = "provisional.log";

const FORMAT0_STATE_ROWS_TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const FORMAT0_STATE_METADATA_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The frame type of [`Format0StatePosition`].
const STATE_POSITION_FRAME_TYPE: u16 = 66;
/// redb's cache. Each database is read once.
const REDB_CACHE_BYTES: usize = 16 << 20;

/// What a stopped member of format 0 has stored.
pub struct Format0MemberContents {
    pub position: Format0StatePosition,
    pub rows: Vec<Vec<u8>>,
    pub log: raft::LogContents,
}

/// The log entry that the stored rows have reached, and the valid end of the audit trail.
#[derive(Serialize, Deserialize)]
pub struct Format0StatePosition {
    pub applied: u64,
    voters: Vec<u64>,
    /// The last audit segment, and how much of it is valid.
    pub segment: u64,
    pub segment_bytes: u64,
}

/// Refuses a directory that must be migrated first. `config` is the controller's configuration file.
pub fn ensure_migrated(options: &RaftOptions, config: &Path) -> anyhow::Result<()> {
    if !is_needed(options)? {
        return Ok(());
    }
    let dir = options.data_dir.display();
    let command = format!("izar migrate --config {}", config.display());
    if options.data_dir.join(READY_MIGRATION_FOLDER).exists() {
        bail!("the migration of {dir} was interrupted; run `{command}` to complete it");
    }
    let steps = match options.members.len() {
        1 => format!("run `{command}`"),
        _ => format!(
            "stop all controllers, run `{command} --to FOLDER` on each, copy the files so that each has all of them, then run `{command} --from FOLDER` on each"
        ),
    };
    bail!(
        "{dir} has format 0, from an earlier release, and was not changed; {steps} (see docs/migration.md)"
    )
}

/// Whether a directory has format 0, or is half migrated. Fails if its format is in doubt.
pub fn is_needed(options: &RaftOptions) -> anyhow::Result<bool> {
    let dir = &options.data_dir;
    if dir
        .join(READY_MIGRATION_FOLDER)
        .try_exists()
        .with_context(|| format!("look into {}", dir.display()))?
    {
        return Ok(true);
    }
    // Only later formats have this folder, so their state need not be copied at every start.
    let is_later_format = dir
        .join(AUDIT_FOLDER)
        .join(SEALED_AUDIT_SEGMENTS_DIR)
        .exists();
    if is_later_format
        || !dir.join(STATE_DATABASE_FILE).exists()
        || raft::data_dir_status(options)? != DataDirStatus::Initialized
    {
        return Ok(false);
    }

    let in_doubt = || {
        format!(
            "cannot tell the format of {}, so it was not changed",
            dir.display()
        )
    };
    let (_, rows) = read_state(&dir.join(STATE_DATABASE_FILE)).with_context(in_doubt)?;
    let old_rows = rows.iter().filter(|row| site::is_format0_row(row)).count();
    ensure!(
        old_rows == 0 || old_rows == rows.len(),
        "{}: {STATE_DATABASE_FILE} has rows of two formats",
        in_doubt()
    );
    Ok(old_rows > 0)
}

impl Format0MemberContents {
    pub fn read(options: &RaftOptions) -> anyhow::Result<Self> {
        let dir = &options.data_dir;
        let (position, rows) = read_state(&dir.join(STATE_DATABASE_FILE))?;
        let log = with_database_copy(&dir.join(RAFT_LOG_FILE), |database, copy| {
            drop(database);
            raft::read_log(copy)
        })?;

        ensure!(
            (log.truncated.index..=log.last_position().index).contains(&position.applied),
            "{RAFT_LOG_FILE} and {STATE_DATABASE_FILE} in {} do not fit together",
            dir.display()
        );
        let mut configured: Vec<_> = options.members.iter().map(|member| member.id).collect();
        configured.sort_unstable();
        ensure!(
            position.voters == configured,
            "the group has the members {:?}, but the configuration names {configured:?}",
            position.voters
        );
        Ok(Self {
            position,
            rows,
            log,
        })
    }
}

/// Makes the names in a folder durable.
pub fn sync_folder(folder: &Path) -> anyhow::Result<()> {
    durable::sync_folder(folder).with_context(|| format!("sync {}", folder.display()))
}

fn read_state(path: &Path) -> anyhow::Result<(Format0StatePosition, Vec<Vec<u8>>)> {
    with_database_copy(path, |database, _| {
        let transaction = database.begin_read()?;
        let metadata = transaction.open_table(FORMAT0_STATE_METADATA_TABLE)?;
        let head = metadata.get("head")?;
        let position =
            decode::<STATE_POSITION_FRAME_TYPE, _>(head.context("it has no head")?.value())?;
        let mut rows = Vec::new();
        for row in transaction.open_table(FORMAT0_STATE_ROWS_TABLE)?.iter()? {
            rows.push(row?.1.value().to_vec());
        }
        Ok((position, rows))
    })
}

/// Calls `read` with a checked temporary copy of a database that is not in use, and with the path of that copy.
fn with_database_copy<T>(
    path: &Path,
    read: impl FnOnce(Database, &Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    // This only tests the lock. If the file is damaged, opening the copy says so.
    let opened = std::panic::catch_unwind(|| ReadOnlyDatabase::open(path).map(drop));
    ensure!(
        !matches!(opened, Ok(Err(DatabaseError::DatabaseAlreadyOpen))),
        "{} is in use; stop the controller first",
        path.display()
    );

    let copy_and_read = || {
        let mut copy = NamedTempFile::new().context("create a temporary file")?;
        std::io::copy(&mut File::open(path)?, &mut copy).context("copy it to a temporary file")?;
        read(database::open(copy.path(), REDB_CACHE_BYTES)?, copy.path())
    };
    copy_and_read().with_context(|| format!("read {}", path.display()))
}
