//! The options of a benchmark's engine: those of a deployment, as command-line arguments.

use clap::Args;
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization, WeightRounding,
};
use izar_kernels::cpu::isa::Isa;

/// The largest KV cache, in MiB: more than any machine has.
const MAX_BENCH_KV_CACHE_MIB: u64 = 1 << 24;

/// How an engine runs its model, regardless of the format of the weights.
#[derive(Debug, Clone, Args)]
pub struct BenchComputeArgs {
    /// Number of threads [default: all cores]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub threads: u32,
    /// The device: cpu, cuda:0 for the first card, or wgpu
    #[arg(long, default_value = "cpu")]
    pub device: ComputeDevice,
    /// Precision of activations for int4 and int8 weights: auto, int8 or int16
    #[arg(long, default_value = "auto")]
    pub activations: ActivationPrecision,
    /// How a language model's weights are rounded to four bits: plain or calibrated
    #[arg(long, default_value = "plain")]
    pub rounding: WeightRounding,
    /// The kernels: auto, reference, portable, avx2 or avx512
    #[arg(long, default_value = "auto")]
    pub kernels: KernelBackend,
    /// Format of keys and values: f16, f32, or on a card bf16
    #[arg(long, default_value = "f16")]
    pub cache_type: KvCacheDtype,
    /// Memory for keys and values in MiB [default: 512, or what is left of a card]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_parser = clap::value_parser!(u64).range(..=MAX_BENCH_KV_CACHE_MIB))]
    pub cache_mb: u64,
    /// Maximum number of tokens in prompt and answer together [default: the model's own limit, or
    /// what fits into the cache]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub max_context: u32,
    /// Split the model over this many processes, or cards from --device on
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub split: u32,
}

impl BenchComputeArgs {
    /// Returns the options for an engine with this many streams.
    pub fn engine_options(&self, quant: WeightQuantization, streams: usize) -> EngineOptions {
        EngineOptions {
            external: None,
            draft: None,
            max_batch: streams as u32,
            max_context: self.max_context,
            threads: self.threads,
            device: self.device,
            quant,
            activations: self.activations,
            kernels: self.kernels,
            cache: self.cache_type,
            cache_bytes: self.cache_mb << 20,
            split: self.split,
            is_calibrated: self.rounding == WeightRounding::Calibrated && quant.has_four_bits(),
            limits_rounding_loss: false,
        }
    }
    /// The number of threads.
    pub fn thread_count(&self) -> usize {
        match self.threads {
            0 => izar_kernels::cpu::cores::count(),
            threads => threads as usize,
        }
    }
    /// The name of the kernels in use.
    pub fn kernels_name(&self) -> &'static str {
        match self.kernels {
            KernelBackend::Auto if self.device == ComputeDevice::Cpu => Isa::best().name(),
            forced => forced.as_str(),
        }
    }
}
