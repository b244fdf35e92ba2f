//! The logits of a step. On a GPU they stay there, unless the host reads them.

use std::sync::OnceLock;

use burn::tensor::Tensor;
use izar_common::chat::TokenId;

#[cfg(feature = "gpu")]
use crate::cuda::Gpu;
use crate::cuda::PendingTokens;
use crate::{ComputeBackend, DeviceOps, GpuSamplingParams};

/// Logits `[rows, vocab_size]`, with one row for each requested token, in the batch's order. Use them before the
/// model's next step.
#[derive(Debug, Clone)]
pub struct Logits {
    values: OnceLock<Vec<f32>>,
    rows: usize,
    vocab_size: usize,
    #[cfg(feature = "gpu")]
    gpu: Option<(Gpu, Tensor<2>)>,
}

impl Logits {
    pub fn new(values: Vec<f32>, vocab_size: usize) -> Self {
        assert!(
            vocab_size > 0 && values.len().is_multiple_of(vocab_size),
            "logits are whole rows"
        );
        Self {
            rows: values.len() / vocab_size,
            values: values.into(),
            vocab_size,
            #[cfg(feature = "gpu")]
            gpu: None,
        }
    }

    /// Takes the first `rows` rows of a tensor. Only a GPU has more.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn from_tensor(ops: &DeviceOps, logits: Tensor<2>, rows: usize) -> Self {
        let vocab_size = logits.dims()[1];
        match &ops.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                Self::new(crate::values(logits), vocab_size)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => Self {
                values: OnceLock::new(),
                rows,
                vocab_size,
                gpu: Some((gpu.clone(), logits)),
            },
        }
    }

    /// Returns the rows. A GPU's are copied at the first call, which waits for the step.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = &[f32]> {
        let values = self.values.get_or_init(|| {
            #[cfg(feature = "gpu")]
            if let Some((_, logits)) = &self.gpu {
                return crate::values(logits.clone());
            }
            unreachable!("logits are on the host or on a GPU")
        });
        values.chunks_exact(self.vocab_size).take(self.rows)
    }

    /// Returns some rows. A GPU copies only these into `host_copy`, which waits for the step.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables, clippy::ptr_arg))]
    pub fn rows_at<'a>(&'a self, rows: &[usize], host_copy: &'a mut Vec<f32>) -> Vec<&'a [f32]> {
        if rows.is_empty() {
            return Vec::new();
        }
        #[cfg(feature = "gpu")]
        if let Some((gpu, logits)) = &self.gpu {
            *host_copy = gpu.read_rows(logits.clone(), rows);
            return host_copy.chunks_exact(self.vocab_size).collect();
        }
        let all: Vec<_> = self.rows().collect();
        rows.iter().map(|row| all[*row]).collect()
    }

    pub fn vocab_size(&self) -> usize {
        self.vocab_size
    }

    /// Whether the logits are on a GPU, which then also samples from them.
    pub fn is_on_gpu(&self) -> bool {
        #[cfg(feature = "gpu")]
        return self.gpu.is_some();
        #[cfg(not(feature = "gpu"))]
        false
    }

    /// Samples a token for each of `all_params`, and waits for them. A row has none if no allowed logit is a number.
    ///
    /// Before it waits, `meanwhile` may launch the next step, which overwrites the logits.
    ///
    /// Panics unless the logits are on a GPU.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn sample_on_gpu(
        &self,
        all_params: &[GpuSamplingParams],
        meanwhile: impl FnOnce(PendingTokens),
    ) -> Vec<Option<TokenId>> {
        #[cfg(feature = "gpu")]
        if let Some((gpu, logits)) = &self.gpu {
            return gpu.sample_and_continue(logits.clone(), all_params, meanwhile);
        }
        unreachable!("the host samples from its own logits")
    }

    /// Like [`DeviceOps::wait_for`], for logits that nobody will read.
    pub fn wait_for(self) {
        #[cfg(feature = "gpu")]
        if let Some((gpu, logits)) = &self.gpu {
            gpu.wait_for(logits.clone());
        }
    }
}

impl PartialEq for Logits {
    fn eq(&self, other: &Self) -> bool {
        self.rows().eq(other.rows())
    }
}

impl Drop for Logits {
    fn drop(&mut self) {
        self.values
            .take()
            .into_iter()
            .for_each(crate::cpu::memory::recycle_buffer);
    }
}
