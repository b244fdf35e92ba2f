//! The encoding of [`EngineOptions`]. Its fields are frozen, so an external engine, speculative decoding,
//! calibrated rounding and the limit on its loss are encoded as further variants of the field `kernels`.

use serde::{Deserialize, Serialize};

use super::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization,
};
use crate::draft::DraftMethod;
use crate::wire::Extensible;
use crate::wire::external::ExternalEngineSpec;

#[derive(Serialize, Deserialize)]
pub struct EncodedEngineOptions {
    max_batch: u32,
    max_context: u32,
    threads: u32,
    device: ComputeDevice,
    quant: WeightQuantization,
    activations: ActivationPrecision,
    kernels: WireEngineBackend,
    cache: KvCacheDtype,
    cache_bytes: u64,
    split: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WireEngineBackend {
    Auto,
    Reference,
    Portable,
    Avx2,
    Avx512,
    External(Extensible<Box<ExternalEngineSpec>>),
    Drafting(Extensible<BackendAndDraftMethod>),
    Calibrated(Extensible<CalibratedBackend>),
    #[serde(rename = "loss_limited")]
    LossLimited(Extensible<LossLimitedBackend>),
}

#[derive(Serialize, Deserialize)]
struct BackendAndDraftMethod {
    kernels: KernelBackend,
    draft: DraftMethod,
}

#[derive(Serialize, Deserialize)]
struct CalibratedBackend {
    kernels: KernelBackend,
    draft: Option<DraftMethod>,
}

#[derive(Serialize, Deserialize)]
struct LossLimitedBackend {
    kernels: KernelBackend,
    draft: Option<DraftMethod>,
    calibrated: bool,
}

impl From<EngineOptions> for EncodedEngineOptions {
    fn from(options: EngineOptions) -> Self {
        let kernels = match (options.external, options.draft, options.kernels) {
            (Some(external), ..) => WireEngineBackend::External(Extensible(external)),
            (None, draft, kernels) if options.limits_rounding_loss => {
                WireEngineBackend::LossLimited(Extensible(LossLimitedBackend {
                    kernels,
                    draft,
                    calibrated: options.is_calibrated,
                }))
            }
            (None, draft, kernels) if options.is_calibrated => {
                WireEngineBackend::Calibrated(Extensible(CalibratedBackend { kernels, draft }))
            }
            (None, Some(draft), kernels) => {
                WireEngineBackend::Drafting(Extensible(BackendAndDraftMethod { kernels, draft }))
            }
            (None, None, KernelBackend::Auto) => WireEngineBackend::Auto,
            (None, None, KernelBackend::Reference) => WireEngineBackend::Reference,
            (None, None, KernelBackend::Portable) => WireEngineBackend::Portable,
            (None, None, KernelBackend::Avx2) => WireEngineBackend::Avx2,
            (None, None, KernelBackend::Avx512) => WireEngineBackend::Avx512,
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
        let is_calibrated = match &options.kernels {
            WireEngineBackend::LossLimited(backend) => backend.calibrated,
            other => matches!(other, WireEngineBackend::Calibrated(_)),
        };
        let limits_rounding_loss = matches!(options.kernels, WireEngineBackend::LossLimited(_));
        let (external, draft, kernels) = match options.kernels {
            WireEngineBackend::External(external) => (Some(external.0), None, KernelBackend::Auto),
            WireEngineBackend::Drafting(Extensible(BackendAndDraftMethod { kernels, draft })) => {
                (None, Some(draft), kernels)
            }
            WireEngineBackend::Calibrated(Extensible(CalibratedBackend { kernels, draft }))
            | WireEngineBackend::LossLimited(Extensible(LossLimitedBackend {
                kernels,
                draft,
                ..
            })) => (None, draft, kernels),
            WireEngineBackend::Auto => (None, None, KernelBackend::Auto),
            WireEngineBackend::Reference => (None, None, KernelBackend::Reference),
            WireEngineBackend::Portable => (None, None, KernelBackend::Portable),
            WireEngineBackend::Avx2 => (None, None, KernelBackend::Avx2),
            WireEngineBackend::Avx512 => (None, None, KernelBackend::Avx512),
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
            is_calibrated,
            limits_rounding_loss,
        }
    }
}
