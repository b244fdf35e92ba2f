//! Messages between a controller and an agent: reports, complete assignments, and a stream for each
//! job.

mod options_encoding;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::external::{ExternalEngineOffers, ExternalEngineSpec, MultiNodeGroup};
use super::{Extensible, WireMessage};
use crate::chat::{JobEvent, MAX_SEALED_REQUEST_BYTES, WorkerJob};
use crate::draft::DraftMethod;
use crate::health::gpu::{GpuHealthHold, GpuRepairOrder};
use crate::health::{AgentReport, AssignmentGeneration, MachineStatus};
use crate::id::{DeploymentId, Hash, NumericsId, TurnId, WorkerId};
use crate::manifest::{ManifestFileEntry, ModelManifest};
use crate::prefix::PrefixCacheSketch;
use crate::seal::DataKey;
use crate::tls::Revocation;

/// From an agent, on its session stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AgentToController {
    /// Boxed, because it is much larger than the other variants.
    Report(Box<AgentReport>),
    /// Which prompt prefixes a worker has cached. Separate from reports, which are sent many times
    /// a second: a sketch is sent once, and again when it changes.
    Sketch {
        worker: WorkerId,
        sketch: PrefixCacheSketch,
    },
    /// The state of the agent's machine: sent at the start and after changes, at most once a
    /// minute.
    Machine(MachineStatus),
    /// Sent after a report that names the worker, and again when it changes.
    FellBack(Extensible<KernelFallbacks>),
    /// Sent once it is known, and again when it changes.
    Cards(Extensible<CudaInventory>),
    /// Sent after a report. Reports alone miss the jobs that begin and end between two of them.
    Used(Extensible<WorkersUsedSinceReport>),
    /// Sent before the first report, if the agent has external engines.
    Engines(Extensible<ExternalEngineOffers>),
    /// Sent when it changes.
    Troubles(Extensible<AgentIncidents>),
    /// Sent when it changes.
    ModelDisk(Extensible<ModelDiskUsage>),
    Faults(Extensible<super::faults::WorkerFaultReport>),
    /// Sent when it changes.
    Threads(Extensible<ThreadAllotmentsByWorker>),
    Work(Extensible<super::work::AgentWorkReport>),
    Loading(Extensible<super::loading::AgentLoadingReport>),
}
impl WireMessage for AgentToController {
    const MESSAGE_TYPE: u16 = 16;
    const MAX_PAYLOAD_BYTES: usize = 1 << 20;
}

/// What is wrong on an agent, in sentences for operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentIncidents {
    pub panics: Vec<String>,
    pub damage: Vec<String>,
}

/// The disk on which an agent keeps model files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelDiskUsage {
    /// How many more bytes models may use; `None` if the file system reports no size.
    pub spare_bytes: Option<u64>,
    /// The bytes that the agent has of each file, by [`Hash::short`].
    pub files: BTreeMap<u64, u64>,
}

impl ModelDiskUsage {
    /// The most files that are listed, so that they fit a frame.
    pub const MAX_LISTED_FILES: usize = 40_000;

    /// How many bytes of these files the agent still has to fetch. Each file counts once.
    pub fn missing_bytes<'a>(&self, files: impl IntoIterator<Item = &'a ManifestFileEntry>) -> u64 {
        let sizes = files
            .into_iter()
            .map(|file| (file.hash.short(), file.bytes));
        let missing = |(id, bytes): (u64, u64)| {
            bytes.saturating_sub(self.files.get(&id).copied().unwrap_or(0))
        };
        BTreeMap::from_iter(sizes).into_iter().map(missing).sum()
    }
}

/// The threads of an agent's workers that compute on CPUs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadAllotmentsByWorker {
    pub workers: BTreeMap<WorkerId, WorkerThreadAllotment>,
}

/// The threads that compute for a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkerThreadAllotment {
    pub count: u32,
    /// It uses fewer while other workers of its agent are busy.
    pub shared: bool,
}

/// The fast paths that a worker has replaced with slower kernels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelFallbacks {
    pub worker: WorkerId,
    /// One for each fall-back of its current process; none after that has ended.
    pub reasons: Vec<String>,
}

/// The NVIDIA GPUs that an agent's workers can use. NVML may show more, or be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CudaInventory {
    /// Whether the program has found CUDA's driver. If not, the server may simply have no GPU.
    pub has_driver: bool,
    /// Each GPU by CUDA's number, or why it is unusable. A single error may apply to all.
    pub cards: Vec<Result<CudaDeviceDescription, String>>,
    /// Why a model cannot be split over them.
    pub split_problem: Option<String>,
}

