//! Reads the pages of a TIFF.
//!
//! The `tiff` crate reads the tags. The strips and tiles are put together here, because it lacks much of
//! what scanners and fax servers write: Group 3, reversed bits, palettes, and JPEG in its older form.

mod compression;

use std::io::Cursor;

use ::tiff::decoder::ifd::Value;
use ::tiff::decoder::{ChunkType, Decoder};
use ::tiff::tags::Tag;
use izar_common::image::ImageSize;

use super::codecs::ParsedJpeg;
use super::samples::{AlphaMode, PixelColourModel, PixelLayout};
use super::{DecodedPicture, Error, ImageFormat};
use compression::{TiffChunkShape, TiffCompression};

const TIFF_TAG_T4_OPTIONS: Tag = Tag::Unknown(292);
const TIFF_TAG_OLD_JPEG_OFFSET: Tag = Tag::Unknown(513);

/// The bits of `NewSubfileType` that mark a thumbnail or a mask.
const TIFF_THUMBNAIL_OR_MASK_BITS: u32 = 0b101;

/// Values of `PhotometricInterpretation` and `TiffCompression` that depend on each other.
const TIFF_PHOTOMETRIC_YCBCR: u32 = 6;
const TIFF_COMPRESSION_OLD_JPEG: u32 = 6;
const TIFF_COMPRESSION_JPEG: u32 = 7;

/// An image file directory (IFD): one image of the file, with its tags.
struct TiffDirectory<'a> {
    file: &'a [u8],
    tags: Decoder<Cursor<&'a [u8]>>,
}

/// The strips or tiles of a page, which are compressed one by one.
struct TiffChunks<'a> {
    /// Row by row, and one plane after another.
    data: Vec<&'a [u8]>,
    size: ImageSize,
    /// A tile at the edge is stored whole, but the last strip is not.
    are_tiles: bool,
    /// 1, or as many as channels if each is stored apart.
    planes: usize,
    compression: TiffCompression,
    has_reversed_bits: bool,
    is_little_endian: bool,
    /// Whether a sample is stored as its difference from the pixel on its left (`Predictor` 2).
    has_predictor: bool,
}

pub(super) fn count_pages(file: &[u8]) -> Result<u32, Error> {
    let mut directory = TiffDirectory::first(file)?;
    let mut pages = u32::from(directory.is_page()?);
    while directory.tags.more_images() {
        directory.tags.next_image()?;
        pages += u32::from(directory.is_page()?);
    }
    match pages {
        0 => Err(Error::Unsupported("a camera's raw file or a thumbnail")),
        pages => Ok(pages),
    }
}

/// `page` counts from 1.
pub(super) fn decode(file: &[u8], page: u32) -> Result<DecodedPicture, Error> {
    let mut directory = TiffDirectory::first(file)?;
    let mut pages = u32::from(directory.is_page()?);
    while pages < page {
        directory.tags.next_image()?;
        pages += u32::from(directory.is_page()?);
    }

    let picture = match directory.tag_value(Tag::Compression, 1)? {
        TIFF_COMPRESSION_OLD_JPEG => directory.decode_old_jpeg()?,
        _ => directory.decode_chunks()?,
    };
    let display_size = directory.display_size(picture.size)?;
    let orientation = directory.tag_value(Tag::Orientation, 1)?;
    Ok(picture
        .stretch(display_size)
        .apply_orientation(orientation.try_into().unwrap_or(1)))
}

impl<'a> TiffDirectory<'a> {
    fn first(file: &'a [u8]) -> Result<Self, Error> {
        let tags = Decoder::new(Cursor::new(file))?;
        Ok(Self { file, tags })
    }

    fn is_page(&mut self) -> Result<bool, Error> {
        Ok(self.tag_value(Tag::NewSubfileType, 0)? & TIFF_THUMBNAIL_OR_MASK_BITS == 0)
    }

