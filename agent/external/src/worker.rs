//! The worker process: frames from the agent go in, and the events of their jobs come out.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::health::WorkerLoad;
use izar_common::id::NumericsId;
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::external::ExternalEngineKind;
use izar_common::wire::pixels::ReceivedJobPixels;
use izar_common::wire::worker::{AgentToWorker, MAX_FAILURE_REASON_CHARS, WorkerToAgent};
use izar_common::wire::{FrameReader, FrameWriter};
use izar_text::ModelTokenizer;
use izar_text::grammar::GrammarCompiler;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::dialect::{EngineLaunchConfig, EngineProperties, VLLM_IMAGE_INPUT_FLAG};
use crate::exit_cause::EngineExitCause;
use crate::files::StoredModelFiles;
use crate::group::EngineGroupConnections;
use crate::http::EngineClient;
use crate::job::{GrammarEnforcementScope, RunningEngine};
use crate::settings::{DEFAULT_HANG_TIMEOUT_S, Settings};
use crate::slots::LlamaSlotPool;
use crate::{capabilities, launch, processes};

/// The environment variable that holds a worker's [`ExternalWorkerSetup`] as JSON.
pub const EXTERNAL_WORKER_SETUP_ENV: &str = "IZAR_EXTERNAL_ENGINE";

/// The most frames, and the most events, that may wait. When a channel is full, its senders stop reading.
const WORKER_CHANNEL_CAPACITY: usize = 512;
/// How often the engine's silence is measured.
const HANG_CHECK_INTERVAL_MS: u32 = 200;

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
        let hang_timeout = Duration::from_secs(self.hang_timeout_s().into());
        let engine = timeout(hang_timeout, checked)
            .await
            .ok()
            .context("the server does not answer")??;
        drop(model);
        tokio::select! {
            error = launch::wait_for_disconnect(&engine.client) => Err(error),
            failed = self.serve_jobs(&engine, options.max_batch) => failed,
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
            self.serve_jobs(&Arc::new(engine), options.max_batch).await
        };
        tokio::select! {
            biased;
            error = launch::wait_for_exit(child, settings.kind) => Err(error),
            error = members.wait_for_loss() => Err(EngineExitCause::Vanished.add_to_error(error)),
            failed = serving => failed,
        }
    }

    /// Runs jobs until the engine hangs.
    async fn serve_jobs(
        &mut self,
        engine: &Arc<RunningEngine>,
        max_batch: u32,
    ) -> anyhow::Result<Infallible> {
        // No external engine promises the same bits in another batch.
        self.agent
            .send(&WorkerToAgent::Ready {
                numerics: NumericsId::NOT_REPRODUCIBLE,
            })
            .await?;
        let (event_sender, mut event_receiver) = mpsc::channel(WORKER_CHANNEL_CAPACITY);
        let mut jobs = HashMap::new();
        let mut pixels = ReceivedJobPixels::default();
        let mut tick = interval(Duration::from_millis(HANG_CHECK_INTERVAL_MS.into()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut events = Vec::new();
            tokio::select! {
                frame = self.inbox.recv() => match frame {
                    Some(AgentToWorker::Pixels(part)) => {
                        pixels.push(part);
                        continue;
                    }
                    Some(AgentToWorker::Submit { id, job }) => {
                        let job = pixels.attach_to(job);
                        let engine = engine.clone();
                        let event_sender = event_sender.clone();
                        let answer = async move {
                            let last_event = engine.run_job(id, &job, &event_sender).await;
                            event_sender.send((id, last_event)).await
                        };
                        jobs.insert(id, AbortOnDropHandle::new(tokio::spawn(answer)));
                        continue;
                    }
                    Some(AgentToWorker::Cancel { id }) => drop(jobs.remove(&id)),
                    _ => bail!("a second load"),
                },
                _ = event_receiver.recv_many(&mut events, WORKER_CHANNEL_CAPACITY) => {}
                // Silences add up, because each client may give up before the limit.
                _ = tick.tick(), if !jobs.is_empty() => {
                    let seconds = engine.silent_ms.fetch_add(HANG_CHECK_INTERVAL_MS, Relaxed) / 1000;
                    ensure!(seconds < self.hang_timeout_s(), "the engine hangs: no token for {seconds} s (hang_timeout_s)");
                    continue;
                }
            }
            for (id, _) in events.iter().filter(|(_, event)| event.is_last()) {
                jobs.remove(id);
            }
            let running = max_batch.min(jobs.len() as u32);
            let load = WorkerLoad {
                running,
                waiting: jobs.len() as u32 - running,
                ..WorkerLoad::default()
            };
            self.agent
                .send(&WorkerToAgent::Step { events, load })
                .await?;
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
            silent_ms: 0.into(),
            kind,
            client,
            model_name,
            is_managed,
            tokenizer,
        }
    }

    fn hang_timeout_s(&self) -> u32 {
        self.setup
            .settings
            .hang_timeout_s
            .unwrap_or(DEFAULT_HANG_TIMEOUT_S)
    }

    async fn report_starting(&mut self, step: String) -> std::io::Result<()> {
        self.agent.send(&WorkerToAgent::Starting { step }).await
    }
}
