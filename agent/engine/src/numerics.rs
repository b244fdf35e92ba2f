//! The numerics id of a worker. Workers with the same id continue each other's answers exactly.

use std::hint::black_box;

use izar_common::blob;
use izar_common::id::NumericsId;
use izar_common::manifest::{ModelFormat, ModelManifest};
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, WeightQuantization,
};

/// How many arguments each function of the C library is tried with.
const LIBM_PROBE_COUNT: u16 = 4096;

/// Returns the id of everything that affects results to the last bit: the revision, the formats of
/// weights and cache, the importance matrix that rounded the weights, the operations and the C library. Our kernels
/// give the same bits on every processor; the results of the reference operations depend on its instruction set.
pub fn numerics_id(
    manifest: &ModelManifest,
    options: &EngineOptions,
    importance_digest: Option<&str>,
) -> NumericsId {
    let quant = options.quant.as_str();
    let cache = options.cache.as_str();
    let uses_tensor_cores =
        options.kernels == KernelBackend::Auto && options.quant != WeightQuantization::F32;
    let operations = match (options.device, options.kernels) {
        (ComputeDevice::Cpu, KernelBackend::Reference) => {
            format!("reference {}", instruction_set())
        }
        (ComputeDevice::Cpu, _) => format!(
            "kernels {} {}",
            izar_kernels::CPU_KERNELS_VERSION,
            options.activations
        ),
        // Burn's matmuls may round a row differently in another batch.
        (_, KernelBackend::Reference) => return NumericsId::NOT_REPRODUCIBLE,
        _ if izar_kernels::cuda::has_fallen_back() => return NumericsId::NOT_REPRODUCIBLE,
        // If the GPU cannot be opened, loading fails anyway.
        (gpu, _) => format!(
            "{} {}{}",
            izar_kernels::cuda::gpu_name(gpu).unwrap_or_default(),
            izar_kernels::GPU_KERNELS_VERSION,
            if uses_tensor_cores {
                " tensor cores"
            } else {
                ""
            }
        ),
    };
    let operations = match options.split {
        0 | 1 => operations,
        split => format!("{operations} split {split}"),
    };
    // Version 0.1.0 quantized most of ggml's types a second time.
    let operations = match (&manifest.kind, options.quant) {
        (
            ModelFormat::Gguf,
            WeightQuantization::Int4 | WeightQuantization::Int8 | WeightQuantization::Native,
        ) => format!("{operations} kept"),
        _ => operations,
    };
    // Version 0.1.0 also gave int8 weights 16-bit activations, whatever the setting. int4 models can have such layers.
    let has_int8_activations = options.device == ComputeDevice::Cpu
        && options.activations != ActivationPrecision::Int16
        && matches!(
            options.quant,
            WeightQuantization::Int4 | WeightQuantization::Int8 | WeightQuantization::Native
        );
    let operations = if has_int8_activations {
        format!("{operations} bytes")
    } else {
        operations
    };
    let operations = match importance_digest {
        Some(digest) => format!("{operations} calibrated {digest}"),
        None => operations,
    };
    let revision = manifest.revision().to_string();
    NumericsId::of(&[&revision, quant, cache, &operations, &libm_digest()])
}

/// A digest of how the C library rounds. It computes the rotary angles, also for GPUs, and the sines of glibc 2.28
/// differ from those of 2.36. Its version would also separate the many that agree.
pub fn libm_digest() -> String {
    let results = (1..=LIBM_PROBE_COUNT).flat_map(|step| {
        // The compiler must not compute these itself.
        let x = black_box(f32::from(step) / 409.0);
        let (sine, cosine) = (x * x * x).sin_cos();
        [
            sine,
            cosine,
            (-x).exp(),
            x.exp2(),
            x.ln(),
            x.ln_1p(),
            x.powf(x),
            x.tanh(),
        ]
    });
    blob::hash(&Vec::from_iter(results.flat_map(f32::to_le_bytes))).to_string()
}

#[cfg(target_arch = "x86_64")]
fn instruction_set() -> &'static str {
    let avx512 = is_x86_feature_detected!("avx512f");
    let avx2 = is_x86_feature_detected!("avx2");
    match (avx512, avx2 && is_x86_feature_detected!("fma")) {
        (true, _) => "x86-64 avx512f",
        (_, true) => "x86-64 avx2 fma",
        _ => "x86-64",
    }
}
#[cfg(not(target_arch = "x86_64"))]
fn instruction_set() -> &'static str {
    std::env::consts::ARCH
}
