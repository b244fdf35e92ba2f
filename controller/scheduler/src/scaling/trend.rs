//! Follows the load of one deployment, second by second, and says whether it has too few or too many
//! replicas.
//!
//! The gap between a full batch and [`SCALE_DOWN_UTILIZATION`] keeps most loads from oscillating. But answers slow down
//! in a fuller batch, so a load that seems to fit into fewer replicas may not. Only a drain shows that, and a
//! [`ScaleDownCooldown`] then keeps it from being repeated.

use izar_common::health::WorkerState;
use izar_state::deployments::options::ServingOptions;
use izar_state::{Deployment, ReplicatedConfig};

use crate::fleet::FleetView;
use crate::{idle, planner};

/// A deployment is quiet while its jobs would fill at most this much of one replica fewer.
const SCALE_DOWN_UTILIZATION: f64 = 0.75;

/// The threshold falls to this for a model that takes `SLOW_MODEL_LOAD_TIME_S` to load, because a mistake lasts that
/// long.
const SLOW_MODEL_SCALE_DOWN_UTILIZATION: f64 = 0.5;
const SLOW_MODEL_LOAD_TIME_S: u64 = 600;

/// The load is averaged over this part of the quiet time.
const LOAD_SMOOTHING_QUIET_TIME_FRACTION: f64 = 0.1;

/// A replica that took longer to become ready was probably stuck.
const MAX_MODEL_LOADING_ESTIMATE_S: u64 = 3_600;

/// The flap window: a drain was a mistake if the replica is needed again within this many quiet times, or loading
/// times. The latter make eight hours for a slow model, which is less than a night.
const FLAP_WINDOW_QUIET_FACTOR: u64 = 8;
const FLAP_WINDOW_LOADING_FACTOR: u64 = 48;

/// A cooldown lasts this many flap windows.
const COOLDOWN_LENGTH_IN_FLAP_WINDOWS: u64 = 3;

/// During a cooldown, the load must fall to this fraction of the load at the mistaken drain.
const FLAP_COOLDOWN_LOAD_FRACTION: f64 = 0.7;

/// A smaller difference in the average number of jobs means nothing.
const AUTOSCALING_LOAD_TOLERANCE_JOBS: f64 = 0.1;

/// A deployment's load at one moment. Jobs and batch slots are those of its ready workers.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeploymentLoadSample {
    pub desired: u32,
    pub ready: u32,
    /// Workers that are ejected, or will not be ready soon. Nothing waits for them.
    pub failing: u32,
    /// A worker is starting, or its load is unknown.
    pub is_starting: bool,
    /// Workers are being replaced by those of another revision, or with other settings.
    pub is_rolling_out: bool,
    pub jobs: u32,
    /// How many jobs can run at once.
    pub slots: u32,
}

/// The recent load of a deployment.
#[derive(Debug, Default)]
pub struct LoadTrend {
    last_sample: DeploymentLoadSample,
    now_s: u64,
    up_after_s: u64,
    down_after_s: u64,
    mean_jobs: f64,
    /// The jobs that a replica ran when requests last kept waiting. Its KV cache may hold less than a batch.
    measured_slots: Option<f64>,
    /// Rises while requests wait, and falls while none do.
    waiting_s: u64,
    quiet_s: u64,
    /// When the replica that is loading now was added.
    added_s: Option<u64>,
    /// How long the last replica took to load.
    loading_s: u64,
    /// Until then, waiting requests may be the backlog that built up during that loading.
    backlog_until_s: u64,
    last_drain: Option<LastScaleDown>,
    cooldown: Option<ScaleDownCooldown>,
}

/// When a replica was drained, and the jobs for each one that remained.
#[derive(Debug, Clone, Copy)]
struct LastScaleDown {
    drained_s: u64,
    jobs_per_replica: f64,
}

/// Until `until_s`, a drain may leave at most `max_jobs` to each replica.
#[derive(Debug, Clone, Copy)]
struct ScaleDownCooldown {
    until_s: u64,
    max_jobs: f64,
}

impl DeploymentLoadSample {
    pub fn measure(
        config: &ReplicatedConfig,
        fleet: &FleetView,
        deployment: &Deployment,
        has_queue: bool,
    ) -> Self {
        let mut sample = Self {
            desired: config.desired_replicas(deployment),
            is_rolling_out: config.failed_change(&deployment.id).is_none()
                && config.plan.workers.values().any(|placement| {
                    placement.deployment == deployment.id
                        && placement.retiring_ms.is_none()
                        && !planner::matches_deployment(placement, deployment)
                }),
            ..Self::default()
        };
        for worker in idle::active_worker_reports(config, fleet, &deployment.id) {
            let Some((view, worker)) = worker else {
                sample.is_starting = true;
                continue;
            };
            match worker.state {
                _ if view.is_ejected(&worker.worker)
                    || view.broken_workers.contains(&worker.worker) =>
                {
                    sample.failing += 1
                }
                WorkerState::Ready => {
                    sample.ready += 1;
                    sample.jobs += worker.load.jobs();
                    sample.slots += match worker.load.waiting {
                        0 => worker.batch_slots(),
                        _ => worker.load.running.clamp(1, worker.batch_slots()),
                    };
                }
                WorkerState::Fenced => sample.failing += 1,
                _ if view.restarts.crash_loop(&worker.worker).is_some() => sample.failing += 1,
                WorkerState::Fetching | WorkerState::Loading => {
                    sample.is_starting |= worker.restarts == 0;
                }
                WorkerState::Backoff => {}
            }
        }
        if has_queue {
            sample.jobs = sample.jobs.max(sample.slots + 1);
        }
        sample
    }

