//! Generates the load. Each thread has its share of the connections and its own counters, so that
//! no thread waits for another.
//!
//! In the closed loop, each connection sends the next request after an answer. In the open loop, a
//! clock thread puts requests into the queues of the other threads when they are due. If no
//! connection is free, a request waits there, and its latency from the schedule includes that wait.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::client::{AnswerMeasurement, LoadClient, LoadTestTargets, RequestFailure};
use super::cpu::{self, ProcessCpuUsage, WatchedProcess};
use super::schedule::{ArrivalDistribution, ArrivalSchedule};
use super::stats::LoadStats;

/// Most due requests that wait for a connection of one thread. With more, the server is hopelessly
/// behind, and further requests are counted as the error `overload`.
const MAX_QUEUED_REQUESTS: usize = 100_000;

/// Pause after a failure, so that an unreachable server does not cause a busy loop.
const FAILED_REQUEST_BACKOFF: Duration = Duration::from_millis(10);

/// The time between opening the last connection and sending the first request.
const LOAD_START_DELAY: Duration = Duration::from_millis(10);

/// The name of the generator's threads.
const GENERATOR_THREAD_NAME: &str = "bench-load";

#[derive(Debug, Clone, Copy)]
pub enum LoadLoopMode {
    Closed,
    Open {
        rate: f64,
        arrivals: ArrivalDistribution,
        seed: u64,
    },
}

#[derive(Debug, Clone, Copy)]
pub enum LoadStopCondition {
    Requests(u64),
    Elapsed(Duration),
}

/// The load to generate.
pub struct LoadTestSpec {
    pub targets: Arc<LoadTestTargets>,
    /// The connections spread over this many endpoints. The others are only used when one fails.
    pub primary_endpoints: usize,
    pub connections: usize,
    pub threads: usize,
    pub mode: LoadLoopMode,
    pub until: LoadStopCondition,
    pub warmup: Duration,
    pub timeout: Duration,
    /// Keep the request ids of complete answers.
    pub keep_ids: bool,
}

/// The results of a run of the load generator.
#[derive(Debug)]
pub struct LoadTestResults {
    pub stats: LoadStats,
    /// Duration of the measurement.
    pub seconds: f64,
    pub cpu: Vec<ProcessCpuUsage>,
    /// CPU seconds of the load generator, without the server for canned answers.
    pub generator_cpu_s: f64,
}

/// The times of the measurement, which are the same for all threads.
#[derive(Debug, Clone, Copy)]
struct MeasurementWindow {
    start: Instant,
    warmup_end: Instant,
    end: Option<Instant>,
}

/// State that the generator threads share.
struct LoadGeneratorShared {
    load: LoadTestSpec,
    window: watch::Receiver<Option<MeasurementWindow>>,
    /// How many more requests to measure, if their number is limited.
    remaining_requests: AtomicU64,
}

/// Due requests of one thread in the open loop. `None` stops a connection.
struct DueRequestQueue {
    due: Mutex<VecDeque<Option<Instant>>>,
    /// One permit for each entry.
    available: Semaphore,
}

impl DueRequestQueue {
    fn new() -> Self {
        Self {
            due: Mutex::default(),
            available: Semaphore::new(0),
        }
    }
    /// Returns false if the queue is full.
    fn push(&self, due: Option<Instant>) -> bool {
        let mut queue = self.due.lock().expect("no panic while the queue is held");
        if due.is_some() && queue.len() >= MAX_QUEUED_REQUESTS {
            return false;
        }
        queue.push_back(due);
        drop(queue);
        self.available.add_permits(1);
        true
    }
    async fn pop(&self) -> Option<Instant> {
        self.available.acquire().await.ok()?.forget();
        self.due
            .lock()
            .expect("no panic while the queue is held")
            .pop_front()?
    }
}

