//! The raft loop's thread: passes inputs and ticks to the node, and passes its effects on to the
//! threads that carry them out.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use ::raft::eraftpb::Entry;
use izar_common::events;
use izar_common::vitals::Vital;
use izar_state::Config;
use tokio::sync::watch;

use super::Leadership;
use super::inbox::Inbox;
use super::net::Net;
use super::node::{Effects, Lead, Node};
use super::old_copy::OldCopy;
use super::reads::{self, Answer};
use super::reports::Reports;
use super::writer::Job;

/// A process that stands still for this long loses its connections (`Profile::Raft`).
const SUSPENDED: Duration = Duration::from_secs(3);

/// What the loop works with.
pub struct Loop {
    pub me: u64,
    pub tick: Duration,
    pub config: watch::Receiver<Arc<Config>>,
    pub inbox: Arc<Inbox>,
    pub net: Arc<Net>,
    pub old_copy: Arc<OldCopy>,
    pub reports: Arc<Reports>,
    pub jobs: SyncSender<Job>,
    pub committed: SyncSender<Vec<Entry>>,
    pub leadership: watch::Sender<Leadership>,
    pub answers: watch::Sender<Answer>,
    pub compactable: watch::Sender<u64>,
    pub replicated: watch::Sender<u64>,
    pub behind: watch::Sender<bool>,
}

impl Loop {
    /// Runs until the inbox says to stop. What must still be written is with the writer by then.
    pub fn run(mut self, mut node: Node) {
        let vital = Vital::new("raft");
        let mut last = Instant::now();
        loop {
            let wait = node.ticks_to_wait();
            vital.promise(self.tick * wait as u32);
            let mut inputs = self.inbox.take(last + self.tick * wait as u32);
            // After the inputs, so that the list is at least as new as their applied index.
            if self.config.has_changed().unwrap_or(false) {
                inputs.members = self.config.borrow_and_update().members.as_deref().cloned();
            }
            if let Some(list) = &inputs.members {
                self.net.learn(list);
            }
            // In this order, because the report that ends the wait can also reveal an old copy.
            inputs.abstains = self.reports.is_waiting() || self.old_copy.abstains();
            inputs.floor = self.reports.floor();
            inputs.was_suspended = last.elapsed() > self.tick * wait as u32 + SUSPENDED;
            let stop = inputs.shutdown;
            let passed = last.elapsed().as_nanos() / self.tick.as_nanos();
            let ticks = passed.min(wait as u128) as u32;
            // Ticks that were missed during a pause are skipped, not caught up on.
            last = if passed > u128::from(ticks) {
                Instant::now()
            } else {
                last + self.tick * ticks
            };
            let effects = node.step(inputs, ticks as usize);
            let has_leader = effects.lead.is_some_and(|lead| lead.leader != 0);
            self.reports.set_reach(node.reach(), has_leader);
            self.act(effects);
            if stop {
                if let Some(job) = node.last_job() {
                    self.submit(job);
                }
                // Those who wait for the lead would otherwise get it again and again.
                self.leadership.send_modify(|now| now.here = false);
                return;
            }
        }
    }

    fn act(&self, effects: Effects) {
        if let Some(index) = effects.forgotten {
            self.old_copy.notice(format!(
                "this controller has acknowledged entry {index} to the leader, but lacks it"
            ));
        }
        self.net.send(effects.messages, &self.inbox);
        for job in effects.jobs {
            self.submit(job);
        }
        if !effects.committed.is_empty() {
            self.committed
                .send(effects.committed)
                .expect("the applier ends after this loop");
        }
        if let Some(answer) = reads::newest(self.me, &effects.reads) {
            self.answers.send_replace(answer);
        }
        if let Some(lead) = effects.lead {
            self.tell(lead);
        }
        if let Some(through) = effects.compactable {
            self.compactable.send_replace(through);
        }
        if let Some(through) = effects.replicated {
            self.replicated.send_replace(through);
        }
        if effects.behind && !self.behind.send_replace(true) {
            log::warn!("this member was away for longer than the leader's log reaches back");
        }
    }

    fn submit(&self, job: Job) {
        self.jobs
            .send(job)
            .expect("the writer ends after this loop");
    }

    fn tell(&self, lead: Lead) {
        let members = self.net.members();
        let member = members.by_id(lead.leader);
        let leader = member.map(|member| member.node.clone());
        log::info!(message_id = events::LEADER_CHANGED, leader = leader.as_ref().map_or("none", |node| node.as_str()), term = lead.term; "the leader changed");
        let before = self.leadership.borrow().leaderless_since;
        self.leadership.send_replace(Leadership {
            leaderless_since: leader
                .is_none()
                .then(|| before.unwrap_or_else(Instant::now)),
            leader,
            term: lead.term,
            here: lead.here,
        });
    }
}
