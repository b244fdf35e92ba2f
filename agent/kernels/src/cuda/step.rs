//! Steps in a few fixed shapes, and their CUDA graphs.
//!
//! A step is padded to a *bucket* of rows. All that differs between two steps of a bucket is in their
//! [`HostStepInputs`], so the first decode step of each bucket is captured as a graph, and the later ones only refill
//! one buffer and replay it. If a new graph does not give the bits of eager launches, the model runs without graphs.
//! The GPUs of a split model capture, replay and give up their graphs together.

use std::collections::HashMap;

use burn::tensor::Tensor;
use cubecl::client::Graph;
use izar_common::chat::TokenId;

use super::check::catch_kernel_panic;
use super::gpu::{Gpu, GpuBuffer};
use super::inputs::{GpuStepInputs, HostBlockTable, HostStepInputs};
use super::kv_cache::BlockTable;
use super::launch_errors;
use super::nccl::NcclCommunicator;
use super::sampler::PendingTokens;
use crate::gpu_counters::{self, GpuCounters};
use crate::{BLOCK_TOKENS, GraphLimits};

/// Larger steps take so long that their launches do not matter, and each graph keeps its memory.
pub const MAX_CUDA_GRAPH_ROWS: usize = 256;

/// CubeCL keeps some buffers of a step's first run for later ones. Only the second allocates all that the capture will
/// need.
const GRAPH_WARMUP_RUNS: usize = 2;

/// The tokens, block table and RoPE angles that all kernels of a step share.
#[derive(Debug, Clone)]
pub struct GpuAttentionMetadata {
    pub tokens: GpuBuffer,
    pub block_table: BlockTable,
    /// The cosine and the sine of each pair, `[rows, rope_pairs, 2]`.
    pub(super) cos_sin: GpuBuffer,
    pub(super) rope_pairs: usize,
}

/// Runs the steps of one model on a GPU, eagerly or as CUDA graphs.
pub struct GpuStepRunner {
    gpu: Gpu,
    /// Only in a split model.
    communicator: Option<NcclCommunicator>,
    limits: GraphLimits,
    /// The graph of each bucket, by its rows. `None` without graphs, and after a fall-back.
    graphs: Option<HashMap<usize, CapturedGraph>>,
    /// The tokens of the next step, if the host does not know them.
    fed_tokens: Option<PendingTokens>,
}

struct CapturedGraph {
    graph: Graph,
    inputs: GpuStepInputs,
    logits: Tensor<2>,
    counters: GpuCounters,
}

impl GpuStepRunner {
    pub fn new(gpu: &Gpu) -> Self {
        let limits = GraphLimits {
            max_rows: 0,
            max_context: 0,
        };
        Self {
            graphs: None,
            ..Self::with_graphs(gpu, limits, None)
        }
    }

    pub fn with_graphs(
        gpu: &Gpu,
        limits: GraphLimits,
        communicator: Option<&NcclCommunicator>,
    ) -> Self {
        assert!(
            limits.max_rows <= MAX_CUDA_GRAPH_ROWS,
            "recurrent layers have room for a graph's rows"
        );
        Self {
            gpu: gpu.clone(),
            communicator: communicator.cloned(),
            limits,
            graphs: Some(HashMap::new()),
            fed_tokens: None,
        }
    }

    /// False after a fall-back.
    pub fn has_graphs(&self) -> bool {
        self.graphs.is_some()
    }

    /// Whether a graphable step with this many tokens would be computed several times, to capture its graph.
    pub fn would_capture(&self, tokens: usize) -> bool {
        let rows = bucket_rows(tokens);
        rows <= self.limits.max_rows
            && self
                .graphs
                .as_ref()
                .is_some_and(|graphs| !graphs.contains_key(&rows))
    }

    /// Makes the next [`GpuStepRunner::run`] take these tokens in place of its own. It must not capture a graph.
    pub fn feed_tokens(&mut self, tokens: PendingTokens) {
        self.fed_tokens = Some(tokens);
    }