/// A GPU as CUDA describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CudaDeviceDescription {
    pub name: String,
    pub memory_bytes: u64,
}

impl CudaInventory {
    /// No GPU can be used.
    pub fn unusable(reason: String) -> Self {
        Self {
            has_driver: false,
            cards: vec![Err(reason)],
            split_problem: None,
        }
    }
}

/// The workers that were given a job since the last such message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkersUsedSinceReport {
    pub workers: Vec<WorkerId>,
}

/// From a controller, on an agent's session stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ControllerToAgent {
    Assignment(AgentAssignment),
    /// The secret with which the agent opens its tripwire: a TCP connection to the same address and
    /// port as this session. The kernel closes it as soon as the agent's process dies.
    Tripwire([u8; 16]),
    /// All revoked certificates, which the agent must refuse. Sent first on every session, and
    /// after each change.
    Revoked(Vec<Revocation>),
    /// The site's controllers. Sent on every session, and after each change.
    Controllers(Extensible<super::peer::ControllerAddressList>),
    /// An operator wants unused model files deleted.
    Prune(Extensible<PruneModelFiles>),
}
impl WireMessage for ControllerToAgent {
    const MESSAGE_TYPE: u16 = 17;
    const MAX_PAYLOAD_BYTES: usize = 4 << 20;
}

/// What stays when an agent deletes model files, besides the files of its workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneModelFiles {
    /// By [`Hash::short`].
    pub keep: BTreeSet<u64>,
}

/// From an agent that is about to load an encrypted model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelKeyRequest {
    pub revision: Hash,
}
impl WireMessage for ModelKeyRequest {
    const MESSAGE_TYPE: u16 = 26;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// The model's key, or why the agent cannot have it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelKeyResponse(pub Result<DataKey, String>);
impl WireMessage for ModelKeyResponse {
    const MESSAGE_TYPE: u16 = 27;
    const MAX_PAYLOAD_BYTES: usize = 4 << 10;
}

/// Everything that an agent should run. Always the complete list: the agent compares it with what
/// is running.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentAssignment {
    pub generation: AssignmentGeneration,
    pub workers: Vec<WorkerSpec>,
    /// Restrictions on the agent's GPUs that controllers remember.
    pub holds: Vec<GpuHealthHold>,
    /// The repair that the agent should carry out on its GPUs.
    pub order: Option<GpuRepairOrder>,
    /// The files of all registered models, as sorted [`Hash::short`] values. Any other file that
    /// the agent has belongs to a removed model.
    pub files: Vec<u64>,
}

/// One worker that an agent should run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerSpec {
    pub worker: WorkerId,
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub manifest: ModelManifest,
    pub engine: EngineOptions,
}

/// How a worker's engine runs its model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    from = "options_encoding::EncodedEngineOptions",
    into = "options_encoding::EncodedEngineOptions"
)]
pub struct EngineOptions {
    /// The most sequences in a step. Default 32.
    pub max_batch: u32,
    /// The most tokens of prompt and answer together; 0 means the model's context length.
    pub max_context: u32,
    /// Number of threads; 0 lets the agent decide.
    pub threads: u32,
    /// The device that stores the model and computes it. Default: the CPU.
    pub device: ComputeDevice,
    /// Format of the weights in memory. A new deployment gets the best that fits.
    pub quant: WeightQuantization,
    /// Precision of activations that are multiplied with integer weights. Default auto.
    pub activations: ActivationPrecision,
    /// The kernels that compute the model. Default auto.
    pub kernels: KernelBackend,
    /// Format of cached keys and values. Default f16.
    pub cache: KvCacheDtype,
    /// Memory for keys and values; 0 means [`DEFAULT_KV_CACHE_BYTES`], or on an NVIDIA GPU all that is left.
    pub cache_bytes: u64,
    /// The number of processes or GPUs that each compute a part of the model. Default 1.
    pub split: u32,
    /// The program that computes instead of Izar's own kernels. It chooses its own formats.
    pub external: Option<Box<ExternalEngineSpec>>,
    /// What proposes tokens. Never set for an external engine.
    pub draft: Option<DraftMethod>,
    /// Whether rounding to four bits weights each input by its size on a calibration text. Only for language models
    /// with `int4` or `int4-experts`.
    pub is_calibrated: bool,
    /// Whether a worker refuses to start if rounding loses too much of a matrix. Otherwise it warns, so that a
    /// deployment from before feature level 6 keeps its answers. Never set for an external engine.
    pub limits_rounding_loss: bool,
}

