//! A controller's part of the background scrub (`common/scrub`): texts, rows and the audit trail.
//!
//! It only reads. A failed read starts the same mending as one for a request.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_admin_types::storage::Damage;
use izar_common::blob;
use izar_common::scrub::{Report, Settings};
use izar_common::tasks::spawn_blocking;
use izar_disk::{Reader, Segment};
use izar_state::audit;

use crate::raft::Raft;
use crate::{mend, texts};

/// Texts that are read between two pauses.
const TEXTS_AT_ONCE: usize = 64;
/// The same for rows and their index entries.
const ROWS_AT_ONCE: usize = 2000;

/// Scrubs everything but the model files once, and returns the errors. Cancellation-safe.
pub async fn pass(raft: Raft, settings: Settings) -> Vec<String> {
    let mut errors = settings.pass(raft.on_disk().sealed()).await;
    let results = [
        read_texts(&raft, settings).await,
        read_rows(&raft, settings).await,
        read_trail(raft.on_disk()).await,
    ];
    errors.extend(
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| format!("{error:#}")),
    );
    errors
}

/// Collects what the scrub and all other reads have found.
pub async fn damage(raft: Raft, data_dir: PathBuf, models: blob::Store) -> anyhow::Result<Damage> {
    let collect = move || {
        let disk = raft.on_disk();
        let mut files = raft.texts().damaged_files();
        for dir in [data_dir.as_path(), models.dir(), disk.sealed().dir()] {
            files.extend(blob::damaged_in(dir).with_context(|| format!("list {}", dir.display()))?);
        }
        Ok(Damage {
            scrub: Report::read(&data_dir).unwrap_or_default(),
            files,
            missing_texts: mend::missing_counts(&raft).values().sum::<u64>() as usize,
            missing_segments: disk.missing()?.len(),
        })
    };
    spawn_blocking(collect).await?
}

/// Reads every text. Returns the last error that mending does not deal with.
async fn read_texts(raft: &Raft, settings: Settings) -> anyhow::Result<()> {
    let mut after = None;
    let mut result = Ok(());
    loop {
        let texts = raft.texts().clone();
        let read = move || {
            let ids = texts.ids(after, TEXTS_AT_ONCE)?;
            let size = |id: &_| anyhow::Ok(texts.read(*id)?.map_or(0, |sealed| sealed.len()));
            anyhow::Ok((
                ids.last().copied(),
                ids.iter().map(size).collect::<Vec<_>>(),
            ))
        };
        let (last @ Some(_), reads) = spawn_blocking(read).await?? else {
            return result;
        };
        after = last;
        let mut bytes = 0;
        for read in reads {
            match read {
                Ok(size) => bytes += size as u64,
                Err(error) if error.downcast_ref().is_some_and(texts::is_damage) => {}
                Err(error) => result = Err(error),
            }
        }
        tokio::time::sleep(settings.time_for(bytes)).await;
    }
}

/// Checks the rows, most of which no start reads.
async fn read_rows(raft: &Raft, settings: Settings) -> anyhow::Result<()> {
    let mut after = Vec::new();
    loop {
        let disk = raft.on_disk();
        let check = move || disk.snapshot()?.check(&after, ROWS_AT_ONCE);
        let Some((last, bytes)) = spawn_blocking(check).await?? else {
            return Ok(());
        };
        after = last;
        tokio::time::sleep(settings.time_for(bytes)).await;
    }
}

/// Has lost segments fetched again, and checks the open one.
async fn read_trail(disk: Reader) -> anyhow::Result<()> {
    let listed = disk.clone();
    for sealed in spawn_blocking(move || listed.missing()).await?? {
        disk.sealed().verify(sealed.hash, Duration::MAX).await?;
    }
    let check_open = move || {
        let cut = disk.trail()?;
        if let Some(open @ Segment::Open { path, bytes, .. }) = cut.segments.last() {
            let frames = open.read()?;
            ensure!(
                frames.len() as u64 == *bytes,
                "{} is cut off",
                path.display()
            );
            audit::ends(&frames).with_context(|| path.display().to_string())?;
        }
        Ok(())
    };
    spawn_blocking(check_open).await?
}
