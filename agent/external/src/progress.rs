//! Tells a busy engine from one that hangs, and which of its jobs wait or are being read. Pure: time passes in calls of
//! [`ProgressTracker::tick`].
//!
//! Progress is a token, an event about a prompt (llama.cpp), or a change in the engine's metrics (vLLM and SGLang). An
//! engine that has neither events nor metrics gets more time for a long prompt.
//!
//! Metrics count the waiting requests, but do not name them. Engines start requests by priority and then by age, so
//! the last ones in that order are taken to wait.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::chat::PriorityClass;
use izar_common::health::WorkerLoad;
use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::work::{JobProgress, JobStage, PROGRESS_REPORT_INTERVAL};

pub use crate::metrics::EngineMetrics;

/// An engine that reports no progress gets another `hang_timeout_s` for this many tokens: a usual chunk.
const TOKENS_PER_HANG_TIMEOUT: u32 = 2_048;

/// An engine reads at least this much of its prompts in a tick in which its answers advance. A job that has no output
/// even at this rate is stuck.
const MIN_READ_TOKENS_PER_TICK: u64 = 8;

/// An answer may have been preempted if the others have advanced without it in this many ticks.
const PREEMPTED_AFTER_TICKS: u64 = 3;

/// A shorter silence needs no probe if a client gives up in it.
const MIN_PROBED_SILENCE: Duration = Duration::from_secs(1);

/// The jobs of one engine, and its signs of progress.
#[derive(Debug)]
pub struct ProgressTracker {
    hang_timeout: Duration,
    max_batch: u32,
    jobs: BTreeMap<u64, TrackedJob>,
    metrics: Option<EngineMetrics>,
    /// Whether the engine sends events while it reads a prompt.
    has_prefill_events: bool,
    /// What has happened since the last tick.
    has_progressed: bool,
    has_output: bool,
    ticks: u64,
    /// The time with jobs since the last progress. It adds up, because each client may give up before the limit.
    silence: Duration,
    /// How much of the silence a prompt explains, on an engine that does not report its reading.
    excused_silence: Duration,
    /// The job whose prompt was last added to that.
    excused_job: Option<u64>,
}

#[derive(Debug)]
struct TrackedJob {
    class: PriorityClass,
    /// About the length of its prompt and answer, which the engine reads again after a preemption.
    known_tokens: u32,
    /// 0 once its current request has output.
    unread_tokens: u32,
    /// The ticks since its last progress in which other jobs had output.
    passed_ticks: u64,
    /// `None` while it is taken to wait.
    reading: Option<Reading>,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    since_tick: u64,
    /// Its own unread tokens at that time, and those ahead of it.
    tokens: u64,
}

/// The engine has had jobs, but has made no progress.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the engine hangs: no progress for {0} s (hang_timeout_s)")]
pub struct EngineHang(pub u64);

impl ProgressTracker {
    pub fn new(hang_timeout: Duration, max_batch: u32) -> Self {
        Self {
            hang_timeout,
            max_batch,
            jobs: BTreeMap::new(),
            metrics: None,
            has_prefill_events: false,
            has_progressed: false,
            has_output: false,
            ticks: 0,
            silence: Duration::ZERO,
            excused_silence: Duration::ZERO,
            excused_job: None,
        }
    }

    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    pub fn add_job(&mut self, job_id: u64, class: PriorityClass, prompt_tokens: u32) {
        let job = TrackedJob {
            class,
            known_tokens: prompt_tokens.max(1),
            unread_tokens: prompt_tokens.max(1),
            passed_ticks: 0,
            reading: None,
        };
        self.jobs.insert(job_id, job);
    }

    pub fn remove_job(&mut self, job_id: u64) {
        self.jobs.remove(&job_id);
    }

    /// Whether a probe must follow a cancelled job. Its silence would otherwise count against an engine that was only
    /// reading its prompt.
    pub fn needs_probe(&self) -> bool {
        !self.has_progressed && self.silence >= MIN_PROBED_SILENCE
    }

    /// Records that a job makes a request, which may be its second. The engine may have to read its prompt again.
    pub fn record_request(&mut self, job_id: u64, prompt_tokens: u32) {
        if let Some(job) = self.jobs.get_mut(&job_id) {
            job.unread_tokens = prompt_tokens.max(1);
        }
    }

    pub fn record_output(&mut self, job_id: u64) {
        self.has_progressed = true;
        self.has_output = true;
        if let Some(job) = self.jobs.get_mut(&job_id) {
            job.known_tokens += 1;
            job.unread_tokens = 0;
            job.passed_ticks = 0;
            job.reading = None;
        }
    }

    /// Records the engine's own word that it has read more of a job's prompt.
    pub fn record_prefill(&mut self, job_id: u64, unread_tokens: u32) {
        self.has_progressed = true;
        self.has_prefill_events = true;
        if let Some(job) = self.jobs.get_mut(&job_id) {
            job.unread_tokens = unread_tokens.max(1);
            job.passed_ticks = 0;
        }
    }

