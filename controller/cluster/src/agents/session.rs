//! Serves the connection of one agent: its session, which sends assignments and receives reports, and the files that it
//! fetches.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::NodeId;
use izar_common::quic::{self, PeerConnection, StreamReceiver, StreamSender};
use izar_common::wire::agent::{AgentAssignment, AgentToController, ControllerToAgent};
use izar_common::wire::handshake::StreamKind;
use izar_common::{blob, events, tasks, wire};
use tokio::sync::Semaphore;

use super::assignment::build_assignment;
use super::tripwire::AgentLivenessTripwire;
use super::{AgentConnectionPool, AgentPoolShared, keys};

/// Whole files that an agent may fetch from here at once; further requests wait. An agent fetches one file at a time,
/// and the second permit is for a request that it has just given up.
const MAX_BLOB_TRANSFERS_PER_AGENT: usize = 2;

/// The backoff between attempts to confirm that the state here is up to date, while there is no quorum.
const READ_INDEX_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Ticks after which an agent with jobs counts as failed if nothing at all has come from it. Such an agent reports four
/// times a second. Under load its reports may be late, but then its tokens arrive.
pub const AGENT_SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const SILENT_CHECKS_UNTIL_AGENT_DEAD: u32 = 5;

/// After a tripwire breaks: the time for messages that are still in transit, and then for a sign of life.
const AGENT_CRASH_MESSAGE_DRAIN_DELAY: Duration = Duration::from_millis(30);
const AGENT_CRASH_CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(200);

/// Serves a connection until it ends or the controller is stopping.
pub(super) async fn serve(agents: &AgentConnectionPool, connection: PeerConnection) {
    let agent = connection.peer().node.clone();
    let blob_permits = Arc::new(Semaphore::new(MAX_BLOB_TRANSFERS_PER_AGENT));
    let mut has_session = false;
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept_bi() => accepted,
            () = agents.shared.stop.cancelled() => break connection.close("the controller is stopping"),
        };
        match accepted {
            Ok((StreamKind::Session, tx, rx)) if !has_session => {
                has_session = true;
                let shared = agents.shared.clone();
                let agent = agent.clone();
                let connection = connection.clone();
                agents
                    .shared
                    .tasks
                    .spawn(tasks::reporting_panic("agent-connection", async move {
                        run_session(&shared, &agent, &connection, tx, rx).await
                    }));
            }
            Ok((StreamKind::Blob, tx, rx)) => {
                let store = agents.shared.blob_store.clone();
                let blob_permits = blob_permits.clone();
                let agent = agent.clone();
                agents
                    .shared
                    .tasks
                    .spawn(tasks::reporting_panic("file-request", async move {
                        let _permit = blob_permits
                            .acquire()
                            .await
                            .expect("the semaphore is never closed");
                        if let Err(error) = blob::serve(&store, tx, rx).await {
                            log::debug!(agent:%, error:%; "sending a file to an agent failed");
                        }
                    }));
            }
            Ok((StreamKind::Pieces, tx, rx)) => agents.shared.seeder.serve(&connection, tx, rx),
            Ok((StreamKind::ModelKey, tx, rx)) => {
                let shared = agents.shared.clone();
                let agent = agent.clone();
                agents.shared.tasks.spawn(tasks::reporting_panic("model-key", async move {
                    if let Err(error) = keys::serve(&shared, &agent, tx, rx).await {
                        log::debug!(agent:%, error:%; "sending a model's key to an agent failed");
                    }
                }));
            }
            Ok((stream_kind, mut tx, mut rx)) => {
                log::warn!(agent:%, open:? = stream_kind; "refused a stream that agents may not open");
                quic::reset(&mut tx);
                quic::stop(&mut rx);
            }
            Err(_) => break,
        }
    }
}

