//! A read-only snapshot of the rows at one redb commit, for any thread to read without the state's lock and with
//! bounded memory.
//!
//! redb reuses no page while an older commit is being read, so the file grows while a snapshot lives.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use izar_common::id::{SiteId, TenantId};
use izar_common::wire;
use izar_state::base::rows::{self, EncodedRow};
use izar_state::base::text::SealedTextId;
use izar_state::conversations::ConversationExchange;
use izar_state::conversations::background::BackgroundRequest;
use izar_state::items::ProjectItemPart;
use izar_state::{ReplicatedState, StateDigest};
use izar_tables::{EncodedTableKey, KeyRange, ScanDirection};
use redb::{ReadTransaction, ReadableDatabase, ReadableTable};

use super::commit::{StateDatabase, VerifyingReadTransaction};
use super::reindex::IndexVersionStamp;
use super::row_digest::XorRowDigest;
use super::{STORE_HEADER_KEY, STORE_META_TABLE, StoreHeader};

/// Cheap to take and to clone. It keeps the database open. Its methods block on the disk.
#[derive(Debug, Clone)]
pub struct DatabaseReadSnapshot {
    pub(super) commit: Arc<VerifyingReadTransaction>,
    applied_index: u64,
}

/// A text that a row references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowTextReference {
    /// The key of that row.
    pub row_key: Vec<u8>,
    pub tenant: TenantId,
    pub id: SealedTextId,
}

impl DatabaseReadSnapshot {
    pub(super) fn latest(state_db: &Arc<StateDatabase>) -> Result<Self> {
        Self::from_transaction(state_db, &state_db.database.begin_read()?)
    }

    pub(super) fn from_transaction(
        state_db: &Arc<StateDatabase>,
        transaction: &ReadTransaction,
    ) -> Result<Self> {
        let meta = transaction.open_table(STORE_META_TABLE)?;
        let header = meta
            .get(STORE_HEADER_KEY)?
            .context("the state has no record of the last applied entry")?;
        Ok(Self {
            applied_index: wire::decode::<StoreHeader>(header.value())?.0.applied,
            commit: VerifyingReadTransaction::new(state_db.clone(), transaction)?,
        })
    }

    /// Index of the last entry that it contains.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Every row, in the order of their keys. Ends with an error if any is missing.
    pub fn rows(&self) -> impl Iterator<Item = Result<EncodedRow>> {
        let mut rows = self.scan(KeyRange::rows());
        let mut digest = Some(XorRowDigest::default());
        std::iter::from_fn(move || match rows.next() {
            Some(Ok(row)) => {
                digest.as_mut()?.toggle(&row.value);
                Some(Ok(row))
            }
            Some(failed) => digest.take().and(Some(failed)),
            None => self.verify_digest(digest.take()?).err().map(Err),
        })
    }

    /// The same as [`ReplicatedState::digest`].
    pub fn digest(&self) -> Result<StateDigest> {
        let mut hasher = Default::default();
        for row in self.rows() {
            row?.hash_into(&mut hasher);
        }
        Ok(StateDigest {
            applied: self.applied_index,
            hash: hasher.finish(),
        })
    }

    /// The texts of the rows whose keys follow `after`, in the order of those keys.
    pub fn texts(&self, after: &[u8]) -> impl Iterator<Item = Result<RowTextReference>> + use<'_> {
        let from = EncodedTableKey(after.to_vec()).bytes(&[0]);
        let kinds = [
            EncodedTableKey::row::<ConversationExchange>(),
            EncodedTableKey::row::<BackgroundRequest>(),
            EncodedTableKey::row::<ProjectItemPart>(),
        ];
        let ranges = kinds.map(|kind| kind.prefix_range().from(from.clone()));
        let rows = ranges.into_iter().flat_map(|range| self.scan(range));
        rows.map(|row| {
            let EncodedRow {
                key: row_key,
                value,
            } = row?;
            let text = izar_state::describe_row(&value)?.text;
            let (tenant, id, _) = text.context("the row names no text")?;
            Ok(RowTextReference {
                row_key,
                tenant,
                id,
            })
        })
    }

    /// Checks up to `limit` rows and index entries whose keys follow `after`. Returns the last key and
    /// the bytes that it read, or `None` at the end.
    pub fn verify_page(&self, after: &[u8], limit: usize) -> Result<Option<(Vec<u8>, u64)>> {
        let from = EncodedTableKey(after.to_vec()).bytes(&[0]);
        let ranges = [KeyRange::rows(), KeyRange::indexes()].map(|range| range.from(from.clone()));
        let mut last = None;
        let mut bytes = 0;
        for row in ranges
            .into_iter()
            .flat_map(|range| self.scan(range))
            .take(limit)
        {
            let EncodedRow { key, value } = row?;
            bytes += (key.len() + value.len()) as u64;
            last = Some((key, bytes));
        }
        Ok(last)
    }

    /// Loads the rows that live in memory, except recent turns, usage and nonces, so that it takes little of it.
    pub fn load_outline(&self) -> Result<ReplicatedState> {
        self.load(
            self.state_head_row()?.site,
            izar_state::outline_key_ranges(),
        )
    }

    /// Makes the state of the same store read from this commit, and free the changes in memory that the commit
    /// contains.
    pub fn drop_flushed_changes(&self, state: &mut ReplicatedState) {
        state
            .bulk_mut()
            .advance_to_commit(self.commit.clone(), self.applied_index);
    }

    pub(super) fn load_state_for(&self, site: SiteId) -> Result<ReplicatedState> {
        self.load(site, izar_state::resident_key_ranges())
    }

    fn load(
        &self,
        site: SiteId,
        ranges: impl Iterator<Item = KeyRange>,
    ) -> Result<ReplicatedState> {
        self.state_head_row()?;
        let mut state =
            ReplicatedState::from_rows(site, self.applied_index, std::iter::empty::<&[u8]>())?;
        self.drop_flushed_changes(&mut state);
        for row in ranges.flat_map(|range| self.scan(range)) {
            state.load_row(&row?.value)?;
        }
        Ok(state)
    }

    pub(super) fn scan(&self, range: KeyRange) -> impl Iterator<Item = Result<EncodedRow>> {
        let entries = self.commit.scan(range, ScanDirection::Ascending);
        entries.map(|entry| entry.map(EncodedRow::from))
    }

    fn state_head_row(&self) -> Result<izar_state::base::head::StateCountersRow> {
        let frame = self.commit.get(&EncodedTableKey::row::<
            izar_state::base::head::StateCountersRow,
        >())?;
        Ok(wire::decode(&frame.ok_or(rows::Error::NoHead)?)?.0)
    }

    fn verify_digest(&self, digest: XorRowDigest) -> Result<()> {
        if IndexVersionStamp::read(self)?.is_some_and(|stamp| stamp.sum == digest) {
            Ok(())
        } else {
            Err(anyhow!("rows are missing").context(self.commit.damage_message()))
        }
    }
}
