//! Starts a member from its data directory: checks and opens the files, then creates the threads
//! and tasks and connects them.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::FutureExt;
use izar_common::clock::HybridClock;
use izar_common::durable;
use izar_common::quic::QuicEndpoint;
use izar_common::tasks;
use izar_disk::{SEALED_AUDIT_SEGMENTS_DIR, StateStore, StoreReader, database};
use izar_state::ReplicatedConfig;
use izar_state::command::{Command, ControllerIncarnation};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::applier::{self, EntryApplier};
use super::audit_tail::AuditTail;
use super::disk_space::DiskSpaceTracker;
use super::inbox::RaftInbox;
use super::log_writer::{self, PersistedCommitIndex};
use super::membership::StartupMembership;
use super::node::{RaftNode, RaftTimeouts};
use super::proposer::{self, BatchProposer, InFlightProposalBatches, QueuedProposal};
use super::raft_loop::RaftLoop;
use super::read_index::{self, ReadIndexBatcher, ReadIndexResponse};
use super::reports::{self, LogProgress, PeerReportExchange};
use super::rollback::{self, DiskRollbackRecovery};
use super::state_digests::{RecentAuditTrees, StateDigests};
use super::transport::RaftTransport;
use super::{
    AUDIT_SEGMENTS_DIR, FlushedStateReader, LeadershipStatus, RAFT_LOG_FILE, RaftHandle,
    RaftOptions, RaftServer, STATE_DATABASE_FILE, TEXT_STORE_DIR, abort_process, flusher, log,
    marker,
};
use crate::texts::{self, SealedTextStore};

/// The opened contents of the data directory.
pub struct OpenedDataDir {
    startup_membership: StartupMembership,
    rollback_recovery: DiskRollbackRecovery,
    log: log::OpenedRaftLog,
    state: izar_disk::OpenedStateStore,
    text_writer: texts::SealedTextStoreWriter,
}

/// Checks and opens the data directory, or creates its contents.
pub fn open(options: &RaftOptions) -> anyhow::Result<OpenedDataDir> {
    marker::claim(options)?;

    let log_path = options.data_dir.join(RAFT_LOG_FILE);
    let state_path = options.data_dir.join(STATE_DATABASE_FILE);
    let is_initialized = marker::is_initialized(options)?;
    for path in [&log_path, &state_path] {
        ensure!(
            !is_initialized || path.metadata().is_ok_and(|file| file.len() > 0),
            "{} is missing or empty: move the directory away, and this member receives the group's state",
            path.display()
        );
    }
    if !is_initialized {
        // The first start was interrupted, so this member has neither voted nor acknowledged anything.
        database::remove_unfinished(&log_path)?;
        database::remove_unfinished(&state_path)?;
    }
    let mut configured_ids: Vec<u64> = options.members.iter().map(|member| member.id).collect();
    configured_ids.sort_unstable();
    let state = StateStore::open(
        &state_path,
        &options.data_dir.join(AUDIT_SEGMENTS_DIR),
        &options.site,
        &configured_ids,
    )?;
    if let Some(reason) = options.program_version.incompatibility(state.state.level()) {
        bail!(reason);
    }
    let startup_membership = StartupMembership::open(options, &state.state, &state.voters)?;
    let mut log = log::RaftLogFile::open(&log_path)?;
    let applied_index = state.state.applied_index();
    let commit_index = log.hard_state.commit;
    ensure!(
        log.truncated.index <= applied_index
            && applied_index <= commit_index
            && commit_index <= log.last_entry.index,
        "log and state in {} do not fit together: the log holds {}..={}, committed are {commit_index}, applied are {applied_index}; they may have been copied at different moments. Move the directory away, and this member receives the group's state",
        options.data_dir.display(),
        log.truncated.index + 1,
        log.last_entry.index
    );
    if !is_initialized {
        durable::sync_folder(&options.data_dir)?;
        marker::mark_initialized(options)?;
    }
    let rollback_recovery = DiskRollbackRecovery::open(&options.data_dir)?;
    if let Some(bounds) = rollback_recovery.bounds() {
        log.raise_term_and_incarnation(bounds.term, bounds.starts)
            .context("write the raft log")?;
    }
    let known_incarnation = state.state.last_incarnation_of(&options.node);
    if known_incarnation >= log.incarnation {
        rollback_recovery.report_evidence(format!(
            "the state already knows start {known_incarnation} of this controller"
        ));
    }
    let text_writer = options.open_texts(&state.state, Some(log.incarnation))?;
    sync_folders(&options.data_dir)?;
    Ok(OpenedDataDir {
        rollback_recovery,
        startup_membership,
        log,
        state,
        text_writer,
    })
}

