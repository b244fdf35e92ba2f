//! Resizes images exactly as Pillow and torchvision do, with which models were trained and are compared.
//!
//! Both filter the rows, round to bytes, and then filter the columns, with weights in fixed point. No
//! library gives the same bytes, and small models answer differently if some of them are off by one.

use std::borrow::Cow;
use std::f64::consts::PI;

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};

use crate::{Error, MAX_IMAGE_SIDE_PIXELS};

/// The most fraction bits of a fixed-point weight, so that a weighted sum of bytes fits into 32 bits.
const MAX_RESAMPLE_WEIGHT_FRACTION_BITS: u32 = 22;

/// The value of each channel in the padding around a picture that does not fill a view.
pub(crate) const PADDING_GREY_LEVEL: u8 = 127;

/// Rows of pixels, with a byte each for red, green and blue.
pub struct RgbPicture<'a> {
    pub size: ImageSize,
    pub rgb: Cow<'a, [u8]>,
}

/// How the pixels around a point are weighted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResampleFilter {
    Bilinear,
    Bicubic,
    Lanczos,
}

/// Whose fixed-point rounding of the filter weights to use. The results differ by one in about 1% of the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResampleRounding {
    /// Weights have 16 bits. This is the default of transformers.
    Torch,
    Pillow,
}

/// A window for each pixel of a scaled row or column.
struct ResampleWeights {
    windows: Vec<ResampleWindow<i32>>,
    /// The weights are fixed-point numbers with this many bits after the point.
    fraction_bits: u32,
}

/// The first pixel that a scaled pixel reads, and the weights from there.
struct ResampleWindow<W> {
    first: usize,
    weights: Vec<W>,
}

impl<'a> RgbPicture<'a> {
    pub fn new(size: ImageSize, rgb: &'a [u8]) -> Result<Self, Error> {
        let reason = if size.pixels() == 0 || size.width.max(size.height) > MAX_IMAGE_SIDE_PIXELS {
            format!("each side must have from 1 to {MAX_IMAGE_SIDE_PIXELS}")
        } else if rgb.len() != 3 * size.pixels() {
            format!("{} bytes", rgb.len())
        } else {
            let rgb = rgb.into();
            return Ok(Self { size, rgb });
        };
        Err(Error::Shape { size, reason })
    }

    /// Resizes the picture to a size that is not empty.
    pub fn resize(
        &self,
        size: ImageSize,
        filter: ResampleFilter,
        rounding: ResampleRounding,
    ) -> RgbPicture<'_> {
        let mut rgb = Cow::Borrowed(&*self.rgb);
        if size.width != self.size.width {
            let weights = ResampleWeights::new(self.size.width, size.width, filter, rounding);
            rgb = weights.scale_rows(&rgb, self.size.width as usize).into();
        }
        if size.height != self.size.height {
            let weights = ResampleWeights::new(self.size.height, size.height, filter, rounding);
            rgb = weights.scale_columns(&rgb, size.width as usize).into();
        }
        RgbPicture { size, rgb }
    }

    /// Centres the picture on a grey canvas that is no smaller. `round` rounds the left and top margins to whole
    /// pixels.
    pub(crate) fn centre_on(
        &self,
        canvas: ImageSize,
        round: fn(f64) -> f64,
    ) -> RgbPicture<'static> {
        let margin = |outer: u32, inner: u32| round(f64::from(outer - inner) / 2.0) as usize;
        let left = margin(canvas.width, self.size.width);
        let top = margin(canvas.height, self.size.height);
        let mut rgb = vec![PADDING_GREY_LEVEL; 3 * canvas.pixels()];
        let lines = rgb.chunks_exact_mut(3 * canvas.width as usize).skip(top);
        for (line, row) in lines.zip(self.rgb.chunks_exact(3 * self.size.width as usize)) {
            line[3 * left..][..row.len()].copy_from_slice(row);
        }
        RgbPicture {
            size: canvas,
            rgb: rgb.into(),
        }
    }

    /// The image that consists of these views.
    pub(crate) fn join_views(views: &[&RgbPicture<'_>], tokens: u32) -> PreprocessedImage {
        let sizes = views.iter().map(|view| view.size).collect();
        let pixels: Vec<&[u8]> = views.iter().map(|view| &*view.rgb).collect();
        PreprocessedImage::new(sizes, tokens, pixels.concat().into())
    }
}

impl ResampleFilter {
    /// The distance from which the weight is zero.
    fn radius(self) -> f64 {
        match self {
            Self::Bilinear => 1.0,
            Self::Bicubic => 2.0,
            Self::Lanczos => 3.0,
        }
    }

