//! Vision layers: a [`Tower`] for each family, around one shared [`stack::Stack`] of blocks.
//!
//! Other sequences wait for the work between two pauses. So every loop over the patches of a view goes
//! in pieces, whose size follows from the work of a row. Rows are computed independently, so on a CPU
//! the result does not depend on the pieces.

mod deepseek_ocr2;
mod deepseek_v41;
mod grid;
mod idefics3;
mod qwen;
mod reader;
mod stack;
mod view;

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_formats::model::vision::Vision;
use izar_formats::model::weights::Source;
use izar_kernels::{Ops, values};

use crate::images::{Tower, pause};
use crate::{Error, Options};
use reader::Reader;

/// The multiply-adds of a piece: about 4 ms on two cores, and no longer on a card.
const PIECE: usize = 325 << 20;
const CARD_PIECE: usize = 256 * PIECE;

/// Kernels take this many rows at once.
const ROWS: usize = 32;

/// What a tower answers to views that its processor does not make.
const FOREIGN: &str = "the image was prepared for another model";

pub(crate) fn load(
    vision: &Vision,
    source: &Source,
    ops: &Ops,
    options: &Options,
) -> Result<Arc<dyn Tower>, Error> {
    let reader = Reader::new(source, ops, options);
    Ok(match vision {
        Vision::Idefics3(shape) => Arc::new(idefics3::Idefics3::load(&reader, shape)?),
        Vision::Qwen(shape) => Arc::new(qwen::Qwen::load(&reader, shape)?),
        Vision::DeepSeekV41(shape) => Arc::new(deepseek_v41::DeepSeekV41::load(&reader, shape)?),
        Vision::DeepSeekOcr2(shape) => Arc::new(deepseek_ocr2::DeepSeekOcr2::load(&reader, shape)?),
    })
}

/// Divides `rows` into pieces. `work` is the multiply-adds of a row.
fn pieces(ops: &Ops, rows: usize, work: usize) -> impl Iterator<Item = Range<usize>> + use<> {
    let most = if ops.has_card() { CARD_PIECE } else { PIECE };
    // A card pads no power of two, so only the last piece has padding.
    let each = 1 << (most / work.max(1)).max(ROWS).ilog2();
    (0..rows)
        .step_by(each)
        .map(move |first| first..rows.min(first + each))
}

/// A tensor of the rows in `numbers`, with the padding that the device wants.
fn padded(ops: &Ops, mut numbers: Vec<f32>, width: usize) -> Tensor<2> {
    let rows = ops.padded(numbers.len() / width);
    numbers.resize(rows * width, 0.0);
    ops.tensor(numbers, [rows, width])
}

/// The first `rows` of a tensor that may have padding.
fn unpadded(x: Tensor<2>, rows: usize) -> Vec<f32> {
    let width = x.dims()[1];
    let mut numbers = values(x);
    numbers.truncate(rows * width);
    numbers
}

/// Applies `layers`, which take `work` multiply-adds for a row, to the rows of `x`, `[rows, width]`.
async fn project(
    ops: &Ops,
    x: &[f32],
    width: usize,
    work: usize,
    layers: impl Fn(Tensor<2>) -> Tensor<2>,
) -> Vec<f32> {
    let mut out = Vec::new();
    for rows in pieces(ops, x.len() / width, work) {
        let piece = x[rows.start * width..rows.end * width].to_vec();
        out.extend(unpadded(layers(padded(ops, piece, width)), rows.len()));
        pause().await;
    }
    out
}
