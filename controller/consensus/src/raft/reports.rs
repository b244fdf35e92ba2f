//! What members regularly tell each other besides Raft's messages: how far their logs are, what they know
//! of the other one's past, the room on their disks, the names of their secrets, and how fit they are to lead.
//!
//! An exchange carries a report each way, so a member that starts and its peers learn of each other at
//! once. It takes part in Raft after the leader or all peers have answered, or after a short wait, so any
//! majority can start. All of this is soft state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future;
use izar_common::id::{Hash, NodeId, Role};
use izar_common::quic::{self, Connection, Endpoint, Profile, Receiver, Sender};
use izar_common::wire::handshake::Open;
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::old_copy::known_starts;
use super::room::Spare;
use super::terms::life_of;
use super::{Member, Options, Position, Raft};

/// The time between two exchanges that one member begins with another.
const EVERY: Duration = Duration::from_secs(2);
/// The same while much data is being stored.
const HURRIED: Duration = Duration::from_millis(100);
/// How long connecting may take, and an exchange.
const LIMIT: Duration = Duration::from_secs(3);
/// A member whose last report is older counts as unreachable.
const VALID_FOR: Duration = Duration::from_secs(15);

/// A report as JSON, so that versions can add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportFrame(pub String);
impl Wire for ReportFrame {
    const TYPE: u16 = 58;
    /// Each tenant can have a disk of its own.
    const LIMIT: usize = 8 << 20;
}

/// What one member tells another.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub reach: Reach,
    pub leads: bool,
    pub applied: u64,
    pub members_version: u64,
    /// The newest start of the receiver that the sender's state knows.
    pub your_starts: u64,
    /// The last entry that the receiver has reported as applied, and so had on its disk.
    pub your_applied: u64,
    pub room: Vec<Spare>,
    pub secrets: Option<Secrets>,
    /// The sender's start has failed. Only `secrets` is set.
    pub has_failed: bool,
    /// Older versions neither send nor read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fitness: Option<Fitness>,
}

/// How well a member would do a leader's work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fitness {
    /// It serves, keeps up with the log, and would not hand over at once.
    pub can_lead: bool,
    /// How many agents it hears.
    pub agents: usize,
    pub reaches_partner: bool,
    /// How many members it cannot reach.
    pub missing_peers: usize,
}

/// How far a member's log is.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Reach {
    pub term: u64,
    /// The last entry on its disk.
    pub stored: Position,
    pub committed: Position,
    /// The highest index that it knows to be committed, even if it lacks the entry.
    pub announced: u64,
}

/// The public names of a controller's current secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    pub pepper: Hash,
    pub master_key: String,
}

