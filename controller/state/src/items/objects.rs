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
use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{Extensible, WireMessage};
use izar_tables::{EncodedTableKey, SecondaryIndexKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ItemKind, ProjectItem, ProjectItemPart};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};

/// The random name of a space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectStoreNamespaceId(pub u64);

/// The folder of one life in the object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectStoreNamespace {
    pub id: ObjectStoreNamespaceId,
    #[serde(rename = "life")]
    pub life_number: u64,
    /// The only life that may change it.
    pub owner: u64,
}

/// A model's file that is in the object store, or is being uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFileObject {
    pub hash: Hash,
    pub bytes: u64,
    pub space: ObjectStoreNamespaceId,
    /// The index of the log entry that began the upload. So a model that is removed and imported again gets another
    /// folder.
    pub began: u64,
    pub is_complete: bool,
}

/// Objects that are deleted together. Displayed as its path within a space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectStoreFolder {
    File(ProjectId, ItemId),
    Model(Hash, u64),
}

/// Work that the leader has to do in the object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectStoreTask {
    /// Moves a part that came through the log to the object store: it is from the other site, or from a tenant's
    /// backup.
    Move(ProjectId, ItemId, u16),
    Delete(ObjectStoreFolder),
    /// Deletes a folder once more, because a write may have been in flight during the first deletion. Has the time of
    /// that deletion.
    Recheck(u64, ObjectStoreFolder),
}

/// The tasks of one kind. The numbers are in the keys of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectStoreTaskKind {
    Moves = 0,
    FileDeletions = 1,
    ModelDeletions = 2,
    Rechecks = 3,
}

/// The commands about the object store. Each is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectStoreCommand {
    /// Gives this life its space, unless it has one.
    Open(ObjectStoreNamespaceId),
    /// Makes this life the owner of all spaces. The objects of the listed ones are gone.
    Adopt {
        lost: Vec<ObjectStoreNamespaceId>,
    },
    /// Stores a new part whose text is the sealed pointer to its object.
    Put(ProjectItemPart, #[serde(with = "raw_bytes")] Vec<u8>),
    /// Replaces the text of a part by such a pointer.
    Moved(ProjectItemPart, #[serde(with = "raw_bytes")] Vec<u8>),
    Done(ObjectStoreTask),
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
pub(crate) enum ObjectNamespaceOrModelFileRow {
    Space(Extensible<ObjectStoreNamespace>),
    ModelFile(Extensible<ModelFileObject>),
}

/// The site's spaces and model files in the object store.
#[derive(Debug, Default)]
pub(crate) struct ObjectStoreState {
    /// Oldest first.
    spaces: Vec<ObjectStoreNamespace>,
    model_files: BTreeMap<Hash, ModelFileObject>,
}

impl ObjectStoreTaskKind {
    fn counter_key(self) -> EncodedTableKey {
        SecondaryIndexKind::ObjectTasks.key().bytes(&[self as u8])
    }
}

impl ObjectStoreTask {
    fn queue(&self) -> ObjectStoreTaskKind {
        match self {
            Self::Move(..) => ObjectStoreTaskKind::Moves,
            Self::Delete(ObjectStoreFolder::File(..)) => ObjectStoreTaskKind::FileDeletions,
            Self::Delete(ObjectStoreFolder::Model(..)) => ObjectStoreTaskKind::ModelDeletions,
            Self::Recheck(..) => ObjectStoreTaskKind::Rechecks,
        }
    }

    fn move_part(part: &ProjectItemPart) -> Self {
        Self::Move(part.item.project.clone(), part.item.id, part.index)
    }
}

impl ObjectStoreFolder {
    pub fn of_item(item: &ProjectItem) -> Self {
        Self::File(item.project.clone(), item.id)
    }
}

impl ModelFileObject {
    pub fn folder(&self) -> ObjectStoreFolder {
        ObjectStoreFolder::Model(self.hash, self.began)
    }
}

impl ObjectStoreCommand {
    /// The sealed text that it carries, if any.
    pub(crate) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Put(_, sealed) | Self::Moved(_, sealed) => Some(sealed),
            _ => None,
        }
    }
}

impl ObjectStoreState {
    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe(&self) -> Value {
        let owners: Vec<u64> = self.spaces.iter().map(|space| space.owner).collect();
        json!({"owners": owners})
    }
}

impl ReplicatedState {
    /// Oldest first. There is none unless the site has used an object store.
    pub fn spaces(&self) -> &[ObjectStoreNamespace] {
        &self.objects.spaces
    }

    /// Where this life puts new objects.
    pub fn own_space(&self) -> Option<ObjectStoreNamespaceId> {
        let newest = self.spaces().last()?;
        (newest.life_number == self.life_number()).then_some(newest.id)
    }

