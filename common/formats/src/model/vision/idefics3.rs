//! The vision layers of Idefics3 and SmolVLM: SigLIP on square tiles, and one projection.

use super::{Activation, Error, Keys, List, Names, Norm, Stack};

pub const PATCHES: &str = "model.vision_model.embeddings.patch_embedding";
pub const POSITIONS: &str = "model.vision_model.embeddings.position_embedding";
pub const NORM: &str = "model.vision_model.post_layernorm";
pub const PROJECTION: &str = "model.connector.modality_projection.proj";

const NAMES: Names = Names {
    prefix: "model.vision_model.encoder.layers",
    attention_norm: "layer_norm1",
    qkv: &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
    output: "self_attn.out_proj",
    mlp_norm: "layer_norm2",
    up: &["mlp.fc1"],
    down: "mlp.fc2",
};

/// Left over from training; transformers ignores them.
const HARMLESS: &[&str] = &[
    "max_image_size",
    "size",
    "use_base_siglip",
    "tie_word_embeddings",
];

/// No image is scaled to a longer side.
const TILE_LIMIT: usize = 4096;

#[derive(Debug, Clone, PartialEq)]
pub struct Idefics3 {
    pub stack: Stack,
    /// The sides of a tile and of a patch, in pixels. Pixels beyond the last whole patch are not read.
    pub tile: usize,
    pub patch: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge: usize,
    /// The decoder's width.
    pub width: usize,
}

impl Idefics3 {
    /// Keys that have the defaults of transformers are often left out.
    pub(super) fn read(outer: &Keys<'_>) -> Result<Option<Self>, Error> {
        let Some((keys, text)) = outer
            .object("vision_config")?
            .zip(outer.object("text_config")?)
        else {
            return Ok(None);
        };
        let size = |key, default| Ok::<_, Error>(keys.optional_size(key)?.unwrap_or(default));
        let (tile, patch) = (size("image_size", 224)?, size("patch_size", 32)?);
        let merge = outer.optional_size("scale_factor")?.unwrap_or(2);
        if !(patch..=TILE_LIMIT).contains(&tile) {
            let reason = format!("must be from `patch_size` to {TILE_LIMIT}");
            return Err(keys.bad("image_size", &reason));
        }
        if !(tile / patch).is_multiple_of(merge) {
            return Err(outer.bad("scale_factor", "must divide the patches of a tile's side"));
        }

        let stack = Stack {
            names: &NAMES,
            layers: size("num_hidden_layers", 12)?,
            hidden: size("hidden_size", 1152)?,
            heads: size("num_attention_heads", 16)?,
            intermediate: size("intermediate_size", 3072)?,
            norm: Norm::Layer,
            epsilon: keys.positive("layer_norm_eps")?.unwrap_or(1e-6),
            activation: Activation::read(&keys, "hidden_act", Activation::GeluTanh)?,
            has_attention_bias: true,
            has_mlp_bias: true,
            most_rows: (tile / patch).pow(2),
        };
        if !stack.hidden.is_multiple_of(stack.heads) {
            return Err(keys.bad("num_attention_heads", "must divide `hidden_size`"));
        }
        keys.only("num_channels", 3)?;
        keys.refuse_unknown(HARMLESS)?;
        Ok(Some(Self {
            stack,
            tile,
            patch,
            merge,
            width: text.size("hidden_size")?,
        }))
    }

    pub fn patch_shape(&self) -> [usize; 4] {
        [self.stack.hidden, 3, self.patch, self.patch]
    }

    pub fn projection_shape(&self) -> [usize; 2] {
        [self.width, self.stack.hidden * self.merge.pow(2)]
    }

    pub(super) fn tensors(&self, list: &mut List) {
        let stack = &self.stack;
        list.layer(PATCHES, &self.patch_shape(), true);
        list.layer(POSITIONS, &[stack.most_rows, stack.hidden], false);
        stack.tensors(list);
        list.layer(NORM, &[stack.hidden], true);
        list.layer(PROJECTION, &self.projection_shape(), false);
    }
}
