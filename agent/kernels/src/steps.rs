//! Runs the steps of a model. A GPU pads them to a few shapes and replays those as CUDA graphs; a CPU just computes
//! them.

use burn::tensor::Tensor;
use izar_common::chat::TokenId;

use super::cuda;
use super::{AllReduce, AttentionMetadata, DeviceOps};

/// What a device keeps between the steps of one model.
pub struct DeviceStepRunner {
    #[cfg(feature = "gpu")]
    gpu: Option<cuda::GpuStepRunner>,
}

/// The steps that a GPU captures as CUDA graphs.
#[derive(Debug, Clone, Copy)]
pub struct GraphLimits {
    pub max_rows: usize,
    /// The most tokens of a sequence.
    pub max_context: usize,
}

impl DeviceStepRunner {
    /// Without `graphs`, a GPU launches each kernel itself. A rank of a split model has a `communicator`.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(
        ops: &DeviceOps,
        graphs: Option<GraphLimits>,
        communicator: Option<&dyn AllReduce>,
    ) -> Self {
        Self {
            #[cfg(feature = "gpu")]
            gpu: ops.gpu().map(|gpu| match graphs {
                Some(limits) => cuda::GpuStepRunner::with_graphs(
                    gpu,
                    limits,
                    communicator.and_then(AllReduce::communicator),
                ),
                None => cuda::GpuStepRunner::new(gpu),
            }),
        }
    }

    /// Whether a graphable step with this many tokens would be computed more than once, to capture its graph.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn would_capture_graph(&self, tokens: usize) -> bool {
        #[cfg(feature = "gpu")]
        if let Some(steps) = &self.gpu {
            return steps.would_capture(tokens);
        }
        false
    }

    /// Makes the next step take these tokens in place of its own. It must not capture a graph.
    pub fn feed_tokens(&mut self, tokens: cuda::PendingTokens) {
        #[cfg(feature = "gpu")]
        self.on_gpu().feed_tokens(tokens);
        #[cfg(not(feature = "gpu"))]
        match tokens.0 {}
    }

    /// The runner of a GPU, for a model with inputs of its own.
    #[cfg(feature = "gpu")]
    pub fn on_gpu(&mut self) -> &mut cuda::GpuStepRunner {
        self.gpu.as_mut().expect("the model is on a GPU")
    }

    /// Computes a step and returns its logits, if it has any. The next step may overwrite them.
    ///
    /// If the step `is_graphable`, `compute` must return logits, and depend on the step only through the metadata that
    /// it is given. A GPU may then call it several times, or not at all.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn run(
        &mut self,
        metadata: &AttentionMetadata,
        tokens: &[TokenId],
        is_graphable: bool,
        compute: &mut (dyn FnMut(&AttentionMetadata) -> Option<Tensor<2>> + Send),
    ) -> Option<Tensor<2>> {
        #[cfg(feature = "gpu")]
        if let Some(steps) = &mut self.gpu {
            return steps.run(metadata, tokens, is_graphable, compute);
        }
        compute(metadata)
    }
}
