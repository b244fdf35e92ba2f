//! The Raft node as a plain struct: inputs and ticks go in, effects come out. It uses no thread,
//! socket, disk or clock.
//!
//! Correctness depends on this order. The entries and hard state of a ready become one job for the
//! disk. Messages that promise something wait for that job; the leader's own messages promise
//! nothing and leave at once. Entries go to the applier only when they are committed and on this
//! node's disk.
//!
//! Two things differ from the crate's examples. First, a change of the commit index alone is not
//! written to disk, so that an idle node writes nothing; it is written with the next entries, or
//! when the state asks for it. Second, the answer to a heartbeat does not wait for entries that are
//! being written, unless the answer's term is being written as well. It promises nothing but the
//! term, and a slow fsync must not look like a dead follower.

mod changes;
mod flow;
mod promises;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use izar_state::cluster::members::{self, Membership};
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{ReadOnlyOption, ReadState, StateRole};

use super::compaction::{self, Voter};
use super::inbox::Inputs;
use super::log::{Log, Position};
use super::rejoining::Rejoining;
use super::strain::Strain;
use super::writer::Job;

/// Bytes of entries in one append; a single larger entry is allowed.
const APPEND_BYTES: u64 = 256 << 10;
/// Appends in flight to one follower. Unless single entries are larger than the limit above, they have
/// 32 MiB at most, half of what its queue holds.
const APPENDS_IN_FLIGHT: usize = 128;
/// Bytes of uncommitted entries. Beyond that, proposals are dropped until the followers keep up;
/// their proposers send them again.
const UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Bytes of committed entries that go to the applier at once.
const COMMITTED_BYTES: u64 = 4 << 20;
/// A follower that was silent for this many ticks counts as away: 5 s at 20 ms per tick, which is
/// at least 25 heartbeats of a quiet group.
const AWAY_TICKS: usize = 250;
/// A group is quiet after this many ticks with nothing but heartbeats: 5 s at 20 ms per tick. A
/// quiet leader sends only every other heartbeat, which halves the work of an idle node. A group
/// with anything to lose is never quiet.
const QUIET_TICKS: usize = 250;
/// Heartbeats that a quiet leader must still send within the shortest election timeout.
const QUIET_BEATS: usize = 2;

/// The group's timeouts, in ticks.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
}

impl Times {
    /// The ticks of silence after which a member campaigns; `rank` is its place among the voters.
    ///
    /// Each member has its own range, so votes hardly ever split, and a long timeout still gives a quick
    /// failover. The first range begins a little late, because the others refuse to vote before
    /// `election_ticks`.
    fn election_timeout(self, rank: usize) -> Range<usize> {
        let width = (self.election_ticks / 8).max(2);
        let start = self.election_ticks + 2 + rank * width;
        start..start + width - 1
    }
}

/// The current leader, by Raft's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lead {
    /// 0 if this node knows no leader.
    pub leader: u64,
    pub term: u64,
    pub here: bool,
}

/// What the caller must do after a step, in this order.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send at once.
    pub messages: Vec<Message>,
    /// Jobs for the disk, in order.
    pub jobs: Vec<Job>,
    /// Entries for the applier, in order.
    pub committed: Vec<Entry>,
    /// Answers to read-index requests.
    pub reads: Vec<ReadState>,
    /// Set only when it changed.
    pub lead: Option<Lead>,
    /// Index through which the log is no longer needed, if that is worth a `CompactLog`.
    pub compactable: Option<u64>,
    /// Index through which every voter has the log on disk. Only a leader knows it.
    pub replicated: Option<u64>,
    /// Whether the leader's log no longer reaches back to what this node has.
    pub behind: bool,
    /// An entry that this member has acknowledged to the leader, but does not have.
    pub forgotten: Option<u64>,
}

