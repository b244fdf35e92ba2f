//! Downloads a model's files to their destination, several at a time, and resumes each where it stopped.

use std::io::{self, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_common::blob::ImportProgress;

use crate::checksums::{File, total_bytes};
use crate::names::ModelFilePath;
use crate::repository::HubRepository;
use crate::retry::{self, TransientError};

/// One connection rarely fills a long link.
const MAX_CONCURRENT_FILES: usize = 4;
/// A piece is a hundredth of its file, within these sizes. A killed pull loses one piece of each file.
const MIN_PIECE_BYTES: u64 = 16 << 10;
/// The most bytes that a destination gets at once.
pub const MAX_PIECE_BYTES: u64 = 8 << 20;

/// How often a download that waits for a retry checks whether it should end.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where a download goes. It must check the hashes before it uses the files.
pub trait DownloadDestination: Sync {
    /// Checks that there is enough free space. Returns how many bytes of each file an earlier attempt has left.
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>>;
    /// Adds to a file that has `offset` bytes.
    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()>;
    /// Whether a download that waits for a retry should end instead.
    fn is_cancelled(&self) -> bool {
        false
    }
    /// Tells the operator that a download waits for a retry after an error.
    fn report_backoff(&self, reason: &str, backoff: Duration) {
        eprintln!(
            "{reason}; trying again in {:.0} s",
            backoff.as_secs_f64().ceil()
        );
    }
}

/// Where a file's content is.
pub enum FileSource {
    Memory(Vec<u8>),
    Hub(ModelFilePath),
}

pub fn download_files(
    repository: &HubRepository,
    files: &[File],
    sources: &[FileSource],
    destination: &mut impl DownloadDestination,
    mut on_progress: impl FnMut(ImportProgress) + Send,
) -> anyhow::Result<()> {
    let received = destination.begin(files)?;
    let progress = ImportProgress {
        done: received.iter().sum(),
        total: total_bytes(files),
    };
    on_progress(progress);
    let reporter = Mutex::new((progress, on_progress));
    let failure = OnceLock::new();
    let append = |file: &File, offset, piece: Vec<u8>| {
        ensure!(failure.get().is_none(), "another file has failed");
        let bytes = piece.len() as u64;
        destination.append(file, offset, piece)?;
        let (progress, on_progress) = &mut *reporter.lock().expect("reports do not panic");
        progress.done += bytes;
        on_progress(*progress);
        Ok(())
    };

    let back_off = |failed: &TransientError, delay: Duration| {
        // The advice after the cause is for the last failure.
        let cause = failed.reason.split("; ").next().unwrap_or_default();
        destination.report_backoff(cause, delay);
        let end = Instant::now() + delay;
        while Instant::now() < end {
            ensure!(failure.get().is_none(), "another file has failed");
            ensure!(!destination.is_cancelled(), "it was cancelled");
            std::thread::sleep(CANCEL_POLL_INTERVAL);
        }
        Ok(())
    };

    let jobs: Vec<_> = files.iter().zip(sources).zip(received).collect();
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(&((file, source), offset)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
            let done = download_file(repository, file, source, offset, &append, &back_off);
            if let Err(error) = done.with_context(|| format!("download {}", file.path)) {
                failure.get_or_init(|| error);
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..MAX_CONCURRENT_FILES {
            scope.spawn(work);
        }
    });
    match failure.into_inner() {
        Some(error) => anyhow::bail!("{error:#}; to resume, run this command again"),
        None => Ok(()),
    }
}

/// Downloads the rest of a file. Gives up once attempts have made no progress for [`HubRepository::retry_timeout`].
fn download_file(
    repository: &HubRepository,
    file: &File,
    source: &FileSource,
    mut offset: u64,
    append: &impl Fn(&File, u64, Vec<u8>) -> anyhow::Result<()>,
    back_off: &impl Fn(&TransientError, Duration) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut backoff = retry::new_backoff();
    let mut last_progress = Instant::now();
    while offset < file.bytes {
        let attempt = match source {
            FileSource::Memory(content) => {
                copy_pieces(&content[offset as usize..], file, offset, append)
            }
            FileSource::Hub(path) => repository
                .open(path, offset)
                .and_then(|input| copy_pieces(input, file, offset, append)),
        };
        match attempt {
            Ok(reached) => {
                offset = reached;
                backoff.reset();
                last_progress = Instant::now();
            }
            Err(error) if last_progress.elapsed() >= repository.retry_timeout => return Err(error),
            Err(error) => {
                let failed: TransientError = error.downcast()?;
                back_off(&failed, failed.delay(&mut backoff))?;
            }
        }
    }
    Ok(())
}

/// Copies until the file or the input ends. Returns the new offset, which is beyond `start`.
fn copy_pieces(
    input: impl Read,
    file: &File,
    start: u64,
    append: &impl Fn(&File, u64, Vec<u8>) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let piece_bytes = (file.bytes / 100).clamp(MIN_PIECE_BYTES, MAX_PIECE_BYTES);
    let mut input = input.take(file.bytes - start);
    let mut offset = start;
    loop {
        let mut piece = Vec::with_capacity(piece_bytes as usize);
        let read = (&mut input).take(piece_bytes).read_to_end(&mut piece);
        let bytes = piece.len() as u64;
        if bytes > 0 {
            append(file, offset, piece)?;
            offset += bytes;
        }
        if offset == start {
            let error = read.err().unwrap_or(io::ErrorKind::UnexpectedEof.into());
            return Err(TransientError::from_read_error(error).into());
        }
        if bytes < piece_bytes {
            return Ok(offset);
        }
    }
}
