//! Turns an adapter's file, as it arrives, into a shard for each tensor-parallel rank.
//!
//! For a column-parallel layer, a rank gets all of A, and the rows of B for its outputs. For a row-parallel layer, it
//! gets the columns of A for its inputs, and all of B. The matmul is linear, so the all-reduce that joins the ranks'
//! results also completes the adapter's, and adapters need no communication of their own.

use std::collections::BTreeMap;
use std::ops::Range;

use half::f16;
use izar_formats::adapter::LoraPair;
use izar_formats::adapter::streaming::{AdapterStreamParser, LoraShape};
use izar_formats::model::config::DecoderConfig;
use izar_kernels::LoraWeights;

use super::{LoadedLora, LoraBaseModel, LoraShard, LoraTarget};
use crate::Error;
use crate::tensor_parallel::{TensorParallelGroup, channel_range};

/// An adapter that fits its model, and whose weights are arriving.
pub struct LoraLoader {
    parser: AdapterStreamParser,
    /// For each adapted projection, the slice of each rank.
    slices: BTreeMap<String, Vec<LoraProjectionShardRange>>,
    shards: Vec<LoraShard>,
    max_shard_bytes: usize,
}

/// The part of an adapted projection that one rank computes.
struct LoraProjectionShardRange {
    /// The index of its matmul in a [`LoraShard`].
    matmul_index: usize,
    inputs: Range<usize>,
    outputs: Range<usize>,
    /// Where these outputs begin in the rank's fused matmul.
    output_offset: usize,
}

impl LoraLoader {
    /// Checks the header in the `beginning` of a file of `total_bytes`. Push the beginning afterwards.
    pub fn new(
        base: &LoraBaseModel,
        tp_size: usize,
        beginning: &[u8],
        total_bytes: usize,
    ) -> Result<Self, String> {
        let parser =
            AdapterStreamParser::new(beginning, total_bytes).map_err(|error| error.to_string())?;
        let shapes = parser.shapes.iter();
        let shapes = shapes.map(|(name, shape)| (&name[..], [shape.outputs, shape.inputs]));
        base.check_shapes(parser.base, shapes.collect())?;

        let mut slices: BTreeMap<String, Vec<LoraProjectionShardRange>> = BTreeMap::new();
        let mut max_shard_bytes = 0;
        for tp_group in TensorParallelGroup::all_ranks(tp_size) {
            let mut bytes = 0;
            for (name, slice) in
                slices_for_rank(&base.config, &tp_group).map_err(|error| error.to_string())?
            {
                if let Some(LoraShape { rank, .. }) = parser.shapes.get(&name) {
                    bytes += size_of::<f16>() * rank * (slice.inputs.len() + slice.outputs.len());
                    slices.entry(name).or_default().push(slice);
                }
            }
            max_shard_bytes = max_shard_bytes.max(bytes);
        }
        Ok(Self {
            parser,
            slices,
            shards: (0..tp_size).map(|_| LoraShard::default()).collect(),
            max_shard_bytes,
        })
    }

    /// The memory that the largest shard will take.
    pub fn max_shard_bytes(&self) -> usize {
        self.max_shard_bytes
    }

    /// How many bytes of the file were pushed.
    pub fn received_bytes(&self) -> usize {
        self.parser.received_bytes()
    }

    /// Takes the file's next bytes. Returns the adapter after the last one.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Option<LoadedLora>, String> {
        for (name, pair) in self.parser.push(bytes).map_err(|error| error.to_string())? {
            let max_weight = f16::MAX.to_f32();
            if pair.a.iter().chain(&pair.b).any(|x| x.abs() > max_weight) {
                return Err(
                    "the adapter has weights beyond 65504, so its training has diverged".to_owned(),
                );
            }
            for (shard, slice) in self.shards.iter_mut().zip(&self.slices[&name]) {
                shard.add(slice.matmul_index, slice.extract(&pair));
            }
        }
        let is_complete = self.parser.is_complete();
        Ok(is_complete.then(|| LoadedLora::from_shards((0..).zip(self.shards.drain(..)))))
    }
}

impl LoraProjectionShardRange {
    fn extract(&self, pair: &LoraPair) -> LoraWeights {
        let rows = pair.a.chunks_exact(pair.inputs());
        let a: Vec<&[f32]> = rows.map(|row| &row[self.inputs.clone()]).collect();
        let b = &pair.b[channel_range(&self.outputs, pair.rank)];
        LoraWeights::new(
            self.output_offset..self.output_offset + self.outputs.len(),
            &a.concat(),
            b,
        )
    }
}

/// The slices with which a rank has loaded the base model's weights, by the names of the projections.
fn slices_for_rank(
    config: &DecoderConfig,
    tp_group: &TensorParallelGroup,
) -> Result<Vec<(String, LoraProjectionShardRange)>, Error> {
    let mut slices = Vec::new();
    for (layer, spec) in config.layers.iter().enumerate() {
        let head_shard = tp_group.shard_heads(spec.kv_heads(), spec.heads)?;
        let q_channels = &channel_range(&head_shard.heads, spec.head_dim());
        let kv_channels = &channel_range(&head_shard.groups, spec.head_dim());
        let intermediate = &tp_group.shard_channels(spec.intermediate_size())?;
        let hidden = &(0..config.hidden_size);
        for target in LoraTarget::ALL {
            let (inputs, output_ranges) = match target {
                LoraTarget::Qkv => (hidden, vec![q_channels, kv_channels, kv_channels]),
                LoraTarget::Output => (q_channels, vec![hidden]),
                LoraTarget::GateUp => (hidden, vec![intermediate, intermediate]),
                LoraTarget::Down => (intermediate, vec![hidden]),
            };
            let mut output_offset = 0;
            let projections = target.shape(config, layer).projections;
            for (projection, outputs) in projections.into_iter().zip(output_ranges) {
                let slice = LoraProjectionShardRange {
                    matmul_index: target.matmul_index(layer),
                    inputs: inputs.clone(),
                    outputs: outputs.clone(),
                    output_offset,
                };
                slices.push((projection.name, slice));
                output_offset += outputs.len();
            }
        }
    }
    Ok(slices)
}