    fn decode_chunks(&mut self) -> Result<DecodedPicture, Error> {
        let layout = self.pixel_layout()?;
        let size = ImageFormat::Tiff.check_size(
            self.tags.dimensions()?,
            layout.channels * layout.bits_per_sample,
        )?;
        let chunks = self.chunks(size, &layout)?;
        let width = size.width as usize;
        let height = size.height as usize;
        let chunk_width = chunks.size.width as usize;
        let chunk_height = chunks.size.height as usize;
        let across = width.div_ceil(chunk_width);

        let mut rgb = vec![0; 3 * size.pixels()];
        for index in 0..across * height.div_ceil(chunk_height) {
            let left = index % across * chunk_width;
            let top = index / across * chunk_height;
            let columns = chunk_width.min(width - left);
            let rows = chunk_height.min(height - top);
            let shape = TiffChunkShape {
                columns: chunk_width,
                rows: if chunks.are_tiles { chunk_height } else { rows },
                pixel_bits: layout.channels * layout.bits_per_sample,
            };
            let samples = chunks.decode_samples(index, shape, layout.bits_per_sample)?;
            for (y, row) in (top..top + rows).zip(samples.chunks(shape.row_bytes())) {
                layout.convert(row, &mut rgb[3 * (y * width + left)..][..3 * columns]);
            }
        }
        layout.check_levels(DecodedPicture { size, rgb })
    }

    fn pixel_layout(&mut self) -> Result<PixelLayout, Error> {
        let bits_per_sample = self.tag_value(Tag::BitsPerSample, 1)? as usize;
        if ![1, 2, 4, 8, 16].contains(&bits_per_sample)
            || self.tag_value(Tag::SampleFormat, 1)? != 1
        {
            return Err(Error::Unsupported(
                "a TIFF whose samples are not unsigned integers of 1, 2, 4, 8 or 16 bits",
            ));
        }
        let colour_model = match self.tag_value(Tag::PhotometricInterpretation, 0)? {
            0 => PixelColourModel::WhiteIsZero,
            1 => PixelColourModel::Grey,
            2 => PixelColourModel::Rgb,
            3 => PixelColourModel::Palette(self.palette(1 << bits_per_sample)?),
            5 => PixelColourModel::Cmyk,
            TIFF_PHOTOMETRIC_YCBCR
                if self.tag_value(Tag::Compression, 1)? == TIFF_COMPRESSION_JPEG =>
            {
                PixelColourModel::Rgb
            }
            _ => return Err(Error::Unsupported("a TIFF in Lab or YCbCr colours")),
        };
        let channels = self.tag_value(Tag::SamplesPerPixel, 1)? as usize;
        if channels < colour_model.channels() {
            return Err(ImageFormat::Tiff.damaged("it has too few channels for its colours"));
        }
        let alpha = match self.tag_value(Tag::ExtraSamples, 2)? {
            _ if channels == colour_model.channels() => AlphaMode::Opaque,
            1 => AlphaMode::Premultiplied,
            2 => AlphaMode::Straight,
            _ => AlphaMode::Opaque,
        };
        Ok(PixelLayout {
            colour_model,
            alpha,
            channels,
            bits_per_sample,
        })
    }

    fn palette(&mut self, colours: usize) -> Result<Vec<[u8; 3]>, Error> {
        let map = self.tag_values(Tag::ColorMap)?;
        if map.len() != 3 * colours {
            return Err(ImageFormat::Tiff.damaged("its palette is incomplete"));
        }
        // The standard demands 16 bits, but some programs write 8.
        let shift = if map.iter().all(|value| *value < 256) {
            0
        } else {
            8
        };
        let colour = |index| [0, 1, 2].map(|part| (map[part * colours + index] >> shift) as u8);
        Ok((0..colours).map(colour).collect())
    }

