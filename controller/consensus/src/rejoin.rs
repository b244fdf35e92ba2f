//! How a member that lost its data, because its disk was wiped or its server replaced, receives the
//! group's state before it takes part again.
//!
//! Votes and acknowledgements are promises. A member that started again under its old number
//! without knowing them could help to elect a second leader in one term, or lose an entry that it
//! had acknowledged. So a member without a log first asks every other member:
//!
//! - All answer, and none has any data: the group starts for the first time. A majority is not
//!   enough, because the member that is away may be all that is left of an older group. If the
//!   leader has never seen this member, it also starts with an empty log.
//! - Otherwise, every other member must answer, either with the newest term that it knows or that
//!   it has no data either. A candidate stores its term before it asks for votes, so this member
//!   cannot have voted in a term above the newest one. From then on, it votes in no term up to
//!   there.
//! - The leader commits one more entry without this member (`Command::Readmit`) and sends the state
//!   at that entry, or at a later one of the same term. Everything that this member ever
//!   acknowledged, to this leader or an earlier one, is before that entry.
//!
//! A member that was away for longer than the others' logs reach back still has its data, and so
//! its promises. It takes the state from any other member, as with Raft's snapshots, and keeps its
//! term and vote. This needs no majority, and its own data stays until the new state is complete.
//! Only then does it start. If no member that answers has more than it has itself, it starts with
//! its own data: a member that has more is away, and will provide it when it returns.
//!
//! The first procedure is the recovery of Viewstamped Replication (Liskov and Cowling 2012, section
//! 4.3) in Raft's terms. The member's log begins after the received state, so nothing is replayed.
//! Until then it has not started, so it neither votes nor acknowledges.

