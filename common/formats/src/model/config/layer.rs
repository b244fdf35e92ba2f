//! The specification of one layer: what it computes, and what it keeps for a sequence.
//!
//! Code outside of a family's own files asks a layer what it is, and never which family it belongs to.

use izar_common::prefix::PREFIX_BLOCK_TOKENS;

use super::ConfigKeyNames;
use crate::model::Error;

/// One layer of a decoder: attention, then a feed-forward block.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LayerSpec {
    /// Number of query heads; in a recurrent layer, of value heads.
    pub heads: usize,
    pub attention: AttentionSpec,
    /// Whether the query, key and value projections have a bias.
    pub qkv_bias: bool,
    /// Whether queries and keys have a learned norm per head, before RoPE.
    pub qk_norm: bool,
    /// Whether the query projection also makes a sigmoid gate for each output of a head.
    pub output_gate: bool,
    /// How many of a head's first dimensions RoPE rotates in GQA; `None` means all.
    pub partial_rotary_dim: Option<usize>,
    pub indexer: Option<SparseIndexerSpec>,
    /// Like [`MlaSpec::interleaved`], for the indexer of MLA.
    pub index_interleaved: bool,
    /// Whether MLA attends only to the top-k keys that the last indexer before this layer has selected.
    pub reuses_top_k: bool,
    pub feed_forward: FeedForwardSpec,
    /// The intermediate size of a shared expert that every token uses, weighted by a sigmoid gate.
    pub gated_expert_size: Option<usize>,
}

/// The block after the attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FeedForwardSpec {
    /// One gated MLP of this intermediate size.
    Dense(usize),
    Moe(MoeSpec),
}

/// How a layer's heads get their keys and values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum AttentionSpec {
    /// Groups of query heads share a key and a value head. RoPE pairs are formed from the two halves of the rotated
    /// dimensions.
    Gqa {
        /// Number of key and value heads; `heads` is a multiple of it.
        kv_heads: usize,
        head_dim: usize,
    },
    /// Keys and values are projected from one latent vector per token (DeepSeek's multi-head latent attention).
    Mla(MlaSpec),
    /// All heads use one vector per token as key and value. They attend to a sliding window of recent tokens, and to
    /// compressed entries for the rest.
    Windowed(WindowedAttentionSpec),
    /// Linear attention (Gated DeltaNet): each head sums up the past in a matrix of fixed size, and has no KV cache.
    Recurrent(GatedDeltaNetSpec),
}

/// The sizes of a recurrent (Gated DeltaNet) layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GatedDeltaNetSpec {
    /// Number of query and key heads; `heads` is a multiple of it.
    pub key_heads: usize,
    pub key_dim: usize,
    pub value_dim: usize,
    /// How many tokens the convolution sees, including the current one.
    pub conv_kernel_size: usize,
    /// Whether value heads alternate between the key heads (0, 1, 0, 1), instead of using them in groups (0, 0, 1, 1).
    pub is_tiled: bool,
}

impl GatedDeltaNetSpec {
    /// The widest head and the longest convolution, because GPUs keep them in registers. Published
    /// models have 128 and 4.
    pub const MAX_HEAD_DIM: usize = 512;
    pub const MAX_CONV_KERNEL_SIZE: usize = 16;

    /// A state's matrix is padded to a multiple of this many columns, which the CPU computes together.
    pub const STATE_COLUMN_ALIGNMENT: usize = 32;

    /// The width of queries, keys and values together.
    pub fn conv_dim(&self, heads: usize) -> usize {
        2 * self.key_heads * self.key_dim + heads * self.value_dim
    }

    /// The elements in a sequence's state: the last inputs of the convolution, and each head's matrix.
    pub fn state_elements(&self, heads: usize) -> usize {
        let matrix = self.key_dim
            * self
                .value_dim
                .next_multiple_of(Self::STATE_COLUMN_ALIGNMENT);
        (self.conv_kernel_size - 1) * self.conv_dim(heads) + heads * matrix
    }

