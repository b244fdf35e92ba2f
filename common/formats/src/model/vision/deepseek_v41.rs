//! The vision layers of DeepSeek-V4.1: one view of any size, and an aligner that turns squares of
//! patches into tokens.

use super::{Activation, Error, Keys, List, Names, Norm, Stack, Wanted, size_within};
use crate::model::config::reader::layer_count;

pub const PATCHES: &str = "vision.patch_embed.proj";
pub const NORM: &str = "vision.norm";
pub const ALIGNER: [&str; 2] = ["aligner.w1", "aligner.w2"];
/// The embeddings before an image, after each of its rows, and after it.
pub const MARKS: [&str; 3] = ["image_start", "image_newline", "image_end"];

const NAMES: Names = Names {
    prefix: "vision.blocks",
    attention_norm: "norm1",
    qkv: &["attn.wqkv"],
    output: "attn.wo",
    mlp_norm: "norm2",
    up: &["mlp.w1"],
    down: "mlp.w2",
};

/// The most tokens of an image, as in `izar-vision`.
const TOKENS: usize = 2048;

#[derive(Debug, Clone, PartialEq)]
pub struct DeepSeekV41 {
    pub stack: Stack,
    /// The side of a patch, in pixels.
    pub patch: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge: usize,
    pub rope_theta: f32,
    /// The decoder's width.
    pub width: usize,
    /// The decoder's layers, and the experts in each.
    routers: [usize; 2],
}

impl DeepSeekV41 {
    pub(super) fn read(outer: &Keys<'_>) -> Result<Option<Self>, Error> {
        let keys = match outer.object("vision_config")? {
            Some(keys) if keys.count("num_hidden_layers")? > 0 => keys,
            _ => return Ok(None),
        };
        let nested = outer.object("text_config")?;
        let text = nested.as_ref().unwrap_or(outer);
        // A table has no experts for the tokens of images.
        text.only("num_hash_layers", 0)?;

        let merge = size_within(&keys, "downsample_ratio", 3, 4)?;
        let stack = Stack {
            names: &NAMES,
            layers: keys.size("num_hidden_layers")?,
            hidden: keys.size("hidden_size")?,
            heads: keys.size("num_attention_heads")?,
            intermediate: keys.size("intermediate_size")?,
            norm: Norm::Rms,
            epsilon: 1e-6,
            activation: Activation::Swiglu,
            has_attention_bias: true,
            has_mlp_bias: false,
            most_rows: size_within(&keys, "max_image_tokens", 1024, TOKENS)? * merge * merge,
        };
        stack.check_rotation(&keys, "num_attention_heads")?;
        let vision = Self {
            stack,
            patch: size_within(&keys, "patch_size", 14, 32)?,
            merge,
            rope_theta: super::rope_theta(&keys, "default")?,
            width: text.size("hidden_size")?,
            routers: [
                layer_count(text, "num_hidden_layers")?,
                text.size("n_routed_experts")?,
            ],
        };
        keys.refuse_unknown(&["min_pixels"])?;
        Ok(Some(vision))
    }

    pub fn patch_shape(&self) -> [usize; 2] {
        [self.stack.hidden, 3 * self.patch.pow(2)]
    }

    pub fn aligner_shapes(&self) -> [[usize; 2]; 2] {
        [self.stack.hidden * self.merge.pow(2), self.width].map(|inputs| [self.width, inputs])
    }

    pub(super) fn tensors(&self, list: &mut List) {
        list.layer(PATCHES, &self.patch_shape(), true);
        self.stack.tensors(list);
        list.layer(NORM, &[self.stack.hidden], false);
        for (name, shape) in ALIGNER.iter().zip(self.aligner_shapes()) {
            list.layer(name, &shape, true);
        }
        for name in MARKS {
            list.add(name.to_owned(), &[self.width]);
        }
    }

    /// The routers' biases for the tokens of images. Checkpoints without vision layers may have them too.
    pub(in crate::model) fn biases(&self) -> Vec<Wanted> {
        let [layers, experts] = self.routers;
        let bias = |layer| Wanted {
            name: format!("layers.{layer}.ffn.gate.bias_vl"),
            shape: vec![experts],
        };
        (0..layers).map(bias).collect()
    }
}
