//! The shape of a model's vision layers, read from `config.json`.
//!
//! Families differ in how they cut an image into patches, and in how they project the result into the
//! decoder. The transformer in between is a [`Stack`], which they share.

pub mod deepseek_ocr2;
pub mod deepseek_v41;
pub mod idefics3;
pub mod qwen;

use super::Error;
use super::config::family::deepseek_ocr2::is_vendors;
use super::config::keys::{self, Keys};
use super::config::tensors::{List, Wanted};
use deepseek_ocr2::DeepSeekOcr2;
use deepseek_v41::DeepSeekV41;
use idefics3::Idefics3;
use qwen::Qwen;

/// The most blocks of a stack. Published ones have up to 48.
const LAYER_LIMIT: usize = 1000;

/// The vision layers of a language model.
#[derive(Debug, Clone, PartialEq)]
pub enum Vision {
    Idefics3(Idefics3),
    Qwen(Qwen),
    DeepSeekV41(DeepSeekV41),
    DeepSeekOcr2(DeepSeekOcr2),
}

/// Transformer blocks in which every patch of a view sees all others. Each part normalizes its input.
#[derive(Debug, Clone, PartialEq)]
pub struct Stack {
    pub names: &'static Names,
    pub layers: usize,
    pub hidden: usize,
    /// Each has its own keys and values.
    pub heads: usize,
    /// Inner width of a feed-forward block.
    pub intermediate: usize,
    pub norm: Norm,
    pub epsilon: f32,
    pub activation: Activation,
    pub has_attention_bias: bool,
    pub has_mlp_bias: bool,
    /// The patches of the largest view.
    pub most_rows: usize,
}

/// The tensors of a block are `{prefix}.{index}.{part}.weight` and `.bias`.
#[derive(Debug, PartialEq, Eq)]
pub struct Names {
    pub prefix: &'static str,
    pub attention_norm: &'static str,
    /// Queries, keys and values, in three matrices or in one.
    pub qkv: &'static [&'static str],
    pub output: &'static str,
    pub mlp_norm: &'static str,
    /// With a gate: that and then its partner, in two matrices or in one.
    pub up: &'static [&'static str],
    pub down: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Norm {
    /// With a bias.
    Layer,
    Rms,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activation {
    Gelu,
    GeluTanh,
    /// `silu(gate) * up`
    Swiglu,
}

impl Vision {
    /// Reads `config.json`. Returns `None` if it describes no vision layers that Izar computes.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse(file, text)?;
        let keys = Keys::new(file, String::new(), &map);
        let vision = match keys.text("model_type")? {
            Some("idefics3" | "smolvlm") => Idefics3::read(&keys)?.map(Self::Idefics3),
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe") => {
                Qwen::read(&keys)?.map(Self::Qwen)
            }
            Some("deepseek_v41") => DeepSeekV41::read(&keys)?.map(Self::DeepSeekV41),
            _ if is_vendors(&keys) => Some(Self::DeepSeekOcr2(DeepSeekOcr2::read_vendors(&keys)?)),
            Some("deepseek_ocr2") => DeepSeekOcr2::read(&keys)?.map(Self::DeepSeekOcr2),
            _ => None,
        };
        let is_too_deep = |vision: &Self| vision.stack().layers > LAYER_LIMIT;
        match vision.as_ref().is_some_and(is_too_deep) {
            true => Err(keys.bad(
                "vision_config",
                &format!("has more than {LAYER_LIMIT} layers"),
            )),
            false => Ok(vision),
        }
    }

    pub fn stack(&self) -> &Stack {
        match self {
            Self::Idefics3(family) => &family.stack,
            Self::Qwen(family) => &family.stack,
            Self::DeepSeekV41(family) => &family.stack,
            Self::DeepSeekOcr2(family) => &family.stack,
        }
    }

    /// Lists every tensor that the layers read.
    pub fn tensors(&self) -> Vec<Wanted> {
        let mut list = List::default();
        match self {
            Self::Idefics3(family) => family.tensors(&mut list),
            Self::Qwen(family) => family.tensors(&mut list),
            Self::DeepSeekV41(family) => family.tensors(&mut list),
            Self::DeepSeekOcr2(family) => family.tensors(&mut list),
        }
        list.into_wanted()
    }

    /// Lists the tensors that the decoder reads only for images.
    pub(super) fn decoder_tensors(&self) -> Vec<Wanted> {
        match self {
            Self::DeepSeekV41(family) => family.biases(),
            _ => Vec::new(),
        }
    }
}

