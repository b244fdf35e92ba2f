//! A session with every controller of the site: reports go up, assignments come down, and each job
//! has a stream of its own.
//!
//! The agent reopens a lost session, with growing waits. It treats all controllers alike: each gets
//! the same reports, and the newest assignment counts, no matter which of them sent it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use izar_common::controllers::Known;
use izar_common::disk;
use izar_common::health::{Machine, Report};
use izar_common::id::{NodeId, Role, WorkerId};
use izar_common::prefix::Sketch;
use izar_common::quic::{Connection, Endpoint, Profile, Receiver, Sender};
use izar_common::tasks;
use izar_common::tls::Certificates;
use izar_common::vitals::Vital;
use izar_common::wire::agent::{Cards, Down, FellBack, Troubles, Up, Used, WorkerThreads};
use izar_common::wire::handshake::Open;
use izar_common::wire::logs::{LogLines, LogRequest, SupportReply, SupportRequest};
use izar_common::wire::{self, Tagged};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backoff::Backoff;
use crate::gpu::Gpus;
use crate::worker::Workers;
use crate::worker::files::Sources;
use counts::Counts;
use kept::Kept;
use pixels::Pixels;

mod counts;
mod job;
mod kept;
mod pixels;

/// Waits between attempts to reach a controller.
const DIAL_FIRST: Duration = Duration::from_millis(100);
const DIAL_MOST: Duration = Duration::from_secs(2);

/// The agent reports at least this often, so that controllers know it is alive.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// While it has jobs it reports more often, because a controller gives the agent up after a few
/// missing reports.
const REPORT_BUSY: Duration = Duration::from_millis(250);

/// Shortest time between two reports, however fast the load changes.
const REPORT_GAP: Duration = Duration::from_millis(50);

/// Waits between attempts to open a tripwire connection.
const TRIPWIRE_FIRST: Duration = Duration::from_secs(1);
const TRIPWIRE_MOST: Duration = Duration::from_secs(30);

/// NVIDIA's driver has a folder here for each card.
const GPUS: &str = "/proc/driver/nvidia/gpus";

/// The parts of a report that do not change while the agent runs.
#[derive(Debug, Clone)]
pub struct Facts {
    pub pid: u32,
    pub version: String,
    pub cores: u32,
    pub memory_bytes: u64,
    pub gpus: u32,
    pub labels: BTreeMap<String, String>,
}

impl Facts {
    pub fn of_this_machine(labels: BTreeMap<String, String>) -> Self {
        Self {
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32),
            memory_bytes: std::fs::read_to_string("/proc/meminfo")
                .ok()
                .and_then(|text| total_memory(&text))
                .map(|bytes| bytes.min(container_memory().unwrap_or(u64::MAX)))
                .unwrap_or(0),
            gpus: std::fs::read_dir(GPUS).map_or(0, |gpus| gpus.count() as u32),
            labels,
        }
    }
}

