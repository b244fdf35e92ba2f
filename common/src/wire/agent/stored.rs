//! The encoding of [`EngineOptions`]. Its fields are frozen, so an external engine and drafting are
//! more variants of the kernels.

use serde::{Deserialize, Serialize};

use super::{Activations, CacheType, Device, EngineOptions, Kernels, Quant};
use crate::draft::Draft;
use crate::wire::Tagged;
use crate::wire::external::External;

#[derive(Serialize, Deserialize)]
pub struct Options {
    max_batch: u32,
    max_context: u32,
    threads: u32,
    device: Device,
    quant: Quant,
    activations: Activations,
    kernels: Backend,
    cache: CacheType,
    cache_bytes: u64,
    split: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Backend {
    Auto,
    Reference,
    Portable,
    Avx2,
    Avx512,
    External(Tagged<Box<External>>),
    Drafting(Tagged<Drafting>),
}

#[derive(Serialize, Deserialize)]
struct Drafting {
    kernels: Kernels,
    draft: Draft,
}

impl From<EngineOptions> for Options {
    fn from(options: EngineOptions) -> Self {
        let kernels = match (options.external, options.draft, options.kernels) {
            (Some(external), ..) => Backend::External(Tagged(external)),
            (None, Some(draft), kernels) => Backend::Drafting(Tagged(Drafting { kernels, draft })),
            (None, None, Kernels::Auto) => Backend::Auto,
            (None, None, Kernels::Reference) => Backend::Reference,
            (None, None, Kernels::Portable) => Backend::Portable,
            (None, None, Kernels::Avx2) => Backend::Avx2,
            (None, None, Kernels::Avx512) => Backend::Avx512,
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

impl From<Options> for EngineOptions {
    fn from(options: Options) -> Self {
        let (external, draft, kernels) = match options.kernels {
            Backend::External(external) => (Some(external.0), None, Kernels::Auto),
            Backend::Drafting(Tagged(Drafting { kernels, draft })) => (None, Some(draft), kernels),
            Backend::Auto => (None, None, Kernels::Auto),
            Backend::Reference => (None, None, Kernels::Reference),
            Backend::Portable => (None, None, Kernels::Portable),
            Backend::Avx2 => (None, None, Kernels::Avx2),
            Backend::Avx512 => (None, None, Kernels::Avx512),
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
