//! The steps that a model computes before its first request. On a GPU they compile kernels, check them, and capture
//! CUDA graphs, so they have the sizes that the deployment can meet. On any device, a model whose results are not
//! finite never becomes ready.

use izar_common::chat::TokenId;
use izar_common::wire::agent::ComputeDevice;
use izar_kernels::startup::{self, WARMUP_STAGE_NAME};
use izar_kernels::{BLOCK_TOKENS, KvCacheFormat, PackedWeightFormat, cuda};
use izar_sizing::{CUDA_GRAPH_BATCH_SIZES, MAX_GPU_PREFILL_TOKENS};

use super::{CausalLm, Error, ForwardBatch, LogitsSelection, ModelOptions, draft};

/// The sizes of prefill chunks, up to the largest that the batch scheduler makes.
const WARMUP_PREFILL_SIZES: [usize; 10] = [
    4,
    8,
    16,
    32,
    64,
    128,
    256,
    512,
    1024,
    MAX_GPU_PREFILL_TOKENS,
];

/// A prime that spreads a step's tokens over the vocabulary, whose first ones are often untrained.
const WARMUP_TOKEN_STRIDE: usize = 7919;

#[derive(Debug)]
pub struct WarmUpPlan {
    device: ComputeDevice,
    overflow_advice: &'static str,
    is_split: bool,
    has_draft_layers: bool,
    steps: Vec<WarmUpStep>,
}

#[derive(Debug, Clone, Copy)]
struct WarmUpStep {
    rows: usize,
    /// In decoding, all rows have logits.
    logits_selection: LogitsSelection,
}

impl WarmUpPlan {
    pub const NONE: Self = Self {
        device: ComputeDevice::Cpu,
        overflow_advice: "",
        is_split: false,
        has_draft_layers: false,
        steps: Vec::new(),
    };

    pub fn new(options: &ModelOptions, max_context: usize) -> Self {
        let max_rows = if options.has_draft_tokens {
            draft::MAX_SPECULATIVE_STEP_ROWS
                .min(options.max_batch * (1 + draft::MAX_DRAFT_TOKENS))
                .max(options.max_batch)
        } else {
            options.max_batch
        };
        let graph_count = CUDA_GRAPH_BATCH_SIZES.partition_point(|rows| *rows < max_rows) + 1;
        let (decode_sizes, prefill_sizes): (&[usize], &[usize]) = match options.device {
            ComputeDevice::Cpu => (&[2], &[BLOCK_TOKENS]),
            ComputeDevice::Wgpu => (&[1, 2], &[]),
            ComputeDevice::Cuda(_) | ComputeDevice::AnyCuda => (
                &CUDA_GRAPH_BATCH_SIZES[..graph_count.min(CUDA_GRAPH_BATCH_SIZES.len())],
                &WARMUP_PREFILL_SIZES,
            ),
        };
        let decode_steps = decode_sizes.iter().map(|rows| WarmUpStep {
            rows: max_context.min(*rows),
            logits_selection: LogitsSelection::All,
        });
        let prefill_steps = prefill_sizes.iter().map(|rows| WarmUpStep {
            rows: max_context.min(*rows),
            logits_selection: LogitsSelection::Last,
        });
        let mut steps: Vec<_> = decode_steps.chain(prefill_steps).collect();
        steps.dedup_by(|next, kept| next.rows <= kept.rows);
        Self {
            device: options.device,
            overflow_advice: overflow_advice(options, Some(options.kv_cache_format)),
            is_split: !options.tp_group.is_single_rank(),
            has_draft_layers: options.loads_draft_layers && max_context > 2,
            steps,
        }
    }

