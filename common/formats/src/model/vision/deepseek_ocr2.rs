//! The vision layers of DeepSeek-OCR-2: SAM's encoder, convolutions that shrink its result, and a small
//! Qwen2 whose learned queries become the tokens.
//!
//! The vendor and transformers describe them with different keys, and name their tensors differently.
//! The vendor's names are the canonical ones.

use super::{Activation, Error, Keys, LAYER_LIMIT, List, Names, Norm, Stack, size_within};

pub const PATCHES: &str = "model.sam_model.patch_embed.proj";
pub const POSITIONS: &str = "model.sam_model.pos_embed";
pub const NECK_NORMS: [&str; 2] = ["model.sam_model.neck.1", "model.sam_model.neck.3"];
/// In a block of SAM: the relative positions of rows, and of columns.
pub const RELATIVE: [&str; 2] = ["attn.rel_pos_h", "attn.rel_pos_w"];
pub const QWEN: &str = "model.qwen2_model.model.model";
pub const PROJECTION: &str = "model.projector.layers";
/// The embedding after an image, in the vendor's spelling.
pub const END: &str = "model.view_seperator";

/// The patches on the side of an overview and of a tile, and the names of their queries.
pub const VIEWS: [(usize, &str); 2] = [
    (64, "model.qwen2_model.query_1024.weight"),
    (48, "model.qwen2_model.query_768.weight"),
];
/// The patches on the side of a token's square.
pub const MERGE: usize = 4;

const NAMES: Names = Names {
    prefix: "model.sam_model.blocks",
    attention_norm: "norm1",
    qkv: &["attn.qkv"],
    output: "attn.proj",
    mlp_norm: "norm2",
    up: &["mlp.lin1"],
    down: "mlp.lin2",
};

