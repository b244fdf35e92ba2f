//! Decodes GSM 06.10 as telephone systems store it in WAV files.
//!
//! The libraries for it need unsafe bindings or a whole media framework. The arithmetic is the
//! standard's, in 16-bit fixed point, and the tests compare it with libgsm bit for bit.

/// A block has two frames of 260 bits, each field with its lowest bit first.
const GSM_BLOCK_BYTES: usize = 65;
const GSM_FRAME_SAMPLES: usize = 160;
const GSM_SUBFRAME_SAMPLES: usize = 40;
const GSM_MAX_PITCH_LAG_SAMPLES: usize = 120;

/// For each log-area ratio: its bits, its offset, and the inverse of its scale.
const GSM_LOG_AREA_RATIO_CODING: [(usize, i16, i16); 8] = [
    (6, 0, 13107),
    (6, 0, 13107),
    (5, 2048, 13107),
    (5, -2560, 13107),
    (4, 94, 19223),
    (4, -1792, 17476),
    (3, -341, 31454),
    (3, -1144, 29708),
];
const GSM_PITCH_GAINS: [i16; 4] = [3277, 11469, 21299, 32767];
const GSM_DEEMPHASIS_COEFFICIENT: i16 = 28180;

struct GsmDecoder {
    /// The end of the previous frame's excitation, then that of this one.
    excitation: [i16; GSM_MAX_PITCH_LAG_SAMPLES + GSM_FRAME_SAMPLES],
    lag: usize,
    /// The log-area ratios of the previous frame.
    previous_ratios: [i16; 8],
    lattice: [i16; 9],
    last_sample: i16,
}

struct GsmBitReader<'a> {
    block: &'a [u8; GSM_BLOCK_BYTES],
    position: usize,
}

/// Passes each frame to `on_frame`, with samples from -1 to 1. Any bytes are valid.
pub fn decode<E>(
    blocks: &[u8],
    mut on_frame: impl FnMut(&[f32]) -> Result<(), E>,
) -> Result<(), E> {
    let mut decoder = GsmDecoder {
        excitation: [0; _],
        lag: GSM_SUBFRAME_SAMPLES,
        previous_ratios: [0; _],
        lattice: [0; _],
        last_sample: 0,
    };
    for block in blocks.as_chunks().0 {
        let mut bits = GsmBitReader { block, position: 0 };
        on_frame(&decoder.decode_frame(&mut bits))?;
        on_frame(&decoder.decode_frame(&mut bits))?;
    }
    Ok(())
}

impl GsmDecoder {
    fn decode_frame(&mut self, bits: &mut GsmBitReader<'_>) -> [f32; GSM_FRAME_SAMPLES] {
        let ratios = GSM_LOG_AREA_RATIO_CODING.map(|(width, offset, scale)| {
            let signed = bits.read(width) - (1 << (width - 1));
            multiply_q15(scale, (signed << 10).saturating_sub(2 * offset)).saturating_mul(2)
        });
        self.excitation.copy_within(GSM_FRAME_SAMPLES.., 0);
        for start in (GSM_MAX_PITCH_LAG_SAMPLES..GSM_MAX_PITCH_LAG_SAMPLES + GSM_FRAME_SAMPLES)
            .step_by(GSM_SUBFRAME_SAMPLES)
        {
            self.decode_excitation(start, bits);
        }

        let previous = std::mem::replace(&mut self.previous_ratios, ratios);
        std::array::from_fn(|at| {
            let mut sample = self.excitation[GSM_MAX_PITCH_LAG_SAMPLES + at];
            for stage in (0..8).rev() {
                let factor = reflection_coefficient(previous[stage], ratios[stage], at);
                let delayed = self.lattice[stage];
                sample = sample.saturating_sub(multiply_q15(factor, delayed));
                self.lattice[stage + 1] = delayed.saturating_add(multiply_q15(factor, sample));
            }
            self.lattice[0] = sample;
            self.last_sample =
                sample.saturating_add(multiply_q15(self.last_sample, GSM_DEEMPHASIS_COEFFICIENT));
            f32::from(self.last_sample.saturating_mul(2) & !7) / 32_768.0
        })
    }

    /// A subframe's excitation is an echo of the earlier one, plus a pulse at every third sample.
    fn decode_excitation(&mut self, start: usize, bits: &mut GsmBitReader<'_>) {
        let lag = bits.read(7) as usize;
        if (GSM_SUBFRAME_SAMPLES..=GSM_MAX_PITCH_LAG_SAMPLES).contains(&lag) {
            self.lag = lag;
        }
        let gain = GSM_PITCH_GAINS[bits.read(2) as usize];
        for at in start..start + GSM_SUBFRAME_SAMPLES {
            self.excitation[at] = multiply_q15(gain, self.excitation[at - self.lag]);
        }

        let first = start + bits.read(2) as usize;
        let (scale, shift) = decode_amplitude(bits.read(6));
        for sample in self.excitation[first..].iter_mut().step_by(3).take(13) {
            let pulse = multiply_q15(scale, (2 * bits.read(3) - 7) << 12);
            *sample = sample.saturating_add((pulse + ((1 << shift) >> 1)) >> shift);
        }
    }
}

impl GsmBitReader<'_> {
    fn read(&mut self, count: usize) -> i16 {
        let positions = self.position..self.position + count;
        self.position += count;
        let bit = |at: usize| i16::from((self.block[at / 8] >> (at % 8)) & 1);
        positions.rev().fold(0, |value, at| 2 * value + bit(at))
    }
}

/// Expands the 6-bit floating-point amplitude of pulses into a factor and a shift to the right.
fn decode_amplitude(code: i16) -> (i16, i16) {
    let mut exponent = (code / 8 - 1).max(0);
    let mut mantissa = code - 8 * exponent;
    while mantissa < 8 {
        mantissa = 2 * mantissa + 1;
        exponent -= 1;
    }
    (2048 * mantissa + 2047, 6 - exponent)
}

/// The reflection coefficient for a sample. The start of a frame blends in from the previous one.
fn reflection_coefficient(previous: i16, current: i16, at: usize) -> i16 {
    let quarters = (previous >> 2) + (current >> 2);
    let ratio = match at {
        0..13 => quarters + (previous >> 1),
        13..27 => (previous >> 1) + (current >> 1),
        27..40 => quarters + (current >> 1),
        _ => current,
    };
    let magnitude = match ratio.saturating_abs() {
        small @ ..11059 => 2 * small,
        medium @ 11059..20070 => medium + 11059,
        large => (large >> 2).saturating_add(26112),
    };
    magnitude * ratio.signum()
}

/// Multiplies two fractions of 15 bits, and rounds.
fn multiply_q15(a: i16, b: i16) -> i16 {
    ((i32::from(a) * i32::from(b) + (1 << 14)) >> 15) as i16
}
