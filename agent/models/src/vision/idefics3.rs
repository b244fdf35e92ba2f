//! Idefics3 and SmolVLM: SigLIP encodes each tile by itself, and squares of neighbouring patches are
//! projected into one token each.
//!
//! Source: Laurençon et al. 2024; the order of operations is that of transformers,
//! `modeling_idefics3.py`. Checked against `tests/golden/idefics3`.

use std::sync::Arc;

use izar_common::image::Image;
use izar_formats::model::vision::idefics3::{self as shape, NORM, PATCHES, POSITIONS, PROJECTION};
use izar_kernels::Linear;

use super::reader::{Norm, Reader};
use super::stack::Stack;
use super::view::View;
use super::{FOREIGN, padded, project};
use crate::Error;
use crate::images::{Encoding, Features, Tower};

pub struct Idefics3 {
    shape: shape::Idefics3,
    patches: Linear,
    /// `[patches of a tile, hidden]`
    positions: Vec<f32>,
    stack: Stack,
    norm: Norm,
    projection: Linear,
    bytes: usize,
}

/// A view, and the top left corner of a tile in it.
type Tile<'a> = (View<'a>, [usize; 2]);

impl Idefics3 {
    pub fn load(reader: &Reader<'_>, shape: &shape::Idefics3) -> Result<Self, Error> {
        let stack = &shape.stack;
        let table = [stack.most_rows, stack.hidden];
        Ok(Self {
            shape: shape.clone(),
            patches: reader.linear(&[PATCHES], &shape.patch_shape(), true)?,
            positions: reader.values(&format!("{POSITIONS}.weight"), &table)?,
            stack: Stack::load(reader, stack)?,
            norm: reader.norm(NORM, stack.norm, stack.hidden, stack.epsilon)?,
            projection: reader.linear(&[PROJECTION], &shape.projection_shape(), false)?,
            bytes: reader.bytes(),
        })
    }

    /// The tiles of all views, row by row.
    fn tiles<'a>(&self, image: &'a Image) -> Result<Vec<Tile<'a>>, String> {
        let side = self.shape.tile;
        let mut tiles = Vec::new();
        for view in View::all(image)? {
            if !view.width.is_multiple_of(side) || !view.height.is_multiple_of(side) {
                return Err(FOREIGN.to_owned());
            }
            for y in (0..view.height).step_by(side) {
                tiles.extend((0..view.width).step_by(side).map(|x| (view, [x, y])));
            }
        }
        let tokens = tiles.len() * self.shape.stack.most_rows / self.shape.merge.pow(2);
        match tokens == image.tokens as usize {
            true => Ok(tiles),
            false => Err(FOREIGN.to_owned()),
        }
    }

    /// Returns `[tokens of a tile, width]`.
    async fn encode_tile(&self, (view, [left, top]): Tile<'_>) -> Vec<f32> {
        let (ops, patch, merge) = (&self.stack.ops, self.shape.patch, self.shape.merge);
        let (side, hidden) = (self.shape.tile / patch, self.shape.stack.hidden);
        // Attention ignores the order of the patches. In this one, those of a token are neighbours.
        let place = |row: usize| {
            let (token, inner) = (row / merge.pow(2), row % merge.pow(2));
            let x = token % (side / merge) * merge + inner % merge;
            (x, token / (side / merge) * merge + inner / merge)
        };
        let states = self.stack.embed(side * side, |rows| {
            let (mut pixels, mut positions) = (Vec::new(), Vec::new());
            for (x, y) in rows.map(place) {
                view.patch([left + x * patch, top + y * patch], patch, &mut pixels);
                positions.extend_from_slice(&self.positions[(y * side + x) * hidden..][..hidden]);
            }
            let pixels = padded(ops, pixels, 3 * patch * patch);
            self.patches
                .forward_onto(pixels, padded(ops, positions, hidden))
        });
        let mut states = states.await;
        self.stack
            .run(0..self.shape.stack.layers, &mut states)
            .await;

        let normed = states.read(|x| self.norm.apply(ops, x).into_tensor()).await;
        let [outputs, inputs] = self.shape.projection_shape();
        project(ops, &normed, inputs, inputs * outputs, |x| {
            self.projection.forward(x)
        })
        .await
    }
}

impl Tower for Idefics3 {
    fn encode(self: Arc<Self>, image: Image) -> Encoding {
        Box::pin(async move {
            let (tiles, side) = (self.tiles(&image)?, self.shape.tile);
            let mut encoded: Vec<Vec<f32>> = Vec::new();
            for (index, (view, corner)) in tiles.iter().enumerate() {
                // Documents and screenshots often have several empty tiles.
                let is_same =
                    |(other, at): &Tile<'_>| other.square(*at, side).eq(view.square(*corner, side));
                let features = match tiles[..index].iter().position(is_same) {
                    Some(earlier) => encoded[earlier].clone(),
                    None => self.encode_tile((*view, *corner)).await,
                };
                encoded.push(features);
            }
            Ok(Features {
                width: self.shape.width,
                values: encoded.concat(),
            })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.bytes
    }
}
