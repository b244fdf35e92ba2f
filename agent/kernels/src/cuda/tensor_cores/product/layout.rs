//! How a product is divided among blocks, so that all processors end at about the same time.
//!
//! A block multiplies a *tile* of rows with a *column* of outputs. If the columns do not divide evenly
//! among the processors, some of them are cut into *splits* along the inputs. Splits decide the bits of
//! a result, so they follow from the matrix alone. The batch decides only which columns are *whole*:
//! one block adds all their splits, in the same order, which saves writing them.
//!
//! This file needs only `std`, because `tests/gpu/machine_code` compiles it alone.

use super::PROCESSORS;

/// The outputs of a column.
pub const OUTPUTS: usize = 128;
/// A shorter split would write about as much as it reads.
const SPLIT_INPUTS: usize = 256;
/// The share of the processors' time that a grid should use.
const BALANCED: f32 = 0.85;
/// Any grid of 551 blocks is balanced. The rest allows for experts that get fewer tiles than expected.
const PLENTY: usize = 8 * PROCESSORS;
/// Smaller tiles would read the weights too often for the sake of balance.
const SMALLEST_HALVED: usize = 16;

/// A matrix, or a stack of them.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub outputs: usize,
    pub inputs: usize,
    /// Of a weight.
    pub bits: usize,
    /// The inputs that share a scale, if the weights are quantized.
    pub group: usize,
    /// The matrices that every token meets: all heads, but only one expert for certain.
    pub matrices: usize,
}

/// The blocks of each tile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub columns: usize,
    pub splits: usize,
    /// This many of the first columns have no splits.
    pub unsplit: usize,
    /// This many of the first columns have one block, and the others a block for each split.
    pub whole: usize,
}

impl Shape {
    /// The smallest tile that holds these rows, if there is one. Quantized weights meet more of the
    /// input in a stage, which leaves room for fewer rows.
    pub fn fitting_tile(self, rows: usize) -> usize {
        let most = match (self.bits, self.group) {
            (16, _) => 128,
            // Twice the sums are waiting for their scales.
            (8, ..32) => 32,
            _ => 64,
        };
        rows.next_power_of_two().clamp(8, most)
    }

    /// The tile for this many rows of each matrix. A matrix with too few inputs for its splits may
    /// need smaller ones.
    pub fn tile(self, rows: usize) -> usize {
        let largest = self.fitting_tile(rows);
        if rows <= largest {
            return largest;
        }
        let is_balanced = |tile: &usize| {
            let tiles = rows.div_ceil(*tile) * self.matrices;
            self.layout(tiles).balance(tiles) >= BALANCED
        };
        std::iter::successors(Some(largest), |tile| Some(tile / 2))
            .take_while(|tile| *tile >= SMALLEST_HALVED)
            .find(is_balanced)
            .unwrap_or(largest)
    }

    /// The layout for this many tiles, of all matrices together.
    pub fn layout(self, tiles: usize) -> Layout {
        let smallest = self.smallest_layout();
        smallest.widened(tiles).unwrap_or(Layout {
            whole: match smallest.columns * tiles >= PROCESSORS {
                true => smallest.columns,
                false => smallest.whole,
            },
            ..smallest
        })
    }

    /// The layout for experts, where only the card knows how many tiles have rows.
    pub fn layout_for_about(self, tiles: usize) -> Layout {
        let mut layout = self.smallest_layout();
        if layout.columns * tiles >= PLENTY {
            layout.whole = layout.columns;
        }
        layout
    }

    /// The layout for one token: the fewest splits that balance it, in the fewest columns. A multiple of
    /// a balanced grid is balanced, so it would do for any batch.
    fn smallest_layout(self) -> Layout {
        let with = |splits| Layout {
            columns: self.outputs.div_ceil(OUTPUTS),
            splits,
            unsplit: 0,
            whole: 0,
        };
        let mut best = (with(1), 0.0);
        for layout in (1..=self.inputs / SPLIT_INPUTS).map(with) {
            let balance = layout.balance(self.matrices);
            if balance > best.1 {
                best = (layout, balance);
            }
            if balance >= BALANCED {
                break;
            }
        }
        let layout = best.0.widened(self.matrices).unwrap_or(best.0);
        Layout {
            unsplit: layout.whole,
            ..layout
        }
    }
}

impl Layout {
    pub fn blocks(self) -> usize {
        self.whole + self.parts()
    }

    /// The blocks that take one split, and leave it for a second kernel.
    pub fn parts(self) -> usize {
        (self.columns - self.whole) * self.splits
    }

    /// The values of `whole` with which launches cover both ways to add splits. One is enough unless
    /// only one column has splits.
    pub fn samples(self) -> Vec<usize> {
        match self.columns - self.unsplit {
            0 => vec![self.columns],
            1 => vec![self.unsplit, self.columns],
            count => vec![self.unsplit + count / 2],
        }
    }

    /// The lower of two shares: of the blocks that the processors could take in as many turns, and of
    /// the work that they could do while the busiest one runs. Blocks are dealt in turn, whole ones first.
    pub fn balance(self, tiles: usize) -> f32 {
        let blocks = tiles * self.blocks();
        let turns = blocks.div_ceil(PROCESSORS);
        let longest = turns + (tiles * self.whole).div_ceil(PROCESSORS) * (self.splits - 1);
        let share = |used: usize, each: usize| used as f32 / (PROCESSORS * each) as f32;
        share(blocks, turns).min(share(tiles * self.columns * self.splits, longest))
    }

    /// The balanced layout with the most whole columns, if there is one.
    fn widened(self, tiles: usize) -> Option<Self> {
        let with = |whole| Self { whole, ..self };
        if self.splits == 1 {
            return Some(with(self.columns));
        }
        (self.whole..=self.columns)
            .rev()
            .map(with)
            .find(|layout| layout.balance(tiles) >= BALANCED)
    }
}

/// About how many tiles have rows, if each of the experts gets `load` rows on average, at random.
pub fn busy_tiles(experts: usize, load: f32, tile: usize) -> usize {
    let chosen = 1.0 - (-load).exp();
    (experts as f32 * chosen.max(load / tile as f32)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_batch_has_the_same_splits_and_a_balanced_grid() {
        for columns in 1..=600 {
            let shape = Shape {
                outputs: columns * OUTPUTS,
                inputs: PROCESSORS * SPLIT_INPUTS,
                bits: 16,
                group: 32,
                matrices: 1,
            };
            let one = shape.layout(1);
            for tiles in 1..=64 {
                let own = shape.layout(tiles);
                assert!(own.balance(tiles) >= BALANCED, "{tiles} x {own:?}");
                for own in [own, shape.layout_for_about(tiles)] {
                    assert_eq!((own.splits, own.unsplit), (one.splits, one.unsplit));
                    assert!((own.unsplit..=columns).contains(&own.whole), "{own:?}");
                }
            }
        }
    }
}
