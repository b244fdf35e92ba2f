//! Decoded pixels, and rotating and scaling them.

use image::ExtendedColorType;
use image::codecs::jpeg::JpegEncoder;
use izar_common::image::ImageSize;
use izar_vision::{ResampleFilter, ResampleRounding};

/// High enough to keep small print as legible as it was.
const JPEG_QUALITY: u8 = 92;

/// An image in RGB.
#[derive(Clone, PartialEq, Eq)]
pub struct DecodedPicture {
    pub size: ImageSize,
    /// Row by row, with a byte each for red, green and blue.
    pub rgb: Vec<u8>,
}

impl DecodedPicture {
    /// Applies an orientation of EXIF or TIFF. Values other than 2 to 8 change nothing.
    pub(super) fn apply_orientation(self, orientation: u8) -> Self {
        let ImageSize { width, height } = self.size;
        let right = width as usize - 1;
        let bottom = height as usize - 1;
        let transposed = ImageSize {
            width: height,
            height: width,
        };
        match orientation {
            2 => self.remap(self.size, |x, y| (right - x, y)),
            3 => self.remap(self.size, |x, y| (right - x, bottom - y)),
            4 => self.remap(self.size, |x, y| (x, bottom - y)),
            5 => self.remap(transposed, |x, y| (y, x)),
            6 => self.remap(transposed, |x, y| (y, bottom - x)),
            7 => self.remap(transposed, |x, y| (right - y, bottom - x)),
            8 => self.remap(transposed, |x, y| (right - y, x)),
            _ => self,
        }
    }

    /// Repeats rows or columns to reach a larger size.
    pub(crate) fn stretch(self, size: ImageSize) -> Self {
        if size == self.size {
            return self;
        }
        let nearest =
            |at: usize, from: u32, to: u32| (2 * at + 1) * from as usize / (2 * to as usize);
        self.remap(size, |x, y| {
            (
                nearest(x, self.size.width, size.width),
                nearest(y, self.size.height, size.height),
            )
        })
    }

    /// Scales down each side that is longer than given.
    pub(crate) fn shrink(
        self,
        max_width: f64,
        max_height: f64,
    ) -> Result<Self, izar_vision::Error> {
        let source = izar_vision::RgbPicture::new(self.size, &self.rgb)?;
        let size = ImageSize {
            width: (max_width as u32).clamp(1, self.size.width),
            height: (max_height as u32).clamp(1, self.size.height),
        };
        if size == self.size {
            return Ok(self);
        }
        let scaled = source.resize(size, ResampleFilter::Bilinear, ResampleRounding::Torch);
        let rgb = scaled.rgb.into_owned();
        Ok(Self { size, rgb })
    }

    pub(crate) fn to_png(&self) -> Vec<u8> {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.size.width, self.size.height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_compression(png::Compression::Fast);
        encoder
            .write_header()
            .and_then(|mut writer| writer.write_image_data(&self.rgb))
            .expect("the pixels have this size");
        file
    }

    /// Panics if a side has more than 65,535 pixels, which no JPEG or WebP image has.
    pub(super) fn to_jpeg(&self) -> Vec<u8> {
        let ImageSize { width, height } = self.size;
        let mut file = Vec::new();
        JpegEncoder::new_with_quality(&mut file, JPEG_QUALITY)
            .encode(&self.rgb, width, height, ExtendedColorType::Rgb8)
            .expect("the pixels have this size");
        file
    }

    /// Makes a picture whose pixel at `(x, y)` is ours at `source(x, y)`.
    fn remap(&self, size: ImageSize, source: impl Fn(usize, usize) -> (usize, usize)) -> Self {
        let (pixels, _) = self.rgb.as_chunks::<3>();
        let mut rgb = vec![0; 3 * size.pixels()];
        for (y, row) in rgb.chunks_exact_mut(3 * size.width as usize).enumerate() {
            for (x, pixel) in row.as_chunks_mut().0.iter_mut().enumerate() {
                let (x, y) = source(x, y);
                *pixel = pixels[y * self.size.width as usize + x];
            }
        }
        Self { size, rgb }
    }
}
