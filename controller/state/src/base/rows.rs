//! The state as rows, a key and a frame each: what is stored on disk, what members compare, and
//! what the feed of changes carries.
//!
//! Each kind of row is one type that implements [`Replicated`], beside the commands that change it.
//! To replicate something new, implement the trait, add a line to `tables::KINDS` and give [`State`] or
//! [`Config`](crate::Config) a field that holds it. Everything else, from the digest to a backup,
//! works on rows and needs no change.

use bytes::BytesMut;
use izar_common::blob::Hasher;
use izar_common::id::{SiteId, TenantId};
use izar_common::wire::{self, Wire};
use serde::Serialize;

use super::text::TextId;
use crate::State;

/// Frames of rows have the types from here on, in the order of `tables::KINDS`.
pub(crate) const FIRST_TYPE: u16 = izar_tables::FIRST_TYPE;
/// Largest row. The plan is the largest; it fits into a log entry, which has the same limit.
pub(crate) const LIMIT: usize = 8 << 20;
/// Holds each row that a turn changes. Growing a buffer would cost more than encoding the row.
const USUAL_BYTES: usize = 320;

/// A text, with its tenant and its size.
pub type NamedText = (TenantId, TextId, u32);

/// Something that every member stores and that is a row of its own.
///
/// Its [`Wire::TYPE`] is [`FIRST_TYPE`] plus its place in `tables::KINDS`.
pub(crate) trait Replicated: Wire {
    /// Whether the row belongs to the configuration, which agents and gateways follow.
    const IS_CONFIG: bool = true;
    /// Whether its rows stay on disk (`bulk`).
    const IS_BULK: bool = false;

    /// Finds the text that a row names, if rows of this kind name one.
    const NAMED_TEXT: Option<fn(&Self) -> NamedText> = None;

    /// What distinguishes the row from others of its kind.
    fn id(&self) -> impl AsRef<[u8]>;

    /// Shows every row of this kind to `visit`, in the order of their ids. Bulk kinds leave it out.
    fn each(_: &State, _visit: &mut dyn FnMut(&Self)) {
        const { assert!(Self::IS_BULK, "a kind in memory must list its rows") }
    }

    /// Puts a stored row into a state that is being loaded. A bulk row adds its index entries instead:
    /// only when indexes are built, in the order of keys, and with all rows readable.
    fn load(self, state: &mut State) -> Result<(), Error>;
}

/// One row as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// A byte for the kind, then the id.
    pub key: Vec<u8>,
    /// The content as a frame. It includes the id, so a key is never parsed.
    pub value: Vec<u8>,
}

impl Row {
    /// Adds it to the digest of a state.
    pub fn hash_into(&self, hasher: &mut Hasher) {
        for part in [&self.key, &self.value] {
            hasher.update(&(part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
    }

    pub(crate) fn of<T: Replicated>(item: &T) -> Self {
        let mut value = BytesMut::with_capacity(USUAL_BYTES);
        wire::encode(item, &mut value);
        Self {
            key: key(item),
            value: value.into(),
        }
    }
}

impl From<izar_tables::Entry> for Row {
    fn from(entry: izar_tables::Entry) -> Self {
        Self {
            key: entry.key.into(),
            value: entry.value.into(),
        }
    }
}

/// Returns the key of an item's row.
pub(crate) fn key<T: Replicated>(item: &T) -> Vec<u8> {
    let id = item.id();
    let kind = (T::TYPE - FIRST_TYPE) as u8;
    [&[kind], id.as_ref()].concat()
}

/// Returns the id of a row whose name has several parts.
pub(crate) fn json_id(name: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(name).expect("names and numbers are JSON")
}

/// Sorts items by their ids, for [`Replicated::each`].
pub(crate) fn sorted<'a, T: Replicated + 'a>(
    items: impl Iterator<Item = &'a T>,
) -> impl Iterator<Item = &'a T> {
    let mut items: Vec<_> = items.collect();
    items.sort_by_cached_key(|item| key(*item));
    items.into_iter()
}

/// Why stored rows are not a state.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a row does not decode")]
    Row(#[from] wire::Error),
    #[error("a row has {0} trailing bytes")]
    Trailing(usize),
    #[error("a row has the unknown type {0}: it is damaged, or from a later version")]
    Kind(u16),
    #[error("the rows belong to site {0}")]
    Site(SiteId),
    #[error("{0}")]
    Level(String),
    #[error("the first row must say which site the rows belong to, and does not")]
    NoHead,
}
