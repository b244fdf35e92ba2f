//! Decodes ggml's blocks: one function for each type, working on blocks of fixed size so
//! that the compiler can unroll the loops.
//!
//! Blocks of 32 values have one scale. Those of 256 (K-quants) have one for each 32 or 16 values,
//! and these scales are themselves quantized. The low nibbles of the bytes are the first half of a
//! run, the high nibbles the second. Source: ggml's `ggml-quants.c`, `dequantize_row_*`; checked
//! bit for bit against `tests/golden/ggml`.

use crate::gguf::GgmlType;
use crate::model::minifloat;
use crate::model::quantized::{Code, Factor, Factors, Quantized, Scheme, even_groups};
use half::slice::HalfFloatSliceExt;
use half::{bf16, f16};

/// Converts a tensor's bytes to f32.
///
/// Ignores bytes after the last whole block; the file format's reader has checked that there are
/// none.
pub fn dequantize(kind: GgmlType, bytes: &[u8]) -> Vec<f32> {
    match kind {
        GgmlType::F32 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|b| f32::from_le_bytes(*b))
            .collect(),
        GgmlType::F16 => halves(bytes),
        GgmlType::BF16 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|b| bf16::from_le_bytes(*b).to_f32())
            .collect(),
        GgmlType::Q4_0 => each(bytes, q4_0),
        GgmlType::Q4_1 => each(bytes, q4_1),
        GgmlType::Q8_0 => each(bytes, q8_0),
        GgmlType::MXFP4 => each(bytes, mxfp4),
        GgmlType::I32 => each(bytes, |b, out| *out = [i32::from_le_bytes(*b) as f32]),
        _ => unpack(kind, bytes, kind.block_elements() as usize)
            .expect("all other types have codes")
            .values(),
    }
}

/// How a type quantizes, unless it consists of floats.
pub fn scheme(kind: GgmlType) -> Option<Scheme> {
    let (bits, run, factors) = match kind {
        GgmlType::Q4_0 | GgmlType::Q4_1 => (4, None, Factors::Own),
        GgmlType::Q8_0 => (8, None, Factors::Own),
        GgmlType::Q5_0 => (5, None, Factors::Short),
        GgmlType::Q5_1 => (5, None, Factors::Long),
        GgmlType::Q2_K => (4, Some(16), Factors::Long),
        GgmlType::Q3_K => (4, Some(16), Factors::Short),
        GgmlType::Q4_K => (4, Some(32), Factors::Long),
        GgmlType::Q5_K => (5, Some(32), Factors::Long),
        GgmlType::Q6_K => (6, Some(16), Factors::Short),
        GgmlType::IQ4_NL => (8, None, Factors::Short),
        GgmlType::IQ4_XS => (8, Some(32), Factors::Short),
        GgmlType::F32 | GgmlType::F16 | GgmlType::BF16 | GgmlType::I32 | GgmlType::MXFP4 => {
            return None;
        }
    };
    Some(Scheme {
        code: Code::Integer(bits),
        group: kind.block_elements() as usize,
        run,
        factors,
        is_scattered: false,
    })
}

/// Separates the codes and factors of rows with `inputs` weights. Returns `None` for floats, and for
/// the types that kernels take as they are.
pub fn unpack(kind: GgmlType, bytes: &[u8], inputs: usize) -> Option<Quantized> {
    let decode = match kind {
        GgmlType::Q5_0 => q5_0,
        GgmlType::Q5_1 => q5_1,
        GgmlType::Q2_K => q2_k,
        GgmlType::Q3_K => q3_k,
        GgmlType::Q4_K => q4_k,
        GgmlType::Q5_K => q5_k,
        GgmlType::Q6_K => q6_k,
        GgmlType::IQ4_NL => iq4_nl,
        GgmlType::IQ4_XS => iq4_xs,
        _ => return None,
    };
    let scheme = scheme(kind)?;
    let blocks = bytes.chunks_exact(kind.block_bytes() as usize);
    let mut codes = vec![0; blocks.len() * scheme.group];
    let mut multipliers = Vec::new();
    let factors = blocks
        .zip(codes.chunks_exact_mut(scheme.group))
        .map(|(block, codes)| decode(block, codes, &mut multipliers))
        .collect();
    Some(Quantized {
        scheme,
        codes,
        groups: even_groups(inputs, scheme.group),
        factors,
        multipliers,
        order: None,
    })
}

/// Converts little-endian f16 to f32, several at a time if the processor supports it.
pub fn halves(bytes: &[u8]) -> Vec<f32> {
    let halves: Vec<f16> = bytes
        .as_chunks()
        .0
        .iter()
        .map(|b| f16::from_le_bytes(*b))
        .collect();
    let mut out = vec![0.0; halves.len()];
    halves.convert_to_f32_slice(&mut out);
    out
}

