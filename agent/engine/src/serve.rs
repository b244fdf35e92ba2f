//! The main loop of a worker process: it reads frames from the agent and writes the engine's events
//! back.
//!
//! There are three threads: this one plans and writes, another reads the socket, a third computes.
//! The other two report to this one over a single channel, on which an idle worker sleeps. A worker
//! stores nothing. When the agent goes away, the socket closes and the worker exits at once, even
//! in the middle of a step. One `Step` frame carries the events of all jobs in a step.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::{Buf, BytesMut};
use izar_common::chat::JobEvent;
use izar_common::health::Load;
use izar_common::id::NumericsId;
use izar_common::tune::Reply;
use izar_common::wire::pixels::Received;
use izar_common::wire::worker::{FromWorker, REASON, REPORTS, ToWorker, WARNINGS, Warning};
use izar_common::wire::{self, Tagged, encode};
use izar_kernels::ledger::{self, Ledger};
use izar_kernels::startup::{self, Event};

use crate::numerics::numerics;
use crate::{Engine, Events, State, registry, split};

/// Most inputs that wait for the planner. If the channel is full, the reader stops reading, and
/// eventually the agent stops sending.
const INPUTS: usize = 64;

/// Bytes read from the socket at once, enough for about a hundred typical jobs.
const READ_BYTES: usize = 64 << 10;

/// Most bytes of events in a frame, below the limit of 4 MiB.
const FRAME_BYTES: usize = 3 << 20;

/// The size of an event with a token and all its alternatives. Vectors come on top.
const EVENT_BYTES: usize = 210;

/// Shortest time between two sketches of the cached prompts. Under load the cache changes with
/// every step; for this long, controllers rely on their own memory of what they sent where.
const SKETCH_EVERY: Duration = Duration::from_secs(1);

/// What the planner waits for.
enum Input {
    Frames(Vec<ToWorker>),
    /// The executor has finished something.
    Wake,
    Startup(Event),
    /// The agent closed the socket, or sent something that is not a frame.
    Gone(Result<(), wire::Error>),
}

/// Serves one model on the socket. Returns `Ok` when the agent goes away, and `Err` when the engine
/// breaks and needs a new process.
pub fn run(stream: UnixStream) -> anyhow::Result<()> {
    let (planner, inputs) = sync_channel(INPUTS);
    let input = stream
        .try_clone()
        .context("duplicate the worker's socket")?;
    let reader = planner.clone();
    std::thread::Builder::new()
        .name("reader".into())
        .spawn(move || read(input, &reader))?;
    let (mut frames, mut draft) = (Vec::new().into_iter(), None);
    let load = loop {
        match frames.next() {
            Some(ToWorker::DraftModel(model)) => draft = Some(model.0),
            Some(frame) => break frame,
            None => match inputs.recv().context("wait for the load")? {
                Input::Frames(more) => frames = more.into_iter(),
                Input::Gone(end) => return end.context("read the load"),
                Input::Wake | Input::Startup(_) => unreachable!("nothing runs before the load"),
            },
        }
    };
    let ToWorker::Load {
        manifest,
        files,
        text,
        engine,
        cpus,
        key,
    } = load
    else {
        bail!("the first frame is not a load")
    };
    // This may ask a card for its name, so it waits until the card is open.
    let deployed = (manifest.clone(), engine.clone());
    let numerics = Box::new(move || numerics(&deployed.0, &deployed.1));
    let listener = planner.clone();
    startup::listen(move |event| drop(listener.send(Input::Startup(event))));
    let wake = move || {
        // If the planner has ended, there is nobody to wake.
        let _ = planner.send(Input::Wake);
    };
    let model = split::Load {
        manifest,
        files,
        key,
        engine,
        cpus,
        draft,
    };
    let engine = registry::start(model, text, Arc::new(wake))?;
    let mut worker = Worker {
        engine,
        pixels: Received::default(),
        numerics,
        reported: State::Loading,
        reported_cache: 0,
        sketch_due: Instant::now(),
        logged: (Ledger::default(), Instant::now()),
    };
    let mut output = Output {
        stream,
        buffer: BytesMut::new(),
        busy: 0,
        steps: 0,
    };
    frames.try_for_each(|frame| worker.take(frame))?;
    let end = worker.serve(&inputs, &mut output);
    match end {
        // The agent went away during a write.
        Err(error) if broken_pipe(&error) => Ok(()),
        end => end,
    }
}

