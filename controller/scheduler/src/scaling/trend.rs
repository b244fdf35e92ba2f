//! Follows the load of one deployment, second by second, and says whether it has too few or too many
//! replicas.
//!
//! The gap between a full batch and [`QUIET_SHARE`] keeps most loads from oscillating. But answers slow down
//! in a fuller batch, so a load that seems to fit into fewer replicas may not. Only a drain shows that, and
//! a [`Hold`] then keeps it from being repeated.

use izar_common::health::WorkerState;
use izar_state::deployments::options::Options;
use izar_state::{Config, Deployment};

use crate::fleet::Fleet;
use crate::{idle, planner};

/// A deployment is quiet while its jobs would fill at most this much of one replica fewer.
const QUIET_SHARE: f64 = 0.75;

/// The share falls to this for a model that takes `SLOW_LOADING_S` to load, because a mistake lasts that long.
const SLOW_QUIET_SHARE: f64 = 0.5;
const SLOW_LOADING_S: u64 = 600;

/// The load is averaged over this part of the quiet time.
const SMOOTHING: f64 = 0.1;

/// A replica that took longer to become ready was probably stuck.
const LOADING_LIMIT_S: u64 = 3_600;

/// A drain was a mistake if the replica is needed again within this many quiet times, or loading times.
/// The latter make eight hours for a slow model, which is less than a night.
const MISTAKE_QUIET_TIMES: u64 = 8;
const MISTAKE_LOADING_TIMES: u64 = 48;

/// A hold lasts this many times as long.
const HOLD_TIMES: u64 = 3;

/// During a hold, the load must fall to this much of the load at the mistake.
const HOLD_SHARE: f64 = 0.7;

/// A smaller difference in the average number of jobs means nothing.
const NOISE_JOBS: f64 = 0.1;

/// A deployment at one moment. Jobs and places are those of its ready workers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    pub wanted: u32,
    pub ready: u32,
    /// Workers that are taken out, or will not be ready soon. Nothing waits for them.
    pub failing: u32,
    /// A worker is starting, or its load is unknown.
    pub is_starting: bool,
    /// Workers are being replaced by those of another revision, or with other settings.
    pub is_rolling: bool,
    pub jobs: u32,
    /// How many jobs can run at once.
    pub places: u32,
}

/// The recent load of a deployment.
#[derive(Debug, Default)]
pub struct Trend {
    last: Sample,
    now_s: u64,
    up_after_s: u64,
    down_after_s: u64,
    mean_jobs: f64,
    /// The jobs that a replica ran when requests last kept waiting. Its cache may hold less than a batch.
    measured_places: Option<f64>,
    /// Rises while requests wait, and falls while none do.
    waiting_s: u64,
    quiet_s: u64,
    /// When the replica that is loading now was added.
    added_s: Option<u64>,
    /// How long the last one took.
    loading_s: u64,
    /// Until then, waiting requests may be the backlog from that time.
    backlog_until_s: u64,
    /// When the last replica was drained, and the jobs for each one that remained.
    drained: Option<(u64, f64)>,
    hold: Option<Hold>,
}

/// For a time, a drain may leave at most `jobs` to each replica.
#[derive(Debug, Clone, Copy)]
struct Hold {
    until_s: u64,
    jobs: f64,
}

impl Sample {
    pub fn take(config: &Config, fleet: &Fleet, deployment: &Deployment, has_queue: bool) -> Self {
        let mut sample = Self {
            wanted: config.replicas(deployment),
            is_rolling: config.failed_change(&deployment.id).is_none()
                && config.plan.workers.values().any(|place| {
                    place.deployment == deployment.id
                        && place.retiring_ms.is_none()
                        && !planner::is_twin(place, deployment)
                }),
            ..Self::default()
        };
        for worker in idle::workers(config, fleet, &deployment.id) {
            let Some((view, worker)) = worker else {
                sample.is_starting = true;
                continue;
            };
            match worker.state {
                _ if view.is_sick(&worker.worker) || view.broken.contains(&worker.worker) => {
                    sample.failing += 1
                }
                WorkerState::Ready => {
                    sample.ready += 1;
                    sample.jobs += worker.load.jobs();
                    sample.places += match worker.load.waiting {
                        0 => worker.places(),
                        _ => worker.load.running.clamp(1, worker.places()),
                    };
                }
                WorkerState::Fenced => sample.failing += 1,
                _ if view.restarts.failing(&worker.worker).is_some() => sample.failing += 1,
                WorkerState::Fetching | WorkerState::Loading => {
                    sample.is_starting |= worker.restarts == 0;
                }
                WorkerState::Backoff => {}
            }
        }
        if has_queue {
            sample.jobs = sample.jobs.max(sample.places + 1);
        }
        sample
    }

