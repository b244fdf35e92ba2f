//! Group commit: collects the commands of this controller into numbered batches and sends them to
//! the leader.
//!
//! A command leaves at once if no batch is unsettled; otherwise it waits for that one, but not for long,
//! and shares the next batch with all that arrive meanwhile. So higher load makes larger batches instead
//! of more of them. No client waits for the end of a turn, so it may also wait briefly for other commands.
//! If the leader changes or does not react, a batch is sent again with the same bytes; the state applies
//! it only once. A batch is settled when this node applies it, and only then do its callers get their
//! replies.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use izar_common::clock::{Clock, Hlc};
use izar_common::wire;
use izar_state::cluster::members::Membership;
use izar_state::command::{Batch, Command, Origin, Reply};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::inbox::Inbox;
use super::net::Net;
use super::{Leadership, Unavailable};

/// Commands that may wait for a batch: several seconds of full load. Beyond that, a proposal is
/// refused at once.
pub const QUEUE: usize = 16_384;
/// Commands in a batch.
const BATCH_COMMANDS: usize = 1024;
/// Bytes of commands in a batch; a single larger command is allowed.
const BATCH_BYTES: usize = 1 << 20;
/// Bytes of a single command; a log entry may have more.
pub const COMMAND_BYTES: usize = 4 << 20;
/// Batches in flight, if they are large or slow: enough to keep disk and network busy.
const UNSETTLED: usize = 4;
/// How long a small batch holds back the next one: longer than a commit usually takes, and much shorter
/// than [`RESEND`], so that a lost batch delays only its own commands.
const HOLD: Duration = Duration::from_millis(20);
/// How long the ends of turns wait for other commands. Every batch that this saves also saves an
/// fsync on each member.
const RIDE: Duration = Duration::from_millis(10);
/// A batch is sent again if it is not applied after this time.
const RESEND: Duration = Duration::from_millis(500);
/// The same for a batch of [`BATCH_BYTES`] or more, such as a part of a file. The leader writes every
/// copy, so quick repeats would slow down a disk that is already behind.
const RESEND_LARGE: Duration = Duration::from_secs(3);
/// How long a caller waits, and for how long a batch is sent again.
pub const PATIENCE: Duration = Duration::from_secs(5);

/// A command that waits for its reply.
#[derive(Debug)]
pub struct Waiting {
    pub command: Command,
    /// A time in place of the clock. The command then gets a batch of its own.
    pub at: Option<Hlc>,
    pub reply: oneshot::Sender<Reply>,
}

/// Batches that were sent but not yet applied on this node.
#[derive(Debug, Default)]
pub struct Unsettled {
    batches: Mutex<BTreeMap<u64, Sent>>,
    settled: Notify,
    /// The highest number of a batch that was sent, and of one that was settled.
    last_sent: AtomicU64,
    last_settled: AtomicU64,
    is_stalled: AtomicBool,
}

#[derive(Debug)]
struct Sent {
    frame: Bytes,
    /// The list of members that the batch sets.
    members: Option<Membership>,
    replies: Vec<oneshot::Sender<Reply>>,
    first: Instant,
    last: Instant,
}

impl Sent {
    fn is_small(&self) -> bool {
        self.frame.len() < BATCH_BYTES
    }

    /// When it is sent again, unless the leader changes.
    fn due(&self) -> Instant {
        match self.is_small() {
            true => self.last + RESEND,
            false => self.last + RESEND_LARGE,
        }
    }
}

impl Unsettled {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Sent>> {
        self.batches
            .lock()
            .expect("no panic while the batches are held")
    }
    /// When the next batch may leave at the latest. `None` if one must be settled or given up first.
    fn next_departure(&self, now: Instant) -> Option<Instant> {
        let batches = self.lock();
        match batches.values().next_back() {
            _ if batches.len() >= UNSETTLED => None,
            Some(newest) if newest.is_small() => Some(now.max(newest.first + HOLD)),
            _ => Some(now),
        }
    }
    /// Whether a batch was given up although there was a leader, and none was settled since.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(SeqCst)
    }
    /// Whether any batch was settled, which proves that this node has caught up since its start.
    pub fn has_settled(&self) -> bool {
        self.last_settled.load(SeqCst) > 0
    }
    /// Whether this process can have sent `frame` under this number.
    pub fn may_have_sent(&self, seq: u64, frame: &[u8]) -> bool {
        match self.lock().get(&seq) {
            Some(sent) => sent.frame == frame,
            None => seq <= self.last_sent.load(SeqCst),
        }
    }
    /// Replies to the callers of a batch. Called by the applier.
    pub fn settle(&self, seq: u64, replies: Vec<Reply>) {
        let Some(sent) = self.lock().remove(&seq) else {
            return;
        };
        self.last_settled.fetch_max(seq, SeqCst);
        self.is_stalled.store(false, SeqCst);
        for (waiting, reply) in sent.replies.into_iter().zip(replies) {
            // The caller may have given up.
            let _ = waiting.send(reply);
        }
        self.settled.notify_one();
    }
}

