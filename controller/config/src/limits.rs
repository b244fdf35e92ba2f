//! `[limits]`: every limit of the API: sizes, times and numbers that a client cannot exceed.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `[limits]` of a controller's configuration. Nothing may be 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ApiLimits {
    /// Open connections of the API; further ones are closed at once. Default 8192. A low hard
    /// limit of open files allows fewer.
    pub connections: usize,
    /// Open connections of the HTTPS listener from one address (for IPv6: from one /64 network);
    /// further ones are closed at once. Default 4096, so that a single address cannot take all of
    /// them. Behind `api.trusted_proxies`, this is the client's address, and a running request with
    /// `X-Forwarded-For` counts as a connection. Behind any other load balancer, set it to the value
    /// of `connections`.
    pub connections_per_address: u32,
    /// TLS handshakes that are computed at the same time; others wait within their `handshake_ms`.
    /// A client that has sent nothing does not count. Default: half of the processors, so that
    /// running answers continue.
    pub handshakes: usize,
    /// Milliseconds from accepting a connection to the end of its TLS handshake. Default 15000.
    /// A PROXY header before it may take as long again.
    pub handshake_ms: u64,
    /// Milliseconds for the head of an HTTP/1.1 request to arrive, from its first byte or from the
    /// opening of the connection. Default 15000.
    pub header_ms: u64,
    /// Size limit for the head of a request, in bytes; a larger one gets status 431. Default 32768,
    /// at least 8192.
    pub header_bytes: usize,
    /// Size limit for the body of a request, in bytes; a larger one gets status 413.
    /// Default 4194304.
    pub body_bytes: usize,
    /// The same for a body together with the images in it, as base64. The rest of it is still limited by
    /// `body_bytes`. Default 33554432.
    pub image_body_bytes: usize,
    /// The same for the upload of a file or a recording, which may take ten minutes. An upload counts
    /// three times its size against `memory_bytes`. Default 67108864.
    /// It does not apply to adapters, which are streamed and may have 1 GiB.
    pub upload_bytes: usize,
    /// Milliseconds for the whole body of a request to arrive; a slower one gets status 408.
    /// Default 30000.
    pub body_ms: u64,
    /// Lowest transfer rate of a body, in bytes per second, after the first five seconds; a slower
    /// one gets status 408. Default 16384.
    pub body_bytes_per_s: u64,
    /// Concurrent requests on one HTTP/2 connection. Some clients never open a second one. Default 1280, as
    /// many as a key may have running and waiting.
    pub http2_streams: u32,
    /// Milliseconds for which an idle connection is kept; it is closed before twice this time. This
    /// must be longer than clients and proxies keep theirs, or else they may send a request into a
    /// connection that is being closed. Default 90000. Load balancers that keep connections for
    /// longer (Google's: 600 s) need more.
    pub idle_ms: u64,
    /// Milliseconds after which a client that accepts no bytes is disconnected. Default 60000.
    pub write_stall_ms: u64,
    /// Milliseconds of silence in a streamed answer after which the client gets a chunk without
    /// text. This must be shorter than the idle timeouts of proxies on the way, usually 30000
    /// to 60000. Default 15000.
    pub stream_silence_ms: u64,
    /// Requests of all clients that run, or whose end is not recorded yet; further ones get
    /// status 503. Default 8192.
    pub turns: usize,
    /// Memory that all requests together may use, in bytes. Bodies count three times their size,
    /// requests 24 KiB plus 8 bytes for each token of the prompt, and prompts 128 times their size
    /// while they are tokenized. Answers count as they grow, and until clients accept them. New
    /// requests get status 429 beyond a key's third or a tenant's half, and 400 if they could
    /// never fit. Default 1073741824, at least 67108864.
    pub memory_bytes: usize,
    /// Memory for the cache of all search indexes, in bytes. What does not fit is read from disk again.
    /// Default 2147483648.
    pub index_bytes: u64,
    /// Lines of batches that the site answers at once; others wait. A tenant gets at most half of
    /// them. Default 128.
    pub batch_lines: u32,
    /// Milliseconds from the creation of a batch until it expires. Default 86400000.
    pub batch_window_ms: u64,
    /// Milliseconds without progress after which a request moves to another worker. Reading its prompt is progress,
    /// and so is waiting at a worker that works. Default 300000.
    pub worker_silence_ms: u64,
    /// Milliseconds for which a request whose worker failed waits for another replica. Default
    /// 60000: enough to restart a worker and load its model.
    pub replica_wait_ms: u64,
    /// When the daemon stops, milliseconds for which it keeps serving connections that are open;
    /// each closes with its next answer. Closing an idle one could collide with a request. A part
    /// of `shutdown_ms`. Default 1000.
    pub drain_ms: u64,
    /// When the daemon stops, milliseconds for running requests to finish. Keep it well below the
    /// time after which the daemon is killed: 60 s under systemd, 30 s in containers. Default 8000.
    pub shutdown_ms: u64,
}

