//! The index of the text store: which texts exist and where each is, in a redb file beside the segments.
//!
//! It holds ids and positions only, and is derived from the state and the segments. So an index that is damaged, or
//! that missed an incarnation of its controller, is rebuilt. Changes are readable at once, and durable after `commit`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::anyhow;
use izar_common::id::TenantId;
use izar_state::base::text::SealedTextId;
use redb::{
    Database, ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition,
};
use serde::{Deserialize, Serialize};

use super::segment::TextRecordSpan;

/// The name of the index, in the folder of texts.
pub const TEXT_INDEX_FILE: &str = "index.redb";
/// Holds the upper levels of the tree; the kernel caches the rest.
const TEXT_INDEX_CACHE_BYTES: usize = 4 << 20;

type TextIndexLookupKey = &'static [u8; 17];
/// Segment, offset and size; or only the tenant, if the text is missing.
type TextLocationsTableValue<'a> = (TextSegmentId, u32, u32, &'a str);

const TEXT_LOCATIONS_TABLE: TableDefinition<
    '_,
    TextIndexLookupKey,
    TextLocationsTableValue<'static>,
> = TableDefinition::new("entries");
/// A [`TextSegmentSummary`] of each segment, as JSON.
const TEXT_SEGMENT_SUMMARIES_TABLE: TableDefinition<'_, TextSegmentId, &[u8]> =
    TableDefinition::new("segments");
/// The [`TextLocationIndexHeader`], as JSON.
const TEXT_INDEX_HEADER_TABLE: TableDefinition<'_, (), &[u8]> = TableDefinition::new("head");

/// Identifies a segment file of texts.
pub type TextSegmentId = u32;

/// Where a text is that the state references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TextLocation {
    Stored(TextSegmentId, TextRecordSpan),
    Missing(TenantId),
}

/// What a start needs to know of a segment without reading it.
#[derive(Debug, Serialize, Deserialize)]
pub struct TextSegmentSummary {
    /// Only the name, if it is in the data directory.
    pub path: PathBuf,
    pub bytes: u32,
    pub live_bytes: u32,
    /// Its time of modification; `None` if it has bytes that are unreadable or not yet overwritten.
    pub settled_at: Option<SystemTime>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct TextLocationIndexHeader {
    /// The incarnation of the controller that uses the index; `None` until it lists all referenced texts.
    start: Option<u64>,
    /// The number of missing texts of each tenant that has any.
    missing: BTreeMap<TenantId, u64>,
}

/// The index with its latest changes.
#[derive(Debug)]
pub struct TextLocationIndex {
    header: TextLocationIndexHeader,
    /// Changes since the last commit; `None` for a text that was erased.
    uncommitted: BTreeMap<SealedTextId, Option<TextLocation>>,
    committed_table: ReadOnlyTable<TextIndexLookupKey, TextLocationsTableValue<'static>>,
    database: Database,
}

impl TextLocationIndex {
    /// Opens the index that the previous incarnation has left, or else an empty one.
    pub fn open(texts_dir: &Path, incarnation: u64) -> anyhow::Result<Self> {
        let path = texts_dir.join(TEXT_INDEX_FILE);
        if path.try_exists()? {
            let open = || {
                let mut database = builder().open(&path)?;
                anyhow::ensure!(database.check_integrity()?, "a checksum is wrong");
                Self::new(database)
            };
            // redb panics on some damaged pages.
            match std::panic::catch_unwind(open).unwrap_or(Err(anyhow!("a page is damaged"))) {
                Ok(index) if index.header.start == Some(incarnation - 1) => return Ok(index),
                Ok(_) => log::info!("the index of texts is out of date; making it again"),
                Err(error) => {
                    log::warn!(path:% = path.display(), error:%; "the index of texts is damaged; making it again");
                    izar_common::incidents::record_damage(&path);
                }
            }
            std::fs::remove_file(&path)?;
        }
        Self::new(builder().create(&path)?)
    }

    /// An empty index that leaves no file behind.
    pub fn temporary(texts_dir: &Path) -> anyhow::Result<Self> {
        let file = redb::backends::FileBackend::new(tempfile::tempfile_in(texts_dir)?);
        Self::new(builder().create_with_backend(file)?)
    }

    fn new(database: Database) -> anyhow::Result<Self> {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(redb::Durability::None)?;
        transaction.open_table(TEXT_LOCATIONS_TABLE)?;
        transaction.open_table(TEXT_SEGMENT_SUMMARIES_TABLE)?;
        let header = match transaction.open_table(TEXT_INDEX_HEADER_TABLE)?.get(())? {
            Some(json) => serde_json::from_slice(json.value())?,
            None => TextLocationIndexHeader::default(),
        };
        transaction.commit()?;
        Ok(Self {
            header,
            uncommitted: BTreeMap::new(),
            committed_table: database.begin_read()?.open_table(TEXT_LOCATIONS_TABLE)?,
            database,
        })
    }

    /// Whether the index has an entry for every text that the state references.
    pub fn is_complete(&self) -> bool {
        self.header.start.is_some()
    }

