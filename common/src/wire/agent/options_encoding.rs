//! The encoding of [`EngineOptions`]. Its fields are frozen, so an external engine and speculative decoding are encoded
//! as further variants of the field `kernels`.

use serde::{Deserialize, Serialize};

use super::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization,
};
use crate::draft::DraftMethod;
use crate::wire::Tagged;
use crate::wire::external::ExternalEngineSpec;

#[derive(Serialize, Deserialize)]
pub struct EncodedEngineOptions {
    max_batch: u32,
    max_context: u32,
    threads: u32,
    device: ComputeDevice,
    quant: WeightQuantization,
    activations: ActivationPrecision,
    kernels: EncodedBackend,
    cache: KvCacheDtype,
    cache_bytes: u64,
    split: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EncodedBackend {
    Auto,
    Reference,
    Portable,
    Avx2,
    Avx512,
    External(Tagged<Box<ExternalEngineSpec>>),
    Drafting(Tagged<KernelsWithDraft>),
}

#[derive(Serialize, Deserialize)]
struct KernelsWithDraft {
    kernels: KernelBackend,
    draft: DraftMethod,
}

impl From<EngineOptions> for EncodedEngineOptions {
    fn from(options: EngineOptions) -> Self {
        let kernels = match (options.external, options.draft, options.kernels) {
            (Some(external), ..) => EncodedBackend::External(Tagged(external)),
            (None, Some(draft), kernels) => {
                EncodedBackend::Drafting(Tagged(KernelsWithDraft { kernels, draft }))
            }
            (None, None, KernelBackend::Auto) => EncodedBackend::Auto,
            (None, None, KernelBackend::Reference) => EncodedBackend::Reference,
            (None, None, KernelBackend::Portable) => EncodedBackend::Portable,
            (None, None, KernelBackend::Avx2) => EncodedBackend::Avx2,
            (None, None, KernelBackend::Avx512) => EncodedBackend::Avx512,
        };
        Self {
            max_batch: options.max_batch,
            max_context: options.max_context,
            threads: options.threads,
            device: options.device,
            quant: options.quant,
            activations: options.activations,
            kernels,
            cache: options.cache,
            cache_bytes: options.cache_bytes,
            split: options.split,
        }
    }
}

impl From<EncodedEngineOptions> for EngineOptions {
    fn from(options: EncodedEngineOptions) -> Self {
        let (external, draft, kernels) = match options.kernels {
            EncodedBackend::External(external) => (Some(external.0), None, KernelBackend::Auto),
            EncodedBackend::Drafting(Tagged(KernelsWithDraft { kernels, draft })) => {
                (None, Some(draft), kernels)
            }
            EncodedBackend::Auto => (None, None, KernelBackend::Auto),
            EncodedBackend::Reference => (None, None, KernelBackend::Reference),
            EncodedBackend::Portable => (None, None, KernelBackend::Portable),
            EncodedBackend::Avx2 => (None, None, KernelBackend::Avx2),
            EncodedBackend::Avx512 => (None, None, KernelBackend::Avx512),
        };
        Self {
            max_batch: options.max_batch,
            max_context: options.max_context,
            threads: options.threads,
            device: options.device,
            quant: options.quant,
            activations: options.activations,
            kernels,
            cache: options.cache,
            cache_bytes: options.cache_bytes,
            split: options.split,
            external,
            draft,
        }
    }
}
