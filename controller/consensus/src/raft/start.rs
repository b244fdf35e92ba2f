//! Starts a member from its data directory: checks and opens the files, then creates the threads
//! and tasks and connects them.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::FutureExt;
use izar_common::clock::Clock;
use izar_common::durable;
use izar_common::quic::Endpoint;
use izar_common::tasks;
use izar_disk::{Reader, SEALED_DIR, Store, database};
use izar_state::Config;
use izar_state::command::{Command, Origin};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::applier::{self, Applier};
use super::drive::Loop;
use super::fingerprints::{Fingerprints, Trees};
use super::inbox::Inbox;
use super::net::Net;
use super::node::{Node, Times};
use super::old_copy::{self, OldCopy};
use super::proposer::{self, Proposer, Unsettled, Waiting};
use super::reads::{self, Answer, Reads};
use super::reports::{self, Reach, Reports};
use super::room::Room;
use super::roster::Roster;
use super::tail::Tail;
use super::writer::{self, LoggedCommit};
use super::{
    AUDIT_DIR, Driver, Durable, LOG_FILE, Leadership, Options, Raft, STATE_FILE, TEXTS_DIR, fatal,
    keeper, log, marker,
};
use crate::texts::{self, Texts};

/// The opened contents of the data directory.
pub struct Found {
    roster: Roster,
    old_copy: OldCopy,
    log: log::Opened,
    state: izar_disk::Opened,
    texts: texts::Writer,
}

/// Checks and opens the data directory, or creates its contents.
pub fn open(options: &Options) -> anyhow::Result<Found> {
    marker::claim(options)?;

    let (log_path, state_path) = (
        options.data_dir.join(LOG_FILE),
        options.data_dir.join(STATE_FILE),
    );
    let ready = marker::is_ready(options)?;
    for path in [&log_path, &state_path] {
        ensure!(
            !ready || path.metadata().is_ok_and(|file| file.len() > 0),
            "{} is missing or empty: move the directory away, and this member receives the group's state",
            path.display()
        );
    }
    if !ready {
        // The first start was interrupted, and has promised nothing.
        database::remove_unfinished(&log_path)?;
        database::remove_unfinished(&state_path)?;
    }
    let mut ids: Vec<u64> = options.members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    let state = Store::open(
        &state_path,
        &options.data_dir.join(AUDIT_DIR),
        &options.site,
        &ids,
    )?;
    if let Some(why) = options.program.outgrown(state.state.level()) {
        bail!(why);
    }
    let roster = Roster::open(options, &state.state, &state.voters)?;
    let mut log = log::Disk::open(&log_path)?;
    let (applied, commit) = (state.state.applied(), log.hard_state.commit);
    ensure!(
        log.truncated.index <= applied && applied <= commit && commit <= log.last.index,
        "log and state in {} do not fit together: the log holds {}..={}, committed are {commit}, applied are {applied}; they may have been copied at different moments. Move the directory away, and this member receives the group's state",
        options.data_dir.display(),
        log.truncated.index + 1,
        log.last.index
    );
    if !ready {
        durable::sync_folder(&options.data_dir)?;
        marker::set_ready(options)?;
    }
    let old_copy = OldCopy::open(&options.data_dir)?;
    if let Some(promises) = old_copy.promises() {
        log.raise(promises.term, promises.starts)
            .context("write the raft log")?;
    }
    let starts = state.state.starts_of(&options.node);
    if starts >= log.incarnation {
        old_copy.notice(format!(
            "the state already knows start {starts} of this controller"
        ));
    }
    let texts = options.open_texts(&state.state, Some(log.incarnation))?;
    sync_folders(&options.data_dir)?;
    Ok(Found {
        old_copy,
        roster,
        log,
        state,
        texts,
    })
}

