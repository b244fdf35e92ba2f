//! Calculates how many jobs the workers of a deployment can take. Further requests wait in the
//! queue, which knows classes, deadlines and tenants, and not in a worker.
//!
//! Pure. Jobs that other controllers send only show up in the next report, so two controllers may
//! together send a few jobs too many; these wait in the worker.

use std::time::Duration;

use izar_common::health::WorkerReport;
use izar_common::id::{NumericsId, WorkerId};
use izar_state::ReplicatedConfig;

use crate::fleet::{AgentView, FleetView};
use crate::queue::DispatchCapacity;
use crate::routing::outlook::{has_cache, prefetch_jobs};
use crate::routing::{self, JobRoutingRequirements, MAX_JOBS_PER_AGENT};

/// Urgent jobs that a worker may have besides a full batch. It reserves as many batch slots for them; more urgent jobs
/// would delay each other.
pub const URGENT_SLOTS_PER_WORKER: u32 = 4;

/// A job that waits at its worker moves after this time. It doubles with each move, up to the maximum, because a replica
/// that does not report its cache may only seem to have room.
const FIRST_MOVE_AFTER: Duration = Duration::from_secs(1);
const MAX_MOVE_AFTER: Duration = Duration::from_secs(30);

/// Adds up the capacity of all workers that can take the job. Ejected workers count only if there is no other.
pub fn dispatch_capacity(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    requirements: &JobRoutingRequirements<'_>,
) -> DispatchCapacity {
    let [mut healthy, mut ejected] = [DispatchCapacity::default(); 2];
    for (_, view, worker) in routing::ready_workers(fleet, config, requirements) {
        let capacity = if view.is_ejected(&worker.worker) {
            &mut ejected
        } else {
            &mut healthy
        };
        let free_streams = MAX_JOBS_PER_AGENT.saturating_sub(view.jobs_in_flight());
        capacity.ready_replicas += 1;
        capacity.free_slots += free_slots(view, worker);
        capacity.urgent_reserve += URGENT_SLOTS_PER_WORKER.min(free_streams);
        capacity.max_urgent_jobs += URGENT_SLOTS_PER_WORKER;
    }
    if healthy.ready_replicas > 0 {
        healthy
    } else {
        ejected
    }
}

/// Jobs that a worker could start at once.
fn free_slots(view: &AgentView, worker: &WorkerReport) -> u32 {
    let max_batch = worker.batch_slots();
    let own_jobs = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
    let slots = (max_batch + prefetch_jobs(max_batch))
        .saturating_sub(own_jobs + view.foreign_jobs_on(&worker.worker));
    slots.min(MAX_JOBS_PER_AGENT.saturating_sub(view.jobs_in_flight()))
}

/// Whether another worker could continue a running job at once, with the same numerics id, and is not ejected itself.
pub fn can_continue_elsewhere(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    requirements: &JobRoutingRequirements<'_>,
) -> bool {
    routing::ready_workers(fleet, config, requirements).any(|(_, view, worker)| {
        let is_exact = requirements.numerics.is_none() || requirements.numerics == worker.numerics;
        is_exact && !view.is_ejected(&worker.worker) && free_slots(view, worker) > 0
    })
}

/// How long a job must have waited at its worker before it moves, if it has moved this often for that reason.
pub fn wait_before_move(earlier_moves: u32) -> Duration {
    (FIRST_MOVE_AFTER * (1 << earlier_moves.min(16))).min(MAX_MOVE_AFTER)
}

/// Decides whether a job that waits at `current` moves. If another worker could start it at once, returns the workers
/// that it must avoid to get there. A suspect stays where it was isolated.
pub fn workers_without_room(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    requirements: &JobRoutingRequirements<'_>,
    current: &WorkerId,
) -> Option<Vec<WorkerId>> {
    let is_suspected = |request| fleet.suspects.is_suspected(request);
    if requirements.fingerprint.is_some_and(is_suspected) {
        return None;
    }
    let mut avoid = vec![current.clone()];
    let mut has_target = false;
    for (agent, view, worker) in routing::ready_workers(fleet, config, requirements) {
        let is_exact = requirements.numerics.is_none()
            || NumericsId::continues_exactly(requirements.numerics, worker.numerics);
        if worker.worker != *current
            && is_exact
            && !routing::is_last_resort(config, agent, view, worker, requirements)
            && has_room(view, worker, requirements.known_tokens)
        {
            has_target = true;
        } else {
            avoid.push(worker.worker.clone());
        }
    }
    has_target.then_some(avoid)
}

/// Whether a job with this many tokens would start at once.
fn has_room(view: &AgentView, worker: &WorkerReport, tokens: u32) -> bool {
    worker.load.waiting == 0
        && routing::worker_jobs(view, worker) < worker.batch_slots()
        && has_cache(worker, tokens.into())
        && !view.is_prefilling(&worker.worker)
}

#[cfg(test)]
mod tests {
    use izar_common::id::Hash;

