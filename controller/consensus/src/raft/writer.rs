//! The thread that makes the log durable: several Raft readies share one transaction and one fsync.
//!
//! A follower's acknowledgements and a candidate's requests leave this node here, after the fsync
//! and never before it. The order is: write to disk, tell the raft loop, send the messages. So the
//! loop always knows that an entry is durable before an answer to such a message can arrive.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use izar_common::planted::Bug;
use izar_common::vitals::Vital;
use raft::eraftpb::{Entry, HardState, Message};

use super::inbox::Inbox;
use super::log::{Disk, Position};
use super::net::Net;
use super::{fatal, message};

/// Readies that may wait for the disk. A leader takes no proposals beyond 64 MiB of uncommitted
/// entries, so the queue only fills up if the disk hangs. Then the raft loop waits too, and another
/// node is elected.
pub const QUEUE: usize = 4096;
/// Bytes that are written in one transaction. A larger one would only delay the first readies in
/// it.
const GROUP_BYTES: usize = 8 << 20;

/// What one ready needs written and sent.
#[derive(Debug, Default)]
pub struct Job {
    /// The ready's number; 0 for none.
    pub number: u64,
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    pub truncated: Option<Position>,
    /// Dropped entries up to this index must leave no trace in the file; 0 for none.
    pub purge: u64,
    /// Messages to send once this job and all earlier ones are durable.
    pub messages: Vec<Message>,
}

/// The commit index in the log on disk, for those who must not overtake it.
#[derive(Debug, Default)]
pub struct LoggedCommit {
    commit: Mutex<u64>,
    moved: Condvar,
}

impl LoggedCommit {
    pub fn set(&self, commit: u64) {
        *self
            .commit
            .lock()
            .expect("no panic while the commit is held") = commit;
        self.moved.notify_all();
    }
    /// Waits until the log has recorded that `index` is committed; returns whether that happened
    /// within `limit`.
    pub fn wait(&self, index: u64, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        let mut commit = self
            .commit
            .lock()
            .expect("no panic while the commit is held");
        while *commit < index {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                return false;
            };
            commit = self
                .moved
                .wait_timeout(commit, left)
                .expect("no panic while the commit is held")
                .0;
        }
        true
    }
}

/// Creates the writer's queue.
pub fn queue() -> (SyncSender<Job>, Receiver<Job>) {
    sync_channel(QUEUE)
}

/// Writes until the raft loop closes the queue.
pub fn run(
    mut disk: Disk,
    jobs: &Receiver<Job>,
    inbox: &Inbox,
    net: &Net,
    logged: &Arc<LoggedCommit>,
) {
    let vital = Vital::new("raft-log");
    while let Ok(first) = jobs.recv() {
        vital.work();
        let mut group = first;
        let mut bytes = weight(&group);
        while bytes < GROUP_BYTES {
            let Ok(next) = jobs.try_recv() else { break };
            bytes += weight(&next);
            join(&mut group, next);
        }
        let Job {
            number,
            entries,
            hard_state,
            truncated,
            purge,
            messages,
        } = group;
        if Bug::AcknowledgesBeforeSync.is_planted() {
            inbox.persisted(number);
            net.send(messages.clone(), inbox);
        }
        let anything = !entries.is_empty() || hard_state.is_some() || truncated.is_some();
        if anything && let Err(error) = disk.write(&entries, hard_state.as_ref(), truncated) {
            fatal("write the raft log", &error.into());
        }
        if let Some(hard_state) = hard_state {
            logged.set(hard_state.commit);
        }
        inbox.persisted(number);
        net.send(messages, inbox);
        if purge > 0
            && !Bug::SkipsPurge.is_planted()
            && let Err(error) = disk.purge(purge)
        {
            fatal("purge the raft log", &error);
        }
        vital.rest();
    }
}

fn weight(job: &Job) -> usize {
    job.entries.iter().map(message::entry_size).sum()
}

fn join(group: &mut Job, next: Job) {
    group.number = group.number.max(next.number);
    group.entries.extend(next.entries);
    group.hard_state = next.hard_state.or(group.hard_state.take());
    group.truncated = next.truncated.or(group.truncated);
    group.purge = group.purge.max(next.purge);
    group.messages.extend(next.messages);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(number: u64, index: u64, commit: u64) -> Job {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (index, 1);
        let hard_state = Some(HardState {
            commit,
            ..HardState::default()
        });
        Job {
            number,
            entries: vec![entry],
            hard_state,
            ..Job::default()
        }
    }

    #[test]
    fn waiting_readies_are_written_together_and_the_newest_number_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let opened = Disk::open(&path).unwrap();
        let (sender, jobs) = queue();
        for job in [
            job(1, 1, 0),
            job(2, 2, 1),
            Job {
                number: 3,
                ..Job::default()
            },
        ] {
            sender.send(job).unwrap();
        }
        drop(sender);
        let (inbox, logged) = (Inbox::default(), Arc::new(LoggedCommit::default()));
        run(opened.disk, &jobs, &inbox, &Net::among(&[1]), &logged);
        assert_eq!(inbox.take(Instant::now()).persisted, 3);
        assert!(logged.wait(1, Duration::ZERO) && !logged.wait(2, Duration::ZERO));
        let opened = Disk::open(&path).unwrap();
        assert_eq!((opened.last.index, opened.hard_state.commit), (2, 1));
    }
}
