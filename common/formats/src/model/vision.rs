//! The config of a model's vision encoder, read from `config.json`.
//!
//! Families differ in how they cut an image into patches, and in how they project the result into the decoder. The
//! vision transformer in between is a [`VitConfig`], which they share.

pub mod deepseek_ocr2;
pub mod deepseek_v41;
pub mod idefics3;
pub mod qwen;

use super::Error;
use super::config::family::deepseek_ocr2::is_vendor_config;
use super::config::keys::{self, TrackedConfigObject};
use super::config::tensors::{TensorSpec, TensorSpecList};
use deepseek_ocr2::DeepSeekOcr2VisionConfig;
use deepseek_v41::DeepSeekV41VisionConfig;
use idefics3::Idefics3VisionConfig;
use qwen::QwenVisionConfig;

/// The most layers of a vision transformer. Published ones have up to 48.
const MAX_VISION_LAYERS: usize = 1000;

/// The vision encoder of a language model.
#[derive(Debug, Clone, PartialEq)]
pub enum VisionConfig {
    Idefics3(Idefics3VisionConfig),
    Qwen(QwenVisionConfig),
    DeepSeekV41(DeepSeekV41VisionConfig),
    DeepSeekOcr2(DeepSeekOcr2VisionConfig),
}

/// A pre-norm vision transformer (ViT), in which every patch of a view attends to all others.
#[derive(Debug, Clone, PartialEq)]
pub struct VitConfig {
    pub names: &'static VitTensorNames,
    pub layers: usize,
    pub hidden_size: usize,
    /// Each head has its own keys and values.
    pub heads: usize,
    /// Inner width of a feed-forward block.
    pub intermediate_size: usize,
    pub norm: NormKind,
    pub norm_epsilon: f32,
    pub activation: MlpActivation,
    pub has_attention_bias: bool,
    pub has_mlp_bias: bool,
    /// The patches of the largest view.
    pub max_patches: usize,
}

/// The tensors of a block are `{prefix}.{index}.{part}.weight` and `.bias`.
#[derive(Debug, PartialEq, Eq)]
pub struct VitTensorNames {
    pub prefix: &'static str,
    pub attention_norm: &'static str,
    /// Queries, keys and values, in three matrices or in one.
    pub qkv: &'static [&'static str],
    pub output: &'static str,
    pub mlp_norm: &'static str,
    /// The up projection. In a gated MLP: the gate and then the up projection, in two matrices or in one.
    pub up: &'static [&'static str],
    pub down: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NormKind {
    /// LayerNorm, with a bias.
    Layer,
    Rms,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MlpActivation {
    Gelu,
    GeluTanh,
    /// `silu(gate) * up`
    Swiglu,
}

impl VisionConfig {
    /// Reads `config.json`. Returns `None` if it describes no vision layers that Izar computes.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse_object(file, text)?;
        let keys = TrackedConfigObject::new(file, String::new(), &map);
        let vision = match keys.string("model_type")? {
            Some("idefics3" | "smolvlm") => Idefics3VisionConfig::read(&keys)?.map(Self::Idefics3),
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe") => {
                QwenVisionConfig::read(&keys)?.map(Self::Qwen)
            }
            Some("deepseek_v41") => DeepSeekV41VisionConfig::read(&keys)?.map(Self::DeepSeekV41),
            _ if is_vendor_config(&keys) => Some(Self::DeepSeekOcr2(
                DeepSeekOcr2VisionConfig::read_vendor_config(&keys)?,
            )),
            Some("deepseek_ocr2") => DeepSeekOcr2VisionConfig::read(&keys)?.map(Self::DeepSeekOcr2),
            _ => None,
        };
        let is_too_deep = |vision: &Self| vision.vit().layers > MAX_VISION_LAYERS;
        if vision.as_ref().is_some_and(is_too_deep) {
            Err(keys.error(
                "vision_config",
                &format!("has more than {MAX_VISION_LAYERS} layers"),
            ))
        } else {
            Ok(vision)
        }
    }

    pub fn vit(&self) -> &VitConfig {
        match self {
            Self::Idefics3(family) => &family.vit,
            Self::Qwen(family) => &family.vit,
            Self::DeepSeekV41(family) => &family.vit,
            Self::DeepSeekOcr2(family) => &family.vit,
        }
    }

    /// Lists every tensor that the layers read.
    pub fn tensors(&self) -> Vec<TensorSpec> {
        let mut list = TensorSpecList::default();
        match self {
            Self::Idefics3(family) => family.list_tensors(&mut list),
            Self::Qwen(family) => family.list_tensors(&mut list),
            Self::DeepSeekV41(family) => family.list_tensors(&mut list),
            Self::DeepSeekOcr2(family) => family.list_tensors(&mut list),
        }
        list.into_specs()
    }

    /// Lists the tensors that the decoder reads only for images.
    pub(super) fn decoder_tensors(&self) -> Vec<TensorSpec> {
        match self {
            Self::DeepSeekV41(family) => family.router_biases(),
            _ => Vec::new(),
        }
    }
}