async fn run_session(
    shared: &AgentPoolShared,
    agent: &NodeId,
    connection: &PeerConnection,
    mut tx: StreamSender,
    rx: StreamReceiver,
) {
    if shared.registry.detect_clone(agent, connection) {
        return connection.close("another agent with this name is connected");
    }
    if !shared.registry.add_session(agent, connection) {
        log::error!(agent:%; "refused an agent: too many are connected");
        return connection.close("too many agents");
    }
    log::info!(agent:%; "agent connected");
    // Assignments overtake the prompts that wait for the agent.
    let _ = tx.get_mut().set_priority(1);
    let tripwire = shared.liveness_server.arm();
    let serving = async {
        tokio::select! {
            result = read_reports(shared, agent, connection, rx) => result,
            result = send_assignments(shared, agent, tx, &tripwire) => result,
            reason = detect_failure(shared, agent, connection, &tripwire) => {
                log::warn!(message_id = events::AGENT_LOST, agent:%, reason; "agent is given up");
                shared.presumed_dead_count.fetch_add(1, Relaxed);
                Ok(())
            }
        }
    };
    // After a panic, too, the session is closed, and the agent connects again.
    let result = tasks::catching_panic("agent-session", serving)
        .await
        .unwrap_or(Ok(()));
    if let Err(error) = &result {
        connection.refuse_frame(error);
    }
    connection.close("the session ended");
    if shared.registry.remove_session(agent, connection) {
        let reason = result
            .err()
            .map_or("closed by the agent".into(), |error| error.to_string());
        log::info!(agent:%, reason; "agent disconnected");
    }
}

/// Stores reports and cached prefixes until the stream ends. Only the newest of each is kept.
async fn read_reports(
    shared: &AgentPoolShared,
    agent: &NodeId,
    connection: &PeerConnection,
    mut rx: StreamReceiver,
) -> Result<(), wire::Error> {
    while let Some(message) = rx.next().await? {
        match message {
            AgentToController::Report(report) => {
                shared.registry.handle_report(agent, connection, *report)
            }
            AgentToController::Machine(machine) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.machine = Some(machine))
            }
            AgentToController::Cards(gpus) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.cards = Some(gpus.0));
                shared.registry.fleet_changed.notify_one();
            }
            AgentToController::Engines(offers) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.engine_offers = offers.0)
            }
            AgentToController::Troubles(troubles) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.troubles = troubles.0)
            }
            AgentToController::ModelDisk(disk) => {
                shared.registry.update_view(agent, connection, |view| {
                    view.model_disk = Some(Arc::new(disk.0))
                })
            }
            AgentToController::Threads(threads) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.threads = threads.0.workers)
            }
            AgentToController::Work(work) => {
                (shared.registry).update_view(agent, connection, |view| {
                    view.handle_work(work.0, wall_ms())
                })
            }
            AgentToController::Loading(loading) => {
                shared
                    .registry
                    .update_view(agent, connection, |view| view.loading = loading.0.workers)
            }
            AgentToController::Used(used) => {
                shared.registry.update_view(agent, connection, |view| {
                    view.record_use(&used.workers, wall_ms())
                })
            }
            AgentToController::Faults(faults) => {
                shared.registry.handle_faults(agent, connection, faults.0)
            }
            AgentToController::FellBack(message) => shared
                .registry
                .record_kernel_fallbacks(agent, connection, message.0),
            AgentToController::Sketch { worker, sketch } => shared
                .registry
                .update_prefix_sketch(agent, connection, &worker, sketch),
        }
    }
    Ok(())
}

/// Detects that an agent with jobs has been silent for too long. Pure.
///
/// It counts ticks rather than time, because a controller that gets no CPU is late with both its ticks and the reports.
#[derive(Debug)]
pub struct AgentSilenceDetector {
    /// Number of received frames at the last tick.
    frame_count: u64,
    silent_ticks: u32,
}

impl AgentSilenceDetector {
    pub fn new(frame_count: u64) -> Self {
        Self {
            frame_count,
            silent_ticks: 0,
        }
    }

    /// Called at each tick with the number of received frames so far and whether the agent has jobs.
    /// Returns whether the agent has been silent for too long.
    pub fn tick(&mut self, frame_count: u64, has_jobs: bool) -> bool {
        self.silent_ticks = if frame_count == self.frame_count && has_jobs {
            self.silent_ticks + 1
        } else {
            0
        };
        self.frame_count = frame_count;
        self.silent_ticks >= SILENT_CHECKS_UNTIL_AGENT_DEAD
    }
}

