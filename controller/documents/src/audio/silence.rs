//! Voice activity detection: recognizes audio that cannot be speech, because speech models hallucinate words for it.
//!
//! Speech rises above the background at many frequencies at once, for at least a syllable. Silence,
//! hiss and hum never rise, a telephone's tones have one or two frequencies, and clicks are too short.
//! Everything else, music included, is left to the model.

use std::f32::consts::PI;

use symphonia::core::dsp::complex::Complex;
use symphonia::core::dsp::fft::Fft;

/// The samples of a frame: 32 ms. Frames overlap by half.
const FFT_FRAME_SAMPLES: usize = 512;

/// The bins from 94 Hz to 4 kHz.
const FIRST_SPEECH_FFT_BIN: usize = 3;
const SPEECH_FFT_BIN_COUNT: usize = 125;

/// The noise floor of a bin is the power that it exceeds in four frames of five. Steady noise exceeds its floor by this
/// factor in 1 % of the frames.
const MIN_SPEECH_TO_NOISE_RATIO: f32 = 20.0;

/// Quantization to 16 bits causes less power than this.
const MIN_SPEECH_BIN_POWER: f32 = 2000.0;

/// Beyond this many bins, a tone leaks less than this share of its power.
const AUDIO_TONE_HALF_WIDTH_FFT_BINS: usize = 3;
const MAX_TONE_LEAKAGE_POWER_RATIO: f32 = 1e-3;

/// The frames of a short syllable: 80 ms. A click spans three frames.
const MIN_SYLLABLE_FRAMES: usize = 5;

type PowerSpectrum = [f32; SPEECH_FFT_BIN_COUNT];

/// Examines a piece of what [`super::decode`] returns. It takes as much memory as the piece.
pub fn may_have_speech(pcm: &[u8]) -> bool {
    let spectra = power_spectra(pcm.as_chunks().0);
    if spectra.len() < MIN_SYLLABLE_FRAMES {
        return false;
    }
    let thresholds: PowerSpectrum = std::array::from_fn(|bin| {
        let mut powers: Vec<f32> = spectra.iter().map(|spectrum| spectrum[bin]).collect();
        let (_, noise_floor, _) = powers.select_nth_unstable_by(spectra.len() / 5, f32::total_cmp);
        (MIN_SPEECH_TO_NOISE_RATIO * *noise_floor).max(MIN_SPEECH_BIN_POWER)
    });
    spectra
        .split(|spectrum| !is_broadband(spectrum, &thresholds))
        .any(|run| run.len() >= MIN_SYLLABLE_FRAMES)
}

fn power_spectra(samples: &[[u8; 2]]) -> Vec<PowerSpectrum> {
    let hann: [f32; FFT_FRAME_SAMPLES] =
        std::array::from_fn(|at| (PI * at as f32 / FFT_FRAME_SAMPLES as f32).sin().powi(2));
    let mut fft = Fft::new(FFT_FRAME_SAMPLES);
    let spectrum = |frame: &[[u8; 2]]| {
        let sample = |at: usize| hann[at] * f32::from(i16::from_le_bytes(frame[at]));
        let mut bins: [_; FFT_FRAME_SAMPLES] =
            std::array::from_fn(|at| Complex::new(sample(at), 0.0));
        fft.fft_inplace(&mut bins);
        std::array::from_fn(|bin| bins[FIRST_SPEECH_FFT_BIN + bin].norm_sqr())
    };
    samples
        .windows(FFT_FRAME_SAMPLES)
        .step_by(FFT_FRAME_SAMPLES / 2)
        .map(spectrum)
        .collect()
}

/// Whether more than two tones rise above the noise floor.
fn is_broadband(spectrum: &PowerSpectrum, thresholds: &PowerSpectrum) -> bool {
    let mut loud_bins: Vec<usize> = (0..SPEECH_FFT_BIN_COUNT)
        .filter(|bin| spectrum[*bin] > thresholds[*bin])
        .collect();
    for _ in 0..2 {
        let by_power = |a: &usize, b: &usize| spectrum[*a].total_cmp(&spectrum[*b]);
        let Some(tone) = loud_bins.iter().copied().max_by(by_power) else {
            return false;
        };
        loud_bins.retain(|bin| {
            bin.abs_diff(tone) > AUDIO_TONE_HALF_WIDTH_FFT_BINS
                && spectrum[*bin] > MAX_TONE_LEAKAGE_POWER_RATIO * spectrum[tone]
        });
    }
    loud_bins.len() >= 2
}