/// The size that `cache_bytes` 0 stands for: 512 MiB.
pub const DEFAULT_KV_CACHE_BYTES: u64 = 512 << 20;

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            max_batch: 32,
            max_context: 0,
            threads: 0,
            device: ComputeDevice::Cpu,
            quant: WeightQuantization::Int4,
            activations: ActivationPrecision::Auto,
            kernels: KernelBackend::Auto,
            cache: KvCacheDtype::F16,
            cache_bytes: 0,
            split: 1,
            external: None,
            draft: None,
            is_calibrated: false,
            limits_rounding_loss: false,
        }
    }
}

impl EngineOptions {
    /// Memory for keys and values, with the default applied. 0 means what is left of the GPU.
    pub fn kv_cache_budget(&self) -> u64 {
        match (self.cache_bytes, self.device) {
            (0, ComputeDevice::Cpu | ComputeDevice::Wgpu) => DEFAULT_KV_CACHE_BYTES,
            (bytes, _) => bytes,
        }
    }

    /// CUDA's numbers of the GPUs that a worker uses: its device and, if it is split, the next ones.
    pub fn gpus(&self) -> std::ops::Range<u16> {
        match self.device {
            ComputeDevice::Cuda(first) => first..first.saturating_add(self.split.max(1) as u16),
            ComputeDevice::Cpu | ComputeDevice::Wgpu | ComputeDevice::AnyCuda => 0..0,
        }
    }

    /// Whether two workers run a model in the same way, even if on different GPUs.
    pub fn equals_ignoring_placement(&self, other: &Self) -> bool {
        let device = if self.device.is_cuda() && other.device.is_cuda() {
            other.device
        } else {
            self.device
        };
        let without_placement = |engine: &Self, device| Self {
            device,
            external: engine
                .external
                .as_ref()
                .map(|external| Box::new(external.without_placement())),
            draft: engine.draft.clone(),
            ..*engine
        };
        without_placement(self, device) == without_placement(other, other.device)
    }

    /// The number of servers of each replica.
    pub fn nodes(&self) -> u32 {
        self.external.as_ref().map_or(1, |external| external.nodes)
    }

    /// Set for a worker on several servers.
    pub fn group(&self) -> Option<&MultiNodeGroup> {
        self.external.as_ref()?.group.as_deref()
    }

    /// Whether the engine is a server that Izar does not start.
    pub fn is_attached(&self) -> bool {
        self.external
            .as_ref()
            .is_some_and(|external| external.attached)
    }

    /// Whether the checkpoint's draft layers are loaded.
    pub fn uses_draft_layers(&self) -> bool {
        self.draft == Some(DraftMethod::Mtp)
    }

    /// The revision of the draft model, if there is one.
    pub fn draft_model(&self) -> Option<Hash> {
        match self.draft {
            Some(DraftMethod::Model { revision, .. }) => Some(revision),
            _ => None,
        }
    }

    /// The revisions that a worker of `base_revision` loads: that one, and its draft model's.
    pub fn revisions(&self, base_revision: Hash) -> impl Iterator<Item = Hash> + use<> {
        std::iter::once(base_revision).chain(self.draft_model())
    }

    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        if self.limits_rounding_loss {
            super::level::FEATURE_LEVEL_6
        } else {
            super::level::FEATURE_LEVEL_5
        }
    }

    /// `is_calibrated`, in the operator's words.
    pub fn rounding(&self) -> WeightRounding {
        if self.is_calibrated {
            WeightRounding::Calibrated
        } else {
            WeightRounding::Plain
        }
    }

    /// Checks that the device supports the other options.
    pub fn check(&self) -> Result<(), String> {
        if let Some(external) = &self.external {
            return external.check();
        }
        let device = self.device;
        let kernels = self.kernels;
        let has_gpu_kernels = device != ComputeDevice::Cpu && kernels != KernelBackend::Reference;
        if device != ComputeDevice::Cpu
            && matches!(kernels, KernelBackend::Avx2 | KernelBackend::Avx512)
        {
            Err(format!(
                "kernels: {kernels} run on a CPU, not on {device}; use auto"
            ))
        } else if self.quant == WeightQuantization::Native && !has_gpu_kernels {
            Err("quant: native needs the kernels of a card; use f16, int8 or int4".into())
        } else if self.cache == KvCacheDtype::Bf16
            && (!has_gpu_kernels || device == ComputeDevice::Wgpu)
        {
            Err("cache_type: bf16 needs the kernels of an NVIDIA card; use f16".into())
        } else if self.split > 1 && device != ComputeDevice::Cpu && !has_gpu_kernels {
            Err("split: the reference kernels use a single card; use kernels auto".into())
        } else {
            Ok(())
        }
    }
}

