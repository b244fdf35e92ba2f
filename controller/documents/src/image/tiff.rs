//! Reads the pages of a TIFF.
//!
//! The `tiff` crate reads the tags. The strips and tiles are put together here, because it lacks much of
//! what scanners and fax servers write: Group 3, reversed bits, palettes, and JPEG in its older form.

mod compression;

use std::io::Cursor;

use ::tiff::decoder::ifd::Value;
use ::tiff::decoder::{ChunkType, Decoder};
use ::tiff::tags::Tag;
use izar_common::image::Size;

use super::codecs::Jpeg;
use super::samples::{Alpha, Colour, Layout};
use super::{Error, Format, Picture};
use compression::{Compression, Shape};

const T4_OPTIONS: Tag = Tag::Unknown(292);
const OLD_JPEG_START: Tag = Tag::Unknown(513);

/// The bits of `NewSubfileType` that mark a thumbnail or a mask.
const NO_PAGE: u32 = 0b101;

/// Values of `PhotometricInterpretation` and `Compression` that depend on each other.
const YCBCR: u32 = 6;
const OLD_JPEG: u32 = 6;
const JPEG: u32 = 7;

/// One image of the file, with its tags.
struct Directory<'a> {
    file: &'a [u8],
    tags: Decoder<Cursor<&'a [u8]>>,
}

/// The strips or tiles of a page, which are compressed one by one.
struct Chunks<'a> {
    /// Row by row, and one plane after another.
    data: Vec<&'a [u8]>,
    size: Size,
    /// A tile at the edge is stored whole, but the last strip is not.
    are_tiles: bool,
    /// 1, or as many as channels if each is stored apart.
    planes: usize,
    compression: Compression,
    has_reversed_bits: bool,
    is_little_endian: bool,
    /// Whether a sample is stored as its difference from the pixel on its left.
    has_differences: bool,
}

