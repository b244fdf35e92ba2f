//! A file system that keeps only what POSIX promises.
//!
//! A write is durable once its file is synced, and a name once its folder is. A power cut keeps any subset
//! of the rest: each sector of a write, and each change to names, unless an earlier change to the same name
//! is lost. A rename is never half done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use libc::{EEXIST, EISDIR, ENOENT, ENOTDIR, ENOTEMPTY};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Errno;
use super::content::Content;

pub const ROOT: Inode = Inode(0);
/// The unit that a disk writes whole or not at all.
const SECTOR: usize = 512;

pub const DROPPED_WRITE: &str = "a power cut drops a write";
pub const TORN_WRITE: &str = "a power cut tears a write";
pub const DROPPED_NAME: &str = "a power cut undoes a creation or removal";
pub const DROPPED_RENAME: &str = "a power cut undoes a rename";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inode(pub usize);

/// A name in a folder.
pub type Slot = (Inode, String);

/// The files of one machine.
pub struct Disk {
    /// What programs see.
    nodes: Vec<Node>,
    /// What is synced.
    durable: Vec<Node>,
    /// The changes to each file since its last sync.
    writes: BTreeMap<Inode, Vec<Write>>,
    /// The changes to names that are not synced, oldest first. A rename sets two slots.
    namings: Vec<Vec<(Slot, Option<Inode>)>>,
}

#[derive(Debug, Clone)]
pub enum Node {
    File(File),
    Folder(BTreeMap<String, Inode>),
}

#[derive(Debug, Clone, Default)]
pub struct File {
    pub content: Content,
    pub mode: u32,
    pub modified: Duration,
}

pub enum Write {
    Bytes(usize, Vec<u8>),
    Resize(usize),
}

/// A disk at rest: its folders and files by their paths.
#[derive(Debug, Clone, Default)]
pub struct Image(pub BTreeMap<String, Option<File>>);

/// Decides what one power cut keeps.
pub struct Losses {
    random: SmallRng,
    /// The chance of each change to be kept.
    luck: f64,
    pub happened: BTreeSet<&'static str>,
}

impl Losses {
    pub fn new(random: &mut SmallRng) -> Self {
        Self {
            luck: *[0.0, 0.5, 0.9].choose(random).expect("not empty"),
            random: SmallRng::from_rng(random),
            happened: BTreeSet::new(),
        }
    }

    fn spares(&mut self) -> bool {
        self.random.random_bool(self.luck)
    }
}

impl From<&Image> for Disk {
    fn from(image: &Image) -> Self {
        let root = vec![Node::Folder(BTreeMap::new())];
        let mut disk = Self {
            nodes: root.clone(),
            durable: root,
            writes: BTreeMap::new(),
            namings: Vec::new(),
        };
        for (path, file) in &image.0 {
            disk.install(path, file.clone());
        }
        disk
    }
}

impl Disk {
    /// Puts a file or a folder in its place durably, as an installer would.
    pub fn install(&mut self, path: &str, file: Option<File>) {
        let slot = self.slot(ROOT, path).expect("its folder exists");
        if file.is_some() || self.get(&slot).is_none() {
            let inode = self.add(file.map_or(Node::Folder(BTreeMap::new()), Node::File));
            set(&mut self.nodes, &slot, Some(inode));
            set(&mut self.durable, &slot, Some(inode));
        }
    }

    /// Everything that programs see now, as in a snapshot of a virtual machine.
    pub fn image(&self) -> Image {
        image_of(&self.nodes)
    }

    pub fn after_power_cut(&self, losses: &mut Losses) -> Image {
        let mut nodes = self.durable.clone();
        let mut lost = BTreeSet::new();
        for naming in &self.namings {
            let follows_loss = naming.iter().any(|(slot, _)| lost.contains(slot));
            if follows_loss || !losses.spares() {
                lost.extend(naming.iter().map(|(slot, _)| slot));
                let is_rename = naming.len() > 1;
                losses.happened.insert(if is_rename {
                    DROPPED_RENAME
                } else {
                    DROPPED_NAME
                });
                continue;
            }
            for (slot, inode) in naming {
                set(&mut nodes, slot, *inode);
            }
        }

        for (inode, writes) in &self.writes {
            let (Node::File(file), Node::File(cached)) = (&mut nodes[inode.0], self.node(*inode))
            else {
                unreachable!("only files are written");
            };
            for write in writes {
                write.perhaps_reach(&mut file.content, losses);
            }
            if losses.spares() {
                file.modified = cached.modified;
            }
        }
        image_of(&nodes)
    }