/// Defines an enum whose variants are single words in JSON and on command lines.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)* }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[schemars(description = "")]
        $(#[$doc])*
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $word)] $variant,)*
        }
        impl $name {
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
        impl FromStr for $name {
            type Err = UnknownOptionValue;
            fn from_str(word: &str) -> Result<Self, UnknownOptionValue> {
                match word {
                    $($word => Ok(Self::$variant),)*
                    _ => Err(UnknownOptionValue { word: word.to_owned(), known: [$($word),*].join(", ") }),
                }
            }
        }
    };
}

/// The device that runs a model: `cpu`, or `cuda:0` for the first NVIDIA card that the worker sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub enum ComputeDevice {
    Cpu,
    Cuda(u16),
    /// The kernels for cards, through Vulkan. For trying and testing them without a card.
    Wgpu,
    /// `cuda`: the planner chooses the cards. Only deployments have it, never a plan or a worker.
    AnyCuda,
}

impl ComputeDevice {
    pub fn is_cuda(self) -> bool {
        matches!(self, Self::Cuda(_) | Self::AnyCuda)
    }
}

impl fmt::Display for ComputeDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu => f.write_str("cpu"),
            Self::Cuda(index) => write!(f, "cuda:{index}"),
            Self::Wgpu => f.write_str("wgpu"),
            Self::AnyCuda => f.write_str("cuda"),
        }
    }
}

impl FromStr for ComputeDevice {
    type Err = UnknownOptionValue;
    fn from_str(word: &str) -> Result<Self, UnknownOptionValue> {
        let cuda = || word.strip_prefix("cuda:")?.parse().ok().map(Self::Cuda);
        match word {
            "cpu" => Some(Self::Cpu),
            "wgpu" => Some(Self::Wgpu),
            "cuda" => Some(Self::AnyCuda),
            _ => cuda(),
        }
        .ok_or_else(|| UnknownOptionValue {
            word: word.to_owned(),
            known: "cpu, wgpu, cuda, cuda:0, cuda:1, …".to_owned(),
        })
    }
}

impl TryFrom<String> for ComputeDevice {
    type Error = UnknownOptionValue;
    fn try_from(word: String) -> Result<Self, UnknownOptionValue> {
        word.parse()
    }
}

impl From<ComputeDevice> for String {
    fn from(device: ComputeDevice) -> Self {
        device.to_string()
    }
}

/// The option does not accept this word.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` is not one of {known}")]
pub struct UnknownOptionValue {
    word: String,
    known: String,
}

words! {
    /// Format of weights in memory. Smaller formats are faster and less exact.
    WeightQuantization {
        F32 = "f32",
        F16 = "f16",
        Int8 = "int8",
        Int4 = "int4",
        /// For embeddings: nearly as exact as f32 and faster.
        Int16 = "int16",
        /// On a GPU: each tensor as the checkpoint has it, such as bf16, FP8 or FP4.
        Native = "native",
        /// For a mixture of experts: routed experts as in int4, and everything else as in int8.
        Int4Experts = "int4-experts",
    }
}

impl WeightQuantization {
    /// Whether this is `int4` or `int4-experts`.
    pub fn has_four_bits(self) -> bool {
        matches!(self, Self::Int4 | Self::Int4Experts)
    }
}

words! {
    /// How weights are rounded to four bits.
    WeightRounding {
        /// Most exactly where a calibration text gives the largest inputs.
        Calibrated = "calibrated",
        /// As if all inputs mattered equally.
        Plain = "plain",
    }
}
words! {
    /// Precision of activations for integer weights. 16 bits nearly halve the speed
    /// of large batches, hardly slow down a single stream, and leave a negligible error.
    ActivationPrecision {
        /// 8 bits.
        Auto = "auto",
        Int8 = "int8",
        Int16 = "int16",
    }
}
words! {
    /// The kernels that compute a model.
    KernelBackend {
        /// The fastest kernels that the processor supports.
        Auto = "auto",
        /// Burn's own operations, the reference for all others.
        Reference = "reference",
        /// Plain Rust for any processor. On a GPU: no tensor cores.
        Portable = "portable",
        Avx2 = "avx2",
        /// AVX-512 with VNNI.
        Avx512 = "avx512",
    }
}
words! {
    /// Format of cached keys and values.
    KvCacheDtype {
        F16 = "f16",
        F32 = "f32",
        /// On an NVIDIA GPU, for models whose keys exceed the range of f16.
        Bf16 = "bf16",
    }
}

