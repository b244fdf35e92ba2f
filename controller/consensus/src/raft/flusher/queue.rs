//! The queue from the applier to the flusher. It gives backpressure: while it is full, the applier waits, and with it
//! every request.
//!
//! Under load, thousands of small batches arrive each second, and one flush can take a second. So the queue is long,
//! and its limit in bytes bounds the memory.

use std::sync::mpsc::{self, RecvTimeoutError, SendError, SyncSender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use izar_state::RowChange;
use izar_state::base::text::SealedTextChange;

use super::UnflushedAppliedChanges;

/// Batches that may wait: some seconds of full load.
const FLUSH_QUEUE_CAPACITY: usize = 8_192;
/// The total size of the waiting batches. The last one may exceed it.
const MAX_FLUSH_QUEUE_BYTES: usize = 64 << 20;

/// The applier's end.
#[derive(Debug)]
pub struct FlushQueueSender {
    batches: SyncSender<QueuedFlushBatch>,
    backlog: Arc<FlushBacklog>,
}

/// The flusher's end.
#[derive(Debug)]
pub struct FlushQueueReceiver {
    batches: mpsc::Receiver<QueuedFlushBatch>,
    backlog: Arc<FlushBacklog>,
}

#[derive(Debug)]
struct QueuedFlushBatch {
    changes: UnflushedAppliedChanges,
    /// What the batch adds to the backlog, in bytes.
    size: usize,
}

#[derive(Debug, Default)]
struct FlushBacklog {
    bytes: Mutex<usize>,
    space_freed: Condvar,
}

pub fn flush_queue() -> (FlushQueueSender, FlushQueueReceiver) {
    let (sender, receiver) = mpsc::sync_channel(FLUSH_QUEUE_CAPACITY);
    let backlog = Arc::<FlushBacklog>::default();
    let sender = FlushQueueSender {
        batches: sender,
        backlog: backlog.clone(),
    };
    let receiver = FlushQueueReceiver {
        batches: receiver,
        backlog,
    };
    (sender, receiver)
}

impl FlushQueueSender {
    /// Waits for capacity. Fails if the flusher has ended.
    pub fn send(&self, changes: UnflushedAppliedChanges) -> Result<(), SendError<()>> {
        let size = estimated_bytes(&changes);
        let FlushBacklog { space_freed, .. } = &*self.backlog;
        *space_freed
            .wait_while(self.backlog.bytes(), |bytes| {
                *bytes >= MAX_FLUSH_QUEUE_BYTES
            })
            .expect("no panic while it is held") += size;
        self.batches
            .send(QueuedFlushBatch { changes, size })
            .map_err(|_| SendError(()))
    }
}

impl FlushQueueReceiver {
    pub fn recv_timeout(
        &self,
        timeout: Duration,
    ) -> Result<UnflushedAppliedChanges, RecvTimeoutError> {
        let QueuedFlushBatch { changes, size } = self.batches.recv_timeout(timeout)?;
        let mut bytes = self.backlog.bytes();
        if *bytes >= MAX_FLUSH_QUEUE_BYTES {
            self.backlog.space_freed.notify_one();
        }
        *bytes -= size;
        Ok(changes)
    }
}

impl FlushBacklog {
    fn bytes(&self) -> MutexGuard<'_, usize> {
        self.bytes.lock().expect("no panic while it is held")
    }
}

/// About how much memory a batch takes.
fn estimated_bytes(changes: &UnflushedAppliedChanges) -> usize {
    let rows = changes.write_batch.changes.iter().map(|change| {
        size_of::<RowChange>() + change.key.len() + change.value.as_ref().map_or(0, Vec::len)
    });
    let texts = changes.text_changes.iter().map(|change| match change {
        SealedTextChange::Put(text) => size_of::<SealedTextChange>() + text.sealed.len(),
        SealedTextChange::Erase(_) | SealedTextChange::Expect(..) => size_of::<SealedTextChange>(),
    });
    rows.chain(texts).sum::<usize>() + changes.write_batch.audit.bytes().len()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use super::*;

    fn batch_of(bytes: usize) -> UnflushedAppliedChanges {
        let mut changes = UnflushedAppliedChanges::default();
        changes.write_batch.changes.push(RowChange {
            log_index: 1,
            time: Default::default(),
            key: vec![0; bytes],
            value: None,
        });
        changes
    }

    #[test]
    fn many_small_batches_may_wait_but_only_a_few_large_ones() {
        for (count, bytes) in [
            (FLUSH_QUEUE_CAPACITY, 1 << 10),
            (4, MAX_FLUSH_QUEUE_BYTES / 4),
        ] {
            let (sender, receiver) = flush_queue();
            (0..count).for_each(|_| sender.send(batch_of(bytes)).unwrap());

            let was_drained = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let one_more = scope.spawn(|| {
                    sender.send(batch_of(1)).unwrap();
                    was_drained.load(SeqCst)
                });
                std::thread::sleep(Duration::from_millis(50));
                was_drained.store(true, SeqCst);
                receiver.recv_timeout(Duration::ZERO).unwrap();
                assert!(one_more.join().unwrap(), "it did not wait for room");
            });
        }
    }
}
