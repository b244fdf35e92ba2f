//! The vision layers of Qwen3-VL and Qwen3.5: one view of any size, and mergers that turn squares of
//! patches into tokens.

use super::{Activation, Error, Keys, List, Names, Norm, Stack, size_within};
use crate::model::config::reader::layer_count;

pub const PATCHES: &str = "model.visual.patch_embed.proj";
pub const POSITIONS: &str = "model.visual.pos_embed.weight";

const NAMES: Names = Names {
    prefix: "model.visual.blocks",
    attention_norm: "norm1",
    qkv: &["attn.qkv"],
    output: "attn.proj",
    mlp_norm: "norm2",
    up: &["mlp.linear_fc1"],
    down: "mlp.linear_fc2",
};

/// The most tokens of an image, as in `izar-vision`.
const TOKENS: usize = 4096;

#[derive(Debug, Clone, PartialEq)]
pub struct Qwen {
    pub stack: Stack,
    /// The side of a patch, in pixels.
    pub patch: usize,
    /// A patch spans this many frames of a video. An image is repeated in each.
    pub frames: usize,
    /// A square with this many patches on each side becomes one token.
    pub merge: usize,
    /// The side of the table of learned positions, which is stretched over a view.
    pub positions: usize,
    pub rope_theta: f32,
    /// The blocks whose results are added to the first layers of the decoder, in ascending order.
    pub taps: Vec<usize>,
    /// The decoder's width.
    pub width: usize,
    /// How many of the decoder's rotated pairs follow a token's row, and how many its column.
    pub sections: [usize; 2],
}

/// Normalizes the patches of a square, and projects them into one token.
pub struct Merger {
    pub name: String,
    /// That of a patch, or of a whole square.
    pub norm_width: usize,
}

impl Qwen {
    pub(super) fn read(outer: &Keys<'_>) -> Result<Option<Self>, Error> {
        let both = outer
            .object("vision_config")?
            .zip(outer.object("text_config")?);
        let Some((keys, text)) = both else {
            return Ok(None);
        };
        let merge = size_within(&keys, "spatial_merge_size", 2, 4)?;
        let stack = Stack {
            names: &NAMES,
            layers: keys.size("depth")?,
            hidden: keys.size("hidden_size")?,
            heads: keys.size("num_heads")?,
            intermediate: keys.size("intermediate_size")?,
            norm: Norm::Layer,
            epsilon: 1e-6,
            activation: Activation::read(&keys, "hidden_act", Activation::GeluTanh)?,
            has_attention_bias: true,
            has_mlp_bias: true,
            most_rows: TOKENS * merge * merge,
        };
        stack.check_rotation(&keys, "num_heads")?;

        let positions = keys.size("num_position_embeddings")?;
        if positions.isqrt().pow(2) != positions {
            return Err(keys.bad("num_position_embeddings", "is not a square"));
        }
        let taps = keys.list("deepstack_visual_indexes", stack.layers)?;
        if !taps.is_sorted_by(|a, b| a < b)
            || taps.len() >= layer_count(&text, "num_hidden_layers")?
        {
            let reason = "must ascend, and be fewer than the layers of the language model";
            return Err(keys.bad("deepstack_visual_indexes", reason));
        }
        let vision = Self {
            stack,
            patch: size_within(&keys, "patch_size", 16, 64)?,
            frames: size_within(&keys, "temporal_patch_size", 2, 8)?,
            merge,
            positions: positions.isqrt(),
            rope_theta: super::rope_theta(&keys, "axial")?,
            taps,
            width: text.size("hidden_size")?,
            sections: sections(&text)?,
        };
        keys.only("out_hidden_size", vision.width)?;
        keys.only("in_channels", 3)?;
        keys.refuse_unknown(&[])?;
        Ok(Some(vision))
    }

    pub fn patch_shape(&self) -> [usize; 5] {
        [self.stack.hidden, 3, self.frames, self.patch, self.patch]
    }

    /// The numbers in a square of patches.
    pub fn square(&self) -> usize {
        self.stack.hidden * self.merge.pow(2)
    }

    /// That of the embedding, then one for each tap.
    pub fn mergers(&self) -> Vec<Merger> {
        let last = Merger {
            name: "model.visual.merger".to_owned(),
            norm_width: self.stack.hidden,
        };
        let tapped = (0..self.taps.len()).map(|index| Merger {
            name: format!("model.visual.deepstack_merger_list.{index}"),
            norm_width: self.square(),
        });
        [last].into_iter().chain(tapped).collect()
    }

    pub(super) fn tensors(&self, list: &mut List) {
        let square = self.square();
        list.layer(PATCHES, &self.patch_shape(), true);
        list.add(
            POSITIONS.to_owned(),
            &[self.positions.pow(2), self.stack.hidden],
        );
        self.stack.tensors(list);
        for Merger { name, norm_width } in self.mergers() {
            list.layer(&format!("{name}.norm"), &[norm_width], true);
            list.layer(&format!("{name}.linear_fc1"), &[square, square], true);
            list.layer(&format!("{name}.linear_fc2"), &[self.width, square], true);
        }
    }
}

fn sections(text: &Keys<'_>) -> Result<[usize; 2], Error> {
    for key in ["rope_scaling", "rope_parameters"] {
        let Some(rope) = text.object(key)? else {
            continue;
        };
        rope.only("mrope_interleaved", true)?;
        match rope.list("mrope_section", 1 << 16)?[..] {
            [] => {}
            [_, rows, columns] => return Ok([rows, columns]),
            _ => return Err(rope.bad("mrope_section", "must have three numbers")),
        }
    }
    Err(text.bad("rope_parameters.mrope_section", "is missing"))
}
