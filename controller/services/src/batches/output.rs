//! Ends a batch: copies its results into the output file and the error file, one part at a time.

use std::ops::Range;

use izar_common::blob::Hasher;
use izar_common::id::ItemId;
use izar_inference::error::Error;
use izar_inference::items::File;
use izar_state::items::{Item, Kind, PART_BYTES};

use super::PREFIX;
use super::buffered::Buffered;
use super::job::Job;
use super::results::{Places, Results};
use super::stored::{self, End};

/// The purpose of both files.
const PURPOSE: &str = "batch_output";

/// A part is sealed and plain while it is read, and again while it is written. One more pays for the
/// places of the lines.
const PARTS_IN_MEMORY: usize = 5;

pub async fn end(job: &Job) -> Result<(), Error> {
    let Job { batches, item, .. } = job;
    let _files = job.wait_for_files().await;
    let _memory = job.wait_for_memory(PARTS_IN_MEMORY * PART_BYTES).await?;
    let results = Results::load(job).await?;
    let output = write(job, &results, "output", |places| &places.output).await?;
    let errors = write(job, &results, "error", |places| &places.errors).await?;
    let stop = stored::mark(batches, item, Kind::BatchStop).await?;
    let end = End {
        progress: results.progress,
        stop: stop.map(|(_, stop)| stop),
        output,
        errors,
    };
    batches
        .items
        .put(batches.items.child(item, Kind::BatchEnd), &end, &[])
        .await?;
    Ok(())
}

/// Writes one of the files, unless it would be empty.
async fn write(
    job: &Job,
    results: &Results,
    name: &str,
    lines: fn(&Places) -> &[Range<usize>],
) -> Result<Option<ItemId>, Error> {
    let Job {
        batches,
        item: batch,
        ..
    } = job;
    let mut parts = Vec::new();
    for (item, places) in &results.saves {
        if !lines(places).is_empty() {
            parts.extend((1..item.parts).map(|index| (item, index, lines(places))));
        }
    }
    if parts.is_empty() {
        return Ok(None);
    }

    // Every part of an item carries its size and its digest, so those come first.
    let (mut hasher, mut bytes) = (Hasher::default(), 0);
    for &(item, index, lines) in &parts {
        let piece = read(job, item, index, lines).await?;
        bytes += piece.len();
        hasher = job
            .compute(move || {
                hasher.update(&piece);
                hasher
            })
            .await?;
    }
    let digest = batches.items.digest(&batch.tenant, hasher.finish());
    let kind = Kind::File { digest };
    // An earlier attempt may have come this far.
    if let Some(written) = batches.items.owned(batch, &kind).pop() {
        return Ok(Some(written.id));
    }

    let file = batches.items.child(batch, kind);
    let id = file.id;
    let label = File {
        name: format!("{PREFIX}{}_{name}.jsonl", batch.id),
        purpose: PURPOSE.to_owned(),
        lifetime_s: job.order.output_lifetime_s,
    };
    let mut writer = Buffered::begin(&batches.items, file, &label, bytes).await?;
    for &(item, index, lines) in &parts {
        writer.write(&read(job, item, index, lines).await?).await?;
    }
    Ok(Some(id))
}

/// Reads what one part of an item has of these lines.
async fn read(
    job: &Job,
    item: &Item,
    index: u16,
    lines: &[Range<usize>],
) -> Result<Vec<u8>, Error> {
    let part = job.batches.items.part(item, index).await?;
    let start = usize::from(index - 1) * PART_BYTES;
    let within = |at: usize| at.saturating_sub(start).min(part.len());
    let pieces: Vec<_> = lines
        .iter()
        .map(|line| &part[within(line.start)..within(line.end)])
        .collect();
    Ok(pieces.concat())
}
