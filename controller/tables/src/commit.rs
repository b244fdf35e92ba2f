//! What the map needs from a store. `izar-disk` implements it, so the state depends on no database.

use std::fmt::Debug;

use bytes::Bytes;

use crate::{EncodedTableKey, KeyRange, TableEntry};

/// Reads one commit of the database, which never changes. A read that fails panics, and the store then refuses to
/// write.
pub trait DatabaseSnapshotReader: Debug + Send + Sync {
    fn value(&self, key: &EncodedTableKey) -> Option<Bytes>;
    fn entries(&self, range: KeyRange, direction: ScanDirection) -> TableEntryIter<'_>;
}

/// The entries of a key range. After the last one, every call returns `None`.
pub type TableEntryIter<'a> = Box<dyn Iterator<Item = TableEntry> + Send + 'a>;

/// The order in which keys are read.
#[derive(Debug, Clone, Copy)]
pub enum ScanDirection {
    Ascending,
    Descending,
}

impl ScanDirection {
    pub fn precedes(self, one: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Ascending => one < other,
            Self::Descending => one > other,
        }
    }
}