    /// Declares that the index is complete, and belongs to this incarnation of the controller.
    pub fn set_incarnation(&mut self, incarnation: Option<u64>) {
        self.header.start = incarnation;
    }

    pub fn get(&self, id: SealedTextId) -> anyhow::Result<Option<TextLocation>> {
        if let Some(uncommitted) = self.uncommitted.get(&id) {
            return Ok(uncommitted.clone());
        }
        let stored = self.committed_table.get(&id.0)?;
        stored.map(|entry| decode(entry.value())).transpose()
    }

    /// Changes or removes an entry, and returns the earlier one.
    pub fn set(
        &mut self,
        id: SealedTextId,
        entry: Option<TextLocation>,
    ) -> anyhow::Result<Option<TextLocation>> {
        let previous = self.get(id)?;
        let missing = &mut self.header.missing;
        if let Some(TextLocation::Missing(tenant)) = &entry {
            *missing.entry(tenant.clone()).or_default() += 1;
        }
        if let Some(TextLocation::Missing(tenant)) = &previous {
            match missing.get_mut(tenant) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(missing.remove(tenant)),
            }
        }
        self.uncommitted.insert(id, entry);
        Ok(previous)
    }

    /// The number of missing texts of each tenant that has any.
    pub fn missing_counts(&self) -> &BTreeMap<TenantId, u64> {
        &self.header.missing
    }

    /// Up to `limit` entries that follow `after`. Texts that are new since the last commit are left out.
    pub fn page(
        &self,
        after: Option<SealedTextId>,
        limit: usize,
    ) -> anyhow::Result<Vec<(SealedTextId, TextLocation)>> {
        let from = after.as_ref().map(|id| Bound::Excluded(&id.0));
        let range = (from.unwrap_or(Bound::Unbounded), Bound::Unbounded);
        let rows = self.committed_table.range(range)?.map(|row| {
            let (id, stored) = row?;
            let id = SealedTextId(*id.value());
            let entry = match self.uncommitted.get(&id) {
                Some(uncommitted) => uncommitted.clone(),
                None => Some(decode(stored.value())?),
            };
            Ok(entry.map(|entry| (id, entry)))
        });
        rows.filter_map(Result::transpose).take(limit).collect()
    }

    /// The number of entries as of the last commit.
    pub fn count(&self) -> u64 {
        self.committed_table.len().unwrap_or_default()
    }

    /// The segments as of the last commit.
    pub fn segments(&self) -> anyhow::Result<Vec<(TextSegmentId, TextSegmentSummary)>> {
        let table = self
            .database
            .begin_read()?
            .open_table(TEXT_SEGMENT_SUMMARIES_TABLE)?;
        let rows = table.iter()?.map(|row| {
            let (id, json) = row?;
            Ok((id.value(), serde_json::from_slice(json.value())?))
        });
        rows.collect()
    }

    /// The number of entries that `commit` would write.
    pub fn uncommitted_len(&self) -> usize {
        self.uncommitted.len()
    }

    /// Stores the changed entries together with the summaries of their segments, without keeping readers waiting. A
    /// segment without a summary is gone. Call `finish_commit` before the next change.
    pub fn commit(
        &self,
        segments: &[(TextSegmentId, Option<TextSegmentSummary>)],
    ) -> anyhow::Result<()> {
        let transaction = self.database.begin_write()?;
        {
            let mut entries = transaction.open_table(TEXT_LOCATIONS_TABLE)?;
            for (id, entry) in &self.uncommitted {
                match entry {
                    Some(entry) => entries.insert(&id.0, encode(entry))?,
                    None => entries.remove(&id.0)?,
                };
            }
            let mut summaries = transaction.open_table(TEXT_SEGMENT_SUMMARIES_TABLE)?;
            for (id, summary) in segments {
                match summary {
                    Some(summary) => summaries.insert(id, &*serde_json::to_vec(summary)?)?,
                    None => summaries.remove(id)?,
                };
            }
            let head = serde_json::to_vec(&self.header)?;
            transaction
                .open_table(TEXT_INDEX_HEADER_TABLE)?
                .insert((), &*head)?;
        }
        Ok(transaction.commit()?)
    }

    /// Frees the changes that `commit` has stored.
    pub fn finish_commit(&mut self) -> anyhow::Result<()> {
        self.committed_table = self
            .database
            .begin_read()?
            .open_table(TEXT_LOCATIONS_TABLE)?;
        self.uncommitted.clear();
        Ok(())
    }
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(TEXT_INDEX_CACHE_BYTES);
    builder
}

fn encode(entry: &TextLocation) -> TextLocationsTableValue<'_> {
    match entry {
        TextLocation::Stored(segment, span) => (*segment, span.offset, span.bytes, ""),
        TextLocation::Missing(tenant) => (0, 0, 0, tenant.as_str()),
    }
}

fn decode(
    (segment, offset, bytes, tenant): TextLocationsTableValue<'_>,
) -> anyhow::Result<TextLocation> {
    Ok(match tenant {
        "" => TextLocation::Stored(segment, TextRecordSpan { offset, bytes }),
        _ => TextLocation::Missing(TenantId::new(tenant)?),
    })
}
