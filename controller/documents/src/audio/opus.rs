//! Decodes Opus, which browsers record. Symphonia finds its packets, but has no decoder for them.

use rusty_opus::OpusDecoder;

use super::mono::MonoDownmixer;
use super::{DECODED_AUDIO_SAMPLE_RATE_HZ, Error, damaged};

/// The longest packet has 120 ms.
const MAX_OPUS_SAMPLES_PER_CHANNEL: usize = DECODED_AUDIO_SAMPLE_RATE_HZ as usize * 120 / 1000;

pub struct OpusTrackDecoder {
    decoder: OpusDecoder,
    channels: usize,
    /// The frames that the encoder has added at the start, and that are still to be dropped.
    pre_skip: usize,
    interleaved: Vec<f32>,
}

impl OpusTrackDecoder {
    /// `id_header` is the identification header of RFC 7845, section 5.1.
    pub fn new(id_header: &[u8]) -> Result<Self, Error> {
        let Some(&[version, channels, first, second, .., family]) = id_header.get(8..19) else {
            return Err(damaged("its Opus header is missing"));
        };
        let pre_skip_at_48_khz = match version {
            // As MP4 stores it.
            0 => u16::from_be_bytes([first, second]),
            _ => u16::from_le_bytes([first, second]),
        };
        // Surround sound has several streams in each packet.
        if family != 0 && id_header.get(19) != Some(&1) {
            return Err(Error::Codec);
        }
        let channels = usize::from(channels);
        let decoder = OpusDecoder::new(DECODED_AUDIO_SAMPLE_RATE_HZ as i32, channels);
        Ok(Self {
            decoder: decoder.map_err(|_| Error::Codec)?,
            channels,
            pre_skip: usize::from(pre_skip_at_48_khz) * DECODED_AUDIO_SAMPLE_RATE_HZ as usize
                / 48_000,
            interleaved: vec![0.0; MAX_OPUS_SAMPLES_PER_CHANNEL * channels],
        })
    }

    pub fn decode(&mut self, packet: &[u8], downmixer: &mut MonoDownmixer) -> Result<(), Error> {
        if packet.is_empty() {
            return Ok(());
        }
        let decoded =
            self.decoder
                .decode(packet, MAX_OPUS_SAMPLES_PER_CHANNEL, &mut self.interleaved);
        let frames = decoded.map_err(damaged)?;
        let dropped = frames.min(self.pre_skip);
        self.pre_skip -= dropped;
        let samples = &self.interleaved[dropped * self.channels..frames * self.channels];
        downmixer.push(DECODED_AUDIO_SAMPLE_RATE_HZ, self.channels, samples)
    }
}
