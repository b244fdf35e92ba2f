//! Consistency check: the digests that members compare to detect that they have applied the same log with different
//! results.
//!
//! Only values of the same position are compared, so lag never looks like a difference. Nothing here
//! is stored or replicated, and nothing changes what `apply` does.
//!
//! - **Rows.** Every member flushes its state at each audit checkpoint, so busy members have digests of the same
//!   applied indexes. Idle members compare at their last index.
//! - **The audit tree.** A checkpoint carries its signer's tree, and each member compares that with
//!   its own tree of the same size.

use std::collections::VecDeque;

use izar_common::id::{Hash, NodeId};
use izar_state::audit::AuditCommand;
use izar_state::base::merkle::MerkleFrontier;
use izar_state::command::{Command, CommandBatch};
use serde::{Deserialize, Serialize};

/// Checkpoints whose digests are kept. Members are rarely more than one apart.
const MAX_CHECKPOINT_DIGESTS: usize = 8;
/// This member's audit trees that are kept, about 500 bytes each. A checkpoint is applied a few entries after it was
/// signed; one that takes more entries than this is not compared.
const MAX_RECENT_AUDIT_TREES: usize = 1024;

/// The digests of one member's state, which it publishes to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StateDigests {
    /// The applied index and the digest of the rows at the last audit checkpoints, oldest first.
    pub checkpoints: VecDeque<(u64, Hash)>,
    /// The applied index and the digest of the rows at the last flush.
    pub latest: Option<(u64, Hash)>,
    /// The signer of the last checkpoint, if its audit tree differs from this member's.
    #[serde(rename = "other_trail")]
    pub diverged_signer: Option<NodeId>,
    /// The first audit record on this member's disk.
    pub first_record: Option<u64>,
    /// The last audit record that a replicated command has expired.
    pub expired_records: u64,
}

/// This member's audit tree after each of the last entries that changed it.
#[derive(Debug, Default)]
pub struct RecentAuditTrees(VecDeque<MerkleFrontier>);

impl StateDigests {
    /// Records the digest of the rows after a flush.
    pub fn record_flush(&mut self, digest: (u64, Hash), is_audit_checkpoint: bool) {
        self.latest = Some(digest);
        if is_audit_checkpoint {
            if self.checkpoints.len() == MAX_CHECKPOINT_DIGESTS {
                self.checkpoints.pop_front();
            }
            self.checkpoints.push_back(digest);
        }
    }

    /// Whether the rows are equal at the newest index that both have; `None` if there is none.
    pub fn has_same_rows(&self, other: &Self) -> Option<bool> {
        self.row_digests().rev().find_map(|(index, ours)| {
            let (_, theirs) = other.row_digests().find(|(at, _)| at == index)?;
            Some(ours == theirs)
        })
    }

    /// The first and last audit record that `other` has, and that are gone here without having expired.
    pub fn lost_audit_records(&self, other: &Self) -> Option<(u64, u64)> {
        let first = other.first_record?.max(self.expired_records + 1);
        let own_first = self.first_record?;
        (first < own_first).then(|| (first, own_first - 1))
    }

    fn row_digests(&self) -> impl DoubleEndedIterator<Item = &(u64, Hash)> {
        self.checkpoints.iter().chain(&self.latest)
    }
}

impl RecentAuditTrees {
    pub fn record(&mut self, tree: &MerkleFrontier) {
        if self.0.back().is_none_or(|last| last.size != tree.size) {
            if self.0.len() == MAX_RECENT_AUDIT_TREES {
                self.0.pop_front();
            }
            self.0.push_back(tree.clone());
        }
    }

    /// Whether this member had the same tree; `None` if it does not remember that far back.
    pub fn contains(&self, signed: &MerkleFrontier) -> Option<bool> {
        (self.0.front()?.size <= signed.size).then(|| self.0.contains(signed))
    }
}

/// The tree that a checkpoint in this batch signs.
pub fn signed_tree(batch: &CommandBatch) -> Option<&MerkleFrontier> {
    batch.commands.iter().find_map(|command| match command {
        Command::Audit(AuditCommand::Checkpoint { tree, .. }) => Some(tree),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that has flushed these indexes. Every tenth is a checkpoint.
    fn member(indexes: std::ops::RangeInclusive<u8>, wrong_from: u8) -> StateDigests {
        let mut member = StateDigests::default();
        for index in indexes {
            let digest = Hash([if index < wrong_from { index } else { 0 }; 32]);
            member.record_flush((index.into(), digest), index % 10 == 0);
        }
        member
    }

    #[test]
    fn a_trail_may_begin_later_than_another_only_by_what_has_expired() {
        let trail = |first, expired_records| StateDigests {
            first_record: Some(first),
            expired_records,
            ..StateDigests::default()
        };
        assert_eq!(trail(51, 50).lost_audit_records(&trail(1, 0)), None);
        assert_eq!(trail(51, 0).lost_audit_records(&trail(51, 0)), None);
        assert_eq!(
            trail(51, 20).lost_audit_records(&trail(1, 0)),
            Some((21, 50))
        );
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
            (StateDigests::default(), None),
        ] {
            assert_eq!(ours.has_same_rows(&theirs), expected, "{theirs:?}");
        }
    }

    #[test]
    fn a_signed_tree_is_compared_unless_it_is_older_than_all_that_are_kept() {
        let mut trees = RecentAuditTrees::default();
        let mut tree = MerkleFrontier::default();
        for _ in 0..=MAX_RECENT_AUDIT_TREES {
            trees.record(&tree);
            tree.push(Hash([1; 32]));
        }
        assert_eq!(trees.contains(&MerkleFrontier::default()), None);
        assert_eq!(
            trees.contains(&tree),
            Some(false),
            "the signer has more records"
        );

        let mut reworded = tree.clone();
        reworded.push(Hash([2; 32]));
        tree.push(Hash([1; 32]));
        trees.record(&tree);
        assert_eq!(trees.contains(&tree), Some(true));
        assert_eq!(trees.contains(&reworded), Some(false));
    }
}
