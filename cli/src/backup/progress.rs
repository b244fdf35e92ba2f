//! Shows on standard error how many bytes a long transfer has moved. A short one prints nothing.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::show;

/// A terminal gets one line that is rewritten, and a log gets a new line each time.
const TERMINAL_EVERY: Duration = Duration::from_millis(500);
const LOG_EVERY: Duration = Duration::from_secs(5);
const CLEAR_LINE: &str = "\r\x1b[K";

/// Prints until it is dropped.
pub struct Progress {
    pub counter: Counter,
    stop: mpsc::SyncSender<()>,
    printer: Option<JoinHandle<()>>,
}

/// The bytes so far. Cheap to clone.
#[derive(Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

/// A reader that counts its bytes.
pub struct Counted<R>(pub R, pub Counter);

impl Progress {
    /// `doing` begins each line.
    pub fn start(doing: &'static str) -> Self {
        let counter = Counter::default();
        let bytes = counter.0.clone();
        let (stop, stopped) = mpsc::sync_channel(1);
        let printer = thread::spawn(move || {
            let began = Instant::now();
            let (every, before, after) = match io::stderr().is_terminal() {
                true => (TERMINAL_EVERY, CLEAR_LINE, ""),
                false => (LOG_EVERY, "", "\n"),
            };
            // A closed standard error must not end the transfer.
            while stopped.recv_timeout(every).is_err() {
                let moved = show::bytes(bytes.load(Relaxed));
                let seconds = began.elapsed().as_secs();
                let _ = write!(
                    io::stderr(),
                    "{before}{doing}: {moved} in {seconds} s{after}"
                );
            }
            let _ = write!(io::stderr(), "{before}");
        });
        Self {
            counter,
            stop,
            printer: Some(printer),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(printer) = self.printer.take() {
            let _ = printer.join();
        }
    }
}

impl Counter {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Relaxed);
    }
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).inspect(|bytes| self.1.add(*bytes))
    }
}
