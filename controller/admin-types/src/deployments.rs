//! Models and deployments: what is configured, compared with what agents report.

pub use izar_cluster::import::pulls::Begun;
use izar_common::draft::Draft;
use izar_common::engines::EngineKind;
use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, WorkerId};
use izar_common::manifest::{Kind, Manifest};
use izar_common::wire::agent::{Activations, CacheType, Device, EngineOptions, Kernels, Quant};
use izar_common::wire::external::External;
use izar_inference::sampling;
use izar_scheduler::fleet::{AgentView, Fleet};
use izar_scheduler::planner;
use izar_state::options::Options;
use izar_state::{Config, Constraints, Deployment, Model, Placement};
use izar_text::Defaults;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ModelView {
    pub revision: Hash,
    pub name: String,
    pub kind: Kind,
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

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Models {
    pub models: Vec<ModelView>,
}

/// A deployment: its settings, and the state of each replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeploymentView {
    pub name: DeploymentId,
    pub revision: Hash,
    /// The name of the model.
    pub model: String,
    /// Configured number of replicas at this site.
    pub wanted: u32,
    /// Replicas that are ready, with this revision and these settings.
    pub ready: u32,
    pub max_batch: u32,
    /// 0 means the model's own limit.
    pub max_context: u32,
    pub quant: Quant,
    pub kernels: Kernels,
    pub device: Device,
    pub activations: Activations,
    pub cache_type: CacheType,
    /// Size of each replica's key-value cache. If it is not set, this is the default.
    pub cache_bytes: u64,
    /// The number of processes in each worker.
    pub split: u32,
    /// Its external engine, to which the formats and kernels above do not apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Box<External>>,
    /// What proposes tokens: `ngram`, `mtp`, or a draft model's name and the beginning of its revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draft: Option<String>,
    pub constraints: Constraints,
    /// Sampling defaults for requests that set none. Empty values come from the model's files.
    #[serde(default)]
    pub sampling: Defaults,
    #[serde(default)]
    pub options: Options,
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
    pub workers: Vec<ReplicaView>,
}

/// The answer to a change: the deployment, and what has changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deployed {
    #[serde(flatten)]
    pub deployment: DeploymentView,
    /// Whether the deployment is new.
    pub created: bool,
    /// The changed settings.
    pub changes: Vec<Change>,
    /// What the settings cost, such as precision or context.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The parts of a replica, in an order to deploy: a number, or `auto` for the fewest cards that fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", expecting = "expected a number or auto")]
pub enum Split {
    Auto,
    #[serde(untagged)]
    Parts(u32),
}

