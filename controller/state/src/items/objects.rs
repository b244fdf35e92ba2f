//! What a site has in its object store, and what remains to be done there. The other site sees none of it.
//!
//! Each life of a site writes only into its own *space*, a folder with a random name. A restored site
//! reads the spaces of earlier lives, but deletes nothing there until an operator adopts them: the
//! original may still be running. Nothing is ever deleted for being unknown.
//!
//! Uploaded files need no rows here. A file's label is committed before its first object is written, so
//! dropping the item, whole or not, is what orders the deletion of its folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use izar_common::id::{Hash, ItemId, ProjectId};
use izar_common::wire::peer::raw;
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Item, Kind, Part};
use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};
use crate::bulk::{Index, Key};

/// The random name of a space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceId(pub u64);

/// The folder of one life.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub id: SpaceId,
    pub life: u64,
    /// The only life that may change it.
    pub owner: u64,
}

/// A model's file that is in the store, or on its way there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    pub hash: Hash,
    pub bytes: u64,
    pub space: SpaceId,
    /// The entry that began it. So a model that is removed and imported again gets another folder.
    pub began: u64,
    pub is_complete: bool,
}

/// Objects that are deleted together. Displayed as its path within a space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Folder {
    File(ProjectId, ItemId),
    Model(Hash, u64),
}

/// Work that the leader has to do in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Moves a part that came through the log: from the other site, or from a tenant's backup.
    Move(ProjectId, ItemId, u16),
    Delete(Folder),
    /// Deletes once more, because a write may have been on its way at this time of the first deletion.
    Recheck(u64, Folder),
}

/// The tasks of one kind. The numbers are in the keys of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    Moves = 0,
    FileDeletions = 1,
    ModelDeletions = 2,
    Rechecks = 3,
}

/// The commands about objects. Each can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Gives this life its space, unless it has one.
    Open(SpaceId),
    /// Makes this life the owner of all spaces. The objects of the listed ones are gone.
    Adopt {
        lost: Vec<SpaceId>,
    },
    /// Stores a new part whose text is the sealed pointer to its object.
    Put(Part, #[serde(with = "raw")] Vec<u8>),
    /// Replaces the text of a part by such a pointer.
    Moved(Part, #[serde(with = "raw")] Vec<u8>),
    Done(Task),
    BeginModelFile {
        hash: Hash,
        bytes: u64,
    },
    CompleteModelFile {
        hash: Hash,
        began: u64,
    },
    /// Orders the deletion of the files that no model has any more.
    DropModelFiles,
}

/// The row of a space or of a model's file.
#[derive(Serialize, Deserialize)]
pub(crate) enum Stored {
    Space(Tagged<Space>),
    ModelFile(Tagged<ModelFile>),
}

#[derive(Debug, Default)]
pub(crate) struct Objects {
    /// Oldest first.
    spaces: Vec<Space>,
    model_files: BTreeMap<Hash, ModelFile>,
}

impl Queue {
    fn counter(self) -> Key {
        Index::ObjectTasks.key().bytes(&[self as u8])
    }
}

impl Task {
    fn queue(&self) -> Queue {
        match self {
            Self::Move(..) => Queue::Moves,
            Self::Delete(Folder::File(..)) => Queue::FileDeletions,
            Self::Delete(Folder::Model(..)) => Queue::ModelDeletions,
            Self::Recheck(..) => Queue::Rechecks,
        }
    }

    fn moving(part: &Part) -> Self {
        Self::Move(part.item.project.clone(), part.item.id, part.index)
    }
}

impl Folder {
    pub fn of(item: &Item) -> Self {
        Self::File(item.project.clone(), item.id)
    }
}

impl ModelFile {
    pub fn folder(&self) -> Folder {
        Folder::Model(self.hash, self.began)
    }
}

impl Order {
    /// The sealed text that it carries, if any.
    pub(crate) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Put(_, sealed) | Self::Moved(_, sealed) => Some(sealed),
            _ => None,
        }
    }
}

impl Objects {
    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe(&self) -> Value {
        let owners: Vec<u64> = self.spaces.iter().map(|space| space.owner).collect();
        json!({"owners": owners})
    }
}