    fn is_settled(&self) -> bool {
        self.ready + self.failing >= self.desired
    }
}

impl LoadTrend {
    pub fn new(first: DeploymentLoadSample) -> Self {
        Self {
            last_sample: first,
            mean_jobs: first.jobs.into(),
            ..Self::default()
        }
    }

    /// Records one second.
    pub fn observe(&mut self, sample: DeploymentLoadSample, options: &ServingOptions) {
        if sample.is_rolling_out {
            // The new workers may carry another load than the old ones.
            self.measured_slots = None;
            self.last_drain = None;
            self.cooldown = None;
        }
        self.now_s += 1;
        if sample.desired != self.last_sample.desired {
            self.record_replica_change(sample.desired);
        }
        self.last_sample = sample;
        if let Some(added_s) = self.added_s.take_if(|_| sample.is_settled()) {
            self.loading_s = (self.now_s - added_s).min(MAX_MODEL_LOADING_ESTIMATE_S);
            self.backlog_until_s = self.now_s + self.loading_s / 2;
        }
        self.up_after_s = options.scale_up_delay_s().into();
        self.down_after_s = self.loading_s.max(options.scale_down_delay_s().into());
        let window_s = (self.down_after_s as f64 * LOAD_SMOOTHING_QUIET_TIME_FRACTION).max(1.0);
        self.mean_jobs += (f64::from(sample.jobs) - self.mean_jobs) / window_s;

        if sample.is_starting || sample.is_rolling_out || sample.ready == 0 {
            self.waiting_s = 0;
            self.quiet_s = 0;
        } else {
            self.update_counters(sample);
        }
    }

    pub fn reason_to_add(&self) -> Option<String> {
        if self.waiting_s < self.up_after_s
            || !self.last_sample.is_settled()
            || self.now_s < self.backlog_until_s
        {
            return None;
        }
        let mut reason = format!("requests kept waiting for {} s", self.up_after_s);
        if let Some(cooldown) = self.next_cooldown() {
            reason += &format!(
                " soon after a drain; for {} s, the next drain needs a lower load",
                cooldown.until_s - self.now_s
            );
        }
        Some(reason)
    }

    pub fn reason_to_drain(&self) -> Option<String> {
        (self.quiet_s >= self.down_after_s).then(|| {
            format!(
                "quiet for {} s, with {:.1} requests at once",
                self.down_after_s, self.mean_jobs
            )
        })
    }

    fn update_counters(&mut self, sample: DeploymentLoadSample) {
        let slots = f64::from(sample.slots) / f64::from(sample.ready);
        self.waiting_s = if sample.jobs > sample.slots {
            (self.waiting_s + 1).min(self.up_after_s)
        } else {
            self.waiting_s.min(self.up_after_s).saturating_sub(1)
        };
        if self.waiting_s == self.up_after_s {
            self.measured_slots = Some(slots);
        }

        let remaining_replicas = f64::from(sample.ready.min(sample.desired - 1));
        let max_quiet_jobs =
            remaining_replicas * self.max_jobs_after_drain(self.measured_slots.unwrap_or(slots));
        self.quiet_s = if self.mean_jobs <= max_quiet_jobs + AUTOSCALING_LOAD_TOLERANCE_JOBS {
            self.quiet_s + 1
        } else {
            0
        };
    }

    /// The most jobs that a drain may leave to each replica.
    fn max_jobs_after_drain(&self, slots: f64) -> f64 {
        let slowness =
            self.loading_s.min(SLOW_MODEL_LOAD_TIME_S) as f64 / SLOW_MODEL_LOAD_TIME_S as f64;
        let jobs = slots
            * (SCALE_DOWN_UTILIZATION
                - slowness * (SCALE_DOWN_UTILIZATION - SLOW_MODEL_SCALE_DOWN_UTILIZATION));
        match self.cooldown {
            Some(cooldown) if self.now_s < cooldown.until_s => jobs.min(cooldown.max_jobs),
            _ => jobs,
        }
    }

    fn record_replica_change(&mut self, desired: u32) {
        if desired > self.last_sample.desired {
            self.cooldown = self.next_cooldown().or(self.cooldown);
            self.last_drain = None;
            self.added_s = Some(self.now_s);
        } else {
            // A replica that was preempted from a busy deployment says nothing about the load.
            self.last_drain = (self.quiet_s > 0).then_some(LastScaleDown {
                drained_s: self.now_s,
                jobs_per_replica: self.mean_jobs / f64::from(desired),
            });
            self.added_s = None;
        }
        self.waiting_s = 0;
        self.quiet_s = 0;
    }

    /// The cooldown that begins if a replica is added now.
    fn next_cooldown(&self) -> Option<ScaleDownCooldown> {
        let drain = self.last_drain?;
        let flap_window_s = u64::max(
            FLAP_WINDOW_QUIET_FACTOR * self.down_after_s,
            FLAP_WINDOW_LOADING_FACTOR * self.loading_s.min(SLOW_MODEL_LOAD_TIME_S),
        );
        (self.now_s - drain.drained_s <= flap_window_s).then_some(ScaleDownCooldown {
            until_s: self.now_s + COOLDOWN_LENGTH_IN_FLAP_WINDOWS * flap_window_s,
            max_jobs: FLAP_COOLDOWN_LOAD_FRACTION * drain.jobs_per_replica,
        })
    }
}

#[cfg(test)]
mod tests;
