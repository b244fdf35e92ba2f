//! Shows on standard error how many bytes a long transfer has moved. A short one prints nothing.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::show;

/// A terminal gets one line that is rewritten, and a log gets a new line each time.
const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const NON_TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const ANSI_CLEAR_LINE: &str = "\r\x1b[K";

/// Prints a transfer's progress from its own thread, until it is dropped.
pub struct TransferProgress {
    pub counter: TransferredBytesCounter,
    stop: mpsc::SyncSender<()>,
    printer: Option<JoinHandle<()>>,
}

/// Counts the bytes that were transferred so far. Cheap to clone.
#[derive(Clone, Default)]
pub struct TransferredBytesCounter(Arc<AtomicU64>);

/// A reader that counts its bytes.
pub struct CountingReader<R>(pub R, pub TransferredBytesCounter);

impl TransferProgress {
    /// Starts printing. `label` begins each line.
    pub fn start(label: &'static str) -> Self {
        let counter = TransferredBytesCounter::default();
        let bytes = counter.0.clone();
        let (stop, stopped) = mpsc::sync_channel(1);
        let printer = thread::spawn(move || {
            let began = Instant::now();
            let (interval, line_start, line_end) = if io::stderr().is_terminal() {
                (TERMINAL_PROGRESS_INTERVAL, ANSI_CLEAR_LINE, "")
            } else {
                (NON_TERMINAL_PROGRESS_INTERVAL, "", "\n")
            };
            // A closed standard error must not end the transfer.
            while stopped.recv_timeout(interval).is_err() {
                let transferred = show::bytes(bytes.load(Relaxed));
                let seconds = began.elapsed().as_secs();
                let _ = write!(
                    io::stderr(),
                    "{line_start}{label}: {transferred} in {seconds} s{line_end}"
                );
            }
            let _ = write!(io::stderr(), "{line_start}");
        });
        Self {
            counter,
            stop,
            printer: Some(printer),
        }
    }
}

impl Drop for TransferProgress {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(printer) = self.printer.take() {
            let _ = printer.join();
        }
    }
}

impl TransferredBytesCounter {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Relaxed);
    }
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|bytes| self.1.add(*bytes))
    }
}