impl std::str::FromStr for Split {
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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    pub setting: String,
    pub from: Value,
    pub to: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deployments {
    pub deployments: Vec<DeploymentView>,
}

/// A replica of a deployment, from the plan and its agent's report.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// It has old settings, and serves until its replacement is ready.
    pub outdated: bool,
    /// It finishes its requests, and gets no new ones.
    pub retiring: bool,
    /// Known once it is ready. Replicas with the same id give the same results to the last bit.
    pub numerics: Option<NumericsId>,
    /// Why it is not ready. May be empty.
    pub detail: String,
    /// Its parts on further servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<ReplicaView>,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
    /// What computes it, for people: `int8 on cpu`, `vllm on cuda in 8 parts on each of 2 servers`.
    pub fn computed_by(&self) -> String {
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

    /// Its agent and its cards, for people.
    pub fn place(&self) -> String {
        match self.cards[..] {
            [] => self.agent.to_string(),
            [card] => format!("{} cuda:{card}", self.agent),
            [first, .., last] => format!("{} cuda:{first}-{last}", self.agent),
        }
    }

    /// Whether it counts toward the deployment's number of replicas.
    pub fn is_current(&self) -> bool {
        !self.outdated && !self.retiring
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

/// Describes a model. `received` returns how many bytes of a file this controller has.
pub fn model(model: &Model, config: &Config, received: impl Fn(&Hash) -> u64) -> ModelView {
    let manifest: &Manifest = &model.manifest;
    let serving = config
        .deployments
        .values()
        .chain(config.elsewhere.values())
        .filter(|d| d.revision == model.revision);
    let bytes = manifest.all_files().map(|file| file.bytes).sum();
    let bytes_here = manifest.all_files().map(|file| received(&file.hash)).sum();
    ModelView {
        revision: model.revision,
        name: manifest.name.clone(),
        kind: manifest.kind.clone(),
        architecture: manifest.architecture.clone(),
        context: manifest.context,
        vocabulary: manifest.vocabulary,
        bytes,
        registered_ms: model.registered.ms(),
        encrypted_with: model
            .manifest
            .encryption
            .as_ref()
            .map(|wrapped| match &wrapped.kms_key {
                Some(label) => format!("KMS key {label}"),
                None => "master key".to_owned(),
            }),
        here: bytes_here == bytes,
        bytes_here,
        chats: manifest.is_language_model(),
        has_plan: manifest.engine() == EngineKind::Decoder,
        deployments: serving.map(|d| d.id.clone()).collect(),
    }
}

/// Describes a deployment: its settings, its place in the plan, and the agents' reports.
pub fn deployment(wanted: &Deployment, config: &Config, fleet: &Fleet) -> DeploymentView {
    let workers: Vec<ReplicaView> = config
        .plan
        .workers
        .iter()
        .filter(|(_, place)| place.deployment == wanted.id)
        .map(|(worker, place)| replica(worker, place, wanted, fleet))
        .collect();
    let serves = |w: &&ReplicaView| w.is_current();
    let ready = workers
        .iter()
        .filter(serves)
        .filter(|w| w.state == ReplicaState::Ready)
        .count() as u32;
    let placed = workers.iter().filter(serves).count() as u32;
    let aliases = config
        .aliases
        .iter()
        .filter(|(_, to)| **to == wanted.id)
        .map(|(alias, _)| alias.clone())
        .collect();
    let model = config
        .models
        .get(&wanted.revision)
        .map_or_else(String::new, |m| m.manifest.name.clone());
    let is_elsewhere = config.elsewhere.contains_key(&wanted.id);
    let replicas = if is_elsewhere { 0 } else { wanted.replicas };
    DeploymentView {
        options: config.options_of(&wanted.id).0,
        name: wanted.id.clone(),
        revision: wanted.revision,
        model,
        wanted: replicas,
        ready,
        max_batch: wanted.engine.max_batch,
        max_context: wanted.engine.max_context,
        quant: wanted.engine.quant,
        kernels: wanted.engine.kernels,
        device: wanted.engine.device,
        activations: wanted.engine.activations,
        cache_type: wanted.engine.cache,
        cache_bytes: wanted.engine.cache_budget(),
        split: wanted.engine.split,
        engine: wanted.engine.external.clone(),
        draft: draft_name(&wanted.engine, config),
        constraints: wanted.constraints.clone(),
        sampling: sampling::over(&wanted.sampling, &Defaults::default()),
        aliases,
        unplaced: replicas.min(config.replicas(wanted)).saturating_sub(placed),
        asleep: config.asleep.contains(&wanted.id),
        blocked: planner::blocked(config, fleet, wanted)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        unmet: planner::unmet(config, fleet, wanted)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        workers,
    }
}

/// Names what proposes tokens, as in [`DeploymentView::draft`].
pub fn draft_name(engine: &EngineOptions, config: &Config) -> Option<String> {
    Some(match engine.draft.as_ref()? {
        Draft::Ngram => "ngram".to_owned(),
        Draft::Mtp => "mtp".to_owned(),
        Draft::Model { revision, .. } => {
            let model = config.models.get(revision);
            let name = model.map_or("", |model| &model.manifest.name);
            format!("{name}@{}", &revision.to_string()[..12])
        }
    })
}

/// Describes a replica, from the plan and its agent's report.
pub fn replica(
    worker: &WorkerId,
    place: &Placement,
    wanted: &Deployment,
    fleet: &Fleet,
) -> ReplicaView {
    let describe = |place: &Placement| part(worker, place, wanted, fleet.agents.get(&place.agent));
    ReplicaView {
        members: place
            .parts()
            .skip(1)
            .map(|member| describe(&member))
            .collect(),
        ..describe(place)
    }
}

fn part(
    worker: &WorkerId,
    place: &Placement,
    wanted: &Deployment,
    view: Option<&AgentView>,
) -> ReplicaView {
    let connected = view.is_some_and(|v| v.connected);
    let report = view
        .and_then(|v| v.workers().iter().find(|r| r.worker == *worker))
        .filter(|_| connected);
    let (state, detail) = match report {
        None if connected => (ReplicaState::Assigned, String::new()),
        None => (ReplicaState::AgentAway, String::new()),
        Some(report) if report.revision != place.revision => (
            ReplicaState::Assigned,
            format!("still running revision {}", report.revision),
        ),
        Some(report) => (report.state.into(), report.detail.clone()),
    };
    ReplicaView {
        worker: worker.clone(),
        agent: place.agent.clone(),
        cards: place.engine.cards().collect(),
        members: Vec::new(),
        state,
        revision: place.revision,
        outdated: place.retiring_ms.is_none() && !planner::is_twin(place, wanted),
        retiring: place.retiring_ms.is_some(),
        pid: report.and_then(|r| r.pid),
        restarts: report.map_or(0, |r| r.restarts),
        numerics: report.and_then(|r| r.numerics),
        detail,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::tests::{REVISION, agent_with, report};

    fn wanted(replicas: u32) -> Deployment {
        let id = DeploymentId::new("echo").unwrap();
        let (engine, constraints) = Default::default();
        Deployment {
            id,
            revision: REVISION,
            replicas,
            engine,
            constraints,
            sampling: Default::default(),
        }
    }

    fn config(places: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        for (worker, agent) in places {
            let (agent, engine) = (NodeId::new(agent).unwrap(), Default::default());
            let place = Placement {
                deployment: wanted(1).id,
                agent,
                revision: REVISION,
                engine,
                retiring_ms: None,
            };
            config
                .plan
                .workers
                .insert(WorkerId::new(worker).unwrap(), place);
        }
        config
    }

    fn fleet(agents: Vec<(&str, AgentView)>) -> Fleet {
        let agents = agents
            .into_iter()
            .map(|(id, view)| (NodeId::new(id).unwrap(), view))
            .collect();
        Fleet {
            agents,
            ..Fleet::default()
        }
    }

    #[test]
    fn each_replica_has_its_own_state() {
        let config = config(&[
            ("echo.0", "a1"),
            ("echo.1", "a2"),
            ("echo.2", "a3"),
            ("echo.3", "a1"),
        ]);
        let fleet = fleet(vec![
            (
                "a1",
                agent_with(true, vec![report("echo.0", WorkerState::Ready, REVISION)]),
            ),
            (
                "a2",
                agent_with(
                    true,
                    vec![report("echo.1", WorkerState::Ready, Hash([2; 32]))],
                ),
            ),
            (
                "a3",
                agent_with(false, vec![report("echo.2", WorkerState::Ready, REVISION)]),
            ),
        ]);
        let view = deployment(&wanted(5), &config, &fleet);
        let states: Vec<ReplicaState> = view.workers.iter().map(|w| w.state).collect();
        use ReplicaState::{AgentAway, Assigned, Ready};
        assert_eq!(states, [Ready, Assigned, AgentAway, Assigned]);
        assert_eq!((view.wanted, view.ready, view.unplaced), (5, 1, 1));
        assert!(view.workers[1].detail.contains("still running"));
        assert_eq!(view.workers[2].pid, None);
        assert_eq!(
            (view.workers[0].numerics, view.workers[3].numerics),
            (Some(NumericsId(0x17)), None)
        );
        assert_eq!(view.cache_bytes, 512 << 20);
    }

    #[test]
    fn a_replica_with_other_settings_does_not_count_as_ready() {
        let config = config(&[("echo.0", "a1")]);
        let fleet = fleet(vec![(
            "a1",
            agent_with(true, vec![report("echo.0", WorkerState::Ready, REVISION)]),
        )]);
        let mut wanted = wanted(1);
        assert_eq!(deployment(&wanted, &config, &fleet).ready, 1);
        wanted.engine.max_batch += 1;
        let view = deployment(&wanted, &config, &fleet);
        assert_eq!(
            (view.ready, view.unplaced, view.workers[0].outdated),
            (0, 1, true)
        );
    }
}