/// Generates the load until the end.
pub fn run(load: LoadTestSpec, watched: &[WatchedProcess]) -> anyhow::Result<LoadTestResults> {
    let (window_sender, window) = watch::channel(None);
    let tickets = match load.until {
        LoadStopCondition::Requests(count) => count,
        LoadStopCondition::Elapsed(_) => u64::MAX,
    };
    let shared = Arc::new(LoadGeneratorShared {
        load,
        window,
        remaining_requests: AtomicU64::new(tickets),
    });
    let queues: Vec<Arc<DueRequestQueue>> = (0..shared.load.threads)
        .map(|_| Arc::new(DueRequestQueue::new()))
        .collect();
    // Each thread reports once that it is ready.
    let (ready, readiness) = mpsc::sync_channel(shared.load.threads);
    let threads: Vec<JoinHandle<LoadStats>> = queues
        .iter()
        .enumerate()
        .map(|(index, queue)| {
            let shared = shared.clone();
            let queue = queue.clone();
            let ready = ready.clone();
            let body = move || run_thread(index, &shared, &queue, &ready);
            std::thread::Builder::new()
                .name(GENERATOR_THREAD_NAME.to_owned())
                .spawn(body)
                .context("start a thread")
        })
        .collect::<anyhow::Result<_>>()?;
    drop(ready);
    for _ in &threads {
        readiness
            .recv()
            .context("a generator thread ended early")??;
    }
    let window = shared.load.window_from(Instant::now() + LOAD_START_DELAY);
    window_sender.send_replace(Some(window));
    let clock = start_clock(&shared, &queues, window)?;
    let mut results = watch_cpu(window, watched, threads)?;
    if let Some(clock) = clock {
        let overload = clock
            .join()
            .map_err(|_| anyhow::anyhow!("the clock thread panicked"))?;
        if overload > 0 {
            results.stats.errors.insert("overload".to_owned(), overload);
        }
    }
    results.stats.compare_resumed(&shared.load.targets);
    Ok(results)
}

impl LoadTestSpec {
    fn window_from(&self, start: Instant) -> MeasurementWindow {
        let warmup_end = start + self.warmup;
        let end = match self.until {
            LoadStopCondition::Requests(_) => None,
            LoadStopCondition::Elapsed(time) => Some(warmup_end + time),
        };
        MeasurementWindow {
            start,
            warmup_end,
            end,
        }
    }
}

/// Waits for the threads, and reads CPU times at the beginning and end of the measurement.
fn watch_cpu(
    window: MeasurementWindow,
    watched: &[WatchedProcess],
    threads: Vec<JoinHandle<LoadStats>>,
) -> anyhow::Result<LoadTestResults> {
    let read_watched_cpu = || -> Vec<Option<f64>> {
        watched
            .iter()
            .map(|w| cpu::process_seconds(w.pid))
            .collect()
    };
    let read_own_cpu = || {
        cpu::process_seconds(std::process::id()).unwrap_or(0.0)
            - cpu::own_thread_seconds(super::canned_server::CANNED_SERVER_THREAD_NAME)
    };
    sleep_until(window.warmup_end);
    let before = read_watched_cpu();
    let own_before = read_own_cpu();
    let mut after = None;
    if let Some(end) = window.end {
        sleep_until(end);
        after = Some((read_watched_cpu(), read_own_cpu()));
    }
    let mut stats = LoadStats::default();
    for thread in threads {
        stats.merge(
            &thread
                .join()
                .map_err(|_| anyhow::anyhow!("a generator thread panicked"))?,
        );
    }
    let ended = window.end.unwrap_or_else(Instant::now);
    let (after, own_after) = after.unwrap_or_else(|| (read_watched_cpu(), read_own_cpu()));
    Ok(LoadTestResults {
        stats,
        seconds: (ended - window.warmup_end).as_secs_f64(),
        cpu: cpu::difference(watched, &before, &after),
        generator_cpu_s: own_after - own_before,
    })
}

fn sleep_until(at: Instant) {
    std::thread::sleep(at.saturating_duration_since(Instant::now()));
}

/// Starts the clock thread of the open loop, which returns how many requests did not fit into their
/// queue.
fn start_clock(
    shared: &Arc<LoadGeneratorShared>,
    queues: &[Arc<DueRequestQueue>],
    window: MeasurementWindow,
) -> anyhow::Result<Option<JoinHandle<u64>>> {
    let LoadLoopMode::Open {
        rate,
        arrivals,
        seed,
    } = shared.load.mode
    else {
        return Ok(None);
    };
    let queues = queues.to_vec();
    let connections = shared.load.connections;
    let mut remaining = match shared.load.until {
        LoadStopCondition::Requests(count) => count,
        LoadStopCondition::Elapsed(_) => u64::MAX,
    };
    let body = move || {
        let mut overload = 0;
        for (i, offset) in ArrivalSchedule::new(arrivals, rate, seed).enumerate() {
            let due = window.start + offset;
            if remaining == 0 || window.end.is_some_and(|end| due >= end) {
                break;
            }
            sleep_until(due);
            if !queues[i % queues.len()].push(Some(due)) {
                overload += 1;
            }
            if due >= window.warmup_end {
                remaining -= 1;
            }
        }
        for queue in &queues {
            // Enough to stop every connection of any thread.
            (0..connections).for_each(|_| {
                queue.push(None);
            });
        }
        overload
    };
    let clock = std::thread::Builder::new()
        .name("bench-clock".to_owned())
        .spawn(body);
    Ok(Some(clock.context("start a thread")?))
}