    pub fn node(&self, inode: Inode) -> &Node {
        &self.nodes[inode.0]
    }

    /// Follows a path, which begins at `from` unless it is absolute.
    pub fn find(&self, from: Inode, path: &str) -> Result<Inode, Errno> {
        let mut at = if path.starts_with('/') { ROOT } else { from };
        for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            at = *self.list(at)?.get(name).ok_or(ENOENT)?;
        }
        Ok(at)
    }

    /// The slot of a path, whose last name need not exist.
    pub fn slot(&self, from: Inode, path: &str) -> Result<Slot, Errno> {
        let path = path.trim_end_matches('/');
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
        let folder = self.find(from, folder)?;
        self.list(folder)?;
        Ok((folder, name.to_owned()))
    }

    pub fn list(&self, folder: Inode) -> Result<&BTreeMap<String, Inode>, Errno> {
        match self.node(folder) {
            Node::Folder(names) => Ok(names),
            Node::File(_) => Err(ENOTDIR),
        }
    }

    pub fn file(&self, inode: Inode) -> Result<&File, Errno> {
        match self.node(inode) {
            Node::File(file) => Ok(file),
            Node::Folder(_) => Err(EISDIR),
        }
    }

    /// How many names something has.
    pub fn links(&self, inode: Inode) -> usize {
        let folders = (0..self.nodes.len()).filter_map(|at| self.list(Inode(at)).ok());
        let named = folders.flat_map(BTreeMap::values);
        named.filter(|other| **other == inode).count()
    }

    /// Adds something that has no name yet.
    pub fn add(&mut self, node: Node) -> Inode {
        self.durable.push(node.clone());
        self.nodes.push(node);
        Inode(self.nodes.len() - 1)
    }

    pub fn link(&mut self, slot: Slot, inode: Inode) -> Result<(), Errno> {
        if self.get(&slot).is_some() {
            return Err(EEXIST);
        }
        self.name(vec![(slot, Some(inode))]);
        Ok(())
    }

    pub fn remove(&mut self, slot: Slot, is_folder: bool) -> Result<(), Errno> {
        let inode = self.get(&slot).ok_or(ENOENT)?;
        if !is_folder {
            self.file(inode)?;
        } else if !self.list(inode)?.is_empty() {
            return Err(ENOTEMPTY);
        }
        self.name(vec![(slot, None)]);
        Ok(())
    }

    pub fn rename(&mut self, from: Slot, to: Slot) -> Result<(), Errno> {
        let inode = self.get(&from).ok_or(ENOENT)?;
        let replaced = self.get(&to).and_then(|old| self.list(old).ok());
        if replaced.is_some_and(|names| !names.is_empty()) {
            return Err(ENOTEMPTY);
        }
        self.name(vec![(from, None), (to, Some(inode))]);
        Ok(())
    }

    pub fn write(&mut self, inode: Inode, write: Write, now: Duration) -> Result<(), Errno> {
        let Node::File(file) = &mut self.nodes[inode.0] else {
            return Err(EISDIR);
        };
        match &write {
            Write::Bytes(offset, bytes) => file.content.write(*offset, bytes),
            Write::Resize(length) => file.content.resize(*length),
        }
        file.modified = now;
        self.writes.entry(inode).or_default().push(write);
        Ok(())
    }

    pub fn sync(&mut self, inode: Inode) {
        if self.file(inode).is_ok() {
            self.writes.remove(&inode);
            self.durable[inode.0] = self.node(inode).clone();
            return;
        }

        // A rename between folders takes the earlier changes to its other name along.
        let mut needed = BTreeSet::new();
        let mut synced = Vec::new();
        for at in (0..self.namings.len()).rev() {
            let mut slots = self.namings[at].iter().map(|(slot, _)| slot);
            if slots.any(|slot| slot.0 == inode || needed.contains(slot)) {
                let naming = self.namings.remove(at);
                needed.extend(naming.iter().map(|(slot, _)| slot.clone()));
                synced.push(naming);
            }
        }
        for (slot, inode) in synced.iter().rev().flatten() {
            set(&mut self.durable, slot, *inode);
        }
    }

    fn get(&self, (folder, name): &Slot) -> Option<Inode> {
        self.list(*folder).ok()?.get(name).copied()
    }

    fn name(&mut self, naming: Vec<(Slot, Option<Inode>)>) {
        for (slot, inode) in &naming {
            set(&mut self.nodes, slot, *inode);
        }
        self.namings.push(naming);
    }
}

