//! Separates recordings that were joined with `cat` or `copy /b`, and corrects the header of a WAV file
//! whose recorder was interrupted.

use super::{Error, damaged};

/// The first bytes of a WebM file.
const EBML_MAGIC: &[u8] = b"\x1a\x45\xdf\xa3";

/// The format tags in a WAV file.
const WAVE_FORMAT_GSM610: u16 = 0x31;
const WAVE_FORMAT_MP3: u16 = 0x55;

/// One of the recordings that were concatenated into a file.
pub enum RecordingInConcatenatedFile<'a> {
    Gsm {
        rate: u32,
        blocks: &'a [u8],
    },
    /// A file for Symphonia.
    Other(Vec<u8>),
}

/// A chunk of a WAV file, whose content may be shorter than its `length`.
struct RiffChunk<'a> {
    id: &'a [u8; 4],
    length: usize,
    /// From the start of its content to the end of the file.
    rest: &'a [u8],
}

/// Takes the first recording from a file that is not empty.
pub fn take_recording<'a>(file: &mut &'a [u8]) -> Result<RecordingInConcatenatedFile<'a>, Error> {
    let next_start = if is_wav(file) {
        (12..file.len()).find(|at| is_wav(&file[*at..]))
    } else if is_webm(file) {
        (1..file.len()).find(|at| is_webm(&file[*at..]))
    } else {
        None
    };
    let (recording, rest) = file.split_at(next_start.unwrap_or(file.len()));
    *file = rest;
    match recording {
        _ if is_wav(recording) => repair_wav(recording),
        [b'I', b'D', b'3', ..] | [0xff, 0xe0..=0xff, ..] => Ok(RecordingInConcatenatedFile::Other(
            strip_id3_tags(recording),
        )),
        _ => Ok(RecordingInConcatenatedFile::Other(recording.to_vec())),
    }
}

pub fn is_wav(file: &[u8]) -> bool {
    (file.starts_with(b"RIFF") || file.starts_with(b"RF64")) && file.get(8..12) == Some(b"WAVE")
}

fn is_webm(file: &[u8]) -> bool {
    let is_type = |name: &[u8]| matches!(name, b"webm" | b"matr");
    file.starts_with(EBML_MAGIC) && file.windows(4).take(64).any(is_type)
}

/// Keeps only the `fmt ` and `data` chunks, with their true lengths.
fn repair_wav(file: &[u8]) -> Result<RecordingInConcatenatedFile<'_>, Error> {
    let find = |name: &[u8; 4]| {
        std::iter::successors(RiffChunk::parse(&file[12..]), RiffChunk::next)
            .find(|chunk| chunk.id == name)
            .ok_or_else(|| damaged("its WAV header is incomplete"))
    };
    let format = find(b"fmt ")?.content();
    let Some(fields) = format.first_chunk::<16>() else {
        return Err(damaged("its WAV header is incomplete"));
    };
    let tag = u16::from_le_bytes([fields[0], fields[1]]);
    let rate = u32::from_le_bytes([fields[4], fields[5], fields[6], fields[7]]);
    let block_align = usize::from(u16::from_le_bytes([fields[12], fields[13]])).max(1);

    let data = find(b"data")?;
    let audio = if data.is_finished() {
        data.content()
    } else {
        data.rest
    };
    let blocks = &audio[..audio.len() - audio.len() % block_align];
    match tag {
        WAVE_FORMAT_GSM610 => return Ok(RecordingInConcatenatedFile::Gsm { rate, blocks }),
        WAVE_FORMAT_MP3 => return Ok(RecordingInConcatenatedFile::Other(audio.to_vec())),
        _ => {}
    }
    let content = [
        &b"WAVE"[..],
        &encode_chunk(b"fmt ", format),
        &encode_chunk(b"data", blocks),
    ]
    .concat();
    Ok(RecordingInConcatenatedFile::Other(encode_chunk(
        b"RIFF", &content,
    )))
}

pub fn encode_chunk(id: &[u8; 4], content: &[u8]) -> Vec<u8> {
    let length = (content.len() as u32).to_le_bytes();
    [id, &length, content, &[0][..content.len() % 2]].concat()
}

impl<'a> RiffChunk<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let length = u32::from_le_bytes(*length) as usize;
        Some(Self { id, length, rest })
    }

    fn content(&self) -> &'a [u8] {
        &self.rest[..self.length.min(self.rest.len())]
    }

    fn next(&self) -> Option<Self> {
        Self::parse(self.rest.get(self.length.next_multiple_of(2)..)?)
    }

    /// Whether the chunk is followed by the end of the file, another chunk or an ID3 tag, rather than by more audio.
    fn is_finished(&self) -> bool {
        self.next().is_none_or(|next| {
            let has_valid_id = next.id.iter().all(|byte| (b' '..=b'z').contains(byte));
            has_valid_id && next.length <= next.rest.len()
                || matches!(&next.id[..3], b"ID3" | b"TAG")
        })
    }
}

/// Removes the ID3v2 tags of MP3 files. In the middle of a stream, their cover art would be decoded as audio.
fn strip_id3_tags(mut file: &[u8]) -> Vec<u8> {
    let mut frames = Vec::with_capacity(file.len());
    while let Some((byte, rest)) = file.split_first() {
        file = skip_id3_tag(file).unwrap_or_else(|| {
            frames.push(*byte);
            rest
        });
    }
    frames
}

fn skip_id3_tag(bytes: &[u8]) -> Option<&[u8]> {
    let ([b'I', b'D', b'3', 2..=4, 0, flags, size @ ..], rest) = bytes.split_first_chunk::<10>()?
    else {
        return None;
    };
    let length = size
        .iter()
        .fold(0, |sum, byte| (sum << 7) | usize::from(*byte));
    rest.get(length..)
        .filter(|_| flags & 0x0f == 0 && size.is_ascii())
}
