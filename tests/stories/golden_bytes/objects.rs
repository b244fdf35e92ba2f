//! The commands and rows of the object store.

use izar_common::id::Hash;
use izar_state::base::rows::Row;
use izar_state::command::Command;
use izar_state::items::objects::{Folder, Order, SpaceId, Task};
use izar_state::{State, fixture, items};

use super::commands::item_commands;
use super::samples::name;

pub fn label(order: &Order) -> &'static str {
    match order {
        Order::Open(_) => "objects-open",
        Order::Adopt { .. } => "objects-adopt",
        Order::Put(..) => "objects-put",
        Order::Moved(..) => "objects-moved",
        Order::Done(Task::Move(..)) => "objects-done-move",
        Order::Done(Task::Delete(_)) => "objects-done-delete",
        Order::Done(Task::Recheck(..)) => "objects-done-recheck",
        Order::BeginModelFile { .. } => "objects-begin-model-file",
        Order::CompleteModelFile { .. } => "objects-complete-model-file",
        Order::DropModelFiles => "objects-drop-model-files",
    }
}

pub fn commands() -> [Command; 10] {
    let [Command::Items(items::Order::Put(part, _)), ..] = item_commands() else {
        unreachable!("the first one stores a part")
    };
    let hash = Hash([5; 32]);
    [
        Order::Open(SpaceId(7)),
        Order::BeginModelFile { hash, bytes: 9 },
        Order::DropModelFiles,
        Order::CompleteModelFile { hash, began: 1 },
        Order::Adopt {
            lost: vec![SpaceId(7)],
        },
        Order::Done(Task::Move(name("default"), part.item.id, 1)),
        Order::Done(Task::Delete(Folder::of(&part.item))),
        Order::Done(Task::Recheck(3, Folder::Model(hash, 1))),
        Order::Put(part.clone(), vec![9]),
        Order::Moved(part, vec![9]),
    ]
    .map(Command::Objects)
}

/// The rows of a state with a space, a model's file and a task.
pub fn rows() -> Vec<Row> {
    let mut state = State::new(name("east"));
    let [open, begin, drop, ..] = commands();
    fixture::apply(&mut state, vec![open, begin.clone(), drop]);
    fixture::apply(&mut state, vec![begin]);
    state.rows().collect()
}
