//! Turns the samples that a file stores into RGB of 8 bits, on white.

use izar_common::image::ImageSize;

use super::{DecodedPicture, Error};

/// The 8-bit level that the largest 12-bit sample becomes if it is stored in 16 bits.
const UNSCALED_12_BIT_PEAK_LEVEL: u8 = 16;

/// What the samples of a pixel mean.
pub(super) struct PixelLayout {
    pub colour_model: PixelColourModel,
    pub alpha: AlphaMode,
    /// The samples of a pixel: its colour, its alpha, and any others, which are ignored.
    pub channels: usize,
    /// 1, 2, 4, 8 or 16. The most significant bits come first.
    pub bits_per_sample: usize,
}

pub(super) enum PixelColourModel {
    Grey,
    WhiteIsZero,
    /// With an entry for every value of a sample.
    Palette(Vec<[u8; 3]>),
    Rgb,
    Cmyk,
}

#[derive(PartialEq, Eq)]
pub(super) enum AlphaMode {
    Opaque,
    Straight,
    Premultiplied,
}

impl PixelColourModel {
    pub fn channels(&self) -> usize {
        match self {
            Self::Grey | Self::WhiteIsZero | Self::Palette(_) => 1,
            Self::Rgb => 3,
            Self::Cmyk => 4,
        }
    }
}

impl PixelLayout {
    /// Grey or RGB, with alpha if `channels` is even.
    pub fn grey_or_rgb(channels: usize, bits_per_sample: usize) -> Self {
        Self {
            colour_model: if channels < 3 {
                PixelColourModel::Grey
            } else {
                PixelColourModel::Rgb
            },
            alpha: match channels % 2 {
                0 => AlphaMode::Straight,
                _ => AlphaMode::Opaque,
            },
            channels,
            bits_per_sample,
        }
    }

    /// Converts a whole image whose rows have no padding.
    pub fn to_picture(&self, size: ImageSize, samples: Vec<u8>) -> DecodedPicture {
        if self.is_rgb8() {
            return DecodedPicture { size, rgb: samples };
        }
        let mut rgb = vec![0; 3 * size.pixels()];
        self.convert(&samples, &mut rgb);
        DecodedPicture { size, rgb }
    }

    /// Refuses what medical devices often save: 10 or 12 bits in samples of 16. Which of them is unknown.
    pub fn check_levels(&self, picture: DecodedPicture) -> Result<DecodedPicture, Error> {
        let flip = if matches!(self.colour_model, PixelColourModel::WhiteIsZero) {
            255
        } else {
            0
        };
        let largest = || picture.rgb.iter().map(|level| level ^ flip).max();
        if self.bits_per_sample == 16 && matches!(largest(), Some(1..=UNSCALED_12_BIT_PEAK_LEVEL)) {
            Err(Error::UnusedHighBits)
        } else {
            Ok(picture)
        }
    }

    /// Fills `rgb` from the first pixels of `samples`. Panics if there are too few.
    pub fn convert(&self, samples: &[u8], rgb: &mut [u8]) {
        if self.is_rgb8() {
            return rgb.copy_from_slice(&samples[..rgb.len()]);
        }
        for (index, pixel) in rgb.as_chunks_mut().0.iter_mut().enumerate() {
            let first = index * self.channels;
            let level =
                |channel: usize| self.scale_to_8_bits(self.read_sample(samples, first + channel));
            *pixel = match &self.colour_model {
                PixelColourModel::Grey => [level(0); 3],
                PixelColourModel::WhiteIsZero => [!level(0); 3],
                PixelColourModel::Palette(colours) => {
                    colours[self.read_sample(samples, first) as usize]
                }
                PixelColourModel::Rgb => [level(0), level(1), level(2)],
                PixelColourModel::Cmyk => [0, 1, 2].map(|ink| multiply(!level(ink), !level(3))),
            };
            if self.alpha == AlphaMode::Opaque {
                continue;
            }

            let alpha = level(self.colour_model.channels());
            for value in pixel {
                if self.alpha == AlphaMode::Straight {
                    *value = multiply(*value, alpha);
                }
                *value = value.saturating_add(!alpha);
            }
        }
    }

    fn is_rgb8(&self) -> bool {
        matches!(
            (&self.colour_model, self.channels, self.bits_per_sample),
            (PixelColourModel::Rgb, 3, 8)
        )
    }

    fn read_sample(&self, samples: &[u8], index: usize) -> u32 {
        match self.bits_per_sample {
            8 => samples[index].into(),
            16 => u16::from_be_bytes([samples[2 * index], samples[2 * index + 1]]).into(),
            bits => u32::from((samples[index * bits / 8] << (index * bits % 8)) >> (8 - bits)),
        }
    }

    fn scale_to_8_bits(&self, sample: u32) -> u8 {
        match self.bits_per_sample {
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