pub(super) fn count_pages(file: &[u8]) -> Result<u32, Error> {
    let mut directory = Directory::first(file)?;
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
pub(super) fn decode(file: &[u8], page: u32) -> Result<Picture, Error> {
    let mut directory = Directory::first(file)?;
    let mut pages = u32::from(directory.is_page()?);
    while pages < page {
        directory.tags.next_image()?;
        pages += u32::from(directory.is_page()?);
    }

    let picture = match directory.number(Tag::Compression, 1)? {
        OLD_JPEG => directory.old_jpeg()?,
        _ => directory.assemble()?,
    };
    let shown = directory.shown_size(picture.size)?;
    let orientation = directory.number(Tag::Orientation, 1)?;
    Ok(picture
        .stretch(shown)
        .upright(orientation.try_into().unwrap_or(1)))
}

impl<'a> Directory<'a> {
    fn first(file: &'a [u8]) -> Result<Self, Error> {
        let tags = Decoder::new(Cursor::new(file))?;
        Ok(Self { file, tags })
    }

    fn is_page(&mut self) -> Result<bool, Error> {
        Ok(self.number(Tag::NewSubfileType, 0)? & NO_PAGE == 0)
    }

    fn assemble(&mut self) -> Result<Picture, Error> {
        let layout = self.layout()?;
        let size = Format::Tiff.admit(self.tags.dimensions()?, layout.channels * layout.bits)?;
        let chunks = self.chunks(size, &layout)?;
        let (width, height) = (size.width as usize, size.height as usize);
        let (chunk_width, chunk_height) = (chunks.size.width as usize, chunks.size.height as usize);
        let across = width.div_ceil(chunk_width);

        let mut rgb = vec![0; 3 * size.pixels()];
        for index in 0..across * height.div_ceil(chunk_height) {
            let (left, top) = (index % across * chunk_width, index / across * chunk_height);
            let columns = chunk_width.min(width - left);
            let rows = chunk_height.min(height - top);
            let shape = Shape {
                columns: chunk_width,
                rows: if chunks.are_tiles { chunk_height } else { rows },
                pixel_bits: layout.channels * layout.bits,
            };
            let samples = chunks.samples(index, shape, layout.bits)?;
            for (y, row) in (top..top + rows).zip(samples.chunks(shape.row_bytes())) {
                layout.convert(row, &mut rgb[3 * (y * width + left)..][..3 * columns]);
            }
        }
        layout.check_levels(Picture { size, rgb })
    }

    fn layout(&mut self) -> Result<Layout, Error> {
        let bits = self.number(Tag::BitsPerSample, 1)? as usize;
        if ![1, 2, 4, 8, 16].contains(&bits) || self.number(Tag::SampleFormat, 1)? != 1 {
            return Err(Error::Unsupported(
                "a TIFF whose samples are not unsigned integers of 1, 2, 4, 8 or 16 bits",
            ));
        }
        let colour = match self.number(Tag::PhotometricInterpretation, 0)? {
            0 => Colour::WhiteIsZero,
            1 => Colour::Grey,
            2 => Colour::Rgb,
            3 => Colour::Palette(self.palette(1 << bits)?),
            5 => Colour::Cmyk,
            YCBCR if self.number(Tag::Compression, 1)? == JPEG => Colour::Rgb,
            _ => return Err(Error::Unsupported("a TIFF in Lab or YCbCr colours")),
        };
        let channels = self.number(Tag::SamplesPerPixel, 1)? as usize;
        if channels < colour.channels() {
            return Err(Format::Tiff.damaged("it has too few channels for its colours"));
        }
        let alpha = match self.number(Tag::ExtraSamples, 2)? {
            _ if channels == colour.channels() => Alpha::Opaque,
            1 => Alpha::Premultiplied,
            2 => Alpha::Straight,
            _ => Alpha::Opaque,
        };
        Ok(Layout {
            colour,
            alpha,
            channels,
            bits,
        })
    }

    fn palette(&mut self, colours: usize) -> Result<Vec<[u8; 3]>, Error> {
        let map = self.numbers(Tag::ColorMap)?;
        if map.len() != 3 * colours {
            return Err(Format::Tiff.damaged("its palette is incomplete"));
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

    fn chunks(&mut self, size: Size, layout: &Layout) -> Result<Chunks<'a>, Error> {
        let are_tiles = self.tags.get_chunk_type() == ChunkType::Tile;
        let (width, height) = self.tags.chunk_dimensions();
        let (starts, lengths, height) = match are_tiles {
            true => (Tag::TileOffsets, Tag::TileByteCounts, height),
            false => (
                Tag::StripOffsets,
                Tag::StripByteCounts,
                height.min(size.height),
            ),
        };
        let file = self.file;
        let places = self
            .numbers(starts)?
            .into_iter()
            .zip(self.numbers(lengths)?);
        let data: Option<Vec<_>> = places
            .map(|(start, length)| file.get(start as usize..)?.get(..length as usize))
            .collect();

        let planes = match self.number(Tag::PlanarConfiguration, 1)? {
            1 => 1,
            _ => layout.channels,
        };
        let compression = self.compression()?;
        let predictor = self.number(Tag::Predictor, 1)?;
        let has_differences = predictor != 1 && compression.takes_predictor();
        if predictor > 2 || (layout.bits < 8 && (planes > 1 || has_differences)) {
            return Err(Error::Unsupported("a TIFF with a rare order of samples"));
        }
        Ok(Chunks {
            data: data.ok_or_else(|| Format::Tiff.damaged("its end is missing"))?,
            size: Format::Tiff.admit((width, height), layout.channels * layout.bits)?,
            are_tiles,
            planes,
            has_reversed_bits: self.number(Tag::FillOrder, 1)? == 2
                && !matches!(compression, Compression::Jpeg { .. }),
            compression,
            is_little_endian: file.starts_with(b"II"),
            has_differences,
        })
    }

    fn compression(&mut self) -> Result<Compression, Error> {
        Ok(match self.number(Tag::Compression, 1)? {
            1 => Compression::None,
            2 => Compression::Huffman,
            3 if self.number(T4_OPTIONS, 0)? & 1 == 0 => Compression::Group3,
            3 => Compression::Group3TwoDimensional,
            4 => Compression::Group4,
            5 => Compression::Lzw,
            JPEG => Compression::Jpeg {
                tables: match self.tags.find_tag(Tag::JPEGTables)? {
                    Some(tables) => tables.into_u8_vec()?,
                    None => Vec::new(),
                },
                is_ycbcr: self.number(Tag::PhotometricInterpretation, 0)? == YCBCR,
            },
            8 | 32946 => Compression::Deflate,
            32773 => Compression::PackBits,
            _ => {
                return Err(Error::Unsupported(
                    "a TIFF with a compression other than CCITT, LZW, Deflate, PackBits and JPEG",
                ));
            }
        })
    }

    /// Reads the form that office copiers write, in which a tag points to a whole JPEG.
    fn old_jpeg(&mut self) -> Result<Picture, Error> {
        let start = self.number(OLD_JPEG_START, 0)? as usize;
        let stream = self.file.get(start..).unwrap_or_default();
        if !stream.starts_with(b"\xff\xd8") {
            return Err(Error::Unsupported("a TIFF with an obsolete form of JPEG"));
        }
        let jpeg = Jpeg::open(stream)?;
        let size = jpeg.size;
        if (size.width, size.height) != self.tags.dimensions()? {
            return Err(Error::Unsupported("a TIFF with an obsolete form of JPEG"));
        }
        let rgb = jpeg.into_rgb()?;
        Ok(Picture { size, rgb })
    }

    /// The size at which its pixels are square. A fax has 204 dots an inch across, and 98, 196 or 391 down.
    fn shown_size(&mut self, size: Size) -> Result<Size, Error> {
        let mut resolution = |tag| match self.tags.find_tag(tag) {
            Ok(Some(Value::Rational(dots, length))) => Ok(f64::from(dots) / f64::from(length)),
            // The value lies beyond the end of the file.
            Err(error @ ::tiff::TiffError::IoError(_)) => Err(error),
            _ => Ok(f64::NAN),
        };
        let ratio = resolution(Tag::XResolution)? / resolution(Tag::YResolution)?;
        // A greater difference is a mistake in the tags.
        let stretch = |length: u32, factor: f64| match (1.1..=4.5).contains(&factor) {
            true => (f64::from(length) * factor).round() as u32,
            false => length,
        };
        let width = stretch(size.width, ratio.recip());
        Format::Tiff.admit((width, stretch(size.height, ratio)), 24)
    }

    /// The first value of a tag.
    fn number(&mut self, tag: Tag, default: u32) -> Result<u32, Error> {
        Ok(self.numbers(tag)?.first().copied().unwrap_or(default))
    }

    fn numbers(&mut self, tag: Tag) -> Result<Vec<u32>, Error> {
        Ok(self.tags.find_tag_unsigned_vec(tag)?.unwrap_or_default())
    }
}

impl Chunks<'_> {
    /// The samples of a chunk, pixel by pixel and with the most significant byte first.
    fn samples(&self, index: usize, shape: Shape, bits: usize) -> Result<Vec<u8>, Error> {
        if self.planes == 1 {
            return self.plane(index, shape, bits);
        }
        let mut samples = vec![0; shape.bytes()];
        let plane_shape = Shape {
            pixel_bits: bits,
            ..shape
        };
        let bytes = bits / 8;
        for plane in 0..self.planes {
            let place = index + plane * (self.data.len() / self.planes);
            let values = self.plane(place, plane_shape, bits)?;
            let places = samples.chunks_mut(bytes).skip(plane).step_by(self.planes);
            for (place, value) in places.zip(values.chunks(bytes)) {
                place.copy_from_slice(value);
            }
        }
        Ok(samples)
    }

    fn plane(&self, index: usize, shape: Shape, bits: usize) -> Result<Vec<u8>, Error> {
        let missing = || Format::Tiff.damaged("a strip is missing");
        let data = *self.data.get(index).ok_or_else(missing)?;
        let mut samples = if self.has_reversed_bits {
            let data: Vec<u8> = data.iter().map(|byte| byte.reverse_bits()).collect();
            self.compression.expand(&data, shape)?
        } else {
            self.compression.expand(data, shape)?
        };

        if bits == 16 && self.is_little_endian {
            samples.chunks_mut(2).for_each(<[u8]>::reverse);
        }
        if self.has_differences {
            for row in samples.chunks_mut(shape.row_bytes()) {
                accumulate(row, shape.pixel_bits / bits, bits);
            }
        }
        Ok(samples)
    }
}

impl From<::tiff::TiffError> for Error {
    fn from(error: ::tiff::TiffError) -> Self {
        Format::Tiff.damaged(error)
    }
}

/// Adds to each sample that of the pixel on its left.
fn accumulate(row: &mut [u8], channels: usize, bits: usize) {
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