    /// The groups of neighbouring value heads that share no key head with another group.
    pub fn groups(&self) -> usize {
        if self.is_tiled { 1 } else { self.key_heads }
    }
}

/// The lightning indexer: a small attention that only selects the top-k keys for the real one (DeepSeek-V3.2 and
/// later).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SparseIndexerSpec {
    pub heads: usize,
    pub head_dim: usize,
    /// The most keys that the indexer selects for a token.
    pub top_k: usize,
}

/// The sizes of multi-head latent attention (MLA).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MlaSpec {
    /// Queries are projected through a normalized vector of this width; `None`: directly from the
    /// residual stream.
    pub q_lora_rank: Option<usize>,
    /// Width of the vector from which keys and values are projected, and which is cached.
    pub kv_lora_rank: usize,
    /// The part of a head's query and key that does not depend on the position.
    pub nope_dim: usize,
    /// The part that RoPE rotates. All heads share this part of the key, which is cached as well.
    pub rope_dim: usize,
    pub value_dim: usize,
    /// Whether RoPE pairs are neighbours (0,1), (2,3), …; otherwise they are (i, i + rope_dim / 2).
    pub interleaved: bool,
}

impl MlaSpec {
    /// Width of a head's query.
    pub fn query_dim(&self) -> usize {
        self.nope_dim + self.rope_dim
    }
}

/// The sizes of DeepSeek-V4's sliding-window attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct WindowedAttentionSpec {
    pub head_dim: usize,
    pub rope_dim: usize,
    pub q_lora_rank: usize,
    /// Each group of heads is projected to `output_lora_rank` elements before the groups are mixed.
    pub output_groups: usize,
    pub output_lora_rank: usize,
    /// How many of the newest tokens the layer sees, including the current one.
    pub window: usize,
    pub compression: KvCompressionSpec,
    /// RoPE's theta if the layer attends to compressed entries. Only then does it use the RoPE scaling.
    pub compress_rope_theta: f32,
    /// Set only in the layer that selects the candidate blocks.
    pub candidates: Option<IndexerCandidateSpec>,
}

/// The compressed KV entries that a layer attends to beyond its window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KvCompressionSpec {
    /// Tokens per entry; 0 if the layer has only its window.
    pub ratio: usize,
    /// Whether the layer writes entries. Otherwise it reads those of the last layer that did.
    pub compresses: bool,
    /// Whether the layer's indexer selects entries. Otherwise the layer uses the last selection among them, or all of
    /// them.
    pub selects: bool,
    /// Whether an entry also covers the group of tokens before its own.
    pub overlaps: bool,
}

impl KvCompressionSpec {
    /// How many groups of tokens an entry covers.
    pub fn groups(&self) -> usize {
        1 + usize::from(self.overlaps)
    }
}

/// One layer ranks blocks of compressed entries, and later indexers select only within the best blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexerCandidateSpec {
    pub layer: usize,
    pub top_k_blocks: usize,
    pub block_size: usize,
}

/// How the MoE router scores each expert for a token, and how it compares groups of experts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RouterScoring {
    /// Softmax over all experts. A group's score is that of its best expert (Qwen3, DeepSeek-V2).
    Softmax,
    /// Sigmoid, plus a learned bias that affects the choice but not the weights. A group's score is
    /// the sum of its best two experts (DeepSeek-V3).
    Sigmoid,
    /// The square root of softplus, with the same bias and without groups (DeepSeek-V4).
    SqrtSoftplus,
}

/// A mixture of experts (MoE): feed-forward blocks of which each token uses only a few.
///
/// The scores of the chosen experts are their weights: divided by their sum if `normalized`, then
/// multiplied by `scale`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MoeSpec {
    pub count: usize,
    pub per_token: usize,
    /// The intermediate size of one expert.
    pub intermediate_size: usize,
    /// Number of additional experts that every token uses. The checkpoint stores them as one MLP of width
    /// `shared * intermediate_size`.
    pub shared: usize,
    pub scoring: RouterScoring,
    /// Number of groups of neighbouring experts; 1 means no groups.
    pub groups: usize,
    /// Number of best groups from which experts can be chosen.
    pub top_k_groups: usize,
    pub normalized: bool,
    pub scale: f32,
    /// Whether each token's experts come from a table (hash routing), instead of being chosen by their scores.
    pub is_hashed: bool,
    /// Clamps the gate and the up projection in an expert's SwiGLU.
    pub swiglu_limit: Option<f32>,
}

