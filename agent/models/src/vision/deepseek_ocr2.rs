//! DeepSeek-OCR-2: each tile and the overview pass through [`sam`] and then [`queries`] by themselves.
//!
//! Neither has the attention of the shared ViT blocks, so their hidden states stay in host memory between matmuls. The
//! order of operations is that of transformers, `modeling_deepseek_ocr2.py`. Checked against
//! `tests/golden/deepseek-ocr2`.

mod queries;
mod sam;

use std::sync::Arc;

use izar_common::image::PreprocessedImage;
use izar_formats::model::vision::deepseek_ocr2::{
    DeepSeekOcr2VisionConfig, OCR_QUERY_TENSORS_BY_GRID_SIDE, SPATIAL_MERGE_SIZE,
    VIEW_SEPARATOR_TENSOR,
};

use super::WRONG_IMAGE_PROCESSOR_MESSAGE;
use super::loader::VisionLayerLoader;
use super::view::ImageViewPixels;
use crate::Error;
use crate::images::{ImageEncodingFuture, ImageFeatures, VisionTower};
use queries::OcrQueryEncoder;
use sam::SamEncoder;

/// Indexes into [`OCR_QUERY_TENSORS_BY_GRID_SIDE`].
const OCR_OVERVIEW_VIEW_INDEX: usize = 0;
const OCR_TILE_VIEW_INDEX: usize = 1;

pub struct DeepSeekOcr2Tower {
    patch_size: usize,
    sam: SamEncoder,
    query_encoder: OcrQueryEncoder,
    /// The embedding after an image.
    separator_embedding: Vec<f32>,
    weight_bytes: usize,
}

/// A tile or the overview.
struct OcrImageCrop<'a> {
    kind: usize,
    view: ImageViewPixels<'a>,
    corner: [usize; 2],
}

impl DeepSeekOcr2Tower {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        config: &DeepSeekOcr2VisionConfig,
    ) -> Result<Self, Error> {
        Ok(Self {
            patch_size: config.patch_size,
            sam: SamEncoder::load(loader, config)?,
            query_encoder: OcrQueryEncoder::load(loader, config)?,
            separator_embedding: loader
                .read_f32(VIEW_SEPARATOR_TENSOR, &[config.text_hidden_size])?,
            weight_bytes: loader.loaded_bytes(),
        })
    }

    /// The tiles, row by row, and then the overview.
    fn crops<'a>(&self, image: &'a PreprocessedImage) -> Result<Vec<OcrImageCrop<'a>>, String> {
        let views = ImageViewPixels::all_of(image)?;
        let mut crops = Vec::new();
        for (index, &view) in views.iter().enumerate() {
            let kind = if index + 1 == views.len() {
                OCR_OVERVIEW_VIEW_INDEX
            } else {
                OCR_TILE_VIEW_INDEX
            };
            let side = OCR_QUERY_TENSORS_BY_GRID_SIDE[kind].0 * self.patch_size;
            if !view.width.is_multiple_of(side) || !view.height.is_multiple_of(side) {
                return Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned());
            }
            for y in (0..view.height).step_by(side) {
                let corners = (0..view.width).step_by(side).map(|x| [x, y]);
                crops.extend(corners.map(|corner| OcrImageCrop { kind, view, corner }));
            }
        }
        let tokens = crops
            .iter()
            .map(|crop| (OCR_QUERY_TENSORS_BY_GRID_SIDE[crop.kind].0 / SPATIAL_MERGE_SIZE).pow(2));
        if tokens.sum::<usize>() + 1 == image.tokens as usize {
            Ok(crops)
        } else {
            Err(WRONG_IMAGE_PROCESSOR_MESSAGE.to_owned())
        }
    }
}

impl VisionTower for DeepSeekOcr2Tower {
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture {
        Box::pin(async move {
            let mut values = Vec::new();
            for crop in self.crops(&image)? {
                let sam_features = self.sam.encode(&crop).await;
                values.extend(self.query_encoder.encode(crop.kind, sam_features).await);
            }
            values.extend(&self.separator_embedding);
            let width = self.separator_embedding.len();
            Ok(ImageFeatures { width, values })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}
