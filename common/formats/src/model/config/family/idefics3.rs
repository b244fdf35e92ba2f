//! The language model of Idefics3 and SmolVLM, which is a Llama. `model::vision` reads their vision layers.

use super::llama::LLAMA;
use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::reader::ConfigReader;

pub const IDEFICS3: ModelFamily = ModelFamily {
    name: "idefics3",
    read,
    layout: CheckpointLayout {
        has_text_config: true,
        ..LLAMA.layout
    },
    ..LLAMA
};

pub const SMOLVLM: ModelFamily = ModelFamily {
    name: "smolvlm",
    ..IDEFICS3
};

fn read(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    reader.keys.allow_only("model_type", "llama")?;
    // Left over from training; transformers ignores them.
    for key in ["perceiver_config", "pixel_shuffle_factor"] {
        reader.keys.get(key);
    }
    (LLAMA.read)(reader)
}
