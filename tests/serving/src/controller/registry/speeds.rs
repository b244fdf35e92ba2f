//! Measures how fast workers read and write, for the detection of stragglers. Follows `job.rs` and
//! `registry/faults.rs` in `controller/cluster/src/agents`.

use std::time::Duration;

use izar_common::id::WorkerId;
use izar_scheduler::capacity;
use izar_scheduler::routing::JobRoutingRequirements;
use izar_state::ReplicatedConfig;

use super::{JobStream, Registry, TokenWindow};
use crate::world::World;

/// The shortest time between two measurements of a job's throughput.
const MIN_THROUGHPUT_WINDOW_MS: u64 = 250;

impl Registry {
    /// Counts a job's new tokens. Returns the reason if it should move.
    pub(super) fn record_tokens(
        &mut self,
        stream: &mut JobStream,
        tokens: u32,
        world: &mut World,
    ) -> Option<String> {
        let now_ms = world.now_ms;
        let prefill = self.end_prefill(stream);
        if self.is_held_up {
            stream.decode = None;
            return None;
        }
        if let Some(prefill) = prefill {
            self.record_prefill_rate(stream, prefill, now_ms);
        }
        let next_window = TokenWindow {
            tokens: 0,
            since_ms: now_ms,
        };
        // The first window begins with the first token, so that it excludes the prefill.
        let mut window = stream.decode.replace(next_window)?;
        window.tokens += tokens;
        if now_ms < window.since_ms + MIN_THROUGHPUT_WINDOW_MS {
            stream.decode = Some(window);
            return None;
        }
        if std::mem::take(&mut stream.is_replaying) {
            return None;
        }
        self.record_decode_rate(stream, window, world)
    }

    pub(super) fn record_prefill_rate(
        &mut self,
        stream: &JobStream,
        window: TokenWindow,
        now_ms: u64,
    ) {
        let worker = &stream.worker;
        let elapsed = Duration::from_millis(now_ms - window.since_ms);
        let jobs = self.jobs_on(&stream.agent, worker);
        let stragglers = &mut self.prefill_stragglers;
        stragglers.record_tokens(worker, window.tokens, elapsed, jobs, now_ms);
        let slowness = stragglers.check_worker(worker, peers(&self.config, worker), now_ms);
        if slowness.is_some() {
            self.outliers.record_late(&self.config, worker, now_ms);
        }
    }

    /// Returns the reason if the job should move.
    pub(super) fn record_decode_rate(
        &mut self,
        stream: &JobStream,
        window: TokenWindow,
        world: &mut World,
    ) -> Option<String> {
        let now_ms = world.now_ms;
        let JobStream { agent, worker, .. } = stream;
        let config = self.config.clone();
        let placement = config.plan.workers.get(worker)?;
        let view = &self.fleet.agents[agent];
        if !view.is_ejected(worker) {
            if view.has_prefilled_since(worker, window.since_ms) {
                return None;
            }
            let elapsed = Duration::from_millis(now_ms - window.since_ms);
            let jobs = self.jobs_on(agent, worker);
            let stragglers = &mut self.decode_stragglers;
            stragglers.record_tokens(worker, window.tokens, elapsed, jobs, now_ms);
            let reason = stragglers.check_worker(worker, peers(&config, worker), now_ms)?;
            self.outliers.eject_slow(&config, worker, &reason, now_ms);
            self.record_ejection(worker, &reason, world);
        }
        let reason = self.fleet.agents[agent].slow_workers.get(worker)?;
        let required =
            JobRoutingRequirements::any(&placement.deployment, placement.revision, now_ms);
        (!stream.is_sticky && capacity::can_continue_elsewhere(&self.fleet, &config, &required))
            .then(|| reason.clone())
    }
}

fn peers<'a>(
    config: &'a ReplicatedConfig,
    worker: &'a WorkerId,
) -> impl Iterator<Item = &'a WorkerId> {
    let planned = &config.plan.workers;
    let deployment = planned.get(worker).map(|place| &place.deployment);
    planned
        .keys()
        .filter(move |id| *id != worker && Some(&planned[*id].deployment) == deployment)
}
