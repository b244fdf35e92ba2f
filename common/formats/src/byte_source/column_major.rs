//! A matrix that is stored column by column, and read row by row.
//!
//! Each row is spread over all of the stored bytes, so they stay in memory once they are read. Threads can share both
//! steps: reading blocks of columns, and transposing rows.

use std::io;
use std::ops::Range;
use std::sync::OnceLock;

use super::TensorExtent;

/// The fewest bytes in a block of columns: enough that a read spans some chunks of an encrypted file.
const MIN_BLOCK_BYTES: usize = 256 << 10;

/// This many columns are transposed together, so that what is read stays in the CPU cache.
const TRANSPOSED_COLUMNS_PER_PASS: usize = 16;

#[derive(Debug)]
pub(crate) struct ColumnMajorMatrix {
    stored: TensorExtent,
    stored_bytes: usize,
    columns: usize,
    element_bytes: usize,
    stride_bytes: usize,
    /// Whole columns.
    block_bytes: usize,
    blocks: Vec<OnceLock<io::Result<Vec<u8>>>>,
}

impl ColumnMajorMatrix {
    /// The matrix must not be empty. `stride` is the elements from the beginning of one column to the next, at least
    /// `rows`.
    pub fn new(
        stored: TensorExtent,
        [rows, columns]: [usize; 2],
        stride: usize,
        element_bytes: usize,
    ) -> Self {
        let stride_bytes = stride * element_bytes;
        let stored_bytes = (columns - 1) * stride_bytes + rows * element_bytes;
        let block_bytes = MIN_BLOCK_BYTES.next_multiple_of(stride_bytes);
        let blocks = 0..stored_bytes.div_ceil(block_bytes);
        Self {
            stored,
            stored_bytes,
            columns,
            element_bytes,
            stride_bytes,
            block_bytes,
            blocks: blocks.map(|_| OnceLock::new()).collect(),
        }
    }

    /// See [`crate::model::weights::MatrixReader::preload`].
    pub fn preload(&self, run_tasks: impl FnOnce(usize, &(dyn Fn(usize) + Sync))) {
        run_tasks(self.blocks.len(), &|index| {
            // The block keeps an error for those who read rows.
            let _ = self.block(index);
        });
    }

    /// Returns the bytes that each column has in these rows.
    pub fn column_parts(&self, rows: Range<usize>) -> io::Result<Vec<&[u8]>> {
        let part = rows.start * self.element_bytes..rows.end * self.element_bytes;
        let mut parts = Vec::with_capacity(self.columns);
        for index in 0..self.blocks.len() {
            let columns = self.block(index)?.chunks(self.stride_bytes);
            parts.extend(columns.map(|column| &column[part.clone()]));
        }
        Ok(parts)
    }

    /// Reads a range of bytes, as if the matrix were stored row by row.
    pub(super) fn read(&self, offset: usize, bytes: usize) -> io::Result<Vec<u8>> {
        let row_bytes = self.columns * self.element_bytes;
        let rows = offset / row_bytes..(offset + bytes).div_ceil(row_bytes);
        let mut out = vec![0; rows.len() * row_bytes];
        let columns = self.column_parts(rows)?;
        // With a constant size, copying an element is one instruction.
        match self.element_bytes {
            2 => transpose(&columns, 2, &mut out),
            4 => transpose(&columns, 4, &mut out),
            size => transpose(&columns, size, &mut out),
        }
        out.drain(..offset % row_bytes);
        out.truncate(bytes);
        Ok(out)
    }

    fn block(&self, index: usize) -> io::Result<&[u8]> {
        let block = self.blocks[index].get_or_init(|| {
            let start = index * self.block_bytes;
            let bytes = self.block_bytes.min(self.stored_bytes - start);
            let TensorExtent { source, offset } = &self.stored;
            source.read(offset + start as u64, bytes as u64)
        });
        block
            .as_deref()
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }
}

/// Fills `out`, `[rows, columns]`, with elements of `size` bytes.
#[inline(always)]
fn transpose(columns: &[&[u8]], size: usize, out: &mut [u8]) {
    let row_bytes = columns.len() * size;
    for (pass, columns) in columns.chunks(TRANSPOSED_COLUMNS_PER_PASS).enumerate() {
        let start = pass * TRANSPOSED_COLUMNS_PER_PASS * size;
        for (row, out) in out.chunks_exact_mut(row_bytes).enumerate() {
            for (out, column) in out[start..].chunks_exact_mut(size).zip(columns) {
                out.copy_from_slice(&column[row * size..][..size]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::byte_source::ByteSource;

    #[test]
    fn any_range_has_the_bytes_of_the_transposed_matrix() {
        // Several blocks, the last of which ends with a column that is shorter than the stride.
        let [rows, columns] = [5, 41];
        let stride = 10_000;
        for size in [1, 2, 4, 8] {
            let length = 3 + ((columns - 1) * stride + rows) * size;
            let file: Vec<u8> = (0..length).map(|at: usize| (at % 251) as u8).collect();
            let mut expected = Vec::new();
            for at in 0..rows * columns {
                let stored = at % columns * stride + at / columns;
                expected.extend_from_slice(&file[3 + stored * size..][..size]);
            }
            let stored = TensorExtent {
                source: ByteSource::Memory(file.into()),
                offset: 3,
            };
            let matrix = ColumnMajorMatrix::new(stored, [rows, columns], stride, size);
            matrix.preload(|tasks, task| (1..tasks).for_each(task));
            for (first, count) in [(0, rows * columns), (columns, columns), (50, 100), (7, 0)] {
                let bytes = matrix.read(first * size, count * size).unwrap();
                assert_eq!(bytes, expected[first * size..][..count * size]);
            }
        }
    }
}
