//! The vision layers of Qwen3-VL and Qwen3.5: one view of any size, and mergers that turn squares of
//! patches into tokens.

use super::{
    Error, MlpActivation, NormKind, TensorSpecList, TrackedConfigObject, VitConfig, VitTensorNames,
    bounded_size,
};
use crate::model::config::reader::layer_count;

pub const PATCH_EMBED_TENSOR: &str = "model.visual.patch_embed.proj";
pub const POSITION_EMBED_TENSOR: &str = "model.visual.pos_embed.weight";

const QWEN_VIT_TENSOR_NAMES: VitTensorNames = VitTensorNames {
    prefix: "model.visual.blocks",
    attention_norm: "norm1",
    qkv: &["attn.qkv"],
    output: "attn.proj",
    mlp_norm: "norm2",
    up: &["mlp.linear_fc1"],
    down: "mlp.linear_fc2",
};

/// The most tokens of an image, as in `izar-vision`.
const MAX_IMAGE_TOKENS: usize = 4096;

#[derive(Debug, Clone, PartialEq)]
pub struct QwenVisionConfig {
    pub vit: VitConfig,
    /// The side of a patch, in pixels.
    pub patch_size: usize,
    /// A patch spans this many frames of a video. An image is repeated in each.
    pub temporal_patch_size: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge_size: usize,
    /// The side of the grid of learned position embeddings, which is interpolated over a view.
    pub position_grid_side: usize,
    pub rope_theta: f32,
    /// DeepStack: the blocks whose outputs are added to the first layers of the decoder, in ascending order.
    pub deepstack_layers: Vec<usize>,
    /// The decoder's hidden size.
    pub text_hidden_size: usize,
    /// M-RoPE: how many of the decoder's RoPE pairs follow a token's row, and how many its column.
    pub mrope_sections: [usize; 2],
}

/// Normalizes the patches of a square, and projects them into one token.
pub struct PatchMergerSpec {
    pub name: String,
    /// The norm covers either one patch or a whole square of patches.
    pub norm_dim: usize,
}

impl QwenVisionConfig {
    pub(super) fn read(outer: &TrackedConfigObject<'_>) -> Result<Option<Self>, Error> {
        let both = outer
            .object("vision_config")?
            .zip(outer.object("text_config")?);
        let Some((keys, text_config)) = both else {
            return Ok(None);
        };
        let merge_size = bounded_size(&keys, "spatial_merge_size", 2, 4)?;
        let vit = VitConfig {
            names: &QWEN_VIT_TENSOR_NAMES,
            layers: keys.size("depth")?,
            hidden_size: keys.size("hidden_size")?,
            heads: keys.size("num_heads")?,
            intermediate_size: keys.size("intermediate_size")?,
            norm: NormKind::Layer,
            norm_epsilon: 1e-6,
            activation: MlpActivation::read(&keys, "hidden_act", MlpActivation::GeluTanh)?,
            has_attention_bias: true,
            has_mlp_bias: true,
            max_patches: MAX_IMAGE_TOKENS * merge_size * merge_size,
        };
        vit.check_rope_dims(&keys, "num_heads")?;

        let positions = keys.size("num_position_embeddings")?;
        if positions.isqrt().pow(2) != positions {
            return Err(keys.error("num_position_embeddings", "is not a square"));
        }
        let deepstack_layers = keys.list("deepstack_visual_indexes", vit.layers)?;
        if !deepstack_layers.is_sorted_by(|a, b| a < b)
            || deepstack_layers.len() >= layer_count(&text_config, "num_hidden_layers")?
        {
            let reason = "must ascend, and be fewer than the layers of the language model";
            return Err(keys.error("deepstack_visual_indexes", reason));
        }
        let vision = Self {
            vit,
            patch_size: bounded_size(&keys, "patch_size", 16, 64)?,
            temporal_patch_size: bounded_size(&keys, "temporal_patch_size", 2, 8)?,
            merge_size,
            position_grid_side: positions.isqrt(),
            rope_theta: super::read_rope_theta(&keys, "axial")?,
            deepstack_layers,
            text_hidden_size: text_config.size("hidden_size")?,
            mrope_sections: read_mrope_sections(&text_config)?,
        };
        keys.allow_only("out_hidden_size", vision.text_hidden_size)?;
        keys.allow_only("in_channels", 3)?;
        keys.refuse_unknown(&[])?;
        Ok(Some(vision))
    }

    pub fn patch_shape(&self) -> [usize; 5] {
        [
            self.vit.hidden_size,
            3,
            self.temporal_patch_size,
            self.patch_size,
            self.patch_size,
        ]
    }

    /// The elements in a square of patches, which is a merger's input.
    pub fn merged_dim(&self) -> usize {
        self.vit.hidden_size * self.merge_size.pow(2)
    }

    /// The merger for the image's embedding, and then one for each DeepStack layer.
    pub fn mergers(&self) -> Vec<PatchMergerSpec> {
        let last = PatchMergerSpec {
            name: "model.visual.merger".to_owned(),
            norm_dim: self.vit.hidden_size,
        };
        let deepstack = (0..self.deepstack_layers.len()).map(|index| PatchMergerSpec {
            name: format!("model.visual.deepstack_merger_list.{index}"),
            norm_dim: self.merged_dim(),
        });
        [last].into_iter().chain(deepstack).collect()
    }

    pub(super) fn list_tensors(&self, list: &mut TensorSpecList) {
        let merged_dim = self.merged_dim();
        list.add_module(PATCH_EMBED_TENSOR, &self.patch_shape(), true);
        list.add(
            POSITION_EMBED_TENSOR.to_owned(),
            &[self.position_grid_side.pow(2), self.vit.hidden_size],
        );
        self.vit.list_tensors(list);
        for PatchMergerSpec { name, norm_dim } in self.mergers() {
            list.add_module(&format!("{name}.norm"), &[norm_dim], true);
            list.add_module(
                &format!("{name}.linear_fc1"),
                &[merged_dim, merged_dim],
                true,
            );
            list.add_module(
                &format!("{name}.linear_fc2"),
                &[self.text_hidden_size, merged_dim],
                true,
            );
        }
    }
}

fn read_mrope_sections(text_config: &TrackedConfigObject<'_>) -> Result<[usize; 2], Error> {
    for key in ["rope_scaling", "rope_parameters"] {
        let Some(rope) = text_config.object(key)? else {
            continue;
        };
        rope.allow_only("mrope_interleaved", true)?;
        match rope.list("mrope_section", 1 << 16)?[..] {
            [] => {}
            [_, rows, columns] => return Ok([rows, columns]),
            _ => return Err(rope.error("mrope_section", "must have three numbers")),
        }
    }
    Err(text_config.error("rope_parameters.mrope_section", "is missing"))
}
