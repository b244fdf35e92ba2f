//! Models and deployments: what is configured, compared with what agents report.

use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, WorkerId};
use izar_common::manifest::ModelFormat;
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, KernelBackend, KvCacheDtype, WeightQuantization,
    WeightRounding, WorkerThreadAllotment,
};
use izar_common::wire::external::ExternalEngineSpec;
use izar_state::PlacementConstraints;
pub use izar_state::deployments::options::ServingOptions;
use izar_state::deployments::scaling::ScalingChange;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ModelView {
    pub revision: Hash,
    pub name: String,
    pub kind: ModelFormat,
    pub architecture: String,
    pub context: u32,
    pub vocabulary: u32,
    /// Total size of its files.
    pub bytes: u64,
    pub registered_ms: u64,
    /// What protects its files if they are encrypted: `master key`, or `KMS key LABEL`.
    #[serde(default)]
    pub encrypted_with: Option<String>,
    /// Whether this controller has all its files.
    pub here: bool,
    /// How much of them it has.
    #[serde(default)]
    pub bytes_here: u64,
    /// Whether it is a language model.
    #[serde(default)]
    pub chats: bool,
    /// Whether `izar models plan` can say where it fits.
    #[serde(default)]
    pub has_plan: bool,
    /// The deployments that serve it.
    pub deployments: Vec<DeploymentId>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ModelList {
    pub models: Vec<ModelView>,
}

/// A pull that can receive bytes.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelPullUploadSession {
    pub id: Hash,
    /// How many bytes of each file are here.
    pub received: Vec<u64>,
}

/// `POST /v1/prune`: what was deleted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelPruneResult {
    /// What interrupted imports had left on this controller.
    pub controller_bytes: u64,
    /// An import is running there, so nothing was deleted.
    pub importing: bool,
    pub agents: Vec<AgentFilePruneResult>,
    /// Revisions that no deployment uses. Their files stay on the controllers until they are removed.
    pub undeployed: Vec<Hash>,
}

/// What one agent has deleted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AgentFilePruneResult {
    pub agent: NodeId,
    pub freed_bytes: u64,
    /// Why it may still have unused files.
    pub problem: Option<String>,
}

/// A deployment: its settings, and the state of each replica.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentView {
    pub name: DeploymentId,
    pub revision: Hash,
    /// The name of the model.
    pub model: String,
    /// Configured number of replicas at this site; the minimum, if it scales.
    pub wanted: u32,
    /// Replicas that are ready, with this revision and these settings.
    pub ready: u32,
    pub max_batch: u32,
    /// 0 means the model's own limit.
    pub max_context: u32,
    pub quant: WeightQuantization,
    /// Present if Izar rounds a language model's weights to four bits, rather than keep them as its files have them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rounding: Option<WeightRounding>,
    pub kernels: KernelBackend,
    pub device: ComputeDevice,
    pub activations: ActivationPrecision,
    pub cache_type: KvCacheDtype,
    /// Size of each replica's key-value cache. If it is not set, this is the default.
    pub cache_bytes: u64,
    /// The number of processes in each worker.
    pub split: u32,
    /// The threads of each worker; 0 lets its agent decide.
    #[serde(default)]
    pub threads: u32,
    /// Its external engine, to which the formats and kernels above do not apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Box<ExternalEngineSpec>>,
    /// What proposes tokens: `ngram`, `mtp`, or a draft model's name and the beginning of its revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draft: Option<String>,
    pub constraints: PlacementConstraints,
    /// Sampling defaults for requests that set none. Empty values come from the model's files.
    #[serde(default)]
    pub sampling: SamplingDefaultsView,
    #[serde(default)]
    pub options: ServingOptions,
    /// Other names of the deployment.
    pub aliases: Vec<DeploymentId>,
    /// Replicas that are not placed on an agent yet.
    pub unplaced: u32,
    /// Why they are not placed. Empty if they will be soon.
    pub unmet: String,
    /// Why some replicas will find no place until something changes. Empty if waiting may be enough.
    #[serde(default)]
    pub blocked: String,
    /// It was unloaded because nobody used it. The next request loads it.
    #[serde(default)]
    pub asleep: bool,
    /// Present if it scales with the load at this site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<AutoscalingView>,
    /// Present if its workers cannot start at this site since its last change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_change: Option<FailedDeploymentChange>,
    pub workers: Vec<ReplicaView>,
    /// Whether the model's files hold its layers in 4 bits. Missing if Izar cannot read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_in_4_bits: Option<bool>,
}

/// A saved change whose workers cannot start.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct FailedDeploymentChange {
    pub reason: String,
    /// The previous workers were started again. Only deploying again makes another attempt.
    pub reverted: bool,
}

/// How a deployment follows the load of this site.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AutoscalingView {
    /// The number of replicas that it should have now.
    pub replicas: u32,
    /// It is below its maximum, but no server has room for another replica.
    pub lacks_room: bool,
    pub last: Option<ScalingChange>,
}

/// A deployment's sampling defaults.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SamplingDefaultsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub temperature: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_k: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repetition_penalty: Option<f32>,
}

