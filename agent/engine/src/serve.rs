//! The main loop of a worker process: it reads frames from the agent and writes the engine's events
//! back.
//!
//! There are three threads: the main thread schedules steps and writes, another reads the socket, and the executor
//! computes. The other two report to the main thread over a single channel, on which an idle worker sleeps. A worker
//! stores nothing but its calibration. When the agent goes away, the socket closes and the worker exits at once, even
//! in the middle of a step. One `Step` frame carries the events of all jobs in a step.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::{Buf, BytesMut};
use izar_common::chat::JobEvent;
use izar_common::health::WorkerLoad;
use izar_common::id::NumericsId;
use izar_common::prefix::MIN_PREFIX_SKETCH_INTERVAL;
use izar_common::tune::FineTuningWorkerResponse;
use izar_common::wire::pixels::ReceivedJobPixels;
use izar_common::wire::work::{PROGRESS_REPORT_INTERVAL, WorkerProgress};
use izar_common::wire::worker::{
    AgentToWorker, MAX_FAILURE_REASON_CHARS, ModelQualityWarning, WorkerToAgent,
};
use izar_common::wire::{self, Extensible, encode};
use izar_kernels::gpu_counters::{self, GpuCounters};
use izar_kernels::startup::{self, ModelStartupEvent};

use crate::calibration::Calibrator;
use crate::numerics::numerics_id;
use crate::{EngineLifecycle, InferenceEngine, JobEventList, registry, split};

/// The most inputs that wait for the main thread. If the channel is full, the reader stops reading, and eventually the
/// agent stops sending.
const MAX_QUEUED_WORKER_INPUTS: usize = 64;

/// Bytes read from the socket at once, enough for about a hundred typical jobs.
const SOCKET_READ_BYTES: usize = 64 << 10;

/// Most bytes of events in a frame, below the limit of 4 MiB.
const MAX_FRAME_EVENT_BYTES: usize = 3 << 20;

/// The size of an event with a token and all its alternatives. Vectors come on top.
const TOKEN_EVENT_BYTES: usize = 210;

/// What the main thread waits for.
enum WorkerLoopInput {
    Frames(Vec<AgentToWorker>),
    /// The executor has finished something.
    Wake,
    Startup(ModelStartupEvent),
    /// The agent closed the socket, or sent something that is not a frame.
    AgentDisconnected(Result<(), wire::Error>),
}

/// Serves one model on the socket. Returns `Ok` when the agent goes away, and `Err` when the engine
/// breaks and needs a new process.
pub fn run(stream: UnixStream) -> anyhow::Result<()> {
    let (input_sender, inputs) = sync_channel(MAX_QUEUED_WORKER_INPUTS);
    let read_stream = stream
        .try_clone()
        .context("duplicate the worker's socket")?;
    let reader_sender = input_sender.clone();
    std::thread::Builder::new()
        .name("reader".into())
        .spawn(move || run_reader(read_stream, &reader_sender))?;
    let mut frames = Vec::new().into_iter();
    let mut draft = None;
    let mut calibration_file = None;
    let load_frame = loop {
        match frames.next() {
            Some(AgentToWorker::DraftModel(model)) => draft = Some(model.0),
            Some(AgentToWorker::CalibrationFile(file)) => calibration_file = Some(file.0),
            Some(frame) => break frame,
            None => match inputs.recv().context("wait for the load")? {
                WorkerLoopInput::Frames(more_frames) => frames = more_frames.into_iter(),
                WorkerLoopInput::AgentDisconnected(end) => return end.context("read the load"),
                WorkerLoopInput::Wake | WorkerLoopInput::Startup(_) => {
                    unreachable!("nothing runs before the load")
                }
            },
        }
    };
    let AgentToWorker::Load {
        manifest,
        files,
        text_bundle,
        engine_options,
        cpus,
        key,
    } = load_frame
    else {
        bail!("the first frame is not a load")
    };
    let calibrator = Calibrator::new(calibration_file);
    // This needs the calibration's digest and may ask a GPU for its name, so it waits until the model is loaded.
    let numerics = {
        let manifest = manifest.clone();
        let engine_options = engine_options.clone();
        let calibrator = calibrator.clone();
        Box::new(move || numerics_id(&manifest, &engine_options, calibrator.digest()))
    };
    let startup_sender = input_sender.clone();
    startup::set_listener(move |event| drop(startup_sender.send(WorkerLoopInput::Startup(event))));
    let wake = move || {
        // If the main thread has ended, there is nobody to wake.
        let _ = input_sender.send(WorkerLoopInput::Wake);
    };
    let model = split::ModelLoadSpec {
        manifest,
        files,
        key,
        engine: engine_options,
        cpus,
        draft,
    };
    let engine = registry::start(model, text_bundle, calibrator, Arc::new(wake))?;
    let mut worker = WorkerLoop {
        engine,
        pixels: ReceivedJobPixels::default(),
        numerics,
        reported_state: EngineLifecycle::Loading,
        reported_cache_version: 0,
        next_sketch_at: Instant::now(),
        next_progress_at: Instant::now(),
        logged_counters: GpuCounters::default(),
        next_counters_log_at: Instant::now(),
    };
    let mut writer = AgentFrameWriter {
        stream,
        buffer: BytesMut::new(),
        reported_jobs: 0,
        reported_progress: 0,
    };
    frames.try_for_each(|frame| worker.handle_frame(frame))?;
    let end = worker.serve(&inputs, &mut writer);
    match end {
        // The agent went away during a write.
        Err(error) if is_broken_pipe(&error) => Ok(()),
        end => end,
    }
}

