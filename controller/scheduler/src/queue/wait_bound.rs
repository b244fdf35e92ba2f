//! Estimates the longest time until a new request is dispatched, from the jobs that run, the
//! requests ahead of it, and those that other tenants may still send.
//!
//! There are two upper bounds, and the smaller one counts. First, all batch slots are busy until the request gets one,
//! so it waits no longer than the work ahead divided by the number of slots (Graham, 1966). Second, with m jobs ahead
//! it gets a slot, at the latest, when m + 1 running jobs have ended. Other tenants are counted with their whole share,
//! whether or not they have sent requests for it yet, so the bound still holds if they do.

use super::DISPATCHES_PER_BATCH_CLASS_REQUEST;
use super::class_queue::QueueTotals;

/// Fraction of the batch slots that every class can count on, however much work more urgent classes had recently.
const MIN_CLASS_SLOT_FRACTION: f64 = 0.1;

/// Another tenant that shares the batch slots.
#[derive(Debug, Clone, Copy)]
pub struct CompetingTenant {
    /// Its virtual time.
    pub virtual_start: f64,
    pub weight: f64,
    /// Whether it has waiting requests now.
    pub is_waiting: bool,
}

/// Everything that decides how long one tenant's requests of one class wait.
#[derive(Debug, Clone)]
pub struct QueueWaitEstimator {
    /// Seconds until each batch slot is free, in ascending order.
    slots_free_in_s: Vec<f64>,
    running_s: f64,
    /// Number of batch slots that this class can count on.
    slots: f64,
    /// Waiting requests of more urgent classes.
    more_urgent: QueueTotals,
    /// Mean seconds of a job of class `Batch`, if such jobs are interleaved with this class.
    batch_job_s: Option<f64>,
    virtual_start: f64,
    weight: f64,
    competitors: Vec<CompetingTenant>,
    /// Means of the class: seconds per token, and tokens per job.
    seconds_per_token: f64,
    tokens_per_job: f64,
}

/// What a [`QueueWaitEstimator`] is built from.
pub struct WaitEstimatorInputs {
    /// Seconds until each batch slot is free, in any order; zero if it is free now.
    pub slots_free_in_s: Vec<f64>,
    /// Fraction of the recent work that belonged to more urgent classes.
    pub more_urgent_fraction: f64,
    pub more_urgent: QueueTotals,
    pub batch_job_s: Option<f64>,
    pub virtual_start: f64,
    pub weight: f64,
    pub competitors: Vec<CompetingTenant>,
    /// The waiting requests of the class, including the new one.
    pub class_totals: QueueTotals,
}

impl QueueWaitEstimator {
    pub fn new(inputs: WaitEstimatorInputs) -> Self {
        let WaitEstimatorInputs {
            mut slots_free_in_s,
            more_urgent_fraction,
            more_urgent,
            batch_job_s,
            virtual_start,
            weight,
            competitors,
            class_totals,
        } = inputs;
        slots_free_in_s.sort_unstable_by(f64::total_cmp);
        let slots = slots_free_in_s.len().max(1) as f64
            * (1.0 - more_urgent_fraction).max(MIN_CLASS_SLOT_FRACTION);
        let seconds_per_token = class_totals.seconds / class_totals.tokens.max(1.0);
        let job_tokens = class_totals.tokens / f64::from(class_totals.jobs.max(1));
        Self {
            running_s: slots_free_in_s.iter().sum(),
            slots_free_in_s,
            slots,
            more_urgent,
            batch_job_s,
            virtual_start,
            weight,
            competitors,
            seconds_per_token,
            tokens_per_job: job_tokens.max(1.0),
        }
    }

    /// Seconds until a request is dispatched that has `same_tenant_ahead` ahead of it from the same tenant.
    pub fn wait_s(&self, same_tenant_ahead: QueueTotals) -> f64 {
        let virtual_dispatch_time = self.virtual_start + same_tenant_ahead.tokens / self.weight;
        let tokens_of =
            |competitor: &CompetingTenant| match virtual_dispatch_time - competitor.virtual_start {
                lead if lead >= 0.0 => {
                    lead * competitor.weight
                        + if competitor.is_waiting {
                            self.tokens_per_job
                        } else {
                            0.0
                        }
                }
                _ => 0.0,
            };
        let competing_tokens: f64 = self.competitors.iter().map(tokens_of).sum();
        let mut jobs = f64::from(self.more_urgent.jobs + same_tenant_ahead.jobs)
            + competing_tokens / self.tokens_per_job;
        let mut seconds = self.more_urgent.seconds
            + same_tenant_ahead.seconds
            + competing_tokens * self.seconds_per_token;
        if let Some(batch_job_s) = self.batch_job_s {
            let batch_jobs = jobs / f64::from(DISPATCHES_PER_BATCH_CLASS_REQUEST - 1) + 1.0;
            jobs += batch_jobs;
            seconds += batch_jobs * batch_job_s;
        }
        let work_bound_s = (self.running_s + seconds) / self.slots;
        self.slots_free_in_s
            .get(jobs.ceil() as usize)
            .map_or(work_bound_s, |end| end.min(work_bound_s))
    }
}