struct Worker {
    engine: Box<dyn Engine>,
    pixels: Received,
    numerics: Box<dyn Fn() -> NumericsId>,
    /// The state that the agent was last told.
    reported: State,
    /// The version of the cache in the last sketch, and when the next sketch may be sent.
    reported_cache: u64,
    sketch_due: Instant,
    /// The ledger at its last entry in the log, and when the next is allowed.
    logged: (Ledger, Instant),
}

/// The least time between two entries of the ledger in the log.
const LEDGER_EVERY: Duration = Duration::from_secs(60);

impl Worker {
    /// Logs the work of a card since the last entry, when it has no more to do.
    fn log_ledger(&mut self) {
        if Instant::now() < self.logged.1 || self.engine.load().jobs() > 0 {
            return;
        }
        let total = ledger::total();
        let Ledger {
            steps,
            kernels,
            launches,
            read_bytes,
            written_bytes,
            syncs,
            ..
        } = total - self.logged.0;
        if steps > 0 && kernels > 0 {
            log::info!(steps, kernels, launches, read_bytes, written_bytes, syncs; "ledger of the card");
            self.logged = (total, Instant::now() + LEDGER_EVERY);
        }
    }

    fn serve(&mut self, inputs: &Receiver<Input>, output: &mut Output) -> anyhow::Result<()> {
        loop {
            let events = self.engine.poll(Instant::now());
            // Warming up can count as progress, but the agent refuses a step before `Ready`.
            let steps = match self.reported {
                State::Loading => 0,
                _ => self.engine.steps(),
            };
            output.events(events, self.engine.load(), steps)?;
            if !self.report_state(output)? {
                return Ok(());
            }
            self.log_ledger();
            let due = [self.engine.due(), self.report_cache(output)?]
                .into_iter()
                .flatten()
                .min();
            let Some(first) = wait(inputs, due)? else {
                continue;
            };
            // Take all other waiting inputs too, so that new jobs join the very next step.
            for input in std::iter::once(first).chain(inputs.try_iter()) {
                match input {
                    Input::Frames(frames) => {
                        frames.into_iter().try_for_each(|frame| self.take(frame))?
                    }
                    Input::Wake => {}
                    Input::Startup(event) => output.startup(event)?,
                    Input::Gone(end) => return end.context("read from the agent"),
                }
            }
        }
    }
    fn take(&mut self, frame: ToWorker) -> anyhow::Result<()> {
        match frame {
            ToWorker::Pixels(part) => self.pixels.push(part),
            ToWorker::Submit { id, job } => {
                self.engine
                    .submit(Instant::now(), id, self.pixels.complete(job))
            }
            ToWorker::Cancel { id } => self.engine.cancel(id),
            ToWorker::Load { .. } | ToWorker::DraftModel(_) => bail!("a second load"),
        }
        Ok(())
    }
    /// Reports a change of state to the agent. Returns false if the worker must exit.
    fn report_state(&mut self, output: &mut Output) -> anyhow::Result<bool> {
        let state = self.engine.state();
        if *state == self.reported {
            return Ok(true);
        }
        self.reported = state.clone();
        match &self.reported {
            State::Loading => {}
            State::Ready => output.send(&FromWorker::Ready {
                numerics: (self.numerics)(),
            })?,
            State::Unloadable(reason) => {
                // Cut to a limit, because the reason may quote a file.
                output.send(&FromWorker::Unloadable {
                    reason: reason.chars().take(REASON).collect(),
                })?;
                return Ok(false);
            }
            State::Broken(reason) => bail!("the engine broke: {reason}"),
        }
        Ok(true)
    }

    /// Sends the agent a sketch of the cached prompts if the cache has changed. If it is too early
    /// for that, returns when to try again.
    fn report_cache(&mut self, output: &mut Output) -> anyhow::Result<Option<Instant>> {
        let (version, now) = (self.engine.cache_version(), Instant::now());
        if version == self.reported_cache || now < self.sketch_due {
            return Ok((version != self.reported_cache).then_some(self.sketch_due));
        }
        (self.reported_cache, self.sketch_due) = (version, now + SKETCH_EVERY);
        output.send(&FromWorker::Sketch(self.engine.sketch()))?;
        Ok(None)
    }
}

