//! Attention in encoders: every token of an input sees all tokens of the same input. Nothing is
//! cached, so keys and values are laid out for one head at a time, in the form of a cache with a
//! single sequence, and the loop of cached attention does the rest.

use super::super::isa::{Isa, LANES};
use super::super::pool::{self, Parts};
use super::tile::{GroupedBlocks, Query};
use super::{Grouped, QUERIES, TOKENS};

/// Computes attention for several inputs. `qkv` is `[rows, 3 * heads * dim]`: queries, keys, values.
/// `lengths` are the rows of each input, and `out` is `[rows, heads * dim]`.
///
/// Cost: O(length²) multiply-adds for each head and input.
pub fn encode(isa: Isa, shape: Grouped, qkv: &[f32], lengths: &[usize], out: &mut [f32]) {
    let width = shape.heads * shape.dim;
    assert_eq!(shape.heads, shape.kv_heads, "every head has its own keys");
    let rows: usize = lengths.iter().sum();
    assert_eq!(
        (qkv.len(), out.len()),
        (rows * 3 * width, rows * width),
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
    let out = Parts::new(out);
    pool::run(lengths.len() * shape.heads, &|task| {
        let (input, head) = (task / shape.heads, task % shape.heads);
        let (first, count) = (first[input], lengths[input]);
        let held = Held::new(&shape, qkv, first, count, head);
        let table: Vec<_> = (0..count.div_ceil(TOKENS) as u32).collect();
        let source = GroupedBlocks {
            keys: &held.keys,
            values: &held.values,
            table: &table,
            heads: 1,
            head: 0,
            dim: shape.dim,
            value_width: shape.value_width(),
        };
        let mut row = 0;
        while row < count {
            let queries = (row..count.min(row + QUERIES)).map(|row| {
                // SAFETY: a head of a row belongs to one task, and is taken once.
                let out = unsafe { out.part((first + row) * width + head * shape.dim, shape.dim) };
                Query::new(&held.queries[row * shape.dim..][..shape.dim], count, out)
            });
            let mut queries: Vec<Query<'_>> = queries.collect();
            row += queries.len();
            source.attend(isa, &mut queries);
        }
    });
}

/// One head of an input.
struct Held {
    /// Scaled, `[rows, dim]`.
    queries: Vec<f32>,
    /// `[blocks, dim, TOKENS]`.
    keys: Vec<f32>,
    /// `[blocks, TOKENS, value width]`.
    values: Vec<f32>,
}

impl Held {
    fn new(shape: &Grouped, qkv: &[f32], first: usize, count: usize, head: usize) -> Self {
        let (dim, value_width) = (shape.dim, shape.value_width());
        let (width, blocks) = (shape.heads * dim, count.div_ceil(TOKENS));
        let (key_block, value_block) = (dim * TOKENS, value_width * TOKENS);
        let mut queries = Vec::with_capacity(count * dim);
        let mut keys = vec![0.0; blocks * key_block];
        let mut values = vec![0.0; blocks * value_block];
        for row in 0..count {
            let part = |kind: usize| {
                let at = (first + row) * 3 * width + kind * width + head * dim;
                &qkv[at..at + dim]
            };
            queries.extend(part(0).iter().map(|q| q * shape.scale));
            let key = &mut keys[row / TOKENS * key_block..][..key_block];
            for (lanes, k) in key.as_chunks_mut::<LANES>().0.iter_mut().zip(part(1)) {
                lanes[row % TOKENS] = *k;
            }
            values[row * value_width..][..dim].copy_from_slice(part(2));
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
    use super::super::super::tests::{close, isas, numbers};
    use super::*;

    const SHAPE: Grouped = Grouped {
        heads: 3,
        kv_heads: 3,
        dim: 20,
        scale: 0.3,
    };

    fn run(isa: Isa, qkv: &[f32], lengths: &[usize]) -> Vec<f32> {
        let mut out = vec![f32::NAN; lengths.iter().sum::<usize>() * 60];
        encode(isa, SHAPE, qkv, lengths, &mut out);
        out
    }
    fn bits(x: &[f32]) -> Vec<u32> {
        x.iter().map(|x| x.to_bits()).collect()
    }

    #[test]
    fn every_token_sees_its_whole_input() {
        let (rows, qkv) = (37, numbers(37 * 180, 1));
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
            close(&out[row * 60 + head * 20..][..20], &expected);
        }
    }

    #[test]
    fn an_input_gives_the_same_bits_alone_in_a_batch_and_with_every_instruction_set() {
        let (lengths, qkv) = ([5, 33, 1, 16], numbers(55 * 180, 2));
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
