//! Image preprocessing: resizes an image to the sizes that a model reads, and expands its placeholder in a prompt. It
//! does no I/O.
//!
//! Uses only `izar-common`. Each family has one file, which follows its processor in transformers to the pixel. Image
//! files are decoded in `izar-documents`, and pixels are normalized in `izar-models`.
#![forbid(unsafe_code)]

mod deepseek_ocr2;
mod deepseek_v41;
mod idefics3;
mod picture;
mod qwen;
mod settings;

use izar_common::image::{ImageSize, PreprocessedImage};
use serde::{Deserialize, Serialize};

pub use deepseek_ocr2::DeepSeekOcr2Processor;
pub use deepseek_v41::DeepSeekV41Processor;
pub use idefics3::Idefics3Processor;
pub use picture::{ResampleFilter, ResampleRounding, RgbPicture};
pub use qwen::QwenVlProcessor;
pub use settings::ProcessorConfigFiles;

/// The longest side of an image, which is also JPEG's limit. The memory for scaling grows with it.
pub const MAX_IMAGE_SIDE_PIXELS: u32 = 65_535;

/// Why a checkpoint's settings or an image cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the image processor's `{key}` is {found}, but must be {expected}")]
    Setting {
        key: String,
        found: String,
        expected: String,
    },
    #[error("the image has {} x {} pixels, but {reason}", size.width, size.height)]
    Shape { size: ImageSize, reason: String },
}

/// How a model's images are preprocessed. Its JSON is stored with the model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageProcessor {
    Idefics3(Idefics3Processor),
    Qwen(QwenVlProcessor),
    #[serde(rename = "deepseek_v41")]
    DeepSeekV41(DeepSeekV41Processor),
    #[serde(rename = "deepseek_ocr2")]
    DeepSeekOcr2(DeepSeekOcr2Processor),
}

impl ImageProcessor {
    /// `None` if the family reads no images, or the checkpoint does not say how.
    pub fn read(files: &ProcessorConfigFiles) -> Result<Option<Self>, Error> {
        Ok(match files.config["model_type"].as_str() {
            Some("idefics3" | "smolvlm") => Idefics3Processor::read(files)?.map(Self::Idefics3),
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe") => {
                QwenVlProcessor::read(files)?.map(Self::Qwen)
            }
            Some("deepseek_v41") => DeepSeekV41Processor::read(files)?.map(Self::DeepSeekV41),
            _ if DeepSeekOcr2Processor::matches_config(&files.config) => {
                Some(Self::DeepSeekOcr2(DeepSeekOcr2Processor::read(files)?))
            }
            _ => None,
        })
    }

    /// Resizes an upright image. `rgb` has its rows, with a byte each for red, green and blue.
    pub fn preprocess(&self, size: ImageSize, rgb: &[u8]) -> Result<PreprocessedImage, Error> {
        let picture = RgbPicture::new(size, rgb)?;
        match self {
            Self::Idefics3(family) => Ok(family.preprocess(picture)),
            Self::Qwen(family) => family.preprocess(picture),
            Self::DeepSeekV41(family) => Ok(family.preprocess(picture)),
            Self::DeepSeekOcr2(family) => Ok(family.preprocess(picture)),
        }
    }

    /// The special token that stands for an image in the output of the chat template.
    pub fn marker(&self) -> &'static str {
        match self {
            Self::Idefics3(_) => idefics3::IMAGE_MARKER,
            Self::Qwen(_) => qwen::IMAGE_MARKER,
            Self::DeepSeekV41(_) => DeepSeekV41Processor::IMAGE_MARKER,
            Self::DeepSeekOcr2(_) => deepseek_ocr2::IMAGE_MARKER,
        }
    }

    /// All that the chat template writes for an image: the marker, and any tokens around it.
    pub fn template_text(&self) -> &'static str {
        match self {
            Self::Qwen(_) => qwen::QWEN_IMAGE_PLACEHOLDER,
            _ => self.marker(),
        }
    }

    /// The text that replaces the marker of a preprocessed image. It has a marker for each placeholder, and begins and
    /// ends with a special token, so it can be tokenized by itself.
    pub fn expand_marker(&self, image: &PreprocessedImage) -> String {
        match self {
            Self::Idefics3(family) => family.expand_marker(image),
            _ => self.marker().repeat(image.tokens as usize),
        }
    }
}

#[cfg(test)]
mod tests;
