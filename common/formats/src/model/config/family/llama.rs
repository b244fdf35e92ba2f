//! Llama, and the many models that share its architecture, such as SmolLM2.

use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::reader::ConfigReader;

pub const LLAMA: ModelFamily = ModelFamily {
    name: "llama",
    ggml_name: "llama",
    read: llama,
    layout: CheckpointLayout {
        gguf_interleaves: true,
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
};

fn llama(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let layer = reader.dense_layer(reader.gqa()?)?;
    Ok(DecoderArchitecture::single_stream(vec![
        layer;
        reader.layers
    ]))
}