/// One thread: opens its share of the connections, reports that, and runs them.
fn run_thread(
    index: usize,
    shared: &Arc<LoadGeneratorShared>,
    queue: &Arc<DueRequestQueue>,
    ready: &mpsc::SyncSender<anyhow::Result<()>>,
) -> LoadStats {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = ready.send(Err(error.into()));
            return LoadStats::default();
        }
    };
    runtime.block_on(async {
        let clients = match connect(index, shared).await {
            Ok(clients) => clients,
            Err(error) => {
                let _ = ready.send(Err(error));
                return LoadStats::default();
            }
        };
        let answered_ids = shared.load.keep_ids.then(Vec::new);
        let stats = Arc::new(Mutex::new(LoadStats {
            answered_ids,
            ..LoadStats::default()
        }));
        let mut connections = JoinSet::new();
        for client in clients {
            connections.spawn(run_connection(
                client,
                shared.clone(),
                queue.clone(),
                stats.clone(),
            ));
        }
        let _ = ready.send(Ok(()));
        while connections.join_next().await.is_some() {}
        let stats = stats.lock().expect("all connections have ended");
        stats.clone()
    })
}

/// The connections of one thread: number `index`, `index + threads`, and so on.
async fn connect(index: usize, shared: &LoadGeneratorShared) -> anyhow::Result<Vec<LoadClient>> {
    let load = &shared.load;
    let mut clients = Vec::new();
    for number in (index..load.connections).step_by(load.threads) {
        let mut client = LoadClient::new(load.targets.clone(), number % load.primary_endpoints);
        client.connect().await?;
        clients.push(client);
    }
    Ok(clients)
}

/// One connection, from the first request to the last.
async fn run_connection(
    mut client: LoadClient,
    shared: Arc<LoadGeneratorShared>,
    queue: Arc<DueRequestQueue>,
    stats: Arc<Mutex<LoadStats>>,
) {
    let mut window = shared.window.clone();
    let Ok(window) = window.wait_for(Option::is_some).await.map(|w| *w) else {
        return;
    };
    let Some(window) = window else { return };
    tokio::time::sleep_until(window.start.into()).await;
    let is_open_loop = matches!(shared.load.mode, LoadLoopMode::Open { .. });
    let mut measurement = AnswerMeasurement::default();
    loop {
        let scheduled = if is_open_loop {
            match queue.pop().await {
                Some(due) => Some(due),
                None => break,
            }
        } else {
            None
        };
        let sent = Instant::now();
        let begun = scheduled.unwrap_or(sent);
        let mut is_measured = begun >= window.warmup_end;
        if !is_open_loop
            && (window.end.is_some_and(|end| sent >= end)
                || (is_measured && !shared.try_claim_request()))
        {
            break;
        }
        let result =
            tokio::time::timeout(shared.load.timeout, client.send_next(&mut measurement)).await;
        let ended = Instant::now();
        let result = result.unwrap_or(Err(RequestFailure::Timeout));
        // Late answers do not count in the closed loop. But failures always count, and so does
        // everything that was scheduled in the open loop. Leaving these out would make the server
        // look better than it is.
        is_measured &= is_open_loop || result.is_err() || window.end.is_none_or(|end| ended <= end);
        if result.is_ok() && measurement.is_complete && measurement.resume_delays.is_empty() {
            shared.load.targets.record_reference(&measurement);
        }
        if is_measured {
            let mut stats = stats.lock().expect("no panic while the counts are held");
            match result {
                Ok(()) => stats.record_answer(&measurement, sent, ended, scheduled),
                Err(failure) => stats.record_failure(failure),
            }
        }
        if result.is_err() {
            tokio::time::sleep(FAILED_REQUEST_BACKOFF).await;
        }
    }
    stats
        .lock()
        .expect("no panic while the counts are held")
        .reconnects += client.reconnects;
}

impl LoadGeneratorShared {
    fn try_claim_request(&self) -> bool {
        self.remaining_requests
            .try_update(Relaxed, Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }
}
