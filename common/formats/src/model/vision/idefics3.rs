//! The vision layers of Idefics3 and SmolVLM: SigLIP on square tiles, and one projection.

use super::{
    Error, MlpActivation, NormKind, TensorSpecList, TrackedConfigObject, VitConfig, VitTensorNames,
};

pub const PATCH_EMBED_TENSOR: &str = "model.vision_model.embeddings.patch_embedding";
pub const POSITION_EMBED_TENSOR: &str = "model.vision_model.embeddings.position_embedding";
pub const SIGLIP_FINAL_NORM_TENSOR: &str = "model.vision_model.post_layernorm";
pub const PROJECTOR_TENSOR: &str = "model.connector.modality_projection.proj";

const SIGLIP_TENSOR_NAMES: VitTensorNames = VitTensorNames {
    prefix: "model.vision_model.encoder.layers",
    attention_norm: "layer_norm1",
    qkv: &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
    output: "self_attn.out_proj",
    mlp_norm: "layer_norm2",
    up: &["mlp.fc1"],
    down: "mlp.fc2",
};

/// Left over from training; transformers ignores them.
const IGNORED_SIGLIP_KEYS: &[&str] = &[
    "max_image_size",
    "size",
    "use_base_siglip",
    "tie_word_embeddings",
];

/// The largest side of a tile in pixels. No image is scaled to a longer side.
const MAX_IMAGE_TILE_SIDE_PIXELS: usize = 4096;

#[derive(Debug, Clone, PartialEq)]
pub struct Idefics3VisionConfig {
    pub vit: VitConfig,
    /// The sides of a tile and of a patch, in pixels. Pixels beyond the last whole patch are not read.
    pub tile_size: usize,
    pub patch_size: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge_size: usize,
    /// The decoder's hidden size.
    pub text_hidden_size: usize,
}

impl Idefics3VisionConfig {
    /// Keys that have the defaults of transformers are often left out.
    pub(super) fn read(outer: &TrackedConfigObject<'_>) -> Result<Option<Self>, Error> {
        let Some((keys, text_config)) = outer
            .object("vision_config")?
            .zip(outer.object("text_config")?)
        else {
            return Ok(None);
        };
        let size = |key, default| Ok::<_, Error>(keys.optional_size(key)?.unwrap_or(default));
        let tile_size = size("image_size", 224)?;
        let patch_size = size("patch_size", 32)?;
        let merge_size = outer.optional_size("scale_factor")?.unwrap_or(2);
        if !(patch_size..=MAX_IMAGE_TILE_SIDE_PIXELS).contains(&tile_size) {
            let reason = format!("must be from `patch_size` to {MAX_IMAGE_TILE_SIDE_PIXELS}");
            return Err(keys.error("image_size", &reason));
        }
        if !(tile_size / patch_size).is_multiple_of(merge_size) {
            return Err(outer.error("scale_factor", "must divide the patches of a tile's side"));
        }

        let vit = VitConfig {
            names: &SIGLIP_TENSOR_NAMES,
            layers: size("num_hidden_layers", 12)?,
            hidden_size: size("hidden_size", 1152)?,
            heads: size("num_attention_heads", 16)?,
            intermediate_size: size("intermediate_size", 3072)?,
            norm: NormKind::Layer,
            norm_epsilon: keys.positive("layer_norm_eps")?.unwrap_or(1e-6),
            activation: MlpActivation::read(&keys, "hidden_act", MlpActivation::GeluTanh)?,
            has_attention_bias: true,
            has_mlp_bias: true,
            max_patches: (tile_size / patch_size).pow(2),
        };
        if !vit.hidden_size.is_multiple_of(vit.heads) {
            return Err(keys.error("num_attention_heads", "must divide `hidden_size`"));
        }
        keys.allow_only("num_channels", 3)?;
        keys.refuse_unknown(IGNORED_SIGLIP_KEYS)?;
        Ok(Some(Self {
            vit,
            tile_size,
            patch_size,
            merge_size,
            text_hidden_size: text_config.size("hidden_size")?,
        }))
    }

    pub fn patch_shape(&self) -> [usize; 4] {
        [self.vit.hidden_size, 3, self.patch_size, self.patch_size]
    }

    pub fn projection_shape(&self) -> [usize; 2] {
        [
            self.text_hidden_size,
            self.vit.hidden_size * self.merge_size.pow(2),
        ]
    }

    pub(super) fn list_tensors(&self, list: &mut TensorSpecList) {
        let vit = &self.vit;
        list.add_module(PATCH_EMBED_TENSOR, &self.patch_shape(), true);
        list.add_module(
            POSITION_EMBED_TENSOR,
            &[vit.max_patches, vit.hidden_size],
            false,
        );
        vit.list_tensors(list);
        list.add_module(SIGLIP_FINAL_NORM_TENSOR, &[vit.hidden_size], true);
        list.add_module(PROJECTOR_TENSOR, &self.projection_shape(), false);
    }
}
