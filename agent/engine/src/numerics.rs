//! The numerics id of a worker. Workers with the same id continue each other's answers exactly.

use std::hint::black_box;

use izar_common::blob;
use izar_common::id::NumericsId;
use izar_common::manifest::{Kind, Manifest};
use izar_common::wire::agent::{Activations, Device, EngineOptions, Kernels, Quant};

/// How many arguments each function of the C library is tried with.
const PROBES: u16 = 4096;

/// Returns the id of everything that affects results to the last bit: the revision, the formats of
/// weights and cache, the operations and the C library. Our kernels give the same bits on every processor; the
/// results of the reference operations depend on its instruction set.
pub fn numerics(manifest: &Manifest, options: &EngineOptions) -> NumericsId {
    let (quant, cache) = (options.quant.as_str(), options.cache.as_str());
    let is_fast = options.kernels == Kernels::Auto && options.quant != Quant::F32;
    let operations = match (options.device, options.kernels) {
        (Device::Cpu, Kernels::Reference) => format!("reference {}", instructions()),
        (Device::Cpu, _) => format!("kernels {} {}", izar_kernels::KERNELS, options.activations),
        // Burn's products may round a row differently in another batch.
        (_, Kernels::Reference) => return NumericsId::SEVERAL,
        _ if izar_kernels::cuda::has_fallen_back() => return NumericsId::SEVERAL,
        // If the card cannot be opened, loading fails anyway.
        (card, _) => format!(
            "{} {}{}",
            izar_kernels::cuda::name(card).unwrap_or_default(),
            izar_kernels::CARD_KERNELS,
            if is_fast { " tensor cores" } else { "" }
        ),
    };
    let operations = match options.split {
        0 | 1 => operations,
        split => format!("{operations} split {split}"),
    };
    // Version 0.1.0 rounded most of ggml's types a second time.
    let operations = match (&manifest.kind, options.quant) {
        (Kind::Gguf, Quant::Int4 | Quant::Int8 | Quant::Native) => format!("{operations} kept"),
        _ => operations,
    };
    // It also gave int8 weights 16-bit activations, whatever the setting. int4 models can have such layers.
    let has_bytes = options.device == Device::Cpu
        && options.activations != Activations::Int16
        && matches!(options.quant, Quant::Int4 | Quant::Int8 | Quant::Native);
    let operations = match has_bytes {
        true => format!("{operations} bytes"),
        false => operations,
    };
    let revision = manifest.revision().to_string();
    NumericsId::of(&[&revision, quant, cache, &operations, &c_library()])
}

/// A digest of how the C library rounds. It computes the rotary angles, also for cards, and the sines of glibc 2.28
/// differ from those of 2.36. Its version would also separate the many that agree.
fn c_library() -> String {
    let results = (1..=PROBES).flat_map(|step| {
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
fn instructions() -> &'static str {
    let (avx512, avx2) = (
        is_x86_feature_detected!("avx512f"),
        is_x86_feature_detected!("avx2"),
    );
    match (avx512, avx2 && is_x86_feature_detected!("fma")) {
        (true, _) => "x86-64 avx512f",
        (_, true) => "x86-64 avx2 fma",
        _ => "x86-64",
    }
}
#[cfg(not(target_arch = "x86_64"))]
fn instructions() -> &'static str {
    std::env::consts::ARCH
}
