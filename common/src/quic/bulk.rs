//! Keeps large transfers from delaying Raft and answers, although they share a port and a link.
//!
//! Both ends drive a bulk connection on threads of low priority. The accepting end must decide that
//! before the handshake, so the dialling end marks its first connection id. The mark grants nothing.
//! A bulk connection also sends less as soon as packets queue on the way,
//! whereas an ordinary one fills the queue until packets are lost.

use std::sync::LazyLock;
use std::time::Duration;

use quinn::ConnectionId;
use tokio::runtime::{Builder, Handle, Runtime};

const BULK_CONNECTION_ID_PREFIX: &[u8] = b"bulk";
/// Bulk transfers encrypt and send on a quarter of the cores, up to this many threads.
const MAX_BULK_TRANSFER_THREADS: usize = 8;
/// The most time that packets should spend in queues.
const BULK_TARGET_PACKET_DELAY: Duration = Duration::from_millis(5);
/// How often the window is adjusted, unless a round trip takes longer.
const BULK_SEND_WINDOW_ADJUST_INTERVAL: Duration = Duration::from_millis(20);
/// Limits of unacknowledged bytes. The lower one keeps a transfer going on a link that others fill.
const MIN_BULK_SEND_WINDOW_BYTES: u64 = 16 << 10;
const MAX_BULK_SEND_WINDOW_BYTES: u64 = 16 << 20;

/// The threads for large transfers, including blocking ones. They start at the first call.
pub fn runtime() -> &'static Handle {
    static BULK_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Builder::new_multi_thread()
            .worker_threads((cores / 4).clamp(1, MAX_BULK_TRANSFER_THREADS))
            .thread_name("bulk")
            .on_thread_start(crate::priority::lower)
            .enable_all()
            .build()
            .expect("the process may start threads")
    });
    BULK_RUNTIME.handle()
}

/// Starts a connection. quinn drives it on the runtime that is current at this moment.
pub(super) fn enter_runtime_if<T>(is_bulk: bool, start: impl FnOnce() -> T) -> T {
    let _runtime_guard = is_bulk.then(|| runtime().enter());
    start()
}

pub(super) fn marked_id() -> ConnectionId {
    ConnectionId::new(&[BULK_CONNECTION_ID_PREFIX, &rand::random::<[u8; 16]>()].concat())
}

pub(super) fn is_marked(id: &ConnectionId) -> bool {
    id.starts_with(BULK_CONNECTION_ID_PREFIX)
}

/// Delay-based congestion control: adjusts a connection's send window until the peer closes it or is gone.
pub(super) async fn adjust_send_window(connection: quinn::Connection) {
    let mut window = MIN_BULK_SEND_WINDOW_BYTES;
    let mut min_rtt = connection.rtt();
    let mut sent_bytes = 0;
    while connection.close_reason().is_none() {
        connection.set_send_window(window);
        tokio::time::sleep(connection.rtt().max(BULK_SEND_WINDOW_ADJUST_INTERVAL)).await;

        let stats = connection.stats();
        min_rtt = min_rtt.min(stats.path.rtt);
        // A window that was not used says nothing about the link.
        if stats.udp_tx.bytes - sent_bytes >= window {
            window = next_window(window, min_rtt, stats.path.rtt);
            sent_bytes = stats.udp_tx.bytes;
        }
    }
}

/// The window with which a round trip would take `BULK_TARGET_PACKET_DELAY` longer than the shortest one.
fn next_window(window: u64, min_rtt: Duration, rtt: Duration) -> u64 {
    let factor = (min_rtt + BULK_TARGET_PACKET_DELAY).div_duration_f64(rtt);
    ((window as f64 * factor.clamp(0.5, 2.0)) as u64)
        .clamp(MIN_BULK_SEND_WINDOW_BYTES, MAX_BULK_SEND_WINDOW_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_fills_the_link_but_not_its_queue() {
        for (bytes_per_s, base_us) in [(12.5e6, 200), (1.25e9, 100), (125e6, 30_000)] {
            let base = Duration::from_micros(base_us);
            let rtt = |window| base.max(Duration::from_secs_f64(window as f64 / bytes_per_s));
            for first in [MIN_BULK_SEND_WINDOW_BYTES, MAX_BULK_SEND_WINDOW_BYTES] {
                let window = (0..50).fold(first, |now, _| next_window(now, base, rtt(now)));
                let queued = rtt(window) - base;
                assert!(queued > Duration::ZERO && queued < 2 * BULK_TARGET_PACKET_DELAY);
            }
        }
    }
}