fn each<const BYTES: usize, const VALUES: usize>(
    bytes: &[u8],
    decode: impl Fn(&[u8; BYTES], &mut [f32; VALUES]),
) -> Vec<f32> {
    let (blocks, _) = bytes.as_chunks::<BYTES>();
    let mut out = vec![0.0; blocks.len() * VALUES];
    blocks
        .iter()
        .zip(out.as_chunks_mut().0)
        .for_each(|(block, values)| decode(block, values));
    out
}

fn half_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

fn q4_0(b: &[u8; 18], out: &mut [f32; 32]) {
    let scale = half_at(b, 0);
    for i in 0..16 {
        let byte = b[2 + i];
        out[i] = ((byte & 15) as f32 - 8.0) * scale;
        out[16 + i] = ((byte >> 4) as f32 - 8.0) * scale;
    }
}

fn mxfp4(b: &[u8; 17], out: &mut [f32; 32]) {
    let scale = minifloat::e8m0(b[0]);
    for i in 0..16 {
        [out[i], out[16 + i]] = minifloat::e2m1(b[1 + i]).map(|code| code * scale);
    }
}

fn q4_1(b: &[u8; 20], out: &mut [f32; 32]) {
    let (scale, minimum) = (half_at(b, 0), half_at(b, 2));
    for i in 0..16 {
        let byte = b[4 + i];
        out[i] = (byte & 15) as f32 * scale + minimum;
        out[16 + i] = (byte >> 4) as f32 * scale + minimum;
    }
}

fn q8_0(b: &[u8; 34], out: &mut [f32; 32]) {
    let scale = half_at(b, 0);
    for i in 0..32 {
        out[i] = b[2 + i] as i8 as f32 * scale;
    }
}

/// The multipliers of all runs so far.
type Multipliers = Vec<[i8; 2]>;

/// Takes `count` bits from `shift` on out of each byte, and puts them into its code from bit `to` on.
#[inline(always)]
fn take_bits(codes: &mut [u8], bytes: &[u8], shift: usize, count: usize, to: usize) {
    for (code, byte) in codes.iter_mut().zip(bytes) {
        *code |= (byte >> shift & ((1 << count) - 1)) << to;
    }
}

/// Fills the first half of `codes` with low nibbles, and the second with high ones.
#[inline(always)]
fn take_nibbles(codes: &mut [u8], bytes: &[u8]) {
    let (low, high) = codes.split_at_mut(codes.len() / 2);
    take_bits(low, bytes, 0, 4, 0);
    take_bits(high, bytes, 4, 4, 0);
}

/// Reads 32 fifth bits, followed by 32 nibbles.
fn take_five_bits(codes: &mut [u8], bytes: &[u8]) {
    take_nibbles(codes, &bytes[4..]);
    for (i, code) in codes[..32].iter_mut().enumerate() {
        *code |= (bytes[i / 8] >> (i % 8) & 1) << 4;
    }
}

fn centered(block: &[u8], at: usize, zero: u8) -> Factor {
    let scale = half_at(block, at);
    Factor::Centered { scale, zero }
}

/// A scale, followed by a minimum that counts with this `sign`.
fn shifted(block: &[u8], at: usize, sign: f32) -> Factor {
    Factor::Shifted {
        scale: half_at(block, at),
        minimum: sign * half_at(block, at + 2),
    }
}

fn q5_0(b: &[u8], codes: &mut [u8], _: &mut Multipliers) -> Factor {
    take_five_bits(codes, &b[2..]);
    centered(b, 0, 16)
}

fn q5_1(b: &[u8], codes: &mut [u8], _: &mut Multipliers) -> Factor {
    take_five_bits(codes, &b[4..]);
    shifted(b, 0, 1.0)
}

fn q2_k(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    for (run, codes) in codes.chunks_exact_mut(16).enumerate() {
        multipliers.push([b[run] & 15, b[run] >> 4].map(u8::cast_signed));
        let (packed, shift) = two_bits(&b[16..80], run);
        take_bits(codes, packed, shift, 2, 0);
    }
    shifted(b, 80, -1.0)
}

fn q3_k(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    let packed_scales = &b[96..108];
    for (run, codes) in codes.chunks_exact_mut(16).enumerate() {
        // Each scale has six bits: four in the first eight bytes and two in the last four.
        let low = packed_scales[run % 8] >> (run / 8 * 4) & 15;
        let high = packed_scales[8 + run % 4] >> (run / 4 * 2) & 3;
        multipliers.push([(low | high << 4).cast_signed() - 32; 2]);
        let (packed, shift) = two_bits(&b[32..96], run);
        take_bits(codes, packed, shift, 2, 0);
        take_bits(codes, &b[run % 2 * 16..][..16], run / 2, 1, 2);
    }
    centered(b, 108, 4)
}

