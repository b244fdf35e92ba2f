//! The state as rows, a key and a frame each: what is stored on disk, what members compare, and
//! what the feed of changes carries.
//!
//! Each kind of row is one type that implements [`ReplicatedRow`], beside the commands that change it.
//! To replicate something new, implement the trait, add a line to `tables::ROW_KINDS` and give [`ReplicatedState`] or
//! [`ReplicatedConfig`](crate::Config) a field that holds it. Everything else, from the digest to a backup,
//! works on rows and needs no change.

use bytes::BytesMut;
use izar_common::blob::Sha256Hasher;
use izar_common::id::{SiteId, TenantId};
use izar_common::wire::{self, WireMessage};
use serde::Serialize;

use super::text::SealedTextId;
use crate::ReplicatedState;

/// Frames of rows have the types from here on, in the order of `tables::ROW_KINDS`.
pub(crate) const FIRST_ROW_WIRE_TYPE: u16 = izar_tables::FIRST_ROW_WIRE_TYPE;
/// The plan is the largest row. It fits into a log entry, which has the same limit.
pub(crate) const MAX_ROW_BYTES: usize = 8 << 20;
/// Enough for each row that a turn changes. Growing a buffer would cost more than encoding the row.
const INITIAL_ROW_ENCODING_CAPACITY: usize = 320;

/// A row's reference to a sealed text: its tenant, its id and its size.
pub type SealedTextRef = (TenantId, SealedTextId, u32);

/// A kind of row that every member stores.
///
/// Its [`WireMessage::MESSAGE_TYPE`] is [`FIRST_ROW_WIRE_TYPE`] plus its place in `tables::ROW_KINDS`.
pub(crate) trait ReplicatedRow: WireMessage {
    /// Whether the row belongs to the configuration, which agents and gateways follow.
    const IS_CONFIG_ROW: bool = true;
    /// Whether its rows stay on disk (`bulk`).
    const IS_BULK_ROW: bool = false;

    /// Finds the text that a row refers to, if rows of this kind refer to one.
    const TEXT_REF_OF_ROW: Option<fn(&Self) -> SealedTextRef> = None;

    /// What distinguishes the row from others of its kind.
    fn id(&self) -> impl AsRef<[u8]>;

    /// Calls `visit` for every row of this kind, in the order of their ids. Bulk kinds do not implement it.
    fn for_each_row(_: &ReplicatedState, _visit: &mut dyn FnMut(&Self)) {
        const { assert!(Self::IS_BULK_ROW, "a kind in memory must list its rows") }
    }

    /// Puts a stored row into a state that is being loaded. A bulk row adds its index entries instead. For bulk rows,
    /// this is called only when indexes are built, in the order of keys, and with all rows readable.
    fn load(self, state: &mut ReplicatedState) -> Result<(), Error>;
}

/// One row as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedRow {
    /// A byte for the kind, then the id.
    pub key: Vec<u8>,
    /// The content as a frame. It includes the id, so a key is never parsed.
    pub value: Vec<u8>,
}

impl EncodedRow {
    /// Adds the row to the digest of a state.
    pub fn hash_into(&self, hasher: &mut Sha256Hasher) {
        for part in [&self.key, &self.value] {
            hasher.update(&(part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
    }

    pub(crate) fn encode<T: ReplicatedRow>(item: &T) -> Self {
        let mut value = BytesMut::with_capacity(INITIAL_ROW_ENCODING_CAPACITY);
        wire::encode(item, &mut value);
        Self {
            key: key(item),
            value: value.into(),
        }
    }
}

impl From<izar_tables::TableEntry> for EncodedRow {
    fn from(entry: izar_tables::TableEntry) -> Self {
        Self {
            key: entry.key.into(),
            value: entry.value.into(),
        }
    }
}

/// Returns the key of an item's row.
pub(crate) fn key<T: ReplicatedRow>(item: &T) -> Vec<u8> {
    let id = item.id();
    let kind = (T::MESSAGE_TYPE - FIRST_ROW_WIRE_TYPE) as u8;
    [&[kind], id.as_ref()].concat()
}

/// Returns the id of a row whose name has several parts.
pub(crate) fn json_id(name: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(name).expect("names and numbers are JSON")
}

/// Sorts items by their ids, for [`ReplicatedRow::for_each_row`].
pub(crate) fn sorted_by_id<'a, T: ReplicatedRow + 'a>(
    items: impl Iterator<Item = &'a T>,
) -> impl Iterator<Item = &'a T> {
    let mut items: Vec<_> = items.collect();
    items.sort_by_cached_key(|item| key(*item));
    items.into_iter()
}

/// Why stored rows cannot be loaded as a state.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a row does not decode")]
    Undecodable(#[from] wire::Error),
    #[error("a row has {0} trailing bytes")]
    TrailingBytes(usize),
    #[error("a row has the unknown type {0}: it is damaged, or from a later version")]
    UnknownKind(u16),
    #[error("the rows belong to site {0}")]
    OtherSite(SiteId),
    #[error("{0}")]
    UnsupportedLevel(String),
    #[error("the first row must say which site the rows belong to, and does not")]
    NoHead,
}
