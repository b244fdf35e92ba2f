//! The importance matrix of a model: for each of its matrices, how large each input is on average. `calibration`
//! measures it, and the rounding to four bits weights its errors by it.
//!
//! Only the ratios between the inputs of one matrix matter, and only roughly. So an input takes one byte, its *level*:
//! the logarithm of its mean square, relative to the largest, in eight steps for each factor of two. That makes 140 MB
//! for DeepSeek-R1. Levels are cut from the bits of a float, so they do not depend on the C library.
//!
//! The stored form is [`MAGIC`], [`FORMAT_VERSION`], the entries, and the SHA-256 of all that. An entry is a name, its
//! first output and its levels. Numbers have 32 bits, little-endian, and names and levels follow their length.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use izar_common::blob;
use izar_common::id::Hash;

use super::Error;

const MAGIC: &[u8; 8] = b"IZARIMAT";
const FORMAT_VERSION: u32 = 1;

/// A level keeps the exponent of an f32 and three bits of its mantissa, and drops this many.
const LEVEL_SHIFT: u32 = 20;

/// The shifted bits of level 0. The highest level is then 1, and the lowest about 2^-32.
const LOWEST_LEVEL_BITS: u32 = (1.0_f32.to_bits() >> LEVEL_SHIFT) - u8::MAX as u32;

/// The relative mean squares of the inputs of a model's matrices.
#[derive(Clone, PartialEq, Eq)]
pub struct ImportanceMatrix {
    /// The stored form, without its hash.
    body: Vec<u8>,
    hash: Hash,
    /// Where the levels of each matrix are in `body`.
    levels: BTreeMap<MatrixKey, Range<usize>>,
}

/// Names the rows of a checkpoint's matrix that read the same inputs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MatrixKey {
    /// Projections that are fused go by the name of the first.
    pub name: String,
    /// 0, unless groups of rows have inputs of their own, as in DeepSeek-V4's `wo_a`.
    pub first_output: usize,
}

impl ImportanceMatrix {
    /// Takes the mean squares of each matrix's inputs, in any unit. A matrix is left out if they are all zero, or if
    /// one is not finite.
    pub(crate) fn new(mean_squares: impl IntoIterator<Item = (MatrixKey, Vec<f32>)>) -> Self {
        let mut body = [&MAGIC[..], &FORMAT_VERSION.to_le_bytes()].concat();
        let mut levels = BTreeMap::new();
        for (key, mean_squares) in mean_squares {
            let largest = mean_squares.iter().copied().fold(0.0, f32::max);
            if largest == 0.0 || !mean_squares.iter().all(|x| x.is_finite()) {
                continue;
            }
            push_number(&mut body, key.name.len());
            body.extend(key.name.as_bytes());
            push_number(&mut body, key.first_output);
            push_number(&mut body, mean_squares.len());
            let start = body.len();
            body.extend(mean_squares.iter().map(|x| level_of(x / largest)));
            levels.insert(key, start..body.len());
        }
        let hash = blob::hash(&body);
        Self { body, hash, levels }
    }

    /// Reads a result of [`ImportanceMatrix::to_bytes`]. Refuses bytes that are damaged or incomplete.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let refusal = |reason| Error::Calibration(format!("the importance matrix {reason}"));
        let (body, hash) = bytes
            .split_last_chunk()
            .map(|(body, hash)| (body, Hash(*hash)))
            .filter(|(body, hash)| blob::hash(body) == *hash)
            .ok_or_else(|| refusal("is damaged: its checksum does not match"))?;
        let levels = find_levels(body).ok_or_else(|| refusal("has an unknown format"))?;
        Ok(Self {
            body: body.to_vec(),
            hash,
            levels,
        })
    }

    /// The stored form.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.body[..], &self.hash.0].concat()
    }

    /// A hash of the contents. Equal digests give equal weights.
    pub fn digest(&self) -> String {
        self.hash.to_string()
    }

    /// Returns the importance of all `inputs` of the matrix `name`, for its row `output`. Each is positive and at
    /// most 1. Returns `None` if the matrix was not measured.
    pub(crate) fn for_matrix(&self, name: &str, output: usize, inputs: usize) -> Option<Vec<f32>> {
        let key = |first_output| MatrixKey {
            name: name.to_owned(),
            first_output,
        };
        let (_, range) = self.levels.range(key(0)..=key(output)).next_back()?;
        let levels = &self.body[range.clone()];
        (levels.len() == inputs).then(|| levels.iter().copied().map(importance_of).collect())
    }
}

impl fmt::Debug for ImportanceMatrix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImportanceMatrix")
            .field("matrices", &self.levels.len())
            .field("digest", &self.digest())
            .finish()
    }
}

