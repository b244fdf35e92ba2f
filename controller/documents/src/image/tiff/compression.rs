//! Decompresses one strip or tile of a TIFF. It must yield all of its rows.

use std::io::Read;

use hayro_ccitt::{DecodeSettings, EncodingMode};
use weezl::{BitOrder, LzwStatus};

use crate::image::codecs::ParsedJpeg;
use crate::image::{Error, ImageFormat};

pub(super) enum TiffCompression {
    None,
    /// Modified Huffman: Group 3 without EOL codes between rows.
    ModifiedHuffman,
    Group3,
    Group3TwoDimensional,
    Group4,
    Lzw,
    Deflate,
    PackBits,
    Jpeg {
        /// A JPEG without pixels, with the tables that all chunks share. May be empty.
        tables: Vec<u8>,
        is_ycbcr: bool,
    },
}

/// The dimensions of a strip or tile. Each row begins at a byte boundary.
#[derive(Clone, Copy)]
pub(super) struct TiffChunkShape {
    pub columns: usize,
    pub rows: usize,
    pub pixel_bits: usize,
}

/// Collects the rows of a fax, with a set bit for each black pixel.
struct CcittRowCollector {
    columns: usize,
    bits: Vec<u8>,
}

impl TiffChunkShape {
    pub fn row_bytes(self) -> usize {
        (self.columns * self.pixel_bits).div_ceil(8)
    }

    pub fn bytes(self) -> usize {
        self.rows * self.row_bytes()
    }
}

impl TiffCompression {
    pub fn takes_predictor(&self) -> bool {
        matches!(self, Self::Lzw | Self::Deflate)
    }

    /// Returns exactly `shape.bytes()`.
    pub fn decompress(&self, data: &[u8], shape: TiffChunkShape) -> Result<Vec<u8>, Error> {
        let mut samples = match self {
            Self::None => data[..data.len().min(shape.bytes())].to_vec(),
            Self::ModifiedHuffman | Self::Group3 => {
                self.decode_ccitt(data, shape, EncodingMode::Group3_1D)?
            }
            Self::Group3TwoDimensional => {
                self.decode_ccitt(data, shape, EncodingMode::Group3_2D)?
            }
            Self::Group4 => self.decode_ccitt(data, shape, EncodingMode::Group4)?,
            Self::Lzw => decode_lzw(data, shape.bytes()),
            Self::Deflate => decode_deflate(data, shape.bytes())?,
            Self::PackBits => decode_pack_bits(data, shape.bytes()),
            Self::Jpeg { tables, is_ycbcr } => decode_jpeg(tables, *is_ycbcr, data, shape)?,
        };
        if samples.len() < shape.bytes() {
            return Err(ImageFormat::Tiff.damaged("rows are missing"));
        }
        samples.truncate(shape.bytes());
        Ok(samples)
    }

    fn decode_ccitt(
        &self,
        data: &[u8],
        shape: TiffChunkShape,
        encoding: EncodingMode,
    ) -> Result<Vec<u8>, Error> {
        let settings = DecodeSettings {
            columns: shape.columns as u32,
            rows: shape.rows as u32,
            end_of_block: true,
            end_of_line: false,
            rows_are_byte_aligned: matches!(self, Self::ModifiedHuffman),
            encoding,
            strict: true,
            cancel: None,
        };
        let mut rows = CcittRowCollector {
            columns: shape.columns,
            bits: Vec::new(),
        };
        hayro_ccitt::decode(data, &mut rows, &settings)
            .map_err(|error| ImageFormat::Tiff.damaged(error))?;
        Ok(rows.bits)
    }
}

impl hayro_ccitt::Decoder for CcittRowCollector {
    fn push_row(&mut self, changes: &[u32]) {
        let start = self.bits.len();
        self.bits.resize(start + self.columns.div_ceil(8), 0);
        for run in changes.chunks(2) {
            let end = run.get(1).map_or(self.columns, |end| *end as usize);
            for x in run[0] as usize..end {
                self.bits[start + x / 8] |= 0x80 >> (x % 8);
            }
        }
    }
}

/// Returns what can be decoded, up to `max_bytes`. Many programs omit the end-of-information code.
fn decode_lzw(mut data: &[u8], max_bytes: usize) -> Vec<u8> {
    let mut decoder = weezl::decode::Configuration::with_tiff_size_switch(BitOrder::Msb, 8)
        .with_yield_on_full_buffer(true)
        .build();
    let mut samples = vec![0; max_bytes];
    let mut filled = 0;
    while filled < max_bytes {
        let step = decoder.decode_bytes(data, &mut samples[filled..]);
        data = &data[step.consumed_in..];
        filled += step.consumed_out;
        if !matches!(step.status, Ok(LzwStatus::Ok)) {
            break;
        }
    }
    samples.truncate(filled);
    samples
}

fn decode_deflate(data: &[u8], bytes: usize) -> Result<Vec<u8>, Error> {
    // Asking for one byte more reaches the checksum.
    let mut samples = Vec::with_capacity(bytes + 1);
    flate2::bufread::ZlibDecoder::new(data)
        .take(bytes as u64 + 1)
        .read_to_end(&mut samples)
        .map_err(|error| ImageFormat::Tiff.damaged(error))?;
    Ok(samples)
}

fn decode_pack_bits(mut data: &[u8], bytes: usize) -> Vec<u8> {
    let mut samples = Vec::with_capacity(bytes);
    while samples.len() < bytes
        && let Some(&count) = data.split_off_first()
    {
        let count = usize::from(count);
        let (run_len, repeats) = match count {
            ..128 => (count + 1, 1),
            128 => (0, 0),
            _ => (1, 257 - count),
        };
        let Some(run) = data.split_off(..run_len) else {
            break;
        };
        (0..repeats).for_each(|_| samples.extend_from_slice(run));
    }
    samples
}

fn decode_jpeg(
    tables: &[u8],
    is_ycbcr: bool,
    data: &[u8],
    shape: TiffChunkShape,
) -> Result<Vec<u8>, Error> {
    let stream = match (
        tables.strip_suffix(b"\xff\xd9"),
        data.strip_prefix(b"\xff\xd8"),
    ) {
        (Some(tables), Some(data)) => [tables, data].concat(),
        _ => data.to_vec(),
    };
    let jpeg = ParsedJpeg::open(&stream)?;
    let size = jpeg.size;
    let samples = if is_ycbcr {
        jpeg.into_rgb()?
    } else {
        jpeg.into_samples()?
    };
    if size.width as usize != shape.columns || samples.len() != size.pixels() * shape.pixel_bits / 8
    {
        return Err(ImageFormat::Tiff.damaged("a strip has another shape than its tags say"));
    }
    Ok(samples)
}