/// One member of the group.
pub struct Node {
    raw: raft::RawNode<Log>,
    hard_state: HardState,
    /// Whether the hard state changed since it was last given to the disk.
    unlogged: bool,
    /// Number of the last ready that was given to the disk.
    submitted: u64,
    /// Number of the last ready that is on disk.
    persisted: u64,
    /// Number of the last ready that changed term or vote.
    term_changed: u64,
    applied: u64,
    lead: Lead,
    proposed_compaction: u64,
    /// The last purge that was given to the disk.
    purged: u64,
    times: Times,
    strain: Strain,
    /// Bytes of the log that are kept for members that are away.
    log_bytes: u64,
    /// For each follower, the ticks since it was last heard.
    silent: BTreeMap<u64, usize>,
    rejoining: Rejoining,
    /// Ticks since anything but a heartbeat happened.
    quiet: usize,
    /// Whether the last heartbeat was left out.
    left_out: bool,
    /// The version of the list by which votes are counted.
    members_version: u64,
    /// This member's place among the voters.
    rank: usize,
    /// See [`Inputs::floor`].
    floor: Position,
    /// A term, and the index through which its leader counts on this member.
    acknowledged: (u64, u64),
    /// The highest commit index that a leader has named.
    announced: u64,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("lead", &self.lead)
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Starts from an opened log. `applied` is the index that the state has on disk, and `members` its
    /// list, which replaces the log's voters.
    pub fn new(
        id: u64,
        log: Log,
        applied: u64,
        members: Option<&Membership>,
        times: Times,
        log_bytes: u64,
    ) -> anyhow::Result<Self> {
        let voters = raft::Storage::initial_state(&log)?.conf_state.voters;
        let last_rank = voters
            .len()
            .max(members.map_or(0, |list| list.members.len()))
            .max(members::LIMIT);
        let config = raft::Config {
            id,
            min_election_tick: times.election_timeout(0).start,
            max_election_tick: times.election_timeout(last_rank).end,
            election_tick: times.election_ticks,
            heartbeat_tick: times.heartbeat_ticks,
            applied,
            max_size_per_msg: APPEND_BYTES,
            max_inflight_msgs: APPENDS_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // Proposals are already batched. The crate's own batching of appends has no limit: it
            // would put everything that a lagging follower misses into one message.
            batch_append: false,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: COMMITTED_BYTES,
            ..raft::Config::default()
        };
        let raw = raft::RawNode::new(&config, log, &super::logger::logger())?;
        let hard_state = raw.raft.hard_state();
        let mut node = Self {
            raw,
            hard_state,
            unlogged: false,
            submitted: 0,
            persisted: 0,
            term_changed: 0,
            applied,
            lead: Lead::default(),
            proposed_compaction: 0,
            purged: 0,
            times,
            strain: Strain::new(times.election_ticks, times.heartbeat_ticks),
            log_bytes,
            silent: BTreeMap::new(),
            rejoining: Rejoining::default(),
            quiet: 0,
            left_out: false,
            members_version: 0,
            floor: Position::default(),
            acknowledged: (0, 0),
            announced: 0,
            rank: voters.iter().filter(|voter| **voter < id).count(),
        };
        if let Some(list) = members {
            node.set_members(list);
        }
        if node.is_only_voter() {
            // It need not wait for an election timeout.
            node.raw.campaign()?;
        }
        node.stagger_election();
        Ok(node)
    }

    /// Returns the number of ticks until a timeout can expire. Until then, this node need not be
    /// woken for the sake of time.
    pub fn ticks_to_wait(&self) -> usize {
        let raft = &self.raw.raft;
        let due = match raft.state {
            StateRole::Leader => {
                let beat = raft
                    .heartbeat_timeout()
                    .saturating_sub(raft.heartbeat_elapsed());
                beat.min(
                    raft.election_timeout()
                        .saturating_sub(raft.election_elapsed),
                )
            }
            _ => raft
                .randomized_election_timeout()
                .saturating_sub(raft.election_elapsed),
        };
        due.max(1)
    }

