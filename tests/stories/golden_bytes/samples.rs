//! Values that several messages contain. Each field has a distinct value.

use izar_common::chat::{
    JobTask, OutputGrammar, PriorityClass, SamplingOptions, TokenUsage, WorkerJob,
};
use izar_common::health::gpu::{GpuHealthHold, RequiredGpuRepair};
use izar_common::id::{Hash, NodeRole, NumericsId, TurnId};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::prefix::PrefixCacheSketch;
use izar_common::tls::Revocation;
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization,
};

pub fn name<T: std::str::FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("{text} is a name"))
}

pub fn hash(byte: u8) -> Hash {
    Hash(std::array::from_fn(|i| byte.wrapping_add(i as u8)))
}

pub fn manifest(kind: ModelFormat) -> ModelManifest {
    let file = |name: &str, byte, bytes| ManifestFileEntry {
        name: name.into(),
        hash: hash(byte),
        bytes,
    };
    ModelManifest {
        name: "smollm2-135m".into(),
        kind,
        files: vec![file("model.gguf", 1, 98_000_000), file("more.gguf", 2, 5)],
        text: file("text.json", 3, 2_000_000),
        context: 8192,
        vocabulary: 49_152,
        architecture: "llama".into(),
        encryption: None,
    }
}

pub fn engine() -> EngineOptions {
    EngineOptions {
        split: 1,
        external: None,
        draft: None,
        is_calibrated: false,
        limits_rounding_loss: false,
        max_batch: 32,
        max_context: 4096,
        threads: 2,
        device: ComputeDevice::Cpu,
        quant: WeightQuantization::Int8,
        activations: ActivationPrecision::Int16,
        kernels: KernelBackend::Avx512,
        cache: KvCacheDtype::F32,
        cache_bytes: 1 << 30,
    }
}

pub fn job() -> WorkerJob {
    WorkerJob {
        turn: TurnId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
        choice: 1,
        attempt: 2,
        deployment: name("smollm2-135m"),
        revision: hash(4),
        task: JobTask::Answer,
        prompt: vec![1, 250, 251, 65_535, 65_536],
        delivered: vec![7, 8],
        sampling: SamplingOptions {
            temperature: 0.7,
            top_p: 0.95,
            top_k: 40,
            min_p: 0.05,
            repetition_penalty: 1.1,
            frequency_penalty: 0.5,
            presence_penalty: -0.5,
            logit_bias: vec![(7, -100.0), (70_000, 2.5)],
            logprobs: Some(20),
            echo: true,
            grammar: Some(OutputGrammar::JsonSchema(r#"{"type":"object"}"#.into())),
            seed: u64::MAX - 1,
            max_tokens: 100,
            ignore_eos: true,
            min_tokens: 5,
            stop_tokens: vec![9, 300],
            include_stop: true,
            bad_words: vec![vec![1, 2], vec![70_000]],
            allowed_tokens: vec![3, 4, 5],
        },
        cache_salt: std::array::from_fn(|i| 200 + i as u8),
        numerics: Some(NumericsId(0x0123_4567_89ab_cdef)),
        class: PriorityClass::Batch,
        sealed_request: b"sealed".to_vec(),
    }
}

pub fn usage() -> TokenUsage {
    TokenUsage {
        prompt_tokens: 300,
        cached_tokens: 256,
        completion_tokens: 70_000,
        ..TokenUsage::default()
    }
}

pub fn revocation() -> Revocation {
    Revocation {
        role: NodeRole::Controller,
        node: name("c1"),
        before_s: 1_795_521_600,
    }
}

pub fn sketch() -> PrefixCacheSketch {
    PrefixCacheSketch::with_size(2, &[[7; 16], std::array::from_fn(|i| i as u8)])
}

pub fn hold() -> GpuHealthHold {
    let gpu = name("gpu-8a5b");
    let reason = "Xid 54".into();
    let boot = "b7".into();
    GpuHealthHold {
        gpu,
        quarantined: true,
        reason,
        repair: RequiredGpuRepair::Replace,
        standing: true,
        boot,
    }
}
