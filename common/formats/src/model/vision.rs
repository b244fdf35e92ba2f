//! The shape of a model's vision layers, read from `config.json`.
//!
//! Families differ in how they cut an image into patches, and in how they project the result into the
//! decoder. The transformer in between is a [`Stack`], which they share.

pub mod idefics3;

use super::Error;
use super::config::keys::{self, Keys};
use super::config::tensors::{List, Wanted};
use idefics3::Idefics3;

/// The most blocks of a stack. Published ones have up to 48.
const LAYER_LIMIT: usize = 1000;

/// The vision layers of a language model.
#[derive(Debug, Clone, PartialEq)]
pub enum Vision {
    Idefics3(Idefics3),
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
        }
    }

    /// Lists every tensor that the layers read.
    pub fn tensors(&self) -> Vec<Wanted> {
        let mut list = List::default();
        match self {
            Self::Idefics3(family) => family.tensors(&mut list),
        }
        list.into_wanted()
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
