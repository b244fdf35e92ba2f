//! SAM's image encoder, and the convolutions that downsample its result.
//!
//! Most blocks attend within windows. A score also has two relative-position terms that depend on the query, and on how
//! many rows and columns lie between it and the key. The kernels know no such terms, so heads are widened: a query is
//! followed by its term for each row and each column, and a key by a 1 at its own.
//!
//! Source: Kirillov et al. 2023; Li et al. 2022 (MViTv2) for the terms.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use izar_formats::model::vision::deepseek_ocr2::{
    DeepSeekOcr2VisionConfig, NECK_NORM_TENSORS, OCR_QUERY_TENSORS_BY_GRID_SIDE,
    PATCH_EMBED_TENSOR, POSITION_EMBED_TENSOR, SAM_RELATIVE_POSITION_TENSORS,
};
use izar_kernels::host::add_scaled;
use izar_kernels::patches::PatchKvCache;
use izar_kernels::{DeviceOps, GqaShape, Linear};

use super::{OCR_OVERVIEW_VIEW_INDEX, OCR_TILE_VIEW_INDEX, OcrImageCrop};
use crate::images::yield_now;
use crate::vision::grid::PatchFeatureGrid;
use crate::vision::loader::{VisionLayerLoader, VisionNorm};
use crate::vision::vit::VitBlock;
use crate::vision::{forward_in_chunks, padded_tensor, row_chunks, unpadded_values};
use crate::{Error, LAYER_PROGRESS_COUNTER, MAX_ENCODER_STEP_ROWS};

pub struct SamEncoder {
    ops: DeviceOps,
    config: DeepSeekOcr2VisionConfig,
    patch_embedding: Linear,
    /// `[patches, hidden]` for each kind of view.
    position_embeddings: [Vec<f32>; 2],
    blocks: Vec<VitBlock>,
    /// For each block and kind of view: from a query to its terms for every distance in rows, then in
    /// columns.
    relative_positions: Vec<[Linear; 2]>,
    convolutions: Vec<Linear>,
    neck_norms: Vec<VisionNorm>,
}

/// The patches that attend to each other, row by row. Each has its query, key and value.
struct SamAttentionWindow<'a> {
    side: usize,
    patches: Vec<&'a [f32]>,
}

