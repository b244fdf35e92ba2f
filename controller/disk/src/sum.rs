//! A digest of all stored rows that follows each change, so that comparing members reads no rows.
//!
//! It is the XOR of the rows' SHA-256 hashes. A row contains its type and id, so no two cancel out.
//! It detects bugs and damage; it is not meant to withstand a forger.

use izar_common::blob;
use izar_common::id::Hash;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sum([u8; 32]);

impl Sum {
    /// Adds a row, or removes one that was added.
    pub fn toggle(&mut self, row: &[u8]) {
        for (byte, hashed) in self.0.iter_mut().zip(blob::hash(row).0) {
            *byte ^= hashed;
        }
    }

    pub fn hash(self) -> Hash {
        Hash(self.0)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Opened, Store, Write};
    use izar_state::Change;
    use izar_state::fixture::{name, two_turns};

    #[test]
    fn the_sum_depends_on_the_rows_and_not_on_how_they_were_written() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            Store::open(
                &dir.path().join("state.redb"),
                &dir.path().join("audit"),
                &name("east"),
                &[1],
            )
            .unwrap()
        };
        let Opened {
            mut store,
            mut state,
            ..
        } = open();
        let mut writes: Vec<Write> = two_turns(&mut state).into_iter().collect();
        let applied = state.applied() + 1;
        let deletion = Change {
            position: applied,
            time: state.latest(),
            row: state.rows().last().unwrap().key,
            value: None,
        };
        writes.push(Write {
            applied,
            changes: vec![deletion],
            ..Write::default()
        });

        for write in writes {
            let (_, before) = store.sum();
            store.put(write);
            store.flush().unwrap();
            assert_ne!(store.sum().1, before);
        }
        let followed = store.sum();
        store.snapshot().unwrap().digest().expect("the rows add up");
        drop((store, state));
        assert_eq!(open().store.sum(), followed);
    }
}
