//! The formats that a library decodes whole. Each is set to refuse damage instead of hiding it.

use std::io::Cursor;

use image::ImageDecoder;
use image::codecs::{bmp::BmpDecoder, gif::GifDecoder, webp::WebPDecoder};
use image::metadata::Orientation;
use izar_common::image::ImageSize;
use zune_jpeg::JpegDecoder;
use zune_jpeg::errors::DecodeErrors;
use zune_jpeg::zune_core::bytestream::ZCursor;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use super::samples::PixelLayout;
use super::{DecodedPicture, Error, ImageFormat, jpeg_truncation};

/// A JPEG whose headers have been read and whose size is within the limits.
pub(super) struct ParsedJpeg {
    pub size: ImageSize,
    decoder: JpegDecoder<ZCursor<Vec<u8>>>,
}

pub(super) fn decode_png(file: &[u8]) -> Result<DecodedPicture, Error> {
    let damaged = |error: png::DecodingError| ImageFormat::Png.damaged(error);
    let mut options = png::DecodeOptions::default();
    options.set_ignore_checksums(false);
    // Such chunks hold the transparent colour and the orientation.
    options.set_skip_ancillary_crc_failures(false);
    options.set_ignore_text_chunk(true);
    options.set_ignore_iccp_chunk(true);
    let mut decoder = png::Decoder::new_with_options(Cursor::new(file), options);
    decoder.set_transformations(png::Transformations::EXPAND);
    let mut reader = decoder.read_info().map_err(damaged)?;

    let (colour, depth) = reader.output_color_type();
    let layout = PixelLayout::grey_or_rgb(colour.samples(), depth as usize);
    let bits_per_pixel = layout.channels * layout.bits_per_sample;
    let size = ImageFormat::Png.check_size(reader.info().size(), bits_per_pixel)?;
    let orientation = exif_orientation(reader.info().exif_metadata.as_deref());
    let mut samples = vec![0; size.pixels() * bits_per_pixel / 8];
    reader.next_frame(&mut samples).map_err(damaged)?;
    layout.check_levels(
        layout
            .to_picture(size, samples)
            .apply_orientation(orientation),
    )
}

/// Four channels count as inverted, as Adobe's programs save them and browsers read them.
pub(super) fn decode_jpeg(file: &[u8]) -> Result<DecodedPicture, Error> {
    let jpeg = ParsedJpeg::open(file)?;
    let size = jpeg.size;
    let orientation = exif_orientation(jpeg.decoder.exif().map(Vec::as_slice));
    let rgb = jpeg.into_rgb()?;
    Ok(DecodedPicture { size, rgb }.apply_orientation(orientation))
}

pub(super) fn decode_webp(file: &[u8]) -> Result<DecodedPicture, Error> {
    // Its entropy coder would read zeros past the end.
    let riff_len = u32::from_le_bytes([file[4], file[5], file[6], file[7]]);
    if file.len() - 8 < riff_len as usize {
        return Err(ImageFormat::WebP.damaged("its end is missing"));
    }
    decode_first_frame(ImageFormat::WebP, WebPDecoder::new(Cursor::new(file)))
}

pub(super) fn decode_gif(file: &[u8]) -> Result<DecodedPicture, Error> {
    decode_first_frame(ImageFormat::Gif, GifDecoder::new(Cursor::new(file)))
}

pub(super) fn decode_bmp(file: &[u8]) -> Result<DecodedPicture, Error> {
    decode_first_frame(ImageFormat::Bmp, BmpDecoder::new(Cursor::new(file)))
}

impl ParsedJpeg {
    pub fn open(file: &[u8]) -> Result<Self, Error> {
        Self::with_height(file, None)
    }

    /// Reads no more rows than its container states.
    pub fn with_height(file: &[u8], stated_height: Option<u16>) -> Result<Self, Error> {
        let file = jpeg_truncation::with_sentinels(file, stated_height)?;
        // Cameras write odd headers, which harm no pixel.
        let options = unlimited_size_options().set_strict_mode(false);
        let mut decoder = JpegDecoder::new_with_options(ZCursor::new(file), options);
        decoder.decode_headers().map_err(Self::convert_error)?;
        let (width, height) = decoder.dimensions().unwrap_or_default();
        let size = ImageFormat::Jpeg.check_size((width as u32, height as u32), 32)?;
        Ok(Self { size, decoder })
    }

    pub fn into_rgb(self) -> Result<Vec<u8>, Error> {
        self.decode(ColorSpace::RGB)
    }

    /// Returns the channels as they are stored, without colour conversion.
    pub fn into_samples(self) -> Result<Vec<u8>, Error> {
        let stored = self.decoder.input_colorspace();
        self.decode(stored.unwrap_or(ColorSpace::RGB))
    }

    fn decode(mut self, colour: ColorSpace) -> Result<Vec<u8>, Error> {
        let options = unlimited_size_options()
            .set_strict_mode(true)
            .jpeg_set_out_colorspace(colour);
        self.decoder.set_options(options);
        let samples = self.decoder.decode().map_err(Self::convert_error)?;
        if samples.len() != self.size.pixels() * colour.num_components() {
            return Err(ImageFormat::Jpeg.damaged("it has another size than its header says"));
        }
        Ok(samples)
    }

    fn convert_error(error: DecodeErrors) -> Error {
        match error {
            DecodeErrors::Unsupported(_) => {
                Error::Unsupported("a JPEG in a rare coding, such as arithmetic or lossless")
            }
            error => ImageFormat::Jpeg.damaged(error),
        }
    }
}

fn decode_first_frame(
    format: ImageFormat,
    decoder: image::ImageResult<impl ImageDecoder>,
) -> Result<DecodedPicture, Error> {
    let damaged = |error: image::ImageError| format.damaged(error);
    let mut decoder = decoder.map_err(damaged)?;
    let layout = PixelLayout::grey_or_rgb(decoder.color_type().channel_count().into(), 8);
    let size = format.check_size(decoder.dimensions(), 8 * layout.channels)?;
    let orientation = exif_orientation(decoder.exif_metadata().map_err(damaged)?.as_deref());
    // A GIF's frame has a size of its own, which these limit.
    decoder
        .set_limits(image::Limits::default())
        .map_err(damaged)?;

    let mut samples = vec![0; size.pixels() * layout.channels];
    decoder.read_image(&mut samples).map_err(damaged)?;
    Ok(layout
        .to_picture(size, samples)
        .apply_orientation(orientation))
}

/// Decoder options without size limits. `ImageFormat::check_size` checks the size, with a better message.
fn unlimited_size_options() -> DecoderOptions {
    DecoderOptions::default()
        .set_max_width(usize::MAX)
        .set_max_height(usize::MAX)
}

fn exif_orientation(exif: Option<&[u8]>) -> u8 {
    // Some programs copy the prefix that EXIF has in a JPEG into other formats.
    exif.map(|exif| exif.strip_prefix(b"Exif\0\0").unwrap_or(exif))
        .and_then(Orientation::from_exif_chunk)
        .map_or(1, Orientation::to_exif)
}