/// The first frame of a job stream, after `StreamKind::Job`. The controller cancels by resetting the
/// stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SubmitJob {
    /// The worker that the scheduler selected.
    pub worker: WorkerId,
    pub job: WorkerJob,
}
impl WireMessage for SubmitJob {
    const MESSAGE_TYPE: u16 = 18;
    /// A prompt of a million tokens with up to five bytes each, plus some room.
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// How long a job runs on after its last reader has detached, and how long an answer that nobody reads is kept after
/// its job.
pub const JOB_TAKEOVER_GRACE_PERIOD: std::time::Duration = std::time::Duration::from_secs(30);

/// The first frame of a stream that takes over the answer of another controller's job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeJobRequest {
    pub turn: TurnId,
    pub choice: u32,
}
impl WireMessage for ResumeJobRequest {
    const MESSAGE_TYPE: u16 = 20;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// The agent's reply. After `Found`, the job's events follow from the beginning of the answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResumeJobResponse {
    Found {
        worker: WorkerId,
        /// The numerics that computed the answer so far, if the worker reported them.
        numerics: Option<NumericsId>,
    },
    Missing,
}
impl WireMessage for ResumeJobResponse {
    const MESSAGE_TYPE: u16 = 21;
    const MAX_PAYLOAD_BYTES: usize = 256;
}

/// The first frame of a stream that asks for the request of another controller's turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRequestLookup {
    pub turn: TurnId,
}
impl WireMessage for SealedRequestLookup {
    const MESSAGE_TYPE: u16 = 24;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// The response, and the stream's only frame: the sealed request of the turn's jobs, if the agent has one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchSealedRequestResponse {
    #[serde(rename = "capsule")]
    pub sealed_request: Option<Vec<u8>>,
}
impl WireMessage for FetchSealedRequestResponse {
    const MESSAGE_TYPE: u16 = 25;
    const MAX_PAYLOAD_BYTES: usize = MAX_SEALED_REQUEST_BYTES + 64;
}

/// The frames that a job stream returns; the last one is `Done` or `Failed`.
impl WireMessage for JobEvent {
    const MESSAGE_TYPE: u16 = 19;
    const MAX_PAYLOAD_BYTES: usize = crate::tune::MAX_ADAPTER_PART_BYTES + 64;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_the_same_names_everywhere() {
        for word in ["f32", "f16", "int8", "int4", "int16", "int4-experts"] {
            let quant: WeightQuantization = word.parse().unwrap();
            assert_eq!(
                (quant.to_string(), serde_json::to_value(quant).unwrap()),
                (word.to_owned(), word.into())
            );
        }
        assert_eq!(
            "int5"
                .parse::<WeightQuantization>()
                .unwrap_err()
                .to_string(),
            "`int5` is not one of f32, f16, int8, int4, int16, native, int4-experts"
        );
        assert_eq!(
            "sse"
                .parse::<KernelBackend>()
                .unwrap_err()
                .to_string()
                .matches(',')
                .count(),
            4
        );
        assert!("F16".parse::<KvCacheDtype>().is_err());
        for (word, device) in [
            ("cpu", ComputeDevice::Cpu),
            ("cuda:0", ComputeDevice::Cuda(0)),
            ("cuda:11", ComputeDevice::Cuda(11)),
            ("wgpu", ComputeDevice::Wgpu),
            ("cuda", ComputeDevice::AnyCuda),
        ] {
            assert_eq!(
                (word.parse(), device.to_string()),
                (Ok(device), word.to_owned())
            );
            assert_eq!(
                serde_json::from_value::<ComputeDevice>(word.into()).unwrap(),
                device
            );
        }
        let unknown = |word: &str| word.parse::<ComputeDevice>().unwrap_err().to_string();
        assert_eq!(
            unknown("gpu"),
            "`gpu` is not one of cpu, wgpu, cuda, cuda:0, cuda:1, …"
        );
        assert!(unknown("cuda:-1").contains("cuda:-1") && unknown("cuda:").contains("`cuda:`"));
    }

    #[test]
    fn a_cache_budget_of_0_means_the_default() {
        assert_eq!(
            EngineOptions::default().kv_cache_budget(),
            DEFAULT_KV_CACHE_BYTES
        );
        assert_eq!(
            EngineOptions {
                cache_bytes: 5,
                ..EngineOptions::default()
            }
            .kv_cache_budget(),
            5
        );
    }
}