impl SamEncoder {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        config: &DeepSeekOcr2VisionConfig,
    ) -> Result<Self, Error> {
        let vit_config = &config.vit;
        for side in [
            config.window_size,
            OCR_QUERY_TENSORS_BY_GRID_SIDE[OCR_OVERVIEW_VIEW_INDEX].0,
            OCR_QUERY_TENSORS_BY_GRID_SIDE[OCR_TILE_VIEW_INDEX].0,
        ] {
            let checked = loader.ops.self_test_encoder(
                loader.device,
                widened_shape(config, side),
                MAX_ENCODER_STEP_ROWS,
            );
            checked.map_err(Error::Device)?;
        }
        let positions = loader.read_f32(POSITION_EMBED_TENSOR, &config.positions_shape())?;
        let tile_positions = interpolate_positions(&positions, vit_config.hidden_size);
        let blocks = (0..vit_config.layers).map(|index| VitBlock::load(loader, vit_config, index));
        let relative =
            (0..vit_config.layers).map(|index| load_relative_positions(loader, config, index));
        let convolutions = config
            .convolutions()
            .map(|(name, shape)| loader.load_linear(&[name], &shape, false));
        let norms = NECK_NORM_TENSORS
            .map(|name| loader.load_norm(name, vit_config.norm, config.channels[0], 1e-6));
        Ok(Self {
            ops: loader.ops.clone(),
            config: config.clone(),
            patch_embedding: loader.load_linear(
                &[PATCH_EMBED_TENSOR],
                &config.patch_shape(),
                true,
            )?,
            position_embeddings: [positions, tile_positions],
            blocks: blocks.collect::<Result<_, _>>()?,
            relative_positions: relative.collect::<Result<_, _>>()?,
            convolutions: convolutions.into_iter().collect::<Result<_, _>>()?,
            neck_norms: norms.into_iter().collect::<Result<_, _>>()?,
        })
    }

    /// Returns a row for each token of a crop.
    pub async fn encode(&self, crop: &OcrImageCrop<'_>) -> Vec<f32> {
        let ops = &self.ops;
        let vit_config = &self.config.vit;
        let hidden = vit_config.hidden_size;
        let mut side = OCR_QUERY_TENSORS_BY_GRID_SIDE[crop.kind].0;
        let mut x = self.embed_patches(crop).await;
        for (index, block) in self.blocks.iter().enumerate() {
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            let attn_output = self.attend_windows(index, crop.kind, &x).await;
            let attended = forward_in_chunks(ops, &attn_output, hidden, hidden * hidden, |x| {
                block.output.forward(x)
            });
            add_scaled(&mut x, 1.0, &attended.await);
            let next = forward_in_chunks(
                ops,
                &x,
                hidden,
                2 * hidden * vit_config.intermediate_size,
                |x| block.forward_mlp(ops, vit_config.activation, x),
            );
            x = next.await;
        }

        for (index, (_, shape)) in self.config.convolutions().into_iter().enumerate() {
            let norm = self.neck_norms.get(index);
            let [outputs, channels, kernel, _] = shape;
            let stride = if norm.is_some() { 1 } else { 2 };
            let inputs = channels * kernel * kernel;
            let grid = PatchFeatureGrid {
                values: &x,
                columns: side,
                rows: side,
            };
            let unfolded = grid.unfold(kernel, stride, kernel / 2).await;
            let next = forward_in_chunks(ops, &unfolded, inputs, inputs * outputs, |x| {
                let x = self.convolutions[index].forward(x);
                match norm {
                    Some(norm) => norm.forward(ops, x).into_tensor(),
                    None => x,
                }
            });
            x = next.await;
            side /= stride;
        }
        x
    }

    async fn embed_patches(&self, crop: &OcrImageCrop<'_>) -> Vec<f32> {
        let side = OCR_QUERY_TENSORS_BY_GRID_SIDE[crop.kind].0;
        let patch = self.config.patch_size;
        let [left, top] = crop.corner;
        let mut pixels = Vec::new();
        for y in 0..side {
            for x in 0..side {
                crop.view
                    .append_patch([left + x * patch, top + y * patch], patch, &mut pixels);
            }
            yield_now().await;
        }
        let inputs = 3 * patch * patch;
        let work = inputs * self.config.vit.hidden_size;
        let mut x = forward_in_chunks(&self.ops, &pixels, inputs, work, |x| {
            self.patch_embedding.forward(x)
        })
        .await;
        add_scaled(&mut x, 1.0, &self.position_embeddings[crop.kind]);
        x
    }

    /// The attention of a block, before its last projection. `x` and the result are `[patches, hidden]`.
    async fn attend_windows(&self, index: usize, kind: usize, x: &[f32]) -> Vec<f32> {
        let ops = &self.ops;
        let block = &self.blocks[index];
        let hidden = self.config.vit.hidden_size;
        let qkv = forward_in_chunks(ops, x, hidden, 3 * hidden * hidden, |x| {
            block.qkv.forward(block.attention_norm.forward(ops, x))
        });
        let qkv = qkv.await;
        // Windows that reach beyond the view are filled with zeros after the norm, and those are keys too.
        let padding_qkv = block.qkv.forward_on_host(ops, &vec![0.0; hidden]);

        let view_side = OCR_QUERY_TENSORS_BY_GRID_SIDE[kind].0;
        let side = self.config.window_of(index, view_side);
        let windows_per_side = view_side.div_ceil(side);
        let mut attn_output = vec![0.0; x.len()];
        for window in 0..windows_per_side * windows_per_side {
            let row_of = |inner: usize| {
                let x = window % windows_per_side * side + inner % side;
                let y = window / windows_per_side * side + inner / side;
                (x < view_side && y < view_side).then_some(y * view_side + x)
            };
            let rows: Vec<_> = (0..side * side).map(row_of).collect();
            let patches = rows.iter().map(|row| match row {
                Some(row) => &qkv[row * 3 * hidden..][..3 * hidden],
                None => &padding_qkv[..],
            });
            let window = SamAttentionWindow {
                side,
                patches: patches.collect(),
            };
            let results = self
                .attend(&window, &self.relative_positions[index][kind])
                .await;
            for (row, result) in rows.iter().zip(results.chunks_exact(hidden)) {
                if let Some(row) = row {
                    attn_output[row * hidden..][..hidden].copy_from_slice(result);
                }
            }
        }
        attn_output
    }

    /// Returns `[patches of the window, hidden]`.
    async fn attend(&self, window: &SamAttentionWindow<'_>, relative: &Linear) -> Vec<f32> {
        let ops = &self.ops;
        let count = window.patches.len();
        let shape = widened_shape(&self.config, window.side);
        let width = shape.heads * shape.head_dim;
        let chunks: Vec<_> = row_chunks(ops, count, 4 * count * width).collect();
        let capacity = chunks.iter().map(|rows| ops.padded_rows(rows.len())).sum();
        let mut kv_cache = PatchKvCache::new(ops, shape, capacity);
        let mut projected = Vec::new();
        for rows in &chunks {
            let wide = padded_tensor(
                ops,
                self.widen_heads(window, rows.clone(), relative),
                3 * width,
            );
            projected.push(kv_cache.extend(ops, wide, rows.len()));
            yield_now().await;
        }

        let dim = self.config.vit.hidden_size / shape.heads;
        let mut attn_output = Vec::new();
        for (rows, qkv) in chunks.iter().zip(projected) {
            for head in
                unpadded_values(kv_cache.attend(ops, qkv), rows.len()).chunks_exact(shape.head_dim)
            {
                attn_output.extend(&head[..dim]);
            }
            yield_now().await;
        }
        attn_output
    }

    /// The queries, keys and values of some of a window's patches, with heads of the [`widened_shape`].
    fn widen_heads(
        &self,
        window: &SamAttentionWindow<'_>,
        rows: Range<usize>,
        relative: &Linear,
    ) -> Vec<f32> {
        let side = window.side;
        let hidden = self.config.vit.hidden_size;
        let GqaShape {
            heads,
            head_dim: wide_dim,
            ..
        } = widened_shape(&self.config, side);
        let dim = hidden / heads;
        let distances = 2 * side - 1;
        let queries = window.patches[rows.clone()]
            .iter()
            .flat_map(|patch| &patch[..hidden]);
        let queries = padded_tensor(&self.ops, queries.copied().collect(), dim);
        let terms = unpadded_values(relative.forward(queries), rows.len() * heads);

        let mut widened_qkv = vec![0.0; rows.len() * 3 * heads * wide_dim];
        let per_patch = widened_qkv
            .chunks_exact_mut(3 * heads * wide_dim)
            .zip(terms.chunks_exact(heads * 2 * distances));
        for (row, (qkv, terms)) in rows.zip(per_patch) {
            for (head, narrow) in qkv
                .chunks_exact_mut(wide_dim)
                .zip(window.patches[row].chunks_exact(dim))
            {
                head[..dim].copy_from_slice(narrow);
            }
            let (queries, keys) = qkv.split_at_mut(heads * wide_dim);
            let pairs = queries
                .chunks_exact_mut(wide_dim)
                .zip(keys.chunks_exact_mut(wide_dim));
            for ((query, key), terms) in pairs.zip(terms.chunks_exact(2 * distances)) {
                query[..dim]
                    .iter_mut()
                    .for_each(|q| *q /= (dim as f32).sqrt());
                for (axis, coordinate) in [row / side, row % side].into_iter().enumerate() {
                    let first = dim + axis * side;
                    key[first + coordinate] = 1.0;
                    for other in 0..side {
                        query[first + other] =
                            terms[axis * distances + coordinate + side - 1 - other];
                    }
                }
            }
        }
        widened_qkv
    }
}

