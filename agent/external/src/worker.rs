//! The worker process: frames from the agent go in, and the events of their jobs come out.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::health::Load;
use izar_common::id::NumericsId;
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::external::Kind;
use izar_common::wire::pixels::Received;
use izar_common::wire::worker::{FromWorker, REASON, ToWorker};
use izar_common::wire::{Reader, Writer};
use izar_text::Text;
use izar_text::grammar::Compiler;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::dialect::{Facts, IMAGE_FLAG, Launch};
use crate::ending::Ending;
use crate::files::Model;
use crate::group::Members;
use crate::http::Server;
use crate::job::{Engine, Grammars};
use crate::settings::{HANG_TIMEOUT_S, Settings};
use crate::slots::Slots;
use crate::{launch, processes, trial};

/// The environment variable that holds a worker's [`Setup`] as JSON.
pub const SETUP: &str = "IZAR_EXTERNAL_ENGINE";

/// Frames and events that may wait. When they are full, their senders stop reading.
const QUEUE: usize = 512;
/// How often the engine's silence is measured.
const TICK_MS: u32 = 200;

/// What an agent tells its worker at the start.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub settings: Settings,
    /// An empty folder that only this user can enter.
    pub private: PathBuf,
}

struct Worker<'a> {
    setup: &'a Setup,
    inbox: mpsc::Receiver<ToWorker>,
    agent: Writer<OwnedWriteHalf>,
}

/// Serves until the agent goes away or the engine fails. No process of the engine outlives it.
pub fn run(stream: std::os::unix::net::UnixStream, setup: &str) -> anyhow::Result<()> {
    let setup: Setup = serde_json::from_str(setup).context(SETUP)?;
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
    processes::end_all();
    // The agent removes it too, unless it has died.
    let _ = std::fs::remove_dir_all(&setup.private);
    ended
}

async fn serve(stream: UnixStream, setup: &Setup) -> anyhow::Result<()> {
    let (input, output) = stream.into_split();
    let (frames, inbox) = mpsc::channel(QUEUE);
    let reading = async {
        let mut input = Reader::new(input);
        while let Ok(Some(frame)) = input.next().await {
            let _ = frames.send(frame).await;
        }
    };
    let mut worker = Worker {
        setup,
        inbox,
        agent: Writer::new(output),
    };
    let Err(error) = tokio::select! {
        () = reading => return Ok(()),
        failed = worker.work() => failed,
    };
    let reason = format!("{error:#}").chars().take(REASON).collect();
    Ok(worker
        .agent
        .send(&FromWorker::Unloadable { reason })
        .await?)
}

