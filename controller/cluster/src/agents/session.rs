//! The connection of one agent: its session (assignments down, reports up) and the files that it
//! fetches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::NodeId;
use izar_common::quic::{self, Connection, Receiver, Sender};
use izar_common::wire::agent::{Assignment, Down, Up};
use izar_common::wire::handshake::Open;
use izar_common::{blob, events, tasks, wire};
use tokio::sync::Semaphore;

use super::assignment::assignment;
use super::tripwire::Tripwire;
use super::{Agents, Inner, keys};

/// Whole files that an agent may fetch from here at once; further requests wait. An agent
/// fetches one file at a time, and the second place is for a request that it has just given up.
const BLOBS_PER_AGENT: usize = 2;

/// Pause between attempts to confirm that the state here is up to date, while there is no quorum.
const FRESH_RETRY: Duration = Duration::from_millis(200);

/// Ticks without a report after which an agent with jobs counts as failed. Such an agent reports
/// four times a second, and no load delays it this long.
const TICK: Duration = Duration::from_millis(250);
const SILENT_TICKS: u32 = 5;

/// Time for messages that are still on their way after a tripwire fell, and for a sign of life.
const LAST_WORDS: Duration = Duration::from_millis(30);
const SIGN_OF_LIFE: Duration = Duration::from_millis(200);

/// Serves a connection until it ends or the controller is stopping.
pub(super) async fn serve(agents: &Agents, connection: Connection) {
    let agent = connection.peer().node.clone();
    let blobs = Arc::new(Semaphore::new(BLOBS_PER_AGENT));
    let mut begun = false;
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept_bi() => accepted,
            () = agents.inner.stop.cancelled() => break connection.close("the controller is stopping"),
        };
        match accepted {
            Ok((Open::Session, tx, rx)) if !begun => {
                begun = true;
                let (inner, agent, connection) =
                    (agents.inner.clone(), agent.clone(), connection.clone());
                agents
                    .inner
                    .tasks
                    .spawn(tasks::job("agent-connection", async move {
                        session(&inner, &agent, &connection, tx, rx).await
                    }));
            }
            Ok((Open::Blob, tx, rx)) => {
                let (store, blobs, agent) =
                    (agents.inner.store.clone(), blobs.clone(), agent.clone());
                agents
                    .inner
                    .tasks
                    .spawn(tasks::job("file-request", async move {
                        let _permit = blobs
                            .acquire()
                            .await
                            .expect("the semaphore is never closed");
                        if let Err(error) = blob::serve(&store, tx, rx).await {
                            log::debug!(agent:%, error:%; "sending a file to an agent failed");
                        }
                    }));
            }
            Ok((Open::Pieces, tx, rx)) => agents.inner.seed.serve(&connection, tx, rx),
            Ok((Open::ModelKey, tx, rx)) => {
                let (inner, agent) = (agents.inner.clone(), agent.clone());
                agents.inner.tasks.spawn(tasks::job("model-key", async move {
                    if let Err(error) = keys::serve(&inner, &agent, tx, rx).await {
                        log::debug!(agent:%, error:%; "sending a model's key to an agent failed");
                    }
                }));
            }
            Ok((open, mut tx, mut rx)) => {
                log::warn!(agent:%, open:?; "refused a stream that agents may not open");
                quic::reset(&mut tx);
                quic::stop(&mut rx);
            }
            Err(_) => break,
        }
    }
}

