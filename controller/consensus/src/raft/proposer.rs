//! Group commit: collects the commands of this controller into numbered batches and sends them to
//! the leader.
//!
//! A command is sent at once if no batch is in flight; otherwise it waits for that batch, but not for long, and shares
//! the next batch with all commands that arrive meanwhile. So higher load makes larger batches instead of more of them.
//! No client waits for the end of a turn, so that command may also linger briefly for others. If the leader changes or
//! does not react, a batch is resent with the same bytes; the state applies it only once. A batch is in flight until
//! this node applies it, and only then do its callers get their replies.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use izar_common::clock::{Hlc, HybridClock};
use izar_common::wire;
use izar_state::cluster::members::RaftMembership;
use izar_state::command::{Command, CommandBatch, CommandReply, ControllerIncarnation};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::inbox::RaftInbox;
use super::transport::RaftTransport;
use super::{LeadershipStatus, RaftUnavailableError};

/// Commands that may wait for a batch: several seconds of full load. Beyond that, a proposal is
/// refused at once.
pub const PROPOSAL_QUEUE_CAPACITY: usize = 16_384;
/// Commands in a batch.
const MAX_PROPOSAL_BATCH_COMMANDS: usize = 1024;
/// Bytes of commands in a batch; a single larger command is allowed.
const MAX_PROPOSAL_BATCH_BYTES: usize = 1 << 20;
/// Bytes of a single command; a log entry may have more.
pub const MAX_COMMAND_BYTES: usize = 4 << 20;
/// Batches in flight, if they are large or slow: enough to keep disk and network busy.
const MAX_IN_FLIGHT_PROPOSAL_BATCHES: usize = 4;
/// How long a small batch in flight delays the next one: longer than a commit usually takes, and much shorter than
/// [`PROPOSAL_BATCH_RESEND_INTERVAL`], so that a lost batch delays only its own commands.
const MAX_NEXT_PROPOSAL_BATCH_DELAY: Duration = Duration::from_millis(20);
/// How long commands that end turns linger for other commands. Every batch that this saves also saves an fsync on each
/// member.
const PROPOSAL_BATCH_LINGER_TIME: Duration = Duration::from_millis(10);
/// A batch is sent again if it is not applied after this time.
const PROPOSAL_BATCH_RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The same for a batch of [`MAX_PROPOSAL_BATCH_BYTES`] or more, such as a part of a file. The leader writes every
/// copy, so quick repeats would slow down a disk that is already behind.
const LARGE_PROPOSAL_RESEND_INTERVAL: Duration = Duration::from_secs(3);
/// How long a caller waits, and for how long a batch is sent again.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A command that waits to be put into a batch, and the channel for its reply.
#[derive(Debug)]
pub struct QueuedProposal {
    pub command: Command,
    /// A timestamp to use instead of the clock. The command then gets a batch of its own.
    pub timestamp: Option<Hlc>,
    pub reply: oneshot::Sender<CommandReply>,
}

/// Batches that were sent but not yet applied on this node.
#[derive(Debug, Default)]
pub struct InFlightProposalBatches {
    batches: Mutex<BTreeMap<u64, InFlightProposalBatch>>,
    batch_applied: Notify,
    /// The highest sequence number of a batch that was sent, and of one that was applied.
    last_sent_seq: AtomicU64,
    last_applied_seq: AtomicU64,
    is_stalled: AtomicBool,
}

#[derive(Debug)]
struct InFlightProposalBatch {
    frame: Bytes,
    /// The membership that the batch sets, if it is a conf change.
    new_membership: Option<RaftMembership>,
    reply_senders: Vec<oneshot::Sender<CommandReply>>,
    first_sent_at: Instant,
    last_sent_at: Instant,
}

impl InFlightProposalBatch {
    fn is_small(&self) -> bool {
        self.frame.len() < MAX_PROPOSAL_BATCH_BYTES
    }

    /// When it is sent again, unless the leader changes.
    fn resend_at(&self) -> Instant {
        if self.is_small() {
            self.last_sent_at + PROPOSAL_BATCH_RESEND_INTERVAL
        } else {
            self.last_sent_at + LARGE_PROPOSAL_RESEND_INTERVAL
        }
    }
}