impl Worker<'_> {
    async fn work(&mut self) -> anyhow::Result<Infallible> {
        let Some(ToWorker::Load {
            manifest,
            files,
            text: Some(text),
            engine: options,
            key,
            ..
        }) = self.inbox.recv().await
        else {
            bail!("the first frame is not a language model");
        };
        let bundle = serde_json::from_slice(&std::fs::read(text)?)?;
        let context = match options.max_context {
            0 => manifest.context,
            tokens => tokens.min(manifest.context),
        };
        let model = Model {
            manifest,
            files,
            key,
            bundle,
        };
        match &self.setup.settings.url {
            Some(url) => self
                .attach(url, model, context, &options)
                .await
                .context(url.clone()),
            None => self.supervise(model, context, &options).await,
        }
    }

    async fn attach(
        &mut self,
        url: &str,
        model: Model,
        context: u32,
        options: &EngineOptions,
    ) -> anyhow::Result<Infallible> {
        let settings = &self.setup.settings;
        let server = launch::attach(settings, url)?;
        let checked = async {
            let facts = trial::facts(settings.kind, &server).await?;
            let name = trial::served_name(&server, settings.model.as_deref(), context).await?;
            let mut engine = self.engine(server, name, Text::new(&model.bundle)?, options);
            engine.facts = facts;
            trial::check_tokenizer(&engine).await?;
            trial::try_out(&mut engine).await?;
            anyhow::Ok(Arc::new(engine))
        };
        let limit = Duration::from_secs(self.hang_timeout_s().into());
        let engine = timeout(limit, checked)
            .await
            .ok()
            .context("the server does not answer")??;
        drop(model);
        tokio::select! {
            error = launch::detached(&engine.server) => Err(error),
            failed = self.carry(&engine, options.max_batch) => failed,
        }
    }

    async fn supervise(
        &mut self,
        model: Model,
        context: u32,
        options: &EngineOptions,
    ) -> anyhow::Result<Infallible> {
        let Setup { settings, private } = self.setup;
        let revision = model.manifest.revision();
        let text = Text::new(&model.bundle)?;
        let folder = private.join("model");
        let model = tokio::task::spawn_blocking(move || model.show(&folder)).await??;

        let mut members = Members::default();
        if let Some(group) = options.group() {
            self.begin(format!(
                "waiting for all {} servers to meet at {}",
                options.nodes(),
                group.head
            ))
            .await?;
            members = Members::gather(group, revision).await?;
        }

        self.begin(format!("starting {}", settings.kind)).await?;
        let address = options
            .group()
            .and(settings.address)
            .map_or("127.0.0.1".into(), |address| address.to_string());
        let needs_image_flag = settings.kind == Kind::Vllm
            && text.vision().is_some()
            && launch::knows_flag(settings, IMAGE_FLAG).await?;
        let (child, server) = launch::start(
            settings,
            &Launch {
                model: &model,
                private,
                context,
                needs_image_flag,
                engine: options,
                address,
            },
        )?;
        let mut engine = self.engine(server, "model".into(), text, options);
        let serving = async {
            // The other ranks have no API, and get no jobs.
            if options.group().is_none_or(|group| group.rank == 0) {
                launch::listening(&engine.server, settings.kind).await?;
                engine.facts = trial::facts(settings.kind, &engine.server).await?;
                trial::try_out(&mut engine).await?;
            }
            self.carry(&Arc::new(engine), options.max_batch).await
        };
        tokio::select! {
            biased;
            error = launch::ended(child, settings.kind) => Err(error),
            error = members.lost() => Err(Ending::Vanished.explain(error)),
            failed = serving => failed,
        }
    }

    /// Runs jobs until the engine hangs.
    async fn carry(&mut self, engine: &Arc<Engine>, max_batch: u32) -> anyhow::Result<Infallible> {
        // No external engine promises the same bits in another batch.
        self.agent
            .send(&FromWorker::Ready {
                numerics: NumericsId::SEVERAL,
            })
            .await?;
        let (outbox, mut answers) = mpsc::channel(QUEUE);
        let mut jobs = HashMap::new();
        let mut pixels = Received::default();
        let mut tick = interval(Duration::from_millis(TICK_MS.into()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut events = Vec::new();
            tokio::select! {
                frame = self.inbox.recv() => match frame {
                    Some(ToWorker::Pixels(part)) => {
                        pixels.push(part);
                        continue;
                    }
                    Some(ToWorker::Submit { id, job }) => {
                        let job = pixels.complete(job);
                        let (engine, outbox) = (engine.clone(), outbox.clone());
                        let answer = async move {
                            let last = engine.answer(id, &job, &outbox).await;
                            outbox.send((id, last)).await
                        };
                        jobs.insert(id, AbortOnDropHandle::new(tokio::spawn(answer)));
                        continue;
                    }
                    Some(ToWorker::Cancel { id }) => drop(jobs.remove(&id)),
                    _ => bail!("a second load"),
                },
                _ = answers.recv_many(&mut events, QUEUE) => {}
                // Silences add up, because each client may give up before the limit.
                _ = tick.tick(), if !jobs.is_empty() => {
                    let seconds = engine.silent_ms.fetch_add(TICK_MS, Relaxed) / 1000;
                    ensure!(seconds < self.hang_timeout_s(), "the engine hangs: no token for {seconds} s (hang_timeout_s)");
                    continue;
                }
            }
            for (id, _) in events.iter().filter(|(_, event)| event.is_last()) {
                jobs.remove(id);
            }
            let running = max_batch.min(jobs.len() as u32);
            let load = Load {
                running,
                waiting: jobs.len() as u32 - running,
                ..Load::default()
            };
            self.agent.send(&FromWorker::Step { events, load }).await?;
        }
    }

    /// An engine that has not been tried yet.
    fn engine(&self, server: Server, model: String, text: Text, options: &EngineOptions) -> Engine {
        let kind = self.setup.settings.kind;
        let is_ours = !options.is_attached();
        Engine {
            slots: (kind == Kind::LlamaCpp && is_ours).then(|| Slots::new(options.max_batch)),
            compiler: Compiler::new(&text).ok().map(Arc::new),
            facts: Facts::default(),
            grammars: Grammars::Always,
            no_images: None,
            silent_ms: 0.into(),
            kind,
            server,
            model,
            is_ours,
            text,
        }
    }

    fn hang_timeout_s(&self) -> u32 {
        self.setup.settings.hang_timeout_s.unwrap_or(HANG_TIMEOUT_S)
    }

    async fn begin(&mut self, step: String) -> std::io::Result<()> {
        self.agent.send(&FromWorker::Starting { step }).await
    }
}