/// An earlier process may have ended between creating or renaming a file and syncing its folder. This process sees the
/// file and builds on it, so a power cut must not take it back.
fn sync_folders(data_dir: &Path) -> anyhow::Result<()> {
    let audit = data_dir.join(AUDIT_SEGMENTS_DIR);
    let texts = data_dir.join(TEXT_STORE_DIR);
    for folder in [
        &audit.join(SEALED_AUDIT_SEGMENTS_DIR),
        &audit,
        &texts,
        data_dir,
    ] {
        durable::sync_folder(folder).with_context(|| format!("sync {}", folder.display()))?;
    }
    match durable::sync_parent(data_dir) {
        // Then an installer has made the data directory.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied
                    | ErrorKind::ReadOnlyFilesystem
                    | ErrorKind::InvalidInput
            ) =>
        {
            Ok(())
        }
        synced => synced.with_context(|| format!("sync the folder above {}", data_dir.display())),
    }
}

/// What threads and tasks share.
struct RaftShared {
    own_id: u64,
    origin: ControllerIncarnation,
    clock: Arc<HybridClock>,
    inbox: Arc<RaftInbox>,
    transport: Arc<RaftTransport>,
    in_flight: Arc<InFlightProposalBatches>,
    rollback_recovery: Arc<DiskRollbackRecovery>,
    peer_reports: Arc<PeerReportExchange>,
    disk_space: Arc<DiskSpaceTracker>,
    state: izar_state::SharedReplicatedState,
    text_store: SealedTextStore,
}

/// What the threads publish.
struct RaftThreadOutputs {
    config: watch::Receiver<Arc<ReplicatedConfig>>,
    leadership: watch::Receiver<LeadershipStatus>,
    applied_index: watch::Receiver<u64>,
    audit_tail: Arc<AuditTail>,
    read_responses: watch::Receiver<ReadIndexResponse>,
    compaction_proposal: watch::Receiver<u64>,
    replicated_index: watch::Receiver<u64>,
    needs_snapshot: watch::Receiver<bool>,
    flushed_index: watch::Receiver<u64>,
    state_digests: watch::Receiver<StateDigests>,
}

/// Starts the threads and tasks of a member.
pub fn run(
    options: &RaftOptions,
    data_dir: OpenedDataDir,
    endpoint: &Arc<QuicEndpoint>,
    clock: Arc<HybridClock>,
) -> (RaftHandle, RaftServer) {
    let OpenedDataDir {
        rollback_recovery,
        startup_membership,
        log,
        text_writer,
        state:
            izar_disk::OpenedStateStore {
                store,
                state,
                voters,
            },
    } = data_dir;
    let term_reader = log.file.term_reader();
    clock.observe(state.latest_change_time());
    let origin = ControllerIncarnation {
        node: options.node.clone(),
        incarnation: log.incarnation,
    };
    let reader = store.reader();
    ::log::info!(
        node:% = options.node, incarnation = origin.incarnation, applied = state.applied_index(), last = log.last_entry.index;
        "raft starts"
    );
    let log_progress = LogProgress {
        term: log.hard_state.term,
        stored: log.last_entry,
        ..LogProgress::default()
    };
    let min_candidate_log_end = rollback_recovery.bounds().unwrap_or_default().floor;
    // A new member cannot have been rolled back, and a single voter has no peer to wait for.
    let max_report_wait = if log_progress.term > 0 && startup_membership.newest.voters().len() > 1 {
        options.tick_interval * 2 * options.election_ticks as u32
    } else {
        Duration::ZERO
    };
    let shared = RaftShared {
        rollback_recovery: Arc::new(rollback_recovery),
        peer_reports: Arc::new(PeerReportExchange::new(
            log_progress,
            min_candidate_log_end,
            max_report_wait,
        )),
        disk_space: Arc::default(),
        own_id: startup_membership.own_id,
        origin,
        clock,
        inbox: Arc::default(),
        transport: Arc::new(RaftTransport::new(
            startup_membership,
            options.members.clone(),
        )),
        in_flight: Arc::default(),
        state: izar_state::SharedReplicatedState::new(state),
        text_store: text_writer.reader(),
    };
    let (threads, outputs) = start_threads(options, &shared, log, voters, store, text_writer);
    let has_partner = options.partner.is_some();
    start_tasks(
        shared,
        outputs,
        (reader, term_reader),
        endpoint,
        threads,
        has_partner,
    )
}

