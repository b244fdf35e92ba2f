//! Keys of rows and of index entries. Their bytes sort as their fields do.

use std::str::FromStr;

use bytes::Bytes;
use izar_common::wire::WireMessage;

use crate::FIRST_ROW_WIRE_TYPE;

/// The first byte of a row's key is below this, and that of an index entry is above it.
const ROW_INDEX_BOUNDARY_BYTE: u8 = 0x7f;

/// All secondary indexes and counters. Each comment lists the fields of the key, and then what an entry means.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub enum SecondaryIndexKind {
    /// Which rows the indexes belong to. It stays the first.
    Stamp = ROW_INDEX_BOUNDARY_BYTE + 1,
    /// Tenant: counts its bytes.
    TenantBytes,
    /// A group of buckets: their sums.
    DigestSums,
    /// Time, project, context.
    ContextExpiry,
    /// Project, tenant: counts contexts.
    ContextCount,
    /// Project, context: it began after an erasure whose time is later than its own.
    BackdatedContexts,
    /// Turn, context: for the turns of a tree, except for the first, which names it.
    BranchTurns,
    /// Project, source, context, turn.
    CitingTurns,
    /// Time, and the id of an erasure that expires.
    ErasureExpiry,
    /// Tenant: counts erasures that never expire.
    PermanentErasures,
    /// Tenant, day: counts erasures that never expire.
    PermanentErasuresByDay,
    /// Feed, position: the queued row.
    FeedPositions,
    /// Feed, and whether they are erasures or unread texts: counts names.
    OutboxCount,
    /// Project, item: it has all its parts.
    CompleteItems,
    /// Project, item: it lacks parts, or the turn that it is attached to.
    PendingItems,
    /// The time of its latest part, project, item: it is pending.
    PendingItemsByTime,
    /// Project, owner, category, item.
    OwnedItems,
    /// Project, category, item.
    ListedItems,
    /// Project, category: counts listed items.
    ListedItemCount,
    /// Category, tenant, site, item, project: an unfinished document or job.
    Backlog,
    /// Project, batch.
    UnfinishedBatches,
    /// Project, knowledge base, file, document.
    OriginalDocuments,
    /// Project, knowledge base, file: what the file adds to the totals.
    KnowledgeBaseFiles,
    /// Project, knowledge base, status, file.
    KnowledgeBaseFilesByStatus,
    /// Project, knowledge base, which counter.
    KnowledgeBaseCounters,
    /// Project, knowledge base: the bounds of its change log. With a sequence number: a change.
    KnowledgeBaseChanges,
    /// Project, which tag, its value, file, the item that has the tag.
    FilesByTag,
    /// The key of an item's tags, project, file, that item.
    FilesByTagKey,
    /// Queue: counts the tasks for the object store.
    ObjectTasks,
    /// Project, tenant: counts items, complete or not.
    ItemCount,
    /// Time, project, file.
    FileExpiry,
}

/// A key, or a key prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EncodedTableKey(pub Vec<u8>);

/// The keys from `start` up to, but without, `end`. They are all rows, or all index entries.
#[derive(Debug, Clone)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

/// A row or an entry of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableEntry {
    pub key: Bytes,
    pub value: Bytes,
}

/// Reads the fields of a key. Panics unless they are read as they were written.
pub struct KeyFieldReader<'a>(&'a [u8]);

/// Whether a key belongs to an index.
pub fn is_index_key(key: &[u8]) -> bool {
    key.first()
        .is_some_and(|first| *first >= ROW_INDEX_BOUNDARY_BYTE)
}

impl SecondaryIndexKind {
    pub fn key(self) -> EncodedTableKey {
        EncodedTableKey::new(self as u8)
    }
}

impl EncodedTableKey {
    pub fn new(first: u8) -> Self {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(first);
        Self(bytes)
    }

    pub fn row<T: WireMessage>() -> Self {
        Self::new((T::MESSAGE_TYPE - FIRST_ROW_WIRE_TYPE) as u8)
    }

    pub fn name(self, name: &str) -> Self {
        self.bytes(name.as_bytes()).bytes(&[0])
    }

    pub fn id(self, id: u128) -> Self {
        self.bytes(&id.to_be_bytes())
    }

    pub fn number(self, number: u64) -> Self {
        self.bytes(&number.to_be_bytes())
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// All keys that begin with this one.
    pub fn prefix_range(self) -> KeyRange {
        KeyRange {
            start: self.0.clone(),
            end: self.successor(),
        }
    }

    /// The lowest key above all that begin with this one.
    fn successor(mut self) -> Vec<u8> {
        while self.0.pop_if(|last| *last == u8::MAX).is_some() {}
        *self.0.last_mut().expect("no key begins with 255") += 1;
        self.0
    }
}

impl KeyRange {
    /// All rows of all kinds.
    pub fn rows() -> Self {
        Self {
            start: Vec::new(),
            end: vec![ROW_INDEX_BOUNDARY_BYTE],
        }
    }

    /// All entries of all indexes.
    pub fn indexes() -> Self {
        Self {
            start: vec![ROW_INDEX_BOUNDARY_BYTE],
            end: vec![u8::MAX],
        }
    }

    pub fn from(mut self, key: EncodedTableKey) -> Self {
        self.start = self.start.max(key.0);
        self
    }

    /// Begins after all keys that begin with `key`.
    pub fn after(self, key: EncodedTableKey) -> Self {
        self.from(EncodedTableKey(key.successor()))
    }

    pub fn before(mut self, key: EncodedTableKey) -> Self {
        self.end = self.end.min(key.0);
        self
    }

    /// Ends after all keys that begin with `key`.
    pub fn through(self, key: EncodedTableKey) -> Self {
        self.before(EncodedTableKey(key.successor()))
    }

    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && key < &self.end[..]
    }
}

impl TableEntry {
    pub fn fields(&self) -> KeyFieldReader<'_> {
        KeyFieldReader(&self.key[1..])
    }

    pub fn fields_after(&self, prefix: &EncodedTableKey) -> KeyFieldReader<'_> {
        KeyFieldReader(&self.key[prefix.0.len()..])
    }

    pub fn last_id(&self) -> u128 {
        u128::from_be_bytes(*self.key.last_chunk().expect("the key ends with an id"))
    }

    /// The value of a counter.
    pub fn count(&self) -> u64 {
        decode_counter(&self.value)
    }
}

impl<'a> KeyFieldReader<'a> {
    pub fn name<T: FromStr>(&mut self) -> T {
        let length = self.0.iter().take_while(|byte| **byte != 0).count();
        let name = String::from_utf8_lossy(&self.0[..length]).parse();
        self.0 = &self.0[length + 1..];
        name.unwrap_or_else(|_| panic!("the key has no name here"))
    }

    pub fn id(&mut self) -> u128 {
        u128::from_be_bytes(self.take())
    }

    pub fn number(&mut self) -> u64 {
        u64::from_be_bytes(self.take())
    }

    pub fn byte(&mut self) -> u8 {
        u8::from_be_bytes(self.take())
    }

    pub fn rest(self) -> &'a [u8] {
        self.0
    }

    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (field, rest) = self.0.split_first_chunk().expect("the key has this field");
        self.0 = rest;
        *field
    }
}

pub(super) fn decode_counter(value: &[u8]) -> u64 {
    KeyFieldReader(value).number()
}