impl InFlightProposalBatches {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, InFlightProposalBatch>> {
        self.batches
            .lock()
            .expect("no panic while the batches are held")
    }
    /// When the next batch may be sent, unless a batch in flight is applied before that. `None` if one must be applied
    /// or time out first.
    fn next_send_time(&self, now: Instant) -> Option<Instant> {
        let batches = self.lock();
        match batches.values().next_back() {
            _ if batches.len() >= MAX_IN_FLIGHT_PROPOSAL_BATCHES => None,
            Some(newest) if newest.is_small() => {
                Some(now.max(newest.first_sent_at + MAX_NEXT_PROPOSAL_BATCH_DELAY))
            }
            _ => Some(now),
        }
    }
    /// Whether a batch has timed out although there was a leader, and none was applied since.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(SeqCst)
    }
    /// Whether any batch of this process was applied, which proves that this node has caught up since its start.
    pub fn has_applied_any(&self) -> bool {
        self.last_applied_seq.load(SeqCst) > 0
    }
    /// Whether this process can have sent `frame` under this sequence number.
    pub fn may_have_sent(&self, seq: u64, frame: &[u8]) -> bool {
        match self.lock().get(&seq) {
            Some(batch) => batch.frame == frame,
            None => seq <= self.last_sent_seq.load(SeqCst),
        }
    }
    /// Replies to the callers of a batch. Called by the applier.
    pub fn send_replies(&self, seq: u64, replies: Vec<CommandReply>) {
        let Some(batch) = self.lock().remove(&seq) else {
            return;
        };
        self.last_applied_seq.fetch_max(seq, SeqCst);
        self.is_stalled.store(false, SeqCst);
        for (reply_sender, reply) in batch.reply_senders.into_iter().zip(replies) {
            // The caller may have given up.
            let _ = reply_sender.send(reply);
        }
        self.batch_applied.notify_one();
    }
}

/// The task behind `RaftHandle::propose`.
#[derive(Debug)]
pub struct BatchProposer {
    pub origin: ControllerIncarnation,
    pub clock: Arc<HybridClock>,
    pub proposals: mpsc::Receiver<QueuedProposal>,
    pub in_flight: Arc<InFlightProposalBatches>,
    pub leadership: watch::Receiver<LeadershipStatus>,
    pub inbox: Arc<RaftInbox>,
    pub transport: Arc<RaftTransport>,
    pub shutdown_token: CancellationToken,
}