    fn chunks(&mut self, size: ImageSize, layout: &PixelLayout) -> Result<TiffChunks<'a>, Error> {
        let are_tiles = self.tags.get_chunk_type() == ChunkType::Tile;
        let (width, height) = self.tags.chunk_dimensions();
        let (starts, lengths, height) = if are_tiles {
            (Tag::TileOffsets, Tag::TileByteCounts, height)
        } else {
            (
                Tag::StripOffsets,
                Tag::StripByteCounts,
                height.min(size.height),
            )
        };
        let file = self.file;
        let byte_ranges = self
            .tag_values(starts)?
            .into_iter()
            .zip(self.tag_values(lengths)?);
        let data: Option<Vec<_>> = byte_ranges
            .map(|(start, length)| file.get(start as usize..)?.get(..length as usize))
            .collect();

        let planes = match self.tag_value(Tag::PlanarConfiguration, 1)? {
            1 => 1,
            _ => layout.channels,
        };
        let compression = self.compression()?;
        let predictor = self.tag_value(Tag::Predictor, 1)?;
        let has_predictor = predictor != 1 && compression.takes_predictor();
        if predictor > 2 || (layout.bits_per_sample < 8 && (planes > 1 || has_predictor)) {
            return Err(Error::Unsupported("a TIFF with a rare order of samples"));
        }
        Ok(TiffChunks {
            data: data.ok_or_else(|| ImageFormat::Tiff.damaged("its end is missing"))?,
            size: ImageFormat::Tiff
                .check_size((width, height), layout.channels * layout.bits_per_sample)?,
            are_tiles,
            planes,
            has_reversed_bits: self.tag_value(Tag::FillOrder, 1)? == 2
                && !matches!(compression, TiffCompression::Jpeg { .. }),
            compression,
            is_little_endian: file.starts_with(b"II"),
            has_predictor,
        })
    }

    fn compression(&mut self) -> Result<TiffCompression, Error> {
        Ok(match self.tag_value(Tag::Compression, 1)? {
            1 => TiffCompression::None,
            2 => TiffCompression::ModifiedHuffman,
            3 if self.tag_value(TIFF_TAG_T4_OPTIONS, 0)? & 1 == 0 => TiffCompression::Group3,
            3 => TiffCompression::Group3TwoDimensional,
            4 => TiffCompression::Group4,
            5 => TiffCompression::Lzw,
            TIFF_COMPRESSION_JPEG => TiffCompression::Jpeg {
                tables: match self.tags.find_tag(Tag::JPEGTables)? {
                    Some(tables) => tables.into_u8_vec()?,
                    None => Vec::new(),
                },
                is_ycbcr: self.tag_value(Tag::PhotometricInterpretation, 0)?
                    == TIFF_PHOTOMETRIC_YCBCR,
            },
            8 | 32946 => TiffCompression::Deflate,
            32773 => TiffCompression::PackBits,
            _ => {
                return Err(Error::Unsupported(
                    "a TIFF with a compression other than CCITT, LZW, Deflate, PackBits and JPEG",
                ));
            }
        })
    }

    /// Reads the form that office copiers write, in which a tag points to a whole JPEG.
    fn decode_old_jpeg(&mut self) -> Result<DecodedPicture, Error> {
        let start = self.tag_value(TIFF_TAG_OLD_JPEG_OFFSET, 0)? as usize;
        let stream = self.file.get(start..).unwrap_or_default();
        if !stream.starts_with(b"\xff\xd8") {
            return Err(Error::Unsupported("a TIFF with an obsolete form of JPEG"));
        }
        let jpeg = ParsedJpeg::open(stream)?;
        let size = jpeg.size;
        if (size.width, size.height) != self.tags.dimensions()? {
            return Err(Error::Unsupported("a TIFF with an obsolete form of JPEG"));
        }
        let rgb = jpeg.into_rgb()?;
        Ok(DecodedPicture { size, rgb })
    }

    /// The size at which its pixels are square. A fax has 204 dots an inch across, and 98, 196 or 391 down.
    fn display_size(&mut self, size: ImageSize) -> Result<ImageSize, Error> {
        let mut resolution = |tag| match self.tags.find_tag(tag) {
            Ok(Some(Value::Rational(dots, length))) => Ok(f64::from(dots) / f64::from(length)),
            // The value lies beyond the end of the file.
            Err(error @ ::tiff::TiffError::IoError(_)) => Err(error),
            _ => Ok(f64::NAN),
        };
        let ratio = resolution(Tag::XResolution)? / resolution(Tag::YResolution)?;
        // A greater difference is a mistake in the tags.
        let stretch = |length: u32, factor: f64| {
            if (1.1..=4.5).contains(&factor) {
                (f64::from(length) * factor).round() as u32
            } else {
                length
            }
        };
        let width = stretch(size.width, ratio.recip());
        ImageFormat::Tiff.check_size((width, stretch(size.height, ratio)), 24)
    }

    /// The first value of a tag.
    fn tag_value(&mut self, tag: Tag, default: u32) -> Result<u32, Error> {
        Ok(self.tag_values(tag)?.first().copied().unwrap_or(default))
    }

    fn tag_values(&mut self, tag: Tag) -> Result<Vec<u32>, Error> {
        Ok(self.tags.find_tag_unsigned_vec(tag)?.unwrap_or_default())
    }
}

