//! Reads an incremental backup and its bases as if they were one full backup.
//!
//! The newest file is read first, and says which groups it inherits. Of its bases, only those groups
//! are returned, so what was erased in between never reaches a disk. One file is open at a time. Rows
//! therefore come out of order.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::{Context, bail, ensure};
use izar_common::seal::MasterKey;

use super::archive::{GroupId, Item, Reader};
use super::{Base, Header};

/// The most backups in a chain, including the full one. A restore reads all of them.
pub const LIMIT: usize = 24;

/// Opens a file that is stored next to a backup, by its name.
pub type Beside<'a> = &'a dyn Fn(&str) -> anyhow::Result<Box<dyn Read>>;

/// The [`Beside`] of a backup that has no files next to it.
pub fn alone(name: &str) -> anyhow::Result<Box<dyn Read>> {
    bail!("there is no file {name}")
}

/// The bases of a backup, newest first. `header_of` reads the header of a file next to it.
pub fn bases(
    header: &Header,
    header_of: impl Fn(&str) -> anyhow::Result<Header>,
) -> anyhow::Result<Vec<Base>> {
    let mut bases = Vec::new();
    let mut next = header.base.clone();
    while let Some(base) = next {
        ensure!(
            bases.len() + 1 < LIMIT,
            "its chain has more than {LIMIT} backups"
        );
        let found = header_of(&base.name).with_context(|| {
            format!(
                "it is incremental, and needs its base {} next to it",
                base.name
            )
        })?;
        base.check(&found)?;
        next = found.base;
        bases.push(base);
    }
    Ok(bases)
}

/// A backup whose bases, if it has any, are known to be there.
pub struct Chain<'a, R: Read> {
    pub newest: Reader<R>,
    pub bases: Vec<Base>,
    pub(super) key: &'a MasterKey,
    pub(super) beside: Beside<'a>,
}

/// What is collected along a chain.
struct Walk<S> {
    /// Inherited groups that have not been found yet.
    wanted: BTreeSet<GroupId>,
    /// The open audit segment, by its number and the offset of each slice.
    slices: BTreeMap<(u64, u64), Vec<u8>>,
    sink: S,
}

impl<'a, R: Read> Chain<'a, R> {
    /// Reads the headers of the backup and of its bases.
    pub fn open(input: R, key: &'a MasterKey, beside: Beside<'a>) -> anyhow::Result<Self> {
        let newest = Reader::open(input, key)?;
        let bases = bases(&newest.header, |name| {
            Ok(Header::read(&mut beside(name)?)?.0)
        })?;
        Ok(Self {
            newest,
            bases,
            key,
            beside,
        })
    }

    /// Passes the items of a full backup to `sink`: no groups and no slices.
    pub fn read(mut self, sink: impl FnMut(Item) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut walk = Walk {
            wanted: BTreeSet::new(),
            slices: BTreeMap::new(),
            sink,
        };
        let mut summary = None;
        while let Some(item) = self.newest.item()? {
            match item {
                Item::Group(_) => {}
                Item::Inherited(id) => {
                    walk.wanted.insert(id);
                }
                Item::End(last) => summary = Some(last),
                item => walk.take(item)?,
            }
        }
        for base in &self.bases {
            let mut read = || {
                let reader = Reader::open((self.beside)(&base.name)?, self.key)?;
                base.check(&reader.header)?;
                walk.read_base(reader)
            };
            read().with_context(|| format!("read its base {}", base.name))?;
        }
        ensure!(
            walk.wanted.is_empty(),
            "its bases lack {} of the groups that it inherits; take a full backup",
            walk.wanted.len()
        );
        walk.give_segment()?;
        walk.take(Item::End(summary.context("the backup is incomplete")?))
    }
}

impl<S: FnMut(Item) -> anyhow::Result<()>> Walk<S> {
    fn read_base(&mut self, mut base: Reader<impl Read>) -> anyhow::Result<()> {
        let mut is_wanted = false;
        while let Some(item) = base.item()? {
            match item {
                Item::Group(id) => is_wanted = self.wanted.remove(&id),
                Item::Inherited(_) | Item::Segment { .. } | Item::Listed(_) | Item::End(_) => {
                    is_wanted = false;
                }
                item if is_wanted => self.take(item)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn take(&mut self, item: Item) -> anyhow::Result<()> {
        match item {
            Item::Slice {
                number,
                offset,
                frames,
            } => {
                self.slices.insert((number, offset), frames);
                Ok(())
            }
            item => (self.sink)(item),
        }
    }

    fn give_segment(&mut self) -> anyhow::Result<()> {
        let slices = std::mem::take(&mut self.slices);
        let Some(&(number, _)) = slices.keys().next() else {
            return Ok(());
        };
        let bytes = slices.values().map(|slice| slice.len() as u64).sum();
        self.take(Item::Segment { number, bytes })?;
        slices
            .into_values()
            .try_for_each(|slice| self.take(Item::Piece(slice)))
    }
}