    /// Like [`GpuStepRunner::run_with_inputs`], for a model whose inputs are those of a [`GpuAttentionMetadata`].
    pub fn run(
        &mut self,
        host_metadata: &crate::AttentionMetadata,
        tokens: &[TokenId],
        is_graphable: bool,
        mut compute: impl FnMut(&crate::AttentionMetadata) -> Option<Tensor<2>> + Send,
    ) -> Option<Tensor<2>> {
        let step = &host_metadata.step;
        let mut table = HostBlockTable::new(BLOCK_TOKENS, self.limits.max_context);
        for span in &step.spans {
            let rows = span.positions().map(|position| (position + 1, 0));
            table.push(span.block_table.iter().copied(), rows);
        }
        let angles = step.cos.iter().zip(&step.sin);
        let inputs = HostStepInputs {
            tokens: self
                .fed_tokens
                .as_ref()
                .map_or_else(|| tokens.to_vec(), PendingTokens::placeholders),
            row_floats: vec![angles.flat_map(|(cos, sin)| [*cos, *sin]).collect()],
            block_tables: vec![table],
            positions: step.spans.iter().map(|span| span.positions().end).sum(),
        };
        self.run_with_inputs(&inputs, is_graphable, &mut |gpu_inputs| {
            let plan = GpuAttentionMetadata {
                tokens: gpu_inputs.tokens.clone(),
                block_table: gpu_inputs.block_tables[0].clone(),
                cos_sin: GpuBuffer::from_tensor(gpu_inputs.row_floats[0].clone()),
                rope_pairs: step.cos.len() / tokens.len(),
            };
            compute(&crate::AttentionMetadata {
                step: step.clone(),
                backend: crate::BackendAttentionMetadata::Gpu(plan),
            })
        })
    }

    /// Starts a step and returns its logits, if it has any, without waiting for them. The next step
    /// may overwrite them.
    ///
    /// If the step `is_graphable`, `compute` must return logits, launch the same kernels for every step of the bucket,
    /// and neither read nor write the GPU's memory itself.
    pub fn run_with_inputs(
        &mut self,
        inputs: &HostStepInputs,
        is_graphable: bool,
        compute: &mut (dyn FnMut(&GpuStepInputs) -> Option<Tensor<2>> + Send),
    ) -> Option<Tensor<2>> {
        let before = gpu_counters::total();
        // A graph's inputs serve several runs, and each must plan its attention anew.
        let mut compute = |gpu_inputs: &GpuStepInputs| {
            let logits = compute(gpu_inputs);
            gpu_inputs
                .block_tables
                .iter()
                .for_each(|table| table.plans.clear());
            logits
        };
        let logits = self.gpu.clone().run_on_gpu_thread(|| {
            let replayed = if is_graphable && inputs.padded_rows() <= self.limits.max_rows {
                self.replay(inputs, |gpu_inputs| {
                    compute(gpu_inputs).expect("a regular step has logits")
                })
            } else {
                None
            };
            replayed.or_else(|| {
                let gpu_inputs = inputs.upload(&self.gpu);
                self.fill_in_tokens(&gpu_inputs);
                compute(&gpu_inputs)
            })
        });
        self.fed_tokens = None;
        gpu_counters::update(|total| {
            total.read_bytes += (*total - before).position_bytes * inputs.positions as u64;
        });
        logits
    }

    /// Computes a step through its graph. Returns `None` if there is none.
    fn replay(
        &mut self,
        inputs: &HostStepInputs,
        compute: impl FnMut(&GpuStepInputs) -> Tensor<2> + Send,
    ) -> Option<Tensor<2>> {
        let rows = inputs.padded_rows();
        if let Some(captured) = self.graphs.as_ref()?.get(&rows) {
            if let Err(reason) = self.launch(captured, inputs) {
                panic!("a graph of size {rows} cannot be launched: {reason}");
            }
        } else {
            let before = gpu_counters::total();
            let captured = launch_errors::forget_if_check_fails(&self.gpu, || {
                self.capture_checked(inputs, compute)
            });
            // The GPU counters cover steps, not their capture.
            gpu_counters::update(|total| *total = before);
            match captured {
                Ok(captured) => drop(self.graphs.as_mut()?.insert(rows, captured)),
                Err(reason) => {
                    let reason = format!("a graph of size {rows} failed its check: {reason}");
                    self.gpu
                        .report_fall_back("plain launches replace graphs", &reason);
                    self.graphs = None;
                }
            }
        }
        let captured = &self.graphs.as_ref()?[&rows];
        gpu_counters::update(|total| *total += captured.counters);
        Some(captured.logits.clone())
    }

