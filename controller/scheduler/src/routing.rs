//! Chooses the worker for a job: the one that has the least to do for it among the ready ones with
//! the right model revision, or the reason why there is none.
//!
//! The cost of a job on a worker is measured in prompt tokens: those that the worker's cache does
//! not hold, plus a surcharge for the other jobs beside it. Among workers of about equal cost, two
//! are drawn at random and the less loaded one is chosen (Mitzenmacher 2001), so that controllers
//! with the same reports do not all send to the same worker.
//!
//! Pure: the fleet, the configuration, the time and the random number are arguments. The fleet
//! holds the agents' last reports and the jobs that this controller has sent since; jobs of other
//! controllers appear with the next report.

mod apart;

use izar_admin_types::trace::{Candidate, Decision};
use izar_common::chat::Class;
use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, WorkerId};
use izar_common::prefix::{BLOCK, Name};
use izar_common::wire::faults::{Fingerprint, Suspicion};
use izar_state::{Config, Deployment};

use crate::fleet::{AgentView, Fleet};
pub use crate::no_place::{NoPlace, States};
use crate::prefixes::Prefixes;

/// Jobs that a worker may have, in batches: one runs, the others wait. Jobs beyond that would wait
/// longer than clients do, so the gateway refuses them at once (429), and the client can try
/// another site.
pub const BATCHES_PER_WORKER: u64 = 8;

/// Jobs of this controller that an agent may have. Each has a QUIC stream, and a connection allows
/// 4096. The rest is for streams that have ended but are not acknowledged yet, and for urgent jobs.
pub const JOBS_PER_AGENT: u32 = 4_000;

/// What urgent jobs may use beyond these limits: one more batch on a worker, and this many more
/// jobs on an agent. Workers compute them first, so the jobs that wait there do not matter.
pub const URGENT_BATCHES: u64 = 1;
pub const URGENT_PER_AGENT: u32 = 32;

/// Agents report at least once a second. One that has been silent for longer than this may have
/// failed, although its connection has not timed out yet, so others are preferred.
pub const LATE_MS: u64 = 1_500;

/// After three missing reports, the health of an agent's GPUs counts as unknown.
pub const SILENT_MS: u64 = 3_000;

/// Blocks at the beginning of a prompt that are looked up in caches: 8,192 tokens. Naming one takes
/// less than a microsecond, and a longer shared beginning would hardly change the choice.
pub const PREFIX_BLOCKS: usize = 512;

/// Surcharge for a full batch on a worker, in prompt tokens.
///
/// With SmolLM2-135M on two cores, an answer of 128 tokens takes 4.2 s longer in a batch of
/// 32 than alone, which is the time of 7,600 prompt tokens. The surcharge is half of that, because
/// computing a prompt twice also slows down all other jobs on the worker. So a cached beginning of
/// 1,000 tokens outweighs eight more jobs in a batch of 32.
pub const FULL_BATCH_TOKENS: u64 = 4_096;

/// Workers within this many tokens of the lowest cost count as equal. It is the cost of one more
/// job in a batch of 32, which is about how inaccurate reports are.
pub const SLACK_TOKENS: u64 = 128;

/// The requirements of a job.
#[derive(Debug, Clone, Copy)]
pub struct Requirements<'a> {
    pub deployment: &'a DeploymentId,
    /// The revision whose tokenizer was used for the prompt.
    pub revision: Hash,
    /// The numerics that computed the beginning of the answer, if it has one. A worker with other
    /// numerics can continue it, but not with exactly the same tokens, so it is chosen only if
    /// there is no other.
    pub numerics: Option<NumericsId>,
    /// Workers that have just failed this job. They are chosen only if there is no other with those
    /// numerics.
    pub avoid: &'a [WorkerId],
    /// The job's request, which may be suspected of crashing workers.
    pub request: Option<&'a Fingerprint>,
    /// The worker of the request's first choice or copy. The others join it, so that they cannot crash every replica.
    pub beside: Option<&'a WorkerId>,
    /// The replica that an administrator has chosen. No other gets the job, even if this one fails.
    pub chosen: Option<&'a WorkerId>,
    pub class: Class,
    /// Tokens that are already known: the prompt, and the part of the answer that was delivered.
    pub tokens: u32,
    /// Names of their first full blocks, at most [`PREFIX_BLOCKS`].
    pub names: &'a [Name],
    pub now_ms: u64,
    /// A different number for each call; it decides between equal workers.
    pub rotation: u64,
}

