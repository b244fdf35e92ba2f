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

mod transfer;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future;
use izar_common::id::{ClusterId, Identity, NodeId, Role};
use izar_common::quic::{self, Connection, Endpoint, Profile, Receiver, Sender};
use izar_common::seal::MasterKey;
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::{RejoinAnswer, RejoinRequest};
use izar_common::{blob, events};
use izar_disk::Segments;
use izar_state::State;
use izar_state::command::{Command, Reply};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::backup::restore;
use crate::backup::take::{Given, Taking};
use crate::members::{self, news::Search};
use crate::raft::terms::life_of;
use crate::raft::{self, Member, Memory, Position, Raft, rebuild};
pub use transfer::Sending;
use transfer::make;

/// Time limits for the attempts to connect to another member. A daemon that is just starting is
/// soon asked again, and a busy one gets more time. After the last attempt, three seconds in all,
/// the member counts as away.
const DIALS_MS: [u64; 5] = [100, 200, 400, 800, 1_600];

/// Pause before all members are asked again, and before a leader commits and reads once more for a
/// member that could not use the last state.
const AGAIN: Duration = Duration::from_millis(500);
const TAKE_AGAIN: Duration = Duration::from_secs(10);

/// How long the leader may take to commit an entry and to open its state.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(90);

/// How long a request may take to arrive.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// How often a member without the state reminds the others to keep their logs for it.
const REMIND_EVERY: Duration = Duration::from_secs(2);
/// The same while it opens its files. An ordinary start is over before the first reminder.
const SLOW_START: Duration = Duration::from_secs(60);

/// What a started member knows about the group.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standing {
    /// The newest term that it knows.
    term: u64,
    leader: Option<NodeId>,
    /// Whether the asking member must receive the state: the state there contains a batch from it,
    /// or the cluster is not in its first life.
    known: bool,
}

/// The answer of another member.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Answer {
    Begun(Standing),
    /// It has no data either.
    None,
    /// It did not answer.
    Away,
}

/// What a member without data does next.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Next {
    /// Start with an empty log.
    Begin,
    /// Ask again later, for this reason.
    Wait(String),
    /// Take the state from the leader. `newest` is the newest term in which this member can have
    /// voted.
    Join { leader: NodeId, newest: u64 },
}

fn decide(memory: Memory, answers: &[(NodeId, Answer)]) -> Next {
    let begun = answers.iter().filter_map(|(node, answer)| match answer {
        Answer::Begun(standing) => Some((node, standing)),
        _ => None,
    });
    let away: Vec<&str> = answers
        .iter()
        .filter(|(_, a)| *a == Answer::Away)
        .map(|(node, _)| node.as_str())
        .collect();
    let away = away.join(", ");
    let Some((_, newest)) = begun.clone().max_by_key(|(_, standing)| standing.term) else {
        return match away.as_str() {
            "" if memory == Memory::None => Next::Begin,
            "" => Next::Wait("no member has any data".into()),
            away => Next::Wait(format!(
                "{away} does not answer, and may have the group's data"
            )),
        };
    };
    // Only the leader itself is sure to know every member that ever took part.
    let leads = |(node, standing): &(&NodeId, &Standing)| {
        standing.term == newest.term && standing.leader.as_ref() == Some(*node)
    };
    let led = begun.clone().find(leads);
    if memory == Memory::None && led.is_some_and(|(_, standing)| !standing.known) {
        return Next::Begin;
    }
    if !away.is_empty() {
        return Next::Wait(format!(
            "every other member must answer, and {away} does not"
        ));
    }
    let Some((leader, _)) = led else {
        return Next::Wait("the group has no leader".into());
    };
    Next::Join {
        leader: leader.clone(),
        newest: newest.term,
    }
}