    /// Takes the inputs and the ticks that have passed, at most `ticks_to_wait`, and returns what
    /// to do.
    pub fn step(&mut self, inputs: Inputs, ticks: usize) -> Effects {
        let mut effects = Effects::default();
        self.floor = self.floor.max(inputs.floor);
        if inputs.was_suspended {
            self.strain.excuse(2 * self.times.election_ticks);
        }
        let (inputs, ticks) = match inputs.abstains {
            true => (self.abstain(inputs), 0),
            false => (inputs, ticks),
        };
        // No timeout can expire before the last tick. That one comes after the messages, so that a
        // heartbeat that has already arrived still counts.
        for _ in 1..ticks {
            self.tick();
        }
        self.quiet = if inputs.proposals.is_empty() && inputs.read.is_none() {
            self.quiet + ticks
        } else {
            0
        };
        // This node's own progress comes first, because a peer's answer may depend on it.
        self.progress(&inputs, &mut effects);
        for message in inputs.urgent.into_iter().chain(inputs.bulk) {
            let Some(message) = self.screen(message, &mut effects) else {
                continue;
            };
            let Some(message) = self.on_log_beginning(message, &mut effects) else {
                continue;
            };
            if let MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse = message.msg_type
            {
                self.strain.hear(message.from, message.term);
            }
            // The crate would pass these on under their sender's name, which the leader refuses. The
            // sender asks again when it learns who leads.
            let needs_leader = matches!(
                message.msg_type,
                MessageType::MsgReadIndex | MessageType::MsgTransferLeader
            );
            if needs_leader && self.raw.raft.state != StateRole::Leader {
                continue;
            }
            if let Err(error) = self.receive(message) {
                log::debug!(error:%; "raft refused a message");
            }
        }
        self.rejoining.tick(ticks);
        for peer in inputs.rejoining {
            self.rejoining.renew(peer);
        }
        for peer in inputs.unreachable {
            self.raw.report_unreachable(peer);
        }
        for batch in inputs.proposals {
            self.propose(batch);
        }
        if let Some((batch, list)) = inputs.change {
            self.propose_change(batch, &list);
        }
        if let Some(context) = inputs.read {
            self.raw.read_index(context);
        }
        if !inputs.hand_over.is_empty() {
            self.hand_over(&inputs.hand_over);
        }
        if ticks > 0 {
            self.tick();
        }
        self.withhold_campaign();
        while self.raw.has_ready() {
            self.ready(&mut effects);
        }
        self.send_log_beginning(&mut effects);
        self.thin_heartbeats(&mut effects);
        if inputs.log_commit && self.unlogged {
            self.unlogged = false;
            effects.jobs.push(Job {
                hard_state: Some(self.hard_state.clone()),
                ..Job::default()
            });
        }
        self.notice_lead(&mut effects);
        self.stagger_election();
        let term = self.raw.raft.term;
        let commits = effects.committed.last().is_some_and(|it| it.term == term);
        self.strain.see_term(term, commits);
        if ticks > 0 {
            self.notice_compaction(ticks, &mut effects);
        }
        effects
    }

    /// Returns what must still be written before this node stops.
    pub fn last_job(&mut self) -> Option<Job> {
        let hard_state = Some(self.hard_state.clone());
        std::mem::take(&mut self.unlogged).then(|| Job {
            hard_state,
            ..Job::default()
        })
    }

    fn is_only_voter(&self) -> bool {
        self.raw.raft.promotable() && self.raw.raft.prs().is_singleton()
    }

    fn tick(&mut self) {
        // The last voter wins at once, and the crate expects a new leader's log to be on disk.
        let raft = &self.raw.raft;
        let is_writing = raft.raft_log.persisted < raft.raft_log.last_index();
        if is_writing && raft.state != StateRole::Leader && self.is_only_voter() {
            return;
        }
        // A hand-over blocks proposals until this clock ends it.
        if !self.strain.tick() && self.raw.raft.lead_transferee.is_none() {
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_sub(1);
        }
        self.raw.tick();
    }

