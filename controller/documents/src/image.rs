//! Decodes an image file into the pixels that a person sees: upright, in RGB, on white.
//!
//! The content decides the format. The size is checked from the header, before memory is allocated. Viewers show what
//! is left of a damaged file, but a model would answer about the missing half too, so such a file is refused. Colour
//! profiles are ignored, as they are when models are trained.

mod codecs;
mod jpeg_truncation;
mod picture;
mod samples;
#[cfg(test)]
mod tests;
mod tiff;

use izar_common::image::ImageSize;

pub use picture::DecodedPicture;

/// The largest image file in a message.
pub const MAX_IMAGE_FILE_BYTES: usize = 64 << 20;

/// The most pixels. Phones take 108 million, and a reader's memory holds a progressive JPEG of this size.
pub const MAX_IMAGE_PIXELS: usize = 128_000_000;

/// The most bytes of decompressed samples: four for each of `MAX_IMAGE_PIXELS`.
const MAX_DECOMPRESSED_IMAGE_BYTES: usize = 512 << 20;

/// The formats that are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageFormat {
    Png,
    Jpeg,
    WebP,
    Gif,
    Bmp,
    Tiff,
}

/// Why an image cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the file is no PNG, JPEG, WebP, GIF, BMP or TIFF image")]
    UnknownFormat,
    #[error("the file is empty")]
    Empty,
    #[error("the file is {0}, which is not read; convert it to PNG or JPEG")]
    Unsupported(&'static str),
    #[error("the file is an SVG drawing, which is not read; convert it to PNG")]
    Svg,
    #[error(
        "the file is a PDF, not an image; add it to a knowledge base, or send its pages as PNG or JPEG"
    )]
    Pdf,
    #[error("the {format} is damaged or cut off ({reason:.200}); save or send it again")]
    Damaged {
        format: &'static str,
        reason: String,
    },
    #[error("the image has more than 64 MiB; scale it down, or save it as JPEG")]
    FileTooLarge,
    #[error(
        "the image has {} x {} pixels, and the limit is 128 million; scale it down", .0.width, .0.height
    )]
    TooManyPixels(ImageSize),
    #[error("the image has more than 512 MiB of samples; scale it down, or save it with 8 bits")]
    SamplesTooLarge,
    #[error(
        "the image uses at most 12 of its 16 bits, so it looks blank; stretch its levels first"
    )]
    UnusedHighBits,
    #[error("the TIFF has {0} pages; send each as an image, or add the file to a knowledge base")]
    MultiplePages(u32),
}

/// Returns the media type of an image for a message, or refuses it by its length and its first bytes. This parses
/// nothing, so it needs no sandbox.
pub fn check_start(file: &[u8]) -> Result<&'static str, Error> {
    let format = ImageFormat::detect(file)?;
    if file.len() > MAX_IMAGE_FILE_BYTES {
        return Err(Error::FileTooLarge);
    }
    Ok(format.media_type())
}

/// Decodes a file that has one page. Of an animation, it takes the first frame.
pub fn decode(file: &[u8]) -> Result<DecodedPicture, Error> {
    match count_pages(file)? {
        1 => decode_page(file, 1),
        pages => Err(Error::MultiplePages(pages)),
    }
}

/// Writes the pixels of a file with one page to a new one, which has nothing else. Photos become a JPEG, because a PNG
/// of them would exceed what providers accept.
pub(crate) fn reencode(file: &[u8]) -> Result<Vec<u8>, Error> {
    let picture = decode(file)?;
    Ok(match ImageFormat::detect(file)? {
        ImageFormat::Jpeg | ImageFormat::WebP => picture.to_jpeg(),
        ImageFormat::Png | ImageFormat::Gif | ImageFormat::Bmp | ImageFormat::Tiff => {
            picture.to_png()
        }
    })
}

/// Returns at least one. Only a TIFF has more.
pub(crate) fn count_pages(file: &[u8]) -> Result<u32, Error> {
    match ImageFormat::detect(file)? {
        ImageFormat::Tiff => tiff::count_pages(file),
        _ => Ok(1),
    }
}

