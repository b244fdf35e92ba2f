//! Frees the disk space of the log file that a purge has replaced, without holding up the new one.
//!
//! Closing the last handle would free all its blocks at once. Under load that is hundreds of megabytes.
//! A file system that discards what it frees then keeps the disk busy for so long that every request
//! waits for its commit.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use redb::Database;

/// Freeing this much takes about as long as a commit.
const GRADUAL_FILE_DELETION_STEP_BYTES: u64 = 1 << 20;
/// Each step is followed by a pause of this many times its own time.
const GRADUAL_FILE_DELETION_PAUSE_FACTOR: u32 = 8;
/// After this time, the rest is freed at once, so that files do not pile up on a slow disk.
const MAX_GRADUAL_FILE_DELETION_TIME: Duration = Duration::from_secs(30);
/// How often the thread checks whether the last reader has finished.
const OLD_LOG_READER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Closes a database in the background. `file` is another handle of it, open for writing.
pub fn close_in_background(
    mut database: Arc<Database>,
    file: File,
) -> io::Result<thread::JoinHandle<()>> {
    let free = move || {
        while let Err(shared) = Arc::try_unwrap(database) {
            database = shared;
            sleep(OLD_LOG_READER_POLL_INTERVAL);
        }
        if let Err(error) = shrink_gradually(&file) {
            log::debug!(error:%; "cannot free the old log in steps");
        }
    };
    izar_common::tasks::thread("raft-log-close", free)
}

fn shrink_gradually(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    // Someone has made a hard link, perhaps as a copy.
    if metadata.nlink() > 0 {
        return Ok(());
    }
    let deadline = Instant::now() + MAX_GRADUAL_FILE_DELETION_TIME;
    let mut remaining_bytes = metadata.len();
    while remaining_bytes > 0 && Instant::now() < deadline {
        remaining_bytes = remaining_bytes.saturating_sub(GRADUAL_FILE_DELETION_STEP_BYTES);
        let step_started_at = Instant::now();
        file.set_len(remaining_bytes)?;
        sleep(GRADUAL_FILE_DELETION_PAUSE_FACTOR * step_started_at.elapsed());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_emptied_only_when_no_reader_and_no_name_is_left() {
        for has_name in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("raft.redb");
            let reader = Arc::new(Database::create(&path).unwrap());
            let file = File::options().write(true).open(&path).unwrap();
            if !has_name {
                std::fs::remove_file(&path).unwrap();
            }
            let length = || file.metadata().unwrap().len();
            let before = length();

            let retiring = close_in_background(reader.clone(), file.try_clone().unwrap()).unwrap();
            sleep(3 * OLD_LOG_READER_POLL_INTERVAL);
            assert_eq!(length(), before);
            drop(reader);
            retiring.join().unwrap();
            assert_eq!(length() > 0, has_name);
        }
    }
}