/// The level that is nearest to a `ratio` from 0 to 1.
fn level_of(ratio: f32) -> u8 {
    let rounded = (ratio.to_bits() + (1 << (LEVEL_SHIFT - 1))) >> LEVEL_SHIFT;
    rounded.saturating_sub(LOWEST_LEVEL_BITS) as u8
}

fn importance_of(level: u8) -> f32 {
    f32::from_bits((u32::from(level) + LOWEST_LEVEL_BITS) << LEVEL_SHIFT)
}

fn push_number(bytes: &mut Vec<u8>, number: usize) {
    bytes.extend((number as u32).to_le_bytes());
}

fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let (number, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(u32::from_le_bytes(*number) as usize)
}

/// Takes a length, and that many bytes.
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest)?;
    rest.split_off(..length)
}

/// Indexes the entries of a stored form without its hash.
fn find_levels(body: &[u8]) -> Option<BTreeMap<MatrixKey, Range<usize>>> {
    let mut rest = body.strip_prefix(MAGIC)?;
    if take_number(&mut rest)? != FORMAT_VERSION as usize {
        return None;
    }
    let mut levels = BTreeMap::new();
    while !rest.is_empty() {
        let name = String::from_utf8(take_bytes(&mut rest)?.to_vec()).ok()?;
        let first_output = take_number(&mut rest)?;
        let inputs = take_bytes(&mut rest)?.len();
        let end = body.len() - rest.len();
        levels.insert(MatrixKey { name, first_output }, end - inputs..end);
    }
    Some(levels)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn entry(name: &str, first_output: usize, mean_squares: &[f32]) -> (MatrixKey, Vec<f32>) {
        let name = name.to_owned();
        (MatrixKey { name, first_output }, mean_squares.to_vec())
    }

    fn any_matrix() -> impl Strategy<Value = ImportanceMatrix> {
        let key = ("[a-z.]{0,12}", 0..3_usize)
            .prop_map(|(name, first_output)| MatrixKey { name, first_output });
        btree_map(key, vec(0.0..1e9_f32, 0..40), 0..6).prop_map(ImportanceMatrix::new)
    }

    proptest! {
        #[test]
        fn bytes_come_back_as_the_same_matrix(matrix in any_matrix()) {
            prop_assert_eq!(ImportanceMatrix::from_bytes(&matrix.to_bytes()).unwrap(), matrix);
        }

        #[test]
        fn damaged_bytes_are_refused(matrix in any_matrix(), at in any::<Index>(), flipped in 1..=u8::MAX) {
            let mut bytes = matrix.to_bytes();
            let at = at.index(bytes.len());
            prop_assert!(ImportanceMatrix::from_bytes(&bytes[..at]).is_err());
            bytes[at] ^= flipped;
            prop_assert!(ImportanceMatrix::from_bytes(&bytes).is_err());
        }

        #[test]
        fn an_entry_that_ends_early_is_refused_despite_its_checksum(missing in 1..16_usize) {
            let body = ImportanceMatrix::new([entry("a", 0, &[1.0; 8])]).body;
            let body = &body[..body.len() - missing];
            let bytes = [body, &blob::hash(body).0].concat();
            prop_assert!(ImportanceMatrix::from_bytes(&bytes).is_err());
        }

        #[test]
        fn a_level_is_within_seven_percent(exponent in -9.0..0.0_f32) {
            let ratio = 10_f32.powf(exponent);
            prop_assert!((importance_of(level_of(ratio)) / ratio - 1.0).abs() < 0.07);
        }
    }

    #[test]
    fn the_stored_form_keeps_its_bytes() {
        let matrix = ImportanceMatrix::new([entry("a", 2, &[8.0, 4.0, 0.0])]);
        let expected = b"IZARIMAT\x01\0\0\0\x01\0\0\0a\x02\0\0\0\x03\0\0\0\xff\xf7\0";
        assert_eq!(matrix.body, expected);
    }

    #[test]
    fn a_row_finds_the_inputs_of_its_group() {
        let matrix =
            ImportanceMatrix::new([entry("a", 0, &[2.0, 1.0]), entry("a", 8, &[1.0, 4.0])]);
        assert_eq!(matrix.for_matrix("a", 7, 2), Some(vec![1.0, 0.5]));
        assert_eq!(matrix.for_matrix("a", 8, 2), Some(vec![0.25, 1.0]));
        assert_eq!(matrix.for_matrix("b", 0, 2), None);
        assert_eq!(matrix.for_matrix("a", 0, 3), None, "another shape");
    }

    #[test]
    fn a_matrix_without_usable_inputs_is_left_out() {
        for unusable in [[0.0, 0.0], [1.0, f32::NAN], [1.0, f32::INFINITY]] {
            let matrix = ImportanceMatrix::new([entry("a", 0, &unusable)]);
            assert_eq!(matrix.for_matrix("a", 0, 2), None);
        }
    }
}