/// The answer to a change: the deployment, and what has changed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeployResult {
    #[serde(flatten)]
    pub deployment: DeploymentView,
    /// Whether the deployment is new.
    pub created: bool,
    /// The changed settings.
    pub changes: Vec<SettingChange>,
    /// What the settings cost, such as precision or context.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Why requests may fail: the change stops the only replica, or serves another kind of model.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// What an order to deploy would do.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentPlan {
    #[serde(flatten)]
    pub outcome: DeployResult,
    /// Whether every replica would find a place at this site, and start there. If not, `blocked` or `notes`
    /// says why. Null if it runs only at the other site, or if the model or the GPUs are not examined yet.
    pub fits: Option<bool>,
    /// The least memory of each process or GPU, with cache and draft. Only for language models in Izar's engine.
    pub least_bytes: Option<u64>,
}

/// The parts of a replica, in an order to deploy: a number, or `auto` for the fewest cards that fit, evenly if possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", expecting = "expected a number or auto")]
pub enum ReplicaSplitSetting {
    Auto,
    #[serde(untagged)]
    Parts(u32),
}

impl std::str::FromStr for ReplicaSplitSetting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => text
                .parse()
                .map(Self::Parts)
                .map_err(|_| "expected a number or auto"),
        }
    }
}

/// A changed setting.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SettingChange {
    pub setting: String,
    pub from: Value,
    pub to: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentList {
    pub deployments: Vec<DeploymentView>,
}

/// A replica of a deployment, from the plan and its agent's report.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaView {
    pub worker: WorkerId,
    pub agent: NodeId,
    /// The GPUs that it uses, by their numbers in `cuda:N`.
    #[serde(default)]
    pub cards: Vec<u16>,
    pub state: ReplicaState,
    pub pid: Option<u32>,
    pub restarts: u32,
    /// The revision that it serves.
    pub revision: Hash,
    /// It has old settings, or its agent lacks a required label. It serves until its replacement is ready.
    pub outdated: bool,
    /// It finishes its requests, and gets no new ones.
    pub retiring: bool,
    /// If it retires or its agent is being drained: its answers that no other replica could continue. Planned work
    /// waits for them.
    #[serde(default)]
    pub immovable_answers: u32,
    /// Known once it is ready. Replicas with the same id give the same results to the last bit.
    pub numerics: Option<NumericsId>,
    /// Present if it computes on CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub threads: Option<WorkerThreadAllotment>,
    /// Why it is not ready. May be empty.
    pub detail: String,
    /// Its parts on further servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<ReplicaView>,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// Placed on a connected agent that has not reported it yet.
    Assigned,
    /// Placed on a disconnected agent.
    AgentAway,
    Fetching,
    Loading,
    Ready,
    Backoff,
    /// Ready, but unused because its GPU or server has a problem.
    Fenced,
}

impl From<WorkerState> for ReplicaState {
    fn from(state: WorkerState) -> Self {
        match state {
            WorkerState::Fetching => Self::Fetching,
            WorkerState::Loading => Self::Loading,
            WorkerState::Ready => Self::Ready,
            WorkerState::Backoff => Self::Backoff,
            WorkerState::Fenced => Self::Fenced,
        }
    }
}

impl DeploymentView {
    /// `wanted`, plus the replicas that autoscaling has added.
    pub fn desired_replicas(&self) -> u32 {
        let scaled = self.scaling.as_ref().map_or(0, |scaling| scaling.replicas);
        scaled.max(self.wanted)
    }

    /// The replicas with old settings that serve in place of missing ones.
    pub fn serving_outdated(&self) -> u32 {
        let serving = self.workers.iter().filter(|one| one.serves_outdated());
        (serving.count() as u32).min(self.desired_replicas().saturating_sub(self.ready))
    }

    /// Describes its engine for people: `int8 on cpu`, `vllm on cuda in 8 parts on each of 2 servers`.
    pub fn describe_engine(&self) -> String {
        let mut text = match &self.engine {
            Some(engine) if engine.attached => return format!("attached to {}", engine.name),
            Some(engine) => format!("{} on {}", engine.name, self.device),
            None => format!("{} on {}", self.quant, self.device),
        };
        if self.split > 1 {
            text += &format!(" in {} parts", self.split);
        }
        if let Some(engine) = self.engine.as_ref().filter(|engine| engine.nodes > 1) {
            text += &format!(" on each of {} servers", engine.nodes);
        }
        if let Some(rounding) = self.rounding {
            text += &format!(", {rounding} rounding");
        }
        if let Some(draft) = &self.draft {
            text += &format!(", draft {draft}");
        }
        text
    }
}

impl ReplicaView {
    /// Its first server, and then any others.
    pub fn parts(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.members)
    }

    /// Its agent and its GPUs, for people.
    pub fn describe_location(&self) -> String {
        match self.cards[..] {
            [] => self.agent.to_string(),
            [gpu] => format!("{} cuda:{gpu}", self.agent),
            [first, .., last] => format!("{} cuda:{first}-{last}", self.agent),
        }
    }

    /// Whether it counts toward the deployment's number of replicas.
    pub fn is_current(&self) -> bool {
        !self.outdated && !self.retiring
    }

    /// Whether it answers requests with old settings.
    pub fn serves_outdated(&self) -> bool {
        self.outdated && !self.retiring && self.state == ReplicaState::Ready
    }
}

impl std::fmt::Display for ReplicaState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl ReplicaState {
    /// Its name for people.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Assigned => "assigned",
            Self::AgentAway => "agent disconnected",
            Self::Fetching => "fetching",
            Self::Loading => "loading",
            Self::Ready => "ready",
            Self::Backoff => "back-off",
            Self::Fenced => "fenced",
        }
    }
}