/// What this member reports, and what it has heard.
#[derive(Debug)]
pub struct Reports {
    known: Mutex<Known>,
    hurry: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Known {
    reach: Reach,
    secrets: Option<Secrets>,
    fitness: Fitness,
    /// No log that is behind this position may be elected.
    floor: Position,
    /// Until when a member that has just started waits for reports.
    waits_until: Option<Instant>,
    /// Without a leader, no proposal of this start has left.
    has_had_leader: bool,
    /// By Raft's number. A peer of an older version has an empty report.
    peers: BTreeMap<u64, (Instant, Arc<Report>)>,
}

/// Why there is no report.
pub(super) enum Unanswered {
    OldVersion,
    Away,
}

impl Reports {
    /// `wait` is how long this member waits for the first reports, at most.
    pub(super) fn new(reach: Reach, floor: Position, wait: Duration) -> Self {
        let waits_until = Some(Instant::now() + wait.min(LIMIT));
        Self {
            known: Mutex::new(Known {
                reach,
                floor,
                waits_until,
                ..Known::default()
            }),
            hurry: watch::Sender::new(()),
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.known()
            .waits_until
            .is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn floor(&self) -> Position {
        self.known().floor
    }

    pub(super) fn reach(&self) -> Reach {
        self.known().reach
    }

    /// The raft loop calls this before it acts on a step.
    pub(super) fn set_reach(&self, reach: Reach, has_leader: bool) {
        let mut known = self.known();
        known.reach = reach;
        known.has_had_leader |= has_leader;
    }

    /// Has the next exchanges take place soon.
    pub(super) fn hurry(&self) {
        self.hurry.send_replace(());
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known
            .lock()
            .expect("no panic while the reports are held")
    }
}

impl Raft {
    /// Sets the names of the secrets that this member reports.
    pub fn report_secrets(&self, secrets: Secrets) {
        self.reports.known().secrets = Some(secrets);
        self.reports.hurry();
    }

    /// Sets the fitness that this member reports.
    pub fn report_fitness(&self, fitness: Fitness) {
        self.reports.known().fitness = fitness;
    }

    /// The reports of the peers that can be reached, and of those whose last start has failed.
    pub fn peer_reports(&self) -> Vec<(NodeId, Arc<Report>)> {
        let (members, known) = (self.net.members(), self.reports.known());
        let valid = known
            .peers
            .iter()
            .filter(|(_, (at, report))| report.has_failed || at.elapsed() < VALID_FOR);
        valid
            .filter_map(|(id, (_, report))| {
                Some((members.by_id(*id)?.node.clone(), report.clone()))
            })
            .collect()
    }

    /// Answers on a stream that `peer` opened with `Open::Report`.
    pub async fn serve_report(
        &self,
        peer: &NodeId,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        let id = self
            .net
            .id_of(peer)
            .with_context(|| format!("{peer} is no member of this group"))?;
        let theirs = timeout(LIMIT, receive(&mut rx)).await??;
        self.hear(id, peer, theirs);
        send(&self.report_for(id, peer).await, &mut tx).await
    }

    async fn report_for(&self, id: u64, peer: &NodeId) -> Report {
        let room = self.measure_room().await;
        let (applied, your_starts) = self
            .state
            .read(|state| (state.applied(), known_starts(state, peer)));
        let (leads, members_version) = (self.leadership.borrow().here, self.members().version);
        let known = self.reports.known();
        Report {
            reach: known.reach,
            leads,
            applied,
            members_version,
            your_starts,
            your_applied: known.peers.get(&id).map_or(0, |(_, last)| last.applied),
            room,
            secrets: known.secrets.clone(),
            has_failed: false,
            fitness: Some(known.fitness),
        }
    }

    fn hear(&self, id: u64, peer: &NodeId, mut report: Report) {
        let members = self.net.members();
        let mut known = self.reports.known();
        if !report.has_failed && life_of(report.reach.term) != life_of(known.reach.term) {
            // The numbers of another life mean nothing here.
            report = Report::default();
        }
        // A recovery already covers all that a peer can remember.
        if self.old_copy.promises().is_none()
            && let Some(evidence) = known.contradiction(&report, self.origin.incarnation)
        {
            self.old_copy.notice(format!("{peer} {evidence}"));
        }
        known.floor = known.floor.max(report.reach.committed);

        let leads = report.leads;
        if let Some((_, last)) = known.peers.get(&id) {
            report.applied = report.applied.max(last.applied);
        }
        known.peers.insert(id, (Instant::now(), Arc::new(report)));
        known.peers.retain(|id, _| members.by_id(*id).is_some());
        if leads || known.peers.len() + 1 >= members.members.len() {
            known.waits_until = None;
        }
    }
}

impl Known {
    /// What a report proves this member to have forgotten, in its start of number `start`.
    fn contradiction(&self, report: &Report, start: u64) -> Option<String> {
        let Report {
            your_starts,
            your_applied,
            ..
        } = *report;
        if your_starts > start || (your_starts == start && !self.has_had_leader) {
            return Some(format!(
                "already knows start {your_starts} of this controller, and this is start {start}"
            ));
        }
        let last = self.reach.stored.index;
        (your_applied > last).then(|| {
            format!("has seen this controller at entry {your_applied}, but its log ends at {last}")
        })
    }
}

/// Tells the other members with which secrets this one has failed to start, so that they can raise an alert.
pub async fn report_failed_start(options: &Options, endpoint: &Endpoint, secrets: Secrets) {
    let report = &Report {
        secrets: Some(secrets),
        has_failed: true,
        ..Report::default()
    };
    let mut others = options.members.clone();
    others.retain(|member| member.node != options.node);
    let told = others
        .iter()
        .map(|member| async move { call(&connect(endpoint, member).await?, report).await });
    future::join_all(told).await;
}

/// Exchanges reports with every peer. Cancellation-safe.
pub(super) async fn run(raft: Raft) {
    let mut lists = raft.watch_members();
    loop {
        let peers = raft.peers();
        let all = peers.iter().map(|peer| keep_exchanging(&raft, peer));
        tokio::select! {
            _ = future::join_all(all), if !peers.is_empty() => {}
            _ = lists.changed() => {}
        }
    }
}

async fn keep_exchanging(raft: &Raft, peer: &Member) {
    let mut hurry = raft.reports.hurry.subscribe();
    let Some(mut connections) = raft.net.connection(&peer.node) else {
        return;
    };
    loop {
        match exchange(raft, peer).await {
            Ok(report) => raft.hear(peer.id, &peer.node, report),
            Err(Unanswered::OldVersion) => raft.hear(peer.id, &peer.node, Report::default()),
            Err(Unanswered::Away) => {}
        }
        // A new connection may lead to a new process, which must be heard before Raft relies on it.
        let due = async {
            tokio::select! {
                _ = hurry.changed() => {}
                Ok(()) = connections.changed() => {}
            }
        };
        let _ = tokio::join!(sleep(HURRIED), timeout(EVERY, due));
    }
}

/// Sends a report to a peer, and returns its own.
pub(super) async fn exchange(raft: &Raft, peer: &Member) -> Result<Report, Unanswered> {
    let connected = timeout(LIMIT, raft.connection_to(&peer.node)).await;
    let connection = connected.ok().flatten().ok_or(Unanswered::Away)?;
    call(&connection, &raft.report_for(peer.id, &peer.node).await).await
}

async fn connect(endpoint: &Endpoint, peer: &Member) -> Result<Connection, Unanswered> {
    let connecting = endpoint.connect(
        peer.address,
        Role::Controller,
        Some(&peer.node),
        Profile::Requests,
    );
    let connected = timeout(LIMIT, connecting).await;
    connected.ok().and_then(Result::ok).ok_or(Unanswered::Away)
}

async fn call(connection: &Connection, own: &Report) -> Result<Report, Unanswered> {
    if connection.level() < level::THIRD {
        return Err(Unanswered::OldVersion);
    }
    let calling = async {
        let (mut tx, mut rx) = connection.open_bi(Open::Report).await?;
        send(own, &mut tx).await?;
        receive(&mut rx).await
    };
    let answer = timeout(LIMIT, calling).await;
    answer.ok().and_then(Result::ok).ok_or(Unanswered::Away)
}

async fn send(report: &Report, tx: &mut Sender) -> anyhow::Result<()> {
    tx.send(&ReportFrame(serde_json::to_string(report)?))
        .await?;
    quic::finish(tx);
    Ok(())
}

async fn receive(rx: &mut Receiver) -> anyhow::Result<Report> {
    let ReportFrame(json) = rx.expect().await?;
    Ok(serde_json::from_str(&json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_knows_this_start_or_a_longer_log_proves_an_old_copy() {
        let is_old = |your_starts, your_applied, has_had_leader| {
            let mut known = Known {
                has_had_leader,
                ..Known::default()
            };
            known.reach.stored.index = 40;
            let report = Report {
                your_starts,
                your_applied,
                ..Report::default()
            };
            known.contradiction(&report, 5).is_some()
        };
        assert!(!is_old(4, 40, false), "an ordinary restart");
        assert!(!is_old(5, 40, true), "this start has proposed");
        assert!(is_old(4, 41, false), "a copy from the last run");
        assert!(is_old(5, 0, false), "one start old");
        assert!(is_old(7, 0, true), "three starts old");
    }
}