    use super::*;
    use crate::fixture::{config, fleet};

    /// `said` is as in the scheduler's tests. Batches have four places, so a worker takes five
    /// jobs.
    fn check(said: &str, ready_replicas: u32, free_slots: u32) {
        let config = config("m 2", "m.0@a1 m.1@a2");
        let fleet = fleet(said, 1000);
        let deployment = "m".parse().unwrap();
        let required = JobRoutingRequirements::any(&deployment, Hash([1; 32]), 1000);
        let urgent_reserve = ready_replicas * URGENT_SLOTS_PER_WORKER;
        let max_urgent_jobs = ready_replicas * URGENT_SLOTS_PER_WORKER;
        assert_eq!(
            dispatch_capacity(&fleet, &config, &required),
            DispatchCapacity {
                ready_replicas,
                free_slots,
                urgent_reserve,
                max_urgent_jobs
            },
            "{said}"
        );
    }

    #[test]
    fn the_room_is_the_free_places_of_ready_workers_and_a_little_more() {
        check("a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0", 2, 10);
        check("a1 m.0 ready 0 0 3\na2 m.1 loading 0 0 0", 1, 2);
        check("a1 m.0 ready 0 0 9\na2 m.1 ready 0 0 4", 2, 1);
        check("a1 m.0 ready 0 0 0 x\na2 n.0 ready 0 0 0", 0, 0);
    }

    #[test]
    fn a_job_leaves_a_slow_worker_only_for_one_with_room_and_the_same_numerics() {
        let config = config("m 2", "m.0@a1 m.1@a2");
        let deployment = "m".parse().unwrap();
        let check = |second: &str, numerics: Option<u64>, expected: bool| {
            let mut fleet = fleet(&format!("a1 m.0 ready 1 0 1\na2 m.1 {second}"), 1000);
            let first = fleet.agents.values_mut().next().unwrap();
            first
                .slow_workers
                .insert("m.0".parse().unwrap(), String::new());
            let numerics = numerics.map(NumericsId);
            let required = JobRoutingRequirements {
                numerics,
                ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), 1000)
            };
            let found = can_continue_elsewhere(&fleet, &config, &required);
            assert_eq!(found, expected, "{second} {numerics:?}");
        };
        check("ready 0 0 0", Some(1), true);
        check("ready 4 0 4", Some(1), true);
        check("ready 5 0 5", Some(1), false);
        check("ready 0 0 0 other", Some(1), false);
        check("ready 0 0 0 other", None, true);
        check("loading 0 0 0", Some(1), false);
        check("ready 0 0 0 x", Some(1), false);
    }

    #[test]
    fn a_waiting_job_moves_only_to_a_worker_with_a_free_slot_and_cache() {
        let config = config("m 3", "m.0@a1 m.1@a2 m.2@a3");
        let deployment = "m".parse().unwrap();
        let avoided = |third: &str, free_blocks: u32| {
            let said = format!("a1 m.0 ready 1 1 2\na2 m.1 ready 4 0 4\na3 m.2 {third}");
            let mut fleet = fleet(&said, 1000);
            let view = fleet.agents.values_mut().last().unwrap();
            let load = &mut std::sync::Arc::make_mut(view.report.as_mut().unwrap()).workers[0].load;
            load.blocks = 10_000;
            load.blocks_used = 10_000 - free_blocks;
            let required = JobRoutingRequirements {
                known_tokens: 40_000,
                ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), 1000)
            };
            workers_without_room(&fleet, &config, &required, &"m.0".parse().unwrap())
        };
        let avoid = avoided("ready 3 0 3", 2_501).unwrap();
        let is_avoided = |id: &str| avoid.contains(&id.parse().unwrap());
        assert_eq!(["m.0", "m.1", "m.2"].map(is_avoided), [true, true, false]);
        assert_eq!(avoided("ready 3 0 3", 2_500), None);
        assert_eq!(avoided("ready 1 1 2", 9_000), None);
        assert_eq!(avoided("ready 4 0 4", 9_000), None);
    }

    #[test]
    fn jobs_of_other_controllers_take_room_once_two_reports_contain_them() {
        let config = config("m 1", "m.0@a1");
        let mut fleet = fleet("a1 m.0 ready 3 1 0", 1000);
        let agent = "a1".parse().unwrap();
        let deployment = "m".parse().unwrap();
        let required = JobRoutingRequirements::any(&deployment, Hash([1; 32]), 1000);
        // Jobs that are counted only once may be our own that have just ended.
        assert_eq!(dispatch_capacity(&fleet, &config, &required).free_slots, 5);
        let report = fleet.agents[&agent].report.as_deref().cloned().unwrap();
        fleet.begin_job(&agent, &"m.0".parse().unwrap());
        fleet.handle_report(&agent, report, 1250);
        assert_eq!(
            dispatch_capacity(&fleet, &config, &required).free_slots,
            1,
            "three of others, one of ours"
        );
    }
}
