//! Cuts the pixels of a view into patches.

use izar_common::image::{ImageSize, PreprocessedImage};

use super::WRONG_IMAGE_PROCESSOR_MESSAGE;

/// The pixels of one view of an image.
#[derive(Clone, Copy)]
pub struct ImageViewPixels<'a> {
    pub width: usize,
    pub height: usize,
    rgb: &'a [u8],
}

impl<'a> ImageViewPixels<'a> {
    /// Fails if the pixels do not fill the views.
    pub fn all_of(image: &'a PreprocessedImage) -> Result<Vec<Self>, String> {
        if image.pixels.len() != image.byte_len() || image.views.iter().any(|v| v.pixels() == 0) {
            return Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned());
        }
        let view = |(size, rgb): (ImageSize, _)| Self {
            width: size.width as usize,
            height: size.height as usize,
            rgb,
        };
        Ok(image.view_pixels().map(view).collect())
    }

    /// The rows of the square with this top left corner.
    pub fn square_rows(&self, [x, y]: [usize; 2], side: usize) -> impl Iterator<Item = &'a [u8]> {
        (y..y + side).map(move |row| &self.rgb[3 * (row * self.width + x)..][..3 * side])
    }

    /// Appends such a square as a convolution reads it: `[3, side, side]`, from -1 to 1.
    pub fn append_patch(&self, corner: [usize; 2], side: usize, out: &mut Vec<f32>) {
        for colour in 0..3 {
            for row in self.square_rows(corner, side) {
                let (pixels, _) = row.as_chunks::<3>();
                out.extend(
                    pixels
                        .iter()
                        .map(|rgb| (f32::from(rgb[colour]) - 127.5) / 127.5),
                );
            }
        }
    }
}