impl State {
    /// Oldest first. There is none unless the site has used an object store.
    pub fn spaces(&self) -> &[Space] {
        &self.objects.spaces
    }

    /// Where this life puts new objects.
    pub fn own_space(&self) -> Option<SpaceId> {
        let newest = self.spaces().last()?;
        (newest.life == self.incarnation()).then_some(newest.id)
    }

    /// Whether this life may write and delete in a space.
    pub fn owns_space(&self, id: SpaceId) -> bool {
        self.spaces()
            .iter()
            .any(|space| space.id == id && space.owner == self.incarnation())
    }

    /// Whether an item's content goes to the store. A tenant with storage of its own keeps everything there.
    pub fn belongs_in_store(&self, item: &Item) -> bool {
        let tenant = self.config.tenants.get(&item.tenant);
        matches!(item.kind, Kind::File { .. })
            && tenant.is_none_or(|tenant| tenant.storage.is_none())
    }

    pub fn model_file(&self, hash: &Hash) -> Option<&ModelFile> {
        self.objects.model_files.get(hash)
    }

    /// What [`Order::DropModelFiles`] would drop.
    pub fn unused_model_files(&self) -> Vec<ModelFile> {
        let files = self.manifests().flat_map(|(_, manifest)| &manifest.files);
        let used: BTreeSet<Hash> = files.map(|file| file.hash).collect();
        let stored = self.objects.model_files.values();
        stored
            .filter(|file| !used.contains(&file.hash))
            .cloned()
            .collect()
    }

    /// Whether a folder must stay after all. An unfinished file can expire, and then arrive again.
    pub fn needs_folder(&self, folder: &Folder) -> bool {
        matches!(folder, Folder::File(project, id) if self.stored_item(project, *id).is_some())
    }

    /// A page of a queue. Rechecks are in the order of their times.
    pub fn object_tasks(&self, queue: Queue, after: Option<&Task>, limit: usize) -> Vec<Task> {
        let mut span = Key::row::<Task>().bytes(&[queue as u8]).all();
        if let Some(task) = after {
            span = span.after(Key(rows::key(task)));
        }
        self.bulk.rows::<Task>(span).take(limit).collect()
    }

    pub fn count_object_tasks(&self, queue: Queue) -> u64 {
        self.bulk.count(&queue.counter())
    }

    pub(crate) fn change_objects(
        &mut self,
        step: &mut Step,
        order: &Order,
    ) -> Result<(), Rejection> {
        match order {
            Order::Open(_) if self.own_space().is_some() => {}
            Order::Open(id) => {
                let life = self.incarnation();
                let space = Space {
                    id: *id,
                    life,
                    owner: life,
                };
                step.save(&Stored::Space(Tagged(space.clone())));
                self.objects.spaces.push(space);
            }
            Order::Adopt { lost } => self.adopt_spaces(step, lost),
            Order::Put(part, sealed) => {
                let stored = self.put_part(step, part, sealed);
                self.note_written(step, part);
                stored?;
            }
            Order::Moved(part, sealed) => {
                if self.touch_part(step, part) {
                    step.put_text(&part.item.tenant, part.text(), sealed);
                }
                self.note_written(step, part);
            }
            Order::Done(task) => {
                if self.remove_task(step, task)
                    && let Task::Delete(folder) = task
                {
                    let at_ms = self.ageing.plausible(step.at).ms();
                    self.add_task(step, Task::Recheck(at_ms, folder.clone()));
                }
            }
            &Order::BeginModelFile { hash, bytes } => {
                if let (Some(space), None) = (self.own_space(), self.model_file(&hash)) {
                    let file = ModelFile {
                        hash,
                        bytes,
                        space,
                        began: step.index,
                        is_complete: false,
                    };
                    step.save(&Stored::from(&file));
                    self.objects.model_files.insert(hash, file);
                }
            }
            Order::CompleteModelFile { hash, began } => {
                if let Some(file) = self.objects.model_files.get_mut(hash)
                    && file.began == *began
                {
                    file.is_complete = true;
                    step.save(&Stored::from(&*file));
                }
            }
            Order::DropModelFiles => {
                for file in self.unused_model_files() {
                    self.objects.model_files.remove(&file.hash);
                    step.delete(&Stored::from(&file));
                    self.add_task(step, Task::Delete(file.folder()));
                }
            }
        }
        Ok(())
    }