/// Where 64 bytes store the two low bits of a run of 16 values: returns its 16 bytes and the shift.
///
/// Each half of the bytes contains 128 values: eight runs share 32 bytes, two side by side.
fn two_bits(packed: &[u8], run: usize) -> (&[u8], usize) {
    let (half, inside) = (run / 8, run % 8);
    (
        &packed[32 * half + 16 * (inside % 2)..][..16],
        inside / 2 * 2,
    )
}

/// The values that the four bits of IQ4 stand for. They are not evenly spaced, but closer where
/// weights are dense.
const IQ4_VALUES: [i8; 16] = [
    -127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113,
];

fn iq4_nl(b: &[u8], codes: &mut [u8], _: &mut Multipliers) -> Factor {
    take_iq4(codes, &b[2..]);
    centered(b, 0, 128)
}

fn iq4_xs(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    for (run, codes) in codes.chunks_exact_mut(32).enumerate() {
        let low = b[4 + run / 2] >> (run % 2 * 4) & 15;
        let high = b[2 + run / 4] >> (run % 4 * 2) & 3;
        multipliers.push([(low | high << 4).cast_signed() - 32; 2]);
        take_iq4(codes, &b[8 + 16 * run..]);
    }
    centered(b, 0, 128)
}

fn take_iq4(codes: &mut [u8], bytes: &[u8]) {
    take_nibbles(codes, bytes);
    for code in codes {
        *code = IQ4_VALUES[usize::from(*code)].cast_unsigned() ^ 128;
    }
}

/// The multipliers have six bits. Four pairs are stored whole, the other four in pieces. The nibbles
/// end the block, as in Q5_K.
fn q4_k(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    let packed = &b[4..16];
    for run in 0..8 {
        let pair = match run {
            0..4 => [packed[run] & 63, packed[run + 4] & 63],
            _ => [
                packed[run + 4] & 15 | (packed[run - 4] >> 6) << 4,
                packed[run + 4] >> 4 | (packed[run] >> 6) << 4,
            ],
        };
        multipliers.push(pair.map(u8::cast_signed));
    }
    for (codes, bytes) in codes
        .chunks_exact_mut(64)
        .zip(b[b.len() - 128..].chunks_exact(32))
    {
        take_nibbles(codes, bytes);
    }
    shifted(b, 0, -1.0)
}

fn q5_k(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    for (run, codes) in codes.chunks_exact_mut(32).enumerate() {
        take_bits(codes, &b[16..48], run, 1, 4);
    }
    q4_k(b, codes, multipliers)
}

fn q6_k(b: &[u8], codes: &mut [u8], multipliers: &mut Multipliers) -> Factor {
    multipliers.extend(b[192..208].iter().map(|scale| [scale.cast_signed(); 2]));
    for (half, codes) in codes.chunks_exact_mut(128).enumerate() {
        take_nibbles(codes, &b[64 * half..][..64]);
        for (quarter, codes) in codes.chunks_exact_mut(32).enumerate() {
            take_bits(codes, &b[128 + 32 * half..][..32], 2 * quarter, 2, 4);
        }
    }
    centered(b, 208, 32)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    /// Blocks in hexadecimal, and their values according to ggml's Python package.
    #[derive(Deserialize)]
    struct Golden {
        bytes: String,
        f32: String,
    }

    fn hex(text: &str) -> Vec<u8> {
        (0..text.len() / 2)
            .map(|i| u8::from_str_radix(&text[2 * i..2 * i + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn every_type_agrees_with_ggml_bit_for_bit() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/ggml/blocks.json"
        );
        let golden: BTreeMap<String, Golden> =
            serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        for kind in GgmlType::ALL {
            let golden = golden
                .get(kind.name())
                .unwrap_or_else(|| panic!("no golden blocks of {kind}"));
            let expected: Vec<f32> = hex(&golden.f32)
                .as_chunks()
                .0
                .iter()
                .map(|b| f32::from_le_bytes(*b))
                .collect();
            let found = dequantize(*kind, &hex(&golden.bytes));
            assert_eq!(found.len(), expected.len(), "{kind}");
            for (i, (a, b)) in found.iter().zip(&expected).enumerate() {
                assert_eq!(a.to_bits(), b.to_bits(), "{kind} value {i}: {a} and {b}");
            }
        }
    }

    #[test]
    fn incomplete_blocks_have_no_values() {
        assert!(
            GgmlType::ALL
                .iter()
                .all(|kind| dequantize(*kind, &[0]).is_empty())
        );
    }
}