/// The memory limit of the container that the agent runs in, if there is one.
fn container_memory() -> Option<u64> {
    std::fs::read_to_string("/sys/fs/cgroup/memory.max")
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Finds the machine's memory in the text of `/proc/meminfo`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// What the agent reports about its machine.
#[derive(Debug, Clone)]
pub struct Watched {
    pub certificates: Arc<Certificates>,
    pub disk: Arc<disk::Seen>,
    /// `None` until CUDA has answered.
    pub cards: watch::Receiver<Option<Cards>>,
    pub troubles: watch::Receiver<Troubles>,
    pub models: crate::worker::disk::Disk,
}

impl Watched {
    fn machine(&self) -> Machine {
        let expiries = self.certificates.expiries();
        let certificate_expires = expiries
            .iter()
            .map(|(_, expires)| *expires)
            .min()
            .unwrap_or(i64::MAX);
        let (disk_free_bytes, disk_bytes) = self.disk.bytes();
        Machine {
            certificate_expires,
            disk_free_bytes,
            disk_bytes,
        }
    }
}

/// Keeps the sessions with the controllers.
pub struct Link {
    stop: CancellationToken,
    tasks: TaskTracker,
    jobs: TaskTracker,
    sessions: watch::Receiver<usize>,
}

struct Parts {
    endpoint: Arc<Endpoint>,
    workers: Workers,
    sources: Sources,
    facts: Facts,
    watched: Watched,
    gpus: Gpus,
    kept: Kept,
    counts: Counts,
    pixels: Pixels,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// Streams of jobs.
    jobs: TaskTracker,
    /// The number of open sessions.
    sessions: watch::Sender<usize>,
    controllers: Known,
    /// The controllers that have a session. One may be known under several addresses.
    linked: watch::Sender<BTreeSet<NodeId>>,
}

impl Link {
    /// Opens a session with each controller, and reopens it whenever it is lost.
    pub fn start(
        endpoint: Arc<Endpoint>,
        controllers: Known,
        workers: Workers,
        sources: Sources,
        facts: Facts,
        watched: Watched,
        gpus: Gpus,
    ) -> Self {
        let stop = CancellationToken::new();
        let (tasks, jobs) = (TaskTracker::new(), TaskTracker::new());
        let (sessions_tx, sessions) = watch::channel(0);
        let parts = Arc::new(Parts {
            endpoint,
            workers,
            sources,
            facts,
            watched,
            gpus,
            kept: Kept::default(),
            counts: Counts::new(std::time::Instant::now()),
            pixels: Pixels::default(),
            stop: stop.clone(),
            tasks: tasks.clone(),
            jobs: jobs.clone(),
            sessions: sessions_tx,
            controllers,
            linked: watch::Sender::default(),
        });
        tasks.spawn(tasks::vital(
            "kept-answers",
            stop.clone()
                .run_until_cancelled_owned(futures_util::future::join(
                    parts.kept.clone().expire(),
                    parts.pixels.clone().expire(),
                )),
        ));
        tasks.spawn(tasks::vital(
            "sessions",
            stop.clone().run_until_cancelled_owned(keep_all(parts)),
        ));
        Self {
            stop,
            tasks,
            jobs,
            sessions,
        }
    }

    /// Watches the number of open sessions.
    pub fn sessions(&self) -> watch::Receiver<usize> {
        self.sessions.clone()
    }

    /// Waits until no job runs and the controllers have received every answer completely.
    pub async fn drained(&self) {
        self.jobs.close();
        self.jobs.wait().await;
    }

    /// Closes every session and waits for its tasks.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.drained().await;
    }
}

/// Keeps a session with each controller, as they come and go.
async fn keep_all(parts: Arc<Parts>) {
    let dial = |address| {
        // In a task of its own, so that it closes its session when the agent stops.
        let keeping = parts.tasks.spawn(tasks::indispensable(
            "session",
            keep(parts.clone(), address),
        ));
        async move { drop(keeping.await) }
    };
    parts.controllers.follow(dial).await;
}

