//! The specification of one layer: what it computes, and what it keeps for a sequence.
//!
//! Code outside of a family's own files asks a layer what it is, and never which family it belongs to.

use izar_common::prefix::BLOCK;

use super::Names;
use crate::model::Error;

/// One layer of a decoder: attention, then a feed-forward block.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LayerSpec {
    /// Number of query heads; in a recurrent layer, of value heads.
    pub heads: usize,
    pub attention: Attention,
    /// Whether the query, key and value projections have a bias.
    pub qkv_bias: bool,
    /// Whether queries and keys have a learned norm per head, before the rotation.
    pub qk_norm: bool,
    /// Whether the query projection also makes a sigmoid gate for each output of a head.
    pub output_gate: bool,
    /// How many of a head's first channels grouped attention rotates; `None` means all.
    pub rotated: Option<usize>,
    pub indexer: Option<Indexer>,
    /// Like [`Latent::interleaved`], for the indexer of latent attention.
    pub index_interleaved: bool,
    /// Whether latent attention sees only the keys that the last indexer before it has chosen.
    pub reuses_choice: bool,
    pub feed_forward: FeedForward,
    /// The inner width of one more expert that every token uses, weighted by a sigmoid gate.
    pub gated_expert: Option<usize>,
}

/// The block after the attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FeedForward {
    /// One gated block of this inner width.
    Dense(usize),
    Experts(Experts),
}

/// How a layer's heads get their keys and values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Attention {
    /// Groups of query heads share a key and a value head. Rotary pairs are formed from the two
    /// halves of the rotated channels.
    Grouped {
        /// Number of key and value heads; `heads` is a multiple of it.
        kv_heads: usize,
        head_dim: usize,
    },
    /// Keys and values are projected from one small vector per token (DeepSeek's MLA).
    Latent(Latent),
    /// All heads use one vector per token as key and value. They see a window of recent tokens, and
    /// compressed entries for the rest.
    Windowed(Windowed),
    /// Each head sums up the past in a matrix of fixed size, and caches no keys (Gated DeltaNet).
    Recurrent(Recurrent),
}

/// The sizes of a recurrent layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Recurrent {
    /// Number of query and key heads; `heads` is a multiple of it.
    pub key_heads: usize,
    pub key_dim: usize,
    pub value_dim: usize,
    /// How many tokens the convolution sees, including the current one.
    pub taps: usize,
    /// Whether value heads use the key heads in turn (0, 1, 0, 1), instead of in groups (0, 0, 1, 1).
    pub is_tiled: bool,
}

impl Recurrent {
    /// The widest head and the longest convolution, because cards keep them in registers. Published
    /// models have 128 and 4.
    pub const DIM_LIMIT: usize = 512;
    pub const TAP_LIMIT: usize = 16;

    /// A state has room for a multiple of this many columns, which the CPU computes together.
    pub const COLUMNS: usize = 32;

    /// The width of queries, keys and values together.
    pub fn channels(&self, heads: usize) -> usize {
        2 * self.key_heads * self.key_dim + heads * self.value_dim
    }

    /// The numbers in a sequence's state: the last inputs of the convolution, and each head's matrix.
    pub fn state_values(&self, heads: usize) -> usize {
        let matrix = self.key_dim * self.value_dim.next_multiple_of(Self::COLUMNS);
        (self.taps - 1) * self.channels(heads) + heads * matrix
    }

    /// The groups of neighbouring value heads that share no key head with another group.
    pub fn groups(&self) -> usize {
        if self.is_tiled { 1 } else { self.key_heads }
    }
}

/// A small attention that only chooses the keys for the real one (DeepSeek-V3.2 and later).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Indexer {
    pub heads: usize,
    pub dim: usize,
    /// The most keys that it chooses for a token.
    pub top_k: usize,
}

/// The sizes of latent attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latent {
    /// Queries are projected through a normalized vector of this width; `None`: directly from the
    /// residual stream.
    pub q_rank: Option<usize>,
    /// Width of the vector from which keys and values are projected, and which is cached.
    pub kv_rank: usize,
    /// The part of a head's query and key that does not depend on the position.
    pub nope_dim: usize,
    /// The part that is rotated. All heads share this part of the key, which is cached as well.
    pub rope_dim: usize,
    pub value_dim: usize,
    /// Whether rotary pairs are neighbours (0,1), (2,3), …; otherwise they are (i, i + rope_dim /
    /// 2).
    pub interleaved: bool,
}

impl Latent {
    /// Width of a head's query.
    pub fn query_dim(&self) -> usize {
        self.nope_dim + self.rope_dim
    }
}