    pub fn record_metrics(&mut self, metrics: EngineMetrics) {
        // The queue of an engine that hangs may still grow.
        let state = |metrics: EngineMetrics| (metrics.cache_usage.to_bits(), metrics.running);
        let before = self.metrics.replace(metrics);
        self.has_progressed |= before.is_some_and(|before| state(before) != state(metrics));
    }

    /// Records that the engine answers, but no longer with its metrics.
    pub fn forget_metrics(&mut self) {
        self.metrics = None;
    }

    pub fn load(&self) -> WorkerLoad {
        let jobs = self.jobs.len() as u32;
        // Each number alone can mislead: an attached engine has other clients, and new jobs are not counted yet.
        let known_waiting = self.metrics.map_or(0, |metrics| {
            metrics.waiting.min(jobs.saturating_sub(metrics.running))
        });
        let waiting = known_waiting.max(jobs.saturating_sub(self.max_batch));
        let cache_tokens = self.metrics.and_then(|metrics| metrics.cache_tokens);
        let blocks = (cache_tokens.unwrap_or(0) / PREFIX_BLOCK_TOKENS as u64) as u32;
        // The metrics are read only while there are jobs.
        let current_metrics = self.metrics.filter(|_| jobs > 0);
        let cache_usage = current_metrics.map_or(0.0, |metrics| metrics.cache_usage);
        WorkerLoad {
            running: jobs - waiting,
            waiting,
            blocks_used: (cache_usage * f64::from(blocks)) as u32,
            blocks,
        }
    }

    /// Call it every [`PROGRESS_REPORT_INTERVAL`] while there are jobs. Returns those whose silence is explained.
    pub fn tick(&mut self) -> Result<Vec<JobProgress>, EngineHang> {
        self.ticks += 1;
        if std::mem::take(&mut self.has_output) {
            for job in self.jobs.values_mut() {
                job.passed_ticks += 1;
            }
        }
        let jobs = self.assign_stages();
        if std::mem::take(&mut self.has_progressed) {
            self.silence = Duration::ZERO;
            self.excused_silence = Duration::ZERO;
            self.excused_job = None;
            return Ok(jobs);
        }

        if !self.has_prefill_events && self.metrics.is_none() {
            self.excuse_first_prompt();
        }
        self.silence += PROGRESS_REPORT_INTERVAL;
        if self.silence <= self.excused_silence {
            Ok(jobs)
        } else if self.silence <= self.excused_silence + self.hang_timeout {
            Ok(Vec::new())
        } else {
            Err(EngineHang(self.silence.as_secs()))
        }
    }

    /// Only the first prompt counts, because its end is progress. So new jobs do not keep a hung engine alive.
    fn excuse_first_prompt(&mut self) {
        let reading = self.jobs.iter().filter(|(_, job)| job.reading.is_some());
        if let Some((id, job)) = reading.min_by_key(|(id, job)| job.start_order(**id))
            && self.excused_job.replace(*id) != Some(*id)
        {
            let time = self.hang_timeout * job.unread_tokens / TOKENS_PER_HANG_TIMEOUT;
            self.excused_silence = self.excused_silence.max(self.silence + time);
        }
    }

    fn assign_stages(&mut self) -> Vec<JobProgress> {
        let waiting_count = self.load().waiting as usize;
        let is_silent =
            |job: &TrackedJob| job.unread_tokens > 0 || job.passed_ticks > PREEMPTED_AFTER_TICKS;
        let mut silent: Vec<_> = (self.jobs.iter_mut())
            .filter(|(_, job)| is_silent(job))
            .collect();
        silent.sort_by_key(|(id, job)| job.start_order(**id));
        let first_waiting = silent.len().saturating_sub(waiting_count);

        let mut tokens_ahead = 0;
        let mut explained = Vec::new();
        for (index, (id, job)) in silent.into_iter().enumerate() {
            tokens_ahead += u64::from(job.unread_tokens);
            let stage = if index >= first_waiting {
                job.reading = None;
                job.unread_tokens = job.known_tokens;
                Some(JobStage::Waiting)
            } else {
                job.continue_reading(self.ticks, tokens_ahead)
                    .then_some(JobStage::Reading)
            };
            explained.extend(stage.map(|stage| JobProgress {
                job_id: *id,
                stage,
                unread_tokens: job.unread_tokens,
            }));
        }
        explained
    }
}

impl TrackedJob {
    /// Sorts by when the engine has begun a job, or will begin it.
    fn start_order(&self, id: u64) -> (u64, PriorityClass, u64) {
        let since_tick = match self.reading {
            _ if self.unread_tokens == 0 => 0,
            Some(reading) => reading.since_tick,
            None => u64::MAX,
        };
        (since_tick, self.class, id)
    }

    /// Returns whether the engine may still be reading this job's prompt, with `tokens` up to its end.
    fn continue_reading(&mut self, tick: u64, tokens: u64) -> bool {
        if self.unread_tokens == 0 {
            return false;
        }
        if self.reading.is_none() {
            self.passed_ticks = 0;
        }
        let reading = self.reading.get_or_insert(Reading {
            since_tick: tick,
            tokens,
        });
        self.passed_ticks * MIN_READ_TOKENS_PER_TICK <= reading.tokens
    }
}

#[cfg(test)]
mod tests;