impl Stack {
    /// The shape of each matrix in [`Names::qkv`].
    pub fn qkv_shape(&self) -> [usize; 2] {
        [3 * self.hidden / self.names.qkv.len(), self.hidden]
    }

    /// The shape of each matrix in [`Names::up`].
    pub fn up_shape(&self) -> [usize; 2] {
        let parts = 1 + usize::from(self.activation == Activation::Swiglu);
        [parts * self.intermediate / self.names.up.len(), self.hidden]
    }

    /// A patch's row and column each rotate half of a head's pairs.
    fn check_rotation(&self, keys: &Keys<'_>, heads: &str) -> Result<(), Error> {
        match self.hidden.is_multiple_of(4 * self.heads) {
            true => Ok(()),
            false => Err(keys.bad(heads, "must divide `hidden_size` into multiples of 4")),
        }
    }

    fn tensors(&self, list: &mut List) {
        let (names, hidden) = (self.names, self.hidden);
        for index in 0..self.layers {
            let mut add = |parts: &[&str], shape: &[usize], is_biased| {
                for part in parts {
                    list.layer(&names.of(index, part), shape, is_biased);
                }
            };
            let norms = [names.attention_norm, names.mlp_norm];
            add(&norms, &[hidden], self.norm == Norm::Layer);
            add(names.qkv, &self.qkv_shape(), self.has_attention_bias);
            add(&[names.output], &[hidden; 2], self.has_attention_bias);
            add(names.up, &self.up_shape(), self.has_mlp_bias);
            let down = [hidden, self.intermediate];
            add(&[names.down], &down, self.has_mlp_bias);
        }
    }
}

impl Names {
    /// The name of a part of a block, without `.weight`.
    pub fn of(&self, index: usize, part: &str) -> String {
        format!("{}.{index}.{part}", self.prefix)
    }
}

impl Activation {
    /// Reads the activation of a block without a gate.
    fn read(keys: &Keys<'_>, key: &'static str, default: Self) -> Result<Self, Error> {
        match keys.text(key)? {
            None => Ok(default),
            Some("gelu") => Ok(Self::Gelu),
            Some("gelu_pytorch_tanh") => Ok(Self::GeluTanh),
            Some(_) => Err(keys.bad(key, "must be \"gelu\" or \"gelu_pytorch_tanh\"")),
        }
    }
}

impl List {
    /// Adds `{name}.weight`, and a bias for each of its outputs.
    fn layer(&mut self, name: &str, shape: &[usize], is_biased: bool) {
        self.add(format!("{name}.weight"), shape);
        if is_biased {
            self.add(format!("{name}.bias"), &shape[..1]);
        }
    }
}

fn size_within(
    keys: &Keys<'_>,
    key: &'static str,
    default: usize,
    limit: usize,
) -> Result<usize, Error> {
    match keys.optional_size(key)?.unwrap_or(default) {
        size if size <= limit => Ok(size),
        _ => Err(keys.bad(key, &format!("is more than {limit}"))),
    }
}

/// Reads the base of rotary positions that are of this `kind`, and not scaled.
fn rope_theta(keys: &Keys<'_>, kind: &str) -> Result<f32, Error> {
    let mut theta = keys.positive("rope_theta")?;
    if let Some(rope) = keys.object("rope_parameters")? {
        rope.only("rope_type", kind)?;
        theta = rope.positive("rope_theta")?.or(theta);
        rope.refuse_unknown(&[])?;
    }
    Ok(theta.unwrap_or(10_000.0))
}

#[cfg(test)]
mod tests;