/// Keeps the session with the controller at one address, while that is wanted.
async fn keep(parts: Arc<Parts>, controller: SocketAddr) {
    let mut backoff = Backoff::new(DIAL_FIRST, DIAL_MOST);
    let mut logged_down = false;
    while parts.controllers.wanted().contains(&controller) {
        let dialled = parts
            .endpoint
            .connect(controller, Role::Controller, None, Profile::Requests);
        match parts.stop.run_until_cancelled(dialled).await {
            None => return,
            Some(Ok(connection)) => {
                logged_down = false;
                let opened = Instant::now();
                let node = connection.peer().node.clone();
                if !parts
                    .linked
                    .send_if_modified(|linked| linked.insert(node.clone()))
                {
                    connection.close("there is a session at another address");
                    let mut linked = parts.linked.subscribe();
                    let ended = linked.wait_for(|linked| !linked.contains(&node));
                    parts.stop.run_until_cancelled(ended).await;
                    continue;
                }
                log::info!(controller:% = node, address:% = controller; "session opened");
                parts.sources.add(controller, connection.clone());
                parts.sessions.send_modify(|sessions| *sessions += 1);
                let ended = session(&parts, &connection).await;
                parts.sessions.send_modify(|sessions| *sessions -= 1);
                parts.sources.remove(controller);
                parts.linked.send_if_modified(|linked| linked.remove(&node));
                // A controller that refuses this agent ends each session at once.
                if opened.elapsed() >= REPORT_EVERY {
                    backoff.reset();
                }
                let reason = ended
                    .err()
                    .map_or("closed".to_owned(), |error| error.to_string());
                log::info!(controller:% = node, reason; "session ended");
            }
            // Logged once per outage, and not as a warning: the other controllers take over.
            Some(Err(error)) if !logged_down => {
                logged_down = true;
                log::info!(address:% = controller, error:%; "cannot reach the controller; retrying");
            }
            Some(Err(_)) => {}
        }
        let wait = tokio::time::sleep(backoff.jittered(rand::random()));
        if parts.stop.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

/// Runs a session until it is lost or the agent stops.
async fn session(parts: &Arc<Parts>, connection: &Connection) -> anyhow::Result<()> {
    let (tx, rx) = connection.open_bi(Open::Session).await?;
    let ended = tokio::select! {
        ended = send_reports(parts, connection.level(), tx) => ended.map_err(Into::into),
        ended = take_messages(parts, connection, rx) => ended.inspect_err(|error| connection.refuse_frame(error)).map_err(Into::into),
        ended = take_jobs(parts, connection) => ended,
        () = parts.stop.cancelled() => {
            connection.close("the agent stops");
            return Ok(());
        }
    };
    connection.close("the session ended");
    ended
}

/// Sends a report on every change, at least every [`REPORT_EVERY`] ([`REPORT_BUSY`] with jobs), and
/// never more often than every [`REPORT_GAP`]. Other messages follow a report only when they have
/// changed: each worker's cached prompts and fall-backs, and the state of certificates and disk.
async fn send_reports(parts: &Parts, level: u16, mut tx: Sender) -> std::io::Result<()> {
    let offers = parts.workers.engines();
    if !offers.engines.is_empty() && level >= wire::level::SECOND {
        tx.send(&Up::Engines(Tagged(offers))).await?;
    }
    let mut changes = parts.workers.changes();
    let mut held: HashMap<WorkerId, Arc<Sketch>> = HashMap::new();
    let mut last_machine = None;
    let mut sent_cards = None;
    let mut sent_threads = BTreeMap::new();
    let mut sent_faults = None;
    let mut model_disk = parts.watched.models.measured.subscribe();
    model_disk.mark_changed();
    let mut sent_troubles = Troubles::default();
    let mut last_sent = Instant::now();
    let mut sent_fall_backs = BTreeMap::new();
    let vital = Vital::new("link");
    loop {
        vital.work();
        changes.mark_unchanged();
        let sent = Instant::now();
        // Read before the report, so that the report names every worker that has a sketch.
        let sketches = parts.workers.sketches();
        let fall_backs = parts.workers.fall_backs();
        let faults = parts.workers.faults();
        let report = report(parts);
        // Sending waits for a slow controller; the watchdog must not take that for a hang.
        vital.rest();
        tx.send(&Up::Report(Box::new(report))).await?;
        for (worker, sketch) in &sketches {
            if held
                .get(worker)
                .is_none_or(|sent| !Arc::ptr_eq(sent, sketch))
            {
                tx.send(&Up::Sketch {
                    worker: worker.clone(),
                    sketch: (**sketch).clone(),
                })
                .await?;
            }
        }
        held = sketches.into_iter().collect();
        let mut news = changed_fall_backs(&sent_fall_backs, &fall_backs);
        if sent_faults.as_ref() != Some(&faults) {
            sent_faults = Some(faults.clone());
            news.push(Up::Faults(Tagged(faults)));
        }
        let workers = parts.workers.threads();
        if workers != sent_threads {
            sent_threads.clone_from(&workers);
            news.push(Up::Threads(Tagged(WorkerThreads { workers })));
        }
        if *parts.watched.cards.borrow() != sent_cards {
            sent_cards.clone_from(&parts.watched.cards.borrow());
            news.extend(sent_cards.clone().map(|cards| Up::Cards(Tagged(cards))));
        }
        if *parts.watched.troubles.borrow() != sent_troubles {
            sent_troubles.clone_from(&parts.watched.troubles.borrow());
            news.push(Up::Troubles(Tagged(sent_troubles.clone())));
        }
        if model_disk.has_changed().unwrap_or(false) {
            let measured = model_disk.borrow_and_update().clone();
            news.extend(measured.map(|disk| Up::ModelDisk(Tagged(disk))));
        }
        let workers = parts.workers.used_since(last_sent);
        last_sent = sent;
        if !workers.is_empty() {
            news.push(Up::Used(Tagged(Used { workers })));
        }
        for message in news {
            if message.level() <= level {
                tx.send(&message).await?;
            }
        }
        sent_fall_backs = fall_backs;
        let machine = parts.watched.machine();
        if last_machine.replace(machine) != Some(machine) {
            tx.send(&Up::Machine(machine)).await?;
        }
        vital.promise(REPORT_GAP + REPORT_EVERY);
        sleep_until(sent + REPORT_GAP).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
            () = sleep_until(sent + if parts.workers.busy() { REPORT_BUSY } else { REPORT_EVERY }) => {}
        }
    }
}

/// A message for each worker whose fall-backs are not those that were sent.
fn changed_fall_backs(
    sent: &BTreeMap<WorkerId, Vec<String>>,
    now: &BTreeMap<WorkerId, Vec<String>>,
) -> Vec<Up> {
    now.iter()
        .filter(|(worker, reasons)| sent.get(*worker).map_or(&[][..], Vec::as_slice) != *reasons)
        .map(|(worker, reasons)| {
            Up::FellBack(Tagged(FellBack {
                worker: worker.clone(),
                reasons: reasons.clone(),
            }))
        })
        .collect()
}

fn report(parts: &Parts) -> Report {
    let Facts {
        pid,
        version,
        cores,
        memory_bytes,
        gpus,
        labels,
    } = parts.facts.clone();
    let generation = parts.workers.generation();
    let health = (*parts.gpus.health()).clone();
    let gpus = gpus.max(health.gpus.len() as u32);
    let workers = parts.workers.report();
    Report {
        generation,
        pid,
        version,
        cores,
        memory_bytes,
        gpus,
        labels,
        workers,
        health,
    }
}

async fn take_messages(
    parts: &Parts,
    connection: &Connection,
    mut rx: Receiver,
) -> Result<(), wire::Error> {
    let mut tripwire = JoinSet::new();
    let mut removal = JoinSet::new();
    while let Some(message) = rx.next().await? {
        match message {
            Down::Assignment(assignment) => {
                // The holds on GPUs come first: a report that names this generation must already
                // reflect them.
                parts.gpus.hold(assignment.generation, &assignment.holds);
                parts.sources.allow(connection, &assignment.files);
                parts.workers.offer(assignment);
            }
            Down::Tripwire(words) => {
                tripwire.abort_all();
                tripwire.spawn(tasks::job(
                    "tripwire",
                    hold_tripwire(parts.workers.clone(), connection.remote_addr(), words),
                ));
            }
            Down::Controllers(Tagged(list)) => {
                let life = list.life;
                parts.controllers.learn(list);
                if removal.is_empty() {
                    removal.spawn(tasks::job(
                        "controller-removal",
                        close_when_removed(parts.controllers.clone(), connection.clone(), life),
                    ));
                }
            }
            Down::Prune(Tagged(order)) => drop(parts.watched.models.prune.send_replace(order)),
            Down::Revoked(revocations) => parts.endpoint.revoke(revocations),
        }
    }
    Ok(())
}

/// Takes no more jobs from a removed controller, which may be cut off and not know that.
async fn close_when_removed(controllers: Known, connection: Connection, life: u64) {
    let mut lists = controllers.changes();
    while !controllers.is_removed(&connection.peer().node, life) {
        let _ = lists.changed().await;
    }
    connection.close("this controller was removed from its site");
}

/// Keeps a TCP connection open to a controller. The kernel closes it the moment this process dies,
/// so the controller notices at once. Where a firewall or relay prevents the connection, the
/// controller notices a second later, by the missing reports.
async fn hold_tripwire(workers: Workers, controller: SocketAddr, words: [u8; 16]) {
    let mut backoff = Backoff::new(TRIPWIRE_FIRST, TRIPWIRE_MOST);
    loop {
        if let Ok(Ok(mut stream)) =
            tokio::time::timeout(TRIPWIRE_MOST, TcpStream::connect(controller)).await
            && stream.write_all(&words).await.is_ok()
        {
            // The controller never sends anything. If the read returns, only the connection is
            // gone, so report at once that the agent is alive.
            let _ = stream.read(&mut [0]).await;
            workers.report_now();
        }
        tokio::time::sleep(backoff.jittered(rand::random())).await;
    }
}

/// Accepts the controller's streams and serves each in its own task. The connection's stream limit
/// bounds them to 4096.
async fn take_jobs(parts: &Arc<Parts>, connection: &Connection) -> anyhow::Result<()> {
    loop {
        let (open, mut tx, mut rx) = connection.accept_bi().await?;
        match open {
            Open::Job | Open::WatchedJob => {
                let served = job::serve(open, parts.clone(), connection.clone(), tx, rx);
                let stop = parts.stop.clone();
                parts.jobs.spawn(tasks::job("agent-job", async move {
                    stop.run_until_cancelled(served).await
                }));
            }
            Open::Resume => {
                parts.tasks.spawn(tasks::job(
                    "resume",
                    job::resume(parts.kept.clone(), connection.clone(), tx, rx),
                ));
            }
            Open::Logs => {
                let workers = parts.workers.clone();
                let lines = move |LogRequest(wanted)| LogLines(workers.last_lines(&wanted.worker));
                parts.tasks.spawn(tasks::job(
                    "worker-logs",
                    job::reply(connection.clone(), tx, rx, lines),
                ));
            }
            Open::Support => {
                let workers = parts.workers.clone();
                let collect = move |SupportRequest(wanted)| {
                    SupportReply(Tagged(workers.collect(wanted.with_engine_output)))
                };
                parts.tasks.spawn(tasks::job(
                    "worker-logs",
                    job::reply(connection.clone(), tx, rx, collect),
                ));
            }
            Open::Remedy => {
                let ordered = job::remedy(parts.workers.clone(), connection.clone(), rx);
                parts.tasks.spawn(tasks::job("remedy", ordered));
            }
            Open::Computed => {
                parts.tasks.spawn(tasks::job(
                    "computed",
                    job::computed(parts.counts.clone(), connection.clone(), tx, rx),
                ));
            }
            Open::Recall => {
                parts.tasks.spawn(tasks::job(
                    "recall",
                    job::recall(parts.kept.clone(), connection.clone(), tx, rx),
                ));
            }
            _ => {
                log::warn!(open:?; "refused a stream that controllers never open");
                izar_common::quic::reset(&mut tx);
                izar_common::quic::stop(&mut rx);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_parsed_from_proc_meminfo() {
        assert_eq!(
            total_memory("MemTotal:       16303448 kB\nMemFree: 1 kB\n"),
            Some(16_303_448 * 1024)
        );
        assert_eq!(total_memory("MemFree: 1 kB\n"), None);
        assert_eq!(total_memory("MemTotal: much\n"), None);
    }
}
