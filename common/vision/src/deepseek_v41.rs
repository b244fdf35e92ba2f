//! DeepSeek-V4.1: an image keeps its aspect ratio, on a grey canvas of whole patches.
//!
//! Its tokens are a start token, then each row of merged patches with a newline token, then an end token. All are
//! placeholders. The settings are in `config.json`, and the arithmetic is the vendor's.

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};

use crate::settings::{read_integer, setting_error};
use crate::{Error, ProcessorConfigFiles, ResampleFilter, ResampleRounding, RgbPicture};

/// Twice the vendor's setting.
const MAX_IMAGE_TOKENS: u32 = 2048;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeepSeekV41Processor {
    /// The side of a patch, in pixels.
    pub patch: u32,
    /// The side of a token's square, in patches.
    pub merge: u32,
    pub min_pixels: u32,
    pub max_tokens: u32,
}

impl DeepSeekV41Processor {
    pub const IMAGE_MARKER: &str = "<｜deepseek_image｜>";

    pub(crate) fn read(files: &ProcessorConfigFiles) -> Result<Option<Self>, Error> {
        let config = &files.config;
        if read_integer(config, "vision_config.num_hidden_layers", 0, 0..=u32::MAX)? == 0 {
            return Ok(None);
        }
        let ratio = &config["vision_config"]["max_wh_ratio"];
        if !ratio.is_null() {
            return Err(setting_error("vision_config.max_wh_ratio", ratio, "null"));
        }
        Ok(Some(Self {
            patch: read_integer(config, "vision_config.patch_size", 14, 1..=32)?,
            merge: read_integer(config, "vision_config.downsample_ratio", 3, 1..=4)?,
            min_pixels: read_integer(config, "vision_config.min_pixels", 295_936, 0..=1 << 24)?,
            max_tokens: read_integer(
                config,
                "vision_config.max_image_tokens",
                1024,
                4..=MAX_IMAGE_TOKENS,
            )?,
        }))
    }

    pub(crate) fn preprocess(&self, picture: RgbPicture<'_>) -> PreprocessedImage {
        let canvas = self.canvas(picture.size);
        let [width, height] = [picture.size.width, picture.size.height].map(f64::from);
        let round = |side: f64| (side.round_ties_even() as u32).max(1);
        let mut inner = canvas;
        if width / height > f64::from(canvas.width) / f64::from(canvas.height) {
            inner.height = round(height / width * f64::from(canvas.width));
        } else {
            inner.width = round(width / height * f64::from(canvas.height));
        }
        let scaled = picture.resize(inner, ResampleFilter::Bicubic, ResampleRounding::Pillow);
        let padded = scaled.centre_on(canvas, f64::round_ties_even);
        RgbPicture::join_views(&[&padded], self.token_count(canvas) as u32)
    }

    pub(crate) fn canvas(&self, size: ImageSize) -> ImageSize {
        let mut sides = [size.width, size.height].map(f64::from);
        let area_factor = f64::from(self.min_pixels) / (sides[0] * sides[1]);
        if area_factor > 1.0 {
            sides = sides.map(|side| (side * area_factor.sqrt()).trunc());
        }
        let patch = f64::from(self.patch);
        let padded = self.pixel_size(sides.map(|side| (side / patch).ceil()));
        if self.token_count(padded) <= self.max_tokens.into() {
            padded
        } else {
            self.pixel_size(self.largest_grid(sides))
        }
    }

    /// The most columns and rows of patches with this aspect ratio that `max_tokens` allows.
    fn largest_grid(&self, [width, height]: [f64; 2]) -> [f64; 2] {
        let [patch, merge, token_budget] =
            [self.patch, self.merge, self.max_tokens - 2].map(f64::from);
        // Solves `rows * (columns + 1) = token_budget`.
        let columns = (token_budget / (height / width) + 0.25).sqrt() - 0.5;
        let rows = columns * (height / width);
        if columns < 1.0 {
            return [merge, (token_budget / 2.0).floor() * merge];
        }
        if rows < 1.0 {
            return [(token_budget - 1.0) * merge, merge];
        }
        let cell = patch * merge;
        let scale = (columns.floor() * cell / width).min(rows.floor() * cell / height);
        [width, height].map(|side| (side * scale / patch).floor())
    }

    fn pixel_size(&self, patches: [f64; 2]) -> ImageSize {
        let [width, height] = patches.map(|count| (count as u32).max(1) * self.patch);
        ImageSize { width, height }
    }

    fn token_count(&self, size: ImageSize) -> u64 {
        let squares = |side: u32| u64::from(side.div_ceil(self.patch * self.merge));
        squares(size.height) * (squares(size.width) + 1) + 2
    }
}
