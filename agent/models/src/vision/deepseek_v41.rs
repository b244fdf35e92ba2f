//! DeepSeek-V4.1: all patches of an image attend to each other, with rotary positions. An aligner
//! projects squares of them into tokens, and learned embeddings frame the rows.
//!
//! Checked against `tests/golden/deepseek-v4.1-vision`.

use std::sync::Arc;

use izar_common::image::PreprocessedImage;
use izar_formats::model::vision::deepseek_v41::{
    ALIGNER_TENSORS, DeepSeekV41VisionConfig, IMAGE_DELIMITER_TENSORS, PATCH_EMBED_TENSOR,
    V41_VIT_FINAL_NORM_TENSOR,
};
use izar_kernels::Linear;

use super::grid::{self, PatchFeatureGrid};
use super::loader::{VisionLayerLoader, VisionNorm};
use super::view::ImageViewPixels;
use super::vit::VisionTransformer;
use super::{WRONG_IMAGE_PROCESSOR_MESSAGE, forward_in_chunks, padded_tensor};
use crate::Error;
use crate::images::{ImageEncodingFuture, ImageFeatures, VisionTower};

pub struct DeepSeekV41Tower {
    config: DeepSeekV41VisionConfig,
    patch_embedding: Linear,
    vit: VisionTransformer,
    final_norm: VisionNorm,
    aligner: [Linear; 2],
    /// As in [`IMAGE_DELIMITER_TENSORS`].
    delimiter_embeddings: [Vec<f32>; 3],
    weight_bytes: usize,
}

impl DeepSeekV41Tower {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        config: &DeepSeekV41VisionConfig,
    ) -> Result<Self, Error> {
        let vit_config = &config.vit;
        let aligner = |at: usize| {
            loader.load_linear(&[ALIGNER_TENSORS[at]], &config.aligner_shapes()[at], true)
        };
        let delimiter =
            |at: usize| loader.read_f32(IMAGE_DELIMITER_TENSORS[at], &[config.text_hidden_size]);
        Ok(Self {
            config: config.clone(),
            patch_embedding: loader.load_linear(
                &[PATCH_EMBED_TENSOR],
                &config.patch_shape(),
                true,
            )?,
            vit: VisionTransformer::load(loader, vit_config)?,
            final_norm: loader.load_norm(
                V41_VIT_FINAL_NORM_TENSOR,
                vit_config.norm,
                vit_config.hidden_size,
                vit_config.norm_epsilon,
            )?,
            aligner: [aligner(0)?, aligner(1)?],
            delimiter_embeddings: [delimiter(0)?, delimiter(1)?, delimiter(2)?],
            weight_bytes: loader.loaded_bytes(),
        })
    }

    fn single_view<'a>(&self, image: &'a PreprocessedImage) -> Result<ImageViewPixels<'a>, String> {
        let patch = self.config.patch_size;
        let squares = |side: usize| side.div_ceil(patch * self.config.merge_size);
        match ImageViewPixels::all_of(image)?[..] {
            [view @ ImageViewPixels { width, height, .. }]
                if width.is_multiple_of(patch)
                    && height.is_multiple_of(patch)
                    && squares(height) * (squares(width) + 1) + 2 == image.tokens as usize
                    && width * height <= self.config.vit.max_patches * patch * patch =>
            {
                Ok(view)
            }
            _ => Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned()),
        }
    }

    /// Returns `[squares, width]`, row by row.
    async fn encode_squares(&self, view: ImageViewPixels<'_>) -> Vec<f32> {
        let ops = &self.vit.ops;
        let vit_config = &self.config.vit;
        let patch = self.config.patch_size;
        let columns = view.width / patch;
        let rows = view.height / patch;
        let coordinates = |row: usize| [row % columns, row / columns];
        let hidden_states = self.vit.embed(columns * rows, |rows| {
            let mut pixels = Vec::new();
            for coordinates in rows.map(coordinates) {
                view.append_patch(coordinates.map(|at| at * patch), patch, &mut pixels);
            }
            self.patch_embedding
                .forward(padded_tensor(ops, pixels, 3 * patch * patch))
        });
        let mut hidden_states = hidden_states.await;
        let angles = grid::rope_angles_2d(
            self.config.rope_theta,
            vit_config.hidden_size / vit_config.heads,
        );
        self.vit
            .set_rope(&mut hidden_states, |row| angles(coordinates(row)))
            .await;
        self.vit
            .forward_layers(0..vit_config.layers, &mut hidden_states)
            .await;

        let values = &hidden_states
            .read_values(|x| self.final_norm.forward(ops, x).into_tensor())
            .await;
        let patches = PatchFeatureGrid {
            values,
            columns,
            rows,
        };
        let squares = patches
            .unfold(self.config.merge_size, self.config.merge_size, 0)
            .await;
        let [up, down] = &self.aligner;
        let [[width, merged_dim], _] = self.config.aligner_shapes();
        let aligned = forward_in_chunks(
            ops,
            &squares,
            merged_dim,
            width * (merged_dim + width),
            |x| down.forward(ops.gelu(up.forward(x))),
        );
        aligned.await
    }
}

impl VisionTower for DeepSeekV41Tower {
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture {
        Box::pin(async move {
            let view = self.single_view(&image)?;
            let width = self.config.text_hidden_size;
            let columns = view
                .width
                .div_ceil(self.config.patch_size * self.config.merge_size);
            let squares = self.encode_squares(view).await;

            let [start, newline, end] = &self.delimiter_embeddings;
            let mut values = start.clone();
            for row in squares.chunks_exact(columns * width) {
                values.extend(row);
                values.extend(newline);
            }
            values.extend(end);
            Ok(ImageFeatures { width, values })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}
