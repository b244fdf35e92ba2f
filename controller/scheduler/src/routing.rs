//! Load balancing: chooses the worker with the lowest cost for a job among the ready ones with the right model
//! revision, or returns why there is none.
//!
//! Workers that can start the job at once come first. Among them, the cost is the work that the job would wait behind
//! and cause ([`cost`]). Among workers of about equal cost, two are picked at random and the less loaded one is chosen
//! (the power of two choices, Mitzenmacher 2001), so that controllers with the same reports do not all send to the same
//! worker.
//!
//! Pure: the fleet, the configuration, the time and the random number are arguments. The fleet
//! holds the agents' last reports and the jobs that this controller has sent since; jobs of other
//! controllers appear with the next report.

mod cost;
mod isolation;
pub(crate) mod outlook;

use izar_admin_types::trace::{RoutingCandidate, RoutingDecision};
use izar_common::chat::PriorityClass;
use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, WorkerId};
use izar_common::prefix::{PREFIX_BLOCK_TOKENS, PromptBlocks};
use izar_common::wire::faults::{CrashSuspicionLevel, RequestRetryFingerprint};
use izar_common::wire::work::WorkerWork;
use izar_state::{Deployment, ReplicatedConfig};

use crate::fleet::{AgentView, FleetView};
use crate::prefix_cache::PrefixCacheIndex;
pub use crate::routing_error::{RoutingError, UnavailableReplicaCounts};
use cost::CostModel;
use outlook::StartOutlook;

/// Jobs that a worker may have for each batch slot: one runs, the others wait. Jobs beyond that would wait longer than
/// clients do, so the gateway refuses them at once (429), and the client can try another site.
pub const MAX_ROUTED_JOBS_PER_BATCH_SLOT: u64 = 8;

/// Jobs of this controller that an agent may have. Each has a QUIC stream, and a connection allows
/// 4096. The rest is for streams that have ended but are not acknowledged yet, and for urgent jobs.
pub const MAX_JOBS_PER_AGENT: u32 = 4_000;

/// What urgent jobs may use beyond these limits: one more job for each batch slot of a worker, and this many more jobs
/// on an agent. Workers compute them first, so the jobs that wait there do not matter.
pub const EXTRA_URGENT_JOBS_PER_BATCH_SLOT: u64 = 1;
pub const EXTRA_URGENT_JOBS_PER_AGENT: u32 = 32;

/// Agents report at least once a second. One that has been silent for longer than this may have
/// failed, although its connection has not timed out yet, so others are preferred.
pub const AGENT_REPORT_LATE_AFTER_MS: u64 = 1_500;

/// After three missing reports, the health of an agent's GPUs counts as unknown.
pub const GPU_HEALTH_STALE_AFTER_MS: u64 = 3_000;

/// Workers within this many tokens of the lowest cost count as equal. It is about how inaccurate reports are.
const ROUTING_COST_TOLERANCE_TOKENS: u64 = 128;

/// The requirements of a job.
#[derive(Debug, Clone, Copy)]
pub struct JobRoutingRequirements<'a> {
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
    /// Identifies the job's request, which may be suspected of crashing workers.
    pub fingerprint: Option<&'a RequestRetryFingerprint>,
    /// The worker that got the first of the request's `n` choices, or else an identical request. The job joins them
    /// there, so that one harmful request cannot crash every replica.
    pub affinity: Option<&'a WorkerId>,
    /// The replica that an administrator has chosen. No other gets the job, even if this one fails.
    pub pinned_worker: Option<&'a WorkerId>,
    pub class: PriorityClass,
    /// Tokens that are already known: the prompt, and the part of the answer that was delivered.
    pub known_tokens: u32,
    /// Whether a part of the answer was delivered.
    pub has_output: bool,
    /// The known tokens, as far as a worker can have them cached.
    pub blocks: &'a PromptBlocks,
    pub now_ms: u64,
    /// A different number for each call; it decides between equal workers.
    pub seed: u64,
}

