//! The Merkle tree over all audit records of a site, and the checkpoints that sign it.
//!
//! One tree spans all segments, so it does the work of a hash chain and gives short proofs as well. Only
//! its right edge is kept, and a checkpoint can be checked after older records have expired.
//! Source: RFC 9162, section 2.1. Checked against the test vectors of Certificate Transparency.

use std::ops::Range;

use izar_common::blob::Sha256Hasher;
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, AuditSignature};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The right edge of a tree: all that is needed to add leaves and to compute the root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MerkleFrontier {
    pub size: u64,
    /// The roots of its perfect subtrees, largest first: one for each bit that is set in `size`.
    peaks: Vec<Hash>,
}

/// Signs the records after `before.size`, up to and including `last`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditCheckpoint {
    /// The tree that the previous checkpoint signed.
    pub before: MerkleFrontier,
    pub last: u64,
    pub root: Hash,
    pub signature: AuditSignature,
}

/// Hashes the JSON of a record.
pub fn leaf_hash(json: &[u8]) -> Hash {
    let mut hasher = Sha256Hasher::default();
    hasher.update(&[0]);
    hasher.update(json);
    hasher.finish()
}

impl MerkleFrontier {
    pub fn push(&mut self, leaf: Hash) {
        let mut peak = leaf;
        for _ in 0..self.size.trailing_ones() {
            peak = self.peaks.pop().map_or(peak, |left| node_hash(left, peak));
        }
        self.peaks.push(peak);
        self.size += 1;
    }

    pub fn root(&self) -> Hash {
        let peaks = self.peaks.iter().copied().rev();
        let root = peaks.reduce(|right, left| node_hash(left, right));
        root.unwrap_or_else(|| Sha256Hasher::default().finish())
    }

    /// Whether the number of peaks matches the size. Check this for a tree that was read from a file.
    pub fn is_well_formed(&self) -> bool {
        self.peaks.len() == self.size.count_ones() as usize
    }

    /// Proves that the leaf at `index`, counted from 0, is in the tree that results from adding `leaves`,
    /// which must contain it. Returns its siblings from the bottom up.
    pub fn inclusion_proof(&self, leaves: &[Hash], index: u64) -> Vec<Hash> {
        let siblings = sibling_ranges(index, self.size + leaves.len() as u64).into_iter();
        siblings
            .map(|range| self.subtree_hash(leaves, range.start, range.end))
            .collect()
    }

    fn subtree_hash(&self, leaves: &[Hash], from: u64, to: u64) -> Hash {
        if to <= self.size {
            return self.peaks[from.count_ones() as usize];
        }
        if to - from == 1 {
            return leaves[(from - self.size) as usize];
        }
        let middle = split_point(from, to);
        node_hash(
            self.subtree_hash(leaves, from, middle),
            self.subtree_hash(leaves, middle, to),
        )
    }
}

impl AuditCheckpoint {
    pub fn new(
        site: &SiteId,
        before: MerkleFrontier,
        current: &MerkleFrontier,
        key: &AuditKey,
    ) -> Self {
        let last = current.size;
        let root = current.root();
        Self {
            signature: key.sign(&signed_message(site, before.size, last, root)),
            before,
            last,
            root,
        }
    }

    pub fn has_valid_signature(&self, site: &SiteId, public_key: Hash) -> bool {
        let message = signed_message(site, self.before.size, self.last, self.root);
        self.before.is_well_formed() && self.signature.is_valid_for(&message, public_key)
    }

    /// Whether a [`MerkleFrontier::inclusion_proof`] leads from the leaf at `index` to the root.
    pub fn includes(&self, leaf: Hash, index: u64, path: &[Hash]) -> bool {
        let siblings = sibling_ranges(index, self.last);
        let climb = |hash, (range, sibling): (&Range<u64>, &Hash)| {
            if range.start > index {
                node_hash(hash, *sibling)
            } else {
                node_hash(*sibling, hash)
            }
        };
        index < self.last
            && siblings.len() == path.len()
            && siblings.iter().zip(path).fold(leaf, climb) == self.root
    }
}

fn signed_message(site: &SiteId, before: u64, last: u64, root: Hash) -> String {
    format!("izar audit checkpoint\n{site}\n{before}\n{last}\n{root}\n")
}

fn node_hash(left: Hash, right: Hash) -> Hash {
    let mut hasher = Sha256Hasher::default();
    hasher.update(&[1]);
    hasher.update([left.0, right.0].as_flattened());
    hasher.finish()
}

/// Where the left subtree of two or more leaves ends.
fn split_point(from: u64, to: u64) -> u64 {
    from + (1 << (to - from - 1).ilog2())
}

/// The ranges of leaves under the siblings of a leaf, from the bottom up.
fn sibling_ranges(index: u64, size: u64) -> Vec<Range<u64>> {
    let mut from = 0;
    let mut to = size;
    let mut siblings = Vec::new();
    while to - from > 1 {
        let middle = split_point(from, to);
        if index < middle {
            siblings.push(middle..to);
            to = middle;
        } else {
            siblings.push(from..middle);
            from = middle;
        }
    }
    siblings.reverse();
    siblings
}

#[cfg(test)]
mod tests {
    use izar_common::seal::MasterKey;

    use super::*;

    fn tree(leaves: &[Hash]) -> MerkleFrontier {
        let mut tree = MerkleFrontier::default();
        leaves.iter().for_each(|leaf| tree.push(*leaf));
        tree
    }

    #[test]
    fn roots_are_those_of_certificate_transparency() {
        let ranges = [0..0, 0..1, 16..17, 32..34, 48..50, 64..68, 80..88, 96..112];
        let leaves = ranges.map(|bytes| leaf_hash(&bytes.collect::<Vec<u8>>()));
        assert_eq!(
            tree(&leaves).root().to_string(),
            "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328"
        );
    }

    #[test]
    fn every_leaf_after_a_checkpoint_has_a_proof_that_fits_no_other() {
        let site = "a".parse().unwrap();
        let key = AuditKey::new(&MasterKey::generate());
        let leaves: Vec<_> = (0..19).map(|byte| leaf_hash(&[byte])).collect();
        for (before, size) in (1..20).flat_map(|size| (0..size).map(move |before| (before, size))) {
            let now = tree(&leaves[..size]);
            let checkpoint = AuditCheckpoint::new(&site, tree(&leaves[..before]), &now, &key);
            assert!(checkpoint.has_valid_signature(&site, key.public_key()));
            assert!(!checkpoint.has_valid_signature(&"b".parse().unwrap(), key.public_key()));
            for index in before as u64..size as u64 {
                let path = checkpoint
                    .before
                    .inclusion_proof(&leaves[before..size], index);
                let own = leaves[index as usize];
                assert!(checkpoint.includes(own, index, &path));
                assert!(!checkpoint.includes(own, index + 1, &path));
                assert!(!checkpoint.includes(leaf_hash(b"other"), index, &path));
            }
        }
    }
}