/// The state of the main loop.
struct WorkerLoop {
    engine: Box<dyn InferenceEngine>,
    pixels: ReceivedJobPixels,
    numerics: Box<dyn Fn() -> NumericsId>,
    /// The state that was last reported to the agent.
    reported_state: EngineLifecycle,
    /// The version of the prefix cache in the last sketch, and when the next sketch may be sent.
    reported_cache_version: u64,
    next_sketch_at: Instant,
    /// When the jobs' progress may be reported again.
    next_progress_at: Instant,
    /// The GPU counters when they were last logged, and when they may be logged again.
    logged_counters: GpuCounters,
    next_counters_log_at: Instant,
}

/// The shortest time between two log entries with the GPU counters.
const MIN_GPU_COUNTERS_LOG_INTERVAL: Duration = Duration::from_secs(60);

impl WorkerLoop {
    /// Logs the work of a GPU since the last entry, once the worker is idle.
    fn log_gpu_counters(&mut self) {
        if Instant::now() < self.next_counters_log_at || self.engine.load().jobs() > 0 {
            return;
        }
        let total = gpu_counters::total();
        let GpuCounters {
            steps,
            kernels,
            launches,
            read_bytes,
            written_bytes,
            syncs,
            ..
        } = total - self.logged_counters;
        if steps > 0 && kernels > 0 {
            log::info!(steps, kernels, launches, read_bytes, written_bytes, syncs; "ledger of the card");
            self.logged_counters = total;
            self.next_counters_log_at = Instant::now() + MIN_GPU_COUNTERS_LOG_INTERVAL;
        }
    }

