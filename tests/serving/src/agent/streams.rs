//! The streams of an agent's jobs, which carry their events to the controllers. Follows `agent/src/link/job.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use izar_agent::worker::{RunningJob, WorkerJobTable};
use izar_common::chat::JobEvent;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{CrashSuspicionLevel, WorkerLostNotice};
use izar_common::wire::work::{JobStage, PROGRESS_REPORT_INTERVAL};

use crate::bugs::Bug;
use crate::world::{StreamId, SubmittedJob, ToController, World};

const PROGRESS_REPORT_INTERVAL_MS: u64 = PROGRESS_REPORT_INTERVAL.as_millis() as u64;

#[derive(Default)]
pub struct JobStreams(BTreeMap<StreamId, JobStream>);

struct JobStream {
    stage: StreamStage,
    /// It begins beside no other suspect.
    is_isolated: bool,
}

enum StreamStage {
    /// Only a suspect stays here, while it waits for others.
    Admitting {
        admission: LocalBoxFuture<'static, Result<RunningJob, WorkerLostNotice>>,
        next_report_ms: u64,
    },
    Running(RunningJob),
}

impl JobStreams {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `jobs` is the table of the job's worker, if that is ready.
    pub fn open(
        &mut self,
        id: StreamId,
        jobs: Option<Arc<WorkerJobTable>>,
        submitted: SubmittedJob,
        now_ms: u64,
    ) {
        let SubmittedJob {
            job,
            origin,
            cache_hit,
        } = submitted;
        let is_isolated =
            (origin.as_ref()).is_some_and(|origin| origin.suspicion >= CrashSuspicionLevel::Likely);
        let admission = async move {
            let lost = |reason| WorkerLostNotice {
                reason,
                crash: None,
            };
            let jobs = jobs.ok_or_else(|| lost("the worker is not ready".to_owned()))?;
            let job = match origin {
                Some(origin) => jobs.submit_crash_watched(job, origin).await?,
                None => jobs.submit(job).map_err(lost)?,
            };
            job.expect_cache_hit(cache_hit);
            Ok(job)
        };
        let stage = StreamStage::Admitting {
            admission: admission.boxed_local(),
            next_report_ms: now_ms + PROGRESS_REPORT_INTERVAL_MS,
        };
        self.0.insert(id, JobStream { stage, is_isolated });
    }

    pub fn cancel(&mut self, id: StreamId) {
        self.0.remove(&id);
    }

    /// Sends the jobs' events to their controllers.
    pub fn forward_events(&mut self, world: &mut World) {
        if self.is_empty() {
            return;
        }
        let isolates_to_the_end = world.has_bug(Bug::IsolatesWholeAnswers);
        let mut is_taken = isolates_to_the_end && self.0.values().any(JobStream::runs_isolated);
        self.0.retain(|id, stream| {
            let is_held_back = is_taken && stream.is_isolated;
            while let Some(event) = stream.next_event(is_held_back, world.now_ms) {
                let is_last = event.is_last();
                let message = ToController::Event(*id, event);
                (world.to_controllers).send(id.controller, world.now_ms, message);
                if is_last {
                    return false;
                }
            }
            is_taken |= isolates_to_the_end && stream.runs_isolated();
            true
        });
    }
}

impl JobStream {
    fn runs_isolated(&self) -> bool {
        self.is_isolated && matches!(self.stage, StreamStage::Running(_))
    }

    fn next_event(&mut self, is_held_back: bool, now_ms: u64) -> Option<JobEvent> {
        let (admission, next_report_ms) = match &mut self.stage {
            StreamStage::Running(job) => return job.try_next_event(),
            StreamStage::Admitting {
                admission,
                next_report_ms,
            } => (admission, next_report_ms),
        };
        let admitted = if is_held_back {
            None
        } else {
            admission.now_or_never()
        };
        match admitted {
            Some(Ok(job)) => {
                self.stage = StreamStage::Running(job);
                None
            }
            Some(Err(loss)) => Some(JobEvent::Lost(Box::new(Extensible(loss)))),
            None if now_ms < *next_report_ms => None,
            None => {
                *next_report_ms = now_ms + PROGRESS_REPORT_INTERVAL_MS;
                Some(JobEvent::Progress(JobStage::Waiting))
            }
        }
    }
}
