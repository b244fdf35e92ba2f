//! Opens the controller's redb files, and checks them first.
//!
//! redb verifies its checksums only on request. Our values have their own, but a damaged page could
//! hide whole rows, and the texts of hidden rows would be erased. A large state is checked as it is
//! read instead (`izar-tables`), so that a start does not take longer with more data.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use anyhow::{Context, anyhow};
use redb::{Database, DatabaseError, StorageError};

const DAMAGED_DATABASE_MESSAGE: &str = "it is damaged; see docs/operating.md#damage";

/// Opens or creates a database. Reads all of it.
pub fn open(path: &Path, cache_bytes: usize) -> anyhow::Result<Database> {
    open_with_check_limit(path, cache_bytes, u64::MAX)
}

/// Like [`open`], but does not read a file that is larger than `max_checked_bytes`.
pub(super) fn open_with_check_limit(
    path: &Path,
    cache_bytes: usize,
    max_checked_bytes: u64,
) -> anyhow::Result<Database> {
    catch_redb_panic(|| {
        let is_checked = path
            .metadata()
            .is_ok_and(|file| file.len() <= max_checked_bytes);
        let mut database = Database::builder()
            .set_cache_size(cache_bytes)
            .create(path)?;
        if is_checked && !check_integrity(&mut database)? {
            log::info!(path:% = path.display(); "the database has repaired itself");
        }
        Ok(database)
    })
}

/// Removes a file that redb has begun to create, but has not marked as a database. It would refuse that for ever.
pub fn remove_unfinished(path: &Path) -> anyhow::Result<()> {
    if let Err(DatabaseError::Storage(StorageError::Io(error))) = Database::open(path)
        && error.kind() == ErrorKind::InvalidData
    {
        log::info!(path:% = path.display(); "removed a database whose creation was interrupted");
        std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(())
}

/// Verifies every page. Returns false if redb had to repair something.
pub(super) fn check_integrity(database: &mut Database) -> anyhow::Result<bool> {
    database.check_integrity().context(DAMAGED_DATABASE_MESSAGE)
}

/// Turns a panic into an error. redb panics on some damaged pages.
pub(super) fn catch_redb_panic<T>(read: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| Err(anyhow!(DAMAGED_DATABASE_MESSAGE)))
}

/// Begins a transaction after which a crash does not make redb read the whole file.
pub(super) fn begin_write(database: &Database) -> anyhow::Result<redb::WriteTransaction> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_never_became_a_database_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        // redb sets the length first, and writes its mark last.
        std::fs::write(&path, vec![0; 1 << 20]).unwrap();
        assert!(open(&path, 1 << 20).is_err());

        remove_unfinished(&path).unwrap();
        drop(open(&path, 1 << 20).unwrap());
        remove_unfinished(&path).unwrap();
        assert!(path.exists());
    }

    #[test]
    fn a_changed_key_is_refused_at_every_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let key = &b"a key has no checksum of ours"[..];
        let database = open(&path, 1 << 20).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction
            .open_table(super::super::ROWS_TABLE)
            .unwrap()
            .insert(key, &b"row"[..])
            .unwrap();
        transaction.commit().unwrap();
        drop(database);

        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes
            .windows(key.len())
            .position(|found| found == key)
            .unwrap();
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        for _start in 0..2 {
            assert!(open(&path, 1 << 20).is_err());
        }
    }
}