impl<'a> JobRoutingRequirements<'a> {
    /// The requirements of any new job for a deployment.
    pub fn any(deployment: &'a DeploymentId, revision: Hash, now_ms: u64) -> Self {
        let class = PriorityClass::default();
        let numerics = None;
        Self {
            deployment,
            revision,
            numerics,
            avoid: &[],
            fingerprint: None,
            affinity: None,
            pinned_worker: None,
            class,
            known_tokens: 0,
            has_output: false,
            blocks: const { &PromptBlocks::EMPTY },
            now_ms,
            seed: 0,
        }
    }
}

/// The worker that was chosen for a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenWorker {
    pub agent: NodeId,
    pub worker: WorkerId,
    /// The numerics of that worker.
    pub numerics: Option<NumericsId>,
    pub decision: RoutingDecision,
    pub suspicion: CrashSuspicionLevel,
    /// The most blocks of the job that any worker had cached.
    best_cached_blocks: usize,
}

impl ChosenWorker {
    /// Records that the job's prompt is sent there.
    pub fn record_in(&self, prefixes: &mut PrefixCacheIndex, prompt: &PromptBlocks, now_ms: u64) {
        let uncached_blocks = self.decision.uncached_tokens() as usize / PREFIX_BLOCK_TOKENS;
        let new_blocks = uncached_blocks.min(prompt.hashes().len());
        prefixes.shared.record(prompt, self.best_cached_blocks);
        prefixes.record_sent(&self.worker, prompt, now_ms);
        prefixes.record_fill(&self.worker, new_blocks, now_ms);
    }
}

/// A worker that could take a job.
struct RatedWorker<'a> {
    agent: &'a NodeId,
    numerics: Option<NumericsId>,
    work: Option<&'a WorkerWork>,
    cached_blocks: usize,
    outlook: StartOutlook,
    candidate: RoutingCandidate,
}

/// Workers of a lower tier always come first: exact ones, among them those that are likely to work, and then those
/// with room.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WorkerPreferenceTier {
    inexact: bool,
    is_last_resort: bool,
    outlook: StartOutlook,
}

impl RatedWorker<'_> {
    fn rank(&self) -> (WorkerPreferenceTier, u64) {
        let tier = WorkerPreferenceTier {
            inexact: self.candidate.inexact,
            is_last_resort: self.candidate.is_last_resort,
            outlook: self.outlook,
        };
        (tier, self.candidate.cost)
    }
}

/// Chooses the worker for a job.
pub fn choose_worker(
    fleet: &FleetView,
    prefixes: &PrefixCacheIndex,
    config: &ReplicatedConfig,
    requirements: &JobRoutingRequirements<'_>,
) -> Result<ChosenWorker, RoutingError> {
    if !config.deployments.contains_key(requirements.deployment) {
        return Err(RoutingError::NoDeployment(requirements.deployment.clone()));
    }
    let (suspicion, required_worker) = suspicion_and_required_worker(fleet, config, requirements)?;
    let mut workers = Vec::new();
    let mut full_count = 0;
    for (agent, view, worker) in ready_workers(fleet, config, requirements) {
        if required_worker.is_some_and(|required_worker| *required_worker != worker.worker) {
            continue;
        }
        if is_full(view, worker, requirements.class) {
            full_count += 1;
        } else {
            workers.push(rate_worker(
                config,
                prefixes,
                agent,
                view,
                worker,
                requirements,
            ));
        }
    }
    let Some(best_cached_blocks) = workers.iter().map(|worker| worker.cached_blocks).max() else {
        return Err(match (full_count, requirements.pinned_worker) {
            (0, Some(chosen)) => RoutingError::PinnedReplicaUnavailable(chosen.clone()),
            (0, None) => not_ready_error(fleet, config, requirements),
            (replicas, _) => RoutingError::AllFull {
                deployment: requirements.deployment.clone(),
                replicas,
            },
        });
    };
    set_costs(&mut workers, best_cached_blocks, prefixes, requirements);

    let count = workers.len() as u32;
    let chosen = workers.swap_remove(pick_best(&workers, prefixes, requirements));
    let runner_up = workers.into_iter().min_by_key(RatedWorker::rank);
    Ok(ChosenWorker {
        agent: chosen.agent.clone(),
        worker: chosen.candidate.worker.clone(),
        numerics: chosen.numerics,
        suspicion,
        best_cached_blocks,
        decision: RoutingDecision {
            known_tokens: requirements.known_tokens,
            chosen: chosen.candidate,
            runner_up: runner_up.map(|worker| worker.candidate),
            candidates: count,
        },
    })
}