impl Default for ApiLimits {
    fn default() -> Self {
        Self {
            connections: 8192,
            connections_per_address: 4096,
            handshakes: std::thread::available_parallelism()
                .map_or(1, usize::from)
                .div_ceil(2),
            handshake_ms: 15_000,
            header_ms: 15_000,
            header_bytes: 32 << 10,
            body_bytes: 4 << 20,
            image_body_bytes: 32 << 20,
            upload_bytes: 64 << 20,
            body_ms: 30_000,
            body_bytes_per_s: 16 << 10,
            http2_streams: 1280,
            idle_ms: 90_000,
            write_stall_ms: 60_000,
            stream_silence_ms: 15_000,
            turns: 8192,
            memory_bytes: 1 << 30,
            index_bytes: 2 << 30,
            batch_lines: 128,
            batch_window_ms: 86_400_000,
            worker_silence_ms: 300_000,
            replica_wait_ms: 60_000,
            drain_ms: 1_000,
            shutdown_ms: 8_000,
        }
    }
}

impl ApiLimits {
    /// Returns an error that names the first invalid limit.
    pub fn check(&self) -> Result<(), String> {
        let must_be_positive = [
            ("connections", self.connections as u64),
            (
                "connections_per_address",
                self.connections_per_address.into(),
            ),
            ("handshakes", self.handshakes as u64),
            ("handshake_ms", self.handshake_ms),
            ("header_ms", self.header_ms),
            ("body_bytes", self.body_bytes as u64),
            ("image_body_bytes", self.image_body_bytes as u64),
            ("upload_bytes", self.upload_bytes as u64),
            ("body_ms", self.body_ms),
            ("body_bytes_per_s", self.body_bytes_per_s),
            ("http2_streams", self.http2_streams.into()),
            ("idle_ms", self.idle_ms),
            ("write_stall_ms", self.write_stall_ms),
            ("stream_silence_ms", self.stream_silence_ms),
            ("index_bytes", self.index_bytes),
            ("turns", self.turns as u64),
            ("batch_lines", self.batch_lines.into()),
            ("batch_window_ms", self.batch_window_ms),
            ("worker_silence_ms", self.worker_silence_ms),
            ("shutdown_ms", self.shutdown_ms),
        ];
        if let Some((name, _)) = must_be_positive.iter().find(|(_, value)| *value == 0) {
            return Err(format!("limits.{name}: 0 would refuse everything"));
        }
        if self.memory_bytes < 64 << 20 {
            return Err(format!(
                "limits.memory_bytes: {} is less than 67108864",
                self.memory_bytes
            ));
        }
        if !(8192..=1 << 20).contains(&self.header_bytes) {
            return Err(format!(
                "limits.header_bytes: {} is not in 8192..=1048576",
                self.header_bytes
            ));
        }
        Ok(())
    }

    /// The limits for a body that may have images.
    pub fn for_images(&self) -> Self {
        Self {
            body_bytes: self.body_bytes.max(self.image_body_bytes),
            ..self.clone()
        }
    }

    /// The limits for a body that has a file.
    pub fn for_uploads(&self) -> Self {
        Self {
            body_bytes: self.upload_bytes,
            body_ms: self.body_ms.max(600_000),
            ..self.clone()
        }
    }

    /// The limits for a form with an adapter. In an hour, the largest one arrives at 2.4 Mbit/s.
    pub fn for_adapters(&self) -> Self {
        Self {
            body_bytes: izar_common::tune::MAX_ADAPTER_BYTES,
            body_ms: self.body_ms.max(3_600_000),
            ..self.clone()
        }
    }

    pub fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.handshake_ms)
    }
    pub fn header_timeout(&self) -> Duration {
        Duration::from_millis(self.header_ms)
    }
    pub fn body_timeout(&self) -> Duration {
        Duration::from_millis(self.body_ms)
    }
    pub fn idle_timeout(&self) -> Duration {
        Duration::from_millis(self.idle_ms)
    }
    pub fn write_stall_timeout(&self) -> Duration {
        Duration::from_millis(self.write_stall_ms)
    }
    pub fn stream_keepalive_interval(&self) -> Duration {
        Duration::from_millis(self.stream_silence_ms)
    }
    pub fn worker_silence_timeout(&self) -> Duration {
        Duration::from_millis(self.worker_silence_ms)
    }
    pub fn replica_wait_timeout(&self) -> Duration {
        Duration::from_millis(self.replica_wait_ms)
    }
    pub fn drain_period(&self) -> Duration {
        Duration::from_millis(self.drain_ms.min(self.shutdown_ms))
    }
    pub fn shutdown_timeout(&self) -> Duration {
        Duration::from_millis(self.shutdown_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_sound_and_zero_is_named() {
        assert_eq!(ApiLimits::default().check(), Ok(()));
        let none = ApiLimits {
            body_ms: 0,
            ..ApiLimits::default()
        };
        assert!(none.check().unwrap_err().contains("limits.body_ms"));
    }

    #[test]
    fn a_misspelt_limit_is_an_error() {
        let error = serde_json::from_str::<ApiLimits>(r#"{"body_byte": 5}"#).unwrap_err();
        assert!(error.to_string().contains("unknown field `body_byte`"));
    }
}
