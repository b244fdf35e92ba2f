//! An incremental digest of all stored rows, so that comparing members reads no rows.
//!
//! It is the XOR of the rows' SHA-256 hashes. A row contains its type and id, so no two cancel out.
//! It detects bugs and damage; it is not meant to withstand a forger.

use izar_common::blob;
use izar_common::id::Hash;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct XorRowDigest([u8; 32]);

impl XorRowDigest {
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
    use crate::{OpenedStateStore, StateStore, StateWriteBatch};
    use izar_state::RowChange;
    use izar_state::fixture::{name, two_turn_writes};

    #[test]
    fn the_sum_depends_on_the_rows_and_not_on_how_they_were_written() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            StateStore::open(
                &dir.path().join("state.redb"),
                &dir.path().join("audit"),
                &name("east"),
                &[1],
            )
            .unwrap()
        };
        let OpenedStateStore {
            mut store,
            mut state,
            ..
        } = open();
        let mut writes: Vec<StateWriteBatch> = two_turn_writes(&mut state).into_iter().collect();
        let applied_index = state.applied_index() + 1;
        let deletion = RowChange {
            log_index: applied_index,
            time: state.latest_change_time(),
            key: state.rows().last().unwrap().key,
            value: None,
        };
        writes.push(StateWriteBatch {
            applied_index,
            changes: vec![deletion],
            ..StateWriteBatch::default()
        });

        for write in writes {
            let (_, before) = store.flushed_digest();
            store.put(write);
            store.flush().unwrap();
            assert_ne!(store.flushed_digest().1, before);
        }
        let followed = store.flushed_digest();
        store
            .row_snapshot()
            .unwrap()
            .digest()
            .expect("the rows add up");
        drop((store, state));
        assert_eq!(open().store.flushed_digest(), followed);
    }
}
