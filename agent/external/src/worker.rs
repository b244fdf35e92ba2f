//! The worker process: frames from the agent go in, and the events of their jobs come out.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use izar_common::chat::{PriorityClass, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::id::NumericsId;
use izar_common::prefix::MIN_PREFIX_SKETCH_INTERVAL;
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::external::ExternalEngineKind;
use izar_common::wire::pixels::ReceivedJobPixels;
use izar_common::wire::work::{PROGRESS_REPORT_INTERVAL, WorkerProgress};
use izar_common::wire::worker::{AgentToWorker, MAX_FAILURE_REASON_CHARS, WorkerToAgent};
use izar_common::wire::{Extensible, FrameReader, FrameWriter};
use izar_text::ModelTokenizer;
use izar_text::grammar::GrammarCompiler;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::capabilities::TRIAL_JOB_ID;
use crate::dialect::{EngineLaunchConfig, EngineProperties, VLLM_IMAGE_INPUT_FLAG};
use crate::exit_cause::EngineExitCause;
use crate::files::StoredModelFiles;
use crate::group::EngineGroupConnections;
use crate::http::EngineClient;
use crate::job::{GrammarEnforcementScope, JobEventSender, RunningEngine};
use crate::progress::ProgressTracker;
use crate::settings::{DEFAULT_HANG_TIMEOUT_S, Settings};
use crate::slots::LlamaSlotPool;
use crate::{capabilities, launch, metrics, processes};

/// The environment variable that holds a worker's [`ExternalWorkerSetup`] as JSON.
pub const EXTERNAL_WORKER_SETUP_ENV: &str = "IZAR_EXTERNAL_ENGINE";

/// The most frames, and the most events, that may wait. When a channel is full, its senders stop reading.
const WORKER_CHANNEL_CAPACITY: usize = 512;
/// An engine writes the tokens of a step to one connection after the other. With this many jobs, frames to the agent
/// are `BUSY_FRAME_INTERVAL` apart, so that a token does not need a frame of its own.
const MIN_BUSY_JOBS: usize = 64;
const BUSY_FRAME_INTERVAL: Duration = Duration::from_millis(2);
/// How often an engine with jobs is asked for its metrics, and one that has none.
const METRICS_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MISSING_METRICS_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// What an agent tells its worker at the start.
#[derive(Serialize, Deserialize)]
pub struct ExternalWorkerSetup {
    pub settings: Settings,
    /// An empty folder that only this user can enter.
    pub private: PathBuf,
}

struct ExternalWorker<'a> {
    setup: &'a ExternalWorkerSetup,
    inbox: mpsc::Receiver<AgentToWorker>,
    agent: FrameWriter<OwnedWriteHalf>,
}

/// Serves until the agent goes away or the engine fails. No process of the engine outlives it.
pub fn run(stream: std::os::unix::net::UnixStream, setup: &str) -> anyhow::Result<()> {
    let setup: ExternalWorkerSetup =
        serde_json::from_str(setup).context(EXTERNAL_WORKER_SETUP_ENV)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    let starts_engine = setup.settings.url.is_none();
    let reaper = starts_engine.then(processes::start_reaper).transpose();
    let _reaper = reaper.context("start the reaper")?;
    stream.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let ended = runtime.block_on(async { serve(UnixStream::from_std(stream)?, &setup).await });

    runtime.shutdown_background();
    processes::terminate_descendants();
    // The agent removes it too, unless it has died.
    let _ = std::fs::remove_dir_all(&setup.private);
    ended
}

async fn serve(stream: UnixStream, setup: &ExternalWorkerSetup) -> anyhow::Result<()> {
    let (input, output) = stream.into_split();
    let (frames, inbox) = mpsc::channel(WORKER_CHANNEL_CAPACITY);
    let reading = async {
        let mut input = FrameReader::new(input);
        while let Ok(Some(frame)) = input.next().await {
            let _ = frames.send(frame).await;
        }
    };
    let mut worker = ExternalWorker {
        setup,
        inbox,
        agent: FrameWriter::new(output),
    };
    let Err(error) = tokio::select! {
        () = reading => return Ok(()),
        failed = worker.load_and_serve() => failed,
    };
    let reason = format!("{error:#}")
        .chars()
        .take(MAX_FAILURE_REASON_CHARS)
        .collect();
    Ok(worker
        .agent
        .send(&WorkerToAgent::Unloadable { reason })
        .await?)
}

