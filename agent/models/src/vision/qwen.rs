//! Qwen3-VL and Qwen3.5: all patches of an image attend to each other, with learned and rotary
//! positions. Mergers project squares of them into tokens, after the last block and after some others.
//!
//! Source: Bai et al. 2025; the order of operations is that of transformers, `modeling_qwen3_vl.py`.
//! Checked against `tests/golden/qwen3-vl`.

use std::sync::Arc;

use izar_common::image::Image;
use izar_formats::model::vision::qwen::{self as shape, PATCHES, POSITIONS};
use izar_kernels::Linear;
use izar_kernels::host::add_scaled;

use super::reader::{Norm, Reader};
use super::stack::{Stack, States};
use super::view::View;
use super::{FOREIGN, grid, padded, project};
use crate::Error;
use crate::images::{Encoding, Features, Tower};

pub struct Qwen {
    shape: shape::Qwen,
    patches: Linear,
    /// `[side, side, hidden]`
    positions: Vec<f32>,
    stack: Stack,
    /// In the order of the features.
    mergers: Vec<Merger>,
    bytes: usize,
}

struct Merger {
    norm: Norm,
    /// Otherwise the norm takes a whole square.
    normalizes_patches: bool,
    up: Linear,
    down: Linear,
}

impl Qwen {
    pub fn load(reader: &Reader<'_>, shape: &shape::Qwen) -> Result<Self, Error> {
        let (stack, square) = (&shape.stack, shape.square());
        let merger = |shape::Merger { name, norm_width }| {
            let linear = |part, outputs| {
                reader.linear(&[format!("{name}.{part}")], &[outputs, square], true)
            };
            Ok(Merger {
                norm: reader.norm(
                    &format!("{name}.norm"),
                    stack.norm,
                    norm_width,
                    stack.epsilon,
                )?,
                normalizes_patches: norm_width == stack.hidden,
                up: linear("linear_fc1", square)?,
                down: linear("linear_fc2", shape.width)?,
            })
        };
        let mergers = shape.mergers().into_iter().map(merger);
        Ok(Self {
            shape: shape.clone(),
            patches: reader.linear(&[PATCHES], &shape.patch_shape(), true)?,
            positions: reader.values(POSITIONS, &[shape.positions.pow(2), stack.hidden])?,
            stack: Stack::load(reader, stack)?,
            mergers: mergers.collect::<Result<_, Error>>()?,
            bytes: reader.bytes(),
        })
    }

    fn view<'a>(&self, image: &'a Image) -> Result<View<'a>, String> {
        let (patch, cell) = (self.shape.patch, self.shape.patch * self.shape.merge);
        match View::all(image)?[..] {
            [view @ View { width, height, .. }]
                if width.is_multiple_of(cell)
                    && height.is_multiple_of(cell)
                    && width * height == image.tokens as usize * cell * cell
                    && width * height <= self.shape.stack.most_rows * patch * patch =>
            {
                Ok(view)
            }
            _ => Err(FOREIGN.to_owned()),
        }
    }

    async fn embed(&self, view: View<'_>) -> States {
        let shape::Qwen {
            patch,
            frames,
            merge,
            ..
        } = self.shape;
        let (ops, stack) = (&self.stack.ops, &self.shape.stack);
        let sides @ [columns, rows] = [view.width / patch, view.height / patch];
        // The patches of a token are neighbours.
        let place = |row: usize| {
            let (token, inner) = (row / merge.pow(2), row % merge.pow(2));
            let x = token % (columns / merge) * merge + inner % merge;
            [x, token / (columns / merge) * merge + inner / merge]
        };
        let states = self.stack.embed(columns * rows, |rows| {
            let (mut pixels, mut positions) = (Vec::new(), Vec::new());
            for place in rows.map(place) {
                view.patch(place.map(|at| at * patch), patch, &mut pixels);
                positions.extend(self.position(place, sides));
            }
            let colours = pixels.chunks_exact(patch * patch);
            let pixels = colours.flat_map(|colour| colour.repeat(frames)).collect();
            let pixels = padded(ops, pixels, 3 * frames * patch * patch);
            self.patches
                .forward_onto(pixels, padded(ops, positions, stack.hidden))
        });
        let mut states = states.await;
        let angles = grid::angles(self.shape.rope_theta, stack.hidden / stack.heads);
        self.stack
            .rotate(&mut states, |row| angles(place(row)))
            .await;
        states
    }

    /// Interpolates the learned position of a patch. The corners of the table lie on those of the view.
    fn position(&self, place: [usize; 2], sides: [usize; 2]) -> Vec<f32> {
        let (side, hidden) = (self.shape.positions, self.shape.stack.hidden);
        let [across, down] = [0, 1].map(|axis| {
            let at = (place[axis] * (side - 1)) as f32 / (sides[axis] - 1).max(1) as f32;
            let before = at as usize;
            [
                (before, 1.0 - at.fract()),
                ((before + 1).min(side - 1), at.fract()),
            ]
        });
        let mut sum = vec![0.0; hidden];
        for (y, of_row) in down {
            for (x, of_column) in across {
                let learned = &self.positions[(y * side + x) * hidden..][..hidden];
                add_scaled(&mut sum, of_row * of_column, learned);
            }
        }
        sum
    }

    /// Fills in the part of the features that one merger makes.
    async fn merge(&self, index: usize, states: &States, features: &mut Features) {
        let (ops, merger) = (&self.stack.ops, &self.mergers[index]);
        let (square, width) = (self.shape.square(), self.shape.width);
        let normed = |x, is_due| match is_due {
            true => merger.norm.apply(ops, x).into_tensor(),
            false => x,
        };
        let squares = states.read(|x| normed(x, merger.normalizes_patches)).await;
        let tokens = project(ops, &squares, square, square * (square + width), |x| {
            let inner = merger.up.forward(normed(x, !merger.normalizes_patches));
            merger.down.forward(ops.gelu(inner))
        });
        let rows = features.values.chunks_exact_mut(features.width);
        for (token, row) in tokens.await.chunks_exact(width).zip(rows) {
            row[index * width..][..width].copy_from_slice(token);
        }
    }
}

impl Tower for Qwen {
    fn encode(self: Arc<Self>, image: Image) -> Encoding {
        Box::pin(async move {
            let mut states = self.embed(self.view(&image)?).await;
            let width = self.mergers.len() * self.shape.width;
            let values = vec![0.0; image.tokens as usize * width];
            let mut features = Features { width, values };

            let mut done = 0;
            for (index, tap) in self.shape.taps.iter().enumerate() {
                self.stack.run(done..tap + 1, &mut states).await;
                self.merge(1 + index, &states, &mut features).await;
                done = tap + 1;
            }
            self.stack
                .run(done..self.shape.stack.layers, &mut states)
                .await;
            self.merge(0, &states, &mut features).await;
            Ok(features)
        })
    }

    fn weight_bytes(&self) -> usize {
        self.bytes
    }
}
