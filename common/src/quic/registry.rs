//! Keeps track of open connections, so that those with a revoked certificate can be closed at once.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::connection::{PeerConnection, QuicConnectionShared};
use crate::id::{NodeId, NodeRole};
use crate::tls::NodeTls;

/// All open connections of an endpoint, and the revocations to check them against.
pub(super) struct ConnectionRegistry {
    tls: NodeTls,
    connections: Mutex<Vec<Weak<QuicConnectionShared>>>,
}

impl ConnectionRegistry {
    pub(super) fn new(tls: NodeTls) -> Self {
        Self {
            tls,
            connections: Mutex::default(),
        }
    }

    /// Adds a new connection, and closes it if its certificate was revoked during the handshake.
    pub(super) fn add(&self, connection: PeerConnection) -> PeerConnection {
        let mut connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        connections.retain(|weak| weak.strong_count() > 0);
        connections.push(Arc::downgrade(&connection.0));
        drop(connections);
        // Only after it is in the list: a revocation at this moment either finds it there or is
        // found by this check.
        self.close_if_revoked(&connection);
        connection
    }

    /// Checks every connection against the revocations again.
    pub(super) fn close_all_revoked(&self) {
        let connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        connections
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|shared| self.close_if_revoked(&PeerConnection(shared)));
    }

    /// The start of validity of the newest certificate that a node uses here, in Unix seconds.
    pub(super) fn newest_certificate_start(&self, role: NodeRole, node: &NodeId) -> Option<i64> {
        let connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let open = connections.iter().filter_map(Weak::upgrade);
        let of_node = open.filter(|shared| (shared.peer.role, &shared.peer.node) == (role, node));
        of_node
            .filter_map(|shared| NodeTls::valid_since(shared.quinn.peer_identity()))
            .max()
    }

    fn close_if_revoked(&self, connection: &PeerConnection) {
        if self.tls.is_peer_revoked(connection.0.quinn.peer_identity()) {
            let role = connection.peer().role;
            let node = &connection.peer().node;
            log::warn!(role:%, node:%, from:% = connection.remote_addr(); "closed a connection with a revoked certificate");
            connection.close_revoked();
        }
    }
}
