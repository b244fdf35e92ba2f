//! Writes a backup in groups, and leaves out those that its base has.
//!
//! A group is a run of rows with their texts, a slice of the open audit segment, or a model file. It is
//! named by a hash. Whether a row ends its run depends only on that row, so a change affects one or two
//! groups (content-defined chunking). A text does not change while its row exists, so inherited texts
//! are not even read. The exception are pointers into the object store.

use std::io::{self, Write};

use izar_common::blob::{self, Hasher};
use izar_common::id::{Hash, TenantId};
use izar_common::wire;
use izar_state::base::rows::Row;
use izar_state::base::text::{Text, TextId};
use izar_state::describe;
use izar_state::items::{Kind, Part};

use super::archive::{GroupId, Writer};
use super::coverage::TextCounts;
use super::inventory::Inventory;
use izar_consensus::texts::Pinned;

/// A run is in memory until it ends, so it ends at this size at the latest. Its texts do not count.
const RUN_BYTES: usize = 2 << 20;
const SLICE_BYTES: usize = 32 << 10;

/// A backup that is being written. Without an inventory, it has format 1, which knows no groups.
pub struct Groups<'a, W: Write> {
    pub writer: Writer<W>,
    pub inventory: Option<&'a mut Inventory>,
}

/// Where the texts of rows come from, and which of them were not written.
pub struct TextSource<'a> {
    pub texts: &'a Pinned,
    pub is_included: &'a dyn Fn(&TenantId) -> bool,
    /// Whether the texts of uploaded files may be pointers into an object store.
    pub has_pointers: bool,
    pub absent: TextCounts,
}

/// A row, and the tenant, id and size of its text.
struct Described {
    row: Row,
    text: Option<(TenantId, TextId, u32)>,
}

impl<W: Write> Groups<'_, W> {
    /// Writes all rows with their texts. Returns the fingerprint of the rows.
    pub fn rows(
        &mut self,
        rows: impl Iterator<Item = anyhow::Result<Row>>,
        source: &mut TextSource<'_>,
    ) -> anyhow::Result<Hash> {
        let group_bytes = self
            .inventory
            .as_ref()
            .map(|inventory| inventory.group_bytes);
        let mut fingerprint = Hasher::default();
        let mut run: Vec<Described> = Vec::new();
        let mut run_bytes = 0;
        let mut rows = rows.peekable();
        while let Some(row) = rows.next() {
            let row = row?;
            let text = describe(&row.value)?.text;
            let described = Described { row, text };
            let row = &described.row;
            row.hash_into(&mut fingerprint);
            run_bytes += row.value.len();
            let kind_goes_on = matches!(rows.peek(), Some(Ok(next)) if next.key[0] == row.key[0]);
            let is_last = !kind_goes_on
                || run_bytes >= RUN_BYTES
                || group_bytes.is_none_or(|bytes| ends_run(&described, bytes));
            run.push(described);
            if is_last {
                self.run(&run, source)?;
                run.clear();
                run_bytes = 0;
            }
        }
        Ok(fingerprint.finish())
    }

    fn run(&mut self, run: &[Described], source: &mut TextSource<'_>) -> io::Result<()> {
        let mut hasher = Hasher::default();
        let mut included = Vec::new();
        for Described { row, text } in run {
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
        if self.inherit(&hash, run.len() as u64)? {
            return Ok(());
        }
        self.group(&hash, |writer| {
            run.iter()
                .try_for_each(|described| writer.row(&described.row.value))?;
            let mut is_whole = true;
            for (tenant, id) in included {
                // An unreadable text is no error: the state is more important.
                if let Some(sealed) = source.texts.read(id) {
                    writer.text(&Text {
                        tenant: tenant.clone(),
                        id,
                        sealed,
                    })?;
                } else {
                    source.absent.add(tenant, 1);
                    is_whole = false;
                }
                writer.keep_alive()?;
            }
            Ok(is_whole)
        })
    }

    /// Writes the open audit segment. It only grows, so its base has all but its last slices.
    pub fn open_segment(&mut self, number: u64, frames: &[u8]) -> io::Result<()> {
        if self.inventory.is_none() || frames.is_empty() {
            return self.writer.segment(number, frames.len() as u64, frames);
        }
        for (index, slice) in frames.chunks(SLICE_BYTES).enumerate() {
            let offset = (index * SLICE_BYTES) as u64;
            let hash =
                blob::hash(&[&number.to_be_bytes()[..], &offset.to_be_bytes(), slice].concat());
            if !self.inherit(&hash, 0)? {
                self.group(&hash, |writer| {
                    writer.slice(number, offset, slice).map(|()| true)
                })?;
            }
        }
        Ok(())
    }

    /// Refers to a group with this many rows, if the base has it.
    pub fn inherit(&mut self, hash: &Hash, rows: u64) -> io::Result<bool> {
        self.writer.keep_alive()?;
        let id = id_of(hash);
        let Some(inventory) = self.inventory.as_mut().filter(|own| own.can_inherit(id)) else {
            return Ok(false);
        };
        inventory.add(id);
        self.writer.inherited(id, rows)?;
        Ok(true)
    }

    /// Writes a group. `write` returns whether it is whole; if not, the next backup writes it again.
    pub fn group(
        &mut self,
        hash: &Hash,
        write: impl FnOnce(&mut Writer<W>) -> io::Result<bool>,
    ) -> io::Result<()> {
        let Some(inventory) = &mut self.inventory else {
            return write(&mut self.writer).map(drop);
        };
        self.writer.group(id_of(hash))?;
        if write(&mut self.writer)? {
            inventory.add(id_of(hash));
        }
        Ok(())
    }
}

/// True with a probability of the row's size over `group_bytes`, so runs have that size on average.
fn ends_run(Described { row, text }: &Described, group_bytes: u64) -> bool {
    let bytes = row.value.len() as u64 + text.as_ref().map_or(0, |(.., bytes)| u64::from(*bytes));
    let draw = u128::from_be_bytes(id_of(&blob::hash(&row.key))) as u64;
    draw % group_bytes < bytes
}

fn is_part_of_file(row: &Row) -> bool {
    wire::decode::<Part>(&row.value)
        .is_ok_and(|(part, _)| matches!(part.item.kind, Kind::File { .. }))
}

fn id_of(hash: &Hash) -> GroupId {
    *hash.0.first_chunk().expect("a hash is longer than an id")
}
