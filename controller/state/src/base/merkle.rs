//! The Merkle tree over all records of a site, and the checkpoints that sign it.
//!
//! One tree spans all segments, so it does the work of a hash chain and gives short proofs as well. Only
//! its right edge is kept, and a checkpoint can be checked after older records have expired.
//! Source: RFC 9162, section 2.1. Checked against the test vectors of Certificate Transparency.

use izar_common::blob::Hasher;
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, Signature};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The right edge of a tree: all that is needed to add leaves and to compute the root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.merkle.Tree")]
pub struct Tree {
    pub size: u64,
    /// The roots of its perfect subtrees, largest first: one for each bit that is set in `size`.
    peaks: Vec<Hash>,
}

/// Signs the records after `before.size`, up to and including `last`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.merkle.Checkpoint")]
pub struct Checkpoint {
    /// The tree that the previous checkpoint signed.
    pub before: Tree,
    pub last: u64,
    pub root: Hash,
    pub signature: Signature,
}

/// Hashes the JSON of a record.
pub fn leaf(json: &[u8]) -> Hash {
    let mut hasher = Hasher::default();
    hasher.update(&[0]);
    hasher.update(json);
    hasher.finish()
}

impl Tree {
    pub fn push(&mut self, leaf: Hash) {
        let mut peak = leaf;
        for _ in 0..self.size.trailing_ones() {
            peak = self.peaks.pop().map_or(peak, |left| node(left, peak));
        }
        self.peaks.push(peak);
        self.size += 1;
    }

    pub fn root(&self) -> Hash {
        let peaks = self.peaks.iter().copied().rev();
        let root = peaks.reduce(|right, left| node(left, right));
        root.unwrap_or_else(|| Hasher::default().finish())
    }

    /// Whether its parts fit together. Check this for a tree that was read from a file.
    pub fn is_whole(&self) -> bool {
        self.peaks.len() == self.size.count_ones() as usize
    }

    /// Proves that the leaf at `index`, counted from 0, is in the tree that results from adding `leaves`,
    /// which must contain it. Returns its siblings from the bottom up.
    pub fn path(&self, leaves: &[Hash], index: u64) -> Vec<Hash> {
        let siblings = siblings(index, self.size + leaves.len() as u64).into_iter();
        siblings
            .map(|(from, to)| self.subtree(leaves, from, to))
            .collect()
    }

    fn subtree(&self, leaves: &[Hash], from: u64, to: u64) -> Hash {
        if to <= self.size {
            return self.peaks[from.count_ones() as usize];
        }
        if to - from == 1 {
            return leaves[(from - self.size) as usize];
        }
        let middle = split(from, to);
        node(
            self.subtree(leaves, from, middle),
            self.subtree(leaves, middle, to),
        )
    }
}

impl Checkpoint {
    pub fn new(site: &SiteId, before: Tree, now: &Tree, key: &AuditKey) -> Self {
        let (last, root) = (now.size, now.root());
        Self {
            signature: key.sign(&message(site, before.size, last, root)),
            before,
            last,
            root,
        }
    }

    pub fn is_signed(&self, site: &SiteId, public: Hash) -> bool {
        let message = message(site, self.before.size, self.last, self.root);
        self.before.is_whole() && self.signature.signs(&message, public)
    }

    /// Whether a [`Tree::path`] leads from the leaf at `index` to the root.
    pub fn includes(&self, leaf: Hash, index: u64, path: &[Hash]) -> bool {
        let siblings = siblings(index, self.last);
        let climb = |hash, ((from, _), sibling): (&(u64, u64), &Hash)| match *from > index {
            true => node(hash, *sibling),
            false => node(*sibling, hash),
        };
        index < self.last
            && siblings.len() == path.len()
            && siblings.iter().zip(path).fold(leaf, climb) == self.root
    }
}

fn message(site: &SiteId, before: u64, last: u64, root: Hash) -> String {
    format!("izar audit checkpoint\n{site}\n{before}\n{last}\n{root}\n")
}

fn node(left: Hash, right: Hash) -> Hash {
    let mut hasher = Hasher::default();
    hasher.update(&[1]);
    hasher.update([left.0, right.0].as_flattened());
    hasher.finish()
}

/// Where the left subtree of two or more leaves ends.
fn split(from: u64, to: u64) -> u64 {
    from + (1 << (to - from - 1).ilog2())
}

/// The ranges of leaves under the siblings of a leaf, from the bottom up.
fn siblings(index: u64, size: u64) -> Vec<(u64, u64)> {
    let (mut from, mut to, mut siblings) = (0, size, Vec::new());
    while to - from > 1 {
        let middle = split(from, to);
        if index < middle {
            siblings.push((middle, std::mem::replace(&mut to, middle)));
        } else {
            siblings.push((std::mem::replace(&mut from, middle), middle));
        }
    }
    siblings.reverse();
    siblings
}

#[cfg(test)]
mod tests {
    use izar_common::seal::MasterKey;

    use super::*;

    fn tree(leaves: &[Hash]) -> Tree {
        let mut tree = Tree::default();
        leaves.iter().for_each(|leaf| tree.push(*leaf));
        tree
    }

    #[test]
    fn roots_are_those_of_certificate_transparency() {
        let ranges = [0..0, 0..1, 16..17, 32..34, 48..50, 64..68, 80..88, 96..112];
        let leaves = ranges.map(|bytes| leaf(&bytes.collect::<Vec<u8>>()));
        assert_eq!(
            tree(&leaves).root().to_string(),
            "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328"
        );
    }

    #[test]
    fn every_leaf_after_a_checkpoint_has_a_proof_that_fits_no_other() {
        let (site, key) = ("a".parse().unwrap(), AuditKey::new(&MasterKey::generate()));
        let leaves: Vec<_> = (0..19).map(|byte| leaf(&[byte])).collect();
        for (before, size) in (1..20).flat_map(|size| (0..size).map(move |before| (before, size))) {
            let now = tree(&leaves[..size]);
            let checkpoint = Checkpoint::new(&site, tree(&leaves[..before]), &now, &key);
            assert!(checkpoint.is_signed(&site, key.public()));
            assert!(!checkpoint.is_signed(&"b".parse().unwrap(), key.public()));
            for index in before as u64..size as u64 {
                let path = checkpoint.before.path(&leaves[before..size], index);
                let own = leaves[index as usize];
                assert!(checkpoint.includes(own, index, &path));
                assert!(!checkpoint.includes(own, index + 1, &path));
                assert!(!checkpoint.includes(leaf(b"other"), index, &path));
            }
        }
    }
}