/// Waits until an agent with jobs of this controller seems to have failed; returns the reason. Its
/// jobs then move elsewhere, and it may connect again.
async fn detect_failure(
    shared: &AgentPoolShared,
    agent: &NodeId,
    connection: &PeerConnection,
    tripwire: &AgentLivenessTripwire,
) -> &'static str {
    let mut silence = AgentSilenceDetector::new(connection.received_frames());
    loop {
        tokio::select! {
            () = tokio::time::sleep(AGENT_SILENCE_CHECK_INTERVAL) => {
                if silence.tick(connection.received_frames(), shared.registry.jobs_in_flight(agent) > 0) {
                    return "it has jobs and sends nothing";
                }
            }
            () = tripwire.wait_until_broken() => {
                // Messages that the agent sent before it failed may still arrive. An agent that is alive reports when
                // its tripwire breaks.
                tokio::time::sleep(AGENT_CRASH_MESSAGE_DRAIN_DELAY).await;
                let before = connection.received_frames();
                tokio::time::sleep(AGENT_CRASH_CONFIRMATION_TIMEOUT).await;
                if connection.received_frames() == before {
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
async fn send_assignments(
    shared: &AgentPoolShared,
    agent: &NodeId,
    mut tx: StreamSender,
    tripwire: &AgentLivenessTripwire,
) -> Result<(), wire::Error> {
    tx.send(&ControllerToAgent::Tripwire(tripwire.token))
        .await?;
    // Revocations are never taken back, so they can be sent before the state is known to be up to
    // date.
    let mut revoked = shared.raft.config().borrow().revoked.clone();
    tx.send(&ControllerToAgent::Revoked(revoked.iter().collect()))
        .await?;
    let mut sent_members_version = None;
    send_controllers(shared, &mut sent_members_version, &mut tx).await?;
    while shared.raft.read_index().await.is_err() {
        tokio::time::sleep(READ_INDEX_RETRY_BACKOFF).await;
    }
    let mut config = shared.raft.config();
    let mut prune = shared.prune_signal.subscribe();
    let mut last_sent = None;
    loop {
        let current = config.borrow_and_update().clone();
        if current.revoked != revoked {
            revoked = current.revoked.clone();
            tx.send(&ControllerToAgent::Revoked(revoked.iter().collect()))
                .await?;
        }
        send_controllers(shared, &mut sent_members_version, &mut tx).await?;
        let assignment = build_assignment(&current, agent);
        // The record of a GPU may change twice between two rounds. The agent must still learn that
        // there was a change.
        let last_gpu_record = current
            .gpus
            .values()
            .filter(|record| record.agent == *agent)
            .map(|record| record.index)
            .max();
        let AgentAssignment {
            workers,
            holds,
            order,
            files,
            ..
        } = assignment.clone();
        let content = (workers, holds, order, files, last_gpu_record);
        if last_sent.as_ref() != Some(&content) {
            log::debug!(agent:%, workers = assignment.workers.len(), applied = assignment.generation.applied; "assignment sent");
            last_sent = Some(content);
            tx.send(&ControllerToAgent::Assignment(assignment)).await?;
        }
        tokio::select! {
            changed = config.changed() => if changed.is_err() {
                // Raft has stopped; the session ends with the controller.
                std::future::pending::<()>().await;
            },
            Ok(()) = prune.changed() => {
                let order = izar_scheduler::disks::prune_request(&config.borrow(), agent);
                tx.send(&ControllerToAgent::Prune(wire::Extensible(order))).await?;
            }
        }
    }
}

/// Sends the site's controllers, unless the agent has this version of the list.
async fn send_controllers(
    shared: &AgentPoolShared,
    sent_version: &mut Option<u64>,
    tx: &mut StreamSender,
) -> Result<(), wire::Error> {
    let members = shared.raft.membership();
    if sent_version.replace(members.version) != Some(members.version) {
        let list = members.to_address_list(|member| member.address);
        tx.send(&ControllerToAgent::Controllers(wire::Extensible(list)))
            .await?;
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
            let (mut silence, mut frame_count) = (AgentSilenceDetector::new(7), 7);
            for at in 0..ticks.len() {
                frame_count += ticks[at].0;
                let last = &ticks[(at + 1).saturating_sub(SILENT_CHECKS_UNTIL_AGENT_DEAD as usize)..=at];
                let dead = last.len() == SILENT_CHECKS_UNTIL_AGENT_DEAD as usize && last.iter().all(|(reports, busy)| *reports == 0 && *busy);
                prop_assert_eq!(silence.tick(frame_count, ticks[at].1), dead, "tick {}", at);
            }
        }
    }
}
