//! Decides which quantized matrices a deployment keeps as they are, and to which format it converts the others. Workers
//! load by these rules, and their memory is planned by them.

use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::quantized::{
    GroupScaleFormat, QUANT_BLOCK_SIZE, QuantCodeType, QuantScheme,
};
use izar_formats::model::weights::WeightSource;

/// Bits of a weight in Izar's own formats, with its share of the scales.
pub(crate) const INT8_BITS_PER_WEIGHT: f64 = 8.5;
pub(crate) const INT4_BITS_PER_WEIGHT: f64 = 5.0;

/// How a deployment stores the matrices of a checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct WeightStoragePolicy {
    quant: WeightQuantization,
    /// The format of routed experts.
    expert_quant: WeightQuantization,
    on_gpu: bool,
    is_for_embeddings: bool,
    precision: CheckpointPrecision,
}

/// The precision of most of the weights in a checkpoint's layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointPrecision {
    Floats,
    Quantized,
    /// Some have 4 bits, and most at most 5: `Q4_K_M` gives that many to rows of some lengths.
    FourBits,
}

impl WeightStoragePolicy {
    pub fn new(config: &DecoderConfig, source: &WeightSource, engine: &EngineOptions) -> Self {
        let precision =
            CheckpointPrecision::of(config, |name, shape| source.scheme(config, name, shape));
        Self::from_precision(precision, engine.quant, engine.device)
    }

    pub(crate) fn from_precision(
        precision: CheckpointPrecision,
        quant: WeightQuantization,
        device: ComputeDevice,
    ) -> Self {
        let on_gpu = device != ComputeDevice::Cpu || quant == WeightQuantization::Native;
        let (quant, expert_quant) = match quant {
            WeightQuantization::Int4Experts => (WeightQuantization::Int8, WeightQuantization::Int4),
            other => (other, other),
        };
        Self {
            quant,
            expert_quant,
            on_gpu,
            is_for_embeddings: false,
            precision,
        }
    }

    /// Whether a matrix with this many inputs keeps the checkpoint's quantization.
    pub fn keeps_scheme(self, scheme: QuantScheme, inputs: usize) -> bool {
        // Smaller groups would mostly be padding. A GPU looks up embeddings without a permutation.
        if scheme.group_size < QUANT_BLOCK_SIZE / 2
            || self.on_gpu && self.is_for_embeddings && scheme.needs_permutation(inputs)
        {
            return false;
        }
        let fits = |bits| self.row_bits(scheme, inputs, inputs) <= bits * inputs as f64;
        match self.fallback_quant() {
            WeightQuantization::F32 | WeightQuantization::F16 | WeightQuantization::Int16 => false,
            // A GPU has `native` to keep everything, so int8 and int4 are chosen there to limit its memory.
            WeightQuantization::Int8 if self.on_gpu => fits(INT8_BITS_PER_WEIGHT),
            WeightQuantization::Int4 if self.on_gpu => fits(INT4_BITS_PER_WEIGHT),
            WeightQuantization::Int4 => scheme.code == QuantCodeType::Integer(4),
            WeightQuantization::Int8
            | WeightQuantization::Int4Experts
            | WeightQuantization::Native => true,
        }
    }

    /// The format of matrices that do not keep their scheme. What the publisher of a 4-bit checkpoint has left more
    /// precise is not quantized to 4 bits.
    pub fn fallback_quant(self) -> WeightQuantization {
        match (self.quant, self.precision) {
            (WeightQuantization::Int4, CheckpointPrecision::FourBits) if !self.on_gpu => {
                WeightQuantization::Int8
            }
            _ => self.quant,
        }
    }

    /// The rules for the embedding and the LM head. Quantization errors matter most in these two, because one is the
    /// input of everything, and the other decides between tokens.
    pub fn for_embeddings(self) -> Self {
        let quant = match self.quant {
            WeightQuantization::Int4 => WeightQuantization::Int8,
            other => other,
        };
        Self {
            quant,
            is_for_embeddings: true,
            ..self
        }
    }

