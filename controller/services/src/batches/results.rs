//! Saves the results of a batch while it runs, and reads them back.
//!
//! A request can have several saved results: a write may be committed after it has timed out, and two
//! leaders or sites may overlap. Only the first one counts, so the output has each request once.

use std::ops::Range;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_inference::error::Error;
use izar_state::items::{ItemKind, MAX_ITEM_PART_BYTES, ProjectItem};

use super::buffered_writer::BufferedItemWriter;
use super::job::RunningBatch;
use super::labels::{BatchProgress, SavedResultChunkMetadata};
use super::line::BatchOutputLine;

/// The most results that are saved together, so that their label fits into a part.
const MAX_RESULTS_PER_SAVE: usize = 2000;

/// Each save stays in the state until the batch ends, so the interval between saves grows with their number.
const INITIAL_RESULTS_SAVE_INTERVAL: Duration = Duration::from_millis(500);
const RESULTS_SAVE_INTERVAL_INCREMENT: Duration = Duration::from_millis(20);
const MAX_RESULTS_SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// The saved results of a batch, with only the first one of each request.
#[derive(Default)]
pub struct SavedBatchResults {
    pub progress: BatchProgress,
    /// For each request, whether it has a result.
    pub has_result: Vec<bool>,
    pub saves: Vec<SavedResultChunk>,
}

/// The item of one save, and where its lines are in the item's content.
pub struct SavedResultChunk {
    pub item: ProjectItem,
    pub ranges: BatchResultByteRanges,
}

/// The byte ranges of the output lines and the error lines in the content of a [`ItemKind::BatchResults`].
#[derive(Debug, Default, PartialEq)]
pub struct BatchResultByteRanges {
    pub output: Vec<Range<usize>>,
    pub errors: Vec<Range<usize>>,
}

/// Collects new results and saves them.
pub struct BatchResultWriter<'a> {
    batch: &'a RunningBatch,
    progress: BatchProgress,
    save_count: u32,
    unsaved: Vec<BatchOutputLine>,
    unsaved_bytes: usize,
}

impl SavedBatchResults {
    pub async fn load(batch: &RunningBatch) -> Result<Self, Error> {
        let mut results = Self::default();
        for item in batch
            .service
            .items
            .owned_items(&batch.item, &ItemKind::BatchResults)
        {
            let ranges = results.add_save(&batch.service.items.read_label(&item).await?);
            results.saves.push(SavedResultChunk { item, ranges });
        }
        Ok(results)
    }

    fn add_save(&mut self, label: &SavedResultChunkMetadata) -> BatchResultByteRanges {
        let progress = &mut self.progress;
        progress.total = label.progress.total;
        progress.began_s = progress.began_s.or(label.progress.began_s);
        progress.complete_s = progress.complete_s.or(label.progress.complete_s);
        self.has_result.resize(progress.total, false);

        let mut ranges = BatchResultByteRanges::default();
        let mut at = 0;
        for entry in &label.entries {
            let range = at..at + entry.bytes;
            at = range.end;
            if std::mem::replace(&mut self.has_result[usize::from(entry.index)], true) {
                continue;
            }
            progress.record_result(entry);
            match entry.tokens {
                Some(_) => ranges.output.push(range),
                None => ranges.errors.push(range),
            }
        }
        ranges
    }
}

impl<'a> BatchResultWriter<'a> {
    /// Continues after the results that are saved.
    pub fn new(batch: &'a RunningBatch, results: &SavedBatchResults) -> Self {
        Self {
            batch,
            progress: results.progress,
            save_count: results.saves.len() as u32,
            unsaved: Vec::new(),
            unsaved_bytes: 0,
        }
    }

    /// Notes that the file is valid, and how many requests it has.
    pub async fn begin(&mut self, total: usize) -> Result<(), Error> {
        self.progress.total = total;
        self.progress.began_s = Some(wall_ms() / 1000);
        self.write().await
    }

    /// How long a result may stay unsaved.
    pub fn save_interval(&self) -> Duration {
        (INITIAL_RESULTS_SAVE_INTERVAL + RESULTS_SAVE_INTERVAL_INCREMENT * self.save_count)
            .min(MAX_RESULTS_SAVE_INTERVAL)
    }

    /// Adds a result, and saves once enough have accumulated. Cancellation-safe: the result stays for the next save.
    pub async fn push(&mut self, output_line: BatchOutputLine) -> Result<(), Error> {
        self.progress.record_result(&output_line.entry);
        self.unsaved_bytes += output_line.entry.bytes;
        self.unsaved.push(output_line);
        if self.unsaved.len() >= MAX_RESULTS_PER_SAVE || self.unsaved_bytes >= MAX_ITEM_PART_BYTES {
            self.save().await?;
        }
        Ok(())
    }

    /// Saves what is unsaved. Cancellation-safe, though results may then be saved twice.
    pub async fn save(&mut self) -> Result<(), Error> {
        if self.unsaved.is_empty() {
            return Ok(());
        }
        match self.write().await {
            // While another batch of the tenant writes its output, its results count twice.
            Err(Error::StorageFull { .. }) => {
                let _file_permit = self.batch.acquire_file_permit().await;
                self.write().await
            }
            written => written,
        }
    }

    async fn write(&mut self) -> Result<(), Error> {
        let RunningBatch { service, item, .. } = self.batch;
        self.progress.complete_s = self.progress.is_complete().then(|| wall_ms() / 1000);
        self.unsaved
            .sort_by_key(|output_line| output_line.entry.index);
        let label: SavedResultChunkMetadata = SavedResultChunkMetadata {
            progress: self.progress,
            entries: self
                .unsaved
                .iter()
                .map(|output_line| output_line.entry)
                .collect(),
        };
        let item = service.items.new_child_item(item, ItemKind::BatchResults);
        let mut writer =
            BufferedItemWriter::begin(&service.items, item, &label, self.unsaved_bytes).await?;
        for output_line in &self.unsaved {
            for piece in &output_line.pieces {
                writer.write(piece).await?;
            }
        }
        self.unsaved.clear();
        self.unsaved_bytes = 0;
        self.save_count += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also pins the stored form.
    fn saved(entries: &[(u16, bool)]) -> SavedResultChunkMetadata {
        let tokens = serde_json::json!({"input": 3, "cached": 0, "output": 1, "reasoning": 0});
        let entry = |(index, is_ok): &(u16, bool)| serde_json::json!({"index": index, "bytes": 10, "tokens": is_ok.then_some(&tokens)});
        let label = serde_json::json!({
            "progress": {"total": 5, "completed": 9, "failed": 9, "tokens": tokens, "began_s": 1},
            "entries": entries.iter().map(entry).collect::<Vec<_>>(),
        });
        serde_json::from_value(label).unwrap()
    }

    #[test]
    fn only_the_first_result_of_a_request_counts() {
        let mut results = SavedBatchResults::default();
        results.add_save(&saved(&[(0, true), (2, false)]));
        let ranges = results.add_save(&saved(&[(0, false), (1, true), (2, true), (4, true)]));
        assert_eq!(
            (ranges.output, ranges.errors),
            (vec![10..20, 30..40], vec![])
        );
        assert_eq!(results.has_result, [true, true, true, false, true]);
        let progress = results.progress;
        assert_eq!(
            (progress.completed, progress.failed, progress.tokens.input),
            (3, 1, 9)
        );
    }
}