impl<'a> Requirements<'a> {
    /// The requirements of any new job for a deployment.
    pub fn any(deployment: &'a DeploymentId, revision: Hash, now_ms: u64) -> Self {
        let (class, numerics) = (Class::default(), None);
        Self {
            deployment,
            revision,
            numerics,
            avoid: &[],
            request: None,
            beside: None,
            chosen: None,
            class,
            tokens: 0,
            names: &[],
            now_ms,
            rotation: 0,
        }
    }
}

/// The worker that was chosen for a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub agent: NodeId,
    pub worker: WorkerId,
    /// The numerics of that worker.
    pub numerics: Option<NumericsId>,
    pub why: Decision,
    pub suspicion: Suspicion,
}

/// Workers of a lower tier always come first: exact ones, and among them those that are likely
/// to work.
fn tier(candidate: &Candidate) -> (bool, bool) {
    (candidate.inexact, candidate.doubtful)
}

/// Compares the jobs per place, without dividing.
fn less_loaded(candidate: &Candidate, other: &Candidate) -> bool {
    u64::from(candidate.jobs) * u64::from(other.max_batch)
        < u64::from(other.jobs) * u64::from(candidate.max_batch)
}

/// Chooses the worker for a job.
pub fn place(
    fleet: &Fleet,
    prefixes: &Prefixes,
    config: &Config,
    required: &Requirements<'_>,
) -> Result<Place, NoPlace> {
    if !config.deployments.contains_key(required.deployment) {
        return Err(NoPlace::NoDeployment(required.deployment.clone()));
    }
    let (suspicion, only) = confine(fleet, config, required)?;
    let (mut candidates, mut full) = (Vec::new(), 0);
    for (agent, view, worker) in ready_workers(fleet, config, required) {
        if only.is_some_and(|only| *only != worker.worker) {
            continue;
        }
        match candidate(config, prefixes, agent, view, worker, required) {
            Some(candidate) => candidates.push((candidate, agent, worker.numerics)),
            None => full += 1,
        }
    }
    let Some(best) = candidates
        .iter()
        .map(|(candidate, ..)| (tier(candidate), candidate.cost))
        .min()
    else {
        return Err(match (full, required.chosen) {
            (0, Some(chosen)) => NoPlace::Chosen(chosen.clone()),
            (0, None) => not_ready(fleet, config, required),
            (replicas, _) => NoPlace::AllFull {
                deployment: required.deployment.clone(),
                replicas,
            },
        });
    };
    let (best_tier, most) = (best.0, best.1 + SLACK_TOKENS);
    let equals: Vec<usize> = (0..candidates.len())
        .filter(|i| tier(&candidates[*i].0) == best_tier && candidates[*i].0.cost <= most)
        .collect();
    let (first, second) = draw_two(required.rotation, equals.len());
    let (first, second) = (equals[first], equals[second]);
    let chosen = if less_loaded(&candidates[second].0, &candidates[first].0) {
        second
    } else {
        first
    };
    let count = candidates.len() as u32;
    let (chosen, agent, numerics) = candidates.swap_remove(chosen);
    let other = candidates
        .into_iter()
        .map(|(candidate, ..)| candidate)
        .min_by_key(|candidate| (tier(candidate), candidate.cost));
    let (agent, worker) = (agent.clone(), chosen.worker.clone());
    Ok(Place {
        agent,
        worker,
        numerics,
        suspicion,
        why: Decision {
            tokens: required.tokens,
            chosen,
            other,
            candidates: count,
        },
    })
}