/// The sizes of windowed attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Windowed {
    pub head_dim: usize,
    pub rope_dim: usize,
    pub q_rank: usize,
    /// Each group of heads is projected to `output_rank` numbers before the groups are mixed.
    pub output_groups: usize,
    pub output_rank: usize,
    /// How many of the newest tokens the layer sees, including the current one.
    pub window: usize,
    pub compression: Compression,
    /// The rotary base if the layer sees compressed entries. Only then does it use the rotary scaling.
    pub compress_theta: f32,
    /// Set in the layer that chooses them.
    pub candidates: Option<Candidates>,
}

/// What a layer sees beyond its window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Compression {
    /// Tokens per entry; 0 if the layer has only its window.
    pub ratio: usize,
    /// It writes entries. Otherwise it reads those of the last layer that did.
    pub compresses: bool,
    /// Its indexer chooses entries. Otherwise it uses the last choice among them, or all of them.
    pub selects: bool,
    /// An entry also covers the group of tokens before its own.
    pub overlaps: bool,
}

impl Compression {
    /// How many groups of tokens an entry covers.
    pub fn groups(&self) -> usize {
        1 + usize::from(self.overlaps)
    }
}

/// One layer ranks blocks of entries, and later indexers choose only within the best blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidates {
    pub layer: usize,
    pub blocks: usize,
    pub block_size: usize,
}

/// How the score of each expert is computed for a token, and how groups of experts are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scoring {
    /// Softmax over all experts. A group's score is that of its best expert (Qwen3, DeepSeek-V2).
    Softmax,
    /// Sigmoid, plus a learned bias that affects the choice but not the weights. A group's score is
    /// the sum of its best two experts (DeepSeek-V3).
    Sigmoid,
    /// The square root of softplus, with the same bias and without groups (DeepSeek-V4).
    SqrtSoftplus,
}

/// Feed-forward blocks of which each token uses only a few.
///
/// The scores of the chosen experts are their weights: divided by their sum if `normalized`, then
/// multiplied by `scale`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Experts {
    pub count: usize,
    pub per_token: usize,
    /// Inner width of one expert.
    pub intermediate: usize,
    /// Number of additional experts that every token uses. The checkpoint stores them as one block
    /// of width `shared * intermediate`.
    pub shared: usize,
    pub scoring: Scoring,
    /// Number of groups of neighbouring experts; 1 means no groups.
    pub groups: usize,
    /// Number of best groups from which experts can be chosen.
    pub groups_kept: usize,
    pub normalized: bool,
    pub scale: f32,
    /// Whether each token's experts come from a table, instead of being chosen by their scores.
    pub is_hashed: bool,
    /// Clamps both factors in an expert.
    pub swiglu_limit: Option<f32>,
}

impl LayerSpec {
    /// A layer without biases, norms of heads or an indexer.
    pub fn new(heads: usize, attention: Attention, feed_forward: FeedForward) -> Self {
        Self {
            heads,
            attention,
            qkv_bias: false,
            qk_norm: false,
            output_gate: false,
            rotated: None,
            indexer: None,
            index_interleaved: false,
            reuses_choice: false,
            feed_forward,
            gated_expert: None,
        }
    }

    /// `None` if the layer has a dense block.
    pub fn experts(&self) -> Option<&Experts> {
        match &self.feed_forward {
            FeedForward::Dense(_) => None,
            FeedForward::Experts(experts) => Some(experts),
        }
    }

    /// `None` if the layer sees the whole context.
    pub fn windowed(&self) -> Option<&Windowed> {
        match &self.attention {
            Attention::Grouped { .. } | Attention::Latent(_) | Attention::Recurrent(_) => None,
            Attention::Windowed(windowed) => Some(windowed),
        }
    }

    /// `None` if the layer caches keys.
    pub fn recurrent(&self) -> Option<Recurrent> {
        match self.attention {
            Attention::Recurrent(recurrent) => Some(recurrent),
            _ => None,
        }
    }

    /// The inner width of the dense block, or of a token's routed experts together.
    pub fn intermediate(&self) -> usize {
        match self.feed_forward {
            FeedForward::Dense(width) => width,
            FeedForward::Experts(experts) => experts.per_token * experts.intermediate,
        }
    }

    /// Number of key and value heads. With latent attention, each query head has its own.
    pub fn kv_heads(&self) -> usize {
        match self.attention {
            Attention::Grouped { kv_heads, .. } => kv_heads,
            Attention::Latent(_) => self.heads,
            Attention::Windowed(_) => 1,
            Attention::Recurrent(recurrent) => recurrent.key_heads,
        }
    }
    /// Width of a head's query and key.
    pub fn head_dim(&self) -> usize {
        match self.attention {
            Attention::Grouped { head_dim, .. } => head_dim,
            Attention::Windowed(windowed) => windowed.head_dim,
            Attention::Latent(latent) => latent.query_dim(),
            Attention::Recurrent(recurrent) => recurrent.key_dim,
        }
    }
    /// The width of the rotated part of a head.
    pub fn rotary_dim(&self) -> usize {
        match self.attention {
            Attention::Grouped { head_dim, .. } => self.rotated.unwrap_or(head_dim),
            Attention::Recurrent(_) => 0,
            Attention::Latent(latent) => latent.rope_dim,
            Attention::Windowed(windowed) => windowed.rope_dim,
        }
    }

