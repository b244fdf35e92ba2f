//! Qwen3-VL and Qwen3.5: all patches of an image attend to each other, with learned and rotary
//! positions. Mergers project squares of them into tokens, after the last block and after some others.
//!
//! Source: Bai et al. 2025; the order of operations is that of transformers, `modeling_qwen3_vl.py`.
//! Checked against `tests/golden/qwen3-vl`.

use std::sync::Arc;

use izar_common::image::PreprocessedImage;
use izar_formats::model::vision::qwen::{
    PATCH_EMBED_TENSOR, POSITION_EMBED_TENSOR, PatchMergerSpec, QwenVisionConfig,
};
use izar_kernels::Linear;
use izar_kernels::host::add_scaled;

use super::loader::{VisionLayerLoader, VisionNorm};
use super::view::ImageViewPixels;
use super::vit::{PatchHiddenStates, VisionTransformer};
use super::{WRONG_IMAGE_PROCESSOR_MESSAGE, forward_in_chunks, grid, padded_tensor};
use crate::Error;
use crate::images::{ImageEncodingFuture, ImageFeatures, VisionTower};

pub struct QwenVisionTower {
    config: QwenVisionConfig,
    patch_embedding: Linear,
    /// `[side, side, hidden]`
    position_embeddings: Vec<f32>,
    vit: VisionTransformer,
    /// In the order of the features.
    mergers: Vec<PatchMerger>,
    weight_bytes: usize,
}

struct PatchMerger {
    norm: VisionNorm,
    /// Otherwise the norm takes a whole square.
    normalizes_patches: bool,
    up: Linear,
    down: Linear,
}

impl QwenVisionTower {
    pub fn load(loader: &VisionLayerLoader<'_>, config: &QwenVisionConfig) -> Result<Self, Error> {
        let vit_config = &config.vit;
        let merged_dim = config.merged_dim();
        let merger = |PatchMergerSpec { name, norm_dim }| {
            let linear = |part, outputs| {
                loader.load_linear(&[format!("{name}.{part}")], &[outputs, merged_dim], true)
            };
            Ok(PatchMerger {
                norm: loader.load_norm(
                    &format!("{name}.norm"),
                    vit_config.norm,
                    norm_dim,
                    vit_config.norm_epsilon,
                )?,
                normalizes_patches: norm_dim == vit_config.hidden_size,
                up: linear("linear_fc1", merged_dim)?,
                down: linear("linear_fc2", config.text_hidden_size)?,
            })
        };
        let mergers = config.mergers().into_iter().map(merger);
        Ok(Self {
            config: config.clone(),
            patch_embedding: loader.load_linear(
                &[PATCH_EMBED_TENSOR],
                &config.patch_shape(),
                true,
            )?,
            position_embeddings: loader.read_f32(
                POSITION_EMBED_TENSOR,
                &[config.position_grid_side.pow(2), vit_config.hidden_size],
            )?,
            vit: VisionTransformer::load(loader, vit_config)?,
            mergers: mergers.collect::<Result<_, Error>>()?,
            weight_bytes: loader.loaded_bytes(),
        })
    }