fn set_costs(
    workers: &mut [RatedWorker<'_>],
    best_cached_blocks: usize,
    prefixes: &PrefixCacheIndex,
    requirements: &JobRoutingRequirements<'_>,
) {
    // Sketches differ in how exactly they show the end of a prefix.
    let holds_prefix =
        |worker: &&RatedWorker<'_>| 8 * worker.cached_blocks >= 7 * best_cached_blocks;
    let holders = workers.iter().filter(holds_prefix).count();
    let prefix = &requirements.blocks.hashes()[..best_cached_blocks];
    let model = CostModel::new(
        workers.iter().filter_map(|worker| worker.work),
        cached_tokens(best_cached_blocks, requirements),
        prefixes.shared.amortized_tokens(prefix, holders),
    );
    for worker in workers {
        worker.candidate.cost =
            model.cost(requirements.known_tokens, &worker.candidate, worker.work);
    }
}

/// Returns the index of the cheapest worker in the best tier. Of equal ones it prefers the one with fewer jobs for
/// each batch slot, and then the one whose cache fills more slowly.
fn pick_best(
    workers: &[RatedWorker<'_>],
    prefixes: &PrefixCacheIndex,
    requirements: &JobRoutingRequirements<'_>,
) -> usize {
    let ranks = workers.iter().map(RatedWorker::rank);
    let (best_tier, best_cost) = ranks.min().expect("there is a worker");
    let worst_equal_rank = (
        best_tier,
        best_cost.saturating_add(ROUTING_COST_TOLERANCE_TOKENS),
    );
    let tied: Vec<usize> = (0..workers.len())
        .filter(|index| workers[*index].rank() <= worst_equal_rank)
        .collect();
    let (first, second) = pick_two(requirements.seed, tied.len());
    let load = |one: usize, other: usize| {
        let candidate = &workers[tied[one]].candidate;
        let other_slots = workers[tied[other]].candidate.max_batch;
        let fill = prefixes.recent_fill(&candidate.worker, requirements.now_ms);
        (u64::from(candidate.jobs) * u64::from(other_slots), fill)
    };
    if load(second, first) < load(first, second) {
        tied[second]
    } else {
        tied[first]
    }
}

/// Returns the suspicion against the job's request, and its worker if there is no choice.
fn suspicion_and_required_worker<'a>(
    fleet: &'a FleetView,
    config: &'a ReplicatedConfig,
    requirements: &'a JobRoutingRequirements<'a>,
) -> Result<(CrashSuspicionLevel, Option<&'a WorkerId>), RoutingError> {
    if let Some(fingerprint) = requirements.fingerprint {
        let suspicion = fleet.suspects.evaluate(fingerprint)?;
        if suspicion != CrashSuspicionLevel::None {
            let worker =
                isolation::worker_for_suspect(fleet, config, requirements, fingerprint, suspicion)?;
            return match requirements.pinned_worker {
                Some(pinned) if pinned != worker => {
                    Err(RoutingError::PinnedReplicaUnavailable(pinned.clone()))
                }
                _ => Ok((suspicion, Some(worker))),
            };
        }
    }
    if requirements.pinned_worker.is_some() {
        return Ok((CrashSuspicionLevel::None, requirements.pinned_worker));
    }
    let has_capacity = |id: &&WorkerId| {
        ready_workers(fleet, config, requirements).any(|(_, view, worker)| {
            worker.worker == **id
                && !view.is_ejected(id)
                && !is_full(view, worker, requirements.class)
        })
    };
    Ok((
        CrashSuspicionLevel::None,
        requirements.affinity.filter(has_capacity),
    ))
}

/// Picks two of `count` workers at random, different ones if there are two.
fn pick_two(seed: u64, count: usize) -> (usize, usize) {
    // The last steps of SplitMix64 turn consecutive seeds into independent random numbers.
    let mut x = seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^= x >> 31;
    let first = (x >> 32) as usize % count;
    let step = 1 + (x as u32) as usize % (count - 1).max(1);
    (first, (first + step) % count)
}

/// Returns the revision that new requests are tokenized for: the desired one, or, while none of its workers is ready,
/// one that still serves.
pub fn serving_revision(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    deployment: &Deployment,
) -> Hash {
    let planned = config
        .plan
        .workers
        .iter()
        .filter(|(_, placement)| placement.deployment == deployment.id);
    let serving = planned.filter(|(id, placement)| {
        let view = fleet
            .agents
            .get(&placement.agent)
            .filter(|view| view.connected);
        let mut workers = view.into_iter().flat_map(|view| view.workers());
        placement.retiring_ms.is_none()
            && workers.any(|worker| {
                worker.worker == **id
                    && worker.state == WorkerState::Ready
                    && worker.revision == placement.revision
            })
    });
    let mut revisions = serving.map(|(_, placement)| placement.revision);
    let first_serving = revisions.next().unwrap_or(deployment.revision);
    if first_serving == deployment.revision || revisions.any(|other| other == deployment.revision) {
        return deployment.revision;
    }
    first_serving
}

/// Returns the ready workers with the right revision that are where the plan wants them. Retiring
/// workers only continue answers that others began, if the numerics are the same, and serve
/// requests that waited while a new revision was rolled out.
pub fn ready_workers<'a>(
    fleet: &'a FleetView,
    config: &'a ReplicatedConfig,
    requirements: &'a JobRoutingRequirements<'a>,
) -> impl Iterator<Item = (&'a NodeId, &'a AgentView, &'a WorkerReport)> {
    let desired_revision = config
        .deployments
        .get(requirements.deployment)
        .map(|deployment| deployment.revision);
    let connected = fleet
        .agents
        .iter()
        .filter(|(_, view)| view.connected && !is_silent(view, requirements.now_ms));
    connected.flat_map(move |(agent, view)| {
        let is_eligible = move |worker: &&WorkerReport| {
            worker.state == WorkerState::Ready
                && worker.deployment == *requirements.deployment
                && worker.revision == requirements.revision
                && config
                    .plan
                    .workers
                    .get(&worker.worker)
                    .is_some_and(|placement| {
                        let can_continue = requirements.numerics.is_some()
                            && NumericsId::continues_exactly(
                                requirements.numerics,
                                worker.numerics,
                            );
                        let is_for_old_revision =
                            desired_revision.is_some_and(|desired_revision| {
                                desired_revision != requirements.revision
                            });
                        placement.agent == *agent
                            && (placement.retiring_ms.is_none()
                                || can_continue
                                || is_for_old_revision)
                    })
        };
        view.workers()
            .iter()
            .filter(is_eligible)
            .map(move |worker| (agent, view, worker))
    })
}