/// The task behind `Raft::propose`.
#[derive(Debug)]
pub struct Proposer {
    pub origin: Origin,
    pub clock: Arc<Clock>,
    pub commands: mpsc::Receiver<Waiting>,
    pub unsettled: Arc<Unsettled>,
    pub leadership: watch::Receiver<Leadership>,
    pub inbox: Arc<Inbox>,
    pub net: Arc<Net>,
    pub end: CancellationToken,
}

impl Proposer {
    /// Runs until the driver stops; callers that still wait then get no reply.
    pub async fn run(mut self) {
        let mut next_seq = 1;
        let mut backlog = VecDeque::new();
        let mut arrived = Vec::new();
        // Until when the backlog may wait for other commands; `None` if it may not, or is empty.
        let mut ride: Option<Instant> = None;
        let mut timer = pin!(tokio::time::sleep(PATIENCE));
        let end = self.end.clone();
        let mut ended = pin!(end.cancelled());
        loop {
            if ride.is_some_and(|until| until <= Instant::now()) {
                ride = None;
            }
            let pause = ride.or_else(|| self.send_backlog(&mut backlog, &mut next_seq));
            let reminder = self.next_wake();
            let wake = reminder.into_iter().chain(pause).min();
            if let Some(wake) = wake.filter(|wake| *wake != timer.deadline()) {
                timer.as_mut().reset(wake);
            }
            tokio::select! {
                biased;
                () = &mut ended => break,
                changed = self.leadership.changed() => match changed {
                    Ok(()) => self.resend(|_| true),
                    Err(_) => break,
                },
                () = self.unsettled.settled.notified() => {}
                () = &mut timer, if wake.is_some() => match wake == reminder {
                    true => self.remind(),
                    false => ride = None,
                },
                count = self.commands.recv_many(&mut arrived, BATCH_COMMANDS), if backlog.is_empty() || ride.is_some() => {
                    if count == 0 {
                        break;
                    }
                    let alone = arrived.iter().all(|waiting| waiting.command.may_ride());
                    let full = backlog.len() + arrived.len() >= BATCH_COMMANDS;
                    ride = (alone && !full).then(|| ride.unwrap_or_else(|| Instant::now() + RIDE));
                    backlog.extend(arrived.drain(..));
                }
            }
        }
        self.unsettled.lock().clear();
    }

    /// Sends what may leave now. Returns until when the rest is held back.
    fn send_backlog(
        &mut self,
        backlog: &mut VecDeque<Waiting>,
        next_seq: &mut u64,
    ) -> Option<Instant> {
        while !backlog.is_empty() {
            let now = Instant::now();
            let departure = self.unsettled.next_departure(now)?;
            if departure > now {
                return Some(departure);
            }
            // These arrived while the backlog waited, without waking this task.
            while backlog.len() < BATCH_COMMANDS
                && let Ok(waiting) = self.commands.try_recv()
            {
                backlog.push_back(waiting);
            }
            self.send_next(backlog, next_seq);
        }
        None
    }

