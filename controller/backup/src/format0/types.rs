//! The types of format 0 that have changed since, and what each becomes.
//!
//! The order of fields and variants is the format. Types that are imported here have the same encoding
//! in both formats. Those that also appear in audit records refuse unknown fields, so that none is dropped.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::chat::{self, Class, Finish};
use izar_common::clock::{Hlc, civil};
use izar_common::id::{
    DeploymentId, Hash, KeyId, NodeId, NumericsId, ProjectId, TenantId, TurnId, WorkerId,
};
use izar_common::manifest::{self, File, Kind};
use izar_common::wire::agent::{Activations, CacheType, Device, EngineOptions, Kernels, Quant};
use izar_state::access::keys::UNNAMED_PEPPER;
use izar_state::command::Origin;
use izar_state::turns::usage::Day;
use izar_state::turns::{self, Once, Terms};
use izar_state::{Credential, KeyStatus};
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// What `cache_bytes = 0` meant on every device. On an NVIDIA card it now means all free memory.
const DEFAULT_CACHE_BYTES: u64 = 512 << 20;
/// Format 0 did not record the HTTP status of a failed turn.
const FAILED_STATUS: u16 = 500;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tenant {
    pub id: TenantId,
    weight: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    pub id: ProjectId,
    pub tenant: TenantId,
    class: Class,
    deadline_ms: u32,
    available: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Key {
    pub id: KeyId,
    pub project: ProjectId,
    secret_hash: Hash,
    max_concurrent: u32,
    status: KeyStatus,
    created: Hlc,
    note: String,
}

#[derive(Serialize, Deserialize)]
pub struct Manifest {
    name: String,
    kind: Kind,
    files: Vec<File>,
    text: File,
    context: u32,
    vocabulary: u32,
    architecture: String,
}

#[derive(Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    revision: Hash,
    replicas: u32,
    engine: Engine,
    memory_bytes: u64,
    gpus: u32,
    labels: BTreeMap<String, String>,
    apart: bool,
}

#[derive(Serialize, Deserialize)]
struct Engine {
    max_batch: u32,
    max_context: u32,
    threads: u32,
    device: Device,
    quant: Quant,
    activations: Activations,
    kernels: Kernels,
    cache: CacheType,
    cache_bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Plan {
    version: u64,
    workers: BTreeMap<WorkerId, Placement>,
}

#[derive(Serialize, Deserialize)]
struct Placement {
    deployment: DeploymentId,
    agent: NodeId,
    revision: Hash,
    engine: Engine,
    retiring_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Opening {
    pub turn: TurnId,
    tenant: TenantId,
    project: ProjectId,
    key: KeyId,
    deployment: DeploymentId,
    revision: Hash,
    prompt_tokens: u32,
    max_tokens: u32,
    stream: bool,
    origin: Origin,
    once: Option<Once>,
    provisional: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    Finished {
        finish: Finish,
        usage: Usage,
        inexact: bool,
        numerics: Option<NumericsId>,
    },
    Cancelled {
        usage: Usage,
    },
    Failed {
        reason: String,
        usage: Usage,
    },
    Abandoned,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Usage {
    prompt_tokens: u32,
    cached_tokens: u32,
    completion_tokens: u32,
}

impl From<Tenant> for izar_state::Tenant {
    fn from(old: Tenant) -> Self {
        Self {
            weight: old.weight,
            ..Self::new(old.id)
        }
    }
}

impl From<Project> for izar_state::Project {
    fn from(old: Project) -> Self {
        Self {
            class: old.class,
            deadline_ms: old.deadline_ms,
            available: old.available,
            ..Self::new(old.id, old.tenant)
        }
    }
}

impl Key {
    /// A bearer key without quotas or roles. `tenant` is that of its project.
    pub fn convert(self, tenant: TenantId) -> izar_state::Key {
        izar_state::Key {
            id: self.id,
            tenant,
            project: self.project,
            credential: Credential::Bearer {
                secret_hash: self.secret_hash,
                pepper: UNNAMED_PEPPER,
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

impl From<Manifest> for manifest::Manifest {
    fn from(old: Manifest) -> Self {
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

impl From<Deployment> for izar_state::Deployment {
    fn from(old: Deployment) -> Self {
        Self {
            id: old.id,
            revision: old.revision,
            replicas: old.replicas,
            engine: old.engine.into(),
            constraints: izar_state::Constraints {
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

impl From<Engine> for EngineOptions {
    fn from(old: Engine) -> Self {
        let cache_bytes = match (old.cache_bytes, old.device) {
            (0, Device::Cuda(_)) => DEFAULT_CACHE_BYTES,
            (bytes, _) => bytes,
        };
        Self {
            external: None,
            draft: None,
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

impl From<Plan> for izar_state::Plan {
    fn from(old: Plan) -> Self {
        let workers = old.workers.into_iter();
        Self {
            version: old.version,
            workers: workers.map(|(id, place)| (id, place.into())).collect(),
        }
    }
}

impl From<Placement> for izar_state::Placement {
    fn from(old: Placement) -> Self {
        Self {
            deployment: old.deployment,
            agent: old.agent,
            revision: old.revision,
            engine: old.engine.into(),
            retiring_ms: old.retiring_ms,
        }
    }
}

impl From<Opening> for turns::Opening {
    fn from(old: Opening) -> Self {
        // Migrated tenants count their days in UTC.
        let days = old.turn.ms() / DAY_MS;
        let (year, month, day) = civil(days as i64);
        let terms = Terms {
            day: Day(year as u32 * 10_000 + month as u32 * 100 + day as u32),
            day_began_ms: days * DAY_MS,
            tokens: u64::from(old.prompt_tokens) + u64::from(old.max_tokens),
            ..Terms::default()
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
            once: old.once,
            provisional: old.provisional,
            terms,
            details: Box::default(),
        }
    }
}

impl From<Outcome> for turns::Outcome {
    fn from(old: Outcome) -> Self {
        let course = Box::default();
        match old {
            Outcome::Finished {
                finish,
                usage,
                inexact,
                numerics,
            } => Self::Finished {
                finish,
                usage: usage.into(),
                inexact,
                numerics,
                course,
            },
            Outcome::Cancelled { usage } => Self::Cancelled {
                usage: usage.into(),
                course,
            },
            Outcome::Failed { reason, usage } => Self::Failed {
                reason,
                status: FAILED_STATUS,
                usage: usage.into(),
                course,
            },
            Outcome::Abandoned => Self::Abandoned,
        }
    }
}

impl From<Usage> for chat::Usage {
    fn from(old: Usage) -> Self {
        Self {
            prompt_tokens: old.prompt_tokens,
            cached_tokens: old.cached_tokens,
            completion_tokens: old.completion_tokens,
            ..Self::default()
        }
    }
}
