//! The log-mel spectrogram that Whisper's encoder reads, as in transformers' `WhisperFeatureExtractor`.
//!
//! The Fourier transform of 400 samples is a matmul with a fixed matrix, which takes a hundredth of the encoder's time.

use std::f64::consts::TAU;

use izar_formats::model::whisper::{AUDIO_CHUNK_SAMPLES, SAMPLE_RATE_HZ};
use izar_kernels::PackedWeightFormat;
use izar_kernels::cpu::PackedLinear;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::pack::PackedWeights;

/// The samples of a frame (25 ms), and those between two frames (10 ms).
const FFT_FRAME_SAMPLES: usize = 400;
const FFT_HOP_SAMPLES: usize = 160;

/// The frequencies of a frame.
const FFT_FREQUENCY_BINS: usize = FFT_FRAME_SAMPLES / 2 + 1;

pub struct LogMelExtractor {
    isa: Isa,
    /// The real and the imaginary part of each frequency, under a Hann window.
    fourier: PackedLinear,
    mel_filters: PackedLinear,
}

impl LogMelExtractor {
    pub fn new(isa: Isa, mel_bins: usize) -> Self {
        let layer = |outputs: usize, inputs: usize, weight: &dyn Fn(usize, usize) -> f64| {
            let all = (0..outputs * inputs).map(|at| weight(at / inputs, at % inputs) as f32);
            let weights = PackedWeights::from_rows(
                PackedWeightFormat::F32,
                &all.collect::<Vec<_>>(),
                outputs,
                inputs,
            );
            PackedLinear {
                weights,
                bias: None,
                activation_terms: 1,
            }
        };
        let wave = |output: usize, sample: usize| {
            let phase = TAU * sample as f64 / FFT_FRAME_SAMPLES as f64;
            let (sin, cos) = (phase * (output / 2) as f64).sin_cos();
            (1.0 - phase.cos()) / 2.0 * [cos, sin][output % 2]
        };
        // Triangles with the same area, evenly spaced on the mel scale up to 8 kHz.
        let triangle = |mel: usize, bin: usize| {
            let top = 15.0 + 27.0 * 8.0_f64.ln() / 6.4_f64.ln();
            let [low, peak, high] =
                [0, 1, 2].map(|at| mel_to_hertz(top * (mel + at) as f64 / (mel_bins + 1) as f64));
            let frequency = (bin * SAMPLE_RATE_HZ) as f64 / FFT_FRAME_SAMPLES as f64;
            let height = ((frequency - low) / (peak - low)).min((high - frequency) / (high - peak));
            height.max(0.0) * 2.0 / (high - low)
        };
        Self {
            isa,
            fourier: layer(2 * FFT_FREQUENCY_BINS, FFT_FRAME_SAMPLES, &wave),
            mel_filters: layer(mel_bins, FFT_FREQUENCY_BINS, &triangle),
        }
    }

    /// Returns `[3000, mel_bins]`, roughly from -1 to 1. Audio of less than 30 s is padded with silence.
    pub fn spectrogram(&self, samples: &[i16]) -> Vec<f32> {
        let sample = |shifted: usize| {
            // Frames are centred, and the audio is mirrored at both ends.
            let at = shifted.abs_diff(FFT_FRAME_SAMPLES / 2);
            let at = at.min(2 * (AUDIO_CHUNK_SAMPLES - 1) - at);
            samples.get(at).map_or(0.0, |x| f32::from(*x) / 32_768.0)
        };
        let padded: Vec<f32> = (0..AUDIO_CHUNK_SAMPLES - FFT_HOP_SAMPLES + FFT_FRAME_SAMPLES)
            .map(sample)
            .collect();
        let frames = padded
            .windows(FFT_FRAME_SAMPLES)
            .step_by(FFT_HOP_SAMPLES)
            .collect::<Vec<_>>()
            .concat();

        let spectrum = self.fourier.forward(self.isa, &frames, None);
        let power: Vec<f32> = spectrum
            .as_chunks()
            .0
            .iter()
            .map(|[re, im]| re * re + im * im)
            .collect();
        let mut bands = self.mel_filters.forward(self.isa, &power, None);
        bands.iter_mut().for_each(|x| *x = x.max(1e-10).log10());
        let floor = bands.iter().fold(f32::MIN, |max, x| max.max(*x)) - 8.0;
        bands
            .iter_mut()
            .for_each(|x| *x = (x.max(floor) + 4.0) / 4.0);
        bands
    }
}

/// Slaney's mel scale: linear up to 1 kHz, logarithmic above.
fn mel_to_hertz(mel: f64) -> f64 {
    if mel < 15.0 {
        mel * 200.0 / 3.0
    } else {
        1000.0 * 6.4_f64.powf((mel - 15.0) / 27.0)
    }
}
