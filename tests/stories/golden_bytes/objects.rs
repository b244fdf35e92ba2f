//! The commands and rows of the object store.

use izar_common::id::Hash;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::items::objects::{
    ObjectStoreCommand, ObjectStoreFolder, ObjectStoreNamespaceId, ObjectStoreTask,
};
use izar_state::{ReplicatedState, fixture, items};

use super::commands::item_commands;
use super::samples::name;

pub fn label(command: &ObjectStoreCommand) -> &'static str {
    match command {
        ObjectStoreCommand::Open(_) => "objects-open",
        ObjectStoreCommand::Adopt { .. } => "objects-adopt",
        ObjectStoreCommand::Put(..) => "objects-put",
        ObjectStoreCommand::Moved(..) => "objects-moved",
        ObjectStoreCommand::Done(ObjectStoreTask::Move(..)) => "objects-done-move",
        ObjectStoreCommand::Done(ObjectStoreTask::Delete(_)) => "objects-done-delete",
        ObjectStoreCommand::Done(ObjectStoreTask::Recheck(..)) => "objects-done-recheck",
        ObjectStoreCommand::BeginModelFile { .. } => "objects-begin-model-file",
        ObjectStoreCommand::CompleteModelFile { .. } => "objects-complete-model-file",
        ObjectStoreCommand::DropModelFiles => "objects-drop-model-files",
    }
}

pub fn commands() -> [Command; 10] {
    let [Command::Items(items::ItemCommand::Put(part, _)), ..] = item_commands() else {
        unreachable!("the first one stores a part")
    };
    let hash = Hash([5; 32]);
    [
        ObjectStoreCommand::Open(ObjectStoreNamespaceId(7)),
        ObjectStoreCommand::BeginModelFile { hash, bytes: 9 },
        ObjectStoreCommand::DropModelFiles,
        ObjectStoreCommand::CompleteModelFile { hash, began: 1 },
        ObjectStoreCommand::Adopt {
            lost: vec![ObjectStoreNamespaceId(7)],
        },
        ObjectStoreCommand::Done(ObjectStoreTask::Move(name("default"), part.item.id, 1)),
        ObjectStoreCommand::Done(ObjectStoreTask::Delete(ObjectStoreFolder::of_item(
            &part.item,
        ))),
        ObjectStoreCommand::Done(ObjectStoreTask::Recheck(
            3,
            ObjectStoreFolder::Model(hash, 1),
        )),
        ObjectStoreCommand::Put(part.clone(), vec![9]),
        ObjectStoreCommand::Moved(part, vec![9]),
    ]
    .map(Command::Objects)
}

/// The rows of a state with a space, a model's file and a task.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    let [open, begin, drop, ..] = commands();
    fixture::apply(&mut state, vec![open, begin.clone(), drop]);
    fixture::apply(&mut state, vec![begin]);
    state.rows().collect()
}
