//! Qwen3-VL and Qwen3.5: an image keeps about its size, rounded to whole squares of one token each (`smart_resize`).

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};

use crate::settings::read_integer;
use crate::{Error, ProcessorConfigFiles, ResampleFilter, ResampleRounding, RgbPicture};

pub(crate) const IMAGE_MARKER: &str = "<|image_pad|>";
pub(crate) const QWEN_IMAGE_PLACEHOLDER: &str = "<|vision_start|><|image_pad|><|vision_end|>";

/// The most tokens of an image: an A4 page at 200 dpi. Checkpoints allow four times as many, which
/// would take sixteen times as long to encode.
const MAX_IMAGE_TOKENS: u32 = 4096;

/// The largest ratio of the sides, as in transformers.
const MAX_ASPECT_RATIO: u32 = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QwenVlProcessor {
    /// The side of a token's square, in pixels.
    pub cell: u32,
    pub min_pixels: u32,
    pub max_pixels: u32,
    pub filter: ResampleFilter,
}

impl QwenVlProcessor {
    pub(crate) fn read(files: &ProcessorConfigFiles) -> Result<Option<Self>, Error> {
        let config = &files.config;
        let settings = files.settings();
        if settings.is_null() || config["vision_config"].is_null() {
            return Ok(None);
        }
        files.check_normalization([0.5; 3], [0.5; 3])?;
        let patch = read_integer(config, "vision_config.patch_size", 16, 1..=64)?;
        let merge = read_integer(config, "vision_config.spatial_merge_size", 2, 1..=4)?;
        read_integer(settings, "patch_size", patch, patch..=patch)?;
        read_integer(settings, "merge_size", merge, merge..=merge)?;

        // The older key takes precedence.
        let pixels = |older, newer, default| {
            let newer = read_integer(settings, newer, default, 1..=u32::MAX)?;
            read_integer(settings, older, newer, 1..=u32::MAX)
        };
        let cell = patch * merge;
        let limit = MAX_IMAGE_TOKENS * cell * cell;
        Ok(Some(Self {
            cell,
            min_pixels: pixels("min_pixels", "size.shortest_edge", 56 * 56)?.min(limit),
            max_pixels: pixels("max_pixels", "size.longest_edge", 28 * 28 * 1280)?.min(limit),
            filter: files.filter(ResampleFilter::Bicubic)?,
        }))
    }

    pub(crate) fn preprocess(&self, picture: RgbPicture<'_>) -> Result<PreprocessedImage, Error> {
        let size @ ImageSize { width, height } = picture.size;
        if width.max(height) > MAX_ASPECT_RATIO * width.min(height) {
            let reason =
                format!("one side may be at most {MAX_ASPECT_RATIO} times as long as the other");
            return Err(Error::Shape { size, reason });
        }
        let [columns, rows] = self.grid(size);
        let size = ImageSize {
            width: columns * self.cell,
            height: rows * self.cell,
        };
        let scaled = picture.resize(size, self.filter, ResampleRounding::Torch);
        Ok(RgbPicture::join_views(&[&scaled], columns * rows))
    }

    /// The columns and rows of tokens, with the arithmetic of transformers.
    pub(crate) fn grid(&self, size: ImageSize) -> [u32; 2] {
        let [cell, min_pixels, max_pixels] =
            [self.cell, self.min_pixels, self.max_pixels].map(f64::from);
        let sides = [size.width, size.height].map(f64::from);
        let area = sides[0] * sides[1];
        let nearest = sides.map(|side| (side / cell).round_ties_even());
        let grid = match nearest[0] * nearest[1] * cell * cell {
            pixels if pixels > max_pixels => {
                sides.map(|side| (side / (area / max_pixels).sqrt() / cell).floor())
            }
            pixels if pixels < min_pixels => {
                let exact = sides.map(|side| side * (min_pixels / area).sqrt() / cell);
                let [columns, rows] = exact.map(f64::ceil);
                // transformers always rounds up, but a worker has no room for more tokens.
                if columns * rows > f64::from(MAX_IMAGE_TOKENS) {
                    exact.map(f64::floor)
                } else {
                    [columns, rows]
                }
            }
            _ => nearest,
        };
        grid.map(|count| (count as u32).max(1))
    }
}
