//! The layout of Engram, DeepSeek-V4.1's n-gram memory: which rows of a table the last few tokens select.
//!
//! A checkpoint stores neither the hash multipliers nor the bucket sizes. They follow from NumPy's
//! default generator and from the sequence of primes.

use serde_json::json;

use super::reader::ConfigReader;
use crate::model::Error;
use crate::model::config::MAX_DIM_SIZE;

/// Limits the search for primes. V4.1-Flash has 48 columns with 16 million rows each.
const MAX_ENGRAM_COLUMNS: usize = 1024;
const MAX_ENGRAM_BUCKET_ROWS: u64 = 1 << 32;

/// The n-gram memory of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngramConfig {
    /// The length of the longest n-gram.
    pub max_ngram_size: usize,
    /// The number of rows that are read for each n-gram length, from 2 up.
    pub heads: usize,
    /// The width of a row.
    pub head_dim: usize,
    /// The number of token classes. Tokens that differ only in case, accents or spaces share a class.
    pub classes: usize,
    /// The token that stands in for the tokens before the first one.
    pub pad_token: usize,
    pub tables: Vec<EngramHashParams>,
}

/// How one layer hashes n-grams to the rows of its table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngramHashParams {
    pub layer: usize,
    /// `[max_ngram_size]`, the newest token first.
    multipliers: Vec<u64>,
    /// The number of rows in each column: distinct primes, `[max_ngram_size - 1, heads]`.
    bucket_sizes: Vec<u64>,
}

impl EngramConfig {
    /// The number of rows that a token reads from each table.
    pub fn columns(&self) -> usize {
        (self.max_ngram_size - 1) * self.heads
    }

    /// The row ids in a table for the classes of `max_ngram_size` tokens, the newest first.
    pub fn row_ids(&self, table: usize, classes: &[u64]) -> Vec<u64> {
        let EngramHashParams {
            multipliers,
            bucket_sizes,
            ..
        } = &self.tables[table];
        let mut hash = classes[0] * multipliers[0];
        let mut offset = 0;
        let mut rows = Vec::with_capacity(bucket_sizes.len());
        for (back, bucket_sizes) in (1..).zip(bucket_sizes.chunks(self.heads)) {
            hash ^= classes[back] * multipliers[back];
            for size in bucket_sizes {
                rows.push(offset + hash % size);
                offset += size;
            }
        }
        rows
    }

    /// The number of rows in each table.
    pub fn table_sizes(&self) -> Vec<usize> {
        self.tables
            .iter()
            .map(|table| table.bucket_sizes.iter().sum::<u64>() as usize)
            .collect()
    }

    pub(super) fn read(reader: &ConfigReader<'_>) -> Result<Option<Self>, Error> {
        let keys = reader.keys;
        let layers = keys.list(reader.key("engram_layer_ids", "ple.layers"), reader.layers)?;
        let ngram_key = reader.key("engram_max_ngram_size", "ple.ngram_size");
        let token_map = keys.list("engram.token_map", MAX_DIM_SIZE)?;
        let mut engram = Self {
            max_ngram_size: keys.size_or_zero(ngram_key)?,
            heads: keys.size_or_zero(reader.key("engram_n_heads", "ple.heads_per_ngram"))?,
            head_dim: keys
                .size_or_zero(reader.key("engram_head_dim", "embedding_length_per_layer_input"))?,
            classes: match token_map.iter().max() {
                Some(last) => last + 1,
                None => keys.size_or_zero("engram_compressed_vocab_size")?,
            },
            pad_token: keys
                .size_or_zero(reader.key("engram_pad_token_id", "engram.pad_token_id"))?,
            tables: Vec::new(),
        };
        let size_key = reader.key("engram_vocab_size", "ple.head_vocab_sizes");
        let min_bucket_size = keys
            .get(size_key)
            .and_then(|size| size.get(0).unwrap_or(size).as_u64());
        if layers.is_empty() {
            return Ok(None);
        }
        let min_bucket_size = min_bucket_size
            .filter(|min_bucket_size| (2..MAX_ENGRAM_BUCKET_ROWS).contains(min_bucket_size));
        let min_bucket_size =
            min_bucket_size.ok_or_else(|| keys.error(size_key, "is missing or too large"))?;
        if engram.max_ngram_size < 2
            || [engram.heads, engram.head_dim, engram.classes].contains(&0)
            || layers.len() * engram.columns() > MAX_ENGRAM_COLUMNS
        {
            return Err(keys.error(
                ngram_key,
                "or another size of the n-gram memory is missing or too large",
            ));
        }

        let mut primes =
            (min_bucket_size..).filter(|n| (2..=n.isqrt()).all(|divisor| n % divisor != 0));
        for layer in layers {
            let multipliers = multipliers(layer, engram.classes)
                .take(engram.max_ngram_size)
                .collect();
            let bucket_sizes = primes.by_ref().take(engram.columns()).collect();
            engram.tables.push(EngramHashParams {
                layer,
                multipliers,
                bucket_sizes,
            });
        }

        let bucket_sizes: Vec<u64> = engram
            .tables
            .iter()
            .flat_map(|table| table.bucket_sizes.clone())
            .collect();
        let offsets: Vec<u64> = (0..bucket_sizes.len())
            .map(|column| bucket_sizes[..column].iter().sum())
            .collect();
        let multipliers: Vec<_> = engram
            .tables
            .iter()
            .flat_map(|table| &table.multipliers)
            .collect();
        keys.allow_only("engram_num_embeddings", engram.table_sizes())?;
        keys.allow_only("ple.head_vocab_sizes", bucket_sizes)?;
        keys.allow_only("ple.head_offsets", offsets)?;
        keys.allow_only("ple.layer_multipliers", json!(multipliers))?;
        Ok(Some(engram))
    }
}

