//! What members compare to find out that they have applied the same log with different results.
//!
//! Only values of the same position are compared, so lag never looks like a difference. Nothing here
//! is stored or replicated, and nothing changes what `apply` does.
//!
//! - **Rows.** Every member flushes its state at each audit checkpoint, so busy members have digests
//!   of the same indexes. Idle members meet at their last index.
//! - **The audit tree.** A checkpoint carries its signer's tree, and each member compares that with
//!   its own tree of the same size. This also works if the signer is too old to publish digests.

use std::collections::VecDeque;

use izar_common::id::{Hash, NodeId};
use izar_state::audit::Order;
use izar_state::base::merkle::Tree;
use izar_state::command::{Batch, Command};
use serde::{Deserialize, Serialize};

/// Checkpoints whose digests are kept. Members are rarely more than one apart.
const CHECKPOINTS: usize = 8;
/// Own trees that are kept, about 500 bytes each. A checkpoint is applied a few entries after it
/// was signed; one that takes longer than this is not compared.
const TREES: usize = 1024;

/// What one member publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fingerprints {
    /// The index and the digest of the rows at the last checkpoints, oldest first.
    pub checkpoints: VecDeque<(u64, Hash)>,
    /// The same at the last flush. Version 0.1.0 has none.
    pub latest: Option<(u64, Hash)>,
    /// The signer of the last checkpoint, if its audit tree differs from this member's.
    pub other_trail: Option<NodeId>,
    /// The first audit record on its disk, from feature level 3 on.
    pub first_record: Option<u64>,
    /// The last record that it has removed on a command.
    pub expired_records: u64,
}

/// This member's audit tree after each of the last entries that changed it.
#[derive(Debug, Default)]
pub struct Trees(VecDeque<Tree>);

impl Fingerprints {
    /// Notes the digest of the rows after a flush.
    pub fn note(&mut self, sum: (u64, Hash), is_checkpoint: bool) {
        self.latest = Some(sum);
        if is_checkpoint {
            if self.checkpoints.len() == CHECKPOINTS {
                self.checkpoints.pop_front();
            }
            self.checkpoints.push_back(sum);
        }
    }

    /// Whether the rows are equal at the newest index that both have; `None` if there is none.
    pub fn has_same_rows(&self, other: &Self) -> Option<bool> {
        self.sums().rev().find_map(|(index, ours)| {
            let (_, theirs) = other.sums().find(|(at, _)| at == index)?;
            Some(ours == theirs)
        })
    }

    /// The first and last audit record that the other has, and that are gone here without having expired.
    pub fn lacks_records_of(&self, other: &Self) -> Option<(u64, u64)> {
        let first = other.first_record?.max(self.expired_records + 1);
        let own = self.first_record?;
        (first < own).then(|| (first, own - 1))
    }

    fn sums(&self) -> impl DoubleEndedIterator<Item = &(u64, Hash)> {
        self.checkpoints.iter().chain(&self.latest)
    }
}

impl Trees {
    pub fn note(&mut self, tree: &Tree) {
        if self.0.back().is_none_or(|last| last.size != tree.size) {
            if self.0.len() == TREES {
                self.0.pop_front();
            }
            self.0.push_back(tree.clone());
        }
    }

    /// Whether this member had the same tree; `None` if it does not remember that far back.
    pub fn had(&self, signed: &Tree) -> Option<bool> {
        (self.0.front()?.size <= signed.size).then(|| self.0.contains(signed))
    }
}

/// The tree that a checkpoint in this batch signs.
pub fn signed_tree(batch: &Batch) -> Option<&Tree> {
    batch.commands.iter().find_map(|command| match command {
        Command::Audit(Order::Checkpoint { tree, .. }) => Some(tree),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that has flushed these indexes. Every tenth is a checkpoint.
    fn member(indexes: std::ops::RangeInclusive<u8>, wrong_from: u8) -> Fingerprints {
        let mut member = Fingerprints::default();
        for index in indexes {
            let digest = Hash([if index < wrong_from { index } else { 0 }; 32]);
            member.note((index.into(), digest), index % 10 == 0);
        }
        member
    }

    #[test]
    fn a_trail_may_begin_later_than_another_only_by_what_has_expired() {
        let trail = |first, expired_records| Fingerprints {
            first_record: Some(first),
            expired_records,
            ..Fingerprints::default()
        };
        assert_eq!(trail(51, 50).lacks_records_of(&trail(1, 0)), None);
        assert_eq!(trail(51, 0).lacks_records_of(&trail(51, 0)), None);
        assert_eq!(trail(51, 20).lacks_records_of(&trail(1, 0)), Some((21, 50)));
    }

    #[test]
    fn rows_are_compared_only_at_the_same_index() {
        let ours = member(1..=125, 255);
        for (theirs, expected) in [
            (member(1..=103, 255), Some(true)),
            (member(1..=127, 119), Some(false)),
            (member(125..=125, 125), Some(false)),
            (member(121..=124, 255), None),
            (member(1..=45, 255), None),
            (Fingerprints::default(), None),
        ] {
            assert_eq!(ours.has_same_rows(&theirs), expected, "{theirs:?}");
        }
    }

    #[test]
    fn a_signed_tree_is_compared_unless_it_is_older_than_all_that_are_kept() {
        let mut trees = Trees::default();
        let mut tree = Tree::default();
        for _ in 0..=TREES {
            trees.note(&tree);
            tree.push(Hash([1; 32]));
        }
        assert_eq!(trees.had(&Tree::default()), None);
        assert_eq!(trees.had(&tree), Some(false), "the signer has more records");

        let mut reworded = tree.clone();
        reworded.push(Hash([2; 32]));
        tree.push(Hash([1; 32]));
        trees.note(&tree);
        assert_eq!(trees.had(&tree), Some(true));
        assert_eq!(trees.had(&reworded), Some(false));
    }
}