    pub fn run(&self, model: &mut dyn CausalLm, vocab_size: usize) -> Result<(), Error> {
        let action_suffix = if self.is_split {
            " and sums over NCCL"
        } else {
            ""
        };
        for &WarmUpStep {
            rows,
            logits_selection,
        } in &self.steps
        {
            let action = format!("{WARMUP_STAGE_NAME} with a step of size {rows}{action_suffix}");
            let _stage = startup::begin_stage(self.device, &action);
            let block_table: Vec<u32> = (0..rows.div_ceil(BLOCK_TOKENS) as u32).collect();
            let tokens: Vec<_> = (0..rows)
                .map(|row| (row * WARMUP_TOKEN_STRIDE % vocab_size) as TokenId)
                .collect();
            let mut batch = ForwardBatch {
                blocks_to_clear: block_table.clone(),
                ..ForwardBatch::default()
            };
            batch.push(0, &tokens, logits_selection, &block_table);
            let step = || {
                model
                    .forward(&batch)
                    .rows()
                    .flatten()
                    .all(|x| x.is_finite())
            };
            if !cuda::catch_gpu_errors(step).map_err(Error::Device)? {
                return Err(Error::NotFinite(self.overflow_advice));
            }
            cuda::save_kernel_cache();
        }
        if self.has_draft_layers {
            run_once(
                self.device,
                self.overflow_advice,
                "warming up the draft layers",
                || {
                    let mut prompt = ForwardBatch::default();
                    let mut round = ForwardBatch::default();
                    prompt.blocks_to_clear.push(0);
                    prompt.push(0, &[0], LogitsSelection::Last, &[0]);
                    model.forward(&prompt);
                    round.draft_depth = Some(0);
                    round.push(1, &[0], LogitsSelection::Last, &[0]);
                    model.forward(&round).rows().flatten().copied().collect()
                },
            )?;
        }
        Ok(())
    }
}

/// Runs a first step of an encoder, of Whisper or of draft layers, in which a GPU checks its matmuls.
pub(crate) fn run_once(
    device: ComputeDevice,
    overflow_advice: &'static str,
    action: &str,
    step: impl FnOnce() -> Vec<f32>,
) -> Result<(), Error> {
    let _stage = startup::begin_stage(device, action);
    let numbers = cuda::catch_gpu_errors(step).map_err(Error::Device)?;
    if !numbers.iter().all(|x| x.is_finite()) {
        return Err(Error::NotFinite(overflow_advice));
    }
    cuda::save_kernel_cache();
    Ok(())
}

/// Names the options that give a model's numbers a wider range.
pub(crate) fn overflow_advice(
    options: &ModelOptions,
    kv_cache_format: Option<KvCacheFormat>,
) -> &'static str {
    let is_cache_narrow = kv_cache_format == Some(KvCacheFormat::F16);
    let are_weights_narrow = options.weight_format != PackedWeightFormat::F32;
    match (
        is_cache_narrow,
        options.device.is_cuda(),
        are_weights_narrow,
    ) {
        (true, true, _) => {
            "deploy it with --cache-type bf16, and if that is not enough, with --quant native or f32"
        }
        (true, false, _) => {
            "deploy it with --cache-type f32, and if that is not enough, with --quant f32"
        }
        (false, true, true) if !options.keeps_native_format => {
            "deploy it with --quant native or f32"
        }
        (false, _, true) => "deploy it with --quant f32",
        (false, _, false) => "no format has a wider range, so check its files",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_warms_up_with_the_sizes_that_its_deployment_can_meet() {
        let rows = |max_batch, context| -> Vec<usize> {
            let options = ModelOptions {
                device: ComputeDevice::Cuda(0),
                max_batch,
                ..ModelOptions::default()
            };
            let steps = WarmUpPlan::new(&options, context).steps;
            steps.into_iter().map(|step| step.rows).collect()
        };
        assert_eq!(rows(2, 50), [1, 2, 4, 8, 16, 32, 50]);
        assert_eq!(rows(32, 3), [1, 2, 3]);
        assert_eq!(rows(20, 600)[15..], [16, 24, 32, 64, 128, 256, 512, 600]);
        assert_eq!(rows(1000, 8192)[20..], [96, 128, 192, 256, 512, 1024, 2048]);
    }
}
