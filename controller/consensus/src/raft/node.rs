//! The Raft node as a plain struct around the `RawNode` of raft-rs: inputs and ticks go in, effects come out. It uses
//! no thread, socket, disk or clock.
//!
//! Correctness depends on this order. The entries and hard state of a `Ready` become one `LogWrite`. Votes and
//! acknowledgements are sent only after that write is persisted; the leader's appends and heartbeats promise nothing
//! and are sent at once. Entries go to the applier only when they are committed and persisted on this node.
//!
//! Two things differ from the examples of raft-rs. First, a change of the commit index alone is not persisted, so that
//! an idle node writes nothing; it is written with the next entries, or when the flusher requests it. Second, a
//! heartbeat response does not wait for entries that are being written, unless its term is being written as well. It
//! promises nothing but the term, and a slow fsync must not look like a dead follower.

mod conf_change;
mod flow_control;
mod rollback_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use izar_state::cluster::members::{self, RaftMembership};
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{ReadOnlyOption, ReadState, StateRole};

use super::compaction::{self, MemberProgress};
use super::compaction_holds::CompactionHolds;
use super::election_throttle::ElectionClockThrottle;
use super::inbox::RaftStepInputs;
use super::log::{LogPosition, RaftLogStorage};
use super::log_writer::LogWrite;

/// Bytes of entries in one append; a single larger entry is allowed.
const MAX_APPEND_BYTES: u64 = 256 << 10;
/// Appends in flight to one follower. Unless single entries are larger than `MAX_APPEND_BYTES`, they have 32 MiB at
/// most, half of what the follower's outbox holds.
const MAX_IN_FLIGHT_APPENDS: usize = 128;
/// Bytes of uncommitted entries. Beyond that, proposals are dropped until the followers keep up;
/// their proposers send them again.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Bytes of committed entries that go to the applier at once.
const MAX_COMMITTED_BYTES_PER_READY: u64 = 4 << 20;
/// A follower that was silent for this many ticks counts as unreachable: 5 s at 20 ms per tick, which is at least 25
/// heartbeats of an idle group.
const UNREACHABLE_AFTER_TICKS: usize = 250;
/// A group is idle after this many ticks with nothing but heartbeats: 5 s at 20 ms per tick. An idle leader sends only
/// every other heartbeat, which halves the work of an idle node. A group with proposals or reads in progress is never
/// idle.
const RAFT_GROUP_IDLE_AFTER_TICKS: usize = 250;
/// Heartbeats that an idle leader must still send within the shortest election timeout.
const MIN_HEARTBEATS_PER_TIMEOUT: usize = 2;

/// The group's timeouts, in ticks.
#[derive(Debug, Clone, Copy)]
pub struct RaftTimeouts {
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
}

impl RaftTimeouts {
    /// The ticks of silence after which a member campaigns. `rank` is its position among the voters, sorted by id.
    ///
    /// Each member has its own range, so votes hardly ever split, and a long timeout still gives a quick
    /// failover. The first range begins a little late, because the others refuse to vote before
    /// `election_ticks`.
    fn election_timeout_range(self, rank: usize) -> Range<usize> {
        let width = (self.election_ticks / 8).max(2);
        let start = self.election_ticks + 2 + rank * width;
        start..start + width - 1
    }
}

/// The current leader and term, as this node knows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaderAndTerm {
    /// The leader's Raft id; 0 if this node knows no leader.
    pub leader_id: u64,
    pub term: u64,
    pub is_leader: bool,
}

/// What the caller must do after a step, in this order.
#[derive(Debug, Default)]
pub struct RaftStepOutputs {
    /// Messages to send at once.
    pub messages: Vec<Message>,
    /// Writes for the log writer, in order.
    pub log_writes: Vec<LogWrite>,
    /// Entries for the applier, in order.
    pub committed_entries: Vec<Entry>,
    /// Responses to read-index requests.
    pub read_states: Vec<ReadState>,
    /// Set only when the leader or the term has changed.
    pub leader_change: Option<LeaderAndTerm>,
    /// Index through which the leader should propose a `CompactLog`, if that is worth an entry.
    pub compaction_proposal: Option<u64>,
    /// Index through which every member has persisted the log. Only a leader knows it.
    pub replicated_index: Option<u64>,
    /// Whether the leader has compacted entries that this node needs.
    pub needs_snapshot: bool,
    /// An entry that this member has acknowledged to the leader, but does not have: evidence of a rollback.
    pub lost_acknowledged_index: Option<u64>,
}

