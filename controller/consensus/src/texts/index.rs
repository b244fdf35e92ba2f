//! Which texts exist and where each lies, in a redb file beside them.
//!
//! It holds ids and positions only, and follows from the state and the files. So an index that is
//! damaged, or that missed a start of its controller, is made again. Changes are readable at once, and
//! durable after `commit`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::anyhow;
use izar_common::id::TenantId;
use izar_state::base::text::TextId;
use redb::{
    Database, ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition,
};
use serde::{Deserialize, Serialize};

use super::segment::Span;

/// The name of the index, in the folder of texts.
pub const FILE: &str = "index.redb";
/// Holds the upper levels of the tree; the kernel caches the rest.
const CACHE_BYTES: usize = 4 << 20;

type Key = &'static [u8; 17];
/// File, offset and size; or only the tenant, if the text is missing.
type Value<'a> = (SegmentId, u32, u32, &'a str);

const ENTRIES: TableDefinition<'_, Key, Value<'static>> = TableDefinition::new("entries");
/// A [`Summary`] of each file, as JSON.
const SEGMENTS: TableDefinition<'_, SegmentId, &[u8]> = TableDefinition::new("segments");
/// The [`Head`], as JSON.
const HEAD: TableDefinition<'_, (), &[u8]> = TableDefinition::new("head");

/// Identifies a file of texts.
pub type SegmentId = u32;

/// What is known of a text that the state names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    At(SegmentId, Span),
    Missing(TenantId),
}

/// What a start needs to know of a file without reading it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Summary {
    /// Only the name, if it is in the data directory.
    pub path: PathBuf,
    pub bytes: u32,
    pub live_bytes: u32,
    /// Its time of modification; `None` if it has bytes that are unreadable or not yet overwritten.
    pub settled_at: Option<SystemTime>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Head {
    /// The start of the controller that uses the index; `None` until it has all names.
    start: Option<u64>,
    /// The number of missing texts of each tenant that has any.
    missing: BTreeMap<TenantId, u64>,
}

/// The index with its latest changes.
#[derive(Debug)]
pub struct Index {
    head: Head,
    /// Changes since the last commit; `None` for a text that was erased.
    recent: BTreeMap<TextId, Option<Entry>>,
    stored: ReadOnlyTable<Key, Value<'static>>,
    database: Database,
}

impl Index {
    /// Opens the index that the start before `start` has left, or else an empty one.
    pub fn open(home: &Path, start: u64) -> anyhow::Result<Self> {
        let path = home.join(FILE);
        if path.try_exists()? {
            let open = || {
                let mut database = builder().open(&path)?;
                anyhow::ensure!(database.check_integrity()?, "a checksum is wrong");
                Self::new(database)
            };
            // redb panics on some damaged pages.
            match std::panic::catch_unwind(open).unwrap_or(Err(anyhow!("a page is damaged"))) {
                Ok(index) if index.head.start == Some(start - 1) => return Ok(index),
                Ok(_) => log::info!("the index of texts is out of date; making it again"),
                Err(error) => {
                    log::warn!(path:% = path.display(), error:%; "the index of texts is damaged; making it again");
                    izar_common::incidents::damaged(&path);
                }
            }
            std::fs::remove_file(&path)?;
        }
        Self::new(builder().create(&path)?)
    }

    /// An empty index that leaves no file behind.
    pub fn temporary(home: &Path) -> anyhow::Result<Self> {
        let file = redb::backends::FileBackend::new(tempfile::tempfile_in(home)?)?;
        Self::new(builder().create_with_backend(file)?)
    }

    fn new(database: Database) -> anyhow::Result<Self> {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(redb::Durability::None)?;
        transaction.open_table(ENTRIES)?;
        transaction.open_table(SEGMENTS)?;
        let head = match transaction.open_table(HEAD)?.get(())? {
            Some(json) => serde_json::from_slice(json.value())?,
            None => Head::default(),
        };
        transaction.commit()?;
        Ok(Self {
            head,
            recent: BTreeMap::new(),
            stored: database.begin_read()?.open_table(ENTRIES)?,
            database,
        })
    }

    /// Whether it has an entry for every text that the state names.
    pub fn has_all_names(&self) -> bool {
        self.head.start.is_some()
    }

    /// Declares that it has all names, and follows this start of the controller.
    pub fn set_start(&mut self, start: Option<u64>) {
        self.head.start = start;
    }

