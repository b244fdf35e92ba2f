//! Turns the samples that a file stores into RGB of 8 bits, on white.

use izar_common::image::Size;

use super::{Error, Picture};

/// What the largest sample of 12 bits becomes if it is stored in 16.
const TWELVE_BITS: u8 = 16;

/// What the samples of a pixel mean.
pub(super) struct Layout {
    pub colour: Colour,
    pub alpha: Alpha,
    /// The samples of a pixel: its colour, its alpha, and any others, which are ignored.
    pub channels: usize,
    /// 1, 2, 4, 8 or 16. The most significant bits come first.
    pub bits: usize,
}

pub(super) enum Colour {
    Grey,
    WhiteIsZero,
    /// With an entry for every value of a sample.
    Palette(Vec<[u8; 3]>),
    Rgb,
    Cmyk,
}

#[derive(PartialEq, Eq)]
pub(super) enum Alpha {
    Opaque,
    Straight,
    Premultiplied,
}

impl Colour {
    pub fn channels(&self) -> usize {
        match self {
            Self::Grey | Self::WhiteIsZero | Self::Palette(_) => 1,
            Self::Rgb => 3,
            Self::Cmyk => 4,
        }
    }
}

impl Layout {
    /// Grey or RGB, with alpha if `channels` is even.
    pub fn plain(channels: usize, bits: usize) -> Self {
        Self {
            colour: if channels < 3 {
                Colour::Grey
            } else {
                Colour::Rgb
            },
            alpha: match channels % 2 {
                0 => Alpha::Straight,
                _ => Alpha::Opaque,
            },
            channels,
            bits,
        }
    }

    /// Converts a whole image whose rows have no padding.
    pub fn picture(&self, size: Size, samples: Vec<u8>) -> Picture {
        if self.is_rgb8() {
            return Picture { size, rgb: samples };
        }
        let mut rgb = vec![0; 3 * size.pixels()];
        self.convert(&samples, &mut rgb);
        Picture { size, rgb }
    }

    /// Refuses what medical devices often save: 10 or 12 bits in samples of 16. Which of them is unknown.
    pub fn check_levels(&self, picture: Picture) -> Result<Picture, Error> {
        let flip = if matches!(self.colour, Colour::WhiteIsZero) {
            255
        } else {
            0
        };
        let largest = || picture.rgb.iter().map(|level| level ^ flip).max();
        match self.bits == 16 && matches!(largest(), Some(1..=TWELVE_BITS)) {
            true => Err(Error::Dark),
            false => Ok(picture),
        }
    }

    /// Fills `rgb` from the first pixels of `samples`. Panics if there are too few.
    pub fn convert(&self, samples: &[u8], rgb: &mut [u8]) {
        if self.is_rgb8() {
            return rgb.copy_from_slice(&samples[..rgb.len()]);
        }
        for (index, pixel) in rgb.as_chunks_mut().0.iter_mut().enumerate() {
            let first = index * self.channels;
            let level = |channel: usize| self.scale(self.sample(samples, first + channel));
            *pixel = match &self.colour {
                Colour::Grey => [level(0); 3],
                Colour::WhiteIsZero => [!level(0); 3],
                Colour::Palette(colours) => colours[self.sample(samples, first) as usize],
                Colour::Rgb => [level(0), level(1), level(2)],
                Colour::Cmyk => [0, 1, 2].map(|ink| multiply(!level(ink), !level(3))),
            };
            if self.alpha == Alpha::Opaque {
                continue;
            }

            let alpha = level(self.colour.channels());
            for value in pixel {
                if self.alpha == Alpha::Straight {
                    *value = multiply(*value, alpha);
                }
                *value = value.saturating_add(!alpha);
            }
        }
    }

    fn is_rgb8(&self) -> bool {
        matches!(
            (&self.colour, self.channels, self.bits),
            (Colour::Rgb, 3, 8)
        )
    }

    fn sample(&self, samples: &[u8], index: usize) -> u32 {
        match self.bits {
            8 => samples[index].into(),
            16 => u16::from_be_bytes([samples[2 * index], samples[2 * index + 1]]).into(),
            bits => u32::from((samples[index * bits / 8] << (index * bits % 8)) >> (8 - bits)),
        }
    }

    fn scale(&self, sample: u32) -> u8 {
        match self.bits {
            1 => sample as u8 * 255,
            2 => sample as u8 * 85,
            4 => sample as u8 * 17,
            8 => sample as u8,
            _ => ((sample + 128) / 257) as u8,
        }
    }
}

/// The rounded product of two fractions of 255.
fn multiply(a: u8, b: u8) -> u8 {
    ((u32::from(a) * u32::from(b) + 127) / 255) as u8
}