impl BatchProposer {
    /// Runs until Raft stops; callers that still wait then get no reply.
    pub async fn run(mut self) {
        let mut next_seq = 1;
        let mut backlog = VecDeque::new();
        let mut arrived = Vec::new();
        // Until when the backlog may linger for other commands; `None` if it may not, or is empty.
        let mut linger_until: Option<Instant> = None;
        let mut timer = pin!(tokio::time::sleep(PROPOSAL_TIMEOUT));
        let shutdown_token = self.shutdown_token.clone();
        let mut shutdown = pin!(shutdown_token.cancelled());
        loop {
            if linger_until.is_some_and(|until| until <= Instant::now()) {
                linger_until = None;
            }
            let next_send_at =
                linger_until.or_else(|| self.send_backlog(&mut backlog, &mut next_seq));
            let next_retry_at = self.next_retry_time();
            let wake_at = next_retry_at.into_iter().chain(next_send_at).min();
            if let Some(wake_at) = wake_at.filter(|wake_at| *wake_at != timer.deadline()) {
                timer.as_mut().reset(wake_at);
            }
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                changed = self.leadership.changed() => match changed {
                    Ok(()) => self.resend(|_| true),
                    Err(_) => break,
                },
                () = self.in_flight.batch_applied.notified() => {}
                () = &mut timer, if wake_at.is_some() => {
                    if wake_at == next_retry_at {
                        self.expire_and_resend();
                    } else {
                        linger_until = None;
                    }
                }
                count = self.proposals.recv_many(&mut arrived, MAX_PROPOSAL_BATCH_COMMANDS), if backlog.is_empty() || linger_until.is_some() => {
                    if count == 0 {
                        break;
                    }
                    let all_can_linger = arrived.iter().all(|proposal| proposal.command.can_wait_for_next_batch());
                    let is_batch_full = backlog.len() + arrived.len() >= MAX_PROPOSAL_BATCH_COMMANDS;
                    linger_until = (all_can_linger && !is_batch_full).then(|| linger_until.unwrap_or_else(|| Instant::now() + PROPOSAL_BATCH_LINGER_TIME));
                    backlog.extend(arrived.drain(..));
                }
            }
        }
        self.in_flight.lock().clear();
    }

    /// Sends the batches that may be sent now. Returns until when the rest is held back.
    fn send_backlog(
        &mut self,
        backlog: &mut VecDeque<QueuedProposal>,
        next_seq: &mut u64,
    ) -> Option<Instant> {
        while !backlog.is_empty() {
            let now = Instant::now();
            let send_at = self.in_flight.next_send_time(now)?;
            if send_at > now {
                return Some(send_at);
            }
            // These arrived while the backlog waited, without waking this task.
            while backlog.len() < MAX_PROPOSAL_BATCH_COMMANDS
                && let Ok(proposal) = self.proposals.try_recv()
            {
                backlog.push_back(proposal);
            }
            self.send_next_batch(backlog, next_seq);
        }
        None
    }

    /// Puts waiting commands into the next batch and sends it.
    fn send_next_batch(&self, backlog: &mut VecDeque<QueuedProposal>, next_seq: &mut u64) {
        let mut commands = Vec::new();
        let mut reply_senders = Vec::new();
        let mut bytes = 0;
        let mut new_membership = None;
        let mut proposed_at = None;
        while let Some(QueuedProposal {
            command,
            timestamp,
            reply,
        }) = backlog.pop_front()
        {
            if reply.is_closed() {
                continue;
            }
            let command_bytes = command.estimated_bytes();
            if !commands.is_empty()
                && (timestamp.is_some()
                    || bytes + command_bytes > MAX_PROPOSAL_BATCH_BYTES
                    || commands.len() == MAX_PROPOSAL_BATCH_COMMANDS)
            {
                backlog.push_front(QueuedProposal {
                    command,
                    timestamp,
                    reply,
                });
                break;
            }
            bytes += command_bytes;
            proposed_at = timestamp;
            new_membership = command.new_members().cloned();
            commands.push(command);
            reply_senders.push(reply);
            // One entry must not change the membership twice.
            if new_membership.is_some() || proposed_at.is_some() {
                break;
            }
        }
        if commands.is_empty() {
            return;
        }
        let seq = *next_seq;
        *next_seq += 1;
        let mut in_flight = self.in_flight.lock();
        self.in_flight.last_sent_seq.store(seq, SeqCst);
        let oldest_in_flight_seq = in_flight.keys().next().copied().unwrap_or(seq);
        let batch = CommandBatch {
            origin: self.origin.clone(),
            seq,
            oldest_in_flight_seq,
            proposed_at: proposed_at.unwrap_or_else(|| self.clock.now()),
            commands,
        };
        let frame = wire::to_bytes(&batch).freeze();
        let now = Instant::now();
        in_flight.insert(
            seq,
            InFlightProposalBatch {
                frame: frame.clone(),
                new_membership: new_membership.clone(),
                reply_senders,
                first_sent_at: now,
                last_sent_at: now,
            },
        );
        drop(in_flight);
        self.send_to_leader(frame, new_membership);
    }

    /// Passes a batch to this node's raft loop if it is the leader, and otherwise forwards it to the leader.
    fn send_to_leader(&self, frame: Bytes, new_membership: Option<RaftMembership>) {
        let leadership = self.leadership.borrow();
        if leadership.is_leader {
            match new_membership {
                Some(membership) => self.inbox.propose_conf_change(frame, membership),
                None => _ = self.inbox.propose(frame),
            }
        } else if let Some(leader) = &leadership.leader {
            self.transport.forward_proposal(leader, frame);
        }
    }

    /// Resends every batch for which `is_due` returns true.
    fn resend(&self, is_due: impl Fn(&InFlightProposalBatch) -> bool) {
        let now = Instant::now();
        let mut frames = Vec::new();
        for batch in self
            .in_flight
            .lock()
            .values_mut()
            .filter(|batch| is_due(batch))
        {
            batch.last_sent_at = now;
            frames.push((batch.frame.clone(), batch.new_membership.clone()));
        }
        for (frame, new_membership) in frames {
            self.send_to_leader(frame, new_membership);
        }
    }

    /// Gives up batches that have timed out, and resends the others that are due. A batch that was given up can still
    /// take effect if a leader has received it.
    fn expire_and_resend(&self) {
        let now = Instant::now();
        let has_leader = self.leadership.borrow().leader.is_some();
        self.in_flight.lock().retain(|seq, batch| {
            let has_timed_out = now - batch.first_sent_at >= PROPOSAL_TIMEOUT;
            if has_timed_out && has_leader && *seq > self.in_flight.last_applied_seq.load(SeqCst) {
                self.in_flight.is_stalled.store(true, SeqCst);
            }
            !has_timed_out
        });
        self.resend(|batch| batch.resend_at() <= now);
    }

    /// Returns when a batch must next be sent again or given up.
    fn next_retry_time(&self) -> Option<Instant> {
        self.in_flight
            .lock()
            .values()
            .map(|batch| {
                batch
                    .resend_at()
                    .min(batch.first_sent_at + PROPOSAL_TIMEOUT)
            })
            .min()
    }
}

