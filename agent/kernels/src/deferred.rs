//! Layers whose weights are not kept: they are read for each use, and dropped after it. A model of such layers computes
//! a step in the memory of its largest matrix, and shows its owner what each layer multiplies. Only for the CPU.

use std::fmt;
use std::sync::Arc;

use burn::tensor::Tensor;

use crate::cpu;

type LayerForInput<T> = dyn Fn(&[f32]) -> T + Send + Sync;

/// Stands in for a layer of the type `T`.
#[derive(Clone)]
pub struct DeferredLayer<T> {
    pub(crate) inputs: usize,
    load: Arc<LayerForInput<T>>,
}

impl<T> DeferredLayer<T> {
    /// For each use, `load` gets the input, `[rows, inputs]`, and returns the layer that is to multiply it.
    pub fn new(inputs: usize, load: impl Fn(&[f32]) -> T + Send + Sync + 'static) -> Self {
        Self {
            inputs,
            load: Arc::new(load),
        }
    }

    pub(crate) fn load_for(&self, x: &Tensor<2>) -> T {
        (self.load)(cpu::as_f32_slice(&cpu::into_host_tensor(x.clone())))
    }
}

impl<T> fmt::Debug for DeferredLayer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeferredLayer")
            .field("inputs", &self.inputs)
            .finish_non_exhaustive()
    }
}
