//! The vision layers of DeepSeek-OCR-2: SAM's encoder, convolutions that shrink its result, and a small
//! Qwen2 whose learned queries become the tokens.
//!
//! The vendor and transformers describe them with different keys, and name their tensors differently.
//! The vendor's names are the canonical ones.

use super::{
    Error, MAX_VISION_LAYERS, MlpActivation, NormKind, TensorSpecList, TrackedConfigObject,
    VitConfig, VitTensorNames, bounded_size,
};

pub const PATCH_EMBED_TENSOR: &str = "model.sam_model.patch_embed.proj";
pub const POSITION_EMBED_TENSOR: &str = "model.sam_model.pos_embed";
pub const NECK_NORM_TENSORS: [&str; 2] = ["model.sam_model.neck.1", "model.sam_model.neck.3"];
/// In a block of SAM: the relative positions of rows, and of columns.
pub const SAM_RELATIVE_POSITION_TENSORS: [&str; 2] = ["attn.rel_pos_h", "attn.rel_pos_w"];
pub const OCR_QWEN2_ENCODER_TENSOR_PREFIX: &str = "model.qwen2_model.model.model";
pub const PROJECTOR_TENSOR: &str = "model.projector.layers";
/// The embedding after an image, in the vendor's spelling.
pub const VIEW_SEPARATOR_TENSOR: &str = "model.view_seperator";

/// For the overview and for a tile: the patches on a side, and the name of the tensor with the learned queries.
pub const OCR_QUERY_TENSORS_BY_GRID_SIDE: [(usize, &str); 2] = [
    (64, "model.qwen2_model.query_1024.weight"),
    (48, "model.qwen2_model.query_768.weight"),
];
/// A square with this many patches on each side becomes one token.
pub const SPATIAL_MERGE_SIZE: usize = 4;

const SAM_TENSOR_NAMES: VitTensorNames = VitTensorNames {
    prefix: "model.sam_model.blocks",
    attention_norm: "norm1",
    qkv: &["attn.qkv"],
    output: "attn.proj",
    mlp_norm: "norm2",
    up: &["mlp.lin1"],
    down: "mlp.lin2",
};

/// Parts of the tensor names in transformers, and the vendor's replacements, which are applied in order.
const TENSOR_NAME_REPLACEMENTS: [(&str, &str); 16] = [
    ("vision_tower.sam_encoder.layers", "sam_model.blocks"),
    ("vision_tower.sam_encoder", "sam_model"),
    ("patch_embed.projection", "patch_embed.proj"),
    ("neck.conv1", "neck.0"),
    ("neck.layer_norm1", "neck.1"),
    ("neck.conv2", "neck.2"),
    ("neck.layer_norm2", "neck.3"),
    ("layer_norm1", "norm1"),
    ("layer_norm2", "norm2"),
    ("proj.conv1", "net_2"),
    ("proj.conv2", "net_3"),
    ("vision_tower.vision_encoder", "qwen2_model.model.model"),
    ("vision_tower.query", "qwen2_model.query"),
    ("_resolution", ""),
    ("multi_modal_projector", "projector.layers"),
    ("view_separator", "view_seperator"),
];

#[derive(Debug, Clone, PartialEq)]
pub struct DeepSeekOcr2VisionConfig {
    /// SAM's blocks. Their attention has relative positions.
    pub vit: VitConfig,
    /// The side of a patch, in pixels.
    pub patch_size: usize,
    /// The side of the windows within which patches attend, except in the `global_layers`.
    pub window_size: usize,
    pub global_layers: Vec<usize>,
    /// The channels after SAM's neck, and after the first of the two convolutions that halve it.
    pub channels: [usize; 2],
    pub qwen: OcrQwen2EncoderConfig,
    /// The decoder's hidden size.
    pub text_hidden_size: usize,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct OcrQwen2EncoderConfig {
    pub layers: usize,
    pub hidden_size: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub intermediate_size: usize,
    pub norm_epsilon: f32,
    pub rope_theta: f32,
}

/// The canonical name of a tensor that has its name from transformers.
pub(in crate::model) fn canonical_name(name: &str) -> Option<String> {
    let part = name.strip_prefix("model.")?.split('.').next()?;
    let renamed = |name: String, (from, to): &(&str, &str)| name.replace(from, to);
    ["vision_tower", "multi_modal_projector", "view_separator"]
        .contains(&part)
        .then(|| {
            TENSOR_NAME_REPLACEMENTS
                .iter()
                .fold(name.to_owned(), renamed)
        })
}

impl DeepSeekOcr2VisionConfig {
    /// Reads the keys of transformers.
    pub(super) fn read(outer: &TrackedConfigObject<'_>) -> Result<Option<Self>, Error> {
        let Some(keys) = outer.object("vision_config")? else {
            return Ok(None);
        };
        let sam = required_object(&keys, "sam_config")?;
        let qwen = OcrQwen2EncoderConfig::read(&required_object(&keys, "encoder_config")?)?;
        let patch_size = bounded_size(&sam, "patch_size", 16, 32)?;
        let hidden_size = sam.size("hidden_size")?;
        let vit = VitConfig {
            norm_epsilon: sam.positive("layer_norm_eps")?.unwrap_or(1e-6),
            activation: MlpActivation::read(&sam, "hidden_act", MlpActivation::Gelu)?,
            intermediate_size: sam.optional_size("mlp_dim")?.unwrap_or(4 * hidden_size),
            ..read_sam(
                &sam,
                ["num_hidden_layers", "hidden_size", "num_attention_heads"],
            )?
        };
        let [halved @ (1..), _] = sam.list("downsample_channels", 1 << 16)?[..] else {
            return Err(sam.error("downsample_channels", "must have two sizes"));
        };
        let vision = Self {
            patch_size,
            window_size: bounded_size(
                &sam,
                "window_size",
                14,
                OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0,
            )?,
            global_layers: sam.list("global_attn_indexes", vit.layers)?,
            channels: [sam.size("output_channels")?, halved],
            vit,
            qwen,
            text_hidden_size: required_object(outer, "text_config")?.size("hidden_size")?,
        };
        sam.allow_only(
            "image_size",
            OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0 * patch_size,
        )?;
        sam.allow_only("num_channels", 3)?;
        for key in ["qkv_bias", "use_abs_pos", "use_rel_pos"] {
            sam.allow_only(key, true)?;
        }
        sam.refuse_unknown(&["mlp_ratio", "scale"])?;
        Ok(Some(vision))
    }