    /// Captures a graph, computes the step with it, and compares the logits with those of eager launches.
    fn capture_checked(
        &self,
        inputs: &HostStepInputs,
        mut compute: impl FnMut(&GpuStepInputs) -> Tensor<2> + Send,
    ) -> Result<CapturedGraph, String> {
        let gpu = &self.gpu;
        let gpu_inputs = inputs.reserve(gpu);
        inputs.refill(gpu, &gpu_inputs);
        let bits = |logits: Tensor<2>| {
            let count = 4 * inputs.tokens.len() * logits.dims()[1];
            gpu.read_bytes(&GpuBuffer::from_tensor(logits), 0, count)
        };
        let used_tensor_cores = gpu.uses_tensor_cores();
        let mut expected = bits(compute(&gpu_inputs));
        if self.is_true_on_any_rank(gpu.uses_tensor_cores() != used_tensor_cores) {
            expected = bits(compute(&gpu_inputs));
        }

        // Captured with other tokens, the graph cannot pass by leaving old results in place.
        let mut decoy_inputs = inputs.clone();
        decoy_inputs.tokens.iter_mut().for_each(|token| *token ^= 1);
        decoy_inputs.refill(gpu, &gpu_inputs);
        // A graph keeps every page that it touches, and pages are as large as the tensors of a prefill. So its tensors
        // get buffers of their own.
        let capture = |gpu_inputs| self.capture(gpu_inputs, compute);
        let captured = gpu
            .client
            .memory_persistent_allocation(gpu_inputs, capture)?;
        self.launch(&captured, inputs)?;
        let got = self.run_in_lockstep(|| bits(captured.logits.clone()))?;
        if self.is_true_on_any_rank(got != expected) {
            Err("its logits differ".to_owned())
        } else {
            Ok(captured)
        }
    }

    /// Nothing may be compiled or allocated during a capture, so the step is warmed up first. That is harmless, because
    /// a step overwrites the same slots of the KV cache each time.
    fn capture(
        &self,
        gpu_inputs: GpuStepInputs,
        mut compute: impl FnMut(&GpuStepInputs) -> Tensor<2>,
    ) -> Result<CapturedGraph, String> {
        let client = &self.gpu.client;
        self.run_in_lockstep(|| client.graph_prepare().expect("the card records graphs"))?;
        for _ in 0..GRAPH_WARMUP_RUNS {
            let logits = compute(&gpu_inputs);
            self.run_in_lockstep(|| self.gpu.wait_for(logits))?;
        }

        let before = gpu_counters::total();
        let started =
            self.run_in_lockstep(|| client.start_capture().expect("the card records graphs"));
        let logits = started.map(|()| compute(&gpu_inputs));
        // This GPU must stop capturing even if another could not start.
        let graph =
            self.run_in_lockstep(|| client.stop_capture().expect("the step can be recorded"));
        Ok(CapturedGraph {
            logits: logits?,
            graph: graph?,
            inputs: gpu_inputs,
            counters: GpuCounters {
                launches: 1,
                barriers: 0,
                ..gpu_counters::total() - before
            },
        })
    }

    /// The graph of a split model contains all-reduces, so the ranks pass a barrier before and after its launch.
    fn launch(&self, captured: &CapturedGraph, inputs: &HostStepInputs) -> Result<(), String> {
        self.run_in_lockstep(|| inputs.refill(&self.gpu, &captured.inputs))?;
        self.fill_in_tokens(&captured.inputs);
        // SAFETY: the model keeps its weights and its KV cache, `captured` keeps the inputs, and the graph guards the
        // memory in between. All work is ordered on one stream.
        self.run_in_lockstep(|| unsafe { captured.graph.replay() }.expect("the card works"))
    }

    fn fill_in_tokens(&self, gpu_inputs: &GpuStepInputs) {
        if let Some(tokens) = &self.fed_tokens {
            tokens.fill_in(&self.gpu, &gpu_inputs.tokens);
        }
    }

    /// Runs `work` and waits for the other ranks. Fails if any of them has panicked in it.
    fn run_in_lockstep<T>(&self, work: impl FnOnce() -> T) -> Result<T, String> {
        self.share_result(catch_kernel_panic(work))
    }

    fn is_true_on_any_rank(&self, condition: bool) -> bool {
        self.share_result(if condition {
            Err(String::new())
        } else {
            Ok(())
        })
        .is_err()
    }

    fn share_result<T>(&self, local_result: Result<T, String>) -> Result<T, String> {
        match &self.communicator {
            Some(communicator) => communicator.share_result(local_result),
            None => local_result,
        }
    }
}

/// The rows that a step with this many tokens is padded to.
pub fn bucket_rows(rows: usize) -> usize {
    rows.next_multiple_of(match rows {
        ..=16 => 1,
        17..=32 => 8,
        33..=64 => 16,
        65..=128 => 32,
        _ => 64,
    })
}