    /// Puts waiting commands into the next batch and sends it.
    fn send_next(&self, backlog: &mut VecDeque<Waiting>, next_seq: &mut u64) {
        let (mut commands, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut members = None;
        let mut time = None;
        while let Some(Waiting { command, at, reply }) = backlog.pop_front() {
            if reply.is_closed() {
                continue;
            }
            let weight = command.weight();
            if !commands.is_empty()
                && (at.is_some()
                    || bytes + weight > BATCH_BYTES
                    || commands.len() == BATCH_COMMANDS)
            {
                backlog.push_front(Waiting { command, at, reply });
                break;
            }
            bytes += weight;
            time = at;
            members = command.new_members().cloned();
            commands.push(command);
            replies.push(reply);
            // One entry must not change the members twice.
            if members.is_some() || time.is_some() {
                break;
            }
        }
        if commands.is_empty() {
            return;
        }
        let seq = *next_seq;
        *next_seq += 1;
        let mut unsettled = self.unsettled.lock();
        self.unsettled.last_sent.store(seq, SeqCst);
        let floor = unsettled.keys().next().copied().unwrap_or(seq);
        let batch = Batch {
            origin: self.origin.clone(),
            seq,
            floor,
            at: time.unwrap_or_else(|| self.clock.now()),
            commands,
        };
        let frame = wire::to_bytes(&batch).freeze();
        let now = Instant::now();
        unsettled.insert(
            seq,
            Sent {
                frame: frame.clone(),
                members: members.clone(),
                replies,
                first: now,
                last: now,
            },
        );
        drop(unsettled);
        self.send(frame, members);
    }

    fn send(&self, frame: Bytes, members: Option<Membership>) {
        let leadership = self.leadership.borrow();
        if leadership.here {
            match members {
                Some(list) => self.inbox.propose_change(frame, list),
                None => _ = self.inbox.propose(frame),
            }
        } else if let Some(leader) = &leadership.leader {
            self.net.propose(leader, frame);
        }
    }

    /// Sends again every batch for which `due` returns true.
    fn resend(&self, due: impl Fn(&Sent) -> bool) {
        let now = Instant::now();
        let mut frames = Vec::new();
        for sent in self.unsettled.lock().values_mut().filter(|sent| due(sent)) {
            sent.last = now;
            frames.push((sent.frame.clone(), sent.members.clone()));
        }
        for (frame, members) in frames {
            self.send(frame, members);
        }
    }

    /// Gives up batches that are too old and sends the others to the leader again. A batch that was
    /// given up can still take effect if a leader has received it.
    fn remind(&self) {
        let now = Instant::now();
        let has_leader = self.leadership.borrow().leader.is_some();
        self.unsettled.lock().retain(|seq, sent| {
            let is_too_old = now - sent.first >= PATIENCE;
            if is_too_old && has_leader && *seq > self.unsettled.last_settled.load(SeqCst) {
                self.unsettled.is_stalled.store(true, SeqCst);
            }
            !is_too_old
        });
        self.resend(|sent| sent.due() <= now);
    }

    /// Returns when a batch must next be sent again or given up.
    fn next_wake(&self) -> Option<Instant> {
        self.unsettled
            .lock()
            .values()
            .map(|sent| sent.due().min(sent.first + PATIENCE))
            .min()
    }
}

/// Hands a command to the proposer and waits for the reply.
pub async fn propose(
    commands: &mpsc::Sender<Waiting>,
    command: Command,
    at: Option<Hlc>,
) -> Result<Reply, Unavailable> {
    let unavailable = |reason: &str| Unavailable {
        reason: reason.to_owned(),
    };
    let (reply, replied) = oneshot::channel();
    commands
        .try_send(Waiting { command, at, reply })
        .map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => unavailable("too many proposals are waiting"),
            mpsc::error::TrySendError::Closed(_) => unavailable("this controller is stopping"),
        })?;
    match tokio::time::timeout(PATIENCE, replied).await {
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
        let (unsettled, first) = (Unsettled::default(), Instant::now());
        let batches = sizes.iter().map(|size| Sent {
            frame: vec![0; *size].into(),
            members: None,
            replies: Vec::new(),
            first,
            last: first,
        });
        unsettled.lock().extend((1..).zip(batches));
        let now = first + age;
        Some(unsettled.next_departure(now)? - now)
    }

    #[test]
    fn only_a_small_and_recent_batch_holds_back_the_next() {
        let zero = Duration::ZERO;
        assert_eq!(delay(&[], zero), Some(zero));
        assert_eq!(delay(&[100], HOLD / 4), Some(HOLD * 3 / 4));
        assert_eq!(delay(&[100], RESEND / 10), Some(zero), "it may be lost");
        assert_eq!(delay(&[100, BATCH_BYTES], zero), Some(zero));
        assert_eq!(delay(&[100; UNSETTLED], RESEND), None);
    }
}