impl LayerSpec {
    /// A layer without biases, QK norms or an indexer.
    pub fn new(heads: usize, attention: AttentionSpec, feed_forward: FeedForwardSpec) -> Self {
        Self {
            heads,
            attention,
            qkv_bias: false,
            qk_norm: false,
            output_gate: false,
            partial_rotary_dim: None,
            indexer: None,
            index_interleaved: false,
            reuses_top_k: false,
            feed_forward,
            gated_expert_size: None,
        }
    }

    /// `None` if the layer has a dense block.
    pub fn moe(&self) -> Option<&MoeSpec> {
        match &self.feed_forward {
            FeedForwardSpec::Dense(_) => None,
            FeedForwardSpec::Moe(experts) => Some(experts),
        }
    }

    /// `None` if the layer sees the whole context.
    pub fn windowed(&self) -> Option<&WindowedAttentionSpec> {
        match &self.attention {
            AttentionSpec::Gqa { .. } | AttentionSpec::Mla(_) | AttentionSpec::Recurrent(_) => None,
            AttentionSpec::Windowed(windowed) => Some(windowed),
        }
    }

    /// `None` if the layer caches keys.
    pub fn recurrent(&self) -> Option<GatedDeltaNetSpec> {
        match self.attention {
            AttentionSpec::Recurrent(recurrent) => Some(recurrent),
            _ => None,
        }
    }

    /// The intermediate size of the dense block, or of a token's routed experts together.
    pub fn intermediate_size(&self) -> usize {
        match self.feed_forward {
            FeedForwardSpec::Dense(size) => size,
            FeedForwardSpec::Moe(experts) => experts.per_token * experts.intermediate_size,
        }
    }

    /// Number of key and value heads. With MLA, each query head has its own.
    pub fn kv_heads(&self) -> usize {
        match self.attention {
            AttentionSpec::Gqa { kv_heads, .. } => kv_heads,
            AttentionSpec::Mla(_) => self.heads,
            AttentionSpec::Windowed(_) => 1,
            AttentionSpec::Recurrent(recurrent) => recurrent.key_heads,
        }
    }
    /// Width of a head's query and key.
    pub fn head_dim(&self) -> usize {
        match self.attention {
            AttentionSpec::Gqa { head_dim, .. } => head_dim,
            AttentionSpec::Windowed(windowed) => windowed.head_dim,
            AttentionSpec::Mla(mla) => mla.query_dim(),
            AttentionSpec::Recurrent(recurrent) => recurrent.key_dim,
        }
    }
    /// The number of a head's dimensions that RoPE rotates.
    pub fn rotary_dim(&self) -> usize {
        match self.attention {
            AttentionSpec::Gqa { head_dim, .. } => self.partial_rotary_dim.unwrap_or(head_dim),
            AttentionSpec::Recurrent(_) => 0,
            AttentionSpec::Mla(mla) => mla.rope_dim,
            AttentionSpec::Windowed(windowed) => windowed.rope_dim,
        }
    }

    /// The groups of heads that tensor parallelism keeps on one rank if it can.
    pub fn head_groups(&self) -> usize {
        match self.attention {
            AttentionSpec::Gqa { .. } | AttentionSpec::Mla(_) => self.kv_heads(),
            AttentionSpec::Windowed(windowed) => windowed.output_groups,
            AttentionSpec::Recurrent(recurrent) => recurrent.groups(),
        }
    }

    /// The elements in an entry of the KV cache, without its index key.
    pub fn kv_entry_dim(&self) -> usize {
        match self.attention {
            AttentionSpec::Gqa { kv_heads, head_dim } => 2 * kv_heads * head_dim,
            AttentionSpec::Mla(mla) => mla.kv_lora_rank + mla.rope_dim,
            AttentionSpec::Recurrent(_) => 0,
            AttentionSpec::Windowed(windowed) => windowed.head_dim,
        }
    }