/// `page` counts from 1.
pub(crate) fn decode_page(file: &[u8], page: u32) -> Result<DecodedPicture, Error> {
    match ImageFormat::detect(file)? {
        ImageFormat::Png => codecs::decode_png(file),
        ImageFormat::Jpeg => codecs::decode_jpeg(file),
        ImageFormat::WebP => codecs::decode_webp(file),
        ImageFormat::Gif => codecs::decode_gif(file),
        ImageFormat::Bmp => codecs::decode_bmp(file),
        ImageFormat::Tiff => tiff::decode(file, page),
    }
}

/// Refuses a damaged JPEG within a PDF, which says that it has `height` rows.
pub(crate) fn check_jpeg(file: &[u8], height: u16) -> Result<(), Error> {
    let jpeg = codecs::ParsedJpeg::with_height(file, Some(height))?;
    jpeg.into_samples().map(drop)
}

impl ImageFormat {
    pub(crate) fn detect(file: &[u8]) -> Result<Self, Error> {
        let has_magic = |at: usize, magics: &[&[u8]]| {
            let rest = file.get(at..).unwrap_or_default();
            magics.iter().any(|magic| rest.starts_with(magic))
        };
        if has_magic(0, &[b"\x89PNG"]) {
            Ok(Self::Png)
        } else if has_magic(0, &[b"\xff\xd8\xff"]) {
            Ok(Self::Jpeg)
        } else if has_magic(0, &[b"RIFF"]) && has_magic(8, &[b"WEBP"]) {
            Ok(Self::WebP)
        } else if has_magic(0, &[b"GIF87a", b"GIF89a"]) {
            Ok(Self::Gif)
        } else if has_magic(0, &[b"BM"]) && has_magic(15, &[b"\0\0\0"]) {
            // The zeros are in the length of its header. A text about the BMI has none.
            Ok(Self::Bmp)
        } else if has_magic(0, &[b"II*\0", b"MM\0*", b"II+\0", b"MM\0+"]) {
            Ok(Self::Tiff)
        } else if has_magic(4, &[b"ftypavif", b"ftypavis"]) {
            Err(Error::Unsupported("an AVIF image"))
        } else if has_magic(4, &[b"ftyphei", b"ftyphev", b"ftypmif1", b"ftypmsf1"]) {
            Err(Error::Unsupported("a HEIC image"))
        } else if has_magic(0, &[b"\0\0\0\x0cjP  ", b"\xff\x4f\xff\x51"]) {
            Err(Error::Unsupported("a JPEG 2000 image"))
        } else if has_magic(0, &[b"\0\0\0\x0cJXL ", b"\xff\x0a"]) {
            Err(Error::Unsupported("a JPEG XL image"))
        } else if has_magic(128, &[b"DICM\x02\0"]) {
            Err(Error::Unsupported("a DICOM file"))
        } else if has_magic(0, &[b"%PDF-"]) {
            Err(Error::Pdf)
        } else if file.windows(4).take(1024).any(|bytes| bytes == b"<svg") {
            Err(Error::Svg)
        } else if file.is_empty() {
            Err(Error::Empty)
        } else {
            Err(Error::UnknownFormat)
        }
    }

    fn media_type(self) -> &'static str {
        match self {
            Self::Png => "image/png",
            Self::Jpeg => "image/jpeg",
            Self::WebP => "image/webp",
            Self::Gif => "image/gif",
            Self::Bmp => "image/bmp",
            Self::Tiff => "image/tiff",
        }
    }

    fn damaged(self, reason: impl ToString) -> Error {
        let format = match self {
            Self::Png => "PNG",
            Self::Jpeg => "JPEG",
            Self::WebP => "WebP image",
            Self::Gif => "GIF",
            Self::Bmp => "BMP",
            Self::Tiff => "TIFF",
        };
        let reason = reason.to_string().trim().to_owned();
        Error::Damaged { format, reason }
    }

    /// Checks the size that a header states.
    fn check_size(
        self,
        (width, height): (u32, u32),
        pixel_bits: usize,
    ) -> Result<ImageSize, Error> {
        let size = ImageSize { width, height };
        match size.pixels() {
            0 => Err(self.damaged("it has no pixels")),
            pixels if pixels > MAX_IMAGE_PIXELS => Err(Error::TooManyPixels(size)),
            pixels if pixels * pixel_bits / 8 > MAX_DECOMPRESSED_IMAGE_BYTES => {
                Err(Error::SamplesTooLarge)
            }
            _ => Ok(size),
        }
    }
}
