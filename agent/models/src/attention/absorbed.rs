//! Reads MLA's `kv_b_proj` as the two small matrices of each head that its absorbed form multiplies by.
//!
//! The checkpoint has `[heads, nope_dim + value_dim, kv_lora_rank]`: for each head, the projections from the latent
//! vector to its key and to its value. The first is transposed and applied to the query. So each head has inputs of its
//! own, and with them its own importance.

use std::ops::Range;

use izar_formats::model::config::MlaSpec;
use izar_kernels::PerHeadLinear;

use crate::importance::MatrixKey;
use crate::layers::{AxisShard, LayerLoader, zero_linear};
use crate::{Error, packed_format_of};

/// The `kv_b_proj` of one layer.
#[derive(Clone)]
pub struct AbsorbedProjections {
    pub name: String,
    pub spec: MlaSpec,
    /// The heads of all ranks.
    pub heads: usize,
    /// The heads of this rank.
    pub head_shard: Range<usize>,
}

#[derive(Clone, Copy)]
enum ProjectionHalf {
    /// From the unrotated query to the latent space.
    Keys,
    /// From the latent space to the value.
    Values,
}

/// The sizes of one head's matrix.
struct HeadMatrixShape {
    outputs: usize,
    inputs: usize,
    /// The numbers that a head has in the layer's input. The first of them are its `inputs`.
    input_stride: usize,
}

impl AbsorbedProjections {
    /// Returns the layers for the queries and for the values.
    pub fn load(&self, loader: &LayerLoader<'_>) -> Result<[PerHeadLinear; 2], Error> {
        let halves = [ProjectionHalf::Keys, ProjectionHalf::Values];
        let Some(deferred) = loader.deferred else {
            let weights = self.read(loader)?;
            let [keys, values] = halves.map(|half| self.pack(loader, &weights, half));
            return Ok([keys?, values?]);
        };
        Ok(halves.map(|half| {
            let shape = self.head_shape(half);
            let heads = self.heads;
            let projections = self.clone();
            PerHeadLinear::Deferred(deferred.defer(
                self.importance_key(half),
                heads * shape.input_stride,
                move |loader| projections.pack(loader, &projections.read(loader)?, half),
                move |ops| {
                    PerHeadLinear::new(vec![zero_linear(ops, shape.outputs, shape.inputs); heads])
                },
            ))
        }))
    }

    /// Reads the rows of this rank's heads.
    fn read(&self, loader: &LayerLoader<'_>) -> Result<Vec<f32>, Error> {
        let rows = self.shard(self.spec.nope_dim + self.spec.value_dim);
        let name = format!("{}.weight", self.name);
        loader.read_rows(&name, &rows, self.spec.kv_lora_rank)
    }

    fn pack(
        &self,
        loader: &LayerLoader<'_>,
        weights: &[f32],
        half: ProjectionHalf,
    ) -> Result<PerHeadLinear, Error> {
        let format = packed_format_of(loader.storage.mla_derived_quant());
        let shape = self.head_shape(half);
        let heads = 0..self.head_shard.len();
        let key = self.importance_key(half);
        let importance = loader.importance(format, &key, &self.shard(shape.input_stride));
        let importance_of = |head: usize| {
            let all = importance.as_deref()?;
            Some(&all[head * shape.input_stride..][..shape.inputs])
        };

        // Keys and values can differ in magnitude by any factor, so each half is checked alone. With an importance,
        // each head is rounded in its own way, and the first stands for all.
        let (rows, inputs) = if importance.is_some() {
            (self.head_matrix(weights, 0, half), shape.inputs)
        } else {
            let rows = heads
                .clone()
                .map(|head| self.head_rows(weights, head, half));
            (rows.collect::<Vec<_>>().concat(), self.spec.kv_lora_rank)
        };
        let inputs = AxisShard::full(inputs);
        loader.check_quantization_loss(&self.name, format, &rows, &inputs, importance_of(0))?;

        let pack_head = |head: usize| {
            let matrix = self.head_matrix(weights, head, half);
            loader.pack_linear(
                format,
                &matrix,
                shape.outputs,
                shape.inputs,
                importance_of(head),
            )
        };
        Ok(PerHeadLinear::new(heads.map(pack_head).collect()))
    }

    /// This rank's channels, if each head has `head_dim`.
    fn shard(&self, head_dim: usize) -> AxisShard {
        AxisShard::of_heads(&self.head_shard, self.heads, head_dim)
    }

    /// The matrix that a head of this rank multiplies by, `[outputs, inputs]`.
    fn head_matrix(&self, weights: &[f32], head: usize, half: ProjectionHalf) -> Vec<f32> {
        let rows = self.head_rows(weights, head, half);
        let rank = self.spec.kv_lora_rank;
        let nope_dim = self.spec.nope_dim;
        match half {
            ProjectionHalf::Keys => (0..rank)
                .flat_map(|r| (0..nope_dim).map(move |n| rows[n * rank + r]))
                .collect(),
            ProjectionHalf::Values => rows.to_vec(),
        }
    }

    /// A head's rows in the checkpoint, each with `kv_lora_rank` weights.
    fn head_rows<'a>(&self, weights: &'a [f32], head: usize, half: ProjectionHalf) -> &'a [f32] {
        let head_len = weights.len() / self.head_shard.len();
        let (keys, values) = weights[head * head_len..][..head_len]
            .split_at(self.spec.nope_dim * self.spec.kv_lora_rank);
        match half {
            ProjectionHalf::Keys => keys,
            ProjectionHalf::Values => values,
        }
    }

    fn head_shape(&self, half: ProjectionHalf) -> HeadMatrixShape {
        let rank = self.spec.kv_lora_rank;
        match half {
            ProjectionHalf::Keys => HeadMatrixShape {
                outputs: rank,
                inputs: self.spec.nope_dim,
                input_stride: self.spec.query_dim(),
            },
            ProjectionHalf::Values => HeadMatrixShape {
                outputs: self.spec.value_dim,
                inputs: rank,
                input_stride: rank,
            },
        }
    }

    fn importance_key(&self, half: ProjectionHalf) -> MatrixKey {
        let suffix = match half {
            ProjectionHalf::Keys => "keys",
            ProjectionHalf::Values => "values",
        };
        MatrixKey {
            name: format!("{}.{suffix}", self.name),
            first_output: 0,
        }
    }
}