/// What speaks against the job's request, and its worker if there is no choice.
fn confine<'a>(
    fleet: &'a Fleet,
    config: &'a Config,
    required: &'a Requirements<'a>,
) -> Result<(Suspicion, Option<&'a WorkerId>), NoPlace> {
    if let Some(request) = required.request {
        let suspicion = fleet.suspects.judge(request)?;
        if suspicion != Suspicion::None {
            let worker = apart::worker_for(fleet, config, required, request, suspicion)?;
            return match required.chosen {
                Some(chosen) if chosen != worker => Err(NoPlace::Chosen(chosen.clone())),
                _ => Ok((suspicion, Some(worker))),
            };
        }
    }
    if required.chosen.is_some() {
        return Ok((Suspicion::None, required.chosen));
    }
    let has_room = |id: &&WorkerId| {
        ready_workers(fleet, config, required).any(|(_, view, worker)| {
            worker.worker == **id && !view.is_sick(id) && !is_full(view, worker, required.class)
        })
    };
    Ok((Suspicion::None, required.beside.filter(has_room)))
}

/// Draws two of `count` workers, different ones if there are two.
fn draw_two(rotation: u64, count: usize) -> (usize, usize) {
    // The last steps of SplitMix64 turn consecutive numbers into independent draws.
    let mut x = rotation.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^= x >> 31;
    let first = (x >> 32) as usize % count;
    let step = 1 + (x as u32) as usize % (count - 1).max(1);
    (first, (first + step) % count)
}

/// Returns the revision that new requests are tokenized for: the wanted one, or, while none of its
/// workers is ready, one that still serves.
pub fn revision(fleet: &Fleet, config: &Config, deployment: &Deployment) -> Hash {
    let own = config
        .plan
        .workers
        .iter()
        .filter(|(_, place)| place.deployment == deployment.id);
    let serving = own.filter(|(id, place)| {
        let view = fleet.agents.get(&place.agent).filter(|view| view.connected);
        let mut workers = view.into_iter().flat_map(|view| view.workers());
        place.retiring_ms.is_none()
            && workers.any(|w| {
                w.worker == **id && w.state == WorkerState::Ready && w.revision == place.revision
            })
    });
    let mut revisions = serving.map(|(_, place)| place.revision);
    let any = revisions.next().unwrap_or(deployment.revision);
    if any == deployment.revision || revisions.any(|other| other == deployment.revision) {
        return deployment.revision;
    }
    any
}

/// Returns the ready workers with the right revision that are where the plan wants them. Retiring
/// workers only continue answers that others began, if the numerics are the same, and serve
/// requests that waited while a new revision was rolled out.
pub fn ready_workers<'a>(
    fleet: &'a Fleet,
    config: &'a Config,
    required: &'a Requirements<'a>,
) -> impl Iterator<Item = (&'a NodeId, &'a AgentView, &'a WorkerReport)> {
    let wanted = config
        .deployments
        .get(required.deployment)
        .map(|deployment| deployment.revision);
    let connected = fleet
        .agents
        .iter()
        .filter(|(_, view)| view.connected && !silent(view, required.now_ms));
    connected.flat_map(move |(agent, view)| {
        let fits = move |worker: &&WorkerReport| {
            worker.state == WorkerState::Ready
                && worker.deployment == *required.deployment
                && worker.revision == required.revision
                && config
                    .plan
                    .workers
                    .get(&worker.worker)
                    .is_some_and(|placement| {
                        let begun_here = required.numerics.is_some()
                            && NumericsId::continues(required.numerics, worker.numerics);
                        let waited = wanted.is_some_and(|wanted| wanted != required.revision);
                        placement.agent == *agent
                            && (placement.retiring_ms.is_none() || begun_here || waited)
                    })
        };
        view.workers()
            .iter()
            .filter(fits)
            .map(move |worker| (agent, view, worker))
    })
}

/// Whether an agent with GPUs has missed so many reports that it counts as cordoned, because the
/// health of its GPUs is unknown.
fn silent(view: &AgentView, now_ms: u64) -> bool {
    let gpus = view
        .report
        .as_ref()
        .is_some_and(|report| !report.health.gpus.is_empty());
    gpus && now_ms.saturating_sub(view.last_report_ms) > SILENT_MS
}

