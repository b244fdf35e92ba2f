//! SAM's image encoder, and the convolutions that shrink its result.
//!
//! Most blocks attend within windows. A score also has two terms that depend on the query, and on how
//! many rows and columns lie between it and the key. The kernels know no such terms, so heads are widened:
//! a query is followed by its term for each row and each column, and a key by a 1 at its own.
//!
//! Source: Kirillov et al. 2023; Li et al. 2022 (MViTv2) for the terms.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use izar_formats::model::vision::deepseek_ocr2::{
    DeepSeekOcr2, NECK_NORMS, PATCHES, POSITIONS, RELATIVE, VIEWS,
};
use izar_kernels::host::add_scaled;
use izar_kernels::patches::Patches;
use izar_kernels::{Grouped, Linear, Ops};

use super::{OVERVIEW, Square, TILE};
use crate::images::pause;
use crate::vision::grid::Grid;
use crate::vision::reader::{Norm, Reader};
use crate::vision::stack::Block;
use crate::vision::{padded, pieces, project, unpadded};
use crate::{CHUNK, Error, LAYERS};

pub struct Sam {
    ops: Ops,
    shape: DeepSeekOcr2,
    patches: Linear,
    /// `[patches, hidden]` for each kind of view.
    positions: [Vec<f32>; 2],
    blocks: Vec<Block>,
    /// For each block and kind of view: from a query to its terms for every distance in rows, then in
    /// columns.
    relative: Vec<[Linear; 2]>,
    convolutions: Vec<Linear>,
    neck_norms: Vec<Norm>,
}

/// The patches that attend to each other, row by row. Each has its query, key and value.
struct Window<'a> {
    side: usize,
    patches: Vec<&'a [f32]>,
}

impl Sam {
    pub fn load(reader: &Reader<'_>, shape: &DeepSeekOcr2) -> Result<Self, Error> {
        let stack = &shape.stack;
        for side in [shape.window, VIEWS[OVERVIEW].0, VIEWS[TILE].0] {
            let checked = reader
                .ops
                .self_test_encoder(reader.device, widened(shape, side), CHUNK);
            checked.map_err(Error::Device)?;
        }
        let positions = reader.values(POSITIONS, &shape.positions_shape())?;
        let of_tiles = shrink_positions(&positions, stack.hidden);
        let blocks = (0..stack.layers).map(|index| Block::load(reader, stack, index));
        let relative = (0..stack.layers).map(|index| load_relative(reader, shape, index));
        let convolutions = shape
            .convolutions()
            .map(|(name, shape)| reader.linear(&[name], &shape, false));
        let norms = NECK_NORMS.map(|name| reader.norm(name, stack.norm, shape.channels[0], 1e-6));
        Ok(Self {
            ops: reader.ops.clone(),
            shape: shape.clone(),
            patches: reader.linear(&[PATCHES], &shape.patch_shape(), true)?,
            positions: [positions, of_tiles],
            blocks: blocks.collect::<Result<_, _>>()?,
            relative: relative.collect::<Result<_, _>>()?,
            convolutions: convolutions.into_iter().collect::<Result<_, _>>()?,
            neck_norms: norms.into_iter().collect::<Result<_, _>>()?,
        })
    }

    /// Returns a row for each token of a square.
    pub async fn encode(&self, square: &Square<'_>) -> Vec<f32> {
        let (ops, stack) = (&self.ops, &self.shape.stack);
        let (hidden, mut side) = (stack.hidden, VIEWS[square.kind].0);
        let mut x = self.embed(square).await;
        for (index, block) in self.blocks.iter().enumerate() {
            LAYERS.fetch_add(1, Relaxed);
            let mixed = self.attend_windows(index, square.kind, &x).await;
            let attended = project(ops, &mixed, hidden, hidden * hidden, |x| {
                block.output.forward(x)
            });
            add_scaled(&mut x, 1.0, &attended.await);
            let next = project(ops, &x, hidden, 2 * hidden * stack.intermediate, |x| {
                block.feed_forward(ops, stack.activation, x)
            });
            x = next.await;
        }

        for (index, (_, shape)) in self.shape.convolutions().into_iter().enumerate() {
            let (norm, [outputs, channels, kernel, _]) = (self.neck_norms.get(index), shape);
            let (stride, inputs) = (
                if norm.is_some() { 1 } else { 2 },
                channels * kernel * kernel,
            );
            let grid = Grid {
                values: &x,
                columns: side,
                rows: side,
            };
            let squares = grid.unfold(kernel, stride, kernel / 2).await;
            let next = project(ops, &squares, inputs, inputs * outputs, |x| {
                let x = self.convolutions[index].forward(x);
                match norm {
                    Some(norm) => norm.apply(ops, x).into_tensor(),
                    None => x,
                }
            });
            (x, side) = (next.await, side / stride);
        }
        x
    }

