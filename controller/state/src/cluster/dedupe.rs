//! Which batches of each controller have taken effect, so that a batch that is proposed twice takes
//! effect once.
//!
//! A controller numbers its batches from 1 in each incarnation and repeats a batch until it sees it
//! applied. Each batch carries a floor: the controller never repeats a number below it. So only the
//! few numbers above the floor have to be remembered.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::NodeId;
use izar_common::planted::Bug;
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::turns::Origin;
use crate::{Event, State};

/// Batches above the floor that are remembered. A controller has a handful of unsettled batches at
/// once. Should a bug leave it with more, the oldest are forgotten, so that every member's memory
/// stays bounded.
const APPLIED_LIMIT: usize = 4096;

/// Starts of a controller from which no batch was ever applied. Each start first closes the turns
/// that the one before left open, so there are hardly any.
const UNSEEN_STARTS: u64 = 1_024;

/// A controller, and the batches of its newest incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposer {
    pub node: NodeId,
    pub incarnation: u64,
    floor: u64,
    /// Numbers at or above the floor that were applied.
    applied: BTreeSet<u64>,
}

impl Proposer {
    fn new(node: NodeId, incarnation: u64) -> Self {
        Self {
            node,
            incarnation,
            floor: 0,
            applied: BTreeSet::new(),
        }
    }

    /// Forgets the batches of earlier incarnations, which are refused from now on.
    fn restart(&mut self, incarnation: u64) {
        *self = Self::new(self.node.clone(), incarnation);
    }
}

impl Wire for Proposer {
    const TYPE: u16 = rows::FIRST_TYPE + 8;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Proposer {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.node.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.cluster.origins.0.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.cluster.origins.0.insert(self.node.clone(), self);
        Ok(())
    }
}

/// All controllers that ever proposed a batch.
#[derive(Debug, Default)]
pub(crate) struct Origins(BTreeMap<NodeId, Proposer>);

impl Origins {
    /// Records a batch; returns whether it is to take effect.
    pub fn admit(&mut self, origin: &Origin, seq: u64, floor: u64) -> bool {
        let seen = self.entry(&origin.node);
        if origin.incarnation < seen.incarnation {
            return false;
        }
        if origin.incarnation > seen.incarnation {
            seen.restart(origin.incarnation);
        }
        if floor > seen.floor {
            seen.floor = floor;
            seen.applied = seen.applied.split_off(&floor);
        }
        let admitted = seq >= seen.floor && seen.applied.insert(seq);
        if seen.applied.len() > APPLIED_LIMIT {
            let oldest = seen.applied.pop_first().expect("more than one");
            seen.floor = oldest + 1;
        }
        admitted
    }
    /// The highest incarnation of any controller.
    pub fn newest(&self) -> u64 {
        self.0
            .values()
            .map(|seen| seen.incarnation)
            .max()
            .unwrap_or(0)
    }
    /// Refuses from now on every batch of an incarnation below this one.
    pub fn outlive(&mut self, incarnation: u64) {
        for seen in self.0.values_mut() {
            seen.restart(incarnation);
        }
    }
    /// Refuses from now on every batch that a controller proposed before it lost its data,
    /// whichever of its starts it came from.
    pub fn readmit(&mut self, node: &NodeId) -> &Proposer {
        let seen = self.entry(node);
        seen.restart(seen.incarnation + UNSEEN_STARTS);
        seen
    }
    pub fn get(&self, node: &NodeId) -> Option<&Proposer> {
        self.0.get(node)
    }
    fn entry(&mut self, node: &NodeId) -> &mut Proposer {
        self.0
            .entry(node.clone())
            .or_insert_with(|| Proposer::new(node.clone(), 0))
    }
}

impl Cluster {
    /// Records a batch in its proposer's row; returns whether it is to take effect.
    pub(crate) fn admit(&mut self, step: &mut Step, origin: &Origin, seq: u64, floor: u64) -> bool {
        let admitted = self.origins.admit(origin, seq, floor);
        if let Some(proposer) = self.origins.get(&origin.node) {
            step.save(proposer);
        }
        admitted || Bug::RepeatsBatches.is_planted()
    }
}

impl State {
    /// The newest start of a controller that the state has a batch from; 0 if it has none.
    pub fn starts_of(&self, node: &NodeId) -> u64 {
        self.cluster
            .origins
            .get(node)
            .map_or(0, |seen| seen.incarnation)
    }
    pub(crate) fn readmit(&mut self, step: &mut Step, node: &NodeId) {
        step.save(self.cluster.origins.readmit(node));
        self.audit(step, Event::MemberReadmitted { node: node.clone() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::origin;

    #[test]
    fn a_batch_takes_effect_once_in_any_order() {
        let mut origins = Origins::default();
        let taken = [(2, 1), (1, 1), (2, 1), (3, 3), (1, 3), (2, 3), (3, 3)]
            .map(|(s, f)| origins.admit(&origin(1), s, f));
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
        let mut origins = Origins::default();
        assert!(origins.admit(&origin(1), 7, 7));
        assert!(origins.admit(&origin(2), 1, 1));
        assert!(!origins.admit(&origin(1), 8, 7));
    }

    #[test]
    fn batches_of_a_readmitted_member_count_and_those_of_its_earlier_starts_do_not() {
        let mut origins = Origins::default();
        let node: NodeId = "c1".parse().unwrap();
        for known in [None, Some(7)] {
            if let Some(incarnation) = known {
                assert!(origins.admit(&origin(incarnation + UNSEEN_STARTS), 1, 1));
            }
            origins.readmit(&node);
            let starts = origins.get(&node).unwrap().incarnation;
            assert!(
                !origins.admit(&origin(starts - 1), 9, 1),
                "a start from which no batch was applied"
            );
            assert!(origins.admit(&origin(starts + 1), 1, 1));
        }
    }
}