fn start_threads(
    options: &RaftOptions,
    shared: &RaftShared,
    opened_log: log::OpenedRaftLog,
    voters: Vec<u64>,
    store: StateStore,
    text_writer: texts::SealedTextStoreWriter,
) -> (Vec<JoinHandle<()>>, RaftThreadOutputs) {
    let (applied_index, config_snapshot) = shared
        .state
        .read(|state| (state.applied_index(), state.config_snapshot()));
    let membership = config_snapshot.members.clone();
    let (config_tx, config) = watch::channel(Arc::new(config_snapshot));
    let (applied_tx, applied_rx) = watch::channel(applied_index);
    // Publish the term before the first tick, so that a member with a log is not taken for a new
    // one.
    let initial_leadership = LeadershipStatus {
        term: opened_log.hard_state.term,
        leaderless_since: Some(std::time::Instant::now()),
        ..LeadershipStatus::default()
    };
    let (leadership_tx, leadership) = watch::channel(initial_leadership);
    let (read_responses_tx, read_responses) = watch::channel(ReadIndexResponse::default());
    let (compaction_proposal_tx, compaction_proposal) = watch::channel(0);
    let (replicated_tx, replicated_index) = watch::channel(0);
    let (needs_snapshot_tx, needs_snapshot) = watch::channel(false);
    let (flushed_index_tx, flushed_index) = watch::channel(applied_index);
    let (log_writes, log_writes_rx) = log_writer::queue();
    let (apply_queue, apply_queue_rx) =
        std::sync::mpsc::sync_channel(applier::APPLY_QUEUE_CAPACITY);
    let (flush_queue_tx, flush_queue_rx) = flusher::flush_queue();
    let persisted_commit = Arc::new(PersistedCommitIndex::default());
    persisted_commit.set(opened_log.hard_state.commit);

    let own_id = shared.own_id;
    let inbox = shared.inbox.clone();
    let transport = shared.transport.clone();
    let timeouts = RaftTimeouts {
        election_ticks: options.election_ticks,
        heartbeat_ticks: options.heartbeat_ticks,
    };
    let log = log::RaftLogStorage::new(&opened_log, voters);
    let max_log_bytes = options.max_log_bytes;
    let raft_loop = RaftLoop {
        rollback_recovery: shared.rollback_recovery.clone(),
        peer_reports: shared.peer_reports.clone(),
        own_id,
        tick_interval: options.tick_interval,
        config: config.clone(),
        inbox: inbox.clone(),
        transport: transport.clone(),
        log_writes,
        apply_queue,
        leadership: leadership_tx,
        read_responses: read_responses_tx,
        compaction_proposal: compaction_proposal_tx,
        replicated_index: replicated_tx,
        needs_snapshot: needs_snapshot_tx,
    };
    let audit_tail = Arc::new(AuditTail::default());
    let (state_digests_tx, state_digests) = watch::channel(StateDigests {
        latest: Some(store.flushed_digest()),
        ..StateDigests::default()
    });
    let applier = EntryApplier {
        rollback_recovery: shared.rollback_recovery.clone(),
        disk_space: shared.disk_space.clone(),
        audit_trees: RecentAuditTrees::default(),
        state_digests: state_digests_tx.clone(),
        audit_tail: audit_tail.clone(),
        state: shared.state.clone(),
        text_store: shared.text_store.clone(),
        config: config_tx,
        applied_index: applied_tx,
        in_flight: shared.in_flight.clone(),
        origin: shared.origin.clone(),
        clock: shared.clock.clone(),
        inbox: inbox.clone(),
        program_version: options.program_version.clone(),
    };
    let flusher = flusher::StateFlusher {
        store,
        text_writer,
        state: shared.state.clone(),
        config: config.clone(),
        inbox: inbox.clone(),
        persisted_commit: persisted_commit.clone(),
        flushed_index: flushed_index_tx,
        state_digests: state_digests_tx,
    };
    let threads = vec![
        spawn_thread("raft", move || {
            let node = RaftNode::new(
                own_id,
                log,
                applied_index,
                membership.as_deref(),
                timeouts,
                max_log_bytes,
            );
            raft_loop.run(node.unwrap_or_else(|error| abort_process("start raft", &error)));
        }),
        spawn_thread("raft-log", move || {
            log_writer::run(
                opened_log.file,
                &log_writes_rx,
                &inbox,
                &transport,
                &persisted_commit,
            )
        }),
        spawn_thread("raft-apply", move || {
            applier.run(&apply_queue_rx, &flush_queue_tx)
        }),
        spawn_thread("state-keep", move || flusher.run(&flush_queue_rx)),
    ];
    (
        threads,
        RaftThreadOutputs {
            config,
            leadership,
            applied_index: applied_rx,
            audit_tail,
            read_responses,
            compaction_proposal,
            replicated_index,
            needs_snapshot,
            flushed_index,
            state_digests,
        },
    )
}

