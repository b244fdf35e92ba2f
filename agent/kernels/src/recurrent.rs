//! The gated delta rule on every backend: attention that keeps a state of fixed size instead of keys.
//!
//! A short causal convolution makes queries, keys and values. Each head then has a matrix `S`, and
//! for each token computes `S = decay S`, `S += strength k (v - kᵀ S)`, and the output `qᵀ S`, which is
//! normalized and gated. States are f32 and lie in numbered *slots*, which the caller assigns.
//!
//! Source: Yang, Kautz and Hatamizadeh 2025, "Gated Delta Networks". Checked against golden/qwen3.5.

mod reference;

use burn::tensor::Tensor;

use crate::cpu::isa::Isa;
use crate::cpu::memory::{spare, zeros};
use crate::cpu::recurrent::recur;
pub use crate::cpu::recurrent::{Projected, Route, Shape, Weights};
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{Backend, Ops, values};

/// The rule of one layer, with its slots.
#[derive(Debug)]
pub enum Recurrence {
    Cpu {
        isa: Isa,
        shape: Shape,
        weights: Weights,
        slots: Vec<f32>,
    },
    Reference(reference::Recurrence),
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Recurrence>),
}

/// The routes of the current step, for all layers.
#[derive(Debug)]
pub struct Routes {
    routes: Vec<Route>,
    #[cfg(feature = "gpu")]
    card: Option<cuda::Routes>,
}

impl Recurrence {
    pub fn new(ops: &Ops, shape: Shape, weights: Weights, slots: usize) -> Self {
        match &ops.backend {
            Backend::Reference => Self::Reference(reference::Recurrence::new(shape, weights)),
            Backend::Cpu(isa) => Self::Cpu {
                isa: *isa,
                shape,
                weights,
                slots: zeros(slots * shape.slot()),
            },
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                Self::Card(cuda::Recurrence::new(card, shape, &weights, slots).into())
            }
        }
    }

    /// Copies slots, given as `(from, to)`, one after the other.
    pub fn copy(&mut self, moves: &[(u32, u32)]) {
        match self {
            Self::Cpu { shape, slots, .. } => {
                let start = |slot: u32| slot as usize * shape.slot();
                for &(from, to) in moves {
                    slots.copy_within(start(from)..start(from + 1), start(to));
                }
            }
            Self::Reference(rule) => rule.copy(moves),
            #[cfg(feature = "gpu")]
            Self::Card(rule) => rule.copy(moves),
        }
    }

    /// Advances the states of a step's sequences. Returns `[rows, heads * value_dim]`.
    pub fn forward(
        &mut self,
        ops: &Ops,
        input: Projected<Tensor<2>>,
        routes: &Routes,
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
                let borrowed = Projected {
                    qkv: &input.qkv[..],
                    gates: &input.gates,
                    controls: &input.controls,
                };
                let out = recur(*isa, *shape, weights, borrowed, &routes.routes, slots);
                input.map(spare);
                ops.tensor(out, dims)
            }
            Self::Reference(rule) => rule.forward(input, &routes.routes),
            #[cfg(feature = "gpu")]
            Self::Card(rule) => rule.forward(
                input,
                routes.card.as_ref().expect("the step is on the card"),
            ),
        }
    }
}

#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
impl Routes {
    pub fn new(ops: &Ops) -> Self {
        Self {
            routes: Vec::new(),
            #[cfg(feature = "gpu")]
            card: ops.card().map(cuda::Routes::new),
        }
    }

    /// Sets the routes of the next step, which has `rows` rows. Call it outside of `Steps::run`. A card
    /// also takes no routes at all, and then changes no slot.
    pub fn set(&mut self, routes: &[Route], rows: usize) {
        self.routes = routes.to_vec();
        #[cfg(feature = "gpu")]
        if let Some(card) = &mut self.card {
            card.set(routes, rows);
        }
    }
}
