//! Which agents have or are fetching which files. Soft state, which ends with an agent's session.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use izar_common::id::{Hash, NodeId};
use izar_common::quic::Connection;
use izar_common::wire::Tagged;
use rand::seq::IteratorRandom;

use crate::protocol::{FILES, Offer, Peer};

/// Agents in one answer, chosen at random.
const PEERS: usize = 16;

/// At most one entry for each agent with a certificate.
#[derive(Default)]
pub struct Tracker(HashMap<NodeId, Holder>);

struct Holder {
    session: Connection,
    address: SocketAddr,
    files: BTreeSet<u64>,
}

impl Tracker {
    pub fn offer(&mut self, session: &Connection, offer: Offer) {
        let holder = Holder {
            session: session.clone(),
            // Not an address that the agent names, so that it cannot direct others to a third host.
            address: SocketAddr::new(session.remote_addr().ip().to_canonical(), offer.port),
            files: offer.files.into_iter().take(FILES).collect(),
        };
        self.0.insert(session.peer().node.clone(), holder);
    }

    /// Returns other agents with a file, and counts the asking one among them from now on.
    pub fn locate(&mut self, asking: &NodeId, hash: Hash) -> Vec<Tagged<Peer>> {
        self.0
            .retain(|_, holder| holder.session.close_reason().is_none());
        if let Some(holder) = self.0.get_mut(asking) {
            if holder.files.len() >= FILES {
                holder.files.pop_first();
            }
            holder.files.insert(hash.short());
        }
        self.0
            .iter()
            .filter(|(node, holder)| *node != asking && holder.files.contains(&hash.short()))
            .map(|(node, holder)| {
                Tagged(Peer {
                    node: node.clone(),
                    address: holder.address,
                })
            })
            .choose_multiple(&mut rand::rng(), PEERS)
    }
}
