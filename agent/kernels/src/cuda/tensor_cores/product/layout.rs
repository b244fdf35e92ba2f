//! How a matmul is divided among thread blocks, so that all SMs finish at about the same time.
//!
//! A thread block multiplies a *tile* of rows with a *column* of outputs. If the columns do not divide evenly among the
//! SMs, some of them are cut into *K splits* along the inputs (split-K). K splits decide the bits of a result, so they
//! follow from the matrix alone. The batch decides only which columns are *whole*: one block adds all their K splits,
//! in the same order, which saves writing them.
//!
//! This file needs only `std`, because `tests/gpu/machine_code` compiles it alone.

use super::ASSUMED_SM_COUNT;

/// The outputs of a column: the N of a thread block's tile.
pub const MATMUL_TILE_OUTPUTS: usize = 128;
/// A shorter K split would write about as much as it reads.
const MIN_INPUTS_PER_K_SPLIT: usize = 256;
/// The share of the SMs' time that a grid should use.
const MIN_SM_UTILIZATION: f32 = 0.85;
/// Any grid of 551 blocks is balanced. The rest allows for experts that get fewer tiles than expected.
const MIN_ALWAYS_BALANCED_GRID_BLOCKS: usize = 8 * ASSUMED_SM_COUNT;
/// Smaller tiles would read the weights too often for the sake of balance.
const MIN_BALANCED_TILE_ROWS: usize = 16;

/// A matrix, or a stack of them.
#[derive(Debug, Clone, Copy)]
pub struct MatmulWeightShape {
    pub outputs: usize,
    pub inputs: usize,
    /// The bits of a weight.
    pub bits: usize,
    /// The inputs that share a scale, if the weights are quantized.
    pub group: usize,
    /// The matrices that multiply every token: all heads, but only one expert for certain.
    pub matrices: usize,
}

/// The thread blocks of each tile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitKLayout {
    pub columns: usize,
    pub k_splits: usize,
    /// This many of the first columns have no K splits.
    pub unsplit_columns: usize,
    /// This many of the first columns have one thread block, and the others one for each K split.
    pub whole_columns: usize,
}

impl MatmulWeightShape {
    /// The smallest tile that holds these rows, if there is one. Quantized weights need more of the input in a stage,
    /// which leaves shared memory for fewer rows.
    pub fn fitting_tile(self, rows: usize) -> usize {
        let max_rows = match (self.bits, self.group) {
            (16, _) => 128,
            // Twice as many accumulators are waiting for their scales.
            (8, ..32) => 32,
            _ => 64,
        };
        rows.next_power_of_two().clamp(8, max_rows)
    }

    /// The tile for this many rows of each matrix. A matrix with too few inputs for its K splits may need smaller
    /// tiles.
    pub fn tile(self, rows: usize) -> usize {
        let largest = self.fitting_tile(rows);
        if rows <= largest {
            return largest;
        }
        let is_balanced = |tile: &usize| {
            let tiles = rows.div_ceil(*tile) * self.matrices;
            self.layout(tiles).balance(tiles) >= MIN_SM_UTILIZATION
        };
        std::iter::successors(Some(largest), |tile| Some(tile / 2))
            .take_while(|tile| *tile >= MIN_BALANCED_TILE_ROWS)
            .find(is_balanced)
            .unwrap_or(largest)
    }

    /// The layout for this many tiles, of all matrices together.
    pub fn layout(self, tiles: usize) -> SplitKLayout {
        let smallest = self.single_token_layout();
        smallest
            .with_most_whole_columns(tiles)
            .unwrap_or(SplitKLayout {
                whole_columns: if smallest.columns * tiles >= ASSUMED_SM_COUNT {
                    smallest.columns
                } else {
                    smallest.whole_columns
                },
                ..smallest
            })
    }

    /// The layout for experts, where only the GPU knows how many tiles have rows.
    pub fn layout_for_about(self, tiles: usize) -> SplitKLayout {
        let mut layout = self.single_token_layout();
        if layout.columns * tiles >= MIN_ALWAYS_BALANCED_GRID_BLOCKS {
            layout.whole_columns = layout.columns;
        }
        layout
    }

