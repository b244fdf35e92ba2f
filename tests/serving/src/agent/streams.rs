//! The streams of an agent's jobs, which carry their events to the controllers. Follows `agent/src/link/job.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use izar_agent::link::replay_buffer::{
    AnswerReader, AnswerReplayBuffer, AnswerWorker, AnswerWriter, REPLAY_EXPIRY_INTERVAL,
};
use izar_agent::worker::{RunningJob, WorkerJobTable};
use izar_common::chat::JobEvent;
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::quic::ReaderDeparture;
use izar_common::wire::Extensible;
use izar_common::wire::agent::JOB_TAKEOVER_GRACE_PERIOD;
use izar_common::wire::faults::{CrashSuspicionLevel, WorkerLostNotice};
use izar_common::wire::work::{JobStage, PROGRESS_REPORT_INTERVAL};

use crate::bugs::Bug;
use crate::engine::EngineKind;
use crate::world::{StreamId, SubmittedJob, ToController, World};

const PROGRESS_REPORT_INTERVAL_MS: u64 = PROGRESS_REPORT_INTERVAL.as_millis() as u64;

pub struct JobStreams {
    agent: NodeId,
    pub buffer: AnswerReplayBuffer,
    /// By the stream that has brought each.
    jobs: BTreeMap<StreamId, Job>,
    resumed: BTreeMap<StreamId, AnswerReader>,
}

struct Job {
    turn: TurnId,
    stage: StreamStage,
    answer: AnswerWriter,
    submitter: Submitter,
    /// It begins beside no other suspect.
    is_isolated: bool,
}

enum Submitter {
    Reads(AnswerReader),
    Left { at_ms: u64 },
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
    pub fn new(agent: NodeId, world: &World) -> Self {
        Self {
            agent,
            buffer: AnswerReplayBuffer::new(world.clock()),
            jobs: BTreeMap::new(),
            resumed: BTreeMap::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// `jobs` is the table of the job's worker, if that is ready.
    pub fn open(
        &mut self,
        id: StreamId,
        worker: WorkerId,
        jobs: Option<Arc<WorkerJobTable>>,
        submitted: SubmittedJob,
        world: &World,
    ) {
        let SubmittedJob {
            mut job,
            origin,
            cache_hit,
        } = submitted;
        let turn = job.turn;
        let worker = AnswerWorker {
            id: worker,
            numerics: None,
            is_external: world.scenario.engine.kind != EngineKind::Izar,
        };
        let (answer, reader) = self.buffer.start_answer(&mut job, worker);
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
        let job = Job {
            turn,
            stage: StreamStage::Admitting {
                admission: admission.boxed_local(),
                next_report_ms: world.now_ms + PROGRESS_REPORT_INTERVAL_MS,
            },
            answer,
            submitter: Submitter::Reads(reader),
            is_isolated,
        };
        self.jobs.insert(id, job);
    }

    pub fn resume(&mut self, id: StreamId, turn: TurnId, world: &mut World) {
        if let Some(reader) = self.buffer.attach(turn, 0) {
            let found = ToController::Found(id, self.agent.clone(), reader.worker().id.clone());
            (world.to_controllers).send(id.controller, world.now_ms, found);
            self.resumed.insert(id, reader);
        }
    }

    pub fn leave(&mut self, id: StreamId, departure: ReaderDeparture, world: &World) {
        if let Some(reader) = self.resumed.remove(&id) {
            return reader.leave(departure);
        }
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let at_ms = world.now_ms;
        if let Submitter::Reads(reader) =
            std::mem::replace(&mut job.submitter, Submitter::Left { at_ms })
        {
            reader.leave(departure);
        }
        if departure == ReaderDeparture::Released && world.has_bug(Bug::ForgetsCancelledTokens) {
            self.buffer.supersede(job.turn, 0);
        }
        if job.must_stop(world) {
            self.jobs.remove(&id);
        }
    }

    /// Sends the jobs' events to the controllers that read them.
    pub fn forward_events(&mut self, world: &mut World) {
        if world.is_due(REPLAY_EXPIRY_INTERVAL, 0) {
            self.buffer.drop_expired();
        }
        let send = |id: StreamId, event, world: &mut World| {
            let message = ToController::Event(id, self.agent.clone(), event);
            (world.to_controllers).send(id.controller, world.now_ms, message);
        };
        let isolates_to_the_end = world.has_bug(Bug::IsolatesWholeAnswers);
        let mut is_taken = isolates_to_the_end && self.jobs.values().any(Job::runs_isolated);
        self.jobs.retain(|id, job| {
            if job.must_stop(world) {
                return false;
            }
            let is_held_back = is_taken && job.is_isolated;
            while let Some(event) = job.next_event(is_held_back, world.now_ms) {
                let is_last = event.is_last();
                job.answer.push(&event);
                if let Submitter::Reads(_) = job.submitter {
                    send(*id, event, world);
                }
                if is_last {
                    return false;
                }
            }
            is_taken |= isolates_to_the_end && job.runs_isolated();
            true
        });
        self.resumed.retain(|id, reader| {
            while let Some(event) = reader.try_next_event() {
                let is_last = event.is_last();
                send(*id, event, world);
                if is_last {
                    return false;
                }
            }
            true
        });
    }
}

impl Job {
    fn must_stop(&self, world: &World) -> bool {
        let Submitter::Left { at_ms } = self.submitter else {
            return false;
        };
        let is_cut = world.has_bug(Bug::CutsResumedJobs)
            && world.now_ms >= at_ms + JOB_TAKEOVER_GRACE_PERIOD.as_millis() as u64;
        is_cut
            || matches!(self.stage, StreamStage::Admitting { .. })
            || self.answer.stops_at().is_some_and(|at| at <= world.now())
    }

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
