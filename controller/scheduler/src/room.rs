//! Calculates how many jobs the workers of a deployment can take. Further requests wait in the
//! queue, which knows classes, deadlines and tenants, and not in a worker.
//!
//! Pure. Jobs that other controllers send only show up in the next report, so two controllers may
//! together send a few jobs too many; these wait in the worker.

use izar_common::health::WorkerReport;
use izar_state::Config;

use crate::fleet::{AgentView, Fleet};
use crate::queue::Room;
use crate::routing::{self, JOBS_PER_AGENT, Requirements};

/// Urgent jobs that a worker may have besides a full batch. It reserves as many places for them;
/// more urgent jobs would delay each other.
pub const URGENT_PLACES: u32 = 4;

/// Number of jobs that are sent beyond the places of a batch, so that a worker can start the next
/// one right after another ends, without waiting for the controller. It is small, because more
/// urgent requests cannot overtake jobs there.
fn look_ahead(max_batch: u32) -> u32 {
    (max_batch / 8).max(1)
}

/// Adds up the room of all workers that can take the job. Sick ones count only if there is no other.
pub fn room(fleet: &Fleet, config: &Config, required: &Requirements<'_>) -> Room {
    let [mut healthy, mut sick] = [Room::default(); 2];
    for (_, view, worker) in routing::ready_workers(fleet, config, required) {
        let room = if view.is_sick(&worker.worker) {
            &mut sick
        } else {
            &mut healthy
        };
        let streams = JOBS_PER_AGENT.saturating_sub(view.jobs());
        room.replicas += 1;
        room.free += free(view, worker);
        room.reserve += URGENT_PLACES.min(streams);
        room.urgent += URGENT_PLACES;
    }
    if healthy.replicas > 0 { healthy } else { sick }
}

/// Jobs that a worker could start at once.
fn free(view: &AgentView, worker: &WorkerReport) -> u32 {
    let max_batch = worker.places();
    let ours = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
    let places =
        (max_batch + look_ahead(max_batch)).saturating_sub(ours + view.others(&worker.worker));
    places.min(JOBS_PER_AGENT.saturating_sub(view.jobs()))
}

/// Whether another worker could continue a running job at once, with the same numerics, and is not
/// sick itself.
pub fn elsewhere(fleet: &Fleet, config: &Config, required: &Requirements<'_>) -> bool {
    routing::ready_workers(fleet, config, required).any(|(_, view, worker)| {
        let exact = required.numerics.is_none() || required.numerics == worker.numerics;
        exact && !view.is_sick(&worker.worker) && free(view, worker) > 0
    })
}

#[cfg(test)]
mod tests {
    use izar_common::id::{Hash, NumericsId};

    use super::*;
    use crate::fixture::{config, fleet};

    /// `said` is as in the scheduler's tests. Batches have four places, so a worker takes five
    /// jobs.
    fn check(said: &str, replicas: u32, free: u32) {
        let (config, fleet) = (config("m 2", "m.0@a1 m.1@a2"), fleet(said, 1000));
        let deployment = "m".parse().unwrap();
        let required = Requirements::any(&deployment, Hash([1; 32]), 1000);
        let (reserve, urgent) = (replicas * URGENT_PLACES, replicas * URGENT_PLACES);
        assert_eq!(
            room(&fleet, &config, &required),
            Room {
                replicas,
                free,
                reserve,
                urgent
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
        let (config, deployment) = (config("m 2", "m.0@a1 m.1@a2"), "m".parse().unwrap());
        let check = |second: &str, numerics: Option<u64>, expected: bool| {
            let mut fleet = fleet(&format!("a1 m.0 ready 1 0 1\na2 m.1 {second}"), 1000);
            let first = fleet.agents.values_mut().next().unwrap();
            first.slow.insert("m.0".parse().unwrap(), String::new());
            let numerics = numerics.map(NumericsId);
            let required = Requirements {
                numerics,
                ..Requirements::any(&deployment, Hash([1; 32]), 1000)
            };
            let found = elsewhere(&fleet, &config, &required);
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
    fn jobs_of_other_controllers_take_room_once_two_reports_contain_them() {
        let (config, mut fleet) = (config("m 1", "m.0@a1"), fleet("a1 m.0 ready 3 1 0", 1000));
        let (agent, deployment) = ("a1".parse().unwrap(), "m".parse().unwrap());
        let required = Requirements::any(&deployment, Hash([1; 32]), 1000);
        // Jobs that are counted only once may be our own that have just ended.
        assert_eq!(room(&fleet, &config, &required).free, 5);
        let report = fleet.agents[&agent].report.as_deref().cloned().unwrap();
        fleet.begin(&agent, &"m.0".parse().unwrap());
        fleet.report(&agent, report, 1250);
        assert_eq!(
            room(&fleet, &config, &required).free,
            1,
            "three of others, one of ours"
        );
    }
}
