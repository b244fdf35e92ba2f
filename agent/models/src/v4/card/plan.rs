//! The inputs of a step on a card, and where the layers find each of them.
//!
//! The numbers are the first weights of the streams, both rotations of the rows, and for each ratio the
//! rotation of new entries; with draft layers, the weights of a mean follow. The tables are, for each ratio,
//! all entries and the new one; then the recent tokens for each [`Lookback`].

use burn::tensor::Tensor;
use izar_kernels::cuda::{Inputs, Keys, Staged, Table};
use izar_kernels::host::Angles;
use izar_kernels::sparse::Entries;
use izar_sizing::Lookback;

use super::pages::{Pages, Trail};
use crate::Batch;
use crate::v4::{Decoder, Row};

/// Where the tokens and the entries of a step lie.
pub struct Plan<'a> {
    model: &'a Decoder,
    batch: &'a Batch,
    /// The most tokens of a sequence.
    context: usize,
    /// Those of the model, in ascending order.
    ratios: Vec<usize>,
    /// A trail for each chunk, in ascending order of the lookbacks.
    trails: Vec<(Lookback, Vec<Trail>)>,
}

impl<'a> Plan<'a> {
    pub fn new(model: &'a Decoder, batch: &'a Batch, pages: &mut Pages, context: usize) -> Self {
        let ratios = model.layers.iter().map(|layer| layer.attention.ratio);
        let mut ratios: Vec<_> = ratios.filter(|ratio| *ratio > 0).collect();
        ratios.sort_unstable();
        ratios.dedup();
        Self {
            model,
            batch,
            context,
            ratios,
            trails: pages.advance(&batch.chunks),
        }
    }

    /// A plan without entries and pages, for draft layers.
    pub fn bare(model: &'a Decoder, batch: &'a Batch) -> Self {
        Self {
            model,
            batch,
            context: 0,
            ratios: Vec::new(),
            trails: Vec::new(),
        }
    }

    /// The inputs for some of the step's rows. None sees tokens below its [`Plan::floor`], which have
    /// skipped the remaining layers.
    pub fn inputs(&self, rows: &[&Row<'_>], reach: usize) -> Inputs {
        let each =
            |of: &dyn Fn(&Row<'_>) -> Vec<f32>| rows.iter().flat_map(|row| of(row)).collect();
        let streams = self.model.shape.streams;
        let mut first = vec![0.0; (2 + streams) * streams];
        first[0] = 1.0;
        let ends = self
            .batch
            .chunks
            .iter()
            .map(|chunk| chunk.start + chunk.tokens);
        let mut inputs = Inputs {
            tokens: rows.iter().map(|row| row.token).collect(),
            numbers: vec![
                first.repeat(rows.len()),
                each(&|row| row.angles[0].numbers()),
                each(&|row| row.angles[1].numbers()),
            ],
            tables: Vec::new(),
            positions: ends.sum(),
        };
        for &ratio in &self.ratios {
            // An entry has the position of its group's first token.
            inputs.numbers.push(each(&|row| {
                Angles::new(&self.model.frequencies[1], row.position / ratio * ratio).numbers()
            }));
            inputs.tables.extend(self.entry_tables(rows, ratio));
        }
        if self.model.taps.is_some() {
            let share = (streams as f32).recip();
            inputs.numbers.push(vec![share; rows.len() * streams]);
        }
        for (lookback, trails) in &self.trails {
            let first = |row: &Row<'_>| {
                self.floor(row, reach)
                    .clamp(lookback.first(row.position), row.position)
            };
            let mut table = Table::new(1, lookback.tokens());
            for own in rows.chunk_by(|a, b| a.chunk == b.chunk) {
                let (start, last) = (first(own[0]), own[own.len() - 1]);
                table.push(
                    (start..=last.position).map(|at| trails[last.chunk].slot(*lookback, at)),
                    own.iter()
                        .map(|row| (row.position + 1 - first(row), first(row) - start)),
                );
            }
            inputs.tables.push(table);
        }
        inputs
    }

    /// The first position of a row's sequence that matters to layers which see `reach` positions back.
    pub fn floor(&self, row: &Row<'_>, reach: usize) -> usize {
        let needed = self.batch.chunks[row.chunk].state.needed_from;
        needed.saturating_sub(reach)
    }

    /// Weights that read the first stream alone, as V4.1's first block does.
    pub fn first_weights(staged: &Staged) -> Tensor<2> {
        staged.numbers[0].clone()
    }

    /// Weights that read the mean of the streams.
    pub fn mean_weights(&self, staged: &Staged) -> Tensor<2> {
        staged.numbers[3 + self.ratios.len()].clone()
    }

    /// The rotation of each row in a layer.
    pub fn angles(staged: &Staged, sees_entries: bool) -> Tensor<2> {
        staged.numbers[1 + usize::from(sees_entries)].clone()
    }

    /// All entries that each row can see.
    pub fn entries<'s>(&self, staged: &'s Staged, ratio: usize) -> &'s Keys {
        &staged.keys[2 * self.ratios.partition_point(|other| *other < ratio)]
    }

    /// The slot and the rotation of the entry that each row completes, if it does.
    pub fn new_entries<'s>(&self, staged: &'s Staged, ratio: usize) -> (&'s Keys, &'s Tensor<2>) {
        let index = self.ratios.partition_point(|other| *other < ratio);
        (&staged.keys[2 * index + 1], &staged.numbers[3 + index])
    }

    /// The tokens that each row sees, up to its own.
    pub fn recent<'s>(&self, staged: &'s Staged, lookback: Lookback) -> &'s Keys {
        let index = self.trails.partition_point(|(other, _)| *other < lookback);
        &staged.keys[2 * self.ratios.len() + index]
    }

    fn entry_tables(&self, rows: &[&Row<'_>], ratio: usize) -> [Table; 2] {
        let run = Entries::run(ratio);
        let count = |row: &Row<'_>| (row.position + 1) / ratio;
        let mut all = Table::new(run, self.context / ratio);
        for own in rows.chunk_by(|a, b| a.chunk == b.chunk) {
            let last = own[own.len() - 1];
            let counts = own.iter().map(|row| (count(row), 0));
            let slot = |entry| Entries::slot(ratio, last.blocks, entry) as u32;
            match run {
                1 => all.push((0..count(last)).map(slot), counts),
                _ => all.push(last.blocks.iter().copied(), counts),
            }
        }
        let mut new = Table::new(1, 1);
        for row in rows {
            let is_end = (row.position + 1).is_multiple_of(ratio);
            let slot = || Entries::slot(ratio, row.blocks, row.position / ratio) as u32;
            new.push(is_end.then(slot), [(usize::from(is_end), 0)]);
        }
        [all, new]
    }
}
