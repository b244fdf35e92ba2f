//! Draws a site with a small model, on which a fault and its remedies take a few minutes.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Fault, Scale, Scenario, Workload, pick};
use crate::engine::EngineProfile;
use crate::engine::FailureMode::{CannotStart, Crawls};

pub fn draw(fault: Fault, rng: &mut StdRng) -> Scenario {
    let is_overload = matches!(fault, Fault::Overload(_));
    let replicas = pick(rng, &[1, 2, 2, 3, 3, 4]);
    let batch_sizes: &[u32] = match fault {
        Fault::Overload(_) => &[1, 2],
        // A bad call is tried nine times, and keeps its slot during each probe. A burst of them overloads four slots.
        Fault::BadRequests => &[8, 8, 32],
        _ => &[4, 8, 32],
    };
    let max_batch = pick(rng, batch_sizes);
    Scenario {
        scale: Scale::Small,
        fault,
        disturbance: None,
        controllers: rng.random_range(1..=3),
        replicas,
        max_replicas: replicas + rng.random_range(0..=1),
        max_batch,
        has_fallback: rng.random(),
        engine: EngineProfile::SMALL_MODEL,
        slow_servers: 0,
        slow_server_factor: 1,
        victims: if replicas > 2 {
            pick(rng, &[1, 1, 2])
        } else {
            1
        },
        outlasts_restart: rng.random::<bool>() || is_overload || fault == Fault::Sick(CannotStart),
        has_trial: rng.random(),
        poison_after_tokens: pick(rng, &[0, 0, 1, 3, 12]),
        crawl_factor: pick(rng, &[12, 20, 40]),
        workload: Workload {
            call_every_ms: if is_overload {
                3_000
            } else {
                rng.random_range(400..1_000)
            },
            ..Workload::default()
        },
        load_ms: pick(rng, &[500, 2_000, 5_000, 15_000]),
        // Neither a stall nor the step of a full, crawling batch may count as a hang.
        hang_timeout_ms: if matches!(fault, Fault::Stall | Fault::Sick(Crawls)) {
            120_000
        } else {
            pick(rng, &[5_000, 10_000])
        },
        lag_ms: pick(rng, &[0, 100, 400]),
    }
}
