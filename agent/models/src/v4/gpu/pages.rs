//! Allocates the pages of GPU memory that hold the last tokens of each sequence, for sliding windows and compressors.
//! Pure.
//!
//! All layers with one [`LookbackWindow`] use the same pages, each in a cache of its own. A page is free once
//! no sequence and no checkpoint refers to it. Shared pages are full, so nobody writes to them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use izar_formats::model::config::DecoderConfig;
use izar_sizing::LookbackWindow;

use crate::SequenceChunk;
use crate::state::{SequenceStateChange, SequenceStateStore};

/// The page pools of a model, one for each lookback window.
pub struct SlidingWindowPageAllocator(BTreeMap<LookbackWindow, SlidingWindowPagePool>);

/// A sequence's pages for consecutive positions.
#[derive(Clone, Default)]
pub struct SlidingWindowPageTable {
    /// How many pages of the sequence come before them.
    skipped_pages: usize,
    pages: Vec<Arc<SlidingWindowPage>>,
}

struct SlidingWindowPagePool {
    page_count: usize,
    free: Arc<Mutex<Vec<usize>>>,
    page_tables: SequenceStateStore<SlidingWindowPageTable>,
}

struct SlidingWindowPage {
    number: usize,
    free: Arc<Mutex<Vec<usize>>>,
}

impl SlidingWindowPageAllocator {
    pub fn new(config: &DecoderConfig, max_batch: usize, checkpoints: usize) -> Self {
        let mut pools = BTreeMap::new();
        for spec in config.layers.iter().filter_map(|layer| layer.windowed()) {
            let compressor = LookbackWindow::compressor(spec.compression);
            for lookback in compressor
                .into_iter()
                .chain([LookbackWindow::window(spec.window)])
            {
                let count = lookback.max_pages(max_batch, checkpoints);
                pools
                    .entry(lookback)
                    .or_insert_with(|| SlidingWindowPagePool::new(count));
            }
        }
        Self(pools)
    }

    pub fn page_count(&self, lookback: LookbackWindow) -> usize {
        self.0[&lookback].page_count
    }

    pub fn apply(&mut self, changes: &[SequenceStateChange]) {
        self.0
            .values_mut()
            .for_each(|pool| pool.page_tables.apply(changes));
    }

    /// Allocates pages for a step's tokens, and saves its checkpoints. Returns the pages that each chunk reads and
    /// writes, which stay reserved until they are dropped.
    pub fn advance(
        &mut self,
        chunks: &[SequenceChunk],
    ) -> Vec<(LookbackWindow, Vec<SlidingWindowPageTable>)> {
        let advance = |(&lookback, pool): (&LookbackWindow, &mut SlidingWindowPagePool)| {
            let page_tables = chunks.iter().map(|chunk| pool.advance(lookback, chunk));
            (lookback, page_tables.collect())
        };
        self.0.iter_mut().map(advance).collect()
    }
}

impl SlidingWindowPageTable {
    pub fn slot(&self, lookback: LookbackWindow, position: usize) -> u32 {
        let page_tokens = lookback.page_tokens();
        (self.pages[position / page_tokens - self.skipped_pages].number * page_tokens
            + position % page_tokens) as u32
    }

    /// The pages that a sequence of `length` tokens needs to continue.
    fn needed_after(&self, lookback: LookbackWindow, length: usize) -> Self {
        let skipped_pages = lookback.first_visible(length) / lookback.page_tokens();
        let end = length.div_ceil(lookback.page_tokens());
        Self {
            skipped_pages,
            pages: self.pages[skipped_pages - self.skipped_pages..end - self.skipped_pages]
                .to_vec(),
        }
    }
}

impl SlidingWindowPagePool {
    fn new(page_count: usize) -> Self {
        Self {
            page_count,
            free: Arc::new(Mutex::new((0..page_count).collect())),
            page_tables: SequenceStateStore::default(),
        }
    }

    fn advance(
        &mut self,
        lookback: LookbackWindow,
        chunk: &SequenceChunk,
    ) -> SlidingWindowPageTable {
        let mut page_table = SlidingWindowPageTable::clone(
            &self.page_tables.state_before(&chunk.state, chunk.start),
        );
        let end = chunk.start + chunk.token_count;
        let count = end.div_ceil(lookback.page_tokens()) - page_table.skipped_pages;
        page_table.pages.resize_with(count, || self.allocate());
        let table_after = |length| page_table.needed_after(lookback, length);
        let snapshots = chunk.state.snapshot_lengths(end).map(table_after).collect();
        self.page_tables
            .commit(&chunk.state, end, table_after(end), snapshots);
        page_table
    }