/// The Raft state machine of one member.
pub struct RaftNode {
    raw_node: raft::RawNode<RaftLogStorage>,
    hard_state: HardState,
    /// Whether the hard state has changed since it was last submitted to the log writer.
    is_hard_state_dirty: bool,
    /// Number of the last `Ready` that was submitted to the log writer.
    submitted_ready: u64,
    /// Number of the last `Ready` that is persisted.
    persisted_ready: u64,
    /// Number of the last `Ready` that changed term or vote.
    last_term_or_vote_ready: u64,
    applied_index: u64,
    known_leader: LeaderAndTerm,
    proposed_compactable_index: u64,
    /// The index of the last purge that was submitted to the log writer.
    submitted_secure_purge_index: u64,
    timeouts: RaftTimeouts,
    election_throttle: ElectionClockThrottle,
    /// Bytes of the log that are retained for unreachable members.
    max_log_bytes: u64,
    /// For each follower, the ticks since it was last active.
    silent_ticks: BTreeMap<u64, usize>,
    compaction_holds: CompactionHolds,
    /// Ticks since anything but a heartbeat happened.
    idle_ticks: usize,
    /// Whether the last heartbeat was skipped.
    skipped_last_heartbeat: bool,
    /// The version of the membership by which votes are counted.
    membership_version: u64,
    /// This member's position among the voters, sorted by id.
    voter_rank: usize,
    /// See [`RaftStepInputs::min_candidate_log_end`].
    min_candidate_log_end: LogPosition,
    acknowledged_to_leader: IndexAckedToLeader,
    /// The highest commit index that a leader has announced, even if this log lacks the entry.
    announced_commit_index: u64,
}

/// The leader of `term` holds this member's acknowledgements through `index`.
#[derive(Clone, Copy, Default)]
struct IndexAckedToLeader {
    term: u64,
    index: u64,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode")
            .field("known_leader", &self.known_leader)
            .field("applied_index", &self.applied_index)
            .finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Starts from an opened log. `applied_index` and `membership` are those of the state on disk. The membership
    /// replaces the log's voters.
    pub fn new(
        id: u64,
        log: RaftLogStorage,
        applied_index: u64,
        membership: Option<&RaftMembership>,
        timeouts: RaftTimeouts,
        max_log_bytes: u64,
    ) -> anyhow::Result<Self> {
        let voters = raft::Storage::initial_state(&log)?.conf_state.voters;
        let last_rank = voters
            .len()
            .max(membership.map_or(0, |applied_membership| applied_membership.members.len()))
            .max(members::MAX_CONTROLLERS);
        let config = raft::Config {
            id,
            min_election_tick: timeouts.election_timeout_range(0).start,
            max_election_tick: timeouts.election_timeout_range(last_rank).end,
            election_tick: timeouts.election_ticks,
            heartbeat_tick: timeouts.heartbeat_ticks,
            applied: applied_index,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_IN_FLIGHT_APPENDS,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // Proposals are already batched. The append batching of raft-rs has no limit: it would put everything that
            // a lagging follower misses into one message.
            batch_append: false,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES_PER_READY,
            ..raft::Config::default()
        };
        let raw_node = raft::RawNode::new(&config, log, &super::logger::logger())?;
        let hard_state = raw_node.raft.hard_state();
        let mut node = Self {
            raw_node,
            hard_state,
            is_hard_state_dirty: false,
            submitted_ready: 0,
            persisted_ready: 0,
            last_term_or_vote_ready: 0,
            applied_index,
            known_leader: LeaderAndTerm::default(),
            proposed_compactable_index: 0,
            submitted_secure_purge_index: 0,
            timeouts,
            election_throttle: ElectionClockThrottle::new(
                timeouts.election_ticks,
                timeouts.heartbeat_ticks,
            ),
            max_log_bytes,
            silent_ticks: BTreeMap::new(),
            compaction_holds: CompactionHolds::default(),
            idle_ticks: 0,
            skipped_last_heartbeat: false,
            membership_version: 0,
            min_candidate_log_end: LogPosition::default(),
            acknowledged_to_leader: IndexAckedToLeader::default(),
            announced_commit_index: 0,
            voter_rank: voters.iter().filter(|voter| **voter < id).count(),
        };
        if let Some(applied_membership) = membership {
            node.apply_membership(applied_membership);
        }
        if node.is_only_voter() {
            // It need not wait for an election timeout.
            node.raw_node.campaign()?;
        }
        node.stagger_election_timeout();
        Ok(node)
    }

