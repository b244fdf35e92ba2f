//! Int8-quantized vectors as segments store them, and their cosines with a query.
//!
//! ```text
//! record: number u32 | span u32 u32 | one over the vector's length f32 | vector i8 …
//! ```

use std::ops::Range;

use wide::{i8x16, i16x16, i32x8};

pub const VECTOR_RECORD_HEADER_BYTES: usize = 16;

/// The vector of a passage, or the centroid of a list.
#[derive(Clone, Copy)]
pub struct VectorRecord<'a>(pub &'a [u8]);

/// Records of one size, one after the other.
#[derive(Clone, Copy)]
pub struct VectorRecordSlice<'a> {
    pub bytes: &'a [u8],
    pub record_bytes: usize,
}

/// The vector of a query, in 12 bits: sums of up to 8,192 products fit into 32 bits.
pub struct QuantizedQueryVector {
    vector: Vec<i16>,
    scale: f32,
}

impl<'a> VectorRecord<'a> {
    pub fn write(number: u32, span: &Range<u32>, vector: &[i8], out: &mut Vec<u8>) {
        let scale = inverse_length(vector.iter().map(|x| f32::from(*x)));
        for field in [number, span.start, span.end, scale.to_bits()] {
            out.extend(field.to_le_bytes());
        }
        out.extend_from_slice(bytemuck::cast_slice(vector));
    }

    /// Copies the record under another number.
    pub fn write_renumbered(self, number: u32, out: &mut Vec<u8>) {
        out.extend(number.to_le_bytes());
        out.extend_from_slice(&self.0[4..]);
    }

    /// A passage's row in its segment, or the number of a list.
    pub fn number(self) -> u32 {
        self.field(0)
    }

    /// A passage's bytes in its source, or a list's records among those of all lists.
    pub fn span(self) -> Range<u32> {
        self.field(1)..self.field(2)
    }

    pub fn scale(self) -> f32 {
        f32::from_bits(self.field(3))
    }

    pub fn vector(self) -> &'a [i8] {
        bytemuck::cast_slice(&self.0[VECTOR_RECORD_HEADER_BYTES..])
    }

    fn field(self, index: usize) -> u32 {
        u32::from_le_bytes(self.0.as_chunks().0[index])
    }
}

impl<'a> VectorRecordSlice<'a> {
    pub fn count(self) -> usize {
        self.bytes.len() / self.record_bytes
    }

    pub fn get(self, index: u32) -> VectorRecord<'a> {
        VectorRecord(&self.bytes[index as usize * self.record_bytes..][..self.record_bytes])
    }

    pub fn iter(self) -> impl Iterator<Item = VectorRecord<'a>> {
        self.bytes.chunks_exact(self.record_bytes).map(VectorRecord)
    }
}

impl QuantizedQueryVector {
    pub fn new(vector: &[f32]) -> Self {
        Self {
            vector: scale_and_round(vector, 2047.0).map(|x| x as i16).collect(),
            scale: inverse_length(scale_and_round(vector, 2047.0)),
        }
    }

    pub fn cosine(&self, record: VectorRecord<'_>) -> f32 {
        let (query_lanes, query_tail) = self.vector.as_chunks::<16>();
        let (record_lanes, record_tail) = record.vector().as_chunks::<16>();
        let mut sums = i32x8::ZERO;
        for (a, b) in query_lanes.iter().zip(record_lanes) {
            sums += i16x16::from_array(*a).dot(i16x16::from_i8x16(i8x16::from_array(*b)));
        }
        let rest = query_tail.iter().zip(record_tail);
        let rest: i32 = rest.map(|(a, b)| i32::from(*a) * i32::from(*b)).sum();
        (sums.reduce_add() + rest) as f32 * self.scale * record.scale()
    }
}

/// Quantizes a vector's direction to 8 bits.
pub fn quantize(vector: &[f32]) -> Vec<i8> {
    scale_and_round(vector, i8::MAX.into())
        .map(|x| x as i8)
        .collect()
}

/// Scales a vector so that its largest magnitude is `largest`, and rounds it.
fn scale_and_round(vector: &[f32], largest: f32) -> impl Iterator<Item = f32> {
    let max_magnitude = vector.iter().fold(1e-20_f32, |max, x| max.max(x.abs()));
    vector
        .iter()
        .map(move |x| (x / max_magnitude * largest).round())
}

fn inverse_length(vector: impl Iterator<Item = f32>) -> f32 {
    1.0 / vector.map(|x| x * x).sum::<f32>().sqrt().max(1.0)
}
