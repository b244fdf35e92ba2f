//! Scales an image to the sizes that a model reads, and says how it appears in a prompt. Pure.
//!
//! Uses only `izar-common`. Each family has one file, which follows its processor in transformers to
//! the pixel. Image files are decoded in `izar-documents`, and bytes become numbers in `izar-models`.
#![forbid(unsafe_code)]

mod deepseek_ocr2;
mod deepseek_v41;
mod files;
mod idefics3;
mod picture;
mod qwen;

use izar_common::image::{Image, Size};
use serde::{Deserialize, Serialize};

pub use deepseek_ocr2::DeepSeekOcr2;
pub use deepseek_v41::DeepSeekV41;
pub use files::Files;
pub use idefics3::Idefics3;
pub use picture::{Filter, Picture, Rounding};
pub use qwen::Qwen;

/// The longest side of an image, which is also JPEG's limit. The memory for scaling grows with it.
pub const SIDE: u32 = 65_535;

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
    Shape { size: Size, reason: String },
}

/// How a model wants its images. Its JSON is stored with the model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Processor {
    Idefics3(Idefics3),
    Qwen(Qwen),
    #[serde(rename = "deepseek_v41")]
    DeepSeekV41(DeepSeekV41),
    #[serde(rename = "deepseek_ocr2")]
    DeepSeekOcr2(DeepSeekOcr2),
}

impl Processor {
    /// `None` if the family reads no images, or the checkpoint does not say how.
    pub fn read(files: &Files) -> Result<Option<Self>, Error> {
        Ok(match files.config["model_type"].as_str() {
            Some("idefics3" | "smolvlm") => Idefics3::read(files)?.map(Self::Idefics3),
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe") => {
                Qwen::read(files)?.map(Self::Qwen)
            }
            Some("deepseek_v41") => DeepSeekV41::read(files)?.map(Self::DeepSeekV41),
            _ if DeepSeekOcr2::is_in(&files.config) => {
                Some(Self::DeepSeekOcr2(DeepSeekOcr2::read(files)?))
            }
            _ => None,
        })
    }

    /// Scales an upright image. `rgb` has its rows, with a byte each for red, green and blue.
    pub fn prepare(&self, size: Size, rgb: &[u8]) -> Result<Image, Error> {
        let picture = Picture::new(size, rgb)?;
        match self {
            Self::Idefics3(family) => Ok(family.prepare(picture)),
            Self::Qwen(family) => family.prepare(picture),
            Self::DeepSeekV41(family) => Ok(family.prepare(picture)),
            Self::DeepSeekOcr2(family) => Ok(family.prepare(picture)),
        }
    }

    /// The special token that stands for an image in the output of the chat template.
    pub fn marker(&self) -> &'static str {
        match self {
            Self::Idefics3(_) => idefics3::MARKER,
            Self::Qwen(_) => qwen::MARKER,
            Self::DeepSeekV41(_) => DeepSeekV41::MARKER,
            Self::DeepSeekOcr2(_) => deepseek_ocr2::MARKER,
        }
    }

    /// All that the chat template writes for an image: the marker, and any tokens around it.
    pub fn written(&self) -> &'static str {
        match self {
            Self::Qwen(_) => qwen::WRITTEN,
            _ => self.marker(),
        }
    }

    /// The text that replaces the marker of a prepared image. It has a marker for each placeholder,
    /// and begins and ends with a special token, so it can be encoded by itself.
    pub fn spell(&self, image: &Image) -> String {
        match self {
            Self::Idefics3(family) => family.spell(image),
            _ => self.marker().repeat(image.tokens as usize),
        }
    }
}

#[cfg(test)]
mod tests;
