//! Dequantizes ggml's blocks: one function for each type, working on blocks of fixed size so that the compiler can
//! unroll the loops.
//!
//! Blocks of 32 values have one scale. Those of 256 (K-quants) have one for each sub-block of 32 or 16 values, and
//! these scales are themselves quantized. The low nibbles of the bytes are the first half of a run of values, the high
//! nibbles the second. Source: ggml's `ggml-quants.c`, `dequantize_row_*`; checked bit for bit against
//! `tests/golden/ggml`.

use crate::gguf::GgmlType;
use crate::model::minifloat;
use crate::model::quantized::{
    GroupScale, GroupScaleFormat, QuantCodeType, QuantScheme, QuantizedMatrix, contiguous_groups,
};
use half::slice::HalfFloatSliceExt;
use half::{bf16, f16};

/// Converts a tensor's bytes to f32.
///
/// Ignores bytes after the last whole block; the file format's reader has checked that there are
/// none.
pub fn dequantize(ggml_type: GgmlType, bytes: &[u8]) -> Vec<f32> {
    match ggml_type {
        GgmlType::F32 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|b| f32::from_le_bytes(*b))
            .collect(),
        GgmlType::F16 => f16_to_f32(bytes),
        GgmlType::BF16 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|b| bf16::from_le_bytes(*b).to_f32())
            .collect(),
        GgmlType::Q4_0 => decode_blocks(bytes, q4_0),
        GgmlType::Q4_1 => decode_blocks(bytes, q4_1),
        GgmlType::Q8_0 => decode_blocks(bytes, q8_0),
        GgmlType::MXFP4 => decode_blocks(bytes, mxfp4),
        GgmlType::I32 => decode_blocks(bytes, |b, out| *out = [i32::from_le_bytes(*b) as f32]),
        _ => unpack(ggml_type, bytes, ggml_type.block_elements() as usize)
            .expect("all other types have codes")
            .dequantize(),
    }
}

/// The quantization scheme of a ggml type; `None` for floats.
pub fn scheme(ggml_type: GgmlType) -> Option<QuantScheme> {
    let (bits, sub_block_size, scale_format) = match ggml_type {
        GgmlType::Q4_0 | GgmlType::Q4_1 => (4, None, GroupScaleFormat::Builtin),
        GgmlType::Q8_0 => (8, None, GroupScaleFormat::Builtin),
        GgmlType::Q5_0 => (5, None, GroupScaleFormat::HalfAndZeroPoint),
        GgmlType::Q5_1 => (5, None, GroupScaleFormat::TwoF32),
        GgmlType::Q2_K => (4, Some(16), GroupScaleFormat::TwoF32),
        GgmlType::Q3_K => (4, Some(16), GroupScaleFormat::HalfAndZeroPoint),
        GgmlType::Q4_K => (4, Some(32), GroupScaleFormat::TwoF32),
        GgmlType::Q5_K => (5, Some(32), GroupScaleFormat::TwoF32),
        GgmlType::Q6_K => (6, Some(16), GroupScaleFormat::HalfAndZeroPoint),
        GgmlType::IQ4_NL => (8, None, GroupScaleFormat::HalfAndZeroPoint),
        GgmlType::IQ4_XS => (8, Some(32), GroupScaleFormat::HalfAndZeroPoint),
        GgmlType::F32 | GgmlType::F16 | GgmlType::BF16 | GgmlType::I32 | GgmlType::MXFP4 => {
            return None;
        }
    };
    Some(QuantScheme {
        code: QuantCodeType::Integer(bits),
        group_size: ggml_type.block_elements() as usize,
        sub_block_size,
        scale_format,
        has_act_order: false,
    })
}

