//! The engine for speech. A job is one chunk of a recording, and jobs run one after the other, the most urgent first.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use izar_common::chat::{
    FinishReason, JobEvent, JobTask, PriorityClass, TokenId, TokenLogprobs, TokenUsage, WorkerJob,
};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::wire::work::{JobProgress, JobStage};
use izar_formats::model::whisper::AUDIO_CHUNK_SAMPLES;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_models::Error;
use izar_models::whisper::{WhisperModel, WhisperSamplingParams};

use super::executor::{ExecutorEvent, ModelExecutor, StepQueue};
use super::inputs::EmbeddingInputLimits;
use super::sampler::splitmix64;
use super::{EngineLifecycle, InferenceEngine, JobEventList, StepProgressTracker};

/// An engine for a speech model.
pub struct TranscriptionEngine {
    executor: ModelExecutor<TranscriptionRequest, EmbeddingInputLimits, TranscriptionOutput>,
    state: EngineLifecycle,
    limits: Option<EmbeddingInputLimits>,
    /// By class and job id. The agent limits how many jobs a worker has.
    waiting: BTreeMap<(PriorityClass, u64), TranscriptionRequest>,
    running: Option<RunningTranscription>,
    progress: StepProgressTracker,
    /// Events of jobs that ended at their submission, for the next poll.
    pending_events: JobEventList,
}

/// The job that the executor is computing.
#[derive(Clone, Copy)]
struct RunningTranscription {
    job_id: u64,
    /// Its usage so far.
    usage: TokenUsage,
}

/// One chunk of audio to transcribe.
struct TranscriptionRequest {
    samples: Vec<i16>,
    prompt: Vec<TokenId>,
    max_tokens: usize,
    temperature: f32,
    seed: u64,
    /// How many tokens the controller has already. They are computed again, but not sent.
    delivered_tokens: usize,
    wants_logprobs: bool,
}

/// The new tokens of a chunk.
struct TranscriptionOutput {
    tokens: Vec<TokenId>,
    /// Empty unless the job asks for them.
    logprobs: Vec<TokenLogprobs>,
}

impl TranscriptionEngine {
    /// See [`super::embedder::EmbeddingEngine::start`].
    pub fn start(
        threads: ThreadPoolConfig,
        load: impl FnOnce() -> Result<(WhisperModel, EmbeddingInputLimits), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (whisper, limits) = load()?;
            let compute_step = move |request: TranscriptionRequest,
                                     abort_flag: &AtomicBool,
                                     _: &mut StepQueue<_>| {
                let uniform = |position: usize| {
                    let bits = splitmix64(splitmix64(request.seed).wrapping_add(position as u64));
                    (bits >> 11) as f64 / (1_u64 << 53) as f64
                };
                let sampling = (request.temperature > 0.0).then_some(WhisperSamplingParams {
                    temperature: request.temperature,
                    uniform: &uniform,
                });
                let transcript = whisper.transcribe(
                    &request.samples,
                    &request.prompt,
                    request.max_tokens,
                    sampling,
                    abort_flag,
                )?;
                let tokens: Vec<_> = transcript
                    .tokens
                    .into_iter()
                    .skip(request.delivered_tokens)
                    .collect();
                let logprob_count = if request.wants_logprobs {
                    tokens.len()
                } else {
                    0
                };
                let logprobs = vec![transcript.confidence; logprob_count];
                Some(TranscriptionOutput { tokens, logprobs })
            };
            Ok((compute_step, limits))
        };
        Ok(Self {
            executor: ModelExecutor::spawn(threads, load, wake)?,
            state: EngineLifecycle::Loading,
            limits: None,
            waiting: BTreeMap::new(),
            running: None,
            progress: StepProgressTracker::default(),
            pending_events: Vec::new(),
        })
    }

    fn handle_executor_event(
        &mut self,
        event: ExecutorEvent<EmbeddingInputLimits, TranscriptionOutput>,
        events: &mut JobEventList,
    ) {
        match event {
            ExecutorEvent::Loaded(limits) => {
                self.limits = Some(limits);
                self.state = EngineLifecycle::Ready;
            }
            ExecutorEvent::LoadFailed(reason) => self.state = EngineLifecycle::LoadFailed(reason),
            // The worker exits, and the agent fails its jobs.
            ExecutorEvent::Broken(reason) => self.state = EngineLifecycle::Broken(reason),
            ExecutorEvent::StepAborted => self.running = None,
            ExecutorEvent::StepFinished {
                output: TranscriptionOutput { tokens, logprobs },
                ..
            } => {
                let RunningTranscription { job_id, mut usage } =
                    self.running.take().expect("a step has a job");
                let position = usage.completion_tokens;
                usage.completion_tokens += tokens.len() as u32;
                events.push((
                    job_id,
                    JobEvent::Tokens {
                        position,
                        tokens,
                        logprobs,
                    },
                ));
                events.push((
                    job_id,
                    JobEvent::Done {
                        finish: FinishReason::Stop,
                        usage,
                    },
                ));
            }
        }
    }
}