    /// Returns the number of ticks until an election or heartbeat timeout can expire. Until then, this node needs no
    /// tick.
    pub fn ticks_to_wait(&self) -> usize {
        let raft = &self.raw_node.raft;
        let ticks_until_due = match raft.state {
            StateRole::Leader => {
                let ticks_until_heartbeat = raft
                    .heartbeat_timeout()
                    .saturating_sub(raft.heartbeat_elapsed());
                ticks_until_heartbeat.min(
                    raft.election_timeout()
                        .saturating_sub(raft.election_elapsed),
                )
            }
            _ => raft
                .randomized_election_timeout()
                .saturating_sub(raft.election_elapsed),
        };
        ticks_until_due.max(1)
    }

    /// Takes the inputs and the ticks that have passed, at most `ticks_to_wait`, and returns what
    /// to do.
    pub fn step(&mut self, inputs: RaftStepInputs, ticks: usize) -> RaftStepOutputs {
        let mut effects = RaftStepOutputs::default();
        self.min_candidate_log_end = self.min_candidate_log_end.max(inputs.min_candidate_log_end);
        if inputs.was_suspended {
            self.election_throttle
                .begin_grace_period(2 * self.timeouts.election_ticks);
        }
        let (inputs, ticks) = if inputs.must_stay_silent {
            (self.stay_silent(inputs), 0)
        } else {
            (inputs, ticks)
        };
        // No timeout can expire before the last tick. That one comes after the messages, so that a
        // heartbeat that has already arrived still counts.
        for _ in 1..ticks {
            self.tick();
        }
        self.idle_ticks = if inputs.proposals.is_empty() && inputs.read_index_context.is_none() {
            self.idle_ticks + ticks
        } else {
            0
        };
        // This node's own progress comes first, because a peer's response may depend on it.
        self.record_local_progress(&inputs, &mut effects);
        for message in inputs
            .control_messages
            .into_iter()
            .chain(inputs.append_messages)
        {
            let Some(message) = self.filter_message(message, &mut effects) else {
                continue;
            };
            let Some(message) = self.handle_snapshot_notice(message, &mut effects) else {
                continue;
            };
            if let MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse = message.msg_type
            {
                self.election_throttle
                    .record_heartbeat(message.from, message.term);
            }
            // raft-rs would forward these under their sender's id, which the leader refuses. The sender retries when it
            // learns who the leader is.
            let needs_leader = matches!(
                message.msg_type,
                MessageType::MsgReadIndex | MessageType::MsgTransferLeader
            );
            if needs_leader && self.raw_node.raft.state != StateRole::Leader {
                continue;
            }
            if let Err(error) = self.receive(message) {
                log::debug!(error:%; "raft refused a message");
            }
        }
        self.compaction_holds.tick(ticks);
        for peer in inputs.compaction_hold_requests {
            self.compaction_holds.renew(peer);
        }
        for peer in inputs.unreachable_peers {
            self.raw_node.report_unreachable(peer);
        }
        for batch in inputs.proposals {
            self.propose(batch);
        }
        if let Some((batch, membership)) = inputs.conf_change {
            self.propose_conf_change(batch, &membership);
        }
        if let Some(context) = inputs.read_index_context {
            self.raw_node.read_index(context);
        }
        if !inputs.transfer_candidates.is_empty() {
            self.transfer_leadership(&inputs.transfer_candidates);
        }
        if ticks > 0 {
            self.tick();
        }
        self.suppress_campaign_if_log_too_short();
        while self.raw_node.has_ready() {
            self.handle_ready(&mut effects);
        }
        self.send_snapshot_notices(&mut effects);
        self.skip_idle_heartbeats(&mut effects);
        if inputs.must_persist_commit && self.is_hard_state_dirty {
            self.is_hard_state_dirty = false;
            effects.log_writes.push(LogWrite {
                hard_state: Some(self.hard_state.clone()),
                ..LogWrite::default()
            });
        }
        self.detect_leader_change(&mut effects);
        self.stagger_election_timeout();
        let term = self.raw_node.raft.term;
        let has_committed_in_term = effects
            .committed_entries
            .last()
            .is_some_and(|entry| entry.term == term);
        self.election_throttle
            .record_term(term, has_committed_in_term);
        if ticks > 0 {
            self.plan_compaction(ticks, &mut effects);
        }
        effects
    }