/// Parts of the names in transformers, and what replaces them, in turn.
const RENAMED: [(&str, &str); 16] = [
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
pub struct DeepSeekOcr2 {
    /// SAM's blocks. Their attention has relative positions.
    pub stack: Stack,
    /// The side of a patch, in pixels.
    pub patch: usize,
    /// The side of the windows within which patches attend, except in the `global` blocks.
    pub window: usize,
    pub global: Vec<usize>,
    /// The channels after SAM's neck, and after the first of the two convolutions that halve it.
    pub channels: [usize; 2],
    pub qwen: Qwen2,
    /// The decoder's width.
    pub width: usize,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Qwen2 {
    pub layers: usize,
    pub hidden: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub intermediate: usize,
    pub epsilon: f32,
    pub rope_theta: f32,
}

/// The canonical name of a tensor that has its name from transformers.
pub(in crate::model) fn canonical(name: &str) -> Option<String> {
    let part = name.strip_prefix("model.")?.split('.').next()?;
    let renamed = |name: String, (from, to): &(&str, &str)| name.replace(from, to);
    ["vision_tower", "multi_modal_projector", "view_separator"]
        .contains(&part)
        .then(|| RENAMED.iter().fold(name.to_owned(), renamed))
}

impl DeepSeekOcr2 {
    /// Reads the keys of transformers.
    pub(super) fn read(outer: &Keys<'_>) -> Result<Option<Self>, Error> {
        let Some(keys) = outer.object("vision_config")? else {
            return Ok(None);
        };
        let sam = object(&keys, "sam_config")?;
        let qwen = Qwen2::read(&object(&keys, "encoder_config")?)?;
        let patch = size_within(&sam, "patch_size", 16, 32)?;
        let hidden = sam.size("hidden_size")?;
        let stack = Stack {
            epsilon: sam.positive("layer_norm_eps")?.unwrap_or(1e-6),
            activation: Activation::read(&sam, "hidden_act", Activation::Gelu)?,
            intermediate: sam.optional_size("mlp_dim")?.unwrap_or(4 * hidden),
            ..stack(
                &sam,
                ["num_hidden_layers", "hidden_size", "num_attention_heads"],
            )?
        };
        let [halved @ (1..), _] = sam.list("downsample_channels", 1 << 16)?[..] else {
            return Err(sam.bad("downsample_channels", "must have two sizes"));
        };
        let vision = Self {
            patch,
            window: size_within(&sam, "window_size", 14, VIEWS[0].0)?,
            global: sam.list("global_attn_indexes", stack.layers)?,
            channels: [sam.size("output_channels")?, halved],
            stack,
            qwen,
            width: object(outer, "text_config")?.size("hidden_size")?,
        };
        sam.only("image_size", VIEWS[0].0 * patch)?;
        sam.only("num_channels", 3)?;
        for key in ["qkv_bias", "use_abs_pos", "use_rel_pos"] {
            sam.only(key, true)?;
        }
        sam.refuse_unknown(&["mlp_ratio", "scale"])?;
        Ok(Some(vision))
    }

    /// The vendor's code fixes most sizes, and ignores keys that contradict it.
    pub(super) fn read_vendors(outer: &Keys<'_>) -> Result<Self, Error> {
        let parts = object(&object(outer, "vision_config")?, "width")?;
        let sam = object(&parts, "sam_vit_b")?;
        let stack = stack(&sam, ["layers", "width", "heads"])?;
        let qwen = Qwen2 {
            layers: 24,
            hidden: 896,
            heads: 14,
            kv_heads: 2,
            intermediate: 4864,
            epsilon: 1e-6,
            rope_theta: 1e6,
        };
        object(&parts, "qwen2-0-5b")?.only("dim", qwen.hidden)?;
        object(outer, "projector_config")?.only("projector_type", "linear")?;
        Ok(Self {
            patch: 16,
            window: 14,
            global: sam.list("global_attn_indexes", stack.layers)?,
            channels: [256, 512],
            stack,
            qwen,
            width: object(outer, "language_config")?.size("hidden_size")?,
        })
    }

    pub fn patch_shape(&self) -> [usize; 4] {
        [self.stack.hidden, 3, self.patch, self.patch]
    }

    pub fn positions_shape(&self) -> [usize; 4] {
        [1, VIEWS[0].0, VIEWS[0].0, self.stack.hidden]
    }

    /// The side of a block's windows, in a view with this side.
    pub fn window_of(&self, block: usize, side: usize) -> usize {
        if self.global.contains(&block) {
            side
        } else {
            self.window
        }
    }

    /// That of each table in [`RELATIVE`].
    pub fn relative_shape(&self, block: usize) -> [usize; 2] {
        let distances = 2 * self.window_of(block, VIEWS[0].0) - 1;
        [distances, self.stack.hidden / self.stack.heads]
    }

    /// The two of the neck, then the two that halve its sides.
    pub fn convolutions(&self) -> [(&'static str, [usize; 4]); 4] {
        let [neck, halved] = self.channels;
        [
            ("model.sam_model.neck.0", [neck, self.stack.hidden, 1, 1]),
            ("model.sam_model.neck.2", [neck, neck, 3, 3]),
            ("model.sam_model.net_2", [halved, neck, 3, 3]),
            ("model.sam_model.net_3", [self.qwen.hidden, halved, 3, 3]),
        ]
    }

    pub(super) fn tensors(&self, list: &mut List) {
        list.layer(PATCHES, &self.patch_shape(), true);
        list.add(POSITIONS.to_owned(), &self.positions_shape());
        self.stack.tensors(list);
        for block in 0..self.stack.layers {
            for part in RELATIVE {
                list.add(NAMES.of(block, part), &self.relative_shape(block));
            }
        }
        for (name, shape) in self.convolutions() {
            list.layer(name, &shape, false);
        }
        for name in NECK_NORMS {
            list.layer(name, &self.channels[..1], true);
        }

        self.qwen.tensors(list);
        for (side, queries) in VIEWS {
            list.add(
                queries.to_owned(),
                &[(side / MERGE).pow(2), self.qwen.hidden],
            );
        }
        list.layer(PROJECTION, &[self.width, self.qwen.hidden], true);
        list.add(END.to_owned(), &[self.width]);
    }
}

impl Qwen2 {
    fn read(keys: &Keys<'_>) -> Result<Self, Error> {
        let qwen = Self {
            layers: size_within(keys, "num_hidden_layers", 32, LAYER_LIMIT)?,
            hidden: keys.size("hidden_size")?,
            heads: keys.size("num_attention_heads")?,
            kv_heads: keys.size("num_key_value_heads")?,
            intermediate: keys.size("intermediate_size")?,
            epsilon: keys.positive("rms_norm_eps")?.unwrap_or(1e-6),
            rope_theta: super::rope_theta(keys, "default")?,
        };
        if !qwen.hidden.is_multiple_of(2 * qwen.heads) || !qwen.heads.is_multiple_of(qwen.kv_heads)
        {
            let reason =
                "must divide `hidden_size` into pairs, and be a multiple of `num_key_value_heads`";
            return Err(keys.bad("num_attention_heads", reason));
        }
        keys.only("head_dim", qwen.dim())?;
        keys.only("hidden_act", "silu")?;
        keys.only("layer_types", vec!["full_attention"; qwen.layers])?;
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
    pub fn dim(&self) -> usize {
        self.hidden / self.heads
    }

    fn tensors(&self, list: &mut List) {
        let (hidden, inner, keys) = (self.hidden, self.intermediate, self.kv_heads * self.dim());
        let parts: [(_, &[usize], _); 9] = [
            ("input_layernorm", &[hidden], false),
            ("self_attn.q_proj", &[hidden, hidden], true),
            ("self_attn.k_proj", &[keys, hidden], true),
            ("self_attn.v_proj", &[keys, hidden], true),
            ("self_attn.o_proj", &[hidden, hidden], false),
            ("post_attention_layernorm", &[hidden], false),
            ("mlp.gate_proj", &[inner, hidden], false),
            ("mlp.up_proj", &[inner, hidden], false),
            ("mlp.down_proj", &[hidden, inner], false),
        ];
        for layer in 0..self.layers {
            for (part, shape, is_biased) in parts {
                list.layer(&format!("{QWEN}.layers.{layer}.{part}"), shape, is_biased);
            }
        }
        list.layer(&format!("{QWEN}.norm"), &[hidden], false);
    }
}

/// SAM's blocks, from the keys for their number, their width and their heads.
fn stack(keys: &Keys<'_>, [layers, hidden, heads]: [&'static str; 3]) -> Result<Stack, Error> {
    let stack = Stack {
        names: &NAMES,
        layers: keys.size(layers)?,
        hidden: keys.size(hidden)?,
        heads: keys.size(heads)?,
        intermediate: 4 * keys.size(hidden)?,
        norm: Norm::Layer,
        epsilon: 1e-6,
        activation: Activation::Gelu,
        has_attention_bias: true,
        has_mlp_bias: true,
        most_rows: VIEWS[0].0.pow(2),
    };
    match stack.hidden.is_multiple_of(stack.heads) {
        true => Ok(stack),
        false => Err(keys.bad(heads, &format!("must divide `{hidden}`"))),
    }
}

fn object<'a>(keys: &Keys<'a>, key: &'static str) -> Result<Keys<'a>, Error> {
    keys.object(key)?.ok_or_else(|| keys.bad(key, "is missing"))
}
