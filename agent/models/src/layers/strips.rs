//! Reads a matrix on all threads, in strips of a few rows.
//!
//! The caller holds the matrices of one linear layer, and each thread adds one strip. If several strips are bad, the
//! error is that of the first, whichever thread read it.

use std::ops::Range;
use std::sync::{Mutex, OnceLock, PoisonError};

use izar_formats::model::Error;
use izar_formats::model::quantized::QuantizedMatrix;
use izar_formats::model::weights::{GgmlMatrix, MatrixReader, NativeDtypeMatrix};
use izar_kernels::cpu::isa::LANES;
use izar_kernels::cpu::memory::parallel_resize;
use izar_kernels::cpu::pool;

/// The fewest weights in a strip: enough that a read spans some chunks of an encrypted file, and few enough to stay in
/// a core's cache until they are rounded.
const MIN_STRIP_WEIGHTS: usize = 64 << 10;

/// Rows of floats that are read, decoded and checked by the thread that first asks for them. So some threads round
/// their rows while others wait for the disk.
pub(super) struct LazyRows<'a> {
    reader: &'a MatrixReader<'a>,
    rows: Range<usize>,
    columns: Range<usize>,
    strip_rows: usize,
    strips: Vec<LazyStrip<'a>>,
}

struct LazyStrip<'a> {
    /// Its memory, until it is read.
    buffer: Mutex<&'a mut [f32]>,
    /// Its values, which are zeros after an error.
    decoded: OnceLock<(&'a [f32], Result<(), Error>)>,
}

/// Rows that stay in the format of their checkpoint.
pub(super) trait KeptRows: Send {
    /// The codes, of which each row has the same number.
    fn codes_mut(&mut self) -> &mut Vec<u8>;

    /// Appends what the following rows have besides their codes.
    fn append_scales(&mut self, next: Self);
}

impl<'a> LazyRows<'a> {
    /// The values go into `buffer`, `[rows, columns]`. It is one allocation, because the allocator would keep the
    /// memory of many small ones.
    pub fn new(
        reader: &'a MatrixReader<'a>,
        rows: Range<usize>,
        columns: Range<usize>,
        buffer: &'a mut Vec<f32>,
    ) -> Self {
        reader.preload(pool::run);
        parallel_resize(buffer, rows.len() * columns.len(), 0.0);
        let strip_rows = strip_rows(reader);
        let strips = buffer
            .chunks_mut(strip_rows * columns.len())
            .map(|buffer| LazyStrip {
                buffer: Mutex::new(buffer),
                decoded: OnceLock::new(),
            });
        Self {
            reader,
            rows,
            columns,
            strip_rows,
            strips: strips.collect(),
        }
    }

    /// Returns a row, counted from the first of the range. It is valid only if [`LazyRows::finish`] succeeds.
    pub fn row(&self, index: usize) -> &'a [f32] {
        let width = self.columns.len();
        &self.strip(index / self.strip_rows)[index % self.strip_rows * width..][..width]
    }

    /// Reads the rows that nobody has asked for, and returns the first error.
    pub fn finish(self) -> Result<(), Error> {
        let indexes = 0..self.strips.len();
        let unread: Vec<_> = indexes
            .filter(|index| self.strips[*index].decoded.get().is_none())
            .collect();
        pool::run(unread.len(), &|task| {
            self.strip(unread[task]);
        });
        self.strips
            .into_iter()
            .filter_map(|strip| strip.decoded.into_inner())
            .try_for_each(|(_, result)| result)
    }

    fn strip(&self, index: usize) -> &'a [f32] {
        let strip = &self.strips[index];
        let (values, _) = strip.decoded.get_or_init(|| {
            let mut buffer = strip.buffer.lock().unwrap_or_else(PoisonError::into_inner);
            let values: &'a mut [f32] = std::mem::take(&mut *buffer);
            let rows = rows_of_strip(&self.rows, self.strip_rows, index);
            let result = self.reader.read_f32(rows, self.columns.clone(), values);
            if result.is_err() {
                values.fill(0.0);
            }
            (&*values, result)
        });
        values
    }
}

/// Joins what `read` returns for the strips of `rows`. Returns `None` if it does so for any of them.
pub(super) fn read_kept<T: KeptRows>(
    reader: &MatrixReader<'_>,
    rows: &Range<usize>,
    read: impl Fn(Range<usize>) -> Result<Option<T>, Error> + Sync,
) -> Result<Option<T>, Error> {
    if rows.is_empty() {
        return Ok(None);
    }
    reader.preload(pool::run);
    // The first row shows how much memory the others need.
    let Some(mut all) = read(rows.start..rows.start + 1)? else {
        return Ok(None);
    };
    let codes = all.codes_mut();
    let row_bytes = codes.len();
    parallel_resize(codes, rows.len() * row_bytes, 0);

    let other_rows = rows.start + 1..rows.end;
    let strip_rows = strip_rows(reader);
    let buffers = codes[row_bytes..].chunks_mut(strip_rows * row_bytes);
    let strips = pool::map(buffers.enumerate(), |(index, buffer)| {
        let mut strip = read(rows_of_strip(&other_rows, strip_rows, index));
        if let Ok(Some(strip)) = &mut strip {
            buffer.copy_from_slice(&std::mem::take(strip.codes_mut()));
        }
        strip
    });
    for strip in strips {
        let Some(strip) = strip? else {
            return Ok(None);
        };
        all.append_scales(strip);
    }
    Ok(Some(all))
}

