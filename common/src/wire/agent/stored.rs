//! The encoding of [`EngineOptions`]. Its fields are frozen, so an external engine is one more variant
//! of the kernels that it replaces.

use serde::{Deserialize, Serialize};

use super::{Activations, CacheType, Device, EngineOptions, Kernels, Quant};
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
}

impl From<EngineOptions> for Options {
    fn from(options: EngineOptions) -> Self {
        let kernels = match (options.external, options.kernels) {
            (Some(external), _) => Backend::External(Tagged(external)),
            (None, Kernels::Auto) => Backend::Auto,
            (None, Kernels::Reference) => Backend::Reference,
            (None, Kernels::Portable) => Backend::Portable,
            (None, Kernels::Avx2) => Backend::Avx2,
            (None, Kernels::Avx512) => Backend::Avx512,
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
        let (external, kernels) = match options.kernels {
            Backend::External(external) => (Some(external.0), Kernels::Auto),
            Backend::Auto => (None, Kernels::Auto),
            Backend::Reference => (None, Kernels::Reference),
            Backend::Portable => (None, Kernels::Portable),
            Backend::Avx2 => (None, Kernels::Avx2),
            Backend::Avx512 => (None, Kernels::Avx512),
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
        }
    }
}