    fn progress(&mut self, inputs: &Inputs, effects: &mut Effects) {
        if inputs.persisted > self.persisted {
            self.persisted = inputs.persisted;
            self.raw.on_persist_ready(inputs.persisted);
            let persisted = self.raw.raft.raft_log.persisted;
            self.raw.mut_store().evict(persisted);
        }
        if let Some(list) = &inputs.members {
            self.set_members(list);
        }
        if inputs.applied > self.applied {
            self.applied = inputs.applied;
            self.raw.advance_apply_to(inputs.applied);
        }
        let through = inputs.compact.min(self.applied);
        if let Some(truncated) = self.raw.mut_store().compact(through) {
            effects.jobs.push(Job {
                truncated: Some(truncated),
                ..Job::default()
            });
        }
        if inputs.purge > self.purged && inputs.purge <= through {
            self.purged = inputs.purge;
            effects.jobs.push(Job {
                purge: inputs.purge,
                ..Job::default()
            });
        }
    }

    /// Tells voters that need dropped entries where the log begins.
    fn send_log_beginning(&mut self, effects: &mut Effects) {
        let behind = self.raw.mut_store().take_behind();
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        let (begins, raft) = (self.raw.store().truncated(), &self.raw.raft);
        effects
            .messages
            .extend(behind.into_iter().map(|to| Message {
                msg_type: MessageType::MsgSnapshot,
                to,
                from: raft.id,
                term: raft.term,
                index: begins.index,
                log_term: begins.term,
                commit: begins.index,
                ..Message::default()
            }));
    }

    /// Handles a leader's message about where its log begins, and passes all others on. If this
    /// node has that entry, it acknowledges it, because it may have received the state since. If
    /// not, it must take the state from another member.
    fn on_log_beginning(&self, mut message: Message, effects: &mut Effects) -> Option<Message> {
        if message.msg_type != MessageType::MsgSnapshot {
            return Some(message);
        }
        let log = &self.raw.raft.raft_log;
        if message.term < self.raw.raft.term {
            return None;
        }
        if message.index <= log.committed || log.term(message.index) == Ok(message.log_term) {
            message.msg_type = MessageType::MsgAppend;
            return Some(message);
        }
        effects.behind = true;
        None
    }

    /// Only a leader proposes. If a follower passed a proposal on, it could take effect twice, or
    /// its outcome could remain unknown.
    fn propose(&mut self, batch: Bytes) {
        if self.raw.raft.state != StateRole::Leader {
            log::debug!("dropped a proposal: this node is not the leader");
            return;
        }
        if let Err(error) = self.raw.propose(Vec::new(), batch.into()) {
            log::debug!(error:%; "raft dropped a proposal");
        }
    }

