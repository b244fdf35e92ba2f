//! Writes a backup in groups, the units of deduplication, and leaves out the groups that its base has.
//!
//! A group is a run of rows with their texts, a slice of the open audit segment, or a model file. It is named by a
//! hash. Whether a row ends its run depends only on that row, so a change affects one or two groups (content-defined
//! chunking). A text does not change while its row exists, so inherited texts are not even read. Pointers into the
//! object store are the exception.

use std::io::{self, Write};

use izar_common::blob::{self, Sha256Hasher};
use izar_common::id::{Hash, TenantId};
use izar_common::wire;
use izar_state::base::rows::{EncodedRow, SealedTextRef};
use izar_state::base::text::SealedText;
use izar_state::describe_row;
use izar_state::items::{ItemKind, ProjectItemPart};

use super::archive::{ArchiveWriter, DedupGroupId};
use super::coverage::TextCountsByTenant;
use super::inventory::BackupInventory;
use izar_consensus::texts::PinnedTextReader;

/// A run of rows is in memory until it ends, so it ends at this size at the latest. Its texts do not count.
const MAX_ROW_RUN_BYTES: usize = 2 << 20;
const AUDIT_SEGMENT_SLICE_BYTES: usize = 32 << 10;

/// Writes the groups of a backup. Without an inventory it writes format 1, which has no groups.
pub struct DedupGroupWriter<'a, W: Write> {
    pub writer: ArchiveWriter<W>,
    pub inventory: Option<&'a mut BackupInventory>,
}

/// Where the texts of rows come from, and which of them were not written.
pub struct RowTextSource<'a> {
    pub texts: &'a PinnedTextReader,
    pub is_included: &'a dyn Fn(&TenantId) -> bool,
    /// Whether the texts of uploaded files may be pointers into an object store.
    pub has_pointers: bool,
    pub absent: TextCountsByTenant,
}

/// A row, and the reference to its text.
struct RowWithTextRef {
    row: EncodedRow,
    text: Option<SealedTextRef>,
}

