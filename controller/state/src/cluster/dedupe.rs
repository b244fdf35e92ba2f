//! Deduplicates proposals, like Raft's client sessions: remembers which batches of each controller were applied, so
//! that a batch that is proposed twice takes effect once.
//!
//! A controller numbers its batches from 1 in each incarnation and repeats a batch until it sees it
//! applied. Each batch carries a floor: the controller never repeats a number below it. So only the
//! few numbers above the floor have to be remembered.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::NodeId;
use izar_common::planted_bugs::PlantedBug;
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use super::LocalSiteOperationalState;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::turns::ControllerIncarnation;
use crate::{AuditEvent, ReplicatedState};

/// Batches above the floor that are remembered. A controller has a handful of batches in flight. If a bug leaves it
/// with more, the oldest are forgotten, so that every member's memory stays bounded.
const MAX_REMEMBERED_PROPOSAL_BATCHES: usize = 4096;

/// An upper bound for a controller's restarts from which no batch was ever applied. Each start first closes the turns
/// that the previous one left open, so there are hardly any.
const MAX_RESTARTS_WITHOUT_APPLIED_BATCH: u64 = 1_024;

/// A controller, and the applied batches of its newest incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProposerSession {
    pub node: NodeId,
    pub incarnation: u64,
    #[serde(rename = "floor")]
    oldest_in_flight_seq: u64,
    /// Numbers at or above `oldest_in_flight_seq` that were applied.
    applied: BTreeSet<u64>,
}

impl ProposerSession {
    fn new(node: NodeId, incarnation: u64) -> Self {
        Self {
            node,
            incarnation,
            oldest_in_flight_seq: 0,
            applied: BTreeSet::new(),
        }
    }

    /// Forgets the batches of earlier incarnations, which are refused from now on.
    fn restart(&mut self, incarnation: u64) {
        *self = Self::new(self.node.clone(), incarnation);
    }
}

impl WireMessage for ProposerSession {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 8;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ProposerSession {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.node.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.cluster.proposer_sessions.0.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state
            .cluster
            .proposer_sessions
            .0
            .insert(self.node.clone(), self);
        Ok(())
    }
}

/// The sessions of all controllers that ever proposed a batch.
#[derive(Debug, Default)]
pub(crate) struct ProposerSessionTable(BTreeMap<NodeId, ProposerSession>);

impl ProposerSessionTable {
    /// Records a batch; returns whether it must be applied.
    pub fn record_batch(
        &mut self,
        origin: &ControllerIncarnation,
        seq: u64,
        oldest_in_flight_seq: u64,
    ) -> bool {
        let session = self.entry(&origin.node);
        if origin.incarnation < session.incarnation {
            return false;
        }
        if origin.incarnation > session.incarnation {
            session.restart(origin.incarnation);
        }
        if oldest_in_flight_seq > session.oldest_in_flight_seq {
            session.oldest_in_flight_seq = oldest_in_flight_seq;
            session.applied = session.applied.split_off(&oldest_in_flight_seq);
        }
        let is_new = seq >= session.oldest_in_flight_seq && session.applied.insert(seq);
        if session.applied.len() > MAX_REMEMBERED_PROPOSAL_BATCHES {
            let oldest = session.applied.pop_first().expect("more than one");
            session.oldest_in_flight_seq = oldest + 1;
        }
        is_new
    }
    /// The highest incarnation of any controller.
    pub fn newest_incarnation(&self) -> u64 {
        self.0
            .values()
            .map(|session| session.incarnation)
            .max()
            .unwrap_or(0)
    }
    /// Refuses from now on every batch of an incarnation below this one.
    pub fn fence_below(&mut self, incarnation: u64) {
        for session in self.0.values_mut() {
            session.restart(incarnation);
        }
    }
    /// Refuses from now on every batch that a controller proposed before it lost its data,
    /// whichever of its starts it came from.
    pub fn readmit(&mut self, node: &NodeId) -> &ProposerSession {
        let session = self.entry(node);
        session.restart(session.incarnation + MAX_RESTARTS_WITHOUT_APPLIED_BATCH);
        session
    }
    pub fn get(&self, node: &NodeId) -> Option<&ProposerSession> {
        self.0.get(node)
    }
    fn entry(&mut self, node: &NodeId) -> &mut ProposerSession {
        self.0
            .entry(node.clone())
            .or_insert_with(|| ProposerSession::new(node.clone(), 0))
    }
}

impl LocalSiteOperationalState {
    /// Records a batch in its proposer's row; returns whether it must be applied.
    pub(crate) fn record_batch(
        &mut self,
        journal: &mut ApplyJournal,
        origin: &ControllerIncarnation,
        seq: u64,
        oldest_in_flight_seq: u64,
    ) -> bool {
        let is_new = self
            .proposer_sessions
            .record_batch(origin, seq, oldest_in_flight_seq);
        if let Some(session) = self.proposer_sessions.get(&origin.node) {
            journal.save(session);
        }
        is_new || PlantedBug::RepeatsBatches.is_planted()
    }
}

impl ReplicatedState {
    /// The newest incarnation of a controller that the state has a batch from; 0 if it has none.
    pub fn last_incarnation_of(&self, node: &NodeId) -> u64 {
        self.cluster
            .proposer_sessions
            .get(node)
            .map_or(0, |session| session.incarnation)
    }
    pub(crate) fn readmit(&mut self, journal: &mut ApplyJournal, node: &NodeId) {
        journal.save(self.cluster.proposer_sessions.readmit(node));
        self.audit(journal, AuditEvent::MemberReadmitted { node: node.clone() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::origin;

    #[test]
    fn a_batch_takes_effect_once_in_any_order() {
        let mut origins = ProposerSessionTable::default();
        let taken = [(2, 1), (1, 1), (2, 1), (3, 3), (1, 3), (2, 3), (3, 3)]
            .map(|(s, f)| origins.record_batch(&origin(1), s, f));
        assert_eq!(taken, [true, true, false, true, false, false, false]);
        assert_eq!(
            origins
                .get(&"c1".parse::<NodeId>().unwrap())
                .unwrap()
                .applied,
            BTreeSet::from([3])
        );
    }

    #[test]
    fn batches_of_an_old_incarnation_are_ignored_and_a_new_one_counts_from_1() {
        let mut origins = ProposerSessionTable::default();
        assert!(origins.record_batch(&origin(1), 7, 7));
        assert!(origins.record_batch(&origin(2), 1, 1));
        assert!(!origins.record_batch(&origin(1), 8, 7));
    }

    #[test]
    fn batches_of_a_readmitted_member_count_and_those_of_its_earlier_starts_do_not() {
        let mut origins = ProposerSessionTable::default();
        let node: NodeId = "c1".parse().unwrap();
        for known in [None, Some(7)] {
            if let Some(incarnation) = known {
                assert!(origins.record_batch(
                    &origin(incarnation + MAX_RESTARTS_WITHOUT_APPLIED_BATCH),
                    1,
                    1
                ));
            }
            origins.readmit(&node);
            let starts = origins.get(&node).unwrap().incarnation;
            assert!(
                !origins.record_batch(&origin(starts - 1), 9, 1),
                "a start from which no batch was applied"
            );
            assert!(origins.record_batch(&origin(starts + 1), 1, 1));
        }
    }
}