    /// Whether this life may write and delete in a space.
    pub fn owns_space(&self, id: ObjectStoreNamespaceId) -> bool {
        self.spaces()
            .iter()
            .any(|space| space.id == id && space.owner == self.life_number())
    }

    /// Whether an item's content goes to the object store. A tenant with storage of its own keeps everything there.
    pub fn belongs_in_object_store(&self, item: &ProjectItem) -> bool {
        let tenant = self.config.tenants.get(&item.tenant);
        matches!(item.kind, ItemKind::File { .. })
            && tenant.is_none_or(|tenant| tenant.storage.is_none())
    }

    pub fn model_file(&self, hash: &Hash) -> Option<&ModelFileObject> {
        self.objects.model_files.get(hash)
    }

    /// What [`ObjectStoreCommand::DropModelFiles`] would drop.
    pub fn unused_model_files(&self) -> Vec<ModelFileObject> {
        let files = self.manifests().flat_map(|(_, manifest)| &manifest.files);
        let used: BTreeSet<Hash> = files.map(|file| file.hash).collect();
        let stored = self.objects.model_files.values();
        stored
            .filter(|file| !used.contains(&file.hash))
            .cloned()
            .collect()
    }

    /// Whether a folder must stay after all. An unfinished file can expire, and then arrive again.
    pub fn needs_folder(&self, folder: &ObjectStoreFolder) -> bool {
        matches!(folder, ObjectStoreFolder::File(project, id) if self.stored_item(project, *id).is_some())
    }

    /// A page of a queue. Rechecks are in the order of their times.
    pub fn object_tasks(
        &self,
        queue: ObjectStoreTaskKind,
        after: Option<&ObjectStoreTask>,
        limit: usize,
    ) -> Vec<ObjectStoreTask> {
        let mut range = EncodedTableKey::row::<ObjectStoreTask>()
            .bytes(&[queue as u8])
            .prefix_range();
        if let Some(task) = after {
            range = range.after(EncodedTableKey(rows::key(task)));
        }
        self.bulk
            .rows::<ObjectStoreTask>(range)
            .take(limit)
            .collect()
    }

    pub fn count_object_tasks(&self, queue: ObjectStoreTaskKind) -> u64 {
        self.bulk.count(&queue.counter_key())
    }

