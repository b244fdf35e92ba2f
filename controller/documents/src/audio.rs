//! Decodes a recording into the input of speech models: mono PCM at 16 kHz.
//!
//! Symphonia reads the containers and most codecs. It trusts the lengths in a header, which are wrong if a recorder was
//! interrupted or files were concatenated, so `container` corrects them first.

mod container;
mod gsm;
mod mono;
mod opus;
mod silence;
#[cfg(test)]
mod tests;

use std::io::{Cursor, ErrorKind};

use symphonia::core::codecs::audio::well_known::{CODEC_ID_MP3, CODEC_ID_OPUS};
use symphonia::core::codecs::audio::{AudioCodecParameters, AudioDecoder};
use symphonia::core::errors::Error as SymphoniaError;
use symphonia::core::formats::{FormatReader, TrackType};
use symphonia::core::io::MediaSourceStream;
use symphonia::core::packet::Packet;
use symphonia::core::units::Duration;

use container::RecordingInConcatenatedFile;
use mono::MonoDownmixer;
use opus::OpusTrackDecoder;
pub use silence::may_have_speech;

/// The sample rate of the decoded output.
const DECODED_AUDIO_SAMPLE_RATE_HZ: u32 = 16_000;

/// The longest recording, in seconds. Its samples take 230 MB.
const MAX_RECORDING_SECONDS: usize = 2 * 3600;

/// Why a recording cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("its format is not supported; use WAV, FLAC, MP3, M4A, Ogg or WebM")]
    Format,
    #[error(
        "its codec is not supported; use PCM, A-law, µ-law, IMA or Microsoft ADPCM, GSM, FLAC, MP3, AAC-LC, Vorbis, or Opus in mono or stereo"
    )]
    Codec,
    #[error("the recording is damaged: {0}")]
    Damaged(String),
    #[error("the recording is empty")]
    Empty,
    #[error("the recording is longer than two hours; split it")]
    TooLong,
}

/// The audio track that is being decoded.
struct AudioTrack {
    id: u32,
    codec: AudioCodecParameters,
    decoder: TrackDecoder,
    /// The frames that the encoder has added at the end, and that are still to be dropped.
    padding_frames: u64,
    interleaved: Vec<f32>,
}

enum TrackDecoder {
    Opus(Box<OpusTrackDecoder>),
    Symphonia(Box<dyn AudioDecoder>),
}

/// Returns the samples of a file's first audio track as 16-bit little-endian PCM, downmixed to mono.
pub fn decode(file: Vec<u8>) -> Result<Vec<u8>, Error> {
    Ok(decode_samples(&file)?
        .into_iter()
        .flat_map(i16::to_le_bytes)
        .collect())
}

fn decode_samples(mut file: &[u8]) -> Result<Vec<i16>, Error> {
    let mut downmixer = MonoDownmixer::default();
    while !file.is_empty() {
        match container::take_recording(&mut file)? {
            RecordingInConcatenatedFile::Gsm { rate, blocks } => {
                gsm::decode(blocks, |frame| downmixer.push(rate, 1, frame))?
            }
            RecordingInConcatenatedFile::Other(recording) => {
                decode_with_symphonia(recording, &mut downmixer)?
            }
        }
    }
    downmixer.finish()
}

fn decode_with_symphonia(file: Vec<u8>, downmixer: &mut MonoDownmixer) -> Result<(), Error> {
    let is_wav = container::is_wav(&file);
    let stream = MediaSourceStream::new(Box::new(Cursor::new(file)), Default::default());
    let mut format = symphonia::default::get_probe()
        .probe(
            &Default::default(),
            stream,
            Default::default(),
            Default::default(),
        )
        .map_err(|error| match error {
            SymphoniaError::Unsupported(_) if is_wav => Error::Codec,
            _ if is_wav => damaged(error),
            _ => Error::Format,
        })?;
    let mut track = AudioTrack::from_container(&*format)?;
    loop {
        match format.next_packet() {
            Ok(Some(packet)) if packet.track_id == track.id => track.decode(packet, downmixer)?,
            Ok(Some(_)) => {}
            Ok(None) => return Ok(()),
            // The next of several joined Ogg files begins.
            Err(SymphoniaError::ResetRequired) => track = AudioTrack::from_container(&*format)?,
            // A program that writes to a pipe cannot put the true length into the header.
            Err(SymphoniaError::IoError(error)) if error.kind() == ErrorKind::UnexpectedEof => {
                return Ok(());
            }
            Err(error) => return Err(damaged(error)),
        }
    }
}

impl AudioTrack {
    fn from_container(format: &dyn FormatReader) -> Result<Self, Error> {
        let track = format
            .default_track(TrackType::Audio)
            .ok_or(Error::Format)?;
        let codec = track.codec_params.as_ref().and_then(|codec| codec.audio());
        let codec = codec.ok_or(Error::Codec)?.clone();
        Ok(Self {
            id: track.id,
            decoder: TrackDecoder::new(&codec)?,
            codec,
            padding_frames: track.padding.unwrap_or(0).into(),
            interleaved: Vec::new(),
        })
    }

    fn decode(&mut self, mut packet: Packet, downmixer: &mut MonoDownmixer) -> Result<(), Error> {
        if self.codec.codec != CODEC_ID_MP3 {
            return self.decode_once(&packet, downmixer);
        }
        // Symphonia would drop all that lies beyond the length in the header, or beyond its estimate.
        let trimmed = packet.trim_end.get().min(self.padding_frames);
        self.padding_frames -= trimmed;
        packet.trim_end = Duration::from(trimmed);
        match self.decode_once(&packet, downmixer) {
            // A decoder refuses a frame whose rate or channels differ from those of its first one.
            Err(Error::Damaged(_)) => {
                self.decoder = TrackDecoder::new(&self.codec)?;
                self.decode_once(&packet, downmixer)
            }
            result => result,
        }
    }

    fn decode_once(&mut self, packet: &Packet, downmixer: &mut MonoDownmixer) -> Result<(), Error> {
        let decoded = match &mut self.decoder {
            TrackDecoder::Opus(opus) => return opus.decode(&packet.data, downmixer),
            TrackDecoder::Symphonia(decoder) => decoder.decode(packet).map_err(damaged)?,
        };
        self.interleaved.resize(decoded.samples_interleaved(), 0.0);
        decoded.copy_to_slice_interleaved(&mut self.interleaved);
        let channels = decoded.spec().channels().count().max(1);
        downmixer.push(decoded.spec().rate(), channels, &self.interleaved)
    }
}

impl TrackDecoder {
    fn new(codec: &AudioCodecParameters) -> Result<Self, Error> {
        if codec.codec == CODEC_ID_OPUS {
            let id_header = codec.extra_data.as_deref().unwrap_or_default();
            return Ok(Self::Opus(Box::new(OpusTrackDecoder::new(id_header)?)));
        }
        symphonia::default::get_codecs()
            .make_audio_decoder(codec, &Default::default())
            .map(Self::Symphonia)
            .map_err(|_| Error::Codec)
    }
}

fn damaged(reason: impl ToString) -> Error {
    Error::Damaged(reason.to_string())
}
