//! All that the host sends a GPU about a step: tokens, floats for each row (such as RoPE angles), and [`BlockTable`]s.
//!
//! They share one buffer, which one copy fills. The parts whose size depends only on the bucket come first, so a CUDA
//! graph finds them at fixed addresses. The block lists of all tables follow.

use burn::tensor::{Bytes, Tensor};
use izar_common::chat::TokenId;

use super::gpu::{Gpu, GpuBuffer};
use super::kv_cache::BlockTable;
use super::step::bucket_rows;
use crate::dry_run;

/// A dry run does not copy larger inputs. Only the rows of n-gram tables make them so large.
const MAX_DRY_RUN_INPUT_WORDS: usize = 4 << 20;

/// Parts begin at multiples of this many words, as Vulkan demands.
const STEP_INPUT_ALIGNMENT_WORDS: usize = 64;

/// The inputs of a step in host memory. Padding rows get zeros, and no keys.
#[derive(Debug, Clone, Default)]
pub struct HostStepInputs {
    pub tokens: Vec<TokenId>,
    /// Each is `[tokens, width]`.
    pub row_floats: Vec<Vec<f32>>,
    pub block_tables: Vec<HostBlockTable>,
    /// The total length of the step's sequences, for the GPU counters.
    pub positions: usize,
}

/// [`BlockTable`] in host memory.
#[derive(Debug, Clone)]
pub struct HostBlockTable {
    /// For each row, its number of keys and where they begin in `lists`.
    rows: Vec<[usize; 2]>,
    lists: Vec<u32>,
    block_size: usize,
    max_keys: usize,
}

/// [`HostStepInputs`] on a GPU.
#[derive(Debug, Clone)]
pub struct GpuStepInputs {
    pub tokens: GpuBuffer,
    pub row_floats: Vec<Tensor<2>>,
    pub block_tables: Vec<BlockTable>,
    buffer: GpuBuffer,
}

/// Where the parts of a step's inputs begin in their buffer, in words.
struct StepInputOffsets {
    /// Each of the `row_floats`, then each block table.
    starts: Vec<usize>,
    lists_start: usize,
}

impl HostBlockTable {
    /// An item of a list stands for `block_size` consecutive slots. In a CUDA graph, no row has more than `max_keys`
    /// keys.
    pub fn new(block_size: usize, max_keys: usize) -> Self {
        Self {
            rows: Vec::new(),
            lists: Vec::new(),
            block_size,
            max_keys,
        }
    }

    /// Adds rows that share a list of blocks. Each is its number of keys, and the items that it skips.
    pub fn push(
        &mut self,
        list: impl IntoIterator<Item = u32>,
        rows: impl IntoIterator<Item = (usize, usize)>,
    ) {
        for (count, skipped) in rows {
            self.rows.push([count, self.lists.len() + skipped]);
        }
        self.lists.extend(list);
    }
}

impl HostStepInputs {
    /// Copies the step to a GPU, without waiting.
    pub fn upload(&self, gpu: &Gpu) -> GpuStepInputs {
        let max_keys =
            |table: &HostBlockTable| table.rows.iter().map(|row| row[0]).max().unwrap_or(0);
        let lists: usize = self
            .block_tables
            .iter()
            .map(|table| table.lists.len())
            .sum();
        let words = self.offsets().lists_start + lists;
        let gpu_inputs = self.slice_buffer(gpu, gpu.alloc_growing(words), max_keys);
        if !dry_run::is_on() || words <= MAX_DRY_RUN_INPUT_WORDS {
            self.refill(gpu, &gpu_inputs);
        }
        gpu_inputs
    }

    /// Allocates persistent memory for any step of this bucket.
    pub(super) fn reserve(&self, gpu: &Gpu) -> GpuStepInputs {
        let items = self
            .block_tables
            .iter()
            .map(|table| table.max_keys / table.block_size + 1);
        let words = self.offsets().lists_start + self.padded_rows() * items.sum::<usize>();
        self.slice_buffer(gpu, gpu.alloc_persistent(4 * words), |table| table.max_keys)
    }

    /// Overwrites what [`HostStepInputs::reserve`] has returned.
    pub(super) fn refill(&self, gpu: &Gpu, gpu_inputs: &GpuStepInputs) {
        let words = self.to_words();
        assert!(
            4 * words.len() <= gpu_inputs.buffer.bytes,
            "a step fits its bucket"
        );
        gpu.client
            .write(&gpu_inputs.buffer.handle, Bytes::from_elems(words));
    }

    /// The rows of the bucket.
    pub(super) fn padded_rows(&self) -> usize {
        bucket_rows(self.tokens.len())
    }

    fn offsets(&self) -> StepInputOffsets {
        let size = |width: usize| {
            (self.padded_rows() * width).next_multiple_of(STEP_INPUT_ALIGNMENT_WORDS)
        };
        let widths = self
            .row_floats
            .iter()
            .map(|floats| floats.len() / self.tokens.len());
        let mut starts = Vec::new();
        let mut end = size(1);
        for width in widths.chain(self.block_tables.iter().map(|_| 2)) {
            starts.push(end);
            end += size(width);
        }
        StepInputOffsets {
            starts,
            lists_start: end,
        }
    }

    fn to_words(&self) -> Vec<u32> {
        let StepInputOffsets {
            starts,
            lists_start,
        } = self.offsets();
        let mut words = self.tokens.clone();
        for (floats, start) in self.row_floats.iter().zip(&starts) {
            words.resize(*start, 0);
            words.extend(floats.iter().map(|number| number.to_bits()));
        }
        words.resize(lists_start, 0);
        for (table, start) in self
            .block_tables
            .iter()
            .zip(&starts[self.row_floats.len()..])
        {
            let lists = words.len() - start;
            for (row, [count, list]) in table.rows.iter().enumerate() {
                if *count > 0 {
                    words[start + 2 * row] = *count as u32;
                    words[start + 2 * row + 1] = (lists + list) as u32;
                }
            }
            words.extend(&table.lists);
        }
        words
    }

    fn slice_buffer(
        &self,
        gpu: &Gpu,
        buffer: GpuBuffer,
        max_keys: impl Fn(&HostBlockTable) -> usize,
    ) -> GpuStepInputs {
        let rows = self.padded_rows();
        let starts = self.offsets().starts;
        let tensor = |(floats, start): (&Vec<f32>, &usize)| {
            let width = floats.len() / self.tokens.len();
            gpu.wrap(buffer.slice(4 * start, 4 * rows * width), [rows, width])
        };
        let block_table = |(table, start): (&HostBlockTable, &usize)| {
            let buffer = buffer.slice(4 * start, buffer.bytes - 4 * start);
            BlockTable::new(buffer, rows, table.block_size, max_keys(table).max(1))
        };
        let tables = self
            .block_tables
            .iter()
            .zip(&starts[self.row_floats.len()..]);
        GpuStepInputs {
            tokens: buffer.slice(0, 4 * rows),
            row_floats: self.row_floats.iter().zip(&starts).map(tensor).collect(),
            block_tables: tables.map(block_table).collect(),
            buffer,
        }
    }
}