    /// The vendor's code fixes most sizes, and ignores keys that contradict it.
    pub(super) fn read_vendor_config(outer: &TrackedConfigObject<'_>) -> Result<Self, Error> {
        let parts = required_object(&required_object(outer, "vision_config")?, "width")?;
        let sam = required_object(&parts, "sam_vit_b")?;
        let vit = read_sam(&sam, ["layers", "width", "heads"])?;
        let qwen = OcrQwen2EncoderConfig {
            layers: 24,
            hidden_size: 896,
            heads: 14,
            kv_heads: 2,
            intermediate_size: 4864,
            norm_epsilon: 1e-6,
            rope_theta: 1e6,
        };
        required_object(&parts, "qwen2-0-5b")?.allow_only("dim", qwen.hidden_size)?;
        required_object(outer, "projector_config")?.allow_only("projector_type", "linear")?;
        Ok(Self {
            patch_size: 16,
            window_size: 14,
            global_layers: sam.list("global_attn_indexes", vit.layers)?,
            channels: [256, 512],
            vit,
            qwen,
            text_hidden_size: required_object(outer, "language_config")?.size("hidden_size")?,
        })
    }

    pub fn patch_shape(&self) -> [usize; 4] {
        [self.vit.hidden_size, 3, self.patch_size, self.patch_size]
    }

    pub fn positions_shape(&self) -> [usize; 4] {
        [
            1,
            OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0,
            OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0,
            self.vit.hidden_size,
        ]
    }

    /// The side of a block's windows, in a view with this side.
    pub fn window_of(&self, block: usize, side: usize) -> usize {
        if self.global_layers.contains(&block) {
            side
        } else {
            self.window_size
        }
    }

    /// The shape of each table in [`SAM_RELATIVE_POSITION_TENSORS`].
    pub fn relative_shape(&self, block: usize) -> [usize; 2] {
        let distances = 2 * self.window_of(block, OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0) - 1;
        [distances, self.vit.hidden_size / self.vit.heads]
    }