mod codec;
mod decide;
mod giver;
mod transfer;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future;
use izar_common::events;
use izar_common::id::{NodeId, Role};
use izar_common::planted::Bug;
use izar_common::quic::{self, Connection, Endpoint, Profile, Receiver, Sender};
use izar_common::seal::MasterKey;
use izar_common::tasks;
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{RejoinAnswer, RejoinRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::members::{self, news::Search};
use crate::pieces::Given;
use crate::raft::terms::life_of;
use crate::raft::{self, Member, Memory, Position, rebuild};
pub use codec::{Codec, Frozen};
use decide::{Answer, Next, Standing, Untaken, decide, has_all};
pub use giver::Giver;
pub use transfer::Sending;
use transfer::make;

/// Time limits for the attempts to connect to another member. A daemon that is just starting is
/// soon asked again, and a busy one gets more time. After the last attempt, three seconds in all,
/// the member counts as away.
const DIALS_MS: [u64; 5] = [100, 200, 400, 800, 1_600];
/// How long the answer may take once the last attempt has connected. A leader first confirms that it
/// leads, for up to five seconds.
const LAST_ANSWER: Duration = Duration::from_secs(6);

/// Pause before all members are asked again, and before a leader commits and reads once more for a
/// member that could not use the last state.
const AGAIN: Duration = Duration::from_millis(500);
const TAKE_AGAIN: Duration = Duration::from_secs(10);

/// How long the leader may take to commit an entry and to open its state.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(90);

/// How often a member without the state reminds the others to keep their logs for it.
const REMIND_EVERY: Duration = Duration::from_secs(2);
/// The same while it opens its files. An ordinary start is over before the first reminder.
const SLOW_START: Duration = Duration::from_secs(60);

/// Makes sure that a member has its data before it starts, or that it may start without. Waits as
/// long as necessary.
pub async fn remember(
    options: &raft::Options,
    endpoint: &Arc<Endpoint>,
    key: &Arc<MasterKey>,
    codec: Codec,
) -> anyhow::Result<()> {
    // Check first that the directory belongs to this node, before any other member is asked.
    raft::claim_data_dir(options)?;
    members::refuse_removed(options)?;
    let memory = raft::memory(options)?;
    if memory == Memory::Begun || Search::new(options)?.options().members.len() == 1 {
        return Ok(());
    }
    if memory == Memory::None && Bug::StartsAfterLostDisk.is_planted() {
        return Ok(());
    }
    if memory == Memory::Behind {
        let promised = rebuild::promised(options)?.term;
        return tokio::select! {
            refilled = refill(options, endpoint, key, codec) => refilled,
            never = answer_before_beginning(endpoint, promised) => match never {},
        };
    }
    tokio::select! {
        joined = join(options, memory, endpoint, key, codec) => joined,
        never = answer_before_beginning(endpoint, 0) => match never {},
    }
}

/// Makes the other members keep their logs until the result is dropped. Opening a large state for the
/// first time, which builds its indexes, can take as long as copying it.
pub fn hold_logs(options: &raft::Options, endpoint: &Arc<Endpoint>) -> anyhow::Result<JoinSet<()>> {
    let mut others = Search::new(options)?.options().members;
    others.retain(|member| member.node != options.node);
    let mut reminders = JoinSet::new();
    for member in others {
        let endpoint = endpoint.clone();
        reminders.spawn(tasks::job("log-hold", async move {
            loop {
                sleep(SLOW_START).await;
                ask(&endpoint, &member).await;
            }
        }));
    }
    Ok(reminders)
}

/// Takes the state from the first member that provides it; the leader is asked first.
async fn refill(
    options: &raft::Options,
    endpoint: &Arc<Endpoint>,
    key: &Arc<MasterKey>,
    codec: Codec,
) -> anyhow::Result<()> {
    let mut reported = String::new();
    let mut search = Search::new(options)?;
    loop {
        if rebuild::refill(options)? {
            return Ok(());
        }
        search.ask(endpoint, key).await;
        ensure!(!search.is_stranger(), raft::roster::removal(options));
        let options = &search.options();
        let others = options
            .members
            .iter()
            .filter(|member| member.node != options.node);
        let asked = others.map(|member| async move { (member, ask(endpoint, member).await) });
        let mut begun: Vec<(&Member, Standing)> = future::join_all(asked)
            .await
            .into_iter()
            .filter_map(|(member, answer)| {
                if let Answer::Begun(standing) = answer {
                    Some((member, standing))
                } else {
                    None
                }
            })
            .collect();
        begun.sort_by_key(|(member, standing)| {
            (
                standing.leader.as_ref() != Some(&member.node),
                u64::MAX - standing.term,
            )
        });
        let (mut reason, mut answered) = ("no other member answers".to_owned(), Vec::new());
        for (member, _) in begun {
            match take_state(options, endpoint, key, codec, member).await? {
                Ok(applied) => {
                    log::info!(from:% = member.node, applied; "this member was away for too long and takes the state of another one");
                    break;
                }
                Err(why) => {
                    if let Untaken::Refused(why) = &why {
                        reason = format!("{} did not give its state: {why}", member.node);
                    }
                    answered.push(why);
                }
            }
        }
        if rebuild::refill(options)? {
            return Ok(());
        }
        if has_all(&answered) {
            log::info!(
                "this member was away for too long, but already has everything that the others have"
            );
            return rebuild::keep_own(options);
        }
        if reason != reported {
            log::warn!(message_id = events::JOIN_WAITS, reason; "this member was away for too long and is waiting for the state of another one");
            reported = reason;
        }
        sleep(AGAIN).await;
    }
}

/// Copies a member's state to where this one collects it. Returns the last index in it, or why
/// there is none now.
async fn take_state(
    options: &raft::Options,
    endpoint: &Endpoint,
    key: &Arc<MasterKey>,
    codec: Codec,
    from: &Member,
) -> anyhow::Result<Result<u64, Untaken>> {
    let refused = |why: String| Ok(Err(Untaken::Refused(why)));
    let (_connection, rx, answer) = match ask_for(endpoint, from, RejoinRequest::State).await {
        Ok(asked) => asked,
        Err(reason) => return refused(reason),
    };
    let (applied, term) = match answer {
        RejoinAnswer::State { applied, term } => (applied, term),
        RejoinAnswer::Refused { reason } => return refused(reason),
        RejoinAnswer::Standing { .. } => return Ok(Err(Untaken::Waits)),
        other => return refused(format!("it answers {other:?}")),
    };
    let promise = rebuild::promised(options)?;
    if promise.term > 0 && life_of(term) != life_of(promise.term) {
        return refused("it belongs to another life of this cluster".into());
    }
    if !rebuild::lacks(
        options,
        Position {
            index: applied,
            term,
        },
    )? {
        return Ok(Err(Untaken::NoMore));
    }
    let (aside, key) = (rebuild::aside(options), key.clone());
    let install = move |given| {
        let (state, segments) = (codec.install)(given, &key, &aside)?;
        ensure!(
            state.applied() == applied,
            "it is of entry {}, not of {applied}",
            state.applied()
        );
        rebuild::finish_refill(&aside, &state, term, promise, &segments)?;
        Ok(applied)
    };
    let made = copy(options, endpoint, rx, &from.node, install).await?;
    Ok(made.map_err(Untaken::Refused))
}

/// Passes a member's state, as of entry `at_least` or later, to `read` on a thread that may block.
pub(crate) async fn read_state(
    endpoint: &Endpoint,
    from: &Member,
    at_least: u64,
    read: impl FnOnce(Given) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<u64> {
    let asked = ask_for(endpoint, from, RejoinRequest::State).await;
    let (_connection, rx, answer) = asked.map_err(anyhow::Error::msg)?;
    ensure!(
        matches!(answer, RejoinAnswer::State { applied, .. } if applied >= at_least),
        "it answers {answer:?}"
    );
    make(rx, &from.node, read)
        .await?
        .map_err(anyhow::Error::msg)
}

async fn join(
    options: &raft::Options,
    mut memory: Memory,
    endpoint: &Arc<Endpoint>,
    key: &Arc<MasterKey>,
    codec: Codec,
) -> anyhow::Result<()> {
    let mut search = Search::new(options)?;
    let (mut last, mut reported) = (String::new(), String::new());
    loop {
        let options = &search.options();
        let others: Vec<&Member> = options
            .members
            .iter()
            .filter(|member| member.node != options.node)
            .collect();
        let answers = future::join_all(others.iter().map(|member| ask(endpoint, member))).await;
        let answers: Vec<_> = others
            .iter()
            .map(|member| member.node.clone())
            .zip(answers)
            .collect();
        let next = decide(memory, &answers);
        if next != Next::Begin && search.ask(endpoint, key).await {
            continue;
        }
        let reason = match next {
            Next::Begin => return Ok(()),
            _ if search.is_stranger() => {
                "it is not a controller of this site; run izar controllers add".into()
            }
            Next::Wait(reason) => reason,
            Next::Join { leader, newest } => {
                let member = others
                    .iter()
                    .find(|member| member.node == leader)
                    .expect("it has answered");
                match take(options, endpoint, key, codec, member, newest).await? {
                    Ok(applied) => {
                        log::warn!(leader:%, applied; "this member had lost its data and received the group's state");
                        return Ok(());
                    }
                    Err(reason) => {
                        sleep(TAKE_AGAIN).await;
                        format!("{leader} did not give its own: {reason}")
                    }
                }
            }
        };
        memory = raft::memory(options)?;
        // While a new group is starting, the first reason is normal and not logged.
        if reason == last && reason != reported {
            log::warn!(message_id = events::JOIN_WAITS, reason; "this member has no data and is waiting for the group's state");
            reported.clone_from(&reason);
        }
        last = reason;
        sleep(AGAIN).await;
    }
}

/// The newest term that a member knows; 0 if it has no data, and `None` if it does not answer.
pub(crate) async fn term_of(endpoint: &Endpoint, member: &Member) -> Option<u64> {
    match ask(endpoint, member).await {
        Answer::Begun(standing) => Some(standing.term),
        Answer::None => Some(0),
        Answer::Away => None,
    }
}

/// Asks a member about the group.
async fn ask(endpoint: &Endpoint, member: &Member) -> Answer {
    for limit_ms in DIALS_MS {
        let limit = Instant::now() + Duration::from_millis(limit_ms);
        let is_last = DIALS_MS.last() == Some(&limit_ms);
        let asking = async {
            let requesting = request(endpoint, member, RejoinRequest::Standing);
            let (_connection, _, mut rx) = timeout_at(limit, requesting).await??;
            let limit = if is_last { limit + LAST_ANSWER } else { limit };
            anyhow::Ok(timeout_at(limit, rx.expect::<RejoinAnswer>()).await??)
        };
        match asking.await {
            Ok(RejoinAnswer::Standing { term: 0, .. }) => return Answer::None,
            Ok(RejoinAnswer::Standing {
                term,
                leader,
                known,
            }) => {
                return Answer::Begun(Standing {
                    term,
                    leader,
                    known,
                });
            }
            Ok(other) => {
                log::warn!(node:% = member.node, answer:? = other; "a member sent an unexpected answer")
            }
            Err(error) => {
                log::debug!(node:% = member.node, reason = format!("{error:#}"); "a member does not answer")
            }
        }
        // If it refuses at once, its daemon may be about to start.
        sleep_until(limit).await;
    }
    Answer::Away
}

async fn request(
    endpoint: &Endpoint,
    member: &Member,
    request: RejoinRequest,
) -> anyhow::Result<(Connection, Sender, Receiver)> {
    let connecting = endpoint.connect(
        member.address,
        Role::Controller,
        Some(&member.node),
        Profile::Requests,
    );
    let connection = connecting.await?;
    let (mut tx, rx) = connection.open_bi(Open::Rejoin).await?;
    tx.send(&request).await?;
    quic::finish(&mut tx);
    Ok((connection, tx, rx))
}

/// Copies the group's state from its leader into the data directory. Returns the last index in it,
/// or why there is none now. Failures of this machine's disk are errors.
async fn take(
    options: &raft::Options,
    endpoint: &Endpoint,
    key: &Arc<MasterKey>,
    codec: Codec,
    leader: &Member,
    newest: u64,
) -> anyhow::Result<Result<u64, String>> {
    let (_connection, rx, term) = match ask_for(endpoint, leader, RejoinRequest::Snapshot).await {
        Ok((connection, rx, RejoinAnswer::Snapshot { term })) if term >= newest => {
            (connection, rx, term)
        }
        Ok((_, _, RejoinAnswer::Snapshot { term })) => {
            return Ok(Err(format!("term {term} is not the newest")));
        }
        Ok((_, _, RejoinAnswer::Refused { reason })) => return Ok(Err(reason)),
        Ok((_, _, other)) => return Ok(Err(format!("it answers {other:?}"))),
        Err(reason) => return Ok(Err(reason)),
    };
    let (own, key) = (options.clone(), key.clone());
    let install = move |given| {
        let (state, segments) = (codec.install)(given, &key, &own)?;
        rebuild::finish_joining(&own, &state, term, &segments)?;
        Ok(state.applied())
    };
    copy(options, endpoint, rx, &leader.node, install).await
}

/// Sends a request to a member. Returns the answer and the stream on which the state follows, or
/// why there is none now.
async fn ask_for(
    endpoint: &Endpoint,
    member: &Member,
    what: RejoinRequest,
) -> Result<(Connection, Receiver, RejoinAnswer), String> {
    let asking = async {
        let (connection, _, mut rx) = request(endpoint, member, what).await?;
        let answer = rx.expect::<RejoinAnswer>().await?;
        anyhow::Ok((connection, rx, answer))
    };
    match timeout(SNAPSHOT_WITHIN, asking).await {
        Ok(asked) => asked.map_err(|error| format!("{error:#}")),
        Err(_) => Err("it takes too long".into()),
    }
}

/// Receives a state. Meanwhile it keeps asking all other members, which makes them keep their logs
/// (`raft/rejoining`).
async fn copy(
    options: &raft::Options,
    endpoint: &Endpoint,
    rx: Receiver,
    from: &NodeId,
    write: impl FnOnce(Given) -> anyhow::Result<u64> + Send + 'static,
) -> anyhow::Result<Result<u64, String>> {
    let mut copying = std::pin::pin!(make(rx, from, write));
    loop {
        let reminding = async {
            sleep(REMIND_EVERY).await;
            let others = options
                .members
                .iter()
                .filter(|member| member.node != options.node);
            future::join_all(others.map(|member| ask(endpoint, member))).await;
        };
        tokio::select! {
            copied = &mut copying => return copied,
            () = reminding => {}
        }
    }
}

/// Answers other members that start at the same time, until this one has what it needs. Then the
/// connections end, and the others connect again. `term` is the newest term that this member knows;
/// 0 if it has no data.
async fn answer_before_beginning(endpoint: &Endpoint, term: u64) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let Some(connection) = endpoint.accept().await else {
            pending().await
        };
        if connection.peer().role == Role::Controller {
            connections.spawn(tasks::job("rejoin-answer", async move {
                while let Ok((open, mut tx, _rx)) = connection.accept_bi().await {
                    if open == Open::Rejoin {
                        let standing = RejoinAnswer::Standing {
                            term,
                            leader: None,
                            known: false,
                        };
                        let _ = tx.send(&standing).await;
                        quic::finish(&mut tx);
                        quic::stopped(&mut tx).await;
                    }
                }
            }));
        }
    }
}
