//! The table of model families.
//!
//! A family is one file in this module, and a line in [`MODEL_FAMILIES`]. It turns the keys of a checkpoint
//! into a list of [`LayerSpec`], and states where its files differ from [`CheckpointLayout::TRANSFORMERS_DEFAULT`]. If
//! those layers can describe it, no computation changes. Otherwise add the new kind of block to
//! `layer`, its tensors to `list_tensors`, and its computation to `izar-models`. Windowed attention and
//! hyper-connections work only together.
//!
//! The standard layout reads draft layers as DeepSeek-V3 and Qwen3.5 name them. For others, set
//! `CheckpointLayout::read_draft` and `list_draft_tensors`, as `deepseek_v4` does; `izar-models` computes them in
//! `decoder/mtp`.
//!
//! If the family formats tool calls or thinking in a new way, follow GLM through `common/text`, from
//! `answer_parser/format.rs`. Finally, add a small checkpoint to `tests/golden`, and a row to the families in
//! `docs/models.md`.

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

use super::draft::{self, DraftLayerConfig};
use super::keys::TrackedConfigObject;
use super::reader::ConfigReader;
use super::tensors::TensorSpecList;
use super::{DecoderConfig, EngramConfig, LayerSpec, ResidualKind};
use crate::model::Error;
use crate::model::gguf::{GgufTensorRef, locate};

/// Every family that Izar's own engine runs.
pub const MODEL_FAMILIES: &[&ModelFamily] = &[
    &llama::LLAMA,
    &qwen::QWEN2,
    &qwen::QWEN3,
    &qwen::QWEN3_VL,
    &qwen::QWEN3_MOE,
    &qwen::QWEN3_VL_MOE,
    &qwen3_5::QWEN3_5,
    &qwen3_5::QWEN3_5_TEXT,
    &qwen3_5::QWEN3_5_MOE,
    &qwen3_5::QWEN3_5_MOE_TEXT,
    &deepseek::DEEPSEEK_V2,
    &deepseek_ocr2::DEEPSEEK_OCR2,
    &deepseek::DEEPSEEK_V3,
    &kimi::KIMI_K2,
    &kimi::KIMI_K25,
    &deepseek::DEEPSEEK_V32,
    &deepseek_v4::DEEPSEEK_V4,
    &deepseek_v4::DEEPSEEK_V41,
    &glm::GLM5,
    &idefics3::IDEFICS3,
    &idefics3::SMOLVLM,
];

/// A group of models that share the same architecture.
#[derive(Debug)]
pub struct ModelFamily {
    name: &'static str,
    ggml_name: &'static str,
    pub(super) read: fn(&ConfigReader<'_>) -> Result<DecoderArchitecture, Error>,
    pub layout: CheckpointLayout,
}

/// How a family's checkpoints name and store their tensors.
#[derive(Debug)]
pub struct CheckpointLayout {
    /// The names of the gate, up and down projections in a feed-forward block.
    pub mlp_names: [&'static str; 3],
    /// Lists the tensors by their canonical names.
    pub(super) list_tensors: fn(&mut TensorSpecList, &DecoderConfig),
    /// Reads the draft layers that `config.json` declares.
    pub(super) read_draft:
        fn(&TrackedConfigObject<'_>, &DecoderConfig) -> Result<Option<DraftLayerConfig>, Error>,
    /// Lists the tensors of those layers.
    pub(super) list_draft_tensors: fn(&mut TensorSpecList, &DecoderConfig, &DraftLayerConfig),
    /// Whether `config.json` may nest the keys in `text_config`, beside those of vision layers.
    pub(super) has_text_config: bool,
    /// Whether the family reads images only if the checkpoint has an image processor's config.
    pub(in crate::model) needs_processor: bool,
    /// The keys among the RoPE parameters that the family reads itself, or can safely ignore.
    pub(super) rope_keys: &'static [&'static str],
    /// Converts a vector from a safetensors checkpoint to the values that layers use. GGUF files already have those.
    pub(in crate::model) convert_values: fn(&str, &mut [f32]),
    /// Tells families with the same name in GGUF apart.
    pub(super) matches_gguf: fn(&TrackedConfigObject<'_>) -> bool,
    /// Finds a tensor in GGUF.
    pub(in crate::model) locate_in_gguf: fn(&str) -> Option<GgufTensorRef>,
    /// Whether ggml's converter interleaves the rows of queries and keys.
    pub(in crate::model) gguf_interleaves: bool,
}

/// The part of a [`DecoderConfig`] that its family decides.
pub(super) struct DecoderArchitecture {
    pub layers: Vec<LayerSpec>,
    pub residual: ResidualKind,
    pub engram: Option<EngramConfig>,
}

impl ModelFamily {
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
        let found = MODEL_FAMILIES
            .iter()
            .find(|family| name_of(family) == name && matches(family));
        found.copied().ok_or_else(|| {
            let mut known: Vec<_> = MODEL_FAMILIES.iter().copied().map(name_of).collect();
            let mut seen = HashSet::new();
            known.retain(|name| seen.insert(*name));
            format!("is {name:?}; supported are {}", known.join(", "))
        })
    }
}

impl PartialEq for ModelFamily {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl CheckpointLayout {
    /// The names that transformers gives to most decoders.
    const TRANSFORMERS_DEFAULT: Self = Self {
        mlp_names: ["gate_proj", "up_proj", "down_proj"],
        list_tensors: TensorSpecList::add_standard_decoder,
        read_draft: draft::read_standard,
        list_draft_tensors: |list, config, draft| {
            list.add_standard_layer(&draft.layer_prefixes[0], config, &draft.layer)
        },
        has_text_config: false,
        needs_processor: true,
        rope_keys: &[],
        convert_values: |_, _| {},
        matches_gguf: |_| true,
        locate_in_gguf: locate,
        gguf_interleaves: false,
    };
}

impl DecoderArchitecture {
    /// These layers on one residual stream.
    fn single_stream(layers: Vec<LayerSpec>) -> Self {
        Self {
            layers,
            residual: ResidualKind::Single,
            engram: None,
        }
    }
}