impl TranscriptionRequest {
    fn from_job(job: WorkerJob, limits: &EmbeddingInputLimits) -> Result<Self, &'static str> {
        let JobTask::Transcribe(audio) = &job.task else {
            return Err("the model only transcribes speech");
        };
        let is_known = |token: &TokenId| (*token as usize) < limits.vocab_size;
        if !(1..limits.max_context).contains(&job.prompt.len()) || !job.prompt.iter().all(is_known)
        {
            return Err("the prompt does not fit the model");
        }
        let samples = audio.as_chunks().0.iter().take(AUDIO_CHUNK_SAMPLES);
        Ok(Self {
            samples: samples.map(|bytes| i16::from_le_bytes(*bytes)).collect(),
            max_tokens: job.sampling.max_tokens as usize,
            temperature: job.sampling.temperature,
            seed: job.sampling.seed,
            delivered_tokens: job.delivered.len(),
            wants_logprobs: job.sampling.logprobs.is_some(),
            prompt: job.prompt,
        })
    }
}

impl InferenceEngine for TranscriptionEngine {
    fn submit(&mut self, _now: Instant, job_id: u64, job: WorkerJob) {
        let class = job.class;
        let limits = self.limits.as_ref();
        match limits
            .ok_or("the model is not ready")
            .and_then(|limits| TranscriptionRequest::from_job(job, limits))
        {
            Ok(request) => drop(self.waiting.insert((class, job_id), request)),
            Err(reason) => {
                let reason = reason.to_owned();
                let retryable = limits.is_none();
                self.pending_events
                    .push((job_id, JobEvent::Failed { reason, retryable }));
            }
        }
    }

    fn cancel(&mut self, job_id: u64) {
        self.waiting.retain(|(_, other), _| *other != job_id);
        if self.running.is_some_and(|running| running.job_id == job_id) {
            self.executor.abort_step();
        }
    }

    fn poll(&mut self, now: Instant) -> JobEventList {
        self.progress.check(now);
        let mut events = std::mem::take(&mut self.pending_events);
        while let Some(event) = self.executor.poll() {
            self.handle_executor_event(event, &mut events);
        }
        if self.running.is_none()
            && let Some(((_, job_id), request)) = self.waiting.pop_first()
        {
            let usage = TokenUsage {
                prompt_tokens: request.prompt.len() as u32,
                completion_tokens: request.delivered_tokens as u32,
                ..TokenUsage::default()
            };
            self.running = Some(RunningTranscription { job_id, usage });
            self.executor.submit(request);
        }
        events
    }

    fn next_poll_at(&self) -> Option<Instant> {
        self.running.map(|_| self.progress.next_check_at)
    }

    fn state(&self) -> &EngineLifecycle {
        &self.state
    }

    fn load(&self) -> WorkerLoad {
        WorkerLoad {
            running: self.running.is_some().into(),
            waiting: self.waiting.len() as u32,
            ..WorkerLoad::default()
        }
    }

    fn prefix_cache_version(&self) -> u64 {
        0
    }

    fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        PrefixCacheSketch::default()
    }

    fn progress_count(&self) -> u64 {
        self.progress.count
    }

    fn job_progress(&self) -> Vec<JobProgress> {
        let progress = |job_id, stage| JobProgress {
            job_id,
            stage,
            unread_tokens: 0,
        };
        let running = (self.running).map(|running| progress(running.job_id, JobStage::Reading));
        let waiting = (self.waiting.keys()).map(|(_, job_id)| progress(*job_id, JobStage::Waiting));
        running.into_iter().chain(waiting).collect()
    }
}
