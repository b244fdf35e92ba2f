//! DeepSeek-OCR-2: an image is fitted into a grey square. One that is larger than a tile is also
//! scaled to a grid of tiles.
//!
//! The views are the grid, if any, and then that overview. A last token ends the image.

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::picture::PADDING_GREY_LEVEL;
use crate::settings::{read_integer, setting_error};
use crate::{Error, ProcessorConfigFiles, ResampleFilter, ResampleRounding, RgbPicture};

pub(crate) const IMAGE_MARKER: &str = "<image>";

/// The encoder has learned this many queries for the overview, and for a tile.
const TOKENS_PER_OVERVIEW_IMAGE: u32 = 256;
const TOKENS_PER_TILE: u32 = 144;

/// 1.5 times as many tiles as the model was trained with.
const MAX_TILES: u32 = 9;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeepSeekOcr2Processor {
    /// The sides of both squares, in pixels.
    pub overview: u32,
    pub tile: u32,
    pub min_tiles: u32,
    pub max_tiles: u32,
    pub filter: ResampleFilter,
}

impl DeepSeekOcr2Processor {
    /// The vendor's checkpoint has the `model_type` of an older family.
    pub(crate) fn matches_config(config: &Value) -> bool {
        config["model_type"] == "deepseek_ocr2"
            || config["vision_config"]["width"]["qwen2-0-5b"].is_object()
    }

    /// The vendor's checkpoint has no processor settings, so the defaults of transformers apply.
    pub(crate) fn read(files: &ProcessorConfigFiles) -> Result<Self, Error> {
        let settings = files.settings();
        files.check_normalization([0.5; 3], [0.5; 3])?;
        for (key, supported) in [
            ("crop_to_patches", json!(true)),
            (
                "background_color",
                json!([PADDING_GREY_LEVEL, PADDING_GREY_LEVEL, PADDING_GREY_LEVEL]),
            ),
        ] {
            if !settings[key].is_null() && settings[key] != supported {
                return Err(setting_error(key, &settings[key], supported.to_string()));
            }
        }

        let patch = read_integer(
            &files.config,
            "vision_config.sam_config.patch_size",
            16,
            1..=32,
        )?;
        let overview = 64 * patch;
        let tile = 48 * patch;
        read_integer(settings, "size.height", 1024, overview..=overview)?;
        read_integer(settings, "tile_size", 768, tile..=tile)?;
        let max_tiles = read_integer(settings, "max_patches", 6, 1..=MAX_TILES)?;
        Ok(Self {
            overview,
            tile,
            min_tiles: read_integer(settings, "min_patches", 2, 1..=max_tiles)?,
            max_tiles,
            filter: files.filter(ResampleFilter::Bicubic)?,
        })
    }

    pub(crate) fn preprocess(&self, picture: RgbPicture<'_>) -> PreprocessedImage {
        let resize = |width, height| {
            picture.resize(
                ImageSize { width, height },
                self.filter,
                ResampleRounding::Torch,
            )
        };
        let ImageSize { width, height } = picture.size;
        let scale = f64::from(self.overview) / f64::from(width.max(height));
        let fitted = |side: u32| ((f64::from(side) * scale).round_ties_even() as u32).max(1);
        let square = ImageSize {
            width: self.overview,
            height: self.overview,
        };
        let overview = resize(fitted(width), fitted(height)).centre_on(square, f64::floor);
        if width.max(height) <= self.tile {
            return RgbPicture::join_views(&[&overview], TOKENS_PER_OVERVIEW_IMAGE + 1);
        }

        let (columns, rows) = self.grid(picture.size);
        let grid = resize(columns * self.tile, rows * self.tile);
        let tokens = columns * rows * TOKENS_PER_TILE + TOKENS_PER_OVERVIEW_IMAGE + 1;
        RgbPicture::join_views(&[&grid, &overview], tokens)
    }

    /// The grid of columns and rows with the nearest aspect ratio. On a tie, the larger grid wins if the image has more
    /// than half of its pixels.
    pub(crate) fn grid(&self, size: ImageSize) -> (u32, u32) {
        let ratio = f64::from(size.width) / f64::from(size.height);
        let mut best = (1, 1);
        let mut min_distance = f64::INFINITY;
        for tiles in self.min_tiles..=self.max_tiles {
            let is_filled = 2 * size.pixels() > (tiles * self.tile * self.tile) as usize;
            for columns in (1..=tiles).filter(|columns| tiles.is_multiple_of(*columns)) {
                let rows = tiles / columns;
                let distance = (ratio - f64::from(columns) / f64::from(rows)).abs();
                if distance < min_distance || distance == min_distance && is_filled {
                    best = (columns, rows);
                    min_distance = distance;
                }
            }
        }
        best
    }
}
