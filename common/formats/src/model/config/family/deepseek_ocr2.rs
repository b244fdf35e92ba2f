//! The language model of DeepSeek-OCR-2: the MoE of V2, with ordinary attention. `model::vision` reads its vision
//! layers.

use super::deepseek::{self, DEEPSEEK_V2};
use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::keys::TrackedConfigObject;
use crate::model::config::reader::ConfigReader;

pub const DEEPSEEK_OCR2: ModelFamily = ModelFamily {
    name: "deepseek_ocr2",
    read,
    layout: CheckpointLayout {
        has_text_config: true,
        needs_processor: false,
        matches_gguf: |_| false,
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
    ..DEEPSEEK_V2
};

/// The vendor's `config.json` has the `model_type` of an older family, with other vision layers.
pub(in crate::model) fn is_vendor_config(keys: &TrackedConfigObject<'_>) -> bool {
    let vision = keys.get("vision_config");
    vision.is_some_and(|vision| vision["width"]["qwen2-0-5b"].is_object())
}

fn read(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let keys = reader.keys;
    keys.allow_only("use_mla", false)?;
    keys.allow_only("lm_head", true)?;
    let experts = deepseek::json_experts(keys, deepseek::DeepSeekVersion::V2)?;
    deepseek::dense_then_moe(reader, reader.gqa()?, experts)
}