/// Makes sure that a member has its data before it starts, or that it may start without. Waits as
/// long as necessary.
pub async fn remember(
    options: &raft::Options,
    endpoint: &Arc<Endpoint>,
    key: &Arc<MasterKey>,
) -> anyhow::Result<()> {
    // Check first that the directory belongs to this node, before any other member is asked.
    raft::claim_data_dir(options)?;
    members::refuse_removed(options)?;
    let memory = raft::memory(options)?;
    if memory == Memory::Begun || Search::new(options)?.options().members.len() == 1 {
        return Ok(());
    }
    if memory == Memory::Behind {
        let promised = rebuild::promised(options)?.term;
        return tokio::select! {
            refilled = refill(options, endpoint, key) => refilled,
            never = answer_before_beginning(endpoint, promised) => match never {},
        };
    }
    tokio::select! {
        joined = join(options, memory, endpoint, key) => joined,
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
        reminders.spawn(async move {
            loop {
                sleep(SLOW_START).await;
                ask(&endpoint, &member).await;
            }
        });
    }
    Ok(reminders)
}

/// Why a member that is behind did not take another one's state.
#[derive(Debug, PartialEq, Eq)]
enum Untaken {
    /// It contains nothing that is missing here.
    NoMore,
    /// The other member is waiting for a state as well.
    Waits,
    Refused(String),
}

/// Whether a member that is behind has everything that the members have which answered.
fn has_all(answered: &[Untaken]) -> bool {
    answered.contains(&Untaken::NoMore)
        && !answered
            .iter()
            .any(|untaken| matches!(untaken, Untaken::Refused(_)))
}