/// Waits for an input, but at most until `due`, when the engine must be polled; then returns
/// `None`.
fn wait(inputs: &Receiver<Input>, due: Option<Instant>) -> anyhow::Result<Option<Input>> {
    let Some(due) = due else {
        return Ok(Some(inputs.recv().context("the reader ended")?));
    };
    match inputs.recv_timeout(due.saturating_duration_since(Instant::now())) {
        Ok(input) => Ok(Some(input)),
        Err(RecvTimeoutError::Timeout) => Ok(None),
        Err(RecvTimeoutError::Disconnected) => bail!("the reader ended"),
    }
}

fn broken_pipe(error: &anyhow::Error) -> bool {
    let kind = error
        .downcast_ref::<std::io::Error>()
        .map(std::io::Error::kind);
    matches!(
        kind,
        Some(ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
    )
}

/// How many of the events, from the first, fit into a frame; at least one.
fn fitting(events: &Events) -> usize {
    let mut bytes = 0;
    let beyond = events.iter().position(|(_, event)| {
        bytes += EVENT_BYTES;
        if let JobEvent::Embeddings { vectors, .. } = event {
            bytes += vectors.iter().map(|v| 4 * v.len() + 4).sum::<usize>();
        }
        if let JobEvent::Tuned(Reply::Part { bytes: part, .. }) = event {
            bytes += part.len();
        }
        bytes > FRAME_BYTES
    });
    beyond.map_or(events.len(), |beyond| beyond.max(1))
}

/// The way back to the agent. Writes block: if the agent does not read, the worker stops, and
/// nothing piles up.
struct Output {
    stream: UnixStream,
    buffer: BytesMut,
    /// The numbers of jobs and of computed steps that the agent was last told.
    busy: u32,
    steps: u64,
}

impl Output {
    /// Sends events and the load. Without events it still sends a frame if the load has fallen (a
    /// job was cancelled) or a step has ended (part of a long prompt), because the agent takes
    /// silence for a hang.
    fn events(&mut self, mut events: Events, load: Load, steps: u64) -> anyhow::Result<()> {
        if events.is_empty() && load.jobs() >= self.busy && steps == self.steps {
            return Ok(());
        }
        (self.busy, self.steps) = (load.jobs(), steps);
        loop {
            let later = events.split_off(fitting(&events));
            encode(&FromWorker::Step { events, load }, &mut self.buffer);
            events = later;
            if events.is_empty() {
                return self.flush();
            }
        }
    }
    /// Logs an event of the start, and tells an agent that has asked. Fails if the worker must exit.
    fn startup(&mut self, event: Event) -> anyhow::Result<()> {
        let message = match event {
            Event::Began(step) => FromWorker::Starting { step },
            Event::Ended(step, took) => {
                log::debug!(step, took_ms = took.as_millis() as u64; "a step of starting up ended");
                return Ok(());
            }
            Event::FellBack(reason) => {
                log::warn!(reason; "the worker falls back to slower kernels");
                FromWorker::FellBack { reason }
            }
            Event::Warning(reason) => {
                log::warn!(reason; "the model may answer worse than it should");
                if std::env::var_os(WARNINGS).is_none() {
                    return Ok(());
                }
                FromWorker::Warning(Tagged(Warning { reason }))
            }
            Event::Failed(reason) => {
                let reason: String = reason.chars().take(REASON).collect();
                self.send(&FromWorker::Unloadable {
                    reason: reason.clone(),
                })?;
                bail!(reason);
            }
        };
        match std::env::var_os(REPORTS) {
            Some(_) => self.send(&message),
            None => Ok(()),
        }
    }
    fn send(&mut self, message: &FromWorker) -> anyhow::Result<()> {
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
fn read(mut input: UnixStream, planner: &SyncSender<Input>) {
    let end = read_frames(&mut input, planner);
    // If the planner has ended, there is nobody to tell.
    let _ = planner.send(Input::Gone(end));
}

fn read_frames(input: &mut UnixStream, planner: &SyncSender<Input>) -> Result<(), wire::Error> {
    let mut buffer = BytesMut::new();
    let mut chunk = vec![0; READ_BYTES];
    loop {
        let bytes = match input.read(&mut chunk) {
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
        if !frames.is_empty() && planner.send(Input::Frames(frames)).is_err() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;
