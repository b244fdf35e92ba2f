//! The raft loop's thread: steps the `RaftNode` with inputs and ticks, and passes its effects to the transport, the log
//! writer and the applier.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use ::raft::eraftpb::Entry;
use izar_common::events;
use izar_common::watchdog::WatchdogHandle;
use izar_state::ReplicatedConfig;
use tokio::sync::watch;

use super::LeadershipStatus;
use super::inbox::RaftInbox;
use super::log_writer::LogWrite;
use super::node::{LeaderAndTerm, RaftNode, RaftStepOutputs};
use super::read_index::{self, ReadIndexResponse};
use super::reports::PeerReportExchange;
use super::rollback::DiskRollbackRecovery;
use super::transport::RaftTransport;

/// A process that is suspended for this long loses its connections (`ConnectionProfile::Raft`).
const PROCESS_FREEZE_DETECTION_THRESHOLD: Duration = Duration::from_secs(3);

/// The state of the raft thread, and the channels on which it publishes.
pub struct RaftLoop {
    pub own_id: u64,
    pub tick_interval: Duration,
    pub config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub inbox: Arc<RaftInbox>,
    pub transport: Arc<RaftTransport>,
    pub rollback_recovery: Arc<DiskRollbackRecovery>,
    pub peer_reports: Arc<PeerReportExchange>,
    pub log_writes: SyncSender<LogWrite>,
    pub apply_queue: SyncSender<Vec<Entry>>,
    pub leadership: watch::Sender<LeadershipStatus>,
    pub read_responses: watch::Sender<ReadIndexResponse>,
    pub compaction_proposal: watch::Sender<u64>,
    pub replicated_index: watch::Sender<u64>,
    pub needs_snapshot: watch::Sender<bool>,
}

impl RaftLoop {
    /// Runs until the inbox signals shutdown. By then, the log writer has every remaining write in its queue.
    pub fn run(mut self, mut node: RaftNode) {
        let watchdog = WatchdogHandle::new("raft");
        let mut last_tick_at = Instant::now();
        loop {
            let ticks_to_wait = node.ticks_to_wait();
            watchdog.set_deadline(self.tick_interval * ticks_to_wait as u32);
            let mut inputs = self
                .inbox
                .take(last_tick_at + self.tick_interval * ticks_to_wait as u32);
            // Read the membership after the inputs, so that it is at least as new as their applied index.
            if self.config.has_changed().unwrap_or(false) {
                inputs.membership = self.config.borrow_and_update().members.as_deref().cloned();
            }
            if let Some(membership) = &inputs.membership {
                self.transport.update_membership(membership);
            }
            // In this order, because the peer report that ends the wait can also reveal a rollback.
            inputs.must_stay_silent = self.peer_reports.is_awaiting_first_reports()
                || self.rollback_recovery.must_stay_silent();
            inputs.min_candidate_log_end = self.peer_reports.min_candidate_log_end();
            inputs.was_suspended = last_tick_at.elapsed()
                > self.tick_interval * ticks_to_wait as u32 + PROCESS_FREEZE_DETECTION_THRESHOLD;
            let is_shutdown = inputs.shutdown;
            let elapsed_ticks = last_tick_at.elapsed().as_nanos() / self.tick_interval.as_nanos();
            let ticks = elapsed_ticks.min(ticks_to_wait as u128) as u32;
            // Ticks that were missed while the thread was stalled are skipped, not caught up on.
            last_tick_at = if elapsed_ticks > u128::from(ticks) {
                Instant::now()
            } else {
                last_tick_at + self.tick_interval * ticks
            };
            let effects = node.step(inputs, ticks as usize);
            let has_leader = effects
                .leader_change
                .is_some_and(|leader_change| leader_change.leader_id != 0);
            self.peer_reports
                .set_log_progress(node.log_progress(), has_leader);
            self.execute_effects(effects);
            if is_shutdown {
                if let Some(log_write) = node.final_log_write() {
                    self.submit_log_write(log_write);
                }
                // Publish that this node no longer leads. Otherwise, tasks that wait for leadership would start again
                // and again.
                self.leadership
                    .send_modify(|status| status.is_leader = false);
                return;
            }
        }
    }

    fn execute_effects(&self, effects: RaftStepOutputs) {
        if let Some(index) = effects.lost_acknowledged_index {
            self.rollback_recovery.report_evidence(format!(
                "this controller has acknowledged entry {index} to the leader, but lacks it"
            ));
        }
        self.transport.send(effects.messages, &self.inbox);
        for log_write in effects.log_writes {
            self.submit_log_write(log_write);
        }
        if !effects.committed_entries.is_empty() {
            self.apply_queue
                .send(effects.committed_entries)
                .expect("the applier ends after this loop");
        }
        if let Some(read_response) = read_index::newest_response(self.own_id, &effects.read_states)
        {
            self.read_responses.send_replace(read_response);
        }
        if let Some(leader_change) = effects.leader_change {
            self.publish_leadership(leader_change);
        }
        if let Some(through) = effects.compaction_proposal {
            self.compaction_proposal.send_replace(through);
        }
        if let Some(through) = effects.replicated_index {
            self.replicated_index.send_replace(through);
        }
        if effects.needs_snapshot && !self.needs_snapshot.send_replace(true) {
            log::warn!("this member was away for longer than the leader's log reaches back");
        }
    }

    fn submit_log_write(&self, log_write: LogWrite) {
        self.log_writes
            .send(log_write)
            .expect("the writer ends after this loop");
    }

    fn publish_leadership(&self, leader_change: LeaderAndTerm) {
        let membership = self.transport.membership();
        let member = membership.by_id(leader_change.leader_id);
        let leader = member.map(|member| member.node.clone());
        log::info!(message_id = events::LEADER_CHANGED, leader = leader.as_ref().map_or("none", |node| node.as_str()), term = leader_change.term; "the leader changed");
        let was_leaderless_since = self.leadership.borrow().leaderless_since;
        self.leadership.send_replace(LeadershipStatus {
            leaderless_since: leader
                .is_none()
                .then(|| was_leaderless_since.unwrap_or_else(Instant::now)),
            leader,
            term: leader_change.term,
            is_leader: leader_change.is_leader,
        });
    }
}
