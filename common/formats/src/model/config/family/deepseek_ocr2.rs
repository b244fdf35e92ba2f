//! The language model of DeepSeek-OCR-2: the experts of V2, with plain attention. `model::vision` reads
//! its vision layers.

use super::deepseek::{self, V2};
use super::{Architecture, Family, Layout};
use crate::model::Error;
use crate::model::config::keys::Keys;
use crate::model::config::reader::Reader;

pub const OCR2: Family = Family {
    name: "deepseek_ocr2",
    read,
    layout: Layout {
        has_text_config: true,
        needs_processor: false,
        matches_gguf: |_| false,
        ..Layout::STANDARD
    },
    ..V2
};

/// The vendor's `config.json` has the `model_type` of an older family, with other vision layers.
pub(in crate::model) fn is_vendors(keys: &Keys<'_>) -> bool {
    let vision = keys.get("vision_config");
    vision.is_some_and(|vision| vision["width"]["qwen2-0-5b"].is_object())
}

fn read(reader: &Reader<'_>) -> Result<Architecture, Error> {
    let keys = reader.keys;
    keys.only("use_mla", false)?;
    keys.only("lm_head", true)?;
    let experts = deepseek::json_experts(keys, deepseek::Version::V2)?;
    deepseek::layers(reader, reader.grouped_attention()?, experts)
}