    /// Hands leadership to the most advanced of these followers: it is asked to start an election
    /// at once, without waiting for a timeout. Until then, proposals are dropped; they are sent
    /// again to the new leader.
    fn hand_over(&mut self, to: &BTreeSet<u64>) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        let voters = self.voters();
        let others = raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != raft.id && to.contains(id) && voters.contains(id));
        let best = others
            .max_by_key(|(_, progress)| (progress.recent_active, progress.matched))
            .map(|(id, _)| *id);
        if let Some(id) = best {
            self.raw.transfer_leader(id);
        }
    }

    fn ready(&mut self, effects: &mut Effects) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let mut leading = ready.take_messages();
        effects.committed.extend(ready.take_committed_entries());
        effects.reads.extend(ready.take_read_states());
        let mut held = ready.take_persisted_messages();
        let entries = ready.take_entries();
        assert!(
            ready.snapshot().is_empty(),
            "`on_log_beginning` handles every snapshot message"
        );
        if let Some(hard_state) = ready.hs() {
            if (hard_state.term, hard_state.vote) != (self.hard_state.term, self.hard_state.vote) {
                self.term_changed = number;
            }
            self.hard_state = hard_state.clone();
            self.unlogged = true;
        }
        // A single voter leads before its term is on disk. After a crash it would use that term again, for
        // other entries than a learner has.
        match self.persisted >= self.term_changed {
            true => effects.messages.append(&mut leading),
            false => held.append(&mut leading),
        }
        let must_write = ready.must_sync();
        self.raw.mut_store().append(&entries);
        self.raw.advance_append_async(ready);
        if must_write {
            let hard_state = std::mem::take(&mut self.unlogged).then(|| self.hard_state.clone());
            self.submit(
                effects,
                Job {
                    number,
                    entries,
                    hard_state,
                    messages: held,
                    ..Job::default()
                },
            );
        } else if self.persisted >= self.submitted {
            // There is nothing to write, so there is nothing to wait for.
            self.submitted = number;
            self.persisted = number;
            self.raw.on_persist_ready(number);
            effects.messages.append(&mut held);
        } else if !held.is_empty() {
            let term_is_durable = self.persisted >= self.term_changed;
            let harmless =
                |m: &Message| term_is_durable && m.msg_type == MessageType::MsgHeartbeatResponse;
            let (now, later): (Vec<_>, Vec<_>) = held.into_iter().partition(harmless);
            effects.messages.extend(now);
            self.submit(
                effects,
                Job {
                    number,
                    messages: later,
                    ..Job::default()
                },
            );
        }
    }

    fn submit(&mut self, effects: &mut Effects, job: Job) {
        self.submitted = job.number;
        effects.jobs.push(job);
    }

    /// Leaves out every other heartbeat of a quiet group, except for one that carries a read-index
    /// request.
    fn thin_heartbeats(&mut self, effects: &mut Effects) {
        if !(effects.committed.is_empty() && effects.jobs.is_empty() && effects.reads.is_empty()) {
            self.quiet = 0;
        }
        let plain = |m: &Message| m.msg_type == MessageType::MsgHeartbeat && m.context.is_empty();
        let room = self.times.election_ticks >= (2 * QUIET_BEATS + 1) * self.times.heartbeat_ticks;
        if self.quiet < QUIET_TICKS || !room || !effects.messages.iter().any(plain) {
            return;
        }
        self.left_out = !self.left_out;
        if self.left_out {
            effects.messages.retain(|m| !plain(m));
        }
    }

    fn notice_lead(&mut self, effects: &mut Effects) {
        let raft = &self.raw.raft;
        let lead = Lead {
            leader: raft.leader_id,
            term: raft.term,
            here: raft.state == StateRole::Leader,
        };
        if lead != self.lead {
            self.lead = lead;
            effects.lead = Some(lead);
        }
    }

    fn notice_compaction(&mut self, ticks: usize, effects: &mut Effects) {
        if !self.lead.here {
            return self.silent.clear();
        }
        let progress = self.raw.raft.prs();
        // Learners count too: they need the log, and must not keep what is erased.
        let voters: Vec<Voter> = progress
            .iter()
            .map(|(id, progress)| {
                let silent = self.silent.entry(*id).or_default();
                // The crate resets this with every election timeout, within which several
                // heartbeats are answered.
                let heard = progress.recent_active || *id == self.raw.raft.id;
                *silent = if heard { 0 } else { *silent + ticks };
                let voter = Voter {
                    matched: progress.matched,
                    away: *silent >= AWAY_TICKS,
                };
                self.rejoining.observe(*id, voter, self.applied);
                voter
            })
            .collect();
        effects.replicated = voters.iter().map(|voter| voter.matched).min();
        let held = self.raw.store().held();
        if self.rejoining.holds(held.bytes, self.log_bytes) {
            return;
        }
        let held = compaction::Held {
            dropping: self.proposed_compaction,
            ..held
        };
        if let Some(through) = compaction::through(held, self.applied, &voters, self.log_bytes) {
            self.proposed_compaction = through;
            effects.compactable = Some(through);
        }
    }
}

#[cfg(test)]
mod tests;
