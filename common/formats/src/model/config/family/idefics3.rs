//! The language model of Idefics3 and SmolVLM, which is a Llama. `model::vision` reads their vision layers.

use super::llama::LLAMA;
use super::{Architecture, Family, Layout};
use crate::model::Error;
use crate::model::config::reader::Reader;

pub const IDEFICS3: Family = Family {
    name: "idefics3",
    read,
    layout: Layout {
        has_text_config: true,
        ..LLAMA.layout
    },
    ..LLAMA
};

pub const SMOLVLM: Family = Family {
    name: "smolvlm",
    ..IDEFICS3
};

fn read(reader: &Reader<'_>) -> Result<Architecture, Error> {
    reader.keys.only("model_type", "llama")?;
    // Left over from training; transformers ignores them.
    for key in ["perceiver_config", "pixel_shuffle_factor"] {
        reader.keys.get(key);
    }
    (LLAMA.read)(reader)
}