    pub(crate) fn apply_object_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &ObjectStoreCommand,
    ) -> Result<(), CommandRejection> {
        match command {
            ObjectStoreCommand::Open(_) if self.own_space().is_some() => {}
            ObjectStoreCommand::Open(id) => {
                let life_number = self.life_number();
                let space = ObjectStoreNamespace {
                    id: *id,
                    life_number,
                    owner: life_number,
                };
                journal.save(&ObjectNamespaceOrModelFileRow::Space(Extensible(
                    space.clone(),
                )));
                self.objects.spaces.push(space);
            }
            ObjectStoreCommand::Adopt { lost } => self.adopt_spaces(journal, lost),
            ObjectStoreCommand::Put(part, sealed) => {
                let result = self.put_part(journal, part, sealed);
                self.on_object_written(journal, part);
                result?;
            }
            ObjectStoreCommand::Moved(part, sealed) => {
                if self.touch_part(journal, part) {
                    journal.put_text(&part.item.tenant, part.text_id(), sealed);
                }
                self.on_object_written(journal, part);
            }
            ObjectStoreCommand::Done(task) => {
                if self.remove_object_task(journal, task)
                    && let ObjectStoreTask::Delete(folder) = task
                {
                    let at_ms = self.site_date.plausible_time(journal.proposed_at).ms();
                    self.add_object_task(journal, ObjectStoreTask::Recheck(at_ms, folder.clone()));
                }
            }
            &ObjectStoreCommand::BeginModelFile { hash, bytes } => {
                if let (Some(space), None) = (self.own_space(), self.model_file(&hash)) {
                    let file = ModelFileObject {
                        hash,
                        bytes,
                        space,
                        began: journal.index,
                        is_complete: false,
                    };
                    journal.save(&ObjectNamespaceOrModelFileRow::from(&file));
                    self.objects.model_files.insert(hash, file);
                }
            }
            ObjectStoreCommand::CompleteModelFile { hash, began } => {
                if let Some(file) = self.objects.model_files.get_mut(hash)
                    && file.began == *began
                {
                    file.is_complete = true;
                    journal.save(&ObjectNamespaceOrModelFileRow::from(&*file));
                }
            }
            ObjectStoreCommand::DropModelFiles => {
                for file in self.unused_model_files() {
                    self.objects.model_files.remove(&file.hash);
                    journal.delete(&ObjectNamespaceOrModelFileRow::from(&file));
                    self.add_object_task(journal, ObjectStoreTask::Delete(file.folder()));
                }
            }
        }
        Ok(())
    }

    /// Called for every text of a part that comes through the log. Queues its move to the object store.
    pub(super) fn on_part_arrived(&mut self, journal: &mut ApplyJournal, part: &ProjectItemPart) {
        if self.spaces().is_empty()
            || part.index == 0
            || !matches!(part.item.kind, ItemKind::File { .. })
        {
            return;
        }
        self.touch_part(journal, part);
        if self.belongs_in_object_store(&part.item) {
            self.add_object_task(journal, ObjectStoreTask::move_part(part));
        }
    }

    /// Called for every dropped item. Queues the deletion of a file's folder.
    pub(super) fn on_item_dropped(&mut self, journal: &mut ApplyJournal, item: &ProjectItem) {
        if !self.spaces().is_empty() && matches!(item.kind, ItemKind::File { .. }) {
            self.add_object_task(
                journal,
                ObjectStoreTask::Delete(ObjectStoreFolder::of_item(item)),
            );
        }
    }

    /// Changes the row of a part whose text is replaced, or incremental backups would keep the old pointer.
    /// Returns whether there is such a part.
    fn touch_part(&mut self, journal: &mut ApplyJournal, part: &ProjectItemPart) -> bool {
        let Some(mut stored) = self.part(&part.item.project, part.item.id, part.index) else {
            return false;
        };
        // The expiry of an unfinished item is indexed by these times.
        if self.item(&part.item.project, part.item.id).is_some() {
            stored.at_ms = self
                .site_date
                .deadline_base_ms(journal)
                .max(stored.at_ms + 1);
            self.bulk.save(journal, &stored);
        }
        true
    }

    /// Ends the move of a part. Its item may have been dropped while the object was being written.
    fn on_object_written(&mut self, journal: &mut ApplyJournal, part: &ProjectItemPart) {
        self.remove_object_task(journal, &ObjectStoreTask::move_part(part));
        if !self.needs_folder(&ObjectStoreFolder::of_item(&part.item)) {
            self.on_item_dropped(journal, &part.item);
        }
    }

    fn adopt_spaces(&mut self, journal: &mut ApplyJournal, lost: &[ObjectStoreNamespaceId]) {
        for space in &mut self.objects.spaces {
            space.owner = self.head.life_number;
            journal.save(&ObjectNamespaceOrModelFileRow::Space(Extensible(
                space.clone(),
            )));
        }
        let files = self.objects.model_files.values_mut();
        for file in files.filter(|file| lost.contains(&file.space)) {
            file.is_complete = false;
            journal.save(&ObjectNamespaceOrModelFileRow::from(&*file));
        }
    }

    fn add_object_task(&mut self, journal: &mut ApplyJournal, task: ObjectStoreTask) {
        if !self.bulk.has(&EncodedTableKey(rows::key(&task))) {
            self.bulk.save(journal, &task);
            self.bulk.add_to_counter(task.queue().counter_key(), 1);
        }
    }

    /// Returns whether there was such a task.
    fn remove_object_task(&mut self, journal: &mut ApplyJournal, task: &ObjectStoreTask) -> bool {
        let exists = self.bulk.has(&EncodedTableKey(rows::key(task)));
        if exists {
            self.bulk.delete(journal, task);
            self.bulk.add_to_counter(task.queue().counter_key(), -1);
        }
        exists
    }
}

impl fmt::Display for ObjectStoreNamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for ObjectStoreFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(_, id) => write!(f, "files/{id}"),
            Self::Model(hash, began) => write!(f, "models/{hash}-{began}"),
        }
    }
}

impl From<&ModelFileObject> for ObjectNamespaceOrModelFileRow {
    fn from(file: &ModelFileObject) -> Self {
        Self::ModelFile(Extensible(file.clone()))
    }
}

impl WireMessage for ObjectNamespaceOrModelFileRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 44;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ObjectNamespaceOrModelFileRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::Space(space) => [&[0_u8][..], &space.life_number.to_be_bytes()].concat(),
            Self::ModelFile(file) => [&[1_u8][..], &file.hash.0].concat(),
        }
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for space in state.spaces() {
            visit(&Self::Space(Extensible(space.clone())));
        }
        for file in state.objects.model_files.values() {
            visit(&file.into());
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        match self {
            Self::Space(Extensible(space)) => state.objects.spaces.push(space),
            Self::ModelFile(Extensible(file)) => {
                state.objects.model_files.insert(file.hash, file);
            }
        }
        Ok(())
    }
}

impl WireMessage for ObjectStoreTask {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 45;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ObjectStoreTask {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let name = match self {
            Self::Move(_, item, index) => format!("{item}{index:04x}"),
            Self::Delete(folder) => format!("{folder}/"),
            Self::Recheck(at_ms, folder) => format!("{at_ms:016x}{folder}/"),
        };
        [&[self.queue() as u8], name.as_bytes()].concat()
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.bulk.add_to_counter(self.queue().counter_key(), 1);
        Ok(())
    }
}
