//! The changes that wait for the keeper. While the queue is full, the applier waits, and with it every
//! request.
//!
//! Under load, thousands of small lots arrive each second, and one flush can take a second. So the
//! queue is long, and its limit in bytes bounds the memory.

use std::sync::mpsc::{self, RecvTimeoutError, SendError, SyncSender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use izar_state::Change;
use izar_state::base::text::TextChange;

use super::Lot;

/// Lots that may wait: some seconds of full load.
const LOTS: usize = 8_192;
/// Their size, which the last of them may exceed.
const BYTES: usize = 64 << 20;

/// The applier's end.
#[derive(Debug)]
pub struct Sender {
    lots: SyncSender<(Lot, usize)>,
    waiting: Arc<Waiting>,
}

/// The keeper's end.
#[derive(Debug)]
pub struct Receiver {
    lots: mpsc::Receiver<(Lot, usize)>,
    waiting: Arc<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    bytes: Mutex<usize>,
    has_room: Condvar,
}

pub fn queue() -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::sync_channel(LOTS);
    let waiting = Arc::<Waiting>::default();
    let sender = Sender {
        lots: sender,
        waiting: waiting.clone(),
    };
    let receiver = Receiver {
        lots: receiver,
        waiting,
    };
    (sender, receiver)
}

impl Sender {
    /// Waits for room. Fails if the keeper has ended.
    pub fn send(&self, lot: Lot) -> Result<(), SendError<()>> {
        let size = size(&lot);
        let Waiting { has_room, .. } = &*self.waiting;
        *has_room
            .wait_while(self.waiting.bytes(), |bytes| *bytes >= BYTES)
            .expect("no panic while it is held") += size;
        self.lots.send((lot, size)).map_err(|_| SendError(()))
    }
}

impl Receiver {
    pub fn recv_timeout(&self, timeout: Duration) -> Result<Lot, RecvTimeoutError> {
        let (lot, size) = self.lots.recv_timeout(timeout)?;
        let mut bytes = self.waiting.bytes();
        if *bytes >= BYTES {
            self.waiting.has_room.notify_one();
        }
        *bytes -= size;
        Ok(lot)
    }
}

impl Waiting {
    fn bytes(&self) -> MutexGuard<'_, usize> {
        self.bytes.lock().expect("no panic while it is held")
    }
}

/// About how much memory a lot takes.
fn size(lot: &Lot) -> usize {
    let rows = lot.write.changes.iter().map(|change| {
        size_of::<Change>() + change.row.len() + change.value.as_ref().map_or(0, Vec::len)
    });
    let texts = lot.texts.iter().map(|change| match change {
        TextChange::Put(text) => size_of::<TextChange>() + text.sealed.len(),
        TextChange::Erase(_) | TextChange::Expect(..) => size_of::<TextChange>(),
    });
    rows.chain(texts).sum::<usize>() + lot.write.audit.bytes().len()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use super::*;

    fn lot(bytes: usize) -> Lot {
        let mut lot = Lot::default();
        lot.write.changes.push(Change {
            position: 1,
            time: Default::default(),
            row: vec![0; bytes],
            value: None,
        });
        lot
    }

    #[test]
    fn many_small_lots_may_wait_but_only_a_few_large_ones() {
        for (count, bytes) in [(LOTS, 1 << 10), (4, BYTES / 4)] {
            let (sender, receiver) = queue();
            (0..count).for_each(|_| sender.send(lot(bytes)).unwrap());

            let was_drained = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let one_more = scope.spawn(|| {
                    sender.send(lot(1)).unwrap();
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
