//! How a matmul is divided among thread blocks, so that all SMs finish at about the same time.
//!
//! A thread block multiplies a *tile* of rows with a *column* of outputs. The columns that do not fill a wave of SMs are
//! cut into *K splits* along the inputs (split-K). Those decide the bits of a result, so they follow from the matrix and
//! the type of GPU alone. The batch decides only the size of the tiles, and whether each K split has a block of its own.

/// The outputs of a column.
pub const COLUMN_OUTPUTS: usize = 128;
/// The most columns of tiles whose K splits have blocks of their own in one launch. Each needs a counter.
pub const MAX_SPLIT_TILES: usize = 4096;

/// A shorter K split would write about as much as it reads.
const MIN_INPUTS_PER_K_SPLIT: usize = 256;
/// The last block adds the K splits one after the other.
const MAX_K_SPLITS: usize = 32;
/// The share of the SMs that the K splits of a single token should use.
const MIN_SM_UTILIZATION: f32 = 0.8;
/// More partial sums would not stay in the L2 cache.
const MAX_PARTIAL_BYTES: usize = 32 << 20;

/// For the estimate of a block's time: reading the weights costs as much as this many more rows, and each pass of the
/// accumulators through memory as much as this many more inputs.
const WEIGHT_COST_ROWS: usize = 40;
const ACCUMULATOR_PASS_COST_INPUTS: usize = 128;

/// How the columns of a matrix, or of a stack of them, are cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitKLayout {
    pub columns: usize,
    /// This many of the first columns have no K splits.
    pub unsplit_columns: usize,
    pub k_splits: usize,
    inputs: usize,
    /// The thread blocks that run at the same time.
    wave_blocks: usize,
}

/// Who adds the K splits of a column. Both ways give the same bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnMode {
    /// One block computes them in turn.
    Whole,
    /// Each has a block, and the last one to finish adds them.
    Split,
}

impl SplitKLayout {
    /// Takes the fewest K splits that keep the SMs busy with a single token, which `token_matrices` multiply.
    pub fn new([outputs, inputs]: [usize; 2], token_matrices: usize, wave_blocks: usize) -> Self {
        let columns = outputs.div_ceil(COLUMN_OUTPUTS);
        let unsplit_columns = match token_matrices {
            1 => columns - columns % wave_blocks,
            _ if columns * token_matrices >= wave_blocks => columns,
            _ => 0,
        };
        let utilization = |k_splits: usize| {
            let blocks = (columns - unsplit_columns) * token_matrices * k_splits;
            blocks as f32 / blocks.next_multiple_of(wave_blocks).max(1) as f32
        };
        let mut k_splits = 1;
        for more in 2..=MAX_K_SPLITS.min(inputs / MIN_INPUTS_PER_K_SPLIT) {
            if utilization(k_splits) < MIN_SM_UTILIZATION
                && utilization(more) > utilization(k_splits)
            {
                k_splits = more;
            }
        }
        Self {
            columns,
            unsplit_columns: if k_splits == 1 {
                columns
            } else {
                unsplit_columns
            },
            k_splits,
            inputs,
            wave_blocks,
        }
    }

    /// The columns that have one thread block.
    pub fn whole_columns(self, mode: ColumnMode) -> usize {
        match mode {
            ColumnMode::Whole => self.columns,
            ColumnMode::Split => self.unsplit_columns,
        }
    }

    /// The thread blocks of a tile.
    pub fn blocks(self, mode: ColumnMode) -> usize {
        let whole_columns = self.whole_columns(mode);
        whole_columns + (self.columns - whole_columns) * self.k_splits
    }

    /// The faster mode, and its time in arbitrary units. Of the `tiles`, about `busy_tiles` have rows.
    pub fn best_mode(
        self,
        tile_rows: usize,
        tiles: usize,
        busy_tiles: usize,
    ) -> (ColumnMode, usize) {
        let time = |blocks: usize, inputs: usize, passes: usize| {
            let block = (tile_rows + WEIGHT_COST_ROWS) * inputs
                + tile_rows * passes * ACCUMULATOR_PASS_COST_INPUTS;
            (busy_tiles * blocks).div_ceil(self.wave_blocks) * block
        };
        let whole = time(self.columns, self.inputs, 2);
        let split_columns = self.columns - self.unsplit_columns;
        let split_blocks = split_columns * self.k_splits;
        let split = time(self.unsplit_columns, self.inputs, 2)
            + time(split_blocks, self.inputs / self.k_splits, 2 + self.k_splits);
        let fits = tiles * split_columns <= MAX_SPLIT_TILES
            && tiles * split_blocks * tile_rows * COLUMN_OUTPUTS * 4 <= MAX_PARTIAL_BYTES;
        if fits && split < whole {
            (ColumnMode::Split, split)
        } else {
            (ColumnMode::Whole, whole)
        }
    }
}

/// About how many tiles have rows, if each of the experts gets `mean_rows` rows on average, at random.
pub fn busy_tiles(experts: usize, mean_rows: f32, tile: usize) -> usize {
    let used_share = 1.0 - (-mean_rows).exp();
    (experts as f32 * used_share.max(mean_rows / tile as f32)).ceil() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_token_keeps_most_sms_busy_and_a_long_prompt_writes_no_partial_sums() {
        for sm_count in [108, 132] {
            for columns in 4..=600 {
                let layout = SplitKLayout::new([columns * COLUMN_OUTPUTS, 16_384], 1, sm_count);
                let (_, time) = layout.best_mode(8, 1, 1);
                let ideal = (8 + WEIGHT_COST_ROWS) * 16_384 * columns / sm_count;
                assert!(
                    10 * time <= 14 * ideal + 10 * 8 * 34 * ACCUMULATOR_PASS_COST_INPUTS,
                    "{layout:?}"
                );
                assert_eq!(
                    layout.best_mode(128, 64, 64).0,
                    ColumnMode::Whole,
                    "{layout:?}"
                );
            }
        }
    }

    #[test]
    fn only_the_columns_of_the_last_wave_are_split() {
        let layout = SplitKLayout::new([37_888, 3584], 1, 132);
        assert_eq!(
            (layout.columns, layout.unsplit_columns, layout.k_splits),
            (296, 264, 4)
        );
        assert_eq!(layout.blocks(ColumnMode::Split), 264 + 32 * 4);
        assert_eq!(SplitKLayout::new([2816, 2048], 6, 132).k_splits, 1);
    }
}
