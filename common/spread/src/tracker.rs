//! Which agents have or are fetching which files. Soft state, which ends with an agent's session.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use izar_common::id::{Hash, NodeId};
use izar_common::quic::PeerConnection;
use izar_common::wire::Extensible;
use rand::seq::IteratorRandom;

use crate::protocol::{AgentSharedFiles, MAX_TRACKED_FILES_PER_AGENT, SwarmPeer};

/// The agents in a response are chosen at random.
const MAX_PEERS_PER_RESPONSE: usize = 16;

/// At most one entry for each agent with a certificate.
#[derive(Default)]
pub struct PeerTracker(HashMap<NodeId, TrackedAgent>);

struct TrackedAgent {
    session: PeerConnection,
    address: SocketAddr,
    files: BTreeSet<u64>,
}

impl PeerTracker {
    pub fn record_offer(&mut self, session: &PeerConnection, offer: AgentSharedFiles) {
        let agent = TrackedAgent {
            session: session.clone(),
            // Not an address that the agent names, so that it cannot direct others to a third host.
            address: SocketAddr::new(session.remote_addr().ip().to_canonical(), offer.port),
            files: offer
                .files
                .into_iter()
                .take(MAX_TRACKED_FILES_PER_AGENT)
                .collect(),
        };
        self.0.insert(session.peer().node.clone(), agent);
    }

    /// Returns other agents with a file, and counts the requester among them from now on.
    pub fn locate(&mut self, requester: &NodeId, hash: Hash) -> Vec<Extensible<SwarmPeer>> {
        self.0
            .retain(|_, agent| agent.session.close_reason().is_none());
        if let Some(agent) = self.0.get_mut(requester) {
            if agent.files.len() >= MAX_TRACKED_FILES_PER_AGENT {
                agent.files.pop_first();
            }
            agent.files.insert(hash.short());
        }
        self.0
            .iter()
            .filter(|(node, agent)| *node != requester && agent.files.contains(&hash.short()))
            .map(|(node, agent)| {
                Extensible(SwarmPeer {
                    node: node.clone(),
                    address: agent.address,
                })
            })
            .sample(&mut rand::rng(), MAX_PEERS_PER_RESPONSE)
    }
}