fn start_tasks(
    shared: RaftShared,
    outputs: RaftThreadOutputs,
    (reader, term_reader): (StoreReader, log::LogTermReader),
    endpoint: &Arc<QuicEndpoint>,
    threads: Vec<JoinHandle<()>>,
    has_partner: bool,
) -> (RaftHandle, RaftServer) {
    let RaftShared {
        own_id,
        origin,
        clock,
        inbox,
        transport,
        in_flight,
        state,
        text_store,
        rollback_recovery,
        peer_reports,
        disk_space,
    } = shared;
    let RaftThreadOutputs {
        config,
        leadership,
        applied_index,
        audit_tail,
        read_responses,
        compaction_proposal,
        replicated_index,
        needs_snapshot,
        flushed_index: durable,
        state_digests,
    } = outputs;
    // An election never leads to another site life, so this cannot change.
    let life_number = super::terms::life_number_of_term(leadership.borrow().term);
    let tasks = TaskTracker::new();
    let shutdown_token = CancellationToken::new();
    let (proposals, proposals_rx) = mpsc::channel(proposer::PROPOSAL_QUEUE_CAPACITY);
    let (read_requests, read_requests_rx) = mpsc::channel(read_index::READ_INDEX_QUEUE_CAPACITY);
    let proposer = BatchProposer {
        origin: origin.clone(),
        clock: clock.clone(),
        proposals: proposals_rx,
        in_flight: in_flight.clone(),
        leadership: leadership.clone(),
        inbox: inbox.clone(),
        transport: transport.clone(),
        shutdown_token: shutdown_token.clone(),
    };
    tasks.spawn(tasks::process_critical("raft-proposer", proposer.run()));
    let read_index_batcher = ReadIndexBatcher {
        own_id,
        base_request_number: origin.incarnation << 32,
        read_requests: read_requests_rx,
        responses: read_responses,
        applied_index: applied_index.clone(),
        inbox: inbox.clone(),
        shutdown_token: shutdown_token.clone(),
    };
    tasks.spawn(tasks::process_critical(
        "raft-reads",
        read_index_batcher.run(),
    ));
    let dialling = transport.clone().dial_all(endpoint.clone(), inbox.clone());
    tasks.spawn(tasks::process_critical(
        "raft-peers",
        shutdown_token.clone().run_until_cancelled_owned(dialling),
    ));
    tasks.spawn(tasks::process_critical(
        "raft-compaction",
        propose_compactions(
            compaction_proposal,
            proposals.clone(),
            shutdown_token.clone(),
        ),
    ));
    let handle_transport = transport.clone();
    let handle_inbox = inbox.clone();
    let durable = FlushedStateReader {
        reader,
        term_reader,
        flushed_index: durable,
    };
    let raft = RaftHandle {
        has_partner,
        rise_lock: Arc::default(),
        state_digests,
        proposals,
        read_requests,
        config,
        leadership,
        state,
        applied_index,
        text_store,
        audit_tail,
        durable,
        needs_snapshot,
        origin,
        clock,
        transport: handle_transport,
        inbox: handle_inbox,
        in_flight,
        health: Arc::default(),
        rollback_recovery,
        peer_reports,
        disk_space,
    };
    let checks = [
        ("raft-reports", reports::run(raft.clone()).boxed()),
        (
            "raft-old-copy",
            rollback::run(raft.clone(), endpoint.clone()).boxed(),
        ),
        ("raft-health", super::health::run(raft.clone()).boxed()),
    ];
    for (name, check) in checks {
        tasks.spawn(tasks::process_critical_until_done(
            name,
            shutdown_token.clone().run_until_cancelled_owned(check),
        ));
    }
    tasks.spawn(
        shutdown_token
            .clone()
            .run_until_cancelled_owned(tasks::restarting(
                "raft-purge",
                (raft.clone(), replicated_index),
                |(raft, replicated_index)| super::purge::run(raft, replicated_index),
            )),
    );
    (
        raft,
        RaftServer {
            own_id,
            life_number,
            inbox,
            transport,
            tasks,
            shutdown_token,
            threads: Mutex::new(threads),
        },
    )
}

/// Starts a thread; if it panics, the process ends.
fn spawn_thread(name: &'static str, body: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    tasks::thread(name, body).expect("the system can start a thread")
}

/// Proposes to compact the part of the log that is no longer needed. If that fails, a later attempt follows.
async fn propose_compactions(
    mut compaction_proposal: watch::Receiver<u64>,
    proposals: mpsc::Sender<QueuedProposal>,
    shutdown_token: CancellationToken,
) {
    let propose = async {
        while compaction_proposal.changed().await.is_ok() {
            let through = *compaction_proposal.borrow_and_update();
            if let Err(error) =
                proposer::propose(&proposals, Command::CompactLog { through }, None).await
            {
                ::log::debug!(error:%; "the log was not compacted");
            }
        }
    };
    shutdown_token.run_until_cancelled(propose).await;
}