    /// Returns the hard state that must still be persisted before this node stops.
    pub fn final_log_write(&mut self) -> Option<LogWrite> {
        let hard_state = Some(self.hard_state.clone());
        std::mem::take(&mut self.is_hard_state_dirty).then(|| LogWrite {
            hard_state,
            ..LogWrite::default()
        })
    }

    fn is_only_voter(&self) -> bool {
        self.raw_node.raft.promotable() && self.raw_node.raft.prs().is_singleton()
    }

    fn tick(&mut self) {
        // A single voter wins its election at once, and raft-rs expects a new leader's log to be persisted.
        let raft = &self.raw_node.raft;
        let has_unpersisted_entries = raft.raft_log.persisted < raft.raft_log.last_index();
        if has_unpersisted_entries && raft.state != StateRole::Leader && self.is_only_voter() {
            return;
        }
        // A throttled tick does not count toward an election. A leadership transfer is exempt, because it blocks
        // proposals until this clock ends it.
        if !self.election_throttle.tick() && self.raw_node.raft.lead_transferee.is_none() {
            let elapsed = &mut self.raw_node.raft.election_elapsed;
            *elapsed = elapsed.saturating_sub(1);
        }
        self.raw_node.tick();
    }

    /// Tells raft-rs what the log writer has persisted and the applier has applied, then compacts and purges the log.
    fn record_local_progress(&mut self, inputs: &RaftStepInputs, effects: &mut RaftStepOutputs) {
        if inputs.persisted_ready > self.persisted_ready {
            self.persisted_ready = inputs.persisted_ready;
            self.raw_node.on_persist_ready(inputs.persisted_ready);
            let persisted_index = self.raw_node.raft.raft_log.persisted;
            self.raw_node.mut_store().evict(persisted_index);
        }
        if let Some(membership) = &inputs.membership {
            self.apply_membership(membership);
        }
        if inputs.applied_index > self.applied_index {
            self.applied_index = inputs.applied_index;
            self.raw_node.advance_apply_to(inputs.applied_index);
        }
        let compactable_index = inputs.compactable_index.min(self.applied_index);
        if let Some(truncated) = self.raw_node.mut_store().compact(compactable_index) {
            effects.log_writes.push(LogWrite {
                truncated: Some(truncated),
                ..LogWrite::default()
            });
        }
        if inputs.secure_purge_index > self.submitted_secure_purge_index
            && inputs.secure_purge_index <= compactable_index
        {
            self.submitted_secure_purge_index = inputs.secure_purge_index;
            effects.log_writes.push(LogWrite {
                secure_purge_index: inputs.secure_purge_index,
                ..LogWrite::default()
            });
        }
    }

    /// Sends a `MsgSnapshot` without data to followers that need compacted entries. It says where the log begins.
    fn send_snapshot_notices(&mut self, effects: &mut RaftStepOutputs) {
        let lagging_followers = self.raw_node.mut_store().take_snapshot_requests();
        if self.raw_node.raft.state != StateRole::Leader {
            return;
        }
        let truncated = self.raw_node.store().truncated();
        let raft = &self.raw_node.raft;
        effects
            .messages
            .extend(lagging_followers.into_iter().map(|to| Message {
                msg_type: MessageType::MsgSnapshot,
                to,
                from: raft.id,
                term: raft.term,
                index: truncated.index,
                log_term: truncated.term,
                commit: truncated.index,
                ..Message::default()
            }));
    }