/// Whole panels, so that a strip is seldom packed by two threads.
fn strip_rows(reader: &MatrixReader<'_>) -> usize {
    MIN_STRIP_WEIGHTS
        .div_ceil(reader.row_len())
        .next_multiple_of(LANES)
}

fn rows_of_strip(rows: &Range<usize>, strip_rows: usize, index: usize) -> Range<usize> {
    let start = rows.start + index * strip_rows;
    start..rows.end.min(start + strip_rows)
}

impl KeptRows for GgmlMatrix {
    fn codes_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Its blocks contain their scales.
    fn append_scales(&mut self, _: Self) {}
}

impl KeptRows for NativeDtypeMatrix {
    fn codes_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    fn append_scales(&mut self, next: Self) {
        self.scales.extend(next.scales);
    }
}

impl KeptRows for QuantizedMatrix {
    fn codes_mut(&mut self) -> &mut Vec<u8> {
        &mut self.codes
    }

    fn append_scales(&mut self, next: Self) {
        self.group_scales.extend(next.group_scales);
        self.multipliers.extend(next.multipliers);
    }
}

#[cfg(test)]
mod tests {
    use izar_formats::gguf::{GgmlType, GgufWriter};
    use izar_formats::model::config::DecoderConfig;
    use izar_formats::model::weights::WeightSource;

    use super::*;

    /// Four strips, of which the last is partial.
    const ROWS: usize = 100;
    const COLUMNS: usize = 2048;

    fn with_matrix(ggml_type: GgmlType, bytes: &[u8], check: impl FnOnce(&MatrixReader<'_>)) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("m.gguf");
        let dims = [COLUMNS as u64, ROWS as u64];
        let file = GgufWriter::default().tensor("blk.0.ffn_up.weight", &dims, ggml_type, bytes);
        std::fs::write(&path, file.finish()).unwrap();
        let source = WeightSource::open(&path).unwrap();
        let text = r#"{"model_type": "llama", "vocab_size": 8, "max_position_embeddings": 8, "num_hidden_layers": 1,
            "hidden_size": 4, "intermediate_size": 4, "num_attention_heads": 2, "rms_norm_eps": 1e-5}"#;
        let config = DecoderConfig::from_json("config.json", text.as_bytes()).unwrap();
        let name = "model.layers.0.mlp.up_proj.weight";
        check(&MatrixReader::open(&source, &config, name, [ROWS, COLUMNS]).unwrap());
    }

    /// Each value is its position, except for those that are `infinite`.
    fn numbered(infinite: &[usize]) -> Vec<u8> {
        let mut values: Vec<f32> = (0..ROWS * COLUMNS).map(|at| at as f32).collect();
        for at in infinite {
            values[*at] = f32::INFINITY;
        }
        values.into_iter().flat_map(f32::to_le_bytes).collect()
    }

    /// No byte is large enough to make a scale infinite.
    fn blocks(ggml_type: GgmlType) -> Vec<u8> {
        let count = (ROWS * COLUMNS) as u64 / ggml_type.block_elements() * ggml_type.block_bytes();
        (0..count).map(|at| (at % 59) as u8).collect()
    }

    #[test]
    fn a_shard_has_its_own_values_and_ignores_all_others() {
        with_matrix(GgmlType::F32, &numbered(&[0, 50 * COLUMNS]), |reader| {
            let mut buffer = Vec::new();
            let rows = LazyRows::new(reader, 3..ROWS, 5..7, &mut buffer);
            let first = (50 * COLUMNS + 5) as f32;
            assert_eq!(rows.row(47), [first, first + 1.0]);
            rows.finish().unwrap();
            let starts = (3..ROWS).map(|row| (row * COLUMNS + 5) as f32);
            let expected: Vec<f32> = starts.flat_map(|start| [start, start + 1.0]).collect();
            assert_eq!(buffer, expected);
        });
    }

    #[test]
    fn the_first_bad_value_is_reported_even_if_a_later_one_is_read_first() {
        let bad = [40 * COLUMNS + 9, 99 * COLUMNS + 9];
        with_matrix(GgmlType::F32, &numbered(&bad), |reader| {
            let mut buffer = Vec::new();
            let rows = LazyRows::new(reader, 0..ROWS, 8..12, &mut buffer);
            assert_eq!(rows.row(99), [0.0; 4]);
            let error = rows.finish().unwrap_err().to_string();
            let expected = format!("contains inf at element {}", bad[0]);
            assert!(error.ends_with(&expected), "{error}");
        });
    }

    #[test]
    fn joined_strips_equal_the_rows_that_are_read_at_once() {
        let rows = 3..ROWS;
        with_matrix(GgmlType::Q8_0, &blocks(GgmlType::Q8_0), |reader| {
            let read = |rows: Range<usize>| reader.read_ggml(rows);
            let joined = read_kept(reader, &rows, read).unwrap();
            assert!(joined.is_some() && joined == read(rows.clone()).unwrap());
        });
        with_matrix(GgmlType::Q4_K, &blocks(GgmlType::Q4_K), |reader| {
            let read = |rows: Range<usize>| reader.read_quantized(rows, 288..1024);
            let joined = read_kept(reader, &rows, read).unwrap();
            assert!(joined.is_some() && joined == read(rows.clone()).unwrap());
        });
    }
}
