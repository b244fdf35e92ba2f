//! Loads a model's linear layers deferred, for its calibration. When such a layer is used, it sums the squares of its
//! inputs, reads its weights, computes, and drops the weights again.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::weights::{MatrixReader, WeightSource};
use izar_kernels::cpu::pool;
use izar_kernels::{DeferredLayer, DeviceOps, Linear, PackedWeightFormat, WeightRow};
use izar_sizing::WeightStoragePolicy;

use super::LayerLoader;
use crate::importance::MatrixKey;
use crate::{Error, LAYER_PROGRESS_COUNTER, ModelOptions};

/// The inputs whose squares one task sums.
const SUMMED_INPUTS_PER_TASK: usize = 256;

/// Owns what a [`LayerLoader`] borrows, so that a layer can read its weights later.
pub struct DeferredLoader {
    pub(crate) config: DecoderConfig,
    pub(crate) source: Arc<WeightSource>,
    pub(crate) options: ModelOptions,
    pub(crate) storage: WeightStoragePolicy,
    pub(crate) ops: DeviceOps,
    /// Gets the inputs of each layer, or the reason why its weights cannot be read.
    pub(crate) measurements: SyncSender<Result<InputSquares, Error>>,
}

/// An embedding table of which only the rows of a batch's tokens are read.
pub(super) struct DeferredEmbedding {
    pub loader: Arc<DeferredLoader>,
    pub name: String,
    pub dim: usize,
}

/// What a layer has multiplied in one use.
pub(crate) struct InputSquares {
    pub key: MatrixKey,
    pub rows: usize,
    /// For each input, the sum of its squares.
    pub sums: Vec<f32>,
}

impl DeferredLoader {
    /// A loader that defers its linear layers. It has no room for caches.
    pub(crate) fn layer_loader(self: &Arc<Self>) -> LayerLoader<'_> {
        LayerLoader {
            config: &self.config,
            source: &self.source,
            options: &self.options,
            storage: self.storage,
            ops: self.ops.clone(),
            deferred: Some(self),
            kv_blocks: 0,
            state_slots: 0,
            max_context: 0,
        }
    }

    /// Creates a layer with this many `inputs`, whose weights `read` reads. A forward pass cannot fail, so after an
    /// error it goes on with the layer from `zeros`, until the receiver of the error aborts it.
    pub(crate) fn defer<T: 'static>(
        self: &Arc<Self>,
        key: MatrixKey,
        inputs: usize,
        read: impl Fn(&LayerLoader<'_>) -> Result<T, Error> + Send + Sync + 'static,
        zeros: impl Fn(&DeviceOps) -> T + Send + Sync + 'static,
    ) -> DeferredLayer<T> {
        // An expert that no token chooses must be known, too.
        self.measure(&key, &[], inputs);
        let loader = self.clone();
        DeferredLayer::new(inputs, move |x| {
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            loader.measure(&key, x, inputs);
            read(&loader.layer_loader()).unwrap_or_else(|error| {
                loader.report(Err(error));
                zeros(&loader.ops)
            })
        })
    }

    fn measure(&self, key: &MatrixKey, x: &[f32], inputs: usize) {
        self.report(Ok(InputSquares {
            key: key.clone(),
            rows: x.len() / inputs,
            sums: sum_squares(x, inputs),
        }));
    }

    fn report(&self, measurement: Result<InputSquares, Error>) {
        // The receiver only leaves after an error, which it returns.
        self.measurements.send(measurement).ok();
    }
}

impl DeferredEmbedding {
    /// Returns `[tokens, dim]`. After an error, which it reports, they mean nothing.
    pub fn embed(&self, tokens: &[TokenId]) -> Tensor<2> {
        let mut rows = vec![0.0; tokens.len() * self.dim];
        if let Err(error) = self.read_rows(tokens, &mut rows) {
            self.loader.report(Err(error));
        }
        self.loader.ops.tensor(rows, [tokens.len(), self.dim])
    }

    fn read_rows(&self, tokens: &[TokenId], rows: &mut [f32]) -> Result<(), Error> {
        let DeferredLoader { config, source, .. } = &*self.loader;
        let name = format!("{}.weight", self.name);
        let reader = MatrixReader::open(source, config, &name, [config.vocab_size, self.dim])?;
        let results = pool::map(
            tokens.iter().zip(rows.chunks_mut(self.dim)),
            |(token, row)| {
                let index = *token as usize;
                reader.read_f32(index..index + 1, 0..self.dim, row)
            },
        );
        for result in results {
            result?;
        }
        Ok(())
    }
}

impl fmt::Debug for DeferredEmbedding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeferredEmbedding")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A layer whose outputs are all zero.
pub(crate) fn zero_linear(ops: &DeviceOps, outputs: usize, inputs: usize) -> Linear {
    let zeros = vec![0.0; inputs];
    let row = |_| WeightRow::F32(&zeros);
    ops.linear(PackedWeightFormat::Int8, outputs, inputs, row, None, 1)
}

/// Sums the squares of each column of `x`, `[rows, inputs]`. Rows are added in their order, with any number of threads.
fn sum_squares(x: &[f32], inputs: usize) -> Vec<f32> {
    let mut sums = vec![0.0_f32; inputs];
    if x.is_empty() {
        return sums;
    }
    pool::for_each_chunk(&mut sums, SUMMED_INPUTS_PER_TASK, |task, sums| {
        for row in x.chunks_exact(inputs) {
            for (sum, x) in sums.iter_mut().zip(&row[task * SUMMED_INPUTS_PER_TASK..]) {
                *sum += x * x;
            }
        }
    });
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_input_gets_the_squares_of_its_own_column() {
        let inputs = 2 * SUMMED_INPUTS_PER_TASK + 3;
        let column = |input: usize| input as f32;
        let first = (0..inputs).map(column);
        let x: Vec<_> = first.clone().chain(first.map(|x| -2.0 * x)).collect();
        let expected: Vec<_> = (0..inputs).map(|i| 5.0 * column(i) * column(i)).collect();
        assert_eq!(sum_squares(&x, inputs), expected);
    }
}
