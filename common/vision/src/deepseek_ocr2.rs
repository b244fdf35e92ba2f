//! DeepSeek-OCR-2: an image is fitted into a grey square. One that is larger than a tile is also
//! scaled to a grid of tiles.
//!
//! The views are the grid, if any, and then that overview. A last token ends the image.

use izar_common::image::{Image, Size};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::files::{number, wrong};
use crate::picture::GREY;
use crate::{Error, Files, Filter, Picture, Rounding};

pub(crate) const MARKER: &str = "<image>";

/// The encoder has learned this many queries for each.
const OVERVIEW_TOKENS: u32 = 256;
const TILE_TOKENS: u32 = 144;

/// Half as many again as the model was trained with.
const TILES: u32 = 9;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeepSeekOcr2 {
    /// The sides of both squares, in pixels.
    pub overview: u32,
    pub tile: u32,
    pub min_tiles: u32,
    pub max_tiles: u32,
    pub filter: Filter,
}

impl DeepSeekOcr2 {
    /// The vendor's checkpoint has the `model_type` of an older family.
    pub(crate) fn is_in(config: &Value) -> bool {
        config["model_type"] == "deepseek_ocr2"
            || config["vision_config"]["width"]["qwen2-0-5b"].is_object()
    }

    /// The vendor's checkpoint has no settings, and means the defaults of transformers.
    pub(crate) fn read(files: &Files) -> Result<Self, Error> {
        let settings = files.settings();
        files.check_normalization([0.5; 3], [0.5; 3])?;
        for (key, only) in [
            ("crop_to_patches", json!(true)),
            ("background_color", json!([GREY, GREY, GREY])),
        ] {
            if !settings[key].is_null() && settings[key] != only {
                return Err(wrong(key, &settings[key], only.to_string()));
            }
        }

        let patch = number(
            &files.config,
            "vision_config.sam_config.patch_size",
            16,
            1..=32,
        )?;
        let (overview, tile) = (64 * patch, 48 * patch);
        number(settings, "size.height", 1024, overview..=overview)?;
        number(settings, "tile_size", 768, tile..=tile)?;
        let max_tiles = number(settings, "max_patches", 6, 1..=TILES)?;
        Ok(Self {
            overview,
            tile,
            min_tiles: number(settings, "min_patches", 2, 1..=max_tiles)?,
            max_tiles,
            filter: files.filter(Filter::Bicubic)?,
        })
    }

    pub(crate) fn prepare(&self, picture: Picture<'_>) -> Image {
        let resize =
            |width, height| picture.resize(Size { width, height }, self.filter, Rounding::Torch);
        let Size { width, height } = picture.size;
        let scale = f64::from(self.overview) / f64::from(width.max(height));
        let fitted = |side: u32| ((f64::from(side) * scale).round_ties_even() as u32).max(1);
        let square = Size {
            width: self.overview,
            height: self.overview,
        };
        let overview = resize(fitted(width), fitted(height)).centre(square, f64::floor);
        if width.max(height) <= self.tile {
            return Picture::join(&[&overview], OVERVIEW_TOKENS + 1);
        }

        let (columns, rows) = self.grid(picture.size);
        let grid = resize(columns * self.tile, rows * self.tile);
        let tokens = columns * rows * TILE_TOKENS + OVERVIEW_TOKENS + 1;
        Picture::join(&[&grid, &overview], tokens)
    }

    /// The columns and rows with the nearest proportions. Of two that are as near, the larger wins if
    /// the image has more than half of its pixels.
    pub(crate) fn grid(&self, size: Size) -> (u32, u32) {
        let ratio = f64::from(size.width) / f64::from(size.height);
        let (mut best, mut least) = ((1, 1), f64::INFINITY);
        for tiles in self.min_tiles..=self.max_tiles {
            let is_filled = 2 * size.pixels() > (tiles * self.tile * self.tile) as usize;
            for columns in (1..=tiles).filter(|columns| tiles.is_multiple_of(*columns)) {
                let rows = tiles / columns;
                let distance = (ratio - f64::from(columns) / f64::from(rows)).abs();
                if distance < least || distance == least && is_filled {
                    (best, least) = ((columns, rows), distance);
                }
            }
        }
        best
    }
}