/// Takes the state from the first member that provides it; the leader is asked first.
async fn refill(
    options: &raft::Options,
    endpoint: &Arc<Endpoint>,
    key: &Arc<MasterKey>,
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
            match take_state(options, endpoint, key, member).await? {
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
    let finish = move |aside: &raft::Options, state: &State, segments: &Segments| {
        ensure!(
            state.applied() == applied,
            "it is of entry {}, not of {applied}",
            state.applied()
        );
        rebuild::finish_refill(aside, state, term, promise, segments)
    };
    let made = copy(options, endpoint, rx, &from.node, move |given| {
        restore::join(given, &key, &aside, finish)
    })
    .await?;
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
                match take(options, endpoint, key, member, newest).await? {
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

/// Asks a member about the group.
async fn ask(endpoint: &Endpoint, member: &Member) -> Answer {
    for limit_ms in DIALS_MS {
        let asking = async {
            let (_connection, _, mut rx) =
                request(endpoint, member, RejoinRequest::Standing).await?;
            anyhow::Ok(rx.expect::<RejoinAnswer>().await?)
        };
        let limit = Instant::now() + Duration::from_millis(limit_ms);
        match timeout_at(limit, asking).await {
            Ok(Ok(RejoinAnswer::Standing { term: 0, .. })) => return Answer::None,
            Ok(Ok(RejoinAnswer::Standing {
                term,
                leader,
                known,
            })) => {
                return Answer::Begun(Standing {
                    term,
                    leader,
                    known,
                });
            }
            Ok(Ok(other)) => {
                log::warn!(node:% = member.node, answer:? = other; "a member sent an unexpected answer")
            }
            Ok(Err(error)) => {
                log::debug!(node:% = member.node, reason = format!("{error:#}"); "a member does not answer")
            }
            Err(_) => {}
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
    let finish = move |options: &raft::Options, state: &State, segments: &Segments| {
        rebuild::finish_joining(options, state, term, segments)
    };
    copy(options, endpoint, rx, &leader.node, move |given| {
        restore::join(given, &key, &own, finish)
    })
    .await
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
            connections.spawn(async move {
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
            });
        }
    }
}

/// What a started member needs to answer one that has not started.
#[derive(Clone)]
pub struct Giver {
    pub raft: Raft,
    pub store: blob::Store,
    pub key: Arc<MasterKey>,
    pub cluster: ClusterId,
    /// Only one transfer runs at a time, because each reads the whole state from disk.
    pub one: Arc<Semaphore>,
    pub sending: Sending,
}

impl Giver {
    /// Answers on a stream that `peer` opened with `Open::Rejoin`.
    pub async fn serve(
        &self,
        peer: &Identity,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        ensure!(
            self.raft.is_peer(&peer.node),
            "{peer} is no member of this group"
        );
        let peer = &peer.node;
        match timeout(REQUEST_LIMIT, rx.expect()).await?? {
            RejoinRequest::Standing => {
                let lead = self.raft.leadership().borrow().clone();
                // The other member trusts the leader's answer, so a leader first confirms that it
                // still leads and has applied everything that was committed.
                let sure = !lead.here || self.raft.read_index().await.is_ok();
                // A later life begins with a state that is in no log, so a member without data must
                // receive that state. After a change of members, it cannot know who voted at first.
                let known = self.raft.state().read(|state| {
                    state.starts_of(peer) > 0
                        || state.incarnation() > 1
                        || state.members().is_some()
                });
                if known {
                    self.raft.hold_log_for(peer);
                }
                let same = *self.raft.leadership().borrow() == lead;
                let leader = lead.leader.filter(|_| sure && same);
                tx.send(&RejoinAnswer::Standing {
                    term: lead.term,
                    leader,
                    known,
                })
                .await?;
            }
            RejoinRequest::Snapshot => match self.snapshot(peer).await {
                Ok((term, taking, place)) => {
                    tx.send(&RejoinAnswer::Snapshot { term }).await?;
                    self.give(peer, taking, place, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that had lost its data");
                }
                Err(reason) => {
                    tx.send(&RejoinAnswer::Refused {
                        reason: format!("{reason:#}"),
                    })
                    .await?
                }
            },
            RejoinRequest::State => match self.state().await {
                Ok((term, taking, place)) => {
                    tx.send(&RejoinAnswer::State {
                        applied: taking.applied(),
                        term,
                    })
                    .await?;
                    self.give(peer, taking, place, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that was away for too long, or lacks texts");
                }
                Err(reason) => {
                    tx.send(&RejoinAnswer::Refused {
                        reason: format!("{reason:#}"),
                    })
                    .await?
                }
            },
        }
        quic::finish(&mut tx);
        quic::stopped(&mut tx).await;
        Ok(())
    }

    async fn give(
        &self,
        peer: &NodeId,
        taking: Taking,
        place: impl Send + 'static,
        tx: &mut Sender,
    ) -> anyhow::Result<()> {
        let store = self.store.clone();
        let pieces = taking.start(store, move |_, _| drop(place));
        let report = |bytes| {
            self.sending.send_replace(Some((peer.clone(), bytes)));
        };
        let given = transfer::give(pieces, tx, report).await;
        self.sending.send_replace(None);
        if given.is_err() {
            // The receiver must not take a partial transfer for a complete one.
            quic::reset(tx);
        }
        given
    }

    /// Reads the state on disk, and the term of its last entry. This needs no quorum, because all
    /// of it was committed.
    async fn state(&self) -> anyhow::Result<(u64, Taking, impl Send + use<>)> {
        let place = self
            .one
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let taking = Taking::of(
            &self.raft,
            self.raft.on_disk(),
            &self.cluster,
            &self.key,
            false,
        )
        .await?;
        let taking = taking.with_trail_listed();
        let (raft, applied) = (self.raft.clone(), taking.applied());
        let term = tokio::task::spawn_blocking(move || raft.term_of(applied))
            .await
            .context("read the log")??;
        Ok((term, taking, place))
    }

    /// Commits an entry and reads the state at that entry or a later one. All entries since then
    /// are of the returned term.
    async fn snapshot(&self, peer: &NodeId) -> anyhow::Result<(u64, Taking, impl Send + use<>)> {
        let place = self
            .one
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let lead = self.raft.leadership().borrow().clone();
        ensure!(lead.here, "it does not lead");
        let reply = self
            .raft
            .propose(Command::Readmit { node: peer.clone() })
            .await?;
        ensure!(reply == Reply::Done, "the entry was refused: {reply:?}");
        let disk = self.raft.durable().await?;
        let taking = Taking::of(&self.raft, disk, &self.cluster, &self.key, false)
            .await?
            .with_trail_listed();
        // If this member has led in the same term all the time, the entries are of that term.
        ensure!(
            *self.raft.leadership().borrow() == lead,
            "it no longer leads"
        );
        Ok((lead.term, taking, place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers of c1, c2, …: `-` for none, `0` for no data, or a term. The term is followed by
    /// the number of the leader, and by `!` if that member knows the one that asks.
    fn answers(of: &[&str]) -> Vec<(NodeId, Answer)> {
        let node = |i: &str| NodeId::new(&format!("c{i}")).unwrap();
        let read = |text: &str| match text {
            "-" => Answer::Away,
            "0" => Answer::None,
            _ => {
                let (numbers, known) = (text.trim_end_matches('!'), text.ends_with('!'));
                let (term, leader) = numbers.split_once('/').unwrap();
                let leader = (!leader.is_empty()).then(|| node(leader));
                Answer::Begun(Standing {
                    term: term.parse().unwrap(),
                    leader,
                    known,
                })
            }
        };
        (1..)
            .zip(of)
            .map(|(i, text)| (node(&i.to_string()), read(text)))
            .collect()
    }

    fn check(memory: Memory, of: &[&str], expected: &str) {
        let said = match decide(memory, &answers(of)) {
            Next::Begin => "begin".to_owned(),
            Next::Wait(reason) => format!("wait: {reason}"),
            Next::Join { leader, newest } => format!("join {leader} {newest}"),
        };
        assert!(
            said.starts_with(expected),
            "{of:?}: {said}, expected {expected}"
        );
    }

    #[test]
    fn a_group_starts_when_all_members_answer_and_none_has_data() {
        check(Memory::None, &["0", "0"], "begin");
        check(Memory::Joining, &["0", "0"], "wait: no member has any data");
        // Two members that were replaced at the same time do not start without the third, which has
        // all the data.
        check(Memory::None, &["-", "0"], "wait: c1 does not answer");
        check(
            Memory::None,
            &["-", "-", "0", "-"],
            "wait: c1, c2, c4 does not answer",
        );
        check(Memory::None, &["5/!", "0"], "wait: the group has no leader");
    }

    #[test]
    fn a_member_that_is_behind_starts_with_its_own_data_if_no_other_has_more() {
        let refused = || Untaken::Refused("it is being sent to another member".into());
        assert!(has_all(&[Untaken::NoMore, Untaken::Waits]));
        assert!(
            !has_all(&[Untaken::NoMore, refused()]) && !has_all(&[Untaken::Waits]) && !has_all(&[])
        );
    }

    #[test]
    fn a_member_that_the_group_has_never_seen_starts() {
        check(Memory::None, &["7/1", "7/1"], "begin");
        check(Memory::None, &["7/1", "-"], "begin");
        check(Memory::None, &["7/1", "7/1!"], "begin");
        check(Memory::None, &["7/2", "-"], "wait: every other member");
        check(Memory::Joining, &["7/1", "7/1"], "join c1 7");
    }

    #[test]
    fn a_member_that_lost_its_data_needs_all_others_and_a_leader() {
        check(Memory::None, &["7/1!", "7/1!"], "join c1 7");
        check(Memory::None, &["7/1!", "7/1"], "join c1 7");
        check(
            Memory::None,
            &["7/1!", "-"],
            "wait: every other member must answer, and c2 does not",
        );
        check(
            Memory::None,
            &["7/!", "7/!"],
            "wait: the group has no leader",
        );
        check(
            Memory::None,
            &["8/!", "7/1!"],
            "wait: the group has no leader",
        );
        check(
            Memory::None,
            &["7/1!", "8/1!"],
            "wait: the group has no leader",
        );
        check(Memory::None, &["7/1", "8/2!"], "join c2 8");
        check(Memory::None, &["7/1!", "7/1!", "0", "7/1!"], "join c1 7");
    }
}
