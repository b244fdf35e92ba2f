//! The table of model families.
//!
//! A family is one file in this module, and a line in [`ALL`]. It turns the keys of a checkpoint
//! into a list of [`LayerSpec`], and states where its files differ from [`Layout::STANDARD`]. If
//! those layers can describe it, no computation changes. Otherwise add the new kind of block to
//! `layer`, its tensors to `tensors`, and its computation to `izar-models`. Windowed attention and
//! hyper-connections work only together.
//!
//! The standard layout reads draft layers as DeepSeek-V3 and Qwen3.5 name them. For others, set
//! `Layout::draft` and `draft_layers`, as `deepseek_v4` does; `izar-models` computes them in `decoder/mtp`.
//!
//! If the family spells tool calls or thinking in a new way, follow GLM through `common/text`, from `reply/format.rs`.
//! Finally, add a small checkpoint to `tests/golden`, and a row to the families in `docs/models.md`.

pub mod deepseek;
pub mod deepseek_ocr2;
pub mod deepseek_v4;
pub mod glm;
pub mod idefics3;
pub mod kimi;
pub mod llama;
pub mod qwen;
pub mod qwen3_5;

use std::collections::HashSet;

use super::draft::{self, Draft};
use super::keys::Keys;
use super::reader::Reader;
use super::tensors::List;
use super::{Config, Engram, LayerSpec, Residual};
use crate::model::Error;
use crate::model::gguf::{Place, place};

/// Every family that Izar's own engine runs.
pub const ALL: &[&Family] = &[
    &llama::LLAMA,
    &qwen::QWEN2,
    &qwen::QWEN3,
    &qwen::QWEN3_VL,
    &qwen::QWEN3_MOE,
    &qwen::QWEN3_VL_MOE,
    &qwen3_5::DENSE,
    &qwen3_5::DENSE_TEXT,
    &qwen3_5::MOE,
    &qwen3_5::MOE_TEXT,
    &deepseek::V2,
    &deepseek_ocr2::OCR2,
    &deepseek::V3,
    &kimi::K2,
    &kimi::K25,
    &deepseek::V32,
    &deepseek_v4::V4,
    &deepseek_v4::V41,
    &glm::GLM5,
    &idefics3::IDEFICS3,
    &idefics3::SMOLVLM,
];

/// A group of models that share the same architecture.
#[derive(Debug)]
pub struct Family {
    name: &'static str,
    ggml_name: &'static str,
    pub(super) read: fn(&Reader<'_>) -> Result<Architecture, Error>,
    pub layout: Layout,
}

/// How a family's checkpoints name and store their parts.
#[derive(Debug)]
pub struct Layout {
    /// The names of the gate, up and down projections in a feed-forward block.
    pub mlp_names: [&'static str; 3],
    /// Lists the tensors by their canonical names.
    pub(super) tensors: fn(&mut List, &Config),
    /// Reads what `config.json` announces of draft layers.
    pub(super) draft: fn(&Keys<'_>, &Config) -> Result<Option<Draft>, Error>,
    /// Lists the tensors of those layers.
    pub(super) draft_layers: fn(&mut List, &Config, &Draft),
    /// Whether `config.json` may nest the keys in `text_config`, beside those of vision layers.
    pub(super) has_text_config: bool,
    /// Whether it reads images only if the checkpoint has an image processor's file.
    pub(in crate::model) needs_processor: bool,
    /// The keys among the rotary parameters that the family reads itself, or knows to be harmless.
    pub(super) rope_keys: &'static [&'static str],
    /// Turns a vector from a folder into the numbers that layers use. GGUF files already have those.
    pub(in crate::model) folder_values: fn(&str, &mut [f32]),
    /// Tells families with the same name in GGUF apart.
    pub(super) matches_gguf: fn(&Keys<'_>) -> bool,
    /// Finds a tensor in GGUF.
    pub(in crate::model) gguf_place: fn(&str) -> Option<Place>,
    /// Whether ggml's converter interleaves the rows of queries and keys.
    pub(in crate::model) gguf_interleaves: bool,
}

/// The part of a [`Config`] that its family decides.
pub(super) struct Architecture {
    pub layers: Vec<LayerSpec>,
    pub residual: Residual,
    pub engram: Option<Engram>,
}

impl Family {
    /// The name in `model_type` of `config.json`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The name in `general.architecture` of GGUF.
    pub fn ggml_name(&self) -> &'static str {
        self.ggml_name
    }

    /// Finds the first family with a name that `matches`; otherwise lists the supported ones.
    pub(super) fn find(
        name: &str,
        name_of: fn(&Self) -> &'static str,
        matches: impl Fn(&Self) -> bool,
    ) -> Result<&'static Self, String> {
        let found = ALL
            .iter()
            .find(|family| name_of(family) == name && matches(family));
        found.copied().ok_or_else(|| {
            let mut known: Vec<_> = ALL.iter().copied().map(name_of).collect();
            let mut seen = HashSet::new();
            known.retain(|name| seen.insert(*name));
            format!("is {name:?}; supported are {}", known.join(", "))
        })
    }
}

impl PartialEq for Family {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Layout {
    /// The names that transformers gives to most decoders.
    const STANDARD: Self = Self {
        mlp_names: ["gate_proj", "up_proj", "down_proj"],
        tensors: List::standard,
        draft: draft::read_standard,
        draft_layers: |list, config, draft| {
            list.standard_layer(&draft.names[0], config, &draft.layer)
        },
        has_text_config: false,
        needs_processor: true,
        rope_keys: &[],
        folder_values: |_, _| {},
        matches_gguf: |_| true,
        gguf_place: place,
        gguf_interleaves: false,
    };
}

impl Architecture {
    /// These layers on one residual stream.
    fn of(layers: Vec<LayerSpec>) -> Self {
        Self {
            layers,
            residual: Residual::Single,
            engram: None,
        }
    }
}
