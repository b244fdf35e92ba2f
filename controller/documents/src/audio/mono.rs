//! Downmixes decoded audio to mono, and resamples it.

use rubato::audioadapter_buffers::direct::InterleavedSlice;
use rubato::{Async, FixedAsync, Indexing, Resampler, SincInterpolationParameters};

use super::{DECODED_AUDIO_SAMPLE_RATE_HZ, Error, MAX_RECORDING_SECONDS, damaged};

/// The number of samples that are resampled at once.
const RESAMPLER_CHUNK_SAMPLES: usize = 4096;

/// One of two channels has inverted polarity if their difference has this many times the energy of their sum. With one
/// speaker on each channel, both energies are equal.
const PHASE_INVERSION_ENERGY_RATIO: f32 = 4.0;

/// Collects a recording as mono samples. Its sample rate and channel count may change midway.
#[derive(Default)]
pub struct MonoDownmixer {
    /// The output from before the last change of the sample rate.
    earlier_samples: Vec<i16>,
    converter: Option<SampleRateConverter>,
    /// The energy of the sum and of the difference of two channels, over about the last second.
    sum_energy: f32,
    difference_energy: f32,
}

/// Resamples one channel to [`DECODED_AUDIO_SAMPLE_RATE_HZ`] as it arrives, because a long one would not fit into memory.
struct SampleRateConverter {
    input_rate: u32,
    /// `None` if the input already has the output's rate.
    resampler: Option<Async<f32>>,
    pending_input: Vec<f32>,
    /// How many input samples have been pushed.
    input_count: usize,
    samples: Vec<i16>,
}

impl MonoDownmixer {
    pub fn push(&mut self, rate: u32, channels: usize, interleaved: &[f32]) -> Result<(), Error> {
        let is_inverted = channels == 2 && self.is_inverted(rate, interleaved.as_chunks().0);
        if let Some(previous) = self
            .converter
            .take_if(|converter| converter.input_rate != rate)
        {
            self.earlier_samples.extend(previous.finish()?);
        }
        let converter = match &mut self.converter {
            Some(converter) => converter,
            none => none.insert(SampleRateConverter::new(rate)?),
        };
        converter.push(interleaved.chunks_exact(channels).map(|frame| match frame {
            [left, right] if is_inverted => (left - right) / 2.0,
            _ => frame.iter().sum::<f32>() / channels as f32,
        }))?;
        if self.earlier_samples.len() + converter.samples.len()
            > MAX_RECORDING_SECONDS * DECODED_AUDIO_SAMPLE_RATE_HZ as usize
        {
            return Err(Error::TooLong);
        }
        Ok(())
    }

    pub fn finish(self) -> Result<Vec<i16>, Error> {
        let mut samples = self.converter.ok_or(Error::Empty)?.finish()?;
        samples.splice(..0, self.earlier_samples);
        if samples.is_empty() {
            return Err(Error::Empty);
        }
        Ok(samples)
    }

    /// A balanced microphone in a stereo socket gives channels whose mean is silence.
    fn is_inverted(&mut self, rate: u32, frames: &[[f32; 2]]) -> bool {
        let decay = (-(frames.len() as f32) / rate as f32).exp();
        self.sum_energy *= decay;
        self.difference_energy *= decay;
        for [left, right] in frames {
            self.sum_energy += (left + right).powi(2);
            self.difference_energy += (left - right).powi(2);
        }
        self.difference_energy > PHASE_INVERSION_ENERGY_RATIO * self.sum_energy
    }
}

impl SampleRateConverter {
    fn new(input_rate: u32) -> Result<Self, Error> {
        if !(4_000..=384_000).contains(&input_rate) {
            return Err(damaged(format!("it claims {input_rate} samples a second")));
        }
        let ratio = f64::from(DECODED_AUDIO_SAMPLE_RATE_HZ) / f64::from(input_rate);
        let filter = SincInterpolationParameters::default();
        let new = || {
            Async::new_sinc(
                ratio,
                1.0,
                &filter,
                RESAMPLER_CHUNK_SAMPLES,
                1,
                FixedAsync::Input,
            )
        };
        Ok(Self {
            input_rate,
            resampler: (input_rate != DECODED_AUDIO_SAMPLE_RATE_HZ)
                .then(new)
                .transpose()
                .map_err(damaged)?,
            pending_input: Vec::new(),
            input_count: 0,
            samples: Vec::new(),
        })
    }

    fn push(&mut self, samples: impl ExactSizeIterator<Item = f32>) -> Result<(), Error> {
        self.input_count += samples.len();
        self.pending_input.extend(samples);
        while self.pending_input.len() >= RESAMPLER_CHUNK_SAMPLES {
            self.convert_chunk()?;
        }
        Ok(())
    }

    /// Converts the next chunk, padded with silence.
    fn convert_chunk(&mut self) -> Result<(), Error> {
        self.pending_input
            .resize(self.pending_input.len().max(RESAMPLER_CHUNK_SAMPLES), 0.0);
        let mut chunk: Vec<f32> = self
            .pending_input
            .drain(..RESAMPLER_CHUNK_SAMPLES)
            .collect();
        if let Some(resampler) = &mut self.resampler {
            let capacity = resampler.output_frames_max();
            let mut converted = vec![0.0; capacity];
            let from =
                InterleavedSlice::new(&chunk, 1, RESAMPLER_CHUNK_SAMPLES).map_err(damaged)?;
            let mut to = InterleavedSlice::new_mut(&mut converted, 1, capacity).map_err(damaged)?;
            let (_, count) = resampler
                .process_into_buffer(&from, &mut to, None::<&Indexing>)
                .map_err(damaged)?;
            converted.truncate(count);
            chunk = converted;
        }
        let rounded = chunk.iter().map(|x| (x * 32_768.0).round() as i16);
        self.samples.extend(rounded);
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<i16>, Error> {
        let (delay, ratio) = self.resampler.as_ref().map_or((0, 1.0), |resampler| {
            (resampler.output_delay(), resampler.resample_ratio())
        });
        let end = delay + (self.input_count as f64 * ratio) as usize;
        while self.samples.len() < end {
            self.convert_chunk()?;
        }
        self.samples.truncate(end);
        self.samples.drain(..delay);
        Ok(self.samples)
    }
}