impl ExternalWorker<'_> {
    async fn load_and_serve(&mut self) -> anyhow::Result<Infallible> {
        let Some(AgentToWorker::Load {
            manifest,
            files,
            text_bundle: Some(text_bundle),
            engine_options: options,
            key,
            ..
        }) = self.inbox.recv().await
        else {
            bail!("the first frame is not a language model");
        };
        let bundle = serde_json::from_slice(&std::fs::read(text_bundle)?)?;
        let max_context = match options.max_context {
            0 => manifest.context,
            tokens => tokens.min(manifest.context),
        };
        let model = StoredModelFiles {
            manifest,
            files,
            key,
            bundle,
        };
        match &self.setup.settings.url {
            Some(url) => self
                .attach(url, model, max_context, &options)
                .await
                .context(url.clone()),
            None => self.supervise(model, max_context, &options).await,
        }
    }

    async fn attach(
        &mut self,
        url: &str,
        model: StoredModelFiles,
        max_context: u32,
        options: &EngineOptions,
    ) -> anyhow::Result<Infallible> {
        let settings = &self.setup.settings;
        let client = launch::attach(settings, url)?;
        let checked = async {
            let properties = capabilities::fetch_properties(settings.kind, &client).await?;
            let name =
                capabilities::served_model_name(&client, settings.model.as_deref(), max_context)
                    .await?;
            let mut engine =
                self.new_engine(client, name, ModelTokenizer::new(&model.bundle)?, options);
            engine.properties = properties;
            capabilities::check_tokenizer(&engine).await?;
            capabilities::run_trials(&mut engine).await?;
            anyhow::Ok(Arc::new(engine))
        };
        let engine = timeout(self.hang_timeout(), checked)
            .await
            .ok()
            .context("the server does not answer")??;
        drop(model);
        tokio::select! {
            error = launch::wait_for_disconnect(&engine.client) => Err(error),
            failed = self.serve_jobs(&engine) => failed,
        }
    }

    async fn supervise(
        &mut self,
        model: StoredModelFiles,
        max_context: u32,
        options: &EngineOptions,
    ) -> anyhow::Result<Infallible> {
        let ExternalWorkerSetup {
            settings,
            private: private_folder,
        } = self.setup;
        let revision = model.manifest.revision();
        let tokenizer = ModelTokenizer::new(&model.bundle)?;
        let folder = private_folder.join("model");
        let model = tokio::task::spawn_blocking(move || model.link_into(&folder)).await??;

        let mut members = EngineGroupConnections::default();
        if let Some(group) = options.group() {
            self.report_starting(format!(
                "waiting for all {} servers to meet at {}",
                options.nodes(),
                group.head
            ))
            .await?;
            members = EngineGroupConnections::rendezvous(group, revision).await?;
        }

        self.report_starting(format!("starting {}", settings.kind))
            .await?;
        let address = options
            .group()
            .and(settings.address)
            .map_or("127.0.0.1".into(), |address| address.to_string());
        let needs_image_flag = settings.kind == ExternalEngineKind::Vllm
            && tokenizer.image_processor().is_some()
            && launch::supports_flag(settings, VLLM_IMAGE_INPUT_FLAG).await?;
        let (child, client) = launch::start(
            settings,
            &EngineLaunchConfig {
                model_path: &model,
                private_folder,
                max_context,
                needs_image_flag,
                options,
                address,
            },
        )?;
        let mut engine = self.new_engine(client, "model".into(), tokenizer, options);
        let serving = async {
            // The other ranks have no API, and get no jobs.
            if options.group().is_none_or(|group| group.rank == 0) {
                launch::wait_until_healthy(&engine.client, settings.kind).await?;
                engine.properties =
                    capabilities::fetch_properties(settings.kind, &engine.client).await?;
                capabilities::run_trials(&mut engine).await?;
            }
            self.serve_jobs(&Arc::new(engine)).await
        };
        tokio::select! {
            biased;
            error = launch::wait_for_exit(child, settings.kind) => Err(error),
            error = members.wait_for_loss() => Err(EngineExitCause::Vanished.add_to_error(error)),
            failed = serving => failed,
        }
    }

    /// Runs jobs until the engine hangs.
    async fn serve_jobs(&mut self, engine: &Arc<RunningEngine>) -> anyhow::Result<Infallible> {
        // No external engine promises the same bits in another batch.
        self.agent
            .send(&WorkerToAgent::Ready {
                numerics: NumericsId::NOT_REPRODUCIBLE,
            })
            .await?;
        let _metrics_task = AbortOnDropHandle::new(tokio::spawn(follow_metrics(engine.clone())));
        let mut probe_task: Option<AbortOnDropHandle<()>> = None;
        let (event_sender, mut event_receiver) = mpsc::channel(WORKER_CHANNEL_CAPACITY);
        let mut jobs = HashMap::new();
        let mut pixels = ReceivedJobPixels::default();
        let mut reported_load = WorkerLoad::default();
        let mut tick = interval(PROGRESS_REPORT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sketch_tick = interval(MIN_PREFIX_SKETCH_INTERVAL);
        sketch_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_frame_at = None;
        loop {
            let mut events = Vec::new();
            let next_events = async {
                if let Some(at) = next_frame_at {
                    sleep_until(at).await;
                }
                event_receiver
                    .recv_many(&mut events, WORKER_CHANNEL_CAPACITY)
                    .await
            };
            let has_new_blocks = engine.prefix_cache().has_changed();
            let has_jobs = engine.progress().has_jobs();
            tokio::select! {
                frame = self.inbox.recv() => match frame {
                    Some(AgentToWorker::Pixels(part)) => {
                        pixels.push(part);
                        continue;
                    }
                    Some(AgentToWorker::Submit { id, job }) => {
                        jobs.insert(id, start_job(engine, id, pixels.attach_to(job), &event_sender));
                    }
                    Some(AgentToWorker::Cancel { id }) => {
                        jobs.remove(&id);
                        engine.progress().remove_job(id);
                        if engine.progress().needs_probe() && probe_task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
                            probe_task = Some(start_probe(engine));
                        }
                    }
                    _ => bail!("a second load"),
                },
                count = next_events => {
                    let may_gather = jobs.len() >= MIN_BUSY_JOBS && count < WORKER_CHANNEL_CAPACITY;
                    next_frame_at = may_gather.then(|| Instant::now() + BUSY_FRAME_INTERVAL);
                }
                _ = sketch_tick.tick(), if has_new_blocks => {
                    let sketch = engine.prefix_cache().take_sketch();
                    self.agent.send(&WorkerToAgent::Sketch(sketch)).await?;
                }
                _ = tick.tick(), if has_jobs => {
                    let jobs = engine.progress().tick()?;
                    if !jobs.is_empty() {
                        self.agent.send(&WorkerToAgent::Progress(Extensible(WorkerProgress { jobs }))).await?;
                    }
                }
            }
            for (id, _) in events.iter().filter(|(_, event)| event.is_last()) {
                jobs.remove(id);
                engine.progress().remove_job(*id);
            }
            let load = engine.progress().load();
            if !events.is_empty() || load != reported_load {
                reported_load = load;
                self.agent
                    .send(&WorkerToAgent::Step { events, load })
                    .await?;
            }
        }
    }

    /// An engine that has not been tried yet.
    fn new_engine(
        &self,
        client: EngineClient,
        model_name: String,
        tokenizer: ModelTokenizer,
        options: &EngineOptions,
    ) -> RunningEngine {
        let kind = self.setup.settings.kind;
        let is_managed = !options.is_attached();
        RunningEngine {
            slots: (kind == ExternalEngineKind::LlamaCpp && is_managed)
                .then(|| LlamaSlotPool::new(options.max_batch)),
            grammar_compiler: GrammarCompiler::new(&tokenizer).ok().map(Arc::new),
            properties: EngineProperties::default(),
            grammar_support: GrammarEnforcementScope::Always,
            image_refusal: None,
            progress: ProgressTracker::new(self.hang_timeout(), options.max_batch).into(),
            prefix_cache: Mutex::default(),
            kind,
            client,
            model_name,
            is_managed,
            tokenizer,
        }
    }

    fn hang_timeout(&self) -> Duration {
        let seconds = self.setup.settings.hang_timeout_s;
        Duration::from_secs(seconds.unwrap_or(DEFAULT_HANG_TIMEOUT_S).into())
    }

    async fn report_starting(&mut self, step: String) -> std::io::Result<()> {
        self.agent.send(&WorkerToAgent::Starting { step }).await
    }
}

