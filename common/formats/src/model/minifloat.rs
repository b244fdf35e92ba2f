//! FP8 and FP4 formats, named by their bits of exponent and mantissa. All are exact in f32.
//!
//! Source: OCP Microscaling Formats (MX) Specification 1.0, section 5.3.

/// Decodes FP8 E4M3, the variant without infinities; its largest value is 448.
pub fn e4m3(code: u8) -> f32 {
    let magnitude = match code & 0x7f {
        0x7f => f32::NAN,
        subnormal @ 0..8 => f32::from(subnormal) / 512.0,
        normal => f32::from_bits((u32::from(normal) << 20) + (120 << 23)),
    };
    f32::from_bits(magnitude.to_bits() | u32::from(code & 0x80) << 24)
}

/// Decodes the two FP4 codes in a byte, the low nibble first.
pub fn e2m1(byte: u8) -> [f32; 2] {
    // The negative zero loses its sign, as in ggml.
    const E2M1_VALUES: [f32; 16] = [
        0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0,
    ];
    [byte & 15, byte >> 4].map(|code| E2M1_VALUES[usize::from(code)])
}

/// Decodes an E8M0 scale, which is a power of two. The format has no zero.
pub fn e8m0(code: u8) -> f32 {
    match code {
        0 => f32::MIN_POSITIVE / 2.0,
        255 => f32::NAN,
        _ => f32::from_bits(u32::from(code) << 23),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_each_range_are_those_of_the_specification() {
        assert_eq!(
            [0, 1, 8, 0x38, 0x78, 0xfe].map(e4m3),
            [0.0, 1.0 / 512.0, 1.0 / 64.0, 1.0, 256.0, -448.0]
        );
        assert_eq!(
            [0, 127, 254].map(|code| e8m0(code).log2()),
            [-127.0, 0.0, 127.0]
        );
        assert_eq!(e2m1(0xf1), [0.5, -6.0]);
        assert!(e4m3(0xff).is_nan() && e8m0(0xff).is_nan());
    }
}
