//! Recognizes and reads a data directory of format 0 without changing a byte of it.
//!
//! redb writes to a file when it opens it after a crash, so only temporary copies are opened.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable;
use izar_disk::{SEALED_DIR, database};
use redb::{
    Database, DatabaseError, ReadOnlyDatabase, ReadableDatabase, ReadableTable, TableDefinition,
};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::install::READY;
use izar_backup::format0::{decode, site};
use izar_consensus::raft::{self, Memory, Options};

/// The names in a data directory, in both formats.
pub const STATE: &str = "state.redb";
pub const LOG: &str = "raft.redb";
pub const AUDIT: &str = "audit";
pub const BLOBS: &str = "blobs";
pub const PROVISIONAL: &str = "provisional.log";

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The frame type of [`Extent`].
const EXTENT: u16 = 66;
/// redb's cache. Each database is read once.
const CACHE_BYTES: usize = 16 << 20;

/// What a stopped member of format 0 has stored.
pub struct Member {
    pub extent: Extent,
    pub rows: Vec<Vec<u8>>,
    pub log: raft::Kept,
}

/// How far the rows and the audit trail on disk are.
#[derive(Serialize, Deserialize)]
pub struct Extent {
    pub applied: u64,
    voters: Vec<u64>,
    /// The last audit segment, and how much of it is valid.
    pub segment: u64,
    pub segment_bytes: u64,
}

/// Refuses a directory that must be migrated first. `config` is the controller's configuration file.
pub fn require_done(options: &Options, config: &Path) -> anyhow::Result<()> {
    if !is_needed(options)? {
        return Ok(());
    }
    let dir = options.data_dir.display();
    let command = format!("izar migrate --config {}", config.display());
    if options.data_dir.join(READY).exists() {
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
pub fn is_needed(options: &Options) -> anyhow::Result<bool> {
    let dir = &options.data_dir;
    if dir
        .join(READY)
        .try_exists()
        .with_context(|| format!("look into {}", dir.display()))?
    {
        return Ok(true);
    }
    // Only later formats have this folder, so their state need not be copied at every start.
    let is_later = dir.join(AUDIT).join(SEALED_DIR).exists();
    if is_later || !dir.join(STATE).exists() || raft::memory(options)? != Memory::Begun {
        return Ok(false);
    }

    let in_doubt = || {
        format!(
            "cannot tell the format of {}, so it was not changed",
            dir.display()
        )
    };
    let (_, rows) = read_state(&dir.join(STATE)).with_context(in_doubt)?;
    let old = rows.iter().filter(|row| site::is_old(row)).count();
    ensure!(
        old == 0 || old == rows.len(),
        "{}: {STATE} has rows of two formats",
        in_doubt()
    );
    Ok(old > 0)
}

impl Member {
    pub fn read(options: &Options) -> anyhow::Result<Self> {
        let dir = &options.data_dir;
        let (extent, rows) = read_state(&dir.join(STATE))?;
        let log = read_copy(&dir.join(LOG), |database, copy| {
            drop(database);
            raft::read_log(copy)
        })?;

        ensure!(
            (log.truncated.index..=log.last().index).contains(&extent.applied),
            "{LOG} and {STATE} in {} do not fit together",
            dir.display()
        );
        let mut configured: Vec<_> = options.members.iter().map(|member| member.id).collect();
        configured.sort_unstable();
        ensure!(
            extent.voters == configured,
            "the group has the members {:?}, but the configuration names {configured:?}",
            extent.voters
        );
        Ok(Self { extent, rows, log })
    }
}

/// Makes the names in a folder durable.
pub fn sync(folder: &Path) -> anyhow::Result<()> {
    durable::sync_folder(folder).with_context(|| format!("sync {}", folder.display()))
}

fn read_state(path: &Path) -> anyhow::Result<(Extent, Vec<Vec<u8>>)> {
    read_copy(path, |database, _| {
        let transaction = database.begin_read()?;
        let head = transaction.open_table(META)?.get("head")?;
        let extent = decode::<EXTENT, _>(head.context("it has no head")?.value())?;
        let mut rows = Vec::new();
        for row in transaction.open_table(ROWS)?.iter()? {
            rows.push(row?.1.value().to_vec());
        }
        Ok((extent, rows))
    })
}

/// Gives `read` a checked copy of a database that is not in use, and the path of that copy.
fn read_copy<T>(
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
        read(database::open(copy.path(), CACHE_BYTES)?, copy.path())
    };
    copy_and_read().with_context(|| format!("read {}", path.display()))
}
