//! A controller's part of the background scrub (`common/scrub`): texts, rows and the audit trail.
//!
//! It only reads. A failed read starts the same repair as one for a request.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_admin_types::storage::DataDamageReport;
use izar_common::blob;
use izar_common::scrub::{DiskScrubSettings, ScrubReport};
use izar_common::tasks::spawn_blocking;
use izar_disk::{AuditSegment, StoreReader};
use izar_state::audit;

use crate::raft::RaftHandle;
use crate::{text_repair, texts};

/// Texts that are read between two pauses.
const SCRUB_BATCH_TEXTS: usize = 64;
/// The same for rows and their index entries.
const SCRUB_BATCH_ROWS: usize = 2000;

/// Scrubs everything but the model files once, and returns the errors. Cancellation-safe.
pub async fn run_pass(raft: RaftHandle, settings: DiskScrubSettings) -> Vec<String> {
    let mut errors = settings.run_pass(raft.disk_reader().sealed_store()).await;
    let results = [
        scrub_texts(&raft, settings).await,
        scrub_rows(&raft, settings).await,
        scrub_audit_trail(raft.disk_reader()).await,
    ];
    errors.extend(
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| format!("{error:#}")),
    );
    errors
}

/// Collects the damage that the scrub and all other reads have found.
pub async fn collect_damage(
    raft: RaftHandle,
    data_dir: PathBuf,
    models: blob::BlobStore,
) -> anyhow::Result<DataDamageReport> {
    let collect = move || {
        let reader = raft.disk_reader();
        let mut files = raft.text_store().damaged_files();
        for dir in [
            data_dir.as_path(),
            models.dir(),
            reader.sealed_store().dir(),
        ] {
            files.extend(
                blob::list_damaged(dir).with_context(|| format!("list {}", dir.display()))?,
            );
        }
        Ok(DataDamageReport {
            scrub: ScrubReport::read(&data_dir).unwrap_or_default(),
            files,
            missing_texts: text_repair::missing_text_counts(&raft)
                .values()
                .sum::<u64>() as usize,
            missing_segments: reader.missing_segments()?.len(),
        })
    };
    spawn_blocking(collect).await?
}

/// Reads every text. Returns the last error that the text repair does not deal with.
async fn scrub_texts(raft: &RaftHandle, settings: DiskScrubSettings) -> anyhow::Result<()> {
    let mut after = None;
    let mut result = Ok(());
    loop {
        let text_store = raft.text_store().clone();
        let read = move || {
            let ids = text_store.list_ids(after, SCRUB_BATCH_TEXTS)?;
            let size = |id: &_| anyhow::Ok(text_store.read(*id)?.map_or(0, |sealed| sealed.len()));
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
                Err(error) if error.downcast_ref().is_some_and(texts::is_corruption) => {}
                Err(error) => result = Err(error),
            }
        }
        tokio::time::sleep(settings.throttle_delay(bytes)).await;
    }
}

/// Checks the rows, most of which no start reads.
async fn scrub_rows(raft: &RaftHandle, settings: DiskScrubSettings) -> anyhow::Result<()> {
    let mut after = Vec::new();
    loop {
        let reader = raft.disk_reader();
        let check = move || reader.row_snapshot()?.verify_page(&after, SCRUB_BATCH_ROWS);
        let Some((last, bytes)) = spawn_blocking(check).await?? else {
            return Ok(());
        };
        after = last;
        tokio::time::sleep(settings.throttle_delay(bytes)).await;
    }
}

/// Triggers a fetch of lost audit segments, and checks the open one.
async fn scrub_audit_trail(reader: StoreReader) -> anyhow::Result<()> {
    let listing_reader = reader.clone();
    for sealed in spawn_blocking(move || listing_reader.missing_segments()).await?? {
        reader
            .sealed_store()
            .verify(sealed.hash, Duration::MAX)
            .await?;
    }
    let check_open = move || {
        let trail = reader.audit_trail()?;
        if let Some(open @ AuditSegment::Open { path, bytes, .. }) = trail.segments.last() {
            let frames = open.read()?;
            ensure!(
                frames.len() as u64 == *bytes,
                "{} is cut off",
                path.display()
            );
            audit::first_and_last_location(&frames).with_context(|| path.display().to_string())?;
        }
        Ok(())
    };
    spawn_blocking(check_open).await?
}
