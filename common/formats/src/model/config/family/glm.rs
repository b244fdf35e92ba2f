//! GLM-5: DeepSeek-V3.2 with another order of the indexer's RoPE pairs. Since GLM-5.2, most layers have no indexer, and
//! reuse the top-k keys of an earlier layer.
//!
//! Source: transformers, `modeling_glm_moe_dsa.py`.

use serde_json::Value;

use super::deepseek::DEEPSEEK_V32;
use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::reader::ConfigReader;

pub const GLM5: ModelFamily = ModelFamily {
    name: "glm_moe_dsa",
    ggml_name: "glm-dsa",
    read,
    layout: CheckpointLayout::TRANSFORMERS_DEFAULT,
};

fn read(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let keys = reader.keys;
    if reader.is_gguf {
        return Err(keys.error(
            "attention.indexer",
            "is not supported in GGUF; import GLM-5 from its safetensors folder",
        ));
    }
    let mut model = (DEEPSEEK_V32.read)(reader)?;
    let is_interleaved = keys.boolean("indexer_rope_interleave")?.unwrap_or(true);
    // Ignored: this option would only save the draft layer some top-k selections.
    keys.boolean("index_share_for_mtp_iteration")?;
    for (layer, is_shared) in model.layers.iter_mut().zip(shared_indexer_layers(reader)?) {
        layer.index_interleaved = is_interleaved;
        layer.reuses_top_k = is_shared;
        layer.indexer = layer.indexer.filter(|_| !is_shared);
    }
    if model.layers[0].reuses_top_k {
        return Err(keys.error("indexer_types", "gives the first layer no indexer"));
    }
    Ok(model)
}

/// Which layers have no indexer. A list overrides a pattern, and that overrides a frequency.
fn shared_indexer_layers(reader: &ConfigReader<'_>) -> Result<Vec<bool>, Error> {
    const TOP_K_PATTERN_KEY: &str = "index_topk_pattern";
    const INDEXER_SKIP_OFFSET_KEY: &str = "index_skip_topk_offset";
    let keys = reader.keys;
    let listed = reader.layer_kinds("indexer_types", ["full", "shared"])?;
    let pattern = match keys.get(TOP_K_PATTERN_KEY) {
        Some(Value::String(_)) => reader.layer_kinds(TOP_K_PATTERN_KEY, ["F", "S"])?,
        _ => reader.layer_kinds(TOP_K_PATTERN_KEY, ["full", "shared"])?,
    };
    let interval = keys.size_or_zero("index_topk_freq")?.max(1);
    let offset = keys
        .get(INDEXER_SKIP_OFFSET_KEY)
        .map_or(Ok(2), |_| keys.size_or_zero(INDEXER_SKIP_OFFSET_KEY))?;
    let regular = (1..=reader.layers).map(|number| number.saturating_sub(offset) % interval != 0);
    Ok(listed.or(pattern).unwrap_or_else(|| regular.collect()))
}