    async fn embed(&self, square: &Square<'_>) -> Vec<f32> {
        let (side, patch, [left, top]) = (VIEWS[square.kind].0, self.shape.patch, square.corner);
        let mut pixels = Vec::new();
        for y in 0..side {
            for x in 0..side {
                square
                    .view
                    .patch([left + x * patch, top + y * patch], patch, &mut pixels);
            }
            pause().await;
        }
        let inputs = 3 * patch * patch;
        let work = inputs * self.shape.stack.hidden;
        let mut x = project(&self.ops, &pixels, inputs, work, |x| {
            self.patches.forward(x)
        })
        .await;
        add_scaled(&mut x, 1.0, &self.positions[square.kind]);
        x
    }

    /// The attention of a block, before its last projection. `x` and the result are `[patches, hidden]`.
    async fn attend_windows(&self, index: usize, kind: usize, x: &[f32]) -> Vec<f32> {
        let (ops, block, hidden) = (&self.ops, &self.blocks[index], self.shape.stack.hidden);
        let qkv = project(ops, x, hidden, 3 * hidden * hidden, |x| {
            block.qkv.forward(block.attention_norm.apply(ops, x))
        });
        let qkv = qkv.await;
        // Windows that reach beyond the view are filled with zeros after the norm, and those are keys too.
        let outside = block.qkv.apply(ops, &vec![0.0; hidden]);

        let whole = VIEWS[kind].0;
        let side = self.shape.window_of(index, whole);
        let count = whole.div_ceil(side);
        let mut mixed = vec![0.0; x.len()];
        for window in 0..count * count {
            let row_of = |inner: usize| {
                let x = window % count * side + inner % side;
                let y = window / count * side + inner / side;
                (x < whole && y < whole).then_some(y * whole + x)
            };
            let rows: Vec<_> = (0..side * side).map(row_of).collect();
            let patches = rows.iter().map(|row| match row {
                Some(row) => &qkv[row * 3 * hidden..][..3 * hidden],
                None => &outside[..],
            });
            let window = Window {
                side,
                patches: patches.collect(),
            };
            let results = self.attend(&window, &self.relative[index][kind]).await;
            for (row, result) in rows.iter().zip(results.chunks_exact(hidden)) {
                if let Some(row) = row {
                    mixed[row * hidden..][..hidden].copy_from_slice(result);
                }
            }
        }
        mixed
    }

    /// Returns `[patches of the window, hidden]`.
    async fn attend(&self, window: &Window<'_>, relative: &Linear) -> Vec<f32> {
        let (ops, count) = (&self.ops, window.patches.len());
        let shape = widened(&self.shape, window.side);
        let width = shape.heads * shape.dim;
        let pieces: Vec<_> = pieces(ops, count, 4 * count * width).collect();
        let room = pieces.iter().map(|rows| ops.padded(rows.len())).sum();
        let mut patches = Patches::new(ops, shape, room);
        let mut projected = Vec::new();
        for rows in &pieces {
            let wide = padded(ops, self.widen(window, rows.clone(), relative), 3 * width);
            projected.push(patches.extend(ops, wide, rows.len()));
            pause().await;
        }

        let dim = self.shape.stack.hidden / shape.heads;
        let mut mixed = Vec::new();
        for (rows, qkv) in pieces.iter().zip(projected) {
            for head in unpadded(patches.attend(ops, qkv), rows.len()).chunks_exact(shape.dim) {
                mixed.extend(&head[..dim]);
            }
            pause().await;
        }
        mixed
    }

