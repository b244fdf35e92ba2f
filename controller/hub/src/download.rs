//! Moves a model's files to their destination, several at a time, each from where it stopped.

use std::io::{self, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_common::blob::Progress;

use crate::names::FilePath;
use crate::repository::Repository;
use crate::retry::Transient;
use crate::sums::{File, total_bytes};

/// One connection rarely fills a long link.
const FILES_AT_ONCE: usize = 4;
/// A piece is a hundredth of its file, within these sizes. A killed pull loses one piece of each file.
const SMALLEST_PIECE: u64 = 16 << 10;
/// The most bytes that a destination gets at once.
pub const PIECE_BYTES: u64 = 8 << 20;

/// How often a pausing download looks whether it should end.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Where a download goes. It must check the hashes before it uses the files.
pub trait Destination: Sync {
    /// Checks that there is room. Returns how many bytes of each file an earlier attempt has left.
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>>;
    /// Adds to a file that has `offset` bytes.
    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()>;
    /// Whether a download that pauses should end instead.
    fn is_cancelled(&self) -> bool {
        false
    }
    /// Tells the operator that a download pauses after an error.
    fn note_pause(&self, why: &str, pause: Duration) {
        eprintln!("{why}; trying again in {:.0} s", pause.as_secs_f64().ceil());
    }
}

/// Where a file's content is.
pub enum Origin {
    Memory(Vec<u8>),
    Hub(FilePath),
}

pub fn all(
    repository: &Repository,
    files: &[File],
    origins: &[Origin],
    destination: &mut impl Destination,
    mut report: impl FnMut(Progress) + Send,
) -> anyhow::Result<()> {
    let received = destination.begin(files)?;
    let progress = Progress {
        done: received.iter().sum(),
        total: total_bytes(files),
    };
    report(progress);
    let reporter = Mutex::new((progress, report));
    let failure = OnceLock::new();
    let append = |file: &File, offset, piece: Vec<u8>| {
        ensure!(failure.get().is_none(), "another file has failed");
        let bytes = piece.len() as u64;
        destination.append(file, offset, piece)?;
        let (progress, report) = &mut *reporter.lock().expect("reports do not panic");
        progress.done += bytes;
        report(*progress);
        Ok(())
    };

    let pause = |failed: &Transient, pause: Duration| {
        // The advice after the cause is for the last failure.
        let cause = failed.reason.split("; ").next().unwrap_or_default();
        destination.note_pause(cause, pause);
        let end = Instant::now() + pause;
        while Instant::now() < end {
            ensure!(failure.get().is_none(), "another file has failed");
            ensure!(!destination.is_cancelled(), "it was cancelled");
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(())
    };

    let jobs: Vec<_> = files.iter().zip(origins).zip(received).collect();
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(&((file, origin), offset)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
            let done = one(repository, file, origin, offset, &append, &pause);
            if let Err(error) = done.with_context(|| format!("download {}", file.path)) {
                failure.get_or_init(|| error);
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..FILES_AT_ONCE {
            scope.spawn(work);
        }
    });
    match failure.into_inner() {
        Some(error) => anyhow::bail!("{error:#}; to resume, run this command again"),
        None => Ok(()),
    }
}

/// Completes a file. Gives up once attempts have brought nothing for [`Repository::retry_for`].
fn one(
    repository: &Repository,
    file: &File,
    origin: &Origin,
    mut offset: u64,
    append: &impl Fn(&File, u64, Vec<u8>) -> anyhow::Result<()>,
    pause: &impl Fn(&Transient, Duration) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (mut failures, mut progressed) = (0, Instant::now());
    while offset < file.bytes {
        let attempt = match origin {
            Origin::Memory(content) => copy(&content[offset as usize..], file, offset, append),
            Origin::Hub(path) => repository
                .open(path, offset)
                .and_then(|input| copy(input, file, offset, append)),
        };
        match attempt {
            Ok(reached) => (offset, failures, progressed) = (reached, 0, Instant::now()),
            Err(error) if progressed.elapsed() >= repository.retry_for => return Err(error),
            Err(error) => {
                let failed: Transient = error.downcast()?;
                pause(&failed, failed.pause(failures))?;
                failures += 1;
            }
        }
    }
    Ok(())
}

/// Copies until the file or the input ends. Returns the new offset, which is beyond `start`.
fn copy(
    input: impl Read,
    file: &File,
    start: u64,
    append: &impl Fn(&File, u64, Vec<u8>) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let piece_bytes = (file.bytes / 100).clamp(SMALLEST_PIECE, PIECE_BYTES);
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
            return Err(Transient::broken(error).into());
        }
        if bytes < piece_bytes {
            return Ok(offset);
        }
    }
}
