//! Counts refused peers, and logs each reason and address once.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::events;
use crate::id::NodeId;

/// How many reasons and addresses are remembered as logged. When the set is full it is cleared, so
/// that a flood from many addresses writes a bounded number of lines and new problems are still
/// logged.
const MAX_REFUSAL_LOG_DEDUP_ENTRIES: usize = 1024;

/// Why a peer was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PeerRefusalKind {
    /// It has no certificate of our CA, or one that is not for a node.
    Certificate,
    /// It did not finish the handshake in time.
    Slow,
    /// Its first message is invalid.
    Hello,
    Cluster,
    Schema,
    /// Its role may not connect here, or may not open such a stream.
    Role,
    /// A frame that does not decode or is too large.
    Frame,
    /// Too many handshakes were in progress.
    TooManyHandshakes,
}

impl PeerRefusalKind {
    fn name(self) -> &'static str {
        match self {
            PeerRefusalKind::Certificate => "certificate",
            PeerRefusalKind::Slow => "slow",
            PeerRefusalKind::Hello => "hello",
            PeerRefusalKind::Cluster => "cluster",
            PeerRefusalKind::Schema => "schema",
            PeerRefusalKind::Role => "role",
            PeerRefusalKind::Frame => "frame",
            PeerRefusalKind::TooManyHandshakes => "crowd",
        }
    }
}

/// Counts refusals and logs the first of each kind.
#[derive(Debug, Default)]
pub(super) struct PeerRefusalLog {
    count: AtomicU64,
    logged: Mutex<HashSet<RefusalLogDedupKey>>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct RefusalLogDedupKey {
    kind: PeerRefusalKind,
    from: IpAddr,
    node: Option<NodeId>,
}

impl PeerRefusalLog {
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Counts a refusal whose reason the caller receives as an error.
    pub(super) fn increment(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refusal, and logs it if it is the first of its kind from this address and node.
    pub(super) fn report(
        &self,
        kind: PeerRefusalKind,
        from: SocketAddr,
        node: Option<&NodeId>,
        reason: &str,
    ) {
        self.increment();
        if self.is_new(kind, from.ip(), node) {
            // A slow peer may have died or be under load; every other kind means that something is
            // wrong.
            let level = if kind == PeerRefusalKind::Slow {
                log::Level::Info
            } else {
                log::Level::Warn
            };
            let node = node.map_or("unknown", NodeId::as_str);
            let kind_name = kind.name();
            if matches!(
                kind,
                PeerRefusalKind::Certificate | PeerRefusalKind::Cluster
            ) {
                log::log!(level, message_id = events::FOREIGN_PEER, kind = kind_name, from:% = from, node, reason; "refused a peer");
            } else {
                log::log!(level, kind = kind_name, from:% = from, node, reason; "refused a peer");
            }
        }
    }

    fn is_new(&self, kind: PeerRefusalKind, from: IpAddr, node: Option<&NodeId>) -> bool {
        let mut logged = self.logged.lock().expect("no panic while the set is held");
        if logged.len() >= MAX_REFUSAL_LOG_DEDUP_ENTRIES {
            logged.clear();
        }
        logged.insert(RefusalLogDedupKey {
            kind,
            from,
            node: node.cloned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_is_counted_and_the_first_of_each_kind_is_logged() {
        let refusals = PeerRefusalLog::default();
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        let node = "n1".parse().unwrap();
        assert!(
            refusals.is_new(PeerRefusalKind::Schema, ip, None)
                && !refusals.is_new(PeerRefusalKind::Schema, ip, None)
        );
        assert!(
            refusals.is_new(PeerRefusalKind::Schema, ip, Some(&node))
                && refusals.is_new(PeerRefusalKind::Role, ip, None)
        );
        for _ in 0..3 {
            refusals.report(
                PeerRefusalKind::Frame,
                SocketAddr::new(ip, 9),
                None,
                "too large",
            );
        }
        assert_eq!(refusals.count(), 3);
    }

    #[test]
    fn the_memory_of_logged_refusals_is_bounded() {
        let refusals = PeerRefusalLog::default();
        for i in 0..3 * MAX_REFUSAL_LOG_DEDUP_ENTRIES as u32 {
            assert!(refusals.is_new(PeerRefusalKind::Slow, IpAddr::V4(i.into()), None));
        }
        assert!(refusals.logged.lock().unwrap().len() <= MAX_REFUSAL_LOG_DEDUP_ENTRIES);
    }
}
