//! Bidirectional attention for encoders: every token of an input sees all tokens of the same input. There is no KV
//! cache, so keys and values are laid out for one head at a time, like the KV cache of a single sequence, and the paged
//! kernel does the rest.

use super::super::isa::{Isa, LANES};
use super::super::pool::{self, DisjointSlice};
use super::tile::{HeadQuery, PagedKvHead};
use super::{BLOCK_TOKENS, GqaShape, MAX_TILE_QUERIES};

/// Computes attention for several inputs. `qkv` is `[rows, 3 * heads * head_dim]`: queries, keys, values. `lengths` are
/// the rows of each input, and `out` is `[rows, heads * head_dim]`.
///
/// Cost: O(length²) multiply-adds for each head and input.
pub fn bidirectional(isa: Isa, shape: GqaShape, qkv: &[f32], lengths: &[usize], out: &mut [f32]) {
    let hidden_size = shape.heads * shape.head_dim;
    assert_eq!(shape.heads, shape.kv_heads, "every head has its own keys");
    let rows: usize = lengths.iter().sum();
    assert_eq!(
        (qkv.len(), out.len()),
        (rows * 3 * hidden_size, rows * hidden_size),
        "inputs cover the rows"
    );
    let mut end = 0;
    let first: Vec<usize> = lengths
        .iter()
        .map(|length| {
            end += length;
            end - length
        })
        .collect();
    let out = DisjointSlice::new(out);
    pool::run(lengths.len() * shape.heads, &|task| {
        let input = task / shape.heads;
        let head = task % shape.heads;
        let first = first[input];
        let count = lengths[input];
        let head_qkv = EncoderHeadQkv::new(&shape, qkv, first, count, head);
        let table: Vec<_> = (0..count.div_ceil(BLOCK_TOKENS) as u32).collect();
        let kv = PagedKvHead {
            keys: &head_qkv.keys,
            values: &head_qkv.values,
            block_table: &table,
            kv_heads: 1,
            kv_head: 0,
            head_dim: shape.head_dim,
            padded_value_dim: shape.padded_value_dim(),
        };
        let mut row = 0;
        while row < count {
            let queries = (row..count.min(row + MAX_TILE_QUERIES)).map(|row| {
                // SAFETY: a head of a row belongs to one task, and is taken once.
                let out = unsafe {
                    out.slice_mut(
                        (first + row) * hidden_size + head * shape.head_dim,
                        shape.head_dim,
                    )
                };
                HeadQuery::new(
                    &head_qkv.queries[row * shape.head_dim..][..shape.head_dim],
                    count,
                    out,
                )
            });
            let mut queries: Vec<HeadQuery<'_>> = queries.collect();
            row += queries.len();
            kv.attend(isa, &mut queries);
        }
    });
}

/// The queries, keys and values of one head of an input.
struct EncoderHeadQkv {
    /// Scaled, `[rows, head_dim]`.
    queries: Vec<f32>,
    /// `[blocks, head_dim, BLOCK_TOKENS]`.
    keys: Vec<f32>,
    /// `[blocks, BLOCK_TOKENS, padded_value_dim]`.
    values: Vec<f32>,
}

impl EncoderHeadQkv {
    fn new(shape: &GqaShape, qkv: &[f32], first_row: usize, count: usize, head: usize) -> Self {
        let head_dim = shape.head_dim;
        let padded_value_dim = shape.padded_value_dim();
        let hidden_size = shape.heads * head_dim;
        let blocks = count.div_ceil(BLOCK_TOKENS);
        let key_block = head_dim * BLOCK_TOKENS;
        let value_block = padded_value_dim * BLOCK_TOKENS;
        let mut queries = Vec::with_capacity(count * head_dim);
        let mut keys = vec![0.0; blocks * key_block];
        let mut values = vec![0.0; blocks * value_block];
        for row in 0..count {
            let part = |kind: usize| {
                let at = (first_row + row) * 3 * hidden_size + kind * hidden_size + head * head_dim;
                &qkv[at..at + head_dim]
            };
            queries.extend(part(0).iter().map(|q| q * shape.scale));
            let key = &mut keys[row / BLOCK_TOKENS * key_block..][..key_block];
            for (lanes, k) in key.as_chunks_mut::<LANES>().0.iter_mut().zip(part(1)) {
                lanes[row % BLOCK_TOKENS] = *k;
            }
            values[row * padded_value_dim..][..head_dim].copy_from_slice(part(2));
        }
        Self {
            queries,
            keys,
            values,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::{assert_close, isas, numbers};
    use super::*;

    const SHAPE: GqaShape = GqaShape {
        heads: 3,
        kv_heads: 3,
        head_dim: 20,
        scale: 0.3,
    };

    fn run(isa: Isa, qkv: &[f32], lengths: &[usize]) -> Vec<f32> {
        let mut out = vec![f32::NAN; lengths.iter().sum::<usize>() * 60];
        bidirectional(isa, SHAPE, qkv, lengths, &mut out);
        out
    }
    fn bits(x: &[f32]) -> Vec<u32> {
        x.iter().map(|x| x.to_bits()).collect()
    }

    #[test]
    fn every_token_sees_its_whole_input() {
        let rows = 37;
        let qkv = numbers(37 * 180, 1);
        let out = run(Isa::best(), &qkv, &[rows]);
        let part =
            |row: usize, kind: usize, head: usize| &qkv[row * 180 + kind * 60 + head * 20..][..20];
        for (row, head) in [(0, 0), (17, 1), (36, 2)] {
            let weight = |t: usize| {
                let product = part(row, 0, head).iter().zip(part(t, 1, head));
                (0.3 * product.map(|(q, k)| q * k).sum::<f32>()).exp()
            };
            let total: f32 = (0..rows).map(weight).sum();
            let mixed = |i: usize| {
                (0..rows)
                    .map(|t| weight(t) * part(t, 2, head)[i])
                    .sum::<f32>()
            };
            let expected: Vec<f32> = (0..20).map(|i| mixed(i) / total).collect();
            assert_close(&out[row * 60 + head * 20..][..20], &expected);
        }
    }

    #[test]
    fn an_input_gives_the_same_bits_alone_in_a_batch_and_with_every_instruction_set() {
        let lengths = [5, 33, 1, 16];
        let qkv = numbers(55 * 180, 2);
        let all = run(Isa::Portable, &qkv, &lengths);
        for isa in isas() {
            let mut first = 0;
            for length in lengths {
                let alone = run(isa, &qkv[first * 180..(first + length) * 180], &[length]);
                let expected = &all[first * 60..(first + length) * 60];
                assert_eq!(bits(&alone), bits(expected), "{isa:?} {length}");
                first += length;
            }
        }
    }
}