impl<W: Write> DedupGroupWriter<'_, W> {
    /// Writes all rows with their texts. Returns the fingerprint of the rows.
    pub fn write_rows(
        &mut self,
        rows: impl Iterator<Item = anyhow::Result<EncodedRow>>,
        source: &mut RowTextSource<'_>,
    ) -> anyhow::Result<Hash> {
        let group_bytes = self
            .inventory
            .as_ref()
            .map(|inventory| inventory.group_bytes);
        let mut fingerprint = Sha256Hasher::default();
        let mut run: Vec<RowWithTextRef> = Vec::new();
        let mut run_bytes = 0;
        let mut rows = rows.peekable();
        while let Some(row) = rows.next() {
            let row = row?;
            let text = describe_row(&row.value)?.text;
            let entry = RowWithTextRef { row, text };
            let row = &entry.row;
            row.hash_into(&mut fingerprint);
            run_bytes += row.value.len();
            let next_has_same_kind =
                matches!(rows.peek(), Some(Ok(next)) if next.key[0] == row.key[0]);
            let is_last = !next_has_same_kind
                || run_bytes >= MAX_ROW_RUN_BYTES
                || group_bytes.is_none_or(|bytes| ends_run(&entry, bytes));
            run.push(entry);
            if is_last {
                self.write_run(&run, source)?;
                run.clear();
                run_bytes = 0;
            }
        }
        Ok(fingerprint.finish())
    }

    fn write_run(
        &mut self,
        run: &[RowWithTextRef],
        source: &mut RowTextSource<'_>,
    ) -> io::Result<()> {
        let mut hasher = Sha256Hasher::default();
        let mut included = Vec::new();
        for RowWithTextRef { row, text } in run {
            hasher.update(&row.value);
            match text {
                Some((tenant, id, _)) if (source.is_included)(tenant) => {
                    // A tenant may give up its own storage, and then the base lacks its texts.
                    hasher.update(&id.0);
                    // A file that is restored from a tenant's backup gets new objects under the same rows.
                    if source.has_pointers && self.inventory.is_some() && is_part_of_file(row) {
                        hasher.update(&source.texts.read(*id).unwrap_or_default());
                        self.writer.keep_alive()?;
                    }
                    included.push((tenant, *id));
                }
                Some((tenant, ..)) => source.absent.add(tenant, 1),
                None => {}
            }
        }

        let hash = hasher.finish();
        if self.try_inherit(&hash, run.len() as u64)? {
            return Ok(());
        }
        self.write_group(&hash, |writer| {
            run.iter()
                .try_for_each(|entry| writer.write_row(&entry.row.value))?;
            let mut is_complete = true;
            for (tenant, id) in included {
                // An unreadable text is no error: the state is more important.
                if let Some(sealed) = source.texts.read(id) {
                    writer.write_text(&SealedText {
                        tenant: tenant.clone(),
                        id,
                        sealed,
                    })?;
                } else {
                    source.absent.add(tenant, 1);
                    is_complete = false;
                }
                writer.keep_alive()?;
            }
            Ok(is_complete)
        })
    }

    /// Writes the open audit segment. It only grows, so its base has all but its last slices.
    pub fn write_open_segment(&mut self, number: u64, frames: &[u8]) -> io::Result<()> {
        if self.inventory.is_none() || frames.is_empty() {
            return self
                .writer
                .write_segment(number, frames.len() as u64, frames);
        }
        for (index, slice) in frames.chunks(AUDIT_SEGMENT_SLICE_BYTES).enumerate() {
            let offset = (index * AUDIT_SEGMENT_SLICE_BYTES) as u64;
            let hash =
                blob::hash(&[&number.to_be_bytes()[..], &offset.to_be_bytes(), slice].concat());
            if !self.try_inherit(&hash, 0)? {
                self.write_group(&hash, |writer| {
                    writer
                        .write_segment_slice(number, offset, slice)
                        .map(|()| true)
                })?;
            }
        }
        Ok(())
    }

    /// Writes a reference to a group with this many rows, if the base has the group. Returns whether it has.
    pub fn try_inherit(&mut self, hash: &Hash, rows: u64) -> io::Result<bool> {
        self.writer.keep_alive()?;
        let id = group_id_of(hash);
        let Some(inventory) = self.inventory.as_mut().filter(|own| own.can_inherit(id)) else {
            return Ok(false);
        };
        inventory.add(id);
        self.writer.write_inherited_group(id, rows)?;
        Ok(true)
    }

    /// Writes a group. `write` returns whether the group is complete; if not, the next backup writes it again.
    pub fn write_group(
        &mut self,
        hash: &Hash,
        write: impl FnOnce(&mut ArchiveWriter<W>) -> io::Result<bool>,
    ) -> io::Result<()> {
        let Some(inventory) = &mut self.inventory else {
            return write(&mut self.writer).map(drop);
        };
        self.writer.begin_group(group_id_of(hash))?;
        if write(&mut self.writer)? {
            inventory.add(group_id_of(hash));
        }
        Ok(())
    }
}

/// True with a probability of the row's size over `group_bytes`, so runs have that size on average.
fn ends_run(RowWithTextRef { row, text }: &RowWithTextRef, group_bytes: u64) -> bool {
    let bytes = row.value.len() as u64 + text.as_ref().map_or(0, |(.., bytes)| u64::from(*bytes));
    let key_hash = u128::from_be_bytes(group_id_of(&blob::hash(&row.key))) as u64;
    key_hash % group_bytes < bytes
}

fn is_part_of_file(row: &EncodedRow) -> bool {
    wire::decode::<ProjectItemPart>(&row.value)
        .is_ok_and(|(part, _)| matches!(part.item.kind, ItemKind::File { .. }))
}

fn group_id_of(hash: &Hash) -> DedupGroupId {
    *hash.0.first_chunk().expect("a hash is longer than an id")
}
