//! Reads an incremental backup and its bases as if they were one full backup.
//!
//! The newest file is read first, and says which groups it inherits. Of its bases, only those groups
//! are returned, so what was erased in between never reaches a disk. One file is open at a time. Rows
//! therefore come out of order.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::{Context, bail, ensure};
use izar_common::seal::MasterKey;

use super::archive::{ArchiveReader, BackupArchiveEntry, DedupGroupId};
use super::{BackupHeader, BaseBackupRef};

/// The most backups in a chain, including the full one. A restore reads all of them.
pub const MAX_CHAIN_LENGTH: usize = 24;

/// Opens a file that is stored next to a backup, by its name.
pub type SiblingFileOpener<'a> = &'a dyn Fn(&str) -> anyhow::Result<Box<dyn Read>>;

/// The [`SiblingFileOpener`] of a backup that has no files next to it.
pub fn no_sibling_files(name: &str) -> anyhow::Result<Box<dyn Read>> {
    bail!("there is no file {name}")
}

/// The bases of a backup, newest first. `header_of` reads the header of a file next to it.
pub fn resolve_bases(
    header: &BackupHeader,
    header_of: impl Fn(&str) -> anyhow::Result<BackupHeader>,
) -> anyhow::Result<Vec<BaseBackupRef>> {
    let mut bases = Vec::new();
    let mut next = header.base.clone();
    while let Some(base) = next {
        ensure!(
            bases.len() + 1 < MAX_CHAIN_LENGTH,
            "its chain has more than {MAX_CHAIN_LENGTH} backups"
        );
        let base_header = header_of(&base.name).with_context(|| {
            format!(
                "it is incremental, and needs its base {} next to it",
                base.name
            )
        })?;
        base.check_header(&base_header)?;
        next = base_header.base;
        bases.push(base);
    }
    Ok(bases)
}

/// A backup whose base backups, if it has any, are known to exist.
pub struct BackupChain<'a, R: Read> {
    pub newest: ArchiveReader<R>,
    pub bases: Vec<BaseBackupRef>,
    pub(super) key: &'a MasterKey,
    pub(super) open_sibling: SiblingFileOpener<'a>,
}

/// Merges the items of a chain's files into those of one full backup.
struct ChainMerger<S> {
    /// Inherited groups that have not been found yet.
    missing_groups: BTreeSet<DedupGroupId>,
    /// The slices of the open audit segment.
    slices: BTreeMap<AuditSegmentSlicePosition, Vec<u8>>,
    sink: S,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AuditSegmentSlicePosition {
    /// The number of the audit segment.
    number: u64,
    offset: u64,
}

impl<'a, R: Read> BackupChain<'a, R> {
    /// Reads the headers of the backup and of its bases.
    pub fn open(
        input: R,
        key: &'a MasterKey,
        open_sibling: SiblingFileOpener<'a>,
    ) -> anyhow::Result<Self> {
        let newest = ArchiveReader::open(input, key)?;
        let bases = resolve_bases(&newest.header, |name| {
            Ok(BackupHeader::read(&mut open_sibling(name)?)?.0)
        })?;
        Ok(Self {
            newest,
            bases,
            key,
            open_sibling,
        })
    }

    /// Passes the items of a full backup to `sink`: no groups and no slices.
    pub fn read(
        mut self,
        sink: impl FnMut(BackupArchiveEntry) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut merger = ChainMerger {
            missing_groups: BTreeSet::new(),
            slices: BTreeMap::new(),
            sink,
        };
        let mut summary = None;
        while let Some(item) = self.newest.next_item()? {
            match item {
                BackupArchiveEntry::Group(_) => {}
                BackupArchiveEntry::InheritedGroup(id) => {
                    merger.missing_groups.insert(id);
                }
                BackupArchiveEntry::End(last) => summary = Some(last),
                item => merger.handle_item(item)?,
            }
        }
        for base in &self.bases {
            let mut read = || {
                let reader = ArchiveReader::open((self.open_sibling)(&base.name)?, self.key)?;
                base.check_header(&reader.header)?;
                merger.read_base(reader)
            };
            read().with_context(|| format!("read its base {}", base.name))?;
        }
        ensure!(
            merger.missing_groups.is_empty(),
            "its bases lack {} of the groups that it inherits; take a full backup",
            merger.missing_groups.len()
        );
        merger.emit_open_segment()?;
        merger.handle_item(BackupArchiveEntry::End(
            summary.context("the backup is incomplete")?,
        ))
    }
}

impl<S: FnMut(BackupArchiveEntry) -> anyhow::Result<()>> ChainMerger<S> {
    fn read_base(&mut self, mut base: ArchiveReader<impl Read>) -> anyhow::Result<()> {
        let mut is_wanted = false;
        while let Some(item) = base.next_item()? {
            match item {
                BackupArchiveEntry::Group(id) => is_wanted = self.missing_groups.remove(&id),
                BackupArchiveEntry::InheritedGroup(_)
                | BackupArchiveEntry::Segment { .. }
                | BackupArchiveEntry::ListedSegment(_)
                | BackupArchiveEntry::End(_) => {
                    is_wanted = false;
                }
                item if is_wanted => self.handle_item(item)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn handle_item(&mut self, item: BackupArchiveEntry) -> anyhow::Result<()> {
        match item {
            BackupArchiveEntry::SegmentSlice {
                number,
                offset,
                frames,
            } => {
                self.slices
                    .insert(AuditSegmentSlicePosition { number, offset }, frames);
                Ok(())
            }
            item => (self.sink)(item),
        }
    }

    fn emit_open_segment(&mut self) -> anyhow::Result<()> {
        let slices = std::mem::take(&mut self.slices);
        let Some(&AuditSegmentSlicePosition { number, .. }) = slices.keys().next() else {
            return Ok(());
        };
        let bytes = slices.values().map(|slice| slice.len() as u64).sum();
        self.handle_item(BackupArchiveEntry::Segment { number, bytes })?;
        slices
            .into_values()
            .try_for_each(|slice| self.handle_item(BackupArchiveEntry::Piece(slice)))
    }
}