impl TiffChunks<'_> {
    /// The samples of a chunk, pixel by pixel and with the most significant byte first.
    fn decode_samples(
        &self,
        index: usize,
        shape: TiffChunkShape,
        bits: usize,
    ) -> Result<Vec<u8>, Error> {
        if self.planes == 1 {
            return self.decode_plane(index, shape, bits);
        }
        let mut samples = vec![0; shape.bytes()];
        let plane_shape = TiffChunkShape {
            pixel_bits: bits,
            ..shape
        };
        let bytes = bits / 8;
        for plane in 0..self.planes {
            let data_index = index + plane * (self.data.len() / self.planes);
            let values = self.decode_plane(data_index, plane_shape, bits)?;
            let slots = samples.chunks_mut(bytes).skip(plane).step_by(self.planes);
            for (slot, value) in slots.zip(values.chunks(bytes)) {
                slot.copy_from_slice(value);
            }
        }
        Ok(samples)
    }

    fn decode_plane(
        &self,
        index: usize,
        shape: TiffChunkShape,
        bits: usize,
    ) -> Result<Vec<u8>, Error> {
        let missing = || ImageFormat::Tiff.damaged("a strip is missing");
        let data = *self.data.get(index).ok_or_else(missing)?;
        let mut samples = if self.has_reversed_bits {
            let data: Vec<u8> = data.iter().map(|byte| byte.reverse_bits()).collect();
            self.compression.decompress(&data, shape)?
        } else {
            self.compression.decompress(data, shape)?
        };

        if bits == 16 && self.is_little_endian {
            samples.chunks_mut(2).for_each(<[u8]>::reverse);
        }
        if self.has_predictor {
            for row in samples.chunks_mut(shape.row_bytes()) {
                undo_predictor(row, shape.pixel_bits / bits, bits);
            }
        }
        Ok(samples)
    }
}

impl From<::tiff::TiffError> for Error {
    fn from(error: ::tiff::TiffError) -> Self {
        ImageFormat::Tiff.damaged(error)
    }
}

/// Adds to each sample that of the pixel on its left.
fn undo_predictor(row: &mut [u8], channels: usize, bits: usize) {
    if bits == 8 {
        for at in channels..row.len() {
            row[at] = row[at].wrapping_add(row[at - channels]);
        }
    } else {
        let (row, _) = row.as_chunks_mut();
        for at in channels..row.len() {
            let left = u16::from_be_bytes(row[at - channels]);
            row[at] = u16::from_be_bytes(row[at]).wrapping_add(left).to_be_bytes();
        }
    }
}