    /// The layout for one token: the fewest K splits that balance it, in the fewest columns. A multiple of a balanced
    /// grid is balanced, so it would do for any batch.
    fn single_token_layout(self) -> SplitKLayout {
        let with = |k_splits| SplitKLayout {
            columns: self.outputs.div_ceil(MATMUL_TILE_OUTPUTS),
            k_splits,
            unsplit_columns: 0,
            whole_columns: 0,
        };
        let mut best = (with(1), 0.0);
        for layout in (1..=self.inputs / MIN_INPUTS_PER_K_SPLIT).map(with) {
            let balance = layout.balance(self.matrices);
            if balance > best.1 {
                best = (layout, balance);
            }
            if balance >= MIN_SM_UTILIZATION {
                break;
            }
        }
        let layout = best
            .0
            .with_most_whole_columns(self.matrices)
            .unwrap_or(best.0);
        SplitKLayout {
            unsplit_columns: layout.whole_columns,
            ..layout
        }
    }
}

impl SplitKLayout {
    pub fn blocks(self) -> usize {
        self.whole_columns + self.partial_blocks()
    }

    /// The thread blocks that take one K split, and leave it for a second kernel.
    pub fn partial_blocks(self) -> usize {
        (self.columns - self.whole_columns) * self.k_splits
    }

    /// The values of `whole_columns` with which launches cover both ways to add K splits. One is enough unless only one
    /// column has K splits.
    pub fn whole_columns_to_check(self) -> Vec<usize> {
        match self.columns - self.unsplit_columns {
            0 => vec![self.columns],
            1 => vec![self.unsplit_columns, self.columns],
            count => vec![self.unsplit_columns + count / 2],
        }
    }

    /// The lower of two shares: of the blocks that the SMs could take in as many waves, and of the work that they could
    /// do while the busiest one runs. Blocks go round-robin to the SMs, whole ones first.
    pub fn balance(self, tiles: usize) -> f32 {
        let blocks = tiles * self.blocks();
        let waves = blocks.div_ceil(ASSUMED_SM_COUNT);
        let longest =
            waves + (tiles * self.whole_columns).div_ceil(ASSUMED_SM_COUNT) * (self.k_splits - 1);
        let share = |used: usize, per_sm: usize| used as f32 / (ASSUMED_SM_COUNT * per_sm) as f32;
        share(blocks, waves).min(share(tiles * self.columns * self.k_splits, longest))
    }

    /// The balanced layout with the most whole columns, if there is one.
    fn with_most_whole_columns(self, tiles: usize) -> Option<Self> {
        let with = |whole_columns| Self {
            whole_columns,
            ..self
        };
        if self.k_splits == 1 {
            return Some(with(self.columns));
        }
        (self.whole_columns..=self.columns)
            .rev()
            .map(with)
            .find(|layout| layout.balance(tiles) >= MIN_SM_UTILIZATION)
    }
}

/// About how many tiles have rows, if each of the experts gets `mean_rows` rows on average, at random.
pub fn busy_tiles(experts: usize, mean_rows: f32, tile: usize) -> usize {
    let used_share = 1.0 - (-mean_rows).exp();
    (experts as f32 * used_share.max(mean_rows / tile as f32)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_batch_has_the_same_splits_and_a_balanced_grid() {
        for columns in 1..=600 {
            let shape = MatmulWeightShape {
                outputs: columns * MATMUL_TILE_OUTPUTS,
                inputs: ASSUMED_SM_COUNT * MIN_INPUTS_PER_K_SPLIT,
                bits: 16,
                group: 32,
                matrices: 1,
            };
            let one = shape.layout(1);
            for tiles in 1..=64 {
                let own = shape.layout(tiles);
                assert!(
                    own.balance(tiles) >= MIN_SM_UTILIZATION,
                    "{tiles} x {own:?}"
                );
                for own in [own, shape.layout_for_about(tiles)] {
                    assert_eq!(
                        (own.k_splits, own.unsplit_columns),
                        (one.k_splits, one.unsplit_columns)
                    );
                    assert!(
                        (own.unsplit_columns..=columns).contains(&own.whole_columns),
                        "{own:?}"
                    );
                }
            }
        }
    }
}