    /// Follows every text of a part that comes through the log.
    pub(super) fn note_arrived(&mut self, step: &mut Step, part: &Part) {
        if self.spaces().is_empty()
            || part.index == 0
            || !matches!(part.item.kind, Kind::File { .. })
        {
            return;
        }
        self.touch_part(step, part);
        if self.belongs_in_store(&part.item) {
            self.add_task(step, Task::moving(part));
        }
    }

    /// Follows every drop of an item.
    pub(super) fn note_dropped(&mut self, step: &mut Step, item: &Item) {
        if !self.spaces().is_empty() && matches!(item.kind, Kind::File { .. }) {
            self.add_task(step, Task::Delete(Folder::of(item)));
        }
    }

    /// Changes the row of a part whose text is replaced, or incremental backups would keep the old pointer.
    /// Returns whether there is such a part.
    fn touch_part(&mut self, step: &mut Step, part: &Part) -> bool {
        let Some(mut stored) = self.part(&part.item.project, part.item.id, part.index) else {
            return false;
        };
        // The expiry of an unfinished item is indexed by these times.
        if self.item(&part.item.project, part.item.id).is_some() {
            stored.at_ms = self.ageing.stamp_ms(step).max(stored.at_ms + 1);
            self.bulk.save(step, &stored);
        }
        true
    }

    /// The item may have been dropped while its object was being written.
    fn note_written(&mut self, step: &mut Step, part: &Part) {
        self.remove_task(step, &Task::moving(part));
        if !self.needs_folder(&Folder::of(&part.item)) {
            self.note_dropped(step, &part.item);
        }
    }

    fn adopt_spaces(&mut self, step: &mut Step, lost: &[SpaceId]) {
        for space in &mut self.objects.spaces {
            space.owner = self.head.incarnation;
            step.save(&Stored::Space(Tagged(space.clone())));
        }
        let files = self.objects.model_files.values_mut();
        for file in files.filter(|file| lost.contains(&file.space)) {
            file.is_complete = false;
            step.save(&Stored::from(&*file));
        }
    }

    fn add_task(&mut self, step: &mut Step, task: Task) {
        if !self.bulk.has(&Key(rows::key(&task))) {
            self.bulk.save(step, &task);
            self.bulk.add(task.queue().counter(), 1);
        }
    }

    /// Returns whether there was such a task.
    fn remove_task(&mut self, step: &mut Step, task: &Task) -> bool {
        let exists = self.bulk.has(&Key(rows::key(task)));
        if exists {
            self.bulk.delete(step, task);
            self.bulk.add(task.queue().counter(), -1);
        }
        exists
    }
}

impl fmt::Display for SpaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(_, id) => write!(f, "files/{id}"),
            Self::Model(hash, began) => write!(f, "models/{hash}-{began}"),
        }
    }
}

impl From<&ModelFile> for Stored {
    fn from(file: &ModelFile) -> Self {
        Self::ModelFile(Tagged(file.clone()))
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 44;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::Space(space) => [&[0_u8][..], &space.life.to_be_bytes()].concat(),
            Self::ModelFile(file) => [&[1_u8][..], &file.hash.0].concat(),
        }
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for space in state.spaces() {
            visit(&Self::Space(Tagged(space.clone())));
        }
        for file in state.objects.model_files.values() {
            visit(&file.into());
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        match self {
            Self::Space(Tagged(space)) => state.objects.spaces.push(space),
            Self::ModelFile(Tagged(file)) => {
                state.objects.model_files.insert(file.hash, file);
            }
        }
        Ok(())
    }
}

impl Wire for Task {
    const TYPE: u16 = rows::FIRST_TYPE + 45;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Task {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let name = match self {
            Self::Move(_, item, index) => format!("{item}{index:04x}"),
            Self::Delete(folder) => format!("{folder}/"),
            Self::Recheck(at_ms, folder) => format!("{at_ms:016x}{folder}/"),
        };
        [&[self.queue() as u8], name.as_bytes()].concat()
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.bulk.add(self.queue().counter(), 1);
        Ok(())
    }
}