/// The heads in a window with this side. Their queries are already scaled.
fn widened_shape(config: &DeepSeekOcr2VisionConfig, side: usize) -> GqaShape {
    let heads = config.vit.heads;
    GqaShape {
        heads,
        kv_heads: heads,
        head_dim: (config.vit.hidden_size / heads + 2 * side).next_multiple_of(8),
        scale: 1.0,
    }
}

/// A tile has fewer distances than the tables of a global block, which are interpolated for it.
fn load_relative_positions(
    loader: &VisionLayerLoader<'_>,
    config: &DeepSeekOcr2VisionConfig,
    block: usize,
) -> Result<[Linear; 2], Error> {
    let size @ [_, dim] = config.relative_shape(block);
    let table = |axis: usize| {
        loader.read_f32(
            &config
                .vit
                .names
                .tensor_name(block, SAM_RELATIVE_POSITION_TENSORS[axis]),
            &size,
        )
    };
    let tables = [table(0)?, table(1)?];
    Ok(OCR_QUERY_TENSORS_BY_GRID_SIDE.map(|(side, _)| {
        let distances = 2 * config.window_of(block, side) - 1;
        let linear = |distance: f64, _| (1.0 - distance).max(0.0);
        let interpolated = tables
            .each_ref()
            .map(|table| interpolate_rows(table, dim, distances, linear));
        loader.pack_linear(&interpolated.concat(), dim, None)
    }))
}

/// The position embeddings of a tile, from those of the overview: bicubic, with antialiasing.
fn interpolate_positions(positions: &[f32], hidden: usize) -> Vec<f32> {
    let cubic = |distance: f64, step: f64| match distance / step {
        x if x < 1.0 => (1.5 * x - 2.5) * x * x + 1.0,
        x if x < 2.0 => (((x - 5.0) * x + 8.0) * x - 4.0) * -0.5,
        _ => 0.0,
    };
    let row = OCR_QUERY_TENSORS_BY_GRID_SIDE[OCR_OVERVIEW_VIEW_INDEX].0 * hidden;
    let side = OCR_QUERY_TENSORS_BY_GRID_SIDE[OCR_TILE_VIEW_INDEX].0;
    let rows = interpolate_rows(positions, row, side, cubic);
    let rows = rows.chunks_exact(row);
    rows.flat_map(|row| interpolate_rows(row, hidden, side, cubic))
        .collect()
}

/// Interpolates `count` rows from those of `table`. `weight` takes the distance of an old row from a new
/// one, and that between new ones.
fn interpolate_rows(
    table: &[f32],
    width: usize,
    count: usize,
    weight: impl Fn(f64, f64) -> f64,
) -> Vec<f32> {
    let old_count = table.len() / width;
    let step = old_count as f64 / count as f64;
    let mut interpolated = vec![0.0; count * width];
    for (index, new) in interpolated.chunks_exact_mut(width).enumerate() {
        let centre = (index as f64 + 0.5) * step - 0.5;
        let weights = (0..old_count).map(|at| weight((at as f64 - centre).abs(), step));
        let sum: f64 = weights.clone().sum();
        for (weight, row) in weights.zip(table.chunks_exact(width)) {
            add_scaled(new, (weight / sum) as f32, row);
        }
    }
    interpolated
}