    /// Handles a leader's `MsgSnapshot`, and passes all other messages on. If this node has the entry at which the
    /// leader's log begins, because it has installed a snapshot since, it acknowledges that entry. If not, it needs a
    /// snapshot.
    fn handle_snapshot_notice(
        &self,
        mut message: Message,
        effects: &mut RaftStepOutputs,
    ) -> Option<Message> {
        if message.msg_type != MessageType::MsgSnapshot {
            return Some(message);
        }
        let log = &self.raw_node.raft.raft_log;
        if message.term < self.raw_node.raft.term {
            return None;
        }
        if message.index <= log.committed || log.term(message.index) == Ok(message.log_term) {
            message.msg_type = MessageType::MsgAppend;
            return Some(message);
        }
        effects.needs_snapshot = true;
        None
    }

    /// Only a leader passes proposals to raft-rs, whose own forwarding is not used: a proposal could take effect twice,
    /// or its outcome could remain unknown. `proposer` forwards batches itself, with numbers by which the state drops
    /// duplicates.
    fn propose(&mut self, batch: Bytes) {
        if self.raw_node.raft.state != StateRole::Leader {
            log::debug!("dropped a proposal: this node is not the leader");
            return;
        }
        if let Err(error) = self.raw_node.propose(Vec::new(), batch.into()) {
            log::debug!(error:%; "raft dropped a proposal");
        }
    }