    fn allocate(&self) -> Arc<SlidingWindowPage> {
        let mut free = self.free.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::new(SlidingWindowPage {
            number: free
                .pop()
                .expect("the engine keeps to its batch and its checkpoints"),
            free: self.free.clone(),
        })
    }
}

impl Drop for SlidingWindowPage {
    fn drop(&mut self) {
        let mut free = self.free.lock().unwrap_or_else(PoisonError::into_inner);
        free.push(self.number);
    }
}

#[cfg(test)]
mod tests {
    use izar_formats::model::config::KvCompressionSpec;
    use izar_kernels::BLOCK_TOKENS;
    use izar_sizing::MAX_GPU_PREFILL_TOKENS;

    use super::*;
    use crate::{ForwardBatch, LogitsSelection};

    /// A batch of one, four urgent sequences, and that of the warm-up.
    const SEQUENCES: usize = 6;
    const CHECKPOINTS: usize = 3;

    #[test]
    fn a_full_pool_never_loses_a_token_that_a_sequence_or_a_checkpoint_needs() {
        let compressor = |(ratio, overlaps)| {
            let shape = KvCompressionSpec {
                ratio,
                overlaps,
                compresses: true,
                selects: false,
            };
            LookbackWindow::compressor(shape).unwrap()
        };
        let compressors = [(4, true), (128, false), (2, false), (3, false), (24, true)];
        [1, 2, 17, 18, 128]
            .map(LookbackWindow::window)
            .into_iter()
            .for_each(churn);
        compressors.map(compressor).into_iter().for_each(churn);
    }

    /// Each step has a prompt, which saves a checkpoint or begins at one, and five answers.
    fn churn(lookback: LookbackWindow) {
        let mut pool = SlidingWindowPagePool::new(lookback.max_pages(1, CHECKPOINTS));
        let mut slots = vec![0; pool.page_count * lookback.page_tokens()];
        let mut sequences = vec![Vec::new(); SEQUENCES];
        let mut saved = vec![Vec::new(); CHECKPOINTS];
        let mut tokens = 1..;
        for step in 0..200 {
            let prompt = step % SEQUENCES;
            let checkpoint = step / 5 % CHECKPOINTS;
            let name = [checkpoint as u8; 16];
            if step % 5 < 2 && !saved[checkpoint].is_empty() {
                pool.page_tables
                    .apply(&[SequenceStateChange::Restore(prompt as u64, name)]);
                sequences[prompt] = saved[checkpoint].clone();
            }
            let mut batch = ForwardBatch::default();
            for (id, own) in sequences.iter_mut().enumerate() {
                let start = own.len();
                let count = if id == prompt {
                    MAX_GPU_PREFILL_TOKENS - step * 7 % 40
                } else {
                    1
                };
                own.extend(tokens.by_ref().take(count));
                batch.push(
                    start,
                    &own[start..],
                    LogitsSelection::Last,
                    &vec![id as u32; own.len()],
                );
            }
            let mark = (batch.chunks[prompt].start + 1).next_multiple_of(BLOCK_TOKENS);
            batch.chunks[prompt].state.checkpoints_to_save = vec![(mark, name)];
            saved[checkpoint] = sequences[prompt][..mark].to_vec();

            let trails: Vec<_> = batch
                .chunks
                .iter()
                .map(|chunk| pool.advance(lookback, chunk))
                .collect();
            let all = trails.iter().zip(&batch.chunks).zip(&sequences);
            for ((page_table, chunk), own) in all.clone() {
                (chunk.start..own.len())
                    .for_each(|at| slots[page_table.slot(lookback, at) as usize] = own[at]);
            }
            for ((page_table, chunk), own) in all {
                let is_kept = |at| slots[page_table.slot(lookback, at) as usize] == own[at];
                assert!(
                    (lookback.first_visible(chunk.start)..own.len()).all(is_kept),
                    "{lookback:?} in step {step}"
                );
            }
        }
    }
}
