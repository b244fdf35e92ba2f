//! The gated delta rule (Gated DeltaNet) on every backend: linear attention, which keeps a state of fixed size instead
//! of a KV cache.
//!
//! A short causal convolution makes queries, keys and values. Each head then has a matrix `S`, and for each token
//! computes `S = decay S`, `S += beta k (v - kᵀ S)`, and the output `qᵀ S`, which is normalized and gated. States are
//! f32 and lie in numbered *slots*, which the caller assigns.
//!
//! Source: Yang, Kautz and Hatamizadeh 2025, "Gated Delta Networks". Checked against golden/qwen3.5.

mod reference;

use burn::tensor::Tensor;

use crate::cpu::isa::Isa;
use crate::cpu::memory::{recycle_buffer, zeros};
use crate::cpu::recurrent::gated_delta_rule;
pub use crate::cpu::recurrent::{
    DeltaNetProjections, DeltaNetShape, DeltaNetWeights, RecurrentStateSlots,
};
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{ComputeBackend, DeviceOps, values};

/// The gated delta rule of one layer, with its state slots.
#[derive(Debug)]
pub enum GatedDeltaRule {
    Cpu {
        isa: Isa,
        shape: DeltaNetShape,
        weights: DeltaNetWeights,
        slots: Vec<f32>,
    },
    Reference(reference::ReferenceDeltaRule),
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuDeltaRule>),
}

/// The state slots that each sequence of the current step reads and writes, for all layers.
#[derive(Debug)]
pub struct StateSlotTable {
    sequences: Vec<RecurrentStateSlots>,
    #[cfg(feature = "gpu")]
    gpu: Option<cuda::GpuStateSlotTable>,
}

impl GatedDeltaRule {
    pub fn new(
        ops: &DeviceOps,
        shape: DeltaNetShape,
        weights: DeltaNetWeights,
        slots: usize,
    ) -> Self {
        match &ops.backend {
            ComputeBackend::Reference => {
                Self::Reference(reference::ReferenceDeltaRule::new(shape, weights))
            }
            ComputeBackend::Cpu(isa) => Self::Cpu {
                isa: *isa,
                shape,
                weights,
                slots: zeros(slots * shape.slot_len()),
            },
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                Self::Gpu(cuda::GpuDeltaRule::new(gpu, shape, &weights, slots).into())
            }
        }
    }

    /// Copies slots, given as `(from, to)`, one after the other.
    pub fn copy_slots(&mut self, moves: &[(u32, u32)]) {
        match self {
            Self::Cpu { shape, slots, .. } => {
                let start = |slot: u32| slot as usize * shape.slot_len();
                for &(from, to) in moves {
                    slots.copy_within(start(from)..start(from + 1), start(to));
                }
            }
            Self::Reference(delta_rule) => delta_rule.copy_slots(moves),
            #[cfg(feature = "gpu")]
            Self::Gpu(delta_rule) => delta_rule.copy_slots(moves),
        }
    }

    /// Advances the states of a step's sequences. Returns `[rows, heads * value_dim]`.
    pub fn forward(
        &mut self,
        ops: &DeviceOps,
        input: DeltaNetProjections<Tensor<2>>,
        slot_table: &StateSlotTable,
    ) -> Tensor<2> {
        match self {
            Self::Cpu {
                isa,
                shape,
                weights,
                slots,
            } => {
                let dims = input.gates.dims();
                let input = input.map(values);
                let borrowed = DeltaNetProjections {
                    qkv: &input.qkv[..],
                    gates: &input.gates,
                    beta_dt: &input.beta_dt,
                };
                let out = gated_delta_rule(
                    *isa,
                    *shape,
                    weights,
                    borrowed,
                    &slot_table.sequences,
                    slots,
                );
                input.map(recycle_buffer);
                ops.tensor(out, dims)
            }
            Self::Reference(delta_rule) => delta_rule.forward(input, &slot_table.sequences),
            #[cfg(feature = "gpu")]
            Self::Gpu(delta_rule) => delta_rule.forward(
                input,
                slot_table.gpu.as_ref().expect("the step is on the GPU"),
            ),
        }
    }
}

#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
impl StateSlotTable {
    pub fn new(ops: &DeviceOps) -> Self {
        Self {
            sequences: Vec::new(),
            #[cfg(feature = "gpu")]
            gpu: ops.gpu().map(cuda::GpuStateSlotTable::new),
        }
    }

    /// Sets the state slots of the next step, which has `rows` rows. Call it outside of `DeviceStepRunner::run`. A GPU also
    /// accepts no `sequences` at all, and then changes no slot.
    pub fn set(&mut self, sequences: &[RecurrentStateSlots], rows: usize) {
        self.sequences = sequences.to_vec();
        #[cfg(feature = "gpu")]
        if let Some(gpu) = &mut self.gpu {
            gpu.set(sequences, rows);
        }
    }
}