    fn serve(
        &mut self,
        inputs: &Receiver<WorkerLoopInput>,
        writer: &mut AgentFrameWriter,
    ) -> anyhow::Result<()> {
        loop {
            let events = self.engine.poll(Instant::now());
            // Warming up can count as progress, but the agent refuses a step before `Ready`.
            let progress_count = match self.reported_state {
                EngineLifecycle::Loading => 0,
                _ => self.engine.progress_count(),
            };
            let has_progressed = progress_count != writer.reported_progress;
            writer.send_events(events, self.engine.load(), progress_count)?;
            if has_progressed {
                self.report_progress(writer)?;
            }
            if !self.report_state(writer)? {
                return Ok(());
            }
            self.log_gpu_counters();
            let deadline = [
                self.engine.next_poll_at(),
                self.report_prefix_cache(writer)?,
            ]
            .into_iter()
            .flatten()
            .min();
            let Some(first) = wait_for_input(inputs, deadline)? else {
                continue;
            };
            // Take all other waiting inputs too, so that new jobs join the very next step.
            for input in std::iter::once(first).chain(inputs.try_iter()) {
                match input {
                    WorkerLoopInput::Frames(frames) => frames
                        .into_iter()
                        .try_for_each(|frame| self.handle_frame(frame))?,
                    WorkerLoopInput::Wake => {}
                    WorkerLoopInput::Startup(event) => writer.report_startup(event)?,
                    WorkerLoopInput::AgentDisconnected(end) => {
                        return end.context("read from the agent");
                    }
                }
            }
        }
    }
    fn handle_frame(&mut self, frame: AgentToWorker) -> anyhow::Result<()> {
        match frame {
            AgentToWorker::Pixels(part) => self.pixels.push(part),
            AgentToWorker::Submit { id, job } => {
                self.engine
                    .submit(Instant::now(), id, self.pixels.attach_to(job))
            }
            AgentToWorker::Cancel { id } => self.engine.cancel(id),
            AgentToWorker::Load { .. }
            | AgentToWorker::DraftModel(_)
            | AgentToWorker::CalibrationFile(_) => bail!("a second load"),
        }
        Ok(())
    }
    /// Reports a change of state to the agent. Returns false if the worker must exit.
    fn report_state(&mut self, writer: &mut AgentFrameWriter) -> anyhow::Result<bool> {
        let state = self.engine.state();
        if *state == self.reported_state {
            return Ok(true);
        }
        self.reported_state = state.clone();
        match &self.reported_state {
            EngineLifecycle::Loading => {}
            EngineLifecycle::Ready => writer.send(&WorkerToAgent::Ready {
                numerics: (self.numerics)(),
            })?,
            EngineLifecycle::LoadFailed(reason) => {
                // Cut to a limit, because the reason may quote a file.
                writer.send(&WorkerToAgent::Unloadable {
                    reason: reason.chars().take(MAX_FAILURE_REASON_CHARS).collect(),
                })?;
                return Ok(false);
            }
            EngineLifecycle::Broken(reason) => bail!("the engine broke: {reason}"),
        }
        Ok(true)
    }

    /// Tells the agent which jobs wait or are being read, unless it has just been told.
    fn report_progress(&mut self, writer: &mut AgentFrameWriter) -> anyhow::Result<()> {
        let now = Instant::now();
        if now < self.next_progress_at {
            return Ok(());
        }
        self.next_progress_at = now + PROGRESS_REPORT_INTERVAL;
        let jobs = self.engine.job_progress();
        if jobs.is_empty() {
            return Ok(());
        }
        writer.send(&WorkerToAgent::Progress(Extensible(WorkerProgress {
            jobs,
        })))
    }

    /// Sends the agent a sketch of the prefix cache if that has changed. If it is too early, returns when to try again.
    fn report_prefix_cache(
        &mut self,
        writer: &mut AgentFrameWriter,
    ) -> anyhow::Result<Option<Instant>> {
        let version = self.engine.prefix_cache_version();
        let now = Instant::now();
        if version == self.reported_cache_version || now < self.next_sketch_at {
            return Ok((version != self.reported_cache_version).then_some(self.next_sketch_at));
        }
        self.reported_cache_version = version;
        self.next_sketch_at = now + MIN_PREFIX_SKETCH_INTERVAL;
        writer.send(&WorkerToAgent::Sketch(self.engine.prefix_cache_sketch()))?;
        Ok(None)
    }
}

