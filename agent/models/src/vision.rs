//! Vision encoders: a [`VisionTower`] for each family, around one shared [`vit::VisionTransformer`].
//!
//! Other sequences wait for the work between two yields. So every loop over the patches of a view goes in chunks, whose
//! size follows from the work of a row. Rows are computed independently, so on a CPU the result does not depend on the
//! chunks.

mod deepseek_ocr2;
mod deepseek_v41;
mod grid;
mod idefics3;
mod loader;
mod qwen;
mod view;
mod vit;

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_formats::model::vision::VisionConfig;
use izar_formats::model::weights::WeightSource;
use izar_kernels::{DeviceOps, values};

use crate::images::{VisionTower, yield_now};
use crate::{Error, ModelOptions};
use loader::VisionLayerLoader;

/// The multiply-adds of a chunk: about 4 ms on two cores, and no longer on a GPU.
const CPU_VISION_CHUNK_MULTIPLY_ADDS: usize = 325 << 20;
const GPU_VISION_CHUNK_MULTIPLY_ADDS: usize = 256 * CPU_VISION_CHUNK_MULTIPLY_ADDS;

/// Kernels take this many rows at once.
const MIN_VISION_CHUNK_ROWS: usize = 32;

/// A tower's error for views that its own image processor does not make.
const WRONG_IMAGE_PROCESSOR_MESSAGE: &str = "the image was prepared for another model";

pub(crate) fn load(
    vision: &VisionConfig,
    source: &WeightSource,
    ops: &DeviceOps,
    options: &ModelOptions,
) -> Result<Arc<dyn VisionTower>, Error> {
    let loader = VisionLayerLoader::new(source, ops, options);
    Ok(match vision {
        VisionConfig::Idefics3(config) => Arc::new(idefics3::Idefics3Tower::load(&loader, config)?),
        VisionConfig::Qwen(config) => Arc::new(qwen::QwenVisionTower::load(&loader, config)?),
        VisionConfig::DeepSeekV41(config) => {
            Arc::new(deepseek_v41::DeepSeekV41Tower::load(&loader, config)?)
        }
        VisionConfig::DeepSeekOcr2(config) => {
            Arc::new(deepseek_ocr2::DeepSeekOcr2Tower::load(&loader, config)?)
        }
    })
}

/// Divides `rows` into chunks. `work_per_row` counts multiply-adds.
fn row_chunks(
    ops: &DeviceOps,
    rows: usize,
    work_per_row: usize,
) -> impl Iterator<Item = Range<usize>> + use<> {
    let max_work = if ops.has_gpu() {
        GPU_VISION_CHUNK_MULTIPLY_ADDS
    } else {
        CPU_VISION_CHUNK_MULTIPLY_ADDS
    };
    // A GPU pads no power of two, so only the last chunk has padding.
    let chunk_rows = 1
        << (max_work / work_per_row.max(1))
            .max(MIN_VISION_CHUNK_ROWS)
            .ilog2();
    (0..rows)
        .step_by(chunk_rows)
        .map(move |first| first..rows.min(first + chunk_rows))
}

/// A tensor of the rows in `numbers`, with the padding that the device wants.
fn padded_tensor(ops: &DeviceOps, mut numbers: Vec<f32>, width: usize) -> Tensor<2> {
    let rows = ops.padded_rows(numbers.len() / width);
    numbers.resize(rows * width, 0.0);
    ops.tensor(numbers, [rows, width])
}

/// The first `rows` of a tensor that may have padding.
fn unpadded_values(x: Tensor<2>, rows: usize) -> Vec<f32> {
    let width = x.dims()[1];
    let mut numbers = values(x);
    numbers.truncate(rows * width);
    numbers
}

/// Applies `layers`, which take `work_per_row` multiply-adds, to the rows of `x`, `[rows, width]`. Yields after each
/// chunk.
async fn forward_in_chunks(
    ops: &DeviceOps,
    x: &[f32],
    width: usize,
    work_per_row: usize,
    layers: impl Fn(Tensor<2>) -> Tensor<2>,
) -> Vec<f32> {
    let mut out = Vec::new();
    for rows in row_chunks(ops, x.len() / width, work_per_row) {
        let chunk = x[rows.start * width..rows.end * width].to_vec();
        out.extend(unpadded_values(
            layers(padded_tensor(ops, chunk, width)),
            rows.len(),
        ));
        yield_now().await;
    }
    out
}