    /// The groups of heads that a split model keeps together if it can.
    pub fn head_groups(&self) -> usize {
        match self.attention {
            Attention::Grouped { .. } | Attention::Latent(_) => self.kv_heads(),
            Attention::Windowed(windowed) => windowed.output_groups,
            Attention::Recurrent(recurrent) => recurrent.groups(),
        }
    }

    /// The numbers in an entry of the cache, without its index key.
    pub fn entry_width(&self) -> usize {
        match self.attention {
            Attention::Grouped { kv_heads, head_dim } => 2 * kv_heads * head_dim,
            Attention::Latent(latent) => latent.kv_rank + latent.rope_dim,
            Attention::Recurrent(_) => 0,
            Attention::Windowed(windowed) => windowed.head_dim,
        }
    }

    /// The numbers in an index key; 0 without an indexer.
    pub fn index_width(&self) -> usize {
        self.indexer.map_or(0, |indexer| indexer.dim)
    }

    /// How many numbers the cache stores for a block of [`BLOCK`] tokens.
    pub fn block_values(&self) -> usize {
        let entries = match self.windowed().map(|windowed| windowed.compression) {
            None => BLOCK,
            Some(compression) if compression.compresses => BLOCK.div_ceil(compression.ratio),
            Some(_) => 0,
        };
        entries * (self.entry_width() + self.index_width())
    }

    /// The size of a sequence's state outside of the cache blocks, if the layer keeps any: a window
    /// and an unfinished group, or a recurrent state, in f32.
    pub fn state_bytes(&self) -> Option<usize> {
        if let Some(recurrent) = self.recurrent() {
            return Some(4 * recurrent.state_values(self.heads));
        }
        let Windowed {
            head_dim,
            window,
            compression,
            ..
        } = *self.windowed()?;
        let mut values = (window - 1) * head_dim;
        if compression.compresses {
            let groups = compression.groups();
            let width = head_dim + usize::from(compression.overlaps) * self.index_width();
            values += (groups * compression.ratio - 1) * 2 * groups * width;
        }
        Some(4 * values)
    }

    pub(super) fn check(
        &self,
        names: &Names,
        bad: impl Fn(&str, &str) -> Error,
    ) -> Result<(), Error> {
        match self.attention {
            Attention::Grouped { kv_heads, .. } if !self.heads.is_multiple_of(kv_heads) => {
                return Err(bad(
                    names.kv_heads,
                    "does not divide the number of attention heads",
                ));
            }
            Attention::Grouped { head_dim, .. } if head_dim == 0 || !head_dim.is_multiple_of(2) => {
                return Err(bad(
                    names.head_dim,
                    "is not a positive even number, or there is no room for the heads",
                ));
            }
            _ if self.rotary_dim() > self.head_dim()
                || self
                    .indexer
                    .is_some_and(|indexer| self.rotary_dim() > indexer.dim) =>
            {
                return Err(bad(names.rope_dim, "is larger than a head"));
            }
            _ if !self.rotary_dim().is_multiple_of(2) => {
                return Err(bad(names.rope_dim, "is not even"));
            }
            _ => {}
        }
        self.experts()
            .map_or(Ok(()), |experts| experts.check(names, bad))
    }
}

impl Experts {
    /// The name of the router's bias, if it has one.
    pub fn bias_name(&self) -> Option<&'static str> {
        match self.scoring {
            Scoring::Softmax => None,
            Scoring::Sigmoid => Some("e_score_correction_bias"),
            Scoring::SqrtSoftplus => Some("bias"),
        }
    }

    fn check(&self, names: &Names, bad: impl Fn(&str, &str) -> Error) -> Result<(), Error> {
        if !self.count.is_multiple_of(self.groups) {
            return Err(bad(names.groups, "does not divide the number of experts"));
        }
        let in_group = self.count / self.groups;
        if self.scoring == Scoring::Sigmoid && self.groups > 1 && in_group < 2 {
            return Err(bad(
                names.groups,
                "leaves fewer than two experts to a group",
            ));
        }
        if self.groups_kept > self.groups {
            return Err(bad(names.groups_kept, "is more than there are groups"));
        }
        if self.per_token > in_group * self.groups_kept {
            return Err(bad(names.per_token, "is more than can be chosen from"));
        }
        Ok(())
    }
}