    /// The queries, keys and values of some of a window's patches, with [`widened`] heads.
    fn widen(&self, window: &Window<'_>, rows: Range<usize>, relative: &Linear) -> Vec<f32> {
        let (side, hidden) = (window.side, self.shape.stack.hidden);
        let Grouped {
            heads, dim: wide, ..
        } = widened(&self.shape, side);
        let (dim, distances) = (hidden / heads, 2 * side - 1);
        let queries = window.patches[rows.clone()]
            .iter()
            .flat_map(|patch| &patch[..hidden]);
        let queries = padded(&self.ops, queries.copied().collect(), dim);
        let terms = unpadded(relative.forward(queries), rows.len() * heads);

        let mut all = vec![0.0; rows.len() * 3 * heads * wide];
        let each = all
            .chunks_exact_mut(3 * heads * wide)
            .zip(terms.chunks_exact(heads * 2 * distances));
        for (row, (qkv, terms)) in rows.zip(each) {
            for (head, narrow) in qkv
                .chunks_exact_mut(wide)
                .zip(window.patches[row].chunks_exact(dim))
            {
                head[..dim].copy_from_slice(narrow);
            }
            let (queries, keys) = qkv.split_at_mut(heads * wide);
            let pairs = queries
                .chunks_exact_mut(wide)
                .zip(keys.chunks_exact_mut(wide));
            for ((query, key), terms) in pairs.zip(terms.chunks_exact(2 * distances)) {
                query[..dim]
                    .iter_mut()
                    .for_each(|q| *q /= (dim as f32).sqrt());
                for (axis, own) in [row / side, row % side].into_iter().enumerate() {
                    let first = dim + axis * side;
                    key[first + own] = 1.0;
                    for other in 0..side {
                        query[first + other] = terms[axis * distances + own + side - 1 - other];
                    }
                }
            }
        }
        all
    }
}

/// The heads in a window with this side. Their queries are already scaled.
fn widened(shape: &DeepSeekOcr2, side: usize) -> Grouped {
    let heads = shape.stack.heads;
    Grouped {
        heads,
        kv_heads: heads,
        dim: (shape.stack.hidden / heads + 2 * side).next_multiple_of(8),
        scale: 1.0,
    }
}

/// A tile has fewer distances than the tables of a global block, which are interpolated for it.
fn load_relative(
    reader: &Reader<'_>,
    shape: &DeepSeekOcr2,
    block: usize,
) -> Result<[Linear; 2], Error> {
    let size @ [_, dim] = shape.relative_shape(block);
    let table = |axis: usize| reader.values(&shape.stack.names.of(block, RELATIVE[axis]), &size);
    let tables = [table(0)?, table(1)?];
    Ok(VIEWS.map(|(side, _)| {
        let distances = 2 * shape.window_of(block, side) - 1;
        let linear = |distance: f64, _| (1.0 - distance).max(0.0);
        let shrunk = tables
            .each_ref()
            .map(|table| shrink(table, dim, distances, linear));
        reader.pack(&shrunk.concat(), dim, None)
    }))
}

/// The learned positions of a tile, from those of the overview: bicubic, with antialiasing.
fn shrink_positions(positions: &[f32], hidden: usize) -> Vec<f32> {
    let cubic = |distance: f64, step: f64| match distance / step {
        x if x < 1.0 => (1.5 * x - 2.5) * x * x + 1.0,
        x if x < 2.0 => (((x - 5.0) * x + 8.0) * x - 4.0) * -0.5,
        _ => 0.0,
    };
    let (row, side) = (VIEWS[OVERVIEW].0 * hidden, VIEWS[TILE].0);
    let rows = shrink(positions, row, side, cubic);
    let rows = rows.chunks_exact(row);
    rows.flat_map(|row| shrink(row, hidden, side, cubic))
        .collect()
}

/// Interpolates `count` rows from those of `table`. `weight` takes the distance of an old row from a new
/// one, and that between new ones.
fn shrink(table: &[f32], width: usize, count: usize, weight: impl Fn(f64, f64) -> f64) -> Vec<f32> {
    let old = table.len() / width;
    let step = old as f64 / count as f64;
    let mut shrunk = vec![0.0; count * width];
    for (index, new) in shrunk.chunks_exact_mut(width).enumerate() {
        let centre = (index as f64 + 0.5) * step - 0.5;
        let weights = (0..old).map(|at| weight((at as f64 - centre).abs(), step));
        let sum: f64 = weights.clone().sum();
        for (weight, row) in weights.zip(table.chunks_exact(width)) {
            add_scaled(new, (weight / sum) as f32, row);
        }
    }
    shrunk
}
