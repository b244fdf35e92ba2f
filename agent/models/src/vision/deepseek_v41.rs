//! DeepSeek-V4.1: all patches of an image attend to each other, with rotary positions. An aligner
//! projects squares of them into tokens, and learned embeddings frame the rows.
//!
//! Checked against `tests/golden/deepseek-v4.1-vision`.

use std::sync::Arc;

use izar_common::image::Image;
use izar_formats::model::vision::deepseek_v41::{self as shape, ALIGNER, MARKS, NORM, PATCHES};
use izar_kernels::Linear;

use super::grid::{self, Grid};
use super::reader::{Norm, Reader};
use super::stack::Stack;
use super::view::View;
use super::{FOREIGN, padded, project};
use crate::Error;
use crate::images::{Encoding, Features, Tower};

pub struct DeepSeekV41 {
    shape: shape::DeepSeekV41,
    patches: Linear,
    stack: Stack,
    norm: Norm,
    aligner: [Linear; 2],
    /// As in [`MARKS`].
    marks: [Vec<f32>; 3],
    bytes: usize,
}

impl DeepSeekV41 {
    pub fn load(reader: &Reader<'_>, shape: &shape::DeepSeekV41) -> Result<Self, Error> {
        let stack = &shape.stack;
        let aligner = |at: usize| reader.linear(&[ALIGNER[at]], &shape.aligner_shapes()[at], true);
        let mark = |at: usize| reader.values(MARKS[at], &[shape.width]);
        Ok(Self {
            shape: shape.clone(),
            patches: reader.linear(&[PATCHES], &shape.patch_shape(), true)?,
            stack: Stack::load(reader, stack)?,
            norm: reader.norm(NORM, stack.norm, stack.hidden, stack.epsilon)?,
            aligner: [aligner(0)?, aligner(1)?],
            marks: [mark(0)?, mark(1)?, mark(2)?],
            bytes: reader.bytes(),
        })
    }

    fn view<'a>(&self, image: &'a Image) -> Result<View<'a>, String> {
        let patch = self.shape.patch;
        let squares = |side: usize| side.div_ceil(patch * self.shape.merge);
        match View::all(image)?[..] {
            [view @ View { width, height, .. }]
                if width.is_multiple_of(patch)
                    && height.is_multiple_of(patch)
                    && squares(height) * (squares(width) + 1) + 2 == image.tokens as usize
                    && width * height <= self.shape.stack.most_rows * patch * patch =>
            {
                Ok(view)
            }
            _ => Err(FOREIGN.to_owned()),
        }
    }

    /// Returns `[squares, width]`, row by row.
    async fn encode_squares(&self, view: View<'_>) -> Vec<f32> {
        let (ops, stack, patch) = (&self.stack.ops, &self.shape.stack, self.shape.patch);
        let (columns, rows) = (view.width / patch, view.height / patch);
        let place = |row: usize| [row % columns, row / columns];
        let states = self.stack.embed(columns * rows, |rows| {
            let mut pixels = Vec::new();
            for place in rows.map(place) {
                view.patch(place.map(|at| at * patch), patch, &mut pixels);
            }
            self.patches.forward(padded(ops, pixels, 3 * patch * patch))
        });
        let mut states = states.await;
        let angles = grid::angles(self.shape.rope_theta, stack.hidden / stack.heads);
        self.stack
            .rotate(&mut states, |row| angles(place(row)))
            .await;
        self.stack.run(0..stack.layers, &mut states).await;

        let values = &states.read(|x| self.norm.apply(ops, x).into_tensor()).await;
        let patches = Grid {
            values,
            columns,
            rows,
        };
        let squares = patches.unfold(self.shape.merge, self.shape.merge, 0).await;
        let ([up, down], [[width, square], _]) = (&self.aligner, self.shape.aligner_shapes());
        let aligned = project(ops, &squares, square, width * (square + width), |x| {
            down.forward(ops.gelu(up.forward(x)))
        });
        aligned.await
    }
}

impl Tower for DeepSeekV41 {
    fn encode(self: Arc<Self>, image: Image) -> Encoding {
        Box::pin(async move {
            let (view, width) = (self.view(&image)?, self.shape.width);
            let columns = view.width.div_ceil(self.shape.patch * self.shape.merge);
            let squares = self.encode_squares(view).await;

            let [start, newline, end] = &self.marks;
            let mut values = start.clone();
            for row in squares.chunks_exact(columns * width) {
                values.extend(row);
                values.extend(newline);
            }
            values.extend(end);
            Ok(Features { width, values })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.bytes
    }
}
