//! The types of format 0 that have changed since, and what each becomes.
//!
//! The order of fields and variants is the format. Types that are imported here have the same encoding
//! in both formats. Those that also appear in audit records refuse unknown fields, so that none is dropped.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::chat::{self, FinishReason, PriorityClass};
use izar_common::clock::{Hlc, utc_datetime};
use izar_common::id::{
    ApiKeyId, DeploymentId, Hash, NodeId, NumericsId, ProjectId, TenantId, TurnId, WorkerId,
};
use izar_common::manifest::{self, ManifestFileEntry, ModelFormat};
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization,
};
use izar_state::access::keys::FORMAT0_PEPPER_ID;
use izar_state::command::ControllerIncarnation;
use izar_state::turns::usage::CalendarDay;
use izar_state::turns::{self, IdempotencyHashes, TurnQuotaCheckInputs};
use izar_state::{ApiKeyCredential, ApiKeyStatus};
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// What `cache_bytes = 0` meant on every device in format 0. On an NVIDIA GPU it now means all free memory.
const FORMAT0_DEFAULT_KV_CACHE_BYTES: u64 = 512 << 20;
/// Format 0 did not record the HTTP status of a failed turn.
const FORMAT0_FAILED_TURN_HTTP_STATUS: u16 = 500;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Format0Tenant {
    pub id: TenantId,
    weight: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Format0Project {
    pub id: ProjectId,
    pub tenant: TenantId,
    class: PriorityClass,
    deadline_ms: u32,
    available: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Format0ApiKey {
    pub id: ApiKeyId,
    pub project: ProjectId,
    secret_hash: Hash,
    max_concurrent: u32,
    status: ApiKeyStatus,
    created: Hlc,
    note: String,
}

#[derive(Serialize, Deserialize)]
pub struct Format0Manifest {
    name: String,
    kind: ModelFormat,
    files: Vec<ManifestFileEntry>,
    text: ManifestFileEntry,
    context: u32,
    vocabulary: u32,
    architecture: String,
}

#[derive(Serialize, Deserialize)]
pub struct Format0Deployment {
    pub id: DeploymentId,
    revision: Hash,
    replicas: u32,
    engine: Format0EngineOptions,
    memory_bytes: u64,
    gpus: u32,
    labels: BTreeMap<String, String>,
    apart: bool,
}

#[derive(Serialize, Deserialize)]
struct Format0EngineOptions {
    max_batch: u32,
    max_context: u32,
    threads: u32,
    device: ComputeDevice,
    quant: WeightQuantization,
    activations: ActivationPrecision,
    kernels: KernelBackend,
    cache: KvCacheDtype,
    cache_bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Format0PlacementPlan {
    version: u64,
    workers: BTreeMap<WorkerId, Format0WorkerPlacement>,
}

#[derive(Serialize, Deserialize)]
struct Format0WorkerPlacement {
    deployment: DeploymentId,
    agent: NodeId,
    revision: Hash,
    engine: Format0EngineOptions,
    retiring_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Format0TurnOpening {
    pub turn: TurnId,
    tenant: TenantId,
    project: ProjectId,
    key: ApiKeyId,
    deployment: DeploymentId,
    revision: Hash,
    prompt_tokens: u32,
    max_tokens: u32,
    stream: bool,
    origin: ControllerIncarnation,
    once: Option<IdempotencyHashes>,
    provisional: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Format0TurnOutcome {
    Finished {
        finish: FinishReason,
        usage: Format0TokenUsage,
        inexact: bool,
        numerics: Option<NumericsId>,
    },
    Cancelled {
        usage: Format0TokenUsage,
    },
    Failed {
        reason: String,
        usage: Format0TokenUsage,
    },
    Abandoned,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Format0TokenUsage {
    prompt_tokens: u32,
    cached_tokens: u32,
    completion_tokens: u32,
}

impl From<Format0Tenant> for izar_state::Tenant {
    fn from(old: Format0Tenant) -> Self {
        Self {
            weight: old.weight,
            ..Self::new(old.id)
        }
    }
}

impl From<Format0Project> for izar_state::Project {
    fn from(old: Format0Project) -> Self {
        Self {
            class: old.class,
            deadline_ms: old.deadline_ms,
            available: old.available,
            ..Self::new(old.id, old.tenant)
        }
    }
}

impl Format0ApiKey {
    /// A bearer key without quotas or roles. `tenant` is that of its project.
    pub fn convert(self, tenant: TenantId) -> izar_state::ApiKey {
        izar_state::ApiKey {
            id: self.id,
            tenant,
            project: self.project,
            credential: ApiKeyCredential::Bearer {
                secret_hash: self.secret_hash,
                pepper: FORMAT0_PEPPER_ID,
            },
            policy: Default::default(),
            max_concurrent: self.max_concurrent,
            status: self.status,
            created: self.created,
            note: self.note,
            roles: BTreeSet::new(),
        }
    }
}

impl From<Format0Manifest> for manifest::ModelManifest {
    fn from(old: Format0Manifest) -> Self {
        Self {
            name: old.name,
            kind: old.kind,
            files: old.files,
            text: old.text,
            context: old.context,
            vocabulary: old.vocabulary,
            architecture: old.architecture,
            encryption: None,
        }
    }
}

impl From<Format0Deployment> for izar_state::Deployment {
    fn from(old: Format0Deployment) -> Self {
        Self {
            id: old.id,
            revision: old.revision,
            replicas: old.replicas,
            engine: old.engine.into(),
            constraints: izar_state::PlacementConstraints {
                memory_bytes: old.memory_bytes,
                gpus: old.gpus,
                labels: old.labels,
                apart: old.apart,
                sites: BTreeSet::new(),
            },
            sampling: Default::default(),
        }
    }
}

impl From<Format0EngineOptions> for EngineOptions {
    fn from(old: Format0EngineOptions) -> Self {
        let cache_bytes = match (old.cache_bytes, old.device) {
            (0, ComputeDevice::Cuda(_)) => FORMAT0_DEFAULT_KV_CACHE_BYTES,
            (bytes, _) => bytes,
        };
        Self {
            external: None,
            draft: None,
            is_calibrated: false,
            limits_rounding_loss: false,
            max_batch: old.max_batch,
            max_context: old.max_context,
            threads: old.threads,
            device: old.device,
            quant: old.quant,
            activations: old.activations,
            kernels: old.kernels,
            cache: old.cache,
            cache_bytes,
            split: 1,
        }
    }
}

impl From<Format0PlacementPlan> for izar_state::PlacementPlan {
    fn from(old: Format0PlacementPlan) -> Self {
        let workers = old.workers.into_iter();
        Self {
            version: old.version,
            workers: workers
                .map(|(id, placement)| (id, placement.into()))
                .collect(),
        }
    }
}

impl From<Format0WorkerPlacement> for izar_state::WorkerPlacement {
    fn from(old: Format0WorkerPlacement) -> Self {
        Self {
            deployment: old.deployment,
            agent: old.agent,
            revision: old.revision,
            engine: old.engine.into(),
            retiring_ms: old.retiring_ms,
        }
    }
}

impl From<Format0TurnOpening> for turns::TurnOpening {
    fn from(old: Format0TurnOpening) -> Self {
        // Migrated tenants count their days in UTC.
        let days = old.turn.ms() / DAY_MS;
        let date = utc_datetime(old.turn.ms()).date();
        let admission_terms = TurnQuotaCheckInputs {
            day: CalendarDay(
                date.year() as u32 * 10_000 + date.month() as u32 * 100 + date.day() as u32,
            ),
            day_began_ms: days * DAY_MS,
            tokens: u64::from(old.prompt_tokens) + u64::from(old.max_tokens),
            ..TurnQuotaCheckInputs::default()
        };
        Self {
            turn: old.turn,
            tenant: old.tenant,
            project: old.project,
            key: old.key,
            deployment: old.deployment,
            revision: old.revision,
            prompt_tokens: old.prompt_tokens,
            max_tokens: old.max_tokens,
            stream: old.stream,
            origin: old.origin,
            idempotency: old.once,
            provisional: old.provisional,
            admission_terms,
            details: Box::default(),
        }
    }
}

impl From<Format0TurnOutcome> for turns::TurnOutcome {
    fn from(old: Format0TurnOutcome) -> Self {
        let answer_details = Box::default();
        match old {
            Format0TurnOutcome::Finished {
                finish,
                usage,
                inexact,
                numerics,
            } => Self::Finished {
                finish,
                usage: usage.into(),
                inexact,
                numerics,
                details: answer_details,
            },
            Format0TurnOutcome::Cancelled { usage } => Self::Cancelled {
                usage: usage.into(),
                details: answer_details,
            },
            Format0TurnOutcome::Failed { reason, usage } => Self::Failed {
                reason,
                status: FORMAT0_FAILED_TURN_HTTP_STATUS,
                usage: usage.into(),
                details: answer_details,
            },
            Format0TurnOutcome::Abandoned => Self::Abandoned,
        }
    }
}

impl From<Format0TokenUsage> for chat::TokenUsage {
    fn from(old: Format0TokenUsage) -> Self {
        Self {
            prompt_tokens: old.prompt_tokens,
            cached_tokens: old.cached_tokens,
            completion_tokens: old.completion_tokens,
            ..Self::default()
        }
    }
}