    pub fn get(&self, id: TextId) -> anyhow::Result<Option<Entry>> {
        if let Some(recent) = self.recent.get(&id) {
            return Ok(recent.clone());
        }
        let stored = self.stored.get(&id.0)?;
        stored.map(|entry| decode(entry.value())).transpose()
    }

    /// Changes or removes an entry, and returns the earlier one.
    pub fn set(&mut self, id: TextId, entry: Option<Entry>) -> anyhow::Result<Option<Entry>> {
        let earlier = self.get(id)?;
        let missing = &mut self.head.missing;
        if let Some(Entry::Missing(tenant)) = &entry {
            *missing.entry(tenant.clone()).or_default() += 1;
        }
        if let Some(Entry::Missing(tenant)) = &earlier {
            match missing.get_mut(tenant) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(missing.remove(tenant)),
            }
        }
        self.recent.insert(id, entry);
        Ok(earlier)
    }

    /// The number of missing texts of each tenant that has any.
    pub fn missing(&self) -> &BTreeMap<TenantId, u64> {
        &self.head.missing
    }

    /// Up to `limit` entries that follow `after`. Texts that are new since the last commit are left out.
    pub fn page(
        &self,
        after: Option<TextId>,
        limit: usize,
    ) -> anyhow::Result<Vec<(TextId, Entry)>> {
        let from = after.as_ref().map(|id| Bound::Excluded(&id.0));
        let range = (from.unwrap_or(Bound::Unbounded), Bound::Unbounded);
        let rows = self.stored.range::<&[u8; 17]>(range)?.map(|row| {
            let (id, stored) = row?;
            let id = TextId(*id.value());
            let entry = match self.recent.get(&id) {
                Some(recent) => recent.clone(),
                None => Some(decode(stored.value())?),
            };
            Ok(entry.map(|entry| (id, entry)))
        });
        rows.filter_map(Result::transpose).take(limit).collect()
    }

    /// The number of entries as of the last commit.
    pub fn count(&self) -> u64 {
        self.stored.len().unwrap_or_default()
    }

    /// The files as of the last commit.
    pub fn segments(&self) -> anyhow::Result<Vec<(SegmentId, Summary)>> {
        let table = self.database.begin_read()?.open_table(SEGMENTS)?;
        let rows = table.iter()?.map(|row| {
            let (id, json) = row?;
            Ok((id.value(), serde_json::from_slice(json.value())?))
        });
        rows.collect()
    }

    /// The number of entries that `commit` would write.
    pub fn changes(&self) -> usize {
        self.recent.len()
    }

    /// Stores the changed entries together with their files, without keeping readers waiting. A file
    /// without a summary is gone. Call `committed` before the next change.
    pub fn commit(&self, segments: &[(SegmentId, Option<Summary>)]) -> anyhow::Result<()> {
        let transaction = self.database.begin_write()?;
        {
            let mut entries = transaction.open_table(ENTRIES)?;
            for (id, entry) in &self.recent {
                match entry {
                    Some(entry) => entries.insert(&id.0, encode(entry))?,
                    None => entries.remove(&id.0)?,
                };
            }
            let mut summaries = transaction.open_table(SEGMENTS)?;
            for (id, summary) in segments {
                match summary {
                    Some(summary) => summaries.insert(id, &*serde_json::to_vec(summary)?)?,
                    None => summaries.remove(id)?,
                };
            }
            let head = serde_json::to_vec(&self.head)?;
            transaction.open_table(HEAD)?.insert((), &*head)?;
        }
        Ok(transaction.commit()?)
    }

    /// Frees the changes that `commit` has stored.
    pub fn committed(&mut self) -> anyhow::Result<()> {
        self.stored = self.database.begin_read()?.open_table(ENTRIES)?;
        self.recent.clear();
        Ok(())
    }
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

fn encode(entry: &Entry) -> Value<'_> {
    match entry {
        Entry::At(segment, span) => (*segment, span.offset, span.bytes, ""),
        Entry::Missing(tenant) => (0, 0, 0, tenant.as_str()),
    }
}

fn decode((segment, offset, bytes, tenant): Value<'_>) -> anyhow::Result<Entry> {
    Ok(match tenant {
        "" => Entry::At(segment, Span { offset, bytes }),
        _ => Entry::Missing(TenantId::new(tenant)?),
    })
}
