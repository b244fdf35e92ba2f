//! The vision layers of DeepSeek-V4.1: one view of any size, and an aligner that turns squares of
//! patches into tokens.

use super::{
    Error, MlpActivation, NormKind, TensorSpec, TensorSpecList, TrackedConfigObject, VitConfig,
    VitTensorNames, bounded_size,
};
use crate::model::config::reader::layer_count;

pub const PATCH_EMBED_TENSOR: &str = "vision.patch_embed.proj";
pub const V41_VIT_FINAL_NORM_TENSOR: &str = "vision.norm";
pub const ALIGNER_TENSORS: [&str; 2] = ["aligner.w1", "aligner.w2"];
/// The embeddings before an image, after each of its rows, and after it.
pub const IMAGE_DELIMITER_TENSORS: [&str; 3] = ["image_start", "image_newline", "image_end"];

const V41_VIT_TENSOR_NAMES: VitTensorNames = VitTensorNames {
    prefix: "vision.blocks",
    attention_norm: "norm1",
    qkv: &["attn.wqkv"],
    output: "attn.wo",
    mlp_norm: "norm2",
    up: &["mlp.w1"],
    down: "mlp.w2",
};

/// The most tokens of an image, as in `izar-vision`.
const MAX_IMAGE_TOKENS: usize = 2048;

#[derive(Debug, Clone, PartialEq)]
pub struct DeepSeekV41VisionConfig {
    pub vit: VitConfig,
    /// The side of a patch, in pixels.
    pub patch_size: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge_size: usize,
    pub rope_theta: f32,
    /// The decoder's hidden size.
    pub text_hidden_size: usize,
    /// The number of the decoder's layers, and of the routed experts in each.
    layers_and_experts: [usize; 2],
}

impl DeepSeekV41VisionConfig {
    pub(super) fn read(outer: &TrackedConfigObject<'_>) -> Result<Option<Self>, Error> {
        let keys = match outer.object("vision_config")? {
            Some(keys) if keys.size_or_zero("num_hidden_layers")? > 0 => keys,
            _ => return Ok(None),
        };
        let nested = outer.object("text_config")?;
        let text_config = nested.as_ref().unwrap_or(outer);
        // Hash routing looks experts up by token id, and the tokens of images have none.
        text_config.allow_only("num_hash_layers", 0)?;

        let merge_size = bounded_size(&keys, "downsample_ratio", 3, 4)?;
        let vit = VitConfig {
            names: &V41_VIT_TENSOR_NAMES,
            layers: keys.size("num_hidden_layers")?,
            hidden_size: keys.size("hidden_size")?,
            heads: keys.size("num_attention_heads")?,
            intermediate_size: keys.size("intermediate_size")?,
            norm: NormKind::Rms,
            norm_epsilon: 1e-6,
            activation: MlpActivation::Swiglu,
            has_attention_bias: true,
            has_mlp_bias: false,
            max_patches: bounded_size(&keys, "max_image_tokens", 1024, MAX_IMAGE_TOKENS)?
                * merge_size
                * merge_size,
        };
        vit.check_rope_dims(&keys, "num_attention_heads")?;
        let vision = Self {
            vit,
            patch_size: bounded_size(&keys, "patch_size", 14, 32)?,
            merge_size,
            rope_theta: super::read_rope_theta(&keys, "default")?,
            text_hidden_size: text_config.size("hidden_size")?,
            layers_and_experts: [
                layer_count(text_config, "num_hidden_layers")?,
                text_config.size("n_routed_experts")?,
            ],
        };
        keys.refuse_unknown(&["min_pixels"])?;
        Ok(Some(vision))
    }

    pub fn patch_shape(&self) -> [usize; 2] {
        [self.vit.hidden_size, 3 * self.patch_size.pow(2)]
    }

    pub fn aligner_shapes(&self) -> [[usize; 2]; 2] {
        [
            self.vit.hidden_size * self.merge_size.pow(2),
            self.text_hidden_size,
        ]
        .map(|inputs| [self.text_hidden_size, inputs])
    }

    pub(super) fn list_tensors(&self, list: &mut TensorSpecList) {
        list.add_module(PATCH_EMBED_TENSOR, &self.patch_shape(), true);
        self.vit.list_tensors(list);
        list.add_module(V41_VIT_FINAL_NORM_TENSOR, &[self.vit.hidden_size], false);
        for (name, shape) in ALIGNER_TENSORS.iter().zip(self.aligner_shapes()) {
            list.add_module(name, &shape, true);
        }
        for name in IMAGE_DELIMITER_TENSORS {
            list.add(name.to_owned(), &[self.text_hidden_size]);
        }
    }

    /// The routers' biases for the tokens of images. Checkpoints without vision layers may have them too.
    pub(in crate::model) fn router_biases(&self) -> Vec<TensorSpec> {
        let [layers, experts] = self.layers_and_experts;
        let bias = |layer| TensorSpec {
            name: format!("layers.{layer}.ffn.gate.bias_vl"),
            shape: vec![experts],
        };
        (0..layers).map(bias).collect()
    }
}
