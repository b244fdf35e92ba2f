//! Idefics3 and SmolVLM: SigLIP encodes each tile by itself, and squares of neighbouring patches are
//! projected into one token each.
//!
//! Source: Laurençon et al. 2024; the order of operations is that of transformers,
//! `modeling_idefics3.py`. Checked against `tests/golden/idefics3`.

use std::sync::Arc;

use izar_common::image::PreprocessedImage;
use izar_formats::model::vision::idefics3::{
    Idefics3VisionConfig, PATCH_EMBED_TENSOR, POSITION_EMBED_TENSOR, PROJECTOR_TENSOR,
    SIGLIP_FINAL_NORM_TENSOR,
};
use izar_kernels::Linear;

use super::loader::{VisionLayerLoader, VisionNorm};
use super::view::ImageViewPixels;
use super::vit::VisionTransformer;
use super::{WRONG_IMAGE_PROCESSOR_MESSAGE, forward_in_chunks, padded_tensor};
use crate::Error;
use crate::images::{ImageEncodingFuture, ImageFeatures, VisionTower};

pub struct Idefics3Tower {
    config: Idefics3VisionConfig,
    patch_embedding: Linear,
    /// `[patches of a tile, hidden]`
    position_embeddings: Vec<f32>,
    vit: VisionTransformer,
    final_norm: VisionNorm,
    projector: Linear,
    weight_bytes: usize,
}

/// A square part of a view.
#[derive(Clone, Copy)]
struct ImageTile<'a> {
    view: ImageViewPixels<'a>,
    /// The top left corner, as `[x, y]`.
    corner: [usize; 2],
}

impl Idefics3Tower {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        config: &Idefics3VisionConfig,
    ) -> Result<Self, Error> {
        let vit_config = &config.vit;
        let table_shape = [vit_config.max_patches, vit_config.hidden_size];
        Ok(Self {
            config: config.clone(),
            patch_embedding: loader.load_linear(
                &[PATCH_EMBED_TENSOR],
                &config.patch_shape(),
                true,
            )?,
            position_embeddings: loader
                .read_f32(&format!("{POSITION_EMBED_TENSOR}.weight"), &table_shape)?,
            vit: VisionTransformer::load(loader, vit_config)?,
            final_norm: loader.load_norm(
                SIGLIP_FINAL_NORM_TENSOR,
                vit_config.norm,
                vit_config.hidden_size,
                vit_config.norm_epsilon,
            )?,
            projector: loader.load_linear(
                &[PROJECTOR_TENSOR],
                &config.projection_shape(),
                false,
            )?,
            weight_bytes: loader.loaded_bytes(),
        })
    }

    /// The tiles of all views, row by row.
    fn tiles<'a>(&self, image: &'a PreprocessedImage) -> Result<Vec<ImageTile<'a>>, String> {
        let side = self.config.tile_size;
        let mut tiles = Vec::new();
        for view in ImageViewPixels::all_of(image)? {
            if !view.width.is_multiple_of(side) || !view.height.is_multiple_of(side) {
                return Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned());
            }
            for y in (0..view.height).step_by(side) {
                tiles.extend((0..view.width).step_by(side).map(|x| ImageTile {
                    view,
                    corner: [x, y],
                }));
            }
        }
        let tokens = tiles.len() * self.config.vit.max_patches / self.config.merge_size.pow(2);
        if tokens == image.tokens as usize {
            Ok(tiles)
        } else {
            Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned())
        }
    }

    /// Returns `[tokens of a tile, width]`.
    async fn encode_tile(&self, tile: ImageTile<'_>) -> Vec<f32> {
        let view = tile.view;
        let [left, top] = tile.corner;
        let ops = &self.vit.ops;
        let patch = self.config.patch_size;
        let merge = self.config.merge_size;
        let side = self.config.tile_size / patch;
        let hidden = self.config.vit.hidden_size;
        // Attention ignores the order of the patches. In this one, those of a token are neighbours.
        let coordinates = |row: usize| {
            let token = row / merge.pow(2);
            let inner = row % merge.pow(2);
            let x = token % (side / merge) * merge + inner % merge;
            (x, token / (side / merge) * merge + inner / merge)
        };
        let hidden_states = self.vit.embed(side * side, |rows| {
            let mut pixels = Vec::new();
            let mut positions = Vec::new();
            for (x, y) in rows.map(coordinates) {
                view.append_patch([left + x * patch, top + y * patch], patch, &mut pixels);
                positions.extend_from_slice(
                    &self.position_embeddings[(y * side + x) * hidden..][..hidden],
                );
            }
            let pixels = padded_tensor(ops, pixels, 3 * patch * patch);
            self.patch_embedding
                .forward_add_residual(pixels, padded_tensor(ops, positions, hidden))
        });
        let mut hidden_states = hidden_states.await;
        self.vit
            .forward_layers(0..self.config.vit.layers, &mut hidden_states)
            .await;

        let normed = hidden_states
            .read_values(|x| self.final_norm.forward(ops, x).into_tensor())
            .await;
        let [outputs, inputs] = self.config.projection_shape();
        forward_in_chunks(ops, &normed, inputs, inputs * outputs, |x| {
            self.projector.forward(x)
        })
        .await
    }
}

impl VisionTower for Idefics3Tower {
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture {
        Box::pin(async move {
            let tiles = self.tiles(&image)?;
            let side = self.config.tile_size;
            let mut encoded: Vec<Vec<f32>> = Vec::new();
            for (index, tile) in tiles.iter().enumerate() {
                // Documents and screenshots often have several empty tiles.
                let is_same = |other: &ImageTile<'_>| {
                    other
                        .view
                        .square_rows(other.corner, side)
                        .eq(tile.view.square_rows(tile.corner, side))
                };
                let features = match tiles[..index].iter().position(is_same) {
                    Some(earlier) => encoded[earlier].clone(),
                    None => self.encode_tile(*tile).await,
                };
                encoded.push(features);
            }
            Ok(ImageFeatures {
                width: self.config.text_hidden_size,
                values: encoded.concat(),
            })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}