    /// The rules for routed experts. They are nearly all of a large MoE model's weights, but a token uses only a few of
    /// them, so their errors matter least.
    pub fn for_routed_experts(self) -> Self {
        Self {
            quant: self.expert_quant,
            ..self
        }
    }

    /// The format of the matrices that MLA derives from `kv_b_proj`, which have lost their quantization groups.
    pub fn mla_derived_quant(self) -> WeightQuantization {
        match self.fallback_quant() {
            WeightQuantization::Native => WeightQuantization::F16,
            WeightQuantization::Int8
                if !self.on_gpu && self.precision != CheckpointPrecision::Floats =>
            {
                WeightQuantization::F16
            }
            other => other,
        }
    }

    /// The bits of a row that keeps its scheme, on a rank that has `shard_inputs` of its `inputs`.
    pub(crate) fn row_bits(self, scheme: QuantScheme, inputs: usize, shard_inputs: usize) -> f64 {
        let bits = scheme.code.bits();
        if scheme.scale_format == GroupScaleFormat::Builtin {
            return shard_inputs as f64
                * if bits == 4 {
                    INT4_BITS_PER_WEIGHT
                } else {
                    INT8_BITS_PER_WEIGHT
                };
        }
        // With act-order, a shard of a row has some inputs of every group. On average, half a block pads them.
        let is_ragged = scheme.has_act_order && shard_inputs < inputs && scheme.group_size < inputs;
        let groups = if is_ragged { inputs } else { shard_inputs }.div_ceil(scheme.group_size);
        let columns = if is_ragged {
            groups * QUANT_BLOCK_SIZE.max(shard_inputs / groups + QUANT_BLOCK_SIZE / 2)
        } else {
            shard_inputs
                + (groups - 1)
                    * (scheme.group_size.next_multiple_of(QUANT_BLOCK_SIZE) - scheme.group_size)
        };

        if self.on_gpu {
            let is_even = |size| {
                !is_ragged
                    && scheme.group_size.is_multiple_of(size)
                    && shard_inputs.is_multiple_of(size)
            };
            let group = scheme.uniform_group_size(|size| groups == 1 || is_even(size));
            let bits = if bits == 4 && group >= QUANT_BLOCK_SIZE {
                4
            } else {
                8
            };
            let scale_bits = if scheme.code == QuantCodeType::E4m3 || scheme.has_compact_scales() {
                32
            } else {
                64
            };
            return (columns.div_ceil(group) * (group * bits + scale_bits)) as f64;
        }
        let values_per_scale = if scheme.scale_format == GroupScaleFormat::HalfAndZeroPoint {
            1
        } else {
            2
        };
        let sub_blocks = scheme
            .sub_block_size
            .map_or(0, |sub_block_size| columns / sub_block_size);
        (columns.next_multiple_of(QUANT_BLOCK_SIZE) * bits
            + values_per_scale * (32 * groups + 8 * sub_blocks)) as f64
    }
}

impl CheckpointPrecision {
    pub(crate) fn of(
        config: &DecoderConfig,
        scheme: impl Fn(&str, [usize; 2]) -> Option<QuantScheme>,
    ) -> Self {
        // The number of weights for each number of bits; floats count as 16.
        let mut weights = [0.0; 17];
        for tensor in config.tensors() {
            if let [outputs, inputs] = tensor.shape[..]
                && tensor.name.contains("layers.")
            {
                let scheme = scheme(&tensor.name, [outputs, inputs]);
                weights[scheme.map_or(16, |scheme| scheme.code.bits())] +=
                    outputs as f64 * inputs as f64;
            }
        }
        let up_to = |bits: usize| weights[..=bits].iter().sum::<f64>();
        if up_to(4) > 0.0 && 2.0 * up_to(5) > up_to(16) {
            Self::FourBits
        } else if 2.0 * up_to(8) > up_to(16) {
            Self::Quantized
        } else {
            Self::Floats
        }
    }
}