async fn session(inner: &Inner, agent: &NodeId, connection: &Connection, tx: Sender, rx: Receiver) {
    if inner.roster.is_clone(agent, connection) {
        return connection.close("another agent with this name is connected");
    }
    if !inner.roster.join(agent, connection) {
        log::error!(agent:%; "refused an agent: too many are connected");
        return connection.close("too many agents");
    }
    log::info!(agent:%; "agent connected");
    let (heard, tripwire) = (AtomicU64::new(0), inner.tripwires.arm());
    let serving = async {
        tokio::select! {
            ended = read_reports(inner, agent, connection, rx, &heard) => ended,
            ended = write_orders(inner, agent, connection.level(), tx, &tripwire) => ended,
            reason = watch(inner, agent, &heard, &tripwire) => {
                log::warn!(message_id = events::AGENT_LOST, agent:%, reason; "agent is given up");
                inner.given_up.fetch_add(1, Relaxed);
                Ok(())
            }
        }
    };
    // After a panic, too, the session is closed, and the agent connects again.
    let ended = tasks::attempt("agent-session", serving)
        .await
        .unwrap_or(Ok(()));
    if let Err(error) = &ended {
        connection.refuse_frame(error);
    }
    connection.close("the session ended");
    if inner.roster.leave(agent, connection) {
        let reason = ended
            .err()
            .map_or("closed by the agent".into(), |error| error.to_string());
        log::info!(agent:%, reason; "agent disconnected");
    }
}

/// Stores reports and cached prefixes until the stream ends. Only the newest of each is kept.
async fn read_reports(
    inner: &Inner,
    agent: &NodeId,
    connection: &Connection,
    mut rx: Receiver,
    heard: &AtomicU64,
) -> Result<(), wire::Error> {
    while let Some(up) = rx.next().await? {
        heard.fetch_add(1, Relaxed);
        match up {
            Up::Report(report) => inner.roster.report(agent, connection, *report),
            Up::Machine(machine) => inner
                .roster
                .update(agent, connection, |view| view.machine = Some(machine)),
            Up::Cards(cards) => {
                inner
                    .roster
                    .update(agent, connection, |view| view.cards = Some(cards.0));
                inner.roster.moved.notify_one();
            }
            Up::Engines(offers) => inner
                .roster
                .update(agent, connection, |view| view.offers = offers.0),
            Up::Troubles(troubles) => inner
                .roster
                .update(agent, connection, |view| view.troubles = troubles.0),
            Up::ModelDisk(disk) => inner.roster.update(agent, connection, |view| {
                view.model_disk = Some(Arc::new(disk.0))
            }),
            Up::Threads(threads) => inner
                .roster
                .update(agent, connection, |view| view.threads = threads.0.workers),
            Up::Used(used) => inner.roster.update(agent, connection, |view| {
                view.note_use(&used.workers, wall_ms())
            }),
            Up::Faults(faults) => inner.roster.faults(agent, connection, faults.0),
            Up::FellBack(message) => inner.roster.fell_back(agent, connection, message.0),
            Up::Sketch { worker, sketch } => {
                inner.roster.sketch(agent, connection, &worker, sketch)
            }
        }
    }
    Ok(())
}

/// Detects that an agent with jobs has been silent for too long. Pure.
///
/// It counts ticks and not time: a controller that gets no CPU itself is late with both.
#[derive(Debug)]
struct Silence {
    /// Number of reports at the last tick.
    heard: u64,
    ticks: u32,
}

impl Silence {
    fn new(heard: u64) -> Self {
        Self { heard, ticks: 0 }
    }

    /// Called at each tick with the number of reports so far and whether the agent has jobs.
    /// Returns whether the agent has been silent for too long.
    fn tick(&mut self, heard: u64, busy: bool) -> bool {
        self.ticks = if heard == self.heard && busy {
            self.ticks + 1
        } else {
            0
        };
        self.heard = heard;
        self.ticks >= SILENT_TICKS
    }
}

/// Waits until an agent with jobs of this controller seems to have failed; returns the reason. Its
/// jobs then move elsewhere, and it may connect again.
async fn watch(
    inner: &Inner,
    agent: &NodeId,
    heard: &AtomicU64,
    tripwire: &Tripwire,
) -> &'static str {
    let mut silence = Silence::new(heard.load(Relaxed));
    loop {
        tokio::select! {
            () = tokio::time::sleep(TICK) => {
                if silence.tick(heard.load(Relaxed), inner.roster.jobs(agent) > 0) {
                    return "it has jobs and does not report";
                }
            }
            () = tripwire.fell() => {
                // Messages that it sent before it failed may still arrive. An agent that is alive
                // reports when its tripwire falls.
                tokio::time::sleep(LAST_WORDS).await;
                let before = heard.load(Relaxed);
                tokio::time::sleep(SIGN_OF_LIFE).await;
                if heard.load(Relaxed) == before {
                    // An agent also drops its tripwire if this controller was silent for too long.
                    return "its process died or it ended the session";
                }
            }
        }
    }
}

