//! GLM-5: DeepSeek-V3.2 with another order of the indexer's rotary pairs. Since GLM-5.2, most layers have no
//! indexer, and attend to the keys that an earlier layer has chosen.
//!
//! Source: transformers, `modeling_glm_moe_dsa.py`.

use serde_json::Value;

use super::deepseek::V32;
use super::{Architecture, Family, Layout};
use crate::model::Error;
use crate::model::config::reader::Reader;

pub const GLM5: Family = Family {
    name: "glm_moe_dsa",
    ggml_name: "glm-dsa",
    read,
    layout: Layout::STANDARD,
};

fn read(reader: &Reader<'_>) -> Result<Architecture, Error> {
    let keys = reader.keys;
    if reader.is_gguf {
        return Err(keys.bad(
            "attention.indexer",
            "is not supported in GGUF; import GLM-5 from its safetensors folder",
        ));
    }
    let mut model = (V32.read)(reader)?;
    let is_interleaved = keys.boolean("indexer_rope_interleave")?.unwrap_or(true);
    // It would only save the draft layer some choices.
    keys.boolean("index_share_for_mtp_iteration")?;
    for (layer, is_shared) in model.layers.iter_mut().zip(shared(reader)?) {
        layer.index_interleaved = is_interleaved;
        layer.reuses_choice = is_shared;
        layer.indexer = layer.indexer.filter(|_| !is_shared);
    }
    if model.layers[0].reuses_choice {
        return Err(keys.bad("indexer_types", "gives the first layer no indexer"));
    }
    Ok(model)
}

/// Which layers have no indexer. A list overrides a pattern, and that overrides a frequency.
fn shared(reader: &Reader<'_>) -> Result<Vec<bool>, Error> {
    const PATTERN: &str = "index_topk_pattern";
    const OFFSET: &str = "index_skip_topk_offset";
    let keys = reader.keys;
    let listed = reader.layer_kinds("indexer_types", ["full", "shared"])?;
    let pattern = match keys.get(PATTERN) {
        Some(Value::String(_)) => reader.layer_kinds(PATTERN, ["F", "S"])?,
        _ => reader.layer_kinds(PATTERN, ["full", "shared"])?,
    };
    let every = keys.count("index_topk_freq")?.max(1);
    let offset = keys.get(OFFSET).map_or(Ok(2), |_| keys.count(OFFSET))?;
    let regular = (1..=reader.layers).map(|number| number.saturating_sub(offset) % every != 0);
    Ok(listed.or(pattern).unwrap_or_else(|| regular.collect()))
}
