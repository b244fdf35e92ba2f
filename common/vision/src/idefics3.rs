//! Idefics3 and SmolVLM: an image is scaled to a grid of square tiles, and once more to a single tile.
//!
//! The views are the grid and then that overview. A grid of one tile has no overview.

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};

use crate::settings::{read_integer, setting_error};
use crate::{Error, ProcessorConfigFiles, ResampleFilter, ResampleRounding, RgbPicture};

pub(crate) const IMAGE_MARKER: &str = "<image>";
const IMAGE_BORDER_TOKEN: &str = "<fake_token_around_image>";
const GLOBAL_IMAGE_TOKEN: &str = "<global-img>";

/// transformers scales no image beyond this.
const MAX_RESIZED_EDGE_PIXELS: u32 = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Idefics3Processor {
    /// Every image is first scaled, up or down, until its longer side has this many pixels.
    pub longest_edge: u32,
    /// The side of a tile, in pixels.
    pub tile: u32,
    /// If not, every image becomes a single tile.
    pub splits: bool,
    pub tokens_per_tile: u32,
    pub filter: ResampleFilter,
}

impl Idefics3Processor {
    pub(crate) fn read(files: &ProcessorConfigFiles) -> Result<Option<Self>, Error> {
        let config = &files.config;
        let settings = files.settings();
        if settings.is_null() {
            return Ok(None);
        }
        files.check_normalization([0.5; 3], [0.5; 3])?;
        if !settings["size"].is_null() && settings["size"]["longest_edge"].is_null() {
            return Err(setting_error("size", &settings["size"], "a `longest_edge`"));
        }

        let tile = read_integer(
            config,
            "vision_config.image_size",
            224,
            1..=MAX_RESIZED_EDGE_PIXELS,
        )?;
        // The encoder has learned positions for this size alone.
        read_integer(settings, "max_image_size.longest_edge", 364, tile..=tile)?;
        let patches = tile / read_integer(config, "vision_config.patch_size", 32, 1..=tile)?;
        let tokens_per_side = patches / read_integer(config, "scale_factor", 2, 1..=patches)?;
        Ok(Some(Self {
            longest_edge: read_integer(
                settings,
                "size.longest_edge",
                4 * 364,
                1..=MAX_RESIZED_EDGE_PIXELS,
            )?,
            tile,
            splits: files.flag("do_image_splitting", true)?,
            tokens_per_tile: tokens_per_side.pow(2),
            filter: files.filter(ResampleFilter::Lanczos)?,
        }))
    }

    pub(crate) fn preprocess(&self, picture: RgbPicture<'_>) -> PreprocessedImage {
        let tile = ImageSize {
            width: self.tile,
            height: self.tile,
        };
        let even = |side: u32| side.next_multiple_of(2).max(1);
        let fitted = with_longer_side(picture.size, self.longest_edge, even);
        let fitted = picture.resize(fitted, self.filter, ResampleRounding::Torch);
        let grid = if self.splits {
            let whole_tiles = |side: u32| side.max(1).next_multiple_of(self.tile);
            let longer = fitted.size.width.max(fitted.size.height);
            with_longer_side(fitted.size, whole_tiles(longer), whole_tiles)
        } else {
            tile
        };
        let grid = fitted.resize(grid, self.filter, ResampleRounding::Torch);
        if grid.size == tile {
            return RgbPicture::join_views(&[&grid], self.tokens_per_tile);
        }

        let overview = grid.resize(tile, self.filter, ResampleRounding::Torch);
        let tiles = (grid.size.pixels() / tile.pixels()) as u32;
        RgbPicture::join_views(&[&grid, &overview], (tiles + 1) * self.tokens_per_tile)
    }

    pub(crate) fn expand_marker(&self, image: &PreprocessedImage) -> String {
        let tile = IMAGE_MARKER.repeat(self.tokens_per_tile as usize);
        let mut text = String::new();
        if let [grid, _] = image.views[..] {
            for row in 1..=grid.height / self.tile {
                for column in 1..=grid.width / self.tile {
                    text += &format!("{IMAGE_BORDER_TOKEN}<row_{row}_col_{column}>{tile}");
                }
                text.push('\n');
            }
            text.push('\n');
        }
        text + &format!("{IMAGE_BORDER_TOKEN}{GLOBAL_IMAGE_TOKEN}{tile}{IMAGE_BORDER_TOKEN}")
    }
}

/// Keeps the aspect ratio, and passes the shorter side through `round`. The arithmetic is that of transformers, because
/// a side that is one pixel longer can add a row of tiles.
fn with_longer_side(size: ImageSize, longer: u32, round: impl Fn(u32) -> u32) -> ImageSize {
    let ratio = f64::from(size.width) / f64::from(size.height);
    if size.width >= size.height {
        ImageSize {
            width: longer,
            height: round((f64::from(longer) / ratio) as u32),
        }
    } else {
        ImageSize {
            width: round((f64::from(longer) * ratio) as u32),
            height: longer,
        }
    }
}