/// An earlier process may have ended between changing a name and syncing its folder. This one sees the name
/// and builds on it, so a power cut must not take it back.
fn sync_folders(data_dir: &Path) -> anyhow::Result<()> {
    let audit = data_dir.join(AUDIT_DIR);
    let texts = data_dir.join(TEXTS_DIR);
    for folder in [&audit.join(SEALED_DIR), &audit, &texts, data_dir] {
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
struct Common {
    me: u64,
    origin: Origin,
    clock: Arc<Clock>,
    inbox: Arc<Inbox>,
    net: Arc<Net>,
    unsettled: Arc<Unsettled>,
    old_copy: Arc<OldCopy>,
    reports: Arc<Reports>,
    room: Arc<Room>,
    state: izar_state::Shared,
    texts: Texts,
}

/// What the threads publish.
struct Published {
    config: watch::Receiver<Arc<Config>>,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<u64>,
    tail: Arc<Tail>,
    answers: watch::Receiver<Answer>,
    compactable: watch::Receiver<u64>,
    replicated: watch::Receiver<u64>,
    behind: watch::Receiver<bool>,
    durable: watch::Receiver<u64>,
    fingerprints: watch::Receiver<Fingerprints>,
}

/// Starts the threads and tasks of a member.
pub fn run(
    options: &Options,
    found: Found,
    endpoint: &Arc<Endpoint>,
    clock: Arc<Clock>,
) -> (Raft, Driver) {
    let Found {
        old_copy,
        roster,
        log,
        texts,
        state:
            izar_disk::Opened {
                store,
                state,
                voters,
            },
    } = found;
    let terms = log.disk.terms();
    clock.see(state.latest());
    let origin = Origin {
        node: options.node.clone(),
        incarnation: log.incarnation,
    };
    let reader = store.reader();
    ::log::info!(
        node:% = options.node, incarnation = origin.incarnation, applied = state.applied(), last = log.last.index;
        "raft starts"
    );
    let reach = Reach {
        term: log.hard_state.term,
        stored: log.last,
        ..Reach::default()
    };
    let floor = old_copy.promises().unwrap_or_default().floor;
    // A new member has promised nothing, and the only voter has nobody to ask.
    let wait = match reach.term > 0 && roster.newest.voters().len() > 1 {
        true => options.tick * 2 * options.election_ticks as u32,
        false => Duration::ZERO,
    };
    let common = Common {
        old_copy: Arc::new(old_copy),
        reports: Arc::new(Reports::new(reach, floor, wait)),
        room: Arc::default(),
        me: roster.me,
        origin,
        clock,
        inbox: Arc::default(),
        net: Arc::new(Net::new(roster, options.members.clone())),
        unsettled: Arc::default(),
        state: izar_state::Shared::new(state),
        texts: texts.reader(),
    };
    let (threads, published) = start_threads(options, &common, log, voters, store, texts);
    start_tasks(common, published, (reader, terms), endpoint, threads)
}

fn start_threads(
    options: &Options,
    common: &Common,
    found: log::Opened,
    voters: Vec<u64>,
    store: Store,
    texts: texts::Writer,
) -> (Vec<JoinHandle<()>>, Published) {
    let (applied_index, snapshot) = common
        .state
        .read(|state| (state.applied(), state.config_snapshot()));
    let members = snapshot.members.clone();
    let (config_tx, config) = watch::channel(Arc::new(snapshot));
    let (applied_tx, applied) = watch::channel(applied_index);
    // Publish the term before the first tick, so that a member with a log is not taken for a new
    // one.
    let begun = Leadership {
        term: found.hard_state.term,
        leaderless_since: Some(std::time::Instant::now()),
        ..Leadership::default()
    };
    let (leadership_tx, leadership) = watch::channel(begun);
    let (answers_tx, answers) = watch::channel(Answer::default());
    let (compactable_tx, compactable) = watch::channel(0);
    let (replicated_tx, replicated) = watch::channel(0);
    let (behind_tx, behind) = watch::channel(false);
    let (durable_tx, durable) = watch::channel(applied_index);
    let (jobs, jobs_rx) = writer::queue();
    let (committed, committed_rx) = std::sync::mpsc::sync_channel(applier::QUEUE);
    let (lots, lots_rx) = keeper::queue();
    let logged = Arc::new(LoggedCommit::default());
    logged.set(found.hard_state.commit);

    let (me, inbox, net) = (common.me, common.inbox.clone(), common.net.clone());
    let times = Times {
        election_ticks: options.election_ticks,
        heartbeat_ticks: options.heartbeat_ticks,
    };
    let (log, log_bytes) = (log::Log::new(&found, voters), options.log_bytes);
    let drive = Loop {
        old_copy: common.old_copy.clone(),
        reports: common.reports.clone(),
        me,
        tick: options.tick,
        config: config.clone(),
        inbox: inbox.clone(),
        net: net.clone(),
        jobs,
        committed,
        leadership: leadership_tx,
        answers: answers_tx,
        compactable: compactable_tx,
        replicated: replicated_tx,
        behind: behind_tx,
    };
    let tail = Arc::new(Tail::default());
    let (fingerprints_tx, fingerprints) = watch::channel(Fingerprints {
        latest: Some(store.sum()),
        ..Fingerprints::default()
    });
    let applier = Applier {
        old_copy: common.old_copy.clone(),
        room: common.room.clone(),
        trees: Trees::default(),
        fingerprints: fingerprints_tx.clone(),
        tail: tail.clone(),
        state: common.state.clone(),
        texts: common.texts.clone(),
        config: config_tx,
        applied: applied_tx,
        unsettled: common.unsettled.clone(),
        origin: common.origin.clone(),
        clock: common.clock.clone(),
        inbox: inbox.clone(),
        program: options.program.clone(),
    };
    let keeper = keeper::Keeper {
        store,
        texts,
        state: common.state.clone(),
        config: config.clone(),
        inbox: inbox.clone(),
        logged: logged.clone(),
        durable: durable_tx,
        fingerprints: fingerprints_tx,
    };
    let threads = vec![
        thread("raft", move || {
            let node = Node::new(me, log, applied_index, members.as_deref(), times, log_bytes);
            drive.run(node.unwrap_or_else(|error| fatal("start raft", &error)));
        }),
        thread("raft-log", move || {
            writer::run(found.disk, &jobs_rx, &inbox, &net, &logged)
        }),
        thread("raft-apply", move || applier.run(&committed_rx, &lots)),
        thread("state-keep", move || keeper.run(&lots_rx)),
    ];
    (
        threads,
        Published {
            config,
            leadership,
            applied,
            tail,
            answers,
            compactable,
            replicated,
            behind,
            durable,
            fingerprints,
        },
    )
}

fn start_tasks(
    common: Common,
    published: Published,
    (store, terms): (Reader, log::Terms),
    endpoint: &Arc<Endpoint>,
    threads: Vec<JoinHandle<()>>,
) -> (Raft, Driver) {
    let Common {
        me,
        origin,
        clock,
        inbox,
        net,
        unsettled,
        state,
        texts,
        old_copy,
        reports,
        room,
    } = common;
    let Published {
        config,
        leadership,
        applied,
        tail,
        answers,
        compactable,
        replicated,
        behind,
        durable,
        fingerprints,
    } = published;
    // An election never leads to another life, so this cannot change.
    let life = super::terms::life_of(leadership.borrow().term);
    let (tasks, end) = (TaskTracker::new(), CancellationToken::new());
    let (commands, commands_rx) = mpsc::channel(proposer::QUEUE);
    let (readers, readers_rx) = mpsc::channel(reads::QUEUE);
    let proposer = Proposer {
        origin: origin.clone(),
        clock: clock.clone(),
        commands: commands_rx,
        unsettled: unsettled.clone(),
        leadership: leadership.clone(),
        inbox: inbox.clone(),
        net: net.clone(),
        end: end.clone(),
    };
    tasks.spawn(tasks::vital("raft-proposer", proposer.run()));
    let reads = Reads {
        asker: me,
        first: origin.incarnation << 32,
        readers: readers_rx,
        answers,
        applied: applied.clone(),
        inbox: inbox.clone(),
        end: end.clone(),
    };
    tasks.spawn(tasks::vital("raft-reads", reads.run()));
    let dialling = net.clone().dial_all(endpoint.clone(), inbox.clone());
    tasks.spawn(tasks::vital(
        "raft-peers",
        end.clone().run_until_cancelled_owned(dialling),
    ));
    tasks.spawn(tasks::vital(
        "raft-compaction",
        compact(compactable, commands.clone(), end.clone()),
    ));
    let (net_too, inbox_too) = (net.clone(), inbox.clone());
    let durable = Durable {
        store,
        terms,
        reached: durable,
    };
    let raft = Raft {
        fingerprints,
        commands,
        readers,
        config,
        leadership,
        state,
        applied,
        texts,
        tail,
        durable,
        behind,
        origin,
        clock,
        net: net_too,
        inbox: inbox_too,
        unsettled,
        health: Arc::default(),
        old_copy,
        reports,
        room,
    };
    let checks = [
        ("raft-reports", reports::run(raft.clone()).boxed()),
        (
            "raft-old-copy",
            old_copy::run(raft.clone(), endpoint.clone()).boxed(),
        ),
        ("raft-health", super::health::run(raft.clone()).boxed()),
    ];
    for (name, check) in checks {
        tasks.spawn(tasks::indispensable(
            name,
            end.clone().run_until_cancelled_owned(check),
        ));
    }
    tasks.spawn(end.clone().run_until_cancelled_owned(tasks::restarting(
        "raft-purge",
        (raft.clone(), replicated),
        |(raft, replicated)| super::purge::run(raft, replicated),
    )));
    (
        raft,
        Driver {
            me,
            life,
            inbox,
            net,
            tasks,
            end,
            threads: Mutex::new(threads),
        },
    )
}

/// Starts a thread; if it panics, the process ends.
fn thread(name: &'static str, body: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    tasks::thread(name, body).expect("the system can start a thread")
}

/// Proposes to drop the part of the log that every voter has. If that fails, a later attempt
/// follows.
async fn compact(
    mut compactable: watch::Receiver<u64>,
    commands: mpsc::Sender<Waiting>,
    end: CancellationToken,
) {
    let propose = async {
        while compactable.changed().await.is_ok() {
            let through = *compactable.borrow_and_update();
            if let Err(error) =
                proposer::propose(&commands, Command::CompactLog { through }, None).await
            {
                ::log::debug!(error:%; "the log was not compacted");
            }
        }
    };
    end.run_until_cancelled(propose).await;
}