/// Whether an agent with GPUs has missed so many reports that it counts as cordoned, because the
/// health of its GPUs is unknown.
fn is_silent(view: &AgentView, now_ms: u64) -> bool {
    let has_gpus = view
        .report
        .as_ref()
        .is_some_and(|report| !report.health.gpus.is_empty());
    has_gpus && now_ms.saturating_sub(view.last_report_ms) > GPU_HEALTH_STALE_AFTER_MS
}

/// The jobs of a worker. The report contains our own jobs as well, but later, so the larger number is closer to the
/// truth.
pub(crate) fn worker_jobs(view: &AgentView, worker: &WorkerReport) -> u32 {
    let own_jobs = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
    worker.load.jobs().max(own_jobs)
}

fn is_full(view: &AgentView, worker: &WorkerReport, class: PriorityClass) -> bool {
    let (max_jobs_per_slot, max_agent_jobs) = match class {
        PriorityClass::Urgent => (
            MAX_ROUTED_JOBS_PER_BATCH_SLOT + EXTRA_URGENT_JOBS_PER_BATCH_SLOT,
            MAX_JOBS_PER_AGENT + EXTRA_URGENT_JOBS_PER_AGENT,
        ),
        PriorityClass::Interactive | PriorityClass::Batch => {
            (MAX_ROUTED_JOBS_PER_BATCH_SLOT, MAX_JOBS_PER_AGENT)
        }
    };
    u64::from(worker_jobs(view, worker)) >= max_jobs_per_slot * u64::from(worker.batch_slots())
        || view.jobs_in_flight() >= max_agent_jobs
}