    fn single_view<'a>(&self, image: &'a PreprocessedImage) -> Result<ImageViewPixels<'a>, String> {
        let patch = self.config.patch_size;
        let token_side = self.config.patch_size * self.config.merge_size;
        match ImageViewPixels::all_of(image)?[..] {
            [view @ ImageViewPixels { width, height, .. }]
                if width.is_multiple_of(token_side)
                    && height.is_multiple_of(token_side)
                    && width * height == image.tokens as usize * token_side * token_side
                    && width * height <= self.config.vit.max_patches * patch * patch =>
            {
                Ok(view)
            }
            _ => Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned()),
        }
    }

    async fn embed_patches(&self, view: ImageViewPixels<'_>) -> PatchHiddenStates {
        let QwenVisionConfig {
            patch_size,
            temporal_patch_size,
            merge_size,
            ..
        } = self.config;
        let ops = &self.vit.ops;
        let vit_config = &self.config.vit;
        let sides @ [columns, rows] = [view.width / patch_size, view.height / patch_size];
        // The patches of a token are neighbours.
        let coordinates = |row: usize| {
            let token = row / merge_size.pow(2);
            let inner = row % merge_size.pow(2);
            let x = token % (columns / merge_size) * merge_size + inner % merge_size;
            [
                x,
                token / (columns / merge_size) * merge_size + inner / merge_size,
            ]
        };
        let hidden_states = self.vit.embed(columns * rows, |rows| {
            let mut pixels = Vec::new();
            let mut positions = Vec::new();
            for coordinates in rows.map(coordinates) {
                view.append_patch(
                    coordinates.map(|at| at * patch_size),
                    patch_size,
                    &mut pixels,
                );
                positions.extend(self.interpolate_position(coordinates, sides));
            }
            let colours = pixels.chunks_exact(patch_size * patch_size);
            let pixels = colours
                .flat_map(|colour| colour.repeat(temporal_patch_size))
                .collect();
            let pixels = padded_tensor(
                ops,
                pixels,
                3 * temporal_patch_size * patch_size * patch_size,
            );
            self.patch_embedding.forward_add_residual(
                pixels,
                padded_tensor(ops, positions, vit_config.hidden_size),
            )
        });
        let mut hidden_states = hidden_states.await;
        let angles = grid::rope_angles_2d(
            self.config.rope_theta,
            vit_config.hidden_size / vit_config.heads,
        );
        self.vit
            .set_rope(&mut hidden_states, |row| angles(coordinates(row)))
            .await;
        hidden_states
    }

    /// Interpolates the position embedding of a patch. The corners of the table lie on those of the view.
    fn interpolate_position(&self, coordinates: [usize; 2], sides: [usize; 2]) -> Vec<f32> {
        let side = self.config.position_grid_side;
        let hidden = self.config.vit.hidden_size;
        let [across, down] = [0, 1].map(|axis| {
            let at = (coordinates[axis] * (side - 1)) as f32 / (sides[axis] - 1).max(1) as f32;
            let before = at as usize;
            [
                (before, 1.0 - at.fract()),
                ((before + 1).min(side - 1), at.fract()),
            ]
        });
        let mut sum = vec![0.0; hidden];
        for (y, row_weight) in down {
            for (x, column_weight) in across {
                let learned = &self.position_embeddings[(y * side + x) * hidden..][..hidden];
                add_scaled(&mut sum, row_weight * column_weight, learned);
            }
        }
        sum
    }

    /// Fills in the part of the features that one merger makes.
    async fn merge(
        &self,
        index: usize,
        hidden_states: &PatchHiddenStates,
        features: &mut ImageFeatures,
    ) {
        let ops = &self.vit.ops;
        let merger = &self.mergers[index];
        let merged_dim = self.config.merged_dim();
        let width = self.config.text_hidden_size;
        let normed = |x, applies_norm| {
            if applies_norm {
                merger.norm.forward(ops, x).into_tensor()
            } else {
                x
            }
        };
        let squares = hidden_states
            .read_values(|x| normed(x, merger.normalizes_patches))
            .await;
        let tokens = forward_in_chunks(
            ops,
            &squares,
            merged_dim,
            merged_dim * (merged_dim + width),
            |x| {
                let intermediate = merger.up.forward(normed(x, !merger.normalizes_patches));
                merger.down.forward(ops.gelu(intermediate))
            },
        );
        let rows = features.values.chunks_exact_mut(features.width);
        for (token, row) in tokens.await.chunks_exact(width).zip(rows) {
            row[index * width..][..width].copy_from_slice(token);
        }
    }
}

impl VisionTower for QwenVisionTower {
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture {
        Box::pin(async move {
            let mut hidden_states = self.embed_patches(self.single_view(&image)?).await;
            let width = self.mergers.len() * self.config.text_hidden_size;
            let values = vec![0.0; image.tokens as usize * width];
            let mut features = ImageFeatures { width, values };

            let mut layers_done = 0;
            for (index, tap) in self.config.deepstack_layers.iter().enumerate() {
                self.vit
                    .forward_layers(layers_done..tap + 1, &mut hidden_states)
                    .await;
                self.merge(1 + index, &hidden_states, &mut features).await;
                layers_done = tap + 1;
            }
            self.vit
                .forward_layers(layers_done..self.config.vit.layers, &mut hidden_states)
                .await;
            self.merge(0, &hidden_states, &mut features).await;
            Ok(features)
        })
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}