    /// The names and shapes of the neck's two convolutions, and then of the two that halve the sides.
    pub fn convolutions(&self) -> [(&'static str, [usize; 4]); 4] {
        let [neck, halved] = self.channels;
        [
            ("model.sam_model.neck.0", [neck, self.vit.hidden_size, 1, 1]),
            ("model.sam_model.neck.2", [neck, neck, 3, 3]),
            ("model.sam_model.net_2", [halved, neck, 3, 3]),
            (
                "model.sam_model.net_3",
                [self.qwen.hidden_size, halved, 3, 3],
            ),
        ]
    }

    pub(super) fn list_tensors(&self, list: &mut TensorSpecList) {
        list.add_module(PATCH_EMBED_TENSOR, &self.patch_shape(), true);
        list.add(POSITION_EMBED_TENSOR.to_owned(), &self.positions_shape());
        self.vit.list_tensors(list);
        for block in 0..self.vit.layers {
            for part in SAM_RELATIVE_POSITION_TENSORS {
                list.add(
                    SAM_TENSOR_NAMES.tensor_name(block, part),
                    &self.relative_shape(block),
                );
            }
        }
        for (name, shape) in self.convolutions() {
            list.add_module(name, &shape, false);
        }
        for name in NECK_NORM_TENSORS {
            list.add_module(name, &self.channels[..1], true);
        }

        self.qwen.list_tensors(list);
        for (side, queries) in OCR_QUERY_TENSORS_BY_GRID_SIDE {
            list.add(
                queries.to_owned(),
                &[(side / SPATIAL_MERGE_SIZE).pow(2), self.qwen.hidden_size],
            );
        }
        list.add_module(
            PROJECTOR_TENSOR,
            &[self.text_hidden_size, self.qwen.hidden_size],
            true,
        );
        list.add(VIEW_SEPARATOR_TENSOR.to_owned(), &[self.text_hidden_size]);
    }
}

impl OcrQwen2EncoderConfig {
    fn read(keys: &TrackedConfigObject<'_>) -> Result<Self, Error> {
        let qwen = Self {
            layers: bounded_size(keys, "num_hidden_layers", 32, MAX_VISION_LAYERS)?,
            hidden_size: keys.size("hidden_size")?,
            heads: keys.size("num_attention_heads")?,
            kv_heads: keys.size("num_key_value_heads")?,
            intermediate_size: keys.size("intermediate_size")?,
            norm_epsilon: keys.positive("rms_norm_eps")?.unwrap_or(1e-6),
            rope_theta: super::read_rope_theta(keys, "default")?,
        };
        if !qwen.hidden_size.is_multiple_of(2 * qwen.heads)
            || !qwen.heads.is_multiple_of(qwen.kv_heads)
        {
            let reason =
                "must divide `hidden_size` into pairs, and be a multiple of `num_key_value_heads`";
            return Err(keys.error("num_attention_heads", reason));
        }
        keys.allow_only("head_dim", qwen.head_dim())?;
        keys.allow_only("hidden_act", "silu")?;
        keys.allow_only("layer_types", vec!["full_attention"; qwen.layers])?;
        keys.refuse_unknown(&[
            "max_position_embeddings",
            "max_window_layers",
            "sliding_window",
            "tie_word_embeddings",
            "vocab_size",
        ])?;
        Ok(qwen)
    }

    /// The width of a head.
    pub fn head_dim(&self) -> usize {
        self.hidden_size / self.heads
    }

    fn list_tensors(&self, list: &mut TensorSpecList) {
        let hidden_size = self.hidden_size;
        let intermediate_size = self.intermediate_size;
        let kv_dim = self.kv_heads * self.head_dim();
        let parts: [(_, &[usize], _); 9] = [
            ("input_layernorm", &[hidden_size], false),
            ("self_attn.q_proj", &[hidden_size, hidden_size], true),
            ("self_attn.k_proj", &[kv_dim, hidden_size], true),
            ("self_attn.v_proj", &[kv_dim, hidden_size], true),
            ("self_attn.o_proj", &[hidden_size, hidden_size], false),
            ("post_attention_layernorm", &[hidden_size], false),
            ("mlp.gate_proj", &[intermediate_size, hidden_size], false),
            ("mlp.up_proj", &[intermediate_size, hidden_size], false),
            ("mlp.down_proj", &[hidden_size, intermediate_size], false),
        ];
        for layer in 0..self.layers {
            for (part, shape, has_bias) in parts {
                list.add_module(
                    &format!("{OCR_QWEN2_ENCODER_TENSOR_PREFIX}.layers.{layer}.{part}"),
                    shape,
                    has_bias,
                );
            }
        }
        list.add_module(
            &format!("{OCR_QWEN2_ENCODER_TENSOR_PREFIX}.norm"),
            &[hidden_size],
            false,
        );
    }
}

/// Reads SAM's transformer, given the keys for its layers, hidden size and heads.
fn read_sam(
    keys: &TrackedConfigObject<'_>,
    [layers_key, hidden_key, heads_key]: [&'static str; 3],
) -> Result<VitConfig, Error> {
    let vit = VitConfig {
        names: &SAM_TENSOR_NAMES,
        layers: keys.size(layers_key)?,
        hidden_size: keys.size(hidden_key)?,
        heads: keys.size(heads_key)?,
        intermediate_size: 4 * keys.size(hidden_key)?,
        norm: NormKind::Layer,
        norm_epsilon: 1e-6,
        activation: MlpActivation::Gelu,
        has_attention_bias: true,
        has_mlp_bias: true,
        max_patches: OCR_QUERY_TENSORS_BY_GRID_SIDE[0].0.pow(2),
    };
    if vit.hidden_size.is_multiple_of(vit.heads) {
        Ok(vit)
    } else {
        Err(keys.error(heads_key, &format!("must divide `{hidden_key}`")))
    }
}

fn required_object<'a>(
    keys: &TrackedConfigObject<'a>,
    key: &'static str,
) -> Result<TrackedConfigObject<'a>, Error> {
    keys.object(key)?
        .ok_or_else(|| keys.error(key, "is missing"))
}
