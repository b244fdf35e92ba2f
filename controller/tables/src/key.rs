//! Keys of rows and of index entries. Their bytes sort as their fields do.

use std::str::FromStr;

use bytes::Bytes;
use izar_common::wire::Wire;

use crate::FIRST_TYPE;

/// The first byte of a row's key is below this, and that of an index entry is above it.
const DIVIDE: u8 = 0x7f;

/// All indexes and counters, with the fields of their keys.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub enum Index {
    /// Which rows the indexes belong to. It stays the first.
    Stamp = DIVIDE + 1,
    /// Tenant: counts its bytes.
    Bytes,
    /// A group of buckets: their sums.
    Sums,
    /// Time, project, context.
    ContextExpiry,
    /// Project, tenant: counts contexts.
    Contexts,
    /// Project, context: it began after an erasure whose time is later than its own.
    Backdated,
    /// Turn, context: for the turns of a tree, except for the first, which names it.
    Branch,
    /// Project, source, context, turn.
    Citing,
    /// Time, and the id of an erasure that expires.
    ErasureExpiry,
    /// Tenant: counts erasures that never expire.
    Permanent,
    /// Tenant, day: the same.
    PermanentByDay,
    /// Feed, position: the queued row.
    Feed,
    /// Feed, and whether they are erasures or unread texts: counts names.
    Queued,
    /// Project, item: it has all its parts.
    Whole,
    /// Project, item: it lacks parts, or the turn that it is attached to.
    Waiting,
    /// The time of its latest part, project, item: the same.
    WaitingSince,
    /// Project, owner, class, item.
    Owned,
    /// Project, class, item.
    Listed,
    /// Project, class: counts these.
    ListedCount,
    /// Class, tenant, site, item, project: an unfinished document or job.
    Backlog,
    /// Project, batch.
    UnfinishedBatches,
    /// Project, store, file, document.
    Originals,
    /// Project, store, file: what the file adds to the store.
    StoreFiles,
    /// Project, store, status, file.
    StoreStatus,
    /// Project, store, which counter.
    StoreCounts,
    /// Project, store: the ends of its log. With a sequence number: a change.
    StoreChanges,
    /// Project, which tag, its value, file, the item that has the tag.
    FilesByTag,
    /// The key of an item's tags, project, file, that item.
    FilesByTagKey,
    /// Queue: counts the tasks for the object store.
    ObjectTasks,
    /// Project, tenant: counts items, whole or not.
    Items,
    /// Time, project, file.
    FileExpiry,
}

/// A key, or the beginning of some keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub Vec<u8>);

/// The keys from `start` up to, but without, `end`. They are all rows, or all index entries.
#[derive(Debug, Clone)]
pub struct Span {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

/// A row or an entry of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
}

/// Reads the fields of a key. Panics unless they are read as they were written.
pub struct Fields<'a>(&'a [u8]);

/// Whether a key belongs to an index.
pub fn is_derived(key: &[u8]) -> bool {
    key.first().is_some_and(|first| *first >= DIVIDE)
}

impl Index {
    pub fn key(self) -> Key {
        Key::new(self as u8)
    }
}

impl Key {
    pub fn new(first: u8) -> Self {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(first);
        Self(bytes)
    }

    pub fn row<T: Wire>() -> Self {
        Self::new((T::TYPE - FIRST_TYPE) as u8)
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
    pub fn all(self) -> Span {
        Span {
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

impl Span {
    /// All rows of all kinds.
    pub fn rows() -> Self {
        Self {
            start: Vec::new(),
            end: vec![DIVIDE],
        }
    }

    /// All entries of all indexes.
    pub fn indexes() -> Self {
        Self {
            start: vec![DIVIDE],
            end: vec![u8::MAX],
        }
    }

    pub fn from(mut self, key: Key) -> Self {
        self.start = self.start.max(key.0);
        self
    }

    /// Begins after all keys that begin with `key`.
    pub fn after(self, key: Key) -> Self {
        self.from(Key(key.successor()))
    }

    pub fn before(mut self, key: Key) -> Self {
        self.end = self.end.min(key.0);
        self
    }

    /// Ends after all keys that begin with `key`.
    pub fn through(self, key: Key) -> Self {
        self.before(Key(key.successor()))
    }

    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && key < &self.end[..]
    }
}

impl Entry {
    pub fn fields(&self) -> Fields<'_> {
        Fields(&self.key[1..])
    }

    pub fn fields_after(&self, prefix: &Key) -> Fields<'_> {
        Fields(&self.key[prefix.0.len()..])
    }

    pub fn last_id(&self) -> u128 {
        u128::from_be_bytes(*self.key.last_chunk().expect("the key ends with an id"))
    }

    /// The value of a counter.
    pub fn count(&self) -> u64 {
        number(&self.value)
    }
}

impl<'a> Fields<'a> {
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

pub(super) fn number(value: &[u8]) -> u64 {
    Fields(value).number()
}
