//! Tensor parallelism over NVIDIA GPUs. Each GPU of a split model has a thread in the worker's own process, because
//! Burn connects only the GPUs of one process through NCCL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::weights::WeightSource;
use izar_kernels::cuda::{self, panic_message};
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_kernels::{Logits, gpu_counters};
use izar_models::calibration::ImportanceMatrix;
use izar_models::ngram_tables::NgramTables;
use izar_models::tensor_parallel::TensorParallelGroup;
use izar_models::{CausalLm, Error, ForwardBatch, LoadedModel, ModelOptions, memory};
use rayon::prelude::*;

use super::ModelLoadSpec;

/// The model of the first GPU, and a channel to the thread of each other one.
struct TensorParallelGpuLeader {
    shard: Box<dyn CausalLm>,
    other_ranks: Vec<SyncSender<Arc<ForwardBatch>>>,
}

/// Loads a shard on each GPU, in parallel.
pub fn load_shards(
    spec: &ModelLoadSpec,
    importance: Option<Arc<ImportanceMatrix>>,
    ngram_tables: Arc<NgramTables>,
) -> Result<LoadedModel, Error> {
    let devices: Vec<_> = spec.engine.gpus().map(ComputeDevice::Cuda).collect();
    let base_options = ModelOptions {
        importance,
        ngram_tables: Some(ngram_tables),
        ..spec.model_options()?
    };
    let cuda::NcclGroup {
        communicators,
        graph_all_reduce_bytes,
    } = cuda::connect(
        &devices,
        base_options.uses_tensor_cores,
        base_options.uses_cuda_graphs,
    )
    .map_err(Error::Device)?;
    let options_for_rank = |(rank, link)| ModelOptions {
        device: devices[rank],
        tp_group: TensorParallelGroup::with_communicator(rank, devices.len(), link),
        uses_cuda_graphs: graph_all_reduce_bytes.is_some(),
        graph_all_reduce_bytes: graph_all_reduce_bytes.unwrap_or(0),
        ..base_options.clone()
    };
    let mut rank_options: Vec<_> = communicators
        .into_iter()
        .enumerate()
        .map(options_for_rank)
        .collect();

    // All GPUs must have the same KV-cache blocks, so the fullest decides.
    let source = WeightSource::from_manifest(&spec.manifest, &spec.files, spec.key.as_ref())?;
    let config = source.check()?;
    let mut cache_bytes = u64::MAX;
    for options in &rank_options {
        izar_models::self_test_device(&config, &source, options)?;
        cache_bytes = cache_bytes.min(memory::kv_cache_budget(&config, &source, options)?);
    }
    rank_options
        .iter_mut()
        .for_each(|options| options.kv_cache_bytes = cache_bytes);

    // The GPUs share the worker's threads, so the host holds no more matrices at once than for one GPU.
    let load_shard =
        |options| izar_models::load(&spec.manifest, &spec.files, spec.key.as_ref(), options);
    let mut loaded: Vec<_> = rank_options
        .par_iter()
        .map(load_shard)
        .collect::<Result<_, _>>()?;
    let first = loaded.remove(0);
    let mut other_ranks = Vec::new();
    for (shard, device) in loaded.into_iter().zip(&devices[1..]) {
        other_ranks.push(spawn_rank_thread(shard.model, *device)?);
    }
    Ok(LoadedModel {
        model: Box::new(TensorParallelGpuLeader {
            shard: first.model,
            other_ranks,
        }),
        ..first
    })
}

impl CausalLm for TensorParallelGpuLeader {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        let shared = Arc::new(batch.clone());
        for other in &self.other_ranks {
            other
                .send(shared.clone())
                .expect("a failed GPU ends the process");
        }
        self.shard.forward(batch)
    }

    fn weight_bytes(&self) -> usize {
        self.shard.weight_bytes()
    }
}

/// Starts the thread of a GPU. If the GPU fails, the worker ends, because the others would wait
/// for it for ever.
fn spawn_rank_thread(
    mut shard: Box<dyn CausalLm>,
    device: ComputeDevice,
) -> Result<SyncSender<Arc<ForwardBatch>>, Error> {
    let (batch_sender, batch_receiver) = sync_channel::<Arc<ForwardBatch>>(1);
    let mut work = move || {
        gpu_counters::ignore_thread(true);
        for batch in &batch_receiver {
            shard.forward(&batch).wait_for();
        }
    };
    let run = move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(&mut work)) {
            let reason = panic_message(panic.as_ref());
            startup::report(ModelStartupEvent::Failed(format!(
                "{device} of the split model failed: {reason}"
            )));
        }
    };
    let thread = std::thread::Builder::new().name(device.to_string());
    thread
        .spawn(run)
        .map_err(|error| Error::Split(format!("start a thread: {error}")))?;
    Ok(batch_sender)
}