    /// The elements in an index key; 0 without an indexer.
    pub fn index_key_dim(&self) -> usize {
        self.indexer.map_or(0, |indexer| indexer.head_dim)
    }

    /// How many elements the KV cache stores for a block of [`PREFIX_BLOCK_TOKENS`] tokens.
    pub fn kv_block_elements(&self) -> usize {
        let entries = match self.windowed().map(|windowed| windowed.compression) {
            None => PREFIX_BLOCK_TOKENS,
            Some(compression) if compression.compresses => {
                PREFIX_BLOCK_TOKENS.div_ceil(compression.ratio)
            }
            Some(_) => 0,
        };
        entries * (self.kv_entry_dim() + self.index_key_dim())
    }

    /// The size of a sequence's state outside of the KV blocks, if the layer keeps any: a window and a group that is
    /// not compressed yet, or a recurrent state, in f32.
    pub fn state_bytes(&self) -> Option<usize> {
        if let Some(recurrent) = self.recurrent() {
            return Some(4 * recurrent.state_elements(self.heads));
        }
        let WindowedAttentionSpec {
            head_dim,
            window,
            compression,
            ..
        } = *self.windowed()?;
        let mut elements = (window - 1) * head_dim;
        if compression.compresses {
            let groups = compression.groups();
            let width = head_dim + usize::from(compression.overlaps) * self.index_key_dim();
            elements += (groups * compression.ratio - 1) * 2 * groups * width;
        }
        Some(4 * elements)
    }

    pub(super) fn check(
        &self,
        names: &ConfigKeyNames,
        key_error: impl Fn(&str, &str) -> Error,
    ) -> Result<(), Error> {
        match self.attention {
            AttentionSpec::Gqa { kv_heads, .. } if !self.heads.is_multiple_of(kv_heads) => {
                return Err(key_error(
                    names.kv_heads,
                    "does not divide the number of attention heads",
                ));
            }
            AttentionSpec::Gqa { head_dim, .. } if head_dim == 0 || !head_dim.is_multiple_of(2) => {
                return Err(key_error(
                    names.head_dim,
                    "is not a positive even number, or there is no room for the heads",
                ));
            }
            _ if self.rotary_dim() > self.head_dim()
                || self
                    .indexer
                    .is_some_and(|indexer| self.rotary_dim() > indexer.head_dim) =>
            {
                return Err(key_error(names.rope_dim, "is larger than a head"));
            }
            _ if !self.rotary_dim().is_multiple_of(2) => {
                return Err(key_error(names.rope_dim, "is not even"));
            }
            _ => {}
        }
        self.moe()
            .map_or(Ok(()), |experts| experts.check(names, key_error))
    }
}

impl MoeSpec {
    /// The name of the router's bias, if it has one.
    pub fn bias_name(&self) -> Option<&'static str> {
        match self.scoring {
            RouterScoring::Softmax => None,
            RouterScoring::Sigmoid => Some("e_score_correction_bias"),
            RouterScoring::SqrtSoftplus => Some("bias"),
        }
    }

    fn check(
        &self,
        names: &ConfigKeyNames,
        key_error: impl Fn(&str, &str) -> Error,
    ) -> Result<(), Error> {
        if !self.count.is_multiple_of(self.groups) {
            return Err(key_error(
                names.expert_groups,
                "does not divide the number of experts",
            ));
        }
        let in_group = self.count / self.groups;
        if self.scoring == RouterScoring::Sigmoid && self.groups > 1 && in_group < 2 {
            return Err(key_error(
                names.expert_groups,
                "leaves fewer than two experts to a group",
            ));
        }
        if self.top_k_groups > self.groups {
            return Err(key_error(
                names.top_k_groups,
                "is more than there are groups",
            ));
        }
        if self.per_token > in_group * self.top_k_groups {
            return Err(key_error(
                names.experts_per_token,
                "is more than can be chosen from",
            ));
        }
        Ok(())
    }
}