/// Hands a command to the proposer and waits for the reply.
pub async fn propose(
    proposals: &mpsc::Sender<QueuedProposal>,
    command: Command,
    timestamp: Option<Hlc>,
) -> Result<CommandReply, RaftUnavailableError> {
    let unavailable = |reason: &str| RaftUnavailableError {
        reason: reason.to_owned(),
    };
    let (reply, reply_receiver) = oneshot::channel();
    proposals
        .try_send(QueuedProposal {
            command,
            timestamp,
            reply,
        })
        .map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => unavailable("too many proposals are waiting"),
            mpsc::error::TrySendError::Closed(_) => unavailable("this controller is stopping"),
        })?;
    match tokio::time::timeout(PROPOSAL_TIMEOUT, reply_receiver).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(_)) => Err(unavailable(
            "gave up on the proposal; it may still take effect",
        )),
        Err(_) => Err(unavailable(
            "no quorum decided in time; the proposal may still take effect",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long the next batch waits, if batches of these sizes left `age` ago and are unsettled.
    fn delay(sizes: &[usize], age: Duration) -> Option<Duration> {
        let in_flight = InFlightProposalBatches::default();
        let first_sent_at = Instant::now();
        let batches = sizes.iter().map(|size| InFlightProposalBatch {
            frame: vec![0; *size].into(),
            new_membership: None,
            reply_senders: Vec::new(),
            first_sent_at,
            last_sent_at: first_sent_at,
        });
        in_flight.lock().extend((1..).zip(batches));
        let now = first_sent_at + age;
        Some(in_flight.next_send_time(now)? - now)
    }

    #[test]
    fn only_a_small_and_recent_batch_holds_back_the_next() {
        let zero = Duration::ZERO;
        assert_eq!(delay(&[], zero), Some(zero));
        assert_eq!(
            delay(&[100], MAX_NEXT_PROPOSAL_BATCH_DELAY / 4),
            Some(MAX_NEXT_PROPOSAL_BATCH_DELAY * 3 / 4)
        );
        assert_eq!(
            delay(&[100], PROPOSAL_BATCH_RESEND_INTERVAL / 10),
            Some(zero),
            "it may be lost"
        );
        assert_eq!(delay(&[100, MAX_PROPOSAL_BATCH_BYTES], zero), Some(zero));
        assert_eq!(
            delay(
                &[100; MAX_IN_FLIGHT_PROPOSAL_BATCHES],
                PROPOSAL_BATCH_RESEND_INTERVAL
            ),
            None
        );
    }
}