impl Write {
    /// Applies as much of it as has reached the disk.
    fn perhaps_reach(&self, content: &mut Content, losses: &mut Losses) {
        let (mut offset, mut rest) = match self {
            Self::Bytes(offset, bytes) => (*offset, &bytes[..]),
            Self::Resize(length) if losses.spares() => return content.resize(*length),
            Self::Resize(_) => return,
        };
        let is_torn = losses.random.random_bool(0.3);
        let is_whole = losses.spares();
        let mut fates = BTreeSet::new();
        while !rest.is_empty() {
            let (sector, after) = rest.split_at(rest.len().min(SECTOR - offset % SECTOR));
            let is_kept = if is_torn { losses.spares() } else { is_whole };
            if is_kept {
                content.write(offset, sector);
            }
            fates.insert(is_kept);
            offset += sector.len();
            rest = after;
        }
        if fates.contains(&false) {
            losses.happened.insert(if fates.contains(&true) {
                TORN_WRITE
            } else {
                DROPPED_WRITE
            });
        }
    }
}

fn set(nodes: &mut [Node], (folder, name): &Slot, inode: Option<Inode>) {
    let Node::Folder(names) = &mut nodes[folder.0] else {
        unreachable!("a slot is in a folder");
    };
    match inode {
        Some(inode) => names.insert(name.clone(), inode),
        None => names.remove(name),
    };
}

fn image_of(nodes: &[Node]) -> Image {
    let mut image = Image::default();
    let mut left = vec![(String::new(), ROOT)];
    while let Some((path, inode)) = left.pop() {
        let file = match &nodes[inode.0] {
            Node::File(file) => Some(file.clone()),
            Node::Folder(names) => {
                left.extend(
                    names
                        .iter()
                        .map(|(name, inode)| (format!("{path}/{name}"), *inode)),
                );
                None
            }
        };
        if inode != ROOT {
            image.0.insert(path, file);
        }
    }
    image
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `new` beside an existing file, and renames it over that, with the given syncs.
    fn replace(syncs_file: bool, syncs_folder: bool) -> Disk {
        let mut disk = Disk::from(&Image::default());
        let mut old = File::default();
        old.content.write(0, &[1; 2 * SECTOR]);
        disk.install("/file", Some(old));

        let new = disk.add(Node::File(File::default()));
        disk.link((ROOT, "new".into()), new).unwrap();
        let write = Write::Bytes(0, vec![2; 2 * SECTOR]);
        disk.write(new, write, Duration::ZERO).unwrap();
        if syncs_file {
            disk.sync(new);
        }
        disk.rename((ROOT, "new".into()), (ROOT, "file".into()))
            .unwrap();
        if syncs_folder {
            disk.sync(ROOT);
        }
        disk
    }

    /// The first byte of each sector, after many power cuts.
    fn outcomes(disk: &Disk) -> BTreeSet<Vec<u8>> {
        let mut random = SmallRng::seed_from_u64(1);
        let outcome = |_| {
            let image = disk.after_power_cut(&mut Losses::new(&mut random));
            let content = &image.0["/file"].as_ref().unwrap().content;
            let bytes = content.written().into_iter().take(content.len());
            bytes.step_by(SECTOR).collect()
        };
        (0..500).map(outcome).collect()
    }

    #[test]
    fn only_both_syncs_make_a_replaced_file_durable() {
        assert_eq!(outcomes(&replace(true, true)), [vec![2, 2]].into());
        assert_eq!(
            outcomes(&replace(true, false)),
            [vec![1, 1], vec![2, 2]].into()
        );
        assert_eq!(
            outcomes(&replace(false, true)),
            [vec![], vec![2], vec![0, 2], vec![2, 2]].into()
        );
    }
}
