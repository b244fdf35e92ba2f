//! Closes a connection whose estimate of the round-trip time is absurd, so that it is dialled anew.
//!
//! If a process is paused while a packet waits for its acknowledgement, the whole pause counts as a round trip. QUIC
//! then spreads its window over that time, and extends the idle timeout with it. The connection stays open but carries
//! almost nothing, so few samples correct the estimate. A follower behind such a connection receives no heartbeat for
//! minutes.

use std::sync::Weak;
use std::time::Duration;

use super::close_code;
use super::connection::QuicConnectionShared;

/// The shortest idle timeout. A path that is really this slow could not keep a connection.
pub(super) const MAX_RTT: Duration = Duration::from_secs(3);

const RTT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Closes the connection once its round-trip time exceeds `max_rtt`. Ends with the connection, and does not keep it
/// open.
pub(super) async fn close_if_above(connection: Weak<QuicConnectionShared>, max_rtt: Duration) {
    loop {
        tokio::time::sleep(RTT_CHECK_INTERVAL).await;
        let open = connection.upgrade();
        let Some(open) = open.filter(|shared| shared.quinn.close_reason().is_none()) else {
            return;
        };
        let round_trip = open.quinn.rtt();
        if round_trip > max_rtt {
            log::info!(peer:% = open.peer, round_trip_ms = round_trip.as_millis() as u64; "closing a connection that a pause has slowed down");
            let reason = b"a pause has slowed the connection down";
            return open.quinn.close(close_code::CLOSE_NORMAL.into(), reason);
        }
    }
}