/// Sends the whole assignment once the state here is known to be up to date, and again whenever it
/// changes.
///
/// So a controller that is cut off from the others never sends an outdated assignment, and later
/// changes are always newer.
async fn write_orders(
    inner: &Inner,
    agent: &NodeId,
    level: u16,
    mut tx: Sender,
    tripwire: &Tripwire,
) -> Result<(), wire::Error> {
    tx.send(&Down::Tripwire(tripwire.words)).await?;
    // Revocations are never taken back, so they can be sent before the state is known to be up to
    // date.
    let mut revoked = inner.raft.config().borrow().revoked.clone();
    tx.send(&Down::Revoked(revoked.iter().collect())).await?;
    let mut listed = None;
    send_controllers(inner, level, &mut listed, &mut tx).await?;
    while inner.raft.read_index().await.is_err() {
        tokio::time::sleep(FRESH_RETRY).await;
    }
    let mut config = inner.raft.config();
    let mut prune = inner.prune.subscribe();
    let mut sent = None;
    loop {
        let now = config.borrow_and_update().clone();
        if now.revoked != revoked {
            revoked = now.revoked.clone();
            tx.send(&Down::Revoked(revoked.iter().collect())).await?;
        }
        send_controllers(inner, level, &mut listed, &mut tx).await?;
        let wanted = assignment(&now, agent, level);
        // The record of a GPU may change twice between two rounds. The agent must still learn that
        // there was a change.
        let noted = now
            .gpus
            .values()
            .filter(|record| record.agent == *agent)
            .map(|record| record.index)
            .max();
        let Assignment {
            workers,
            holds,
            order,
            files,
            ..
        } = wanted.clone();
        let content = (workers, holds, order, files, noted);
        if sent.as_ref() != Some(&content) {
            log::debug!(agent:%, workers = wanted.workers.len(), applied = wanted.generation.applied; "assignment sent");
            sent = Some(content);
            tx.send(&Down::Assignment(wanted)).await?;
        }
        tokio::select! {
            changed = config.changed() => if changed.is_err() {
                // Raft has stopped; the session ends with the controller.
                std::future::pending::<()>().await;
            },
            Ok(()) = prune.changed(), if level >= wire::level::THIRD => {
                let order = izar_scheduler::disks::prune(&config.borrow(), agent);
                tx.send(&Down::Prune(wire::Tagged(order))).await?;
            }
        }
    }
}

/// Sends the site's controllers, unless the agent is too old or has this version of the list.
async fn send_controllers(
    inner: &Inner,
    level: u16,
    sent: &mut Option<u64>,
    tx: &mut Sender,
) -> Result<(), wire::Error> {
    let members = inner.raft.members();
    if level >= wire::level::SECOND && sent.replace(members.version) != Some(members.version) {
        let list = members.published(|member| member.address);
        tx.send(&Down::Controllers(wire::Tagged(list))).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_agent_is_given_up_after_five_ticks_with_jobs_and_without_a_word_and_never_otherwise(
            // The number of reports between two ticks, mostly none, and whether the agent has jobs,
            // which it mostly has.
            ticks in prop::collection::vec((prop_oneof![4 => Just(0), 1 => 1..3_u64], prop::bool::weighted(0.9)), 0..80),
        ) {
            let (mut silence, mut heard) = (Silence::new(7), 7);
            for at in 0..ticks.len() {
                heard += ticks[at].0;
                let last = &ticks[(at + 1).saturating_sub(SILENT_TICKS as usize)..=at];
                let dead = last.len() == SILENT_TICKS as usize && last.iter().all(|(reports, busy)| *reports == 0 && *busy);
                prop_assert_eq!(silence.tick(heard, ticks[at].1), dead, "tick {}", at);
            }
        }
    }
}