/// The report contains our own jobs as well, but later, so the larger number is closer to the truth.
fn jobs(view: &AgentView, worker: &WorkerReport) -> u32 {
    let ours = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
    worker.load.jobs().max(ours)
}

fn is_full(view: &AgentView, worker: &WorkerReport, class: Class) -> bool {
    let (batches, per_agent) = match class {
        Class::Urgent => (
            BATCHES_PER_WORKER + URGENT_BATCHES,
            JOBS_PER_AGENT + URGENT_PER_AGENT,
        ),
        Class::Interactive | Class::Batch => (BATCHES_PER_WORKER, JOBS_PER_AGENT),
    };
    u64::from(jobs(view, worker)) >= batches * u64::from(worker.places())
        || view.jobs() >= per_agent
}

/// Rates a worker for a job; `None` if it is full.
fn candidate(
    config: &Config,
    prefixes: &Prefixes,
    agent: &NodeId,
    view: &AgentView,
    worker: &WorkerReport,
    required: &Requirements<'_>,
) -> Option<Candidate> {
    if is_full(view, worker, required.class) {
        return None;
    }
    let (jobs, max_batch) = (jobs(view, worker), worker.places());
    let blocks = prefixes.held(agent, &worker.worker, required.names, required.now_ms);
    // The last token is always computed, because the next one is drawn from its result.
    let cached_tokens = ((blocks * BLOCK) as u32).min(required.tokens.saturating_sub(1));
    let load = u64::from(jobs) * FULL_BATCH_TOKENS / u64::from(max_batch);
    let late = required.now_ms.saturating_sub(view.last_report_ms) > LATE_MS;
    let leaving = config.standing(agent).is_some()
        || config
            .plan
            .workers
            .get(&worker.worker)
            .is_some_and(|placement| placement.retiring_ms.is_some());
    Some(Candidate {
        worker: worker.worker.clone(),
        cached_tokens,
        jobs,
        max_batch,
        cost: u64::from(required.tokens - cached_tokens) + load,
        inexact: required.numerics.is_some()
            && !NumericsId::continues(required.numerics, worker.numerics),
        doubtful: late
            || leaving
            || view.is_sick(&worker.worker)
            || required.avoid.contains(&worker.worker),
    })
}

/// Counts the states of the replicas when none can take the job.
fn not_ready(fleet: &Fleet, config: &Config, required: &Requirements<'_>) -> NoPlace {
    let mut states = States::default();
    let wanted = config
        .deployments
        .get(required.deployment)
        .map_or(0, |deployment| config.replicas(deployment));
    let placed = config
        .plan
        .workers
        .iter()
        .filter(|(_, placement)| placement.deployment == *required.deployment);
    let placed = placed.filter(|(_, placement)| placement.retiring_ms.is_none());
    let mut count = 0;
    for (id, placement) in placed {
        count += 1;
        let view = fleet
            .agents
            .get(&placement.agent)
            .filter(|view| view.connected);
        let worker =
            view.and_then(|view| view.workers().iter().find(|worker| worker.worker == *id));
        match (view, worker.map(|worker| worker.state)) {
            (None, _) => states.unreachable += 1,
            (Some(_), None) => states.unreported += 1,
            (Some(_), Some(WorkerState::Fetching)) => states.fetching += 1,
            (Some(_), Some(WorkerState::Loading)) => states.loading += 1,
            (Some(_), Some(WorkerState::Backoff)) => states.backoff += 1,
            (Some(_), Some(WorkerState::Fenced)) => states.fenced += 1,
            (Some(_), Some(WorkerState::Ready)) => states.other_revision += 1,
        }
    }
    states.unplaced = wanted.saturating_sub(count);
    NoPlace::NoReplicaReady {
        deployment: required.deployment.clone(),
        states,
    }
}

#[cfg(test)]
mod tests;