/// Odd numbers whose product with a class fits into 63 bits: `2 * default_rng(10007 * layer).integers(0, bound) + 1`.
///
/// Sources: O'Neill 2014 (PCG64, XSL-RR), and Lemire 2019 for the bound.
fn multipliers(layer: usize, classes: usize) -> impl Iterator<Item = u64> {
    let bound = (u64::MAX >> 1) / classes as u64 / 2;
    let [seed, stream] = seed_sequence(10_007 * layer as u64);
    let step = move |state: &u128| {
        state
            .wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645)
            .wrapping_add(stream << 1 | 1)
    };
    std::iter::successors(Some(step(&0).wrapping_add(seed)), move |state| {
        Some(step(state))
    })
    .skip(2)
    .map(|state| ((state >> 64 ^ state) as u64).rotate_right((state >> 122) as u32))
    .map(move |random| u128::from(random) * u128::from(bound))
    .filter(move |product| *product as u64 >= bound.wrapping_neg() % bound)
    .map(|product| 2 * (product >> 64) as u64 + 1)
}

/// Expands a seed as NumPy's `SeedSequence` does.
fn seed_sequence(seed: u64) -> [u128; 2] {
    let fold = |word: u32| word ^ word >> 16;
    let hasher = |mut constant: u32, factor: u32| {
        move |word: u32| {
            let word = word ^ constant;
            constant = constant.wrapping_mul(factor);
            fold(word.wrapping_mul(constant))
        }
    };
    let mut hash = hasher(0x43b0_d7e5, 0x931e_8875);
    let mut pool = [seed as u32, (seed >> 32) as u32, 0, 0].map(&mut hash);
    for from in 0..4 {
        for to in (0..4).filter(|to| *to != from) {
            pool[to] = fold(
                pool[to]
                    .wrapping_mul(0xca01_f9dd)
                    .wrapping_sub(hash(pool[from]).wrapping_mul(0x4973_f715)),
            );
        }
    }
    let mut hash = hasher(0x8b51_f9dd, 0x58f3_8ded);
    [(); 2].map(|()| {
        let [a, b, c, d] = pool.map(|word| u128::from(hash(word)));
        b << 96 | a << 64 | d << 32 | c
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of V4.1-Flash in sglang 0.5.23.
    #[test]
    fn multipliers_are_those_that_numpy_draws() {
        assert_eq!(
            [1, 14].map(|layer| multipliers(layer, 99_092).take(4).collect::<Vec<_>>()),
            [
                [
                    76632096046245,
                    4839876093313,
                    35959672319349,
                    73987337458391
                ],
                [
                    67716810739261,
                    51510806800915,
                    30921347202721,
                    82619226485591
                ]
            ]
        );
    }
}