/// Separates the codes and scales of rows with `inputs` weights. Returns `None` for floats, and for the types that
/// kernels take as they are.
pub fn unpack(ggml_type: GgmlType, bytes: &[u8], inputs: usize) -> Option<QuantizedMatrix> {
    let decode = match ggml_type {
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
    let scheme = scheme(ggml_type)?;
    let blocks = bytes.chunks_exact(ggml_type.block_bytes() as usize);
    let mut codes = vec![0; blocks.len() * scheme.group_size];
    let mut multipliers = Vec::new();
    let group_scales = blocks
        .zip(codes.chunks_exact_mut(scheme.group_size))
        .map(|(block, codes)| decode(block, codes, &mut multipliers))
        .collect();
    Some(QuantizedMatrix {
        scheme,
        codes,
        column_groups: contiguous_groups(inputs, scheme.group_size),
        group_scales,
        multipliers,
        permutation: None,
    })
}

/// Converts little-endian f16 to f32, several at a time if the processor supports it.
pub fn f16_to_f32(bytes: &[u8]) -> Vec<f32> {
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

fn decode_blocks<const BYTES: usize, const VALUES: usize>(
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

fn f16_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

fn q4_0(b: &[u8; 18], out: &mut [f32; 32]) {
    let scale = f16_at(b, 0);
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
    let scale = f16_at(b, 0);
    let minimum = f16_at(b, 2);
    for i in 0..16 {
        let byte = b[4 + i];
        out[i] = (byte & 15) as f32 * scale + minimum;
        out[16 + i] = (byte >> 4) as f32 * scale + minimum;
    }
}

fn q8_0(b: &[u8; 34], out: &mut [f32; 32]) {
    let scale = f16_at(b, 0);
    for i in 0..32 {
        out[i] = b[2 + i] as i8 as f32 * scale;
    }
}

/// The multipliers of all sub-blocks so far.
type SubBlockMultipliers = Vec<[i8; 2]>;

/// Copies `count` bits of each byte, starting at bit `shift`, into the byte's code, starting at bit `to`.
#[inline(always)]
fn unpack_bits(codes: &mut [u8], bytes: &[u8], shift: usize, count: usize, to: usize) {
    for (code, byte) in codes.iter_mut().zip(bytes) {
        *code |= (byte >> shift & ((1 << count) - 1)) << to;
    }
}

/// Fills the first half of `codes` with low nibbles, and the second with high ones.
#[inline(always)]
fn unpack_nibbles(codes: &mut [u8], bytes: &[u8]) {
    let (low, high) = codes.split_at_mut(codes.len() / 2);
    unpack_bits(low, bytes, 0, 4, 0);
    unpack_bits(high, bytes, 4, 4, 0);
}

/// Reads 32 fifth bits, followed by 32 nibbles.
fn unpack_five_bits(codes: &mut [u8], bytes: &[u8]) {
    unpack_nibbles(codes, &bytes[4..]);
    for (i, code) in codes[..32].iter_mut().enumerate() {
        *code |= (bytes[i / 8] >> (i % 8) & 1) << 4;
    }
}

fn scale_with_zero_point(block: &[u8], at: usize, zero: u8) -> GroupScale {
    let scale = f16_at(block, at);
    GroupScale::ZeroPoint { scale, zero }
}

/// Reads a scale, followed by a minimum that is multiplied by `sign`.
fn scale_with_minimum(block: &[u8], at: usize, sign: f32) -> GroupScale {
    GroupScale::Minimum {
        scale: f16_at(block, at),
        minimum: sign * f16_at(block, at + 2),
    }
}

fn q5_0(b: &[u8], codes: &mut [u8], _: &mut SubBlockMultipliers) -> GroupScale {
    unpack_five_bits(codes, &b[2..]);
    scale_with_zero_point(b, 0, 16)
}

fn q5_1(b: &[u8], codes: &mut [u8], _: &mut SubBlockMultipliers) -> GroupScale {
    unpack_five_bits(codes, &b[4..]);
    scale_with_minimum(b, 0, 1.0)
}

fn q2_k(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    for (sub_block, codes) in codes.as_chunks_mut::<16>().0.iter_mut().enumerate() {
        multipliers.push([b[sub_block] & 15, b[sub_block] >> 4].map(u8::cast_signed));
        let (packed, shift) = locate_two_bits(&b[16..80], sub_block);
        unpack_bits(codes, packed, shift, 2, 0);
    }
    scale_with_minimum(b, 80, -1.0)
}

fn q3_k(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    let packed_scales = &b[96..108];
    for (sub_block, codes) in codes.as_chunks_mut::<16>().0.iter_mut().enumerate() {
        // Each scale has six bits: four in the first eight bytes and two in the last four.
        let low = packed_scales[sub_block % 8] >> (sub_block / 8 * 4) & 15;
        let high = packed_scales[8 + sub_block % 4] >> (sub_block / 4 * 2) & 3;
        multipliers.push([(low | high << 4).cast_signed() - 32; 2]);
        let (packed, shift) = locate_two_bits(&b[32..96], sub_block);
        unpack_bits(codes, packed, shift, 2, 0);
        unpack_bits(codes, &b[sub_block % 2 * 16..][..16], sub_block / 2, 1, 2);
    }
    scale_with_zero_point(b, 108, 4)
}

/// Finds the two low bits of a sub-block of 16 values in 64 packed bytes: returns its 16 bytes and the shift.
///
/// Each half of the bytes contains 128 values: eight sub-blocks share 32 bytes, two side by side.
fn locate_two_bits(packed: &[u8], sub_block: usize) -> (&[u8], usize) {
    let half = sub_block / 8;
    let inside = sub_block % 8;
    (
        &packed[32 * half + 16 * (inside % 2)..][..16],
        inside / 2 * 2,
    )
}

/// The values that the four bits of IQ4 stand for. They are not evenly spaced, but closer where
/// weights are dense.
const IQ4_CODEBOOK: [i8; 16] = [
    -127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113,
];

fn iq4_nl(b: &[u8], codes: &mut [u8], _: &mut SubBlockMultipliers) -> GroupScale {
    unpack_iq4(codes, &b[2..]);
    scale_with_zero_point(b, 0, 128)
}

fn iq4_xs(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    for (sub_block, codes) in codes.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        let low = b[4 + sub_block / 2] >> (sub_block % 2 * 4) & 15;
        let high = b[2 + sub_block / 4] >> (sub_block % 4 * 2) & 3;
        multipliers.push([(low | high << 4).cast_signed() - 32; 2]);
        unpack_iq4(codes, &b[8 + 16 * sub_block..]);
    }
    scale_with_zero_point(b, 0, 128)
}

fn unpack_iq4(codes: &mut [u8], bytes: &[u8]) {
    unpack_nibbles(codes, bytes);
    for code in codes {
        *code = IQ4_CODEBOOK[usize::from(*code)].cast_unsigned() ^ 128;
    }
}

/// The multipliers have six bits. Four pairs are stored whole, the other four in pieces. The nibbles
/// end the block, as in Q5_K.
fn q4_k(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    let packed = &b[4..16];
    for sub_block in 0..8 {
        let pair = match sub_block {
            0..4 => [packed[sub_block] & 63, packed[sub_block + 4] & 63],
            _ => [
                packed[sub_block + 4] & 15 | (packed[sub_block - 4] >> 6) << 4,
                packed[sub_block + 4] >> 4 | (packed[sub_block] >> 6) << 4,
            ],
        };
        multipliers.push(pair.map(u8::cast_signed));
    }
    for (codes, bytes) in codes
        .as_chunks_mut::<64>()
        .0
        .iter_mut()
        .zip(b[b.len() - 128..].as_chunks::<32>().0)
    {
        unpack_nibbles(codes, bytes);
    }
    scale_with_minimum(b, 0, -1.0)
}

fn q5_k(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    for (sub_block, codes) in codes.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        unpack_bits(codes, &b[16..48], sub_block, 1, 4);
    }
    q4_k(b, codes, multipliers)
}

fn q6_k(b: &[u8], codes: &mut [u8], multipliers: &mut SubBlockMultipliers) -> GroupScale {
    multipliers.extend(b[192..208].iter().map(|scale| [scale.cast_signed(); 2]));
    for (half, codes) in codes.as_chunks_mut::<128>().0.iter_mut().enumerate() {
        unpack_nibbles(codes, &b[64 * half..][..64]);
        for (quarter, codes) in codes.as_chunks_mut::<32>().0.iter_mut().enumerate() {
            unpack_bits(codes, &b[128 + 32 * half..][..32], 2 * quarter, 2, 4);
        }
    }
    scale_with_zero_point(b, 208, 32)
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
        for ggml_type in GgmlType::ALL {
            let golden = golden
                .get(ggml_type.name())
                .unwrap_or_else(|| panic!("no golden blocks of {ggml_type}"));
            let expected: Vec<f32> = hex(&golden.f32)
                .as_chunks()
                .0
                .iter()
                .map(|b| f32::from_le_bytes(*b))
                .collect();
            let found = dequantize(*ggml_type, &hex(&golden.bytes));
            assert_eq!(found.len(), expected.len(), "{ggml_type}");
            for (i, (a, b)) in found.iter().zip(&expected).enumerate() {
                assert_eq!(
                    a.to_bits(),
                    b.to_bits(),
                    "{ggml_type} value {i}: {a} and {b}"
                );
            }
        }
    }

    #[test]
    fn incomplete_blocks_have_no_values() {
        assert!(
            GgmlType::ALL
                .iter()
                .all(|ggml_type| dequantize(*ggml_type, &[0]).is_empty())
        );
    }
}
