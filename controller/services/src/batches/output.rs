//! Ends a batch: copies its results into the output file and the error file, one part at a time.

use std::ops::Range;

use izar_common::blob::Sha256Hasher;
use izar_common::id::ItemId;
use izar_inference::error::Error;
use izar_inference::items::UploadedFileMetadata;
use izar_state::items::{ItemKind, MAX_ITEM_PART_BYTES, ProjectItem};

use super::BATCH_ID_PREFIX;
use super::buffered_writer::BufferedItemWriter;
use super::job::RunningBatch;
use super::labels::{self, BatchOutcome};
use super::results::{BatchResultByteRanges, SavedBatchResults, SavedResultChunk};

/// The purpose of both files.
const BATCH_OUTPUT_FILE_PURPOSE: &str = "batch_output";

/// A part is in memory both sealed and plain while it is read, and again while it is written. One more part covers the
/// byte ranges of the lines.
const BATCH_OUTPUT_PARTS_IN_MEMORY: usize = 5;

pub async fn finish_batch(batch: &RunningBatch) -> Result<(), Error> {
    let RunningBatch { service, item, .. } = batch;
    let _file_permit = batch.acquire_file_permit().await;
    let _memory = batch
        .wait_for_memory(BATCH_OUTPUT_PARTS_IN_MEMORY * MAX_ITEM_PART_BYTES)
        .await?;
    let results = SavedBatchResults::load(batch).await?;
    let output = write_file(batch, &results, "output", |ranges| &ranges.output).await?;
    let errors = write_file(batch, &results, "error", |ranges| &ranges.errors).await?;
    let stop = labels::read_marker(service, item, ItemKind::BatchStop).await?;
    let end = BatchOutcome {
        progress: results.progress,
        stop: stop.map(|stop| stop.label),
        output,
        errors,
    };
    service
        .items
        .put(
            service.items.new_child_item(item, ItemKind::BatchEnd),
            &end,
            &[],
        )
        .await?;
    Ok(())
}

/// Writes one of the files, unless it would be empty.
async fn write_file(
    batch: &RunningBatch,
    results: &SavedBatchResults,
    name: &str,
    select_lines: fn(&BatchResultByteRanges) -> &[Range<usize>],
) -> Result<Option<ItemId>, Error> {
    let RunningBatch {
        service,
        item: batch_item,
        ..
    } = batch;
    let mut parts = Vec::new();
    for SavedResultChunk { item, ranges } in &results.saves {
        if !select_lines(ranges).is_empty() {
            parts.extend((1..item.parts).map(|index| (item, index, select_lines(ranges))));
        }
    }
    if parts.is_empty() {
        return Ok(None);
    }

    // Every part of an item carries its size and its digest, so those come first.
    let mut hasher = Sha256Hasher::default();
    let mut bytes = 0;
    for &(item, index, lines) in &parts {
        let piece = read_lines(batch, item, index, lines).await?;
        bytes += piece.len();
        hasher = batch
            .offload(move || {
                hasher.update(&piece);
                hasher
            })
            .await?;
    }
    let digest = service.items.digest(&batch_item.tenant, hasher.finish());
    let kind = ItemKind::File { digest };
    // An earlier attempt may have come this far.
    if let Some(written) = service.items.owned_items(batch_item, &kind).pop() {
        return Ok(Some(written.id));
    }

    let file = service.items.new_child_item(batch_item, kind);
    let id = file.id;
    let label = UploadedFileMetadata {
        name: format!("{BATCH_ID_PREFIX}{}_{name}.jsonl", batch_item.id),
        purpose: BATCH_OUTPUT_FILE_PURPOSE.to_owned(),
        lifetime_s: batch.spec.output_lifetime_s,
        is_restored: false,
    };
    let mut writer = BufferedItemWriter::begin(&service.items, file, &label, bytes).await?;
    for &(item, index, lines) in &parts {
        writer
            .write(&read_lines(batch, item, index, lines).await?)
            .await?;
    }
    Ok(Some(id))
}

/// Reads the bytes of `lines` that lie in one part of an item.
async fn read_lines(
    batch: &RunningBatch,
    item: &ProjectItem,
    index: u16,
    lines: &[Range<usize>],
) -> Result<Vec<u8>, Error> {
    let part = batch.service.items.read_part(item, index).await?;
    let start = usize::from(index - 1) * MAX_ITEM_PART_BYTES;
    let offset_in_part = |at: usize| at.saturating_sub(start).min(part.len());
    let pieces: Vec<_> = lines
        .iter()
        .map(|line| &part[offset_in_part(line.start)..offset_in_part(line.end)])
        .collect();
    Ok(pieces.concat())
}