/// Waits for an input. Returns `None` at `deadline`, when the engine must be polled.
fn wait_for_input(
    inputs: &Receiver<WorkerLoopInput>,
    deadline: Option<Instant>,
) -> anyhow::Result<Option<WorkerLoopInput>> {
    let Some(deadline) = deadline else {
        return Ok(Some(inputs.recv().context("the reader ended")?));
    };
    match inputs.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        Ok(input) => Ok(Some(input)),
        Err(RecvTimeoutError::Timeout) => Ok(None),
        Err(RecvTimeoutError::Disconnected) => bail!("the reader ended"),
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let kind = error
        .downcast_ref::<std::io::Error>()
        .map(std::io::Error::kind);
    matches!(
        kind,
        Some(ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
    )
}

/// How many of the events, from the first, fit into a frame; at least one.
fn count_fitting_in_frame(events: &JobEventList) -> usize {
    let mut bytes = 0;
    let first_excess = events.iter().position(|(_, event)| {
        bytes += TOKEN_EVENT_BYTES;
        if let JobEvent::Embeddings { vectors, .. } = event {
            bytes += vectors.iter().map(|v| 4 * v.len() + 4).sum::<usize>();
        }
        if let JobEvent::Tuned(FineTuningWorkerResponse::Part { bytes: part, .. }) = event {
            bytes += part.len();
        }
        bytes > MAX_FRAME_EVENT_BYTES
    });
    first_excess.map_or(events.len(), |first_excess| first_excess.max(1))
}

/// Writes frames to the agent. Writes block, which is the backpressure: if the agent does not read, the worker stops,
/// and nothing piles up.
struct AgentFrameWriter {
    stream: UnixStream,
    buffer: BytesMut,
    /// The number of jobs and the progress count that were last reported to the agent.
    reported_jobs: u32,
    reported_progress: u64,
}

impl AgentFrameWriter {
    /// Sends events and the load. Without events it still sends a frame if the load has fallen (a
    /// job was cancelled) or a step has ended (part of a long prompt), because the agent takes
    /// silence for a hang.
    fn send_events(
        &mut self,
        mut events: JobEventList,
        load: WorkerLoad,
        progress_count: u64,
    ) -> anyhow::Result<()> {
        if events.is_empty()
            && load.jobs() >= self.reported_jobs
            && progress_count == self.reported_progress
        {
            return Ok(());
        }
        self.reported_jobs = load.jobs();
        self.reported_progress = progress_count;
        loop {
            let remaining = events.split_off(count_fitting_in_frame(&events));
            encode(&WorkerToAgent::Step { events, load }, &mut self.buffer);
            events = remaining;
            if events.is_empty() {
                return self.flush();
            }
        }
    }
    /// Logs a start-up event, and reports it to the agent. Fails if the worker must exit.
    fn report_startup(&mut self, event: ModelStartupEvent) -> anyhow::Result<()> {
        let message = match event {
            ModelStartupEvent::Began(step) => WorkerToAgent::Starting { step },
            ModelStartupEvent::Ended(step, took) => {
                log::debug!(step, took_ms = took.as_millis() as u64; "a step of starting up ended");
                return Ok(());
            }
            ModelStartupEvent::Calibrating(progress) => {
                WorkerToAgent::Calibrating(Extensible(progress))
            }
            ModelStartupEvent::FellBack(reason) => {
                log::warn!(reason; "the worker falls back to slower kernels");
                WorkerToAgent::FellBack { reason }
            }
            ModelStartupEvent::Warning(reason) => {
                log::warn!(reason; "the model may answer worse than it should");
                WorkerToAgent::Warning(Extensible(ModelQualityWarning { reason }))
            }
            ModelStartupEvent::Failed(reason) => {
                let reason: String = reason.chars().take(MAX_FAILURE_REASON_CHARS).collect();
                self.send(&WorkerToAgent::Unloadable {
                    reason: reason.clone(),
                })?;
                bail!(reason);
            }
        };
        self.send(&message)
    }
    fn send(&mut self, message: &WorkerToAgent) -> anyhow::Result<()> {
        encode(message, &mut self.buffer);
        self.flush()
    }
    fn flush(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// Reads frames until the socket closes, and passes on all that have arrived at once.
fn run_reader(mut stream: UnixStream, input_sender: &SyncSender<WorkerLoopInput>) {
    let end = read_frames(&mut stream, input_sender);
    // If the main thread has ended, there is nobody to notify.
    let _ = input_sender.send(WorkerLoopInput::AgentDisconnected(end));
}

fn read_frames(
    stream: &mut UnixStream,
    input_sender: &SyncSender<WorkerLoopInput>,
) -> Result<(), wire::Error> {
    let mut buffer = BytesMut::new();
    let mut chunk = vec![0; SOCKET_READ_BYTES];
    loop {
        let bytes = match stream.read(&mut chunk) {
            Ok(0) if buffer.is_empty() => return Ok(()),
            Ok(0) => return Err(wire::Error::Truncated),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        buffer.extend_from_slice(&chunk[..bytes]);
        let mut frames = Vec::new();
        loop {
            match wire::decode(&buffer) {
                Ok((frame, length)) => {
                    frames.push(frame);
                    buffer.advance(length);
                }
                Err(wire::Error::Truncated) => break,
                Err(error) => return Err(error),
            }
        }
        if !frames.is_empty() && input_sender.send(WorkerLoopInput::Frames(frames)).is_err() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;
