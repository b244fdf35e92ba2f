//! The state as rows, a key and a frame each: what is stored on disk, what members compare, and
//! what the feed of changes carries.
//!
//! Each kind of row is one type that implements [`Replicated`], beside the commands that change it.
//! To replicate something new, implement the trait, add a line to `tables::KINDS` and give [`State`] or
//! [`Config`](crate::Config) a field that holds it. Everything else, from the digest to a backup,
//! works on rows and needs no change.

use bytes::BytesMut;
use izar_common::blob::Hasher;
use izar_common::clock::Hlc;
use izar_common::id::{SiteId, TenantId};
use izar_common::wire::{self, Wire};
use serde::{Deserialize, Serialize};

use crate::text::TextId;
use crate::{State, audit, level};

/// Frames of rows have the types from here on, in the order of `tables::KINDS`.
pub(super) const FIRST_TYPE: u16 = izar_tables::FIRST_TYPE;
/// Largest row. The plan is the largest; it fits into a log entry, which has the same limit.
pub(super) const LIMIT: usize = 8 << 20;
/// Holds each row that a turn changes. Growing a buffer would cost more than encoding the row.
const USUAL_BYTES: usize = 320;

/// Something that every member stores and that is a row of its own.
///
/// Its [`Wire::TYPE`] is [`FIRST_TYPE`] plus its place in `tables::KINDS`.
pub(super) trait Replicated: Wire {
    /// Whether the row belongs to the configuration, which agents and gateways follow.
    const IS_CONFIG: bool = true;
    /// Whether its rows stay on disk (`bulk`).
    const IS_BULK: bool = false;

    /// What distinguishes the row from others of its kind.
    fn id(&self) -> impl AsRef<[u8]>;

    /// The text that it names, with its tenant and its size.
    fn named_text(&self) -> Option<(TenantId, TextId, u32)> {
        None
    }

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

    pub(super) fn of<T: Replicated>(item: &T) -> Self {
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
pub(super) fn key<T: Replicated>(item: &T) -> Vec<u8> {
    let id = item.id();
    let kind = (T::TYPE - FIRST_TYPE) as u8;
    [&[kind], id.as_ref()].concat()
}

/// Returns the id of a row whose name has several parts.
pub(super) fn json_id(name: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(name).expect("names and numbers are JSON")
}

/// Sorts items by their ids, for [`Replicated::each`].
pub(super) fn sorted<'a, T: Replicated + 'a>(
    items: impl Iterator<Item = &'a T>,
) -> impl Iterator<Item = &'a T> {
    let mut items: Vec<_> = items.collect();
    items.sort_by_cached_key(|item| key(*item));
    items.into_iter()
}

/// Counters and marks of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub site: SiteId,
    /// How often the cluster was rebuilt after losing its quorum for good; counts from 1.
    pub incarnation: u64,
    /// Turns that were closed so far; a closed turn's number is its age.
    pub closed_turns: u64,
    pub audit: audit::Progress,
    /// Time of the last entry in the feed of changes.
    pub latest: Hlc,
    /// The latest version that was applied or merged (`state/sites/decisions`).
    pub version: Hlc,
    /// Index of the entry that last changed the configuration.
    pub config_index: u64,
    /// Index through which the log may be dropped.
    pub compacted: u64,
    /// Index through which the log must leave no trace (`state/text`).
    pub purged: u64,
    /// Index of the last entry that carried a text.
    pub last_text: u64,
    /// Index of the last entry that erased something.
    pub last_erasure: u64,
    /// What all controllers understand (`state/level`).
    pub level: u16,
}

impl Head {
    pub fn new(site: SiteId) -> Self {
        Self {
            site,
            incarnation: 1,
            closed_turns: 0,
            audit: audit::Progress::default(),
            latest: Hlc::default(),
            version: Hlc::default(),
            config_index: 0,
            compacted: 0,
            purged: 0,
            last_text: 0,
            last_erasure: 0,
            level: level::FIRST,
        }
    }
}

impl Wire for Head {
    const TYPE: u16 = FIRST_TYPE;
    const LIMIT: usize = LIMIT;
}

impl Replicated for Head {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        visit(&state.head);
    }
    fn load(self, state: &mut State) -> Result<(), Error> {
        if self.site != state.head.site {
            return Err(Error::Site(self.site));
        }
        // The head is loaded first: rows of a later version that follow might not even decode.
        if let Some(reason) = level::Program::own().outgrown(self.level) {
            return Err(Error::Level(reason));
        }
        state.head = self;
        Ok(())
    }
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
