//! The thread that persists the Raft log, with group commit: several `Ready`s share one transaction and one fsync.
//!
//! A follower's acknowledgements and a candidate's vote requests are sent from here, after the fsync and never before
//! it. The order is: write to disk, notify the raft loop, send the messages. So the loop always knows that an entry is
//! persisted before a response to such a message can arrive.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use izar_common::planted_bugs::PlantedBug;
use izar_common::watchdog::WatchdogHandle;
use raft::eraftpb::{Entry, HardState, Message};

use super::inbox::RaftInbox;
use super::log::{LogPosition, RaftLogFile};
use super::transport::RaftTransport;
use super::{abort_process, message};

/// Log writes that may wait for the disk. A leader takes no proposals beyond 64 MiB of uncommitted entries, so the
/// queue only fills up if the disk hangs. Then the raft loop waits too, and another node is elected.
pub const LOG_WRITE_QUEUE_CAPACITY: usize = 4096;
/// Bytes that are written in one transaction. A larger one would only delay the first writes in it.
const MAX_GROUP_COMMIT_BYTES: usize = 8 << 20;

/// What one `Ready` needs persisted, and the messages that wait for that.
#[derive(Debug, Default)]
pub struct LogWrite {
    /// The number of the `Ready`; 0 for none.
    pub ready_number: u64,
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    /// The last compacted entry, if compaction has advanced.
    pub truncated: Option<LogPosition>,
    /// Compacted entries up to this index must leave no trace in the file; 0 for none.
    pub secure_purge_index: u64,
    /// Messages to send once this write and all earlier ones are persisted.
    pub messages: Vec<Message>,
}

/// The commit index in the hard state on disk. The flusher must not flush the state beyond it.
#[derive(Debug, Default)]
pub struct PersistedCommitIndex {
    commit_index: Mutex<u64>,
    advanced: Condvar,
}

impl PersistedCommitIndex {
    pub fn set(&self, commit_index: u64) {
        *self
            .commit_index
            .lock()
            .expect("no panic while the commit is held") = commit_index;
        self.advanced.notify_all();
    }
    /// Waits until the persisted commit index has reached `index`; returns whether that happened within `timeout`.
    pub fn wait_for(&self, index: u64, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut commit_index = self
            .commit_index
            .lock()
            .expect("no panic while the commit is held");
        while *commit_index < index {
            let Some(remaining) = deadline.checked_duration_since(Instant::now()) else {
                return false;
            };
            commit_index = self
                .advanced
                .wait_timeout(commit_index, remaining)
                .expect("no panic while the commit is held")
                .0;
        }
        true
    }
}

/// Creates the writer's queue.
pub fn queue() -> (SyncSender<LogWrite>, Receiver<LogWrite>) {
    sync_channel(LOG_WRITE_QUEUE_CAPACITY)
}

/// Writes until the raft loop closes the queue.
pub fn run(
    mut log_file: RaftLogFile,
    log_writes: &Receiver<LogWrite>,
    inbox: &RaftInbox,
    transport: &RaftTransport,
    persisted_commit: &Arc<PersistedCommitIndex>,
) {
    let watchdog = WatchdogHandle::new("raft-log");
    while let Ok(first) = log_writes.recv() {
        watchdog.begin_work();
        let mut group = first;
        let mut bytes = entry_bytes(&group);
        while bytes < MAX_GROUP_COMMIT_BYTES {
            let Ok(next) = log_writes.try_recv() else {
                break;
            };
            bytes += entry_bytes(&next);
            merge_into(&mut group, next);
        }
        let LogWrite {
            ready_number,
            entries,
            hard_state,
            truncated,
            secure_purge_index,
            messages,
        } = group;
        if PlantedBug::AcknowledgesBeforeSync.is_planted() {
            inbox.report_persisted(ready_number);
            transport.send(messages.clone(), inbox);
        }
        let has_changes = !entries.is_empty() || hard_state.is_some() || truncated.is_some();
        if has_changes && let Err(error) = log_file.write(&entries, hard_state.as_ref(), truncated)
        {
            abort_process("write the raft log", &error.into());
        }
        if let Some(hard_state) = hard_state {
            persisted_commit.set(hard_state.commit);
        }
        inbox.report_persisted(ready_number);
        transport.send(messages, inbox);
        if secure_purge_index > 0
            && !PlantedBug::SkipsPurge.is_planted()
            && let Err(error) = log_file.purge(secure_purge_index)
        {
            abort_process("purge the raft log", &error);
        }
        watchdog.clear_deadline();
    }
}

fn entry_bytes(log_write: &LogWrite) -> usize {
    log_write.entries.iter().map(message::entry_size).sum()
}

fn merge_into(group: &mut LogWrite, next: LogWrite) {
    group.ready_number = group.ready_number.max(next.ready_number);
    group.entries.extend(next.entries);
    group.hard_state = next.hard_state.or(group.hard_state.take());
    group.truncated = next.truncated.or(group.truncated);
    group.secure_purge_index = group.secure_purge_index.max(next.secure_purge_index);
    group.messages.extend(next.messages);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(ready_number: u64, index: u64, commit: u64) -> LogWrite {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = 1;
        let hard_state = Some(HardState {
            commit,
            ..HardState::default()
        });
        LogWrite {
            ready_number,
            entries: vec![entry],
            hard_state,
            ..LogWrite::default()
        }
    }

    #[test]
    fn waiting_readies_are_written_together_and_the_newest_number_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let opened = RaftLogFile::open(&path).unwrap();
        let (sender, jobs) = queue();
        for log_write in [
            job(1, 1, 0),
            job(2, 2, 1),
            LogWrite {
                ready_number: 3,
                ..LogWrite::default()
            },
        ] {
            sender.send(log_write).unwrap();
        }
        drop(sender);
        let inbox = RaftInbox::default();
        let logged = Arc::new(PersistedCommitIndex::default());
        run(
            opened.file,
            &jobs,
            &inbox,
            &RaftTransport::among(&[1]),
            &logged,
        );
        assert_eq!(inbox.take(Instant::now()).persisted_ready, 3);
        assert!(logged.wait_for(1, Duration::ZERO) && !logged.wait_for(2, Duration::ZERO));
        let opened = RaftLogFile::open(&path).unwrap();
        assert_eq!((opened.last_entry.index, opened.hard_state.commit), (2, 1));
    }
}
