//! What the map needs from a store. `izar-disk` implements it, so the state depends on no database.

use std::fmt::Debug;

use bytes::Bytes;

use crate::{Entry, Key, Span};

/// One commit, which never changes. A read that fails panics, and the store then refuses to write.
pub trait Commit: Debug + Send + Sync {
    fn value(&self, key: &Key) -> Option<Bytes>;
    fn entries(&self, span: Span, direction: Direction) -> Entries<'_>;
}

/// The entries of a span. After the last one, every call returns `None`.
pub type Entries<'a> = Box<dyn Iterator<Item = Entry> + Send + 'a>;

/// The order in which keys are read.
#[derive(Debug, Clone, Copy)]
pub enum Direction {
    Up,
    Down,
}

impl Direction {
    pub fn precedes(self, one: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Up => one < other,
            Self::Down => one > other,
        }
    }
}