/// Rates a worker for a job, except for the cost, which depends on the others.
fn rate_worker<'a>(
    config: &ReplicatedConfig,
    prefixes: &PrefixCacheIndex,
    agent: &'a NodeId,
    view: &'a AgentView,
    worker: &WorkerReport,
    requirements: &JobRoutingRequirements<'_>,
) -> RatedWorker<'a> {
    let id = &worker.worker;
    let cached_blocks = prefixes.cached_blocks(agent, id, requirements.blocks, requirements.now_ms);
    let cached_tokens = cached_tokens(cached_blocks, requirements);
    let is_external =
        (config.plan.workers.get(id)).is_some_and(|placement| placement.engine.external.is_some());
    let uncached_tokens = requirements.known_tokens - cached_tokens;
    RatedWorker {
        agent,
        numerics: worker.numerics,
        work: view.work.get(id).map(|known| &known.work),
        cached_blocks,
        outlook: outlook::start_outlook(view, worker, is_external, uncached_tokens),
        candidate: RoutingCandidate {
            worker: id.clone(),
            cached_tokens,
            queued_tokens: view.queued_tokens(id),
            jobs: view.current_jobs(id),
            max_batch: worker.batch_slots(),
            cost: 0,
            inexact: requirements.numerics.is_some()
                && !NumericsId::continues_exactly(requirements.numerics, worker.numerics),
            is_last_resort: is_last_resort(config, agent, view, worker, requirements),
        },
    }
}

/// The last token is always computed, because the next one is sampled from its logits.
fn cached_tokens(cached_blocks: usize, requirements: &JobRoutingRequirements<'_>) -> u32 {
    ((cached_blocks * PREFIX_BLOCK_TOKENS) as u32).min(requirements.known_tokens.saturating_sub(1))
}

/// Whether a worker gets the job only if no other can take it.
pub(crate) fn is_last_resort(
    config: &ReplicatedConfig,
    agent: &NodeId,
    view: &AgentView,
    worker: &WorkerReport,
    requirements: &JobRoutingRequirements<'_>,
) -> bool {
    let is_late =
        requirements.now_ms.saturating_sub(view.last_report_ms) > AGENT_REPORT_LATE_AFTER_MS;
    let is_leaving = config.cordon_state(agent).is_some()
        || config
            .plan
            .workers
            .get(&worker.worker)
            .is_some_and(|placement| placement.retiring_ms.is_some());
    is_late
        || is_leaving
        || view.is_ejected(&worker.worker)
        || requirements.avoid.contains(&worker.worker)
}

/// Counts the states of the replicas when none can take the job.
fn not_ready_error(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    requirements: &JobRoutingRequirements<'_>,
) -> RoutingError {
    let mut states = UnavailableReplicaCounts::default();
    let desired = config
        .deployments
        .get(requirements.deployment)
        .map_or(0, |deployment| config.desired_replicas(deployment));
    let placed = config
        .plan
        .workers
        .iter()
        .filter(|(_, placement)| placement.deployment == *requirements.deployment);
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
    states.unplaced = desired.saturating_sub(count);
    RoutingError::NoReplicaReady {
        deployment: requirements.deployment.clone(),
        states,
    }
}

#[cfg(test)]
mod tests;
