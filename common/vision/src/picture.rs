//! Scales pixels exactly as Pillow and torchvision do, with which models were trained and are compared.
//!
//! Both filter the rows, round to bytes, and then filter the columns, with weights in fixed point. No
//! library gives the same bytes, and small models answer differently if some of them are off by one.

use std::borrow::Cow;
use std::f64::consts::PI;

use izar_common::image::{Image, Size};
use serde::{Deserialize, Serialize};

use crate::{Error, SIDE};

/// The most bits after the point of a weight, so that a weighted sum of bytes fits into 32 bits.
const BITS: u32 = 22;

/// Each colour of the margin around a picture that does not fill a view.
pub(crate) const GREY: u8 = 127;

/// Rows of pixels, with a byte each for red, green and blue.
pub struct Picture<'a> {
    pub size: Size,
    pub rgb: Cow<'a, [u8]>,
}

/// How the pixels around a point are weighted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Filter {
    Bilinear,
    Bicubic,
    Lanczos,
}

/// Whose weights to use. Their results differ by one in about 1% of the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rounding {
    /// Weights have 16 bits. This is the default of transformers.
    Torch,
    Pillow,
}

/// For each pixel of a scaled row or column: the first pixel that it reads, and the weights from there.
struct Weights {
    windows: Vec<(usize, Vec<i32>)>,
    /// After the point.
    bits: u32,
}

impl<'a> Picture<'a> {
    pub fn new(size: Size, rgb: &'a [u8]) -> Result<Self, Error> {
        let reason = if size.pixels() == 0 || size.width.max(size.height) > SIDE {
            format!("each side must have from 1 to {SIDE}")
        } else if rgb.len() != 3 * size.pixels() {
            format!("{} bytes", rgb.len())
        } else {
            let rgb = rgb.into();
            return Ok(Self { size, rgb });
        };
        Err(Error::Shape { size, reason })
    }

    /// Scales it to a size that is not empty.
    pub fn resize(&self, size: Size, filter: Filter, rounding: Rounding) -> Picture<'_> {
        let mut rgb = Cow::Borrowed(&*self.rgb);
        if size.width != self.size.width {
            let weights = Weights::new(self.size.width, size.width, filter, rounding);
            rgb = weights.scale_rows(&rgb, self.size.width as usize).into();
        }
        if size.height != self.size.height {
            let weights = Weights::new(self.size.height, size.height, filter, rounding);
            rgb = weights.scale_columns(&rgb, size.width as usize).into();
        }
        Picture { size, rgb }
    }

    /// Lays it in the middle of a grey canvas that is no smaller. `round` makes the left and top margins whole.
    pub(crate) fn centre(&self, canvas: Size, round: fn(f64) -> f64) -> Picture<'static> {
        let margin = |outer: u32, inner: u32| round(f64::from(outer - inner) / 2.0) as usize;
        let left = margin(canvas.width, self.size.width);
        let top = margin(canvas.height, self.size.height);
        let mut rgb = vec![GREY; 3 * canvas.pixels()];
        let lines = rgb.chunks_exact_mut(3 * canvas.width as usize).skip(top);
        for (line, row) in lines.zip(self.rgb.chunks_exact(3 * self.size.width as usize)) {
            line[3 * left..][..row.len()].copy_from_slice(row);
        }
        Picture {
            size: canvas,
            rgb: rgb.into(),
        }
    }

    /// The image that consists of these views.
    pub(crate) fn join(views: &[&Picture<'_>], tokens: u32) -> Image {
        let sizes = views.iter().map(|view| view.size).collect();
        let pixels: Vec<&[u8]> = views.iter().map(|view| &*view.rgb).collect();
        Image::new(sizes, tokens, pixels.concat().into())
    }
}

impl Filter {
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

impl Weights {
    fn new(from: u32, to: u32, filter: Filter, rounding: Rounding) -> Self {
        let step = f64::from(from) / f64::from(to);
        // When shrinking, a wider filter prevents aliasing.
        let stretch = step.max(1.0);
        let radius = filter.radius() * stretch;
        let window = |index: u32| {
            let centre = step * (f64::from(index) + 0.5);
            let first = (centre - radius + 0.5) as usize;
            let end = ((centre + radius + 0.5) as usize).min(from as usize);
            let weight = |at: usize| filter.weight((at as f64 - centre + 0.5) * stretch.recip());
            let mut weights: Vec<f64> = (first..end).map(weight).collect();
            let sum: f64 = weights.iter().sum();
            weights.iter_mut().for_each(|weight| *weight /= sum);
            (first, weights)
        };
        let exact: Vec<_> = (0..to).map(window).collect();

        let fixed = |weight: f64, bits: u32| (weight * f64::from(1 << bits)).round() as i32;
        let bits = match rounding {
            Rounding::Pillow => BITS,
            Rounding::Torch => {
                let all = exact.iter().flat_map(|(_, weights)| weights);
                let largest = all.copied().fold(0.0, f64::max);
                let overflows = |bits: &u32| fixed(largest, bits + 1) > i16::MAX.into();
                (1..BITS).find(overflows).unwrap_or(BITS)
            }
        };
        let windows = exact.into_iter().map(|(first, weights)| {
            let weights = weights.into_iter().map(|weight| fixed(weight, bits));
            (first, weights.collect())
        });
        let windows = windows.collect();
        Self { windows, bits }
    }

    fn scale_rows(&self, rgb: &[u8], width: usize) -> Vec<u8> {
        let (pixels, _) = rgb.as_chunks::<3>();
        let mut scaled = Vec::with_capacity(rgb.len() / width * self.windows.len());
        for row in pixels.chunks_exact(width) {
            for (first, weights) in &self.windows {
                let mut sums = [0; 3];
                for (pixel, weight) in row[*first..].iter().zip(weights) {
                    for (sum, byte) in sums.iter_mut().zip(pixel) {
                        *sum += i32::from(*byte) * weight;
                    }
                }
                scaled.extend(sums.map(|sum| self.byte(sum)));
            }
        }
        scaled
    }

    fn scale_columns(&self, rgb: &[u8], width: usize) -> Vec<u8> {
        let mut sums = vec![0; 3 * width];
        let mut scaled = Vec::with_capacity(sums.len() * self.windows.len());
        for (first, weights) in &self.windows {
            sums.fill(0);
            let rows = rgb[first * sums.len()..].chunks_exact(sums.len());
            for (row, weight) in rows.zip(weights) {
                for (sum, byte) in sums.iter_mut().zip(row) {
                    *sum += i32::from(*byte) * weight;
                }
            }
            scaled.extend(sums.iter().map(|sum| self.byte(*sum)));
        }
        scaled
    }

    fn byte(&self, sum: i32) -> u8 {
        let half = 1 << (self.bits - 1);
        ((sum + half) >> self.bits).clamp(0, 255) as u8
    }
}