fn start_job(
    engine: &Arc<RunningEngine>,
    job_id: u64,
    job: WorkerJob,
    event_sender: &JobEventSender,
) -> AbortOnDropHandle<()> {
    let prompt_tokens = (job.prompt.len() + job.delivered.len()) as u32;
    engine.progress().add_job(job_id, job.class, prompt_tokens);
    let engine = engine.clone();
    let event_sender = event_sender.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let last_event = engine.run_job(job_id, &job, &event_sender).await;
        // Without a receiver, the worker is ending.
        let _ = event_sender.send((job_id, last_event)).await;
    }))
}

fn start_probe(engine: &Arc<RunningEngine>) -> AbortOnDropHandle<()> {
    (engine.progress()).add_job(TRIAL_JOB_ID, PriorityClass::default(), 1);
    let engine = engine.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        // Its token counts as progress. If it fails, the silence stands.
        let _ = capabilities::probe(&engine).await;
        engine.progress().remove_job(TRIAL_JOB_ID);
    }))
}

/// Passes an engine's metrics to its tracker, at the start and while it has jobs.
async fn follow_metrics(engine: Arc<RunningEngine>) {
    // llama.cpp reports its progress in each answer's stream.
    if engine.kind == ExternalEngineKind::LlamaCpp {
        return;
    }
    let mut has_metrics = true;
    loop {
        if let Some(metrics) = metrics::fetch(&engine.client).await {
            engine.progress().record_metrics(metrics);
            if let Some(tokens) = metrics.cache_tokens {
                engine.prefix_cache().suggest_capacity(tokens);
            }
            has_metrics = true;
        } else if has_metrics && metrics::is_answering(&engine.client).await {
            // `izar models logs` shows this line.
            eprintln!("its /metrics show no progress, so a hang in a long prompt is noticed late");
            engine.progress().forget_metrics();
            has_metrics = false;
        }
        if !has_metrics {
            sleep(MISSING_METRICS_RETRY_INTERVAL).await;
        }
        sleep(METRICS_POLL_INTERVAL).await;
        while !engine.progress().has_jobs() {
            sleep(METRICS_POLL_INTERVAL).await;
        }
    }
}
