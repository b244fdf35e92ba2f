//! Runs the steps of a model. A card pads them to a few shapes and replays those as graphs; a CPU just
//! computes them.

use burn::tensor::Tensor;
use izar_common::chat::Token;

#[cfg(feature = "gpu")]
use super::cuda;
use super::{AllReduce, Ops, Plan};

/// What a device keeps between the steps of one model.
pub struct Steps {
    #[cfg(feature = "gpu")]
    card: Option<cuda::Steps>,
}

impl Steps {
    /// With `graph_context`, a card records graphs for sequences of up to that many tokens. A part of a
    /// split model has a `link`.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(ops: &Ops, graph_context: Option<usize>, link: Option<&dyn AllReduce>) -> Self {
        Self {
            #[cfg(feature = "gpu")]
            card: ops.card().map(|card| match graph_context {
                Some(context) => {
                    cuda::Steps::with_graphs(card, context, link.and_then(AllReduce::ring))
                }
                None => cuda::Steps::new(card),
            }),
        }
    }

    /// Whether a regular step with this many tokens would be computed more than once.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn would_repeat(&self, tokens: usize) -> bool {
        #[cfg(feature = "gpu")]
        if let Some(steps) = &self.card {
            return steps.would_record(tokens);
        }
        false
    }

    /// The steps of a card, for a model with inputs of its own.
    #[cfg(feature = "gpu")]
    pub fn on_card(&mut self) -> &mut cuda::Steps {
        self.card.as_mut().expect("the model is on a card")
    }

    /// Computes a step and returns its logits, if it has any. The next step may overwrite them.
    ///
    /// If the step `is_regular`, `compute` must return logits, and depend on the step only through
    /// the plan that it is given. A card may then call it several times, or not at all.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn run(
        &mut self,
        plan: &Plan,
        tokens: &[Token],
        is_regular: bool,
        compute: &mut (dyn FnMut(&Plan) -> Option<Tensor<2>> + Send),
    ) -> Option<Tensor<2>> {
        #[cfg(feature = "gpu")]
        if let Some(steps) = &mut self.card {
            return steps.run(plan, tokens, is_regular, compute);
        }
        compute(plan)
    }
}