    fn weight(self, distance: f64) -> f64 {
        let x = distance.abs();
        let sinc = |x: f64| (PI * x).sin() / (PI * x);
        match self {
            _ if x >= self.radius() => 0.0,
            _ if x == 0.0 => 1.0,
            Self::Bilinear => 1.0 - x,
            // Keys 1981, with a = -0.5.
            Self::Bicubic if x < 1.0 => (1.5 * x - 2.5) * x * x + 1.0,
            Self::Bicubic => (((x - 5.0) * x + 8.0) * x - 4.0) * -0.5,
            Self::Lanczos => sinc(x) * sinc(x / 3.0),
        }
    }
}

impl ResampleWeights {
    fn new(
        input_len: u32,
        output_len: u32,
        filter: ResampleFilter,
        rounding: ResampleRounding,
    ) -> Self {
        let step = f64::from(input_len) / f64::from(output_len);
        // When shrinking, a wider filter prevents aliasing.
        let stretch = step.max(1.0);
        let radius = filter.radius() * stretch;
        let window = |index: u32| {
            let centre = step * (f64::from(index) + 0.5);
            let first = (centre - radius + 0.5) as usize;
            let end = ((centre + radius + 0.5) as usize).min(input_len as usize);
            let weight = |at: usize| filter.weight((at as f64 - centre + 0.5) * stretch.recip());
            let mut weights: Vec<f64> = (first..end).map(weight).collect();
            let sum: f64 = weights.iter().sum();
            weights.iter_mut().for_each(|weight| *weight /= sum);
            ResampleWindow { first, weights }
        };
        let exact: Vec<_> = (0..output_len).map(window).collect();

        let fixed = |weight: f64, fraction_bits: u32| {
            (weight * f64::from(1 << fraction_bits)).round() as i32
        };
        let fraction_bits = match rounding {
            ResampleRounding::Pillow => MAX_RESAMPLE_WEIGHT_FRACTION_BITS,
            ResampleRounding::Torch => {
                let all = exact.iter().flat_map(|window| &window.weights);
                let largest = all.copied().fold(0.0, f64::max);
                let overflows =
                    |fraction_bits: &u32| fixed(largest, fraction_bits + 1) > i16::MAX.into();
                (1..MAX_RESAMPLE_WEIGHT_FRACTION_BITS)
                    .find(overflows)
                    .unwrap_or(MAX_RESAMPLE_WEIGHT_FRACTION_BITS)
            }
        };
        let windows = exact.into_iter().map(|ResampleWindow { first, weights }| {
            let weights = weights
                .into_iter()
                .map(|weight| fixed(weight, fraction_bits));
            ResampleWindow {
                first,
                weights: weights.collect(),
            }
        });
        let windows = windows.collect();
        Self {
            windows,
            fraction_bits,
        }
    }

    fn scale_rows(&self, rgb: &[u8], width: usize) -> Vec<u8> {
        let (pixels, _) = rgb.as_chunks::<3>();
        let mut scaled = Vec::with_capacity(rgb.len() / width * self.windows.len());
        for row in pixels.chunks_exact(width) {
            for ResampleWindow { first, weights } in &self.windows {
                let mut sums = [0; 3];
                for (pixel, weight) in row[*first..].iter().zip(weights) {
                    for (sum, byte) in sums.iter_mut().zip(pixel) {
                        *sum += i32::from(*byte) * weight;
                    }
                }
                scaled.extend(sums.map(|sum| self.round_to_byte(sum)));
            }
        }
        scaled
    }

    fn scale_columns(&self, rgb: &[u8], width: usize) -> Vec<u8> {
        let mut sums = vec![0; 3 * width];
        let mut scaled = Vec::with_capacity(sums.len() * self.windows.len());
        for ResampleWindow { first, weights } in &self.windows {
            sums.fill(0);
            let rows = rgb[first * sums.len()..].chunks_exact(sums.len());
            for (row, weight) in rows.zip(weights) {
                for (sum, byte) in sums.iter_mut().zip(row) {
                    *sum += i32::from(*byte) * weight;
                }
            }
            scaled.extend(sums.iter().map(|sum| self.round_to_byte(*sum)));
        }
        scaled
    }

    fn round_to_byte(&self, sum: i32) -> u8 {
        let half = 1 << (self.fraction_bits - 1);
        ((sum + half) >> self.fraction_bits).clamp(0, 255) as u8
    }
}