impl VitConfig {
    /// The shape of each matrix in [`VitTensorNames::qkv`].
    pub fn qkv_shape(&self) -> [usize; 2] {
        [
            3 * self.hidden_size / self.names.qkv.len(),
            self.hidden_size,
        ]
    }

    /// The shape of each matrix in [`VitTensorNames::up`].
    pub fn up_shape(&self) -> [usize; 2] {
        let parts = 1 + usize::from(self.activation == MlpActivation::Swiglu);
        [
            parts * self.intermediate_size / self.names.up.len(),
            self.hidden_size,
        ]
    }

    /// Checks the head size for 2D RoPE: a patch's row and column each rotate half of a head's pairs.
    fn check_rope_dims(
        &self,
        keys: &TrackedConfigObject<'_>,
        heads_key: &str,
    ) -> Result<(), Error> {
        if self.hidden_size.is_multiple_of(4 * self.heads) {
            Ok(())
        } else {
            Err(keys.error(heads_key, "must divide `hidden_size` into multiples of 4"))
        }
    }

    fn list_tensors(&self, list: &mut TensorSpecList) {
        let names = self.names;
        let hidden_size = self.hidden_size;
        for index in 0..self.layers {
            let mut add = |parts: &[&str], shape: &[usize], has_bias| {
                for part in parts {
                    list.add_module(&names.tensor_name(index, part), shape, has_bias);
                }
            };
            let norms = [names.attention_norm, names.mlp_norm];
            add(&norms, &[hidden_size], self.norm == NormKind::Layer);
            add(names.qkv, &self.qkv_shape(), self.has_attention_bias);
            add(&[names.output], &[hidden_size; 2], self.has_attention_bias);
            add(names.up, &self.up_shape(), self.has_mlp_bias);
            let down = [hidden_size, self.intermediate_size];
            add(&[names.down], &down, self.has_mlp_bias);
        }
    }
}

impl VitTensorNames {
    /// The name of a part of a block, without `.weight`.
    pub fn tensor_name(&self, index: usize, part: &str) -> String {
        format!("{}.{index}.{part}", self.prefix)
    }
}

impl MlpActivation {
    /// Reads the activation of a block without a gate.
    fn read(
        keys: &TrackedConfigObject<'_>,
        key: &'static str,
        default: Self,
    ) -> Result<Self, Error> {
        match keys.string(key)? {
            None => Ok(default),
            Some("gelu") => Ok(Self::Gelu),
            Some("gelu_pytorch_tanh") => Ok(Self::GeluTanh),
            Some(_) => Err(keys.error(key, "must be \"gelu\" or \"gelu_pytorch_tanh\"")),
        }
    }
}

impl TensorSpecList {
    /// Adds `{name}.weight` and, if `has_bias`, a bias for each of its outputs.
    fn add_module(&mut self, name: &str, shape: &[usize], has_bias: bool) {
        self.add(format!("{name}.weight"), shape);
        if has_bias {
            self.add(format!("{name}.bias"), &shape[..1]);
        }
    }
}

fn bounded_size(
    keys: &TrackedConfigObject<'_>,
    key: &'static str,
    default: usize,
    limit: usize,
) -> Result<usize, Error> {
    match keys.optional_size(key)?.unwrap_or(default) {
        size if size <= limit => Ok(size),
        _ => Err(keys.error(key, &format!("is more than {limit}"))),
    }
}

/// Reads RoPE's theta. The RoPE must be of this `rope_type`, and not scaled.
fn read_rope_theta(keys: &TrackedConfigObject<'_>, rope_type: &str) -> Result<f32, Error> {
    let mut theta = keys.positive("rope_theta")?;
    if let Some(rope) = keys.object("rope_parameters")? {
        rope.allow_only("rope_type", rope_type)?;
        theta = rope.positive("rope_theta")?.or(theta);
        rope.refuse_unknown(&[])?;
    }
    Ok(theta.unwrap_or(10_000.0))
}

#[cfg(test)]
mod tests;