    /// Transfers leadership to the most up-to-date of these followers, which campaigns at once, without waiting for a
    /// timeout. Until then, proposals are dropped; their proposers resend them to the new leader.
    fn transfer_leadership(&mut self, candidates: &BTreeSet<u64>) {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        let voters = self.voters();
        let eligible = raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != raft.id && candidates.contains(id) && voters.contains(id));
        let transferee = eligible
            .max_by_key(|(_, progress)| (progress.recent_active, progress.matched))
            .map(|(id, _)| *id);
        if let Some(id) = transferee {
            self.raw_node.transfer_leader(id);
        }
    }

    /// Turns one `Ready` into effects, and holds back the messages that must wait for its log write.
    fn handle_ready(&mut self, effects: &mut RaftStepOutputs) {
        let mut ready = self.raw_node.ready();
        let ready_number = ready.number();
        let mut leader_messages = ready.take_messages();
        effects
            .committed_entries
            .extend(ready.take_committed_entries());
        effects.read_states.extend(ready.take_read_states());
        let mut messages_after_persist = ready.take_persisted_messages();
        let entries = ready.take_entries();
        assert!(
            ready.snapshot().is_empty(),
            "`handle_snapshot_notice` handles every snapshot message"
        );
        if let Some(hard_state) = ready.hs() {
            if (hard_state.term, hard_state.vote) != (self.hard_state.term, self.hard_state.vote) {
                self.last_term_or_vote_ready = ready_number;
            }
            self.hard_state = hard_state.clone();
            self.is_hard_state_dirty = true;
        }
        // A single voter is leader before its term is persisted, so its messages must wait too. After a crash it would
        // use that term again, for other entries than a learner has.
        if self.persisted_ready >= self.last_term_or_vote_ready {
            effects.messages.append(&mut leader_messages)
        } else {
            messages_after_persist.append(&mut leader_messages)
        }
        let must_sync = ready.must_sync();
        self.raw_node.mut_store().append(&entries);
        self.raw_node.advance_append_async(ready);
        if must_sync {
            let hard_state =
                std::mem::take(&mut self.is_hard_state_dirty).then(|| self.hard_state.clone());
            self.submit_log_write(
                effects,
                LogWrite {
                    ready_number,
                    entries,
                    hard_state,
                    messages: messages_after_persist,
                    ..LogWrite::default()
                },
            );
        } else if self.persisted_ready >= self.submitted_ready {
            // There is nothing to write, so there is nothing to wait for.
            self.submitted_ready = ready_number;
            self.persisted_ready = ready_number;
            self.raw_node.on_persist_ready(ready_number);
            effects.messages.append(&mut messages_after_persist);
        } else if !messages_after_persist.is_empty() {
            let is_term_persisted = self.persisted_ready >= self.last_term_or_vote_ready;
            let may_send_now =
                |m: &Message| is_term_persisted && m.msg_type == MessageType::MsgHeartbeatResponse;
            let (immediate, deferred): (Vec<_>, Vec<_>) =
                messages_after_persist.into_iter().partition(may_send_now);
            effects.messages.extend(immediate);
            self.submit_log_write(
                effects,
                LogWrite {
                    ready_number,
                    messages: deferred,
                    ..LogWrite::default()
                },
            );
        }
    }

    fn submit_log_write(&mut self, effects: &mut RaftStepOutputs, log_write: LogWrite) {
        self.submitted_ready = log_write.ready_number;
        effects.log_writes.push(log_write);
    }

    /// Skips every other heartbeat of an idle group, except for one that carries a read-index request.
    fn skip_idle_heartbeats(&mut self, effects: &mut RaftStepOutputs) {
        if !(effects.committed_entries.is_empty()
            && effects.log_writes.is_empty()
            && effects.read_states.is_empty())
        {
            self.idle_ticks = 0;
        }
        let is_plain_heartbeat =
            |m: &Message| m.msg_type == MessageType::MsgHeartbeat && m.context.is_empty();
        let timeout_allows_skipping = self.timeouts.election_ticks
            >= (2 * MIN_HEARTBEATS_PER_TIMEOUT + 1) * self.timeouts.heartbeat_ticks;
        if self.idle_ticks < RAFT_GROUP_IDLE_AFTER_TICKS
            || !timeout_allows_skipping
            || !effects.messages.iter().any(is_plain_heartbeat)
        {
            return;
        }
        self.skipped_last_heartbeat = !self.skipped_last_heartbeat;
        if self.skipped_last_heartbeat {
            effects.messages.retain(|m| !is_plain_heartbeat(m));
        }
    }

    fn detect_leader_change(&mut self, effects: &mut RaftStepOutputs) {
        let raft = &self.raw_node.raft;
        let current = LeaderAndTerm {
            leader_id: raft.leader_id,
            term: raft.term,
            is_leader: raft.state == StateRole::Leader,
        };
        if current != self.known_leader {
            self.known_leader = current;
            effects.leader_change = Some(current);
        }
    }

    /// On the leader, reports how far all members have replicated the log, and how far it may be compacted.
    fn plan_compaction(&mut self, ticks: usize, effects: &mut RaftStepOutputs) {
        if !self.known_leader.is_leader {
            return self.silent_ticks.clear();
        }
        let progress = self.raw_node.raft.prs();
        // Learners count too: they need the log, and must not keep what is erased.
        let members: Vec<MemberProgress> = progress
            .iter()
            .map(|(id, progress)| {
                let silent_ticks = self.silent_ticks.entry(*id).or_default();
                // raft-rs resets `recent_active` with every election timeout, within which a follower responds to
                // several heartbeats.
                let is_active = progress.recent_active || *id == self.raw_node.raft.id;
                *silent_ticks = if is_active { 0 } else { *silent_ticks + ticks };
                let member = MemberProgress {
                    match_index: progress.matched,
                    is_unreachable: *silent_ticks >= UNREACHABLE_AFTER_TICKS,
                };
                self.compaction_holds
                    .record_progress(*id, member, self.applied_index);
                member
            })
            .collect();
        effects.replicated_index = members.iter().map(|member| member.match_index).min();
        let extent = self.raw_node.store().extent();
        if self
            .compaction_holds
            .blocks_compaction(extent.bytes, self.max_log_bytes)
        {
            return;
        }
        let extent = compaction::LogExtent {
            proposed_compactable_index: self.proposed_compactable_index,
            ..extent
        };
        if let Some(through) =
            compaction::index_to_propose(extent, self.applied_index, &members, self.max_log_bytes)
        {
            self.proposed_compactable_index = through;
            effects.compaction_proposal = Some(through);
        }
    }
}

#[cfg(test)]
mod tests;