    fn is_settled(&self) -> bool {
        self.ready + self.failing >= self.wanted
    }
}

impl Trend {
    pub fn new(first: Sample) -> Self {
        Self {
            last: first,
            mean_jobs: first.jobs.into(),
            ..Self::default()
        }
    }

    /// Notes one second.
    pub fn observe(&mut self, sample: Sample, options: &Options) {
        if sample.is_rolling {
            // The new workers may carry another load than the old ones.
            self.measured_places = None;
            self.drained = None;
            self.hold = None;
        }
        self.now_s += 1;
        if sample.wanted != self.last.wanted {
            self.note_change(sample.wanted);
        }
        self.last = sample;
        if let Some(added_s) = self.added_s.take_if(|_| sample.is_settled()) {
            self.loading_s = (self.now_s - added_s).min(LOADING_LIMIT_S);
            self.backlog_until_s = self.now_s + self.loading_s / 2;
        }
        self.up_after_s = options.up_after_s().into();
        self.down_after_s = self.loading_s.max(options.down_after_s().into());
        let window_s = (self.down_after_s as f64 * SMOOTHING).max(1.0);
        self.mean_jobs += (f64::from(sample.jobs) - self.mean_jobs) / window_s;

        if sample.is_starting || sample.is_rolling || sample.ready == 0 {
            self.waiting_s = 0;
            self.quiet_s = 0;
        } else {
            self.count(sample);
        }
    }

    pub fn reason_to_add(&self) -> Option<String> {
        if self.waiting_s < self.up_after_s
            || !self.last.is_settled()
            || self.now_s < self.backlog_until_s
        {
            return None;
        }
        let mut reason = format!("requests kept waiting for {} s", self.up_after_s);
        if let Some(hold) = self.next_hold() {
            reason += &format!(
                " soon after a drain; for {} s, the next drain needs a lower load",
                hold.until_s - self.now_s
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

    fn count(&mut self, sample: Sample) {
        let places = f64::from(sample.places) / f64::from(sample.ready);
        self.waiting_s = match sample.jobs > sample.places {
            true => (self.waiting_s + 1).min(self.up_after_s),
            false => self.waiting_s.min(self.up_after_s).saturating_sub(1),
        };
        if self.waiting_s == self.up_after_s {
            self.measured_places = Some(places);
        }

        let remaining = f64::from(sample.ready.min(sample.wanted - 1));
        let room = remaining * self.quiet_jobs(self.measured_places.unwrap_or(places));
        self.quiet_s = match self.mean_jobs <= room + NOISE_JOBS {
            true => self.quiet_s + 1,
            false => 0,
        };
    }

    /// The most jobs that a drain may leave to each replica.
    fn quiet_jobs(&self, places: f64) -> f64 {
        let slowness = self.loading_s.min(SLOW_LOADING_S) as f64 / SLOW_LOADING_S as f64;
        let jobs = places * (QUIET_SHARE - slowness * (QUIET_SHARE - SLOW_QUIET_SHARE));
        match self.hold {
            Some(hold) if self.now_s < hold.until_s => jobs.min(hold.jobs),
            _ => jobs,
        }
    }

    fn note_change(&mut self, wanted: u32) {
        if wanted > self.last.wanted {
            self.hold = self.next_hold().or(self.hold);
            self.drained = None;
            self.added_s = Some(self.now_s);
        } else {
            // A replica that was taken from a busy deployment teaches nothing.
            self.drained =
                (self.quiet_s > 0).then_some((self.now_s, self.mean_jobs / f64::from(wanted)));
            self.added_s = None;
        }
        self.waiting_s = 0;
        self.quiet_s = 0;
    }

    /// The hold that begins if a replica is added now.
    fn next_hold(&self) -> Option<Hold> {
        let (drained_s, jobs) = self.drained?;
        let within_s = u64::max(
            MISTAKE_QUIET_TIMES * self.down_after_s,
            MISTAKE_LOADING_TIMES * self.loading_s.min(SLOW_LOADING_S),
        );
        (self.now_s - drained_s <= within_s).then_some(Hold {
            until_s: self.now_s + HOLD_TIMES * within_s,
            jobs: HOLD_SHARE * jobs,
        })
    }
}

#[cfg(test)]
mod tests;
