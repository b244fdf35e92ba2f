//! Decides in which slots of a card the last tokens of each sequence lie. Pure.
//!
//! All layers with one [`Lookback`] use the same pages, each in a cache of its own. A page is free once
//! no sequence and no checkpoint refers to it. Shared pages are full, so nobody writes to them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use izar_formats::model::config::Config;
use izar_sizing::Lookback;

use crate::Chunk;
use crate::state::{StateChange, States};

/// The pages of a model.
pub struct Pages(BTreeMap<Lookback, Pool>);

/// The pages of consecutive positions.
#[derive(Clone, Default)]
pub struct Trail {
    /// How many pages of the sequence come before them.
    skipped: usize,
    pages: Vec<Arc<Page>>,
}

struct Pool {
    count: usize,
    free: Arc<Mutex<Vec<usize>>>,
    states: States<Trail>,
}

struct Page {
    number: usize,
    free: Arc<Mutex<Vec<usize>>>,
}

impl Pages {
    pub fn new(config: &Config, max_batch: usize, checkpoints: usize) -> Self {
        let mut pools = BTreeMap::new();
        for sizes in config.layers.iter().filter_map(|layer| layer.windowed()) {
            let compressor = Lookback::compressor(sizes.compression);
            for lookback in compressor
                .into_iter()
                .chain([Lookback::window(sizes.window)])
            {
                let count = lookback.pages(max_batch, checkpoints);
                pools.entry(lookback).or_insert_with(|| Pool::new(count));
            }
        }
        Self(pools)
    }

    pub fn count(&self, lookback: Lookback) -> usize {
        self.0[&lookback].count
    }

    pub fn apply(&mut self, changes: &[StateChange]) {
        self.0
            .values_mut()
            .for_each(|pool| pool.states.apply(changes));
    }

    /// Makes room for a step's tokens, and saves its checkpoints. Returns what each chunk reads and
    /// writes, which stays reserved until it is dropped.
    pub fn advance(&mut self, chunks: &[Chunk]) -> Vec<(Lookback, Vec<Trail>)> {
        let advance = |(&lookback, pool): (&Lookback, &mut Pool)| {
            let trails = chunks.iter().map(|chunk| pool.advance(lookback, chunk));
            (lookback, trails.collect())
        };
        self.0.iter_mut().map(advance).collect()
    }
}

impl Trail {
    pub fn slot(&self, lookback: Lookback, position: usize) -> u32 {
        let size = lookback.page();
        (self.pages[position / size - self.skipped].number * size + position % size) as u32
    }

    /// What a sequence of `length` tokens needs to continue.
    fn after(&self, lookback: Lookback, length: usize) -> Self {
        let skipped = lookback.first(length) / lookback.page();
        let end = length.div_ceil(lookback.page());
        Self {
            skipped,
            pages: self.pages[skipped - self.skipped..end - self.skipped].to_vec(),
        }
    }
}

impl Pool {
    fn new(count: usize) -> Self {
        Self {
            count,
            free: Arc::new(Mutex::new((0..count).collect())),
            states: States::default(),
        }
    }

    fn advance(&mut self, lookback: Lookback, chunk: &Chunk) -> Trail {
        let mut trail = Trail::clone(&self.states.before(&chunk.state, chunk.start));
        let end = chunk.start + chunk.tokens;
        let count = end.div_ceil(lookback.page()) - trail.skipped;
        trail.pages.resize_with(count, || self.take());
        let after = |length| trail.after(lookback, length);
        let kept = chunk.state.ends(end).map(after).collect();
        self.states.commit(&chunk.state, end, after(end), kept);
        trail
    }

    fn take(&self) -> Arc<Page> {
        let mut free = self.free.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::new(Page {
            number: free
                .pop()
                .expect("the engine keeps to its batch and its checkpoints"),
            free: self.free.clone(),
        })
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let mut free = self.free.lock().unwrap_or_else(PoisonError::into_inner);
        free.push(self.number);
    }
}

#[cfg(test)]
mod tests {
    use izar_formats::model::config::Compression;
    use izar_kernels::TOKENS;
    use izar_sizing::CARD_CHUNK;

    use super::*;
    use crate::{Batch, Wants};

    /// A batch of one, four urgent sequences, and that of the warm-up.
    const SEQUENCES: usize = 6;
    const CHECKPOINTS: usize = 3;

    #[test]
    fn a_full_pool_never_loses_a_token_that_a_sequence_or_a_checkpoint_needs() {
        let compressor = |(ratio, overlaps)| {
            let shape = Compression {
                ratio,
                overlaps,
                compresses: true,
                selects: false,
            };
            Lookback::compressor(shape).unwrap()
        };
        let compressors = [(4, true), (128, false), (2, false), (3, false), (24, true)];
        [1, 2, 17, 18, 128]
            .map(Lookback::window)
            .into_iter()
            .for_each(churn);
        compressors.map(compressor).into_iter().for_each(churn);
    }

    /// Each step has a prompt, which saves a checkpoint or begins at one, and five answers.
    fn churn(lookback: Lookback) {
        let mut pool = Pool::new(lookback.pages(1, CHECKPOINTS));
        let mut slots = vec![0; pool.count * lookback.page()];
        let mut sequences = vec![Vec::new(); SEQUENCES];
        let mut saved = vec![Vec::new(); CHECKPOINTS];
        let mut tokens = 1..;
        for step in 0..200 {
            let (prompt, checkpoint) = (step % SEQUENCES, step / 5 % CHECKPOINTS);
            let name = [checkpoint as u8; 16];
            if step % 5 < 2 && !saved[checkpoint].is_empty() {
                pool.states
                    .apply(&[StateChange::Restore(prompt as u64, name)]);
                sequences[prompt] = saved[checkpoint].clone();
            }
            let mut batch = Batch::default();
            for (id, own) in sequences.iter_mut().enumerate() {
                let start = own.len();
                let count = if id == prompt {
                    CARD_CHUNK - step * 7 % 40
                } else {
                    1
                };
                own.extend(tokens.by_ref().take(count));
                batch.push(
                    start,
                    &own[start..],
                    Wants::Last,
                    &vec![id as u32; own.len()],
                );
            }
            let mark = (batch.chunks[prompt].start + 1).next_multiple_of(TOKENS);
            batch.chunks[prompt].state.saves = vec![(mark, name)];
            saved[checkpoint] = sequences[prompt][..mark].to_vec();

            let trails: Vec<_> = batch
                .chunks
                .iter()
                .map(|chunk| pool.advance(lookback, chunk))
                .collect();
            let all = trails.iter().zip(&batch.chunks).zip(&sequences);
            for ((trail, chunk), own) in all.clone() {
                (chunk.start..own.len())
                    .for_each(|at| slots[trail.slot(lookback, at) as usize] = own[at]);
            }
            for ((trail, chunk), own) in all {
                let is_kept = |at| slots[trail.slot(lookback, at) as usize] == own[at];
                assert!(
                    (lookback.first(chunk.start)..own.len()).all(is_kept),
                    "{lookback:?} in step {step}"
                );
            }
        }
    }
}
