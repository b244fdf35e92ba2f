//! DeepSeek-V4.1: an image keeps its proportions, on a grey canvas of whole patches.
//!
//! Its tokens are a start, then each row of squares with an end of its own, then an end. All are
//! placeholders. The settings are in `config.json`, and the arithmetic is the vendor's.

use izar_common::image::{Image, Size};
use serde::{Deserialize, Serialize};

use crate::files::{number, wrong};
use crate::{Error, Files, Filter, Picture, Rounding};

/// Twice the vendor's setting.
const TOKENS: u32 = 2048;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeepSeekV41 {
    /// The side of a patch, in pixels.
    pub patch: u32,
    /// The side of a token's square, in patches.
    pub merge: u32,
    pub min_pixels: u32,
    pub max_tokens: u32,
}

impl DeepSeekV41 {
    pub const MARKER: &str = "<｜deepseek_image｜>";

    pub(crate) fn read(files: &Files) -> Result<Option<Self>, Error> {
        let config = &files.config;
        if number(config, "vision_config.num_hidden_layers", 0, 0..=u32::MAX)? == 0 {
            return Ok(None);
        }
        let ratio = &config["vision_config"]["max_wh_ratio"];
        if !ratio.is_null() {
            return Err(wrong("vision_config.max_wh_ratio", ratio, "null"));
        }
        Ok(Some(Self {
            patch: number(config, "vision_config.patch_size", 14, 1..=32)?,
            merge: number(config, "vision_config.downsample_ratio", 3, 1..=4)?,
            min_pixels: number(config, "vision_config.min_pixels", 295_936, 0..=1 << 24)?,
            max_tokens: number(config, "vision_config.max_image_tokens", 1024, 4..=TOKENS)?,
        }))
    }

    pub(crate) fn prepare(&self, picture: Picture<'_>) -> Image {
        let canvas = self.canvas(picture.size);
        let [width, height] = [picture.size.width, picture.size.height].map(f64::from);
        let whole = |side: f64| (side.round_ties_even() as u32).max(1);
        let mut inner = canvas;
        if width / height > f64::from(canvas.width) / f64::from(canvas.height) {
            inner.height = whole(height / width * f64::from(canvas.width));
        } else {
            inner.width = whole(width / height * f64::from(canvas.height));
        }
        let scaled = picture.resize(inner, Filter::Bicubic, Rounding::Pillow);
        let padded = scaled.centre(canvas, f64::round_ties_even);
        Picture::join(&[&padded], self.tokens(canvas) as u32)
    }

    pub(crate) fn canvas(&self, size: Size) -> Size {
        let mut sides = [size.width, size.height].map(f64::from);
        let missing = f64::from(self.min_pixels) / (sides[0] * sides[1]);
        if missing > 1.0 {
            sides = sides.map(|side| (side * missing.sqrt()).trunc());
        }
        let patch = f64::from(self.patch);
        let whole = self.size(sides.map(|side| (side / patch).ceil()));
        match self.tokens(whole) <= self.max_tokens.into() {
            true => whole,
            false => self.size(self.largest(sides)),
        }
    }

    /// The most columns and rows of patches with these proportions that the tokens allow.
    fn largest(&self, [width, height]: [f64; 2]) -> [f64; 2] {
        let [patch, merge, room] = [self.patch, self.merge, self.max_tokens - 2].map(f64::from);
        // Solves `rows * (columns + 1) = room`.
        let columns = (room / (height / width) + 0.25).sqrt() - 0.5;
        let rows = columns * (height / width);
        if columns < 1.0 {
            return [merge, (room / 2.0).floor() * merge];
        }
        if rows < 1.0 {
            return [(room - 1.0) * merge, merge];
        }
        let cell = patch * merge;
        let scale = (columns.floor() * cell / width).min(rows.floor() * cell / height);
        [width, height].map(|side| (side * scale / patch).floor())
    }

    fn size(&self, patches: [f64; 2]) -> Size {
        let [width, height] = patches.map(|count| (count as u32).max(1) * self.patch);
        Size { width, height }
    }

    fn tokens(&self, size: Size) -> u64 {
        let squares = |side: u32| u64::from(side.div_ceil(self.patch * self.merge));
        squares(size.height) * (squares(size.width) + 1) + 2
    }
}
