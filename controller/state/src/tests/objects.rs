//! Objects: every way in which a file goes orders a deletion, and only an owner may delete.

use super::items::part;
use super::*;
use crate::base::journal::Step;
use crate::items::objects::{Folder, Order, Queue, SpaceId, Task};
use crate::items::{Kind, Order as Items, Part};

fn file(index: u16) -> Part {
    part(
        1,
        Kind::File {
            digest: Hash([1; 32]),
        },
        &[],
        (index, 2),
    )
}

fn order(state: &mut State, order: Order) {
    check(state, Command::Objects(order), Ok(()));
}

/// A site with a space, and the label of a file.
fn uploading() -> State {
    let mut state = state();
    order(&mut state, Order::Open(SpaceId(7)));
    check(
        &mut state,
        Command::Items(Items::Put(file(0), vec![1])),
        Ok(()),
    );
    state
}

#[test]
fn an_upload_whose_controller_died_is_deleted_twice_once_it_expires() {
    let mut state = uploading();
    let mut step = Step::new(
        state.applied + 1,
        Hlc::from_ms(25 * 3_600_000),
        state.latest(),
    );
    state.expire(&mut step);
    let rows = state.rows().map(|row| row.value);
    let mut state = State::from_rows(name("east"), state.applied, rows).unwrap();

    let folder = Folder::of(&file(0).item);
    let deletion = Task::Delete(folder.clone());
    assert_eq!(
        state.object_tasks(Queue::FileDeletions, None, 9),
        std::slice::from_ref(&deletion)
    );
    assert_eq!(
        state.object_tasks(Queue::FileDeletions, Some(&deletion), 9),
        []
    );
    for _ in 0..2 {
        order(&mut state, Order::Done(deletion.clone()));
    }
    assert_eq!(state.count_object_tasks(Queue::FileDeletions), 0);
    assert_eq!(state.count_object_tasks(Queue::Rechecks), 1);

    // It was not erased, so it may come again.
    assert!(!state.needs_folder(&folder));
    check(
        &mut state,
        Command::Items(Items::Import(file(1), vec![1])),
        Ok(()),
    );
    assert!(state.needs_folder(&folder));
    assert_eq!(state.count_object_tasks(Queue::Moves), 1);
}

#[test]
fn an_object_that_is_written_after_its_erasure_is_deleted_again() {
    for late in [Order::Put(file(1), vec![2]), Order::Moved(file(1), vec![2])] {
        let mut state = uploading();
        order(&mut state, Order::Put(file(1), vec![2]));
        assert_eq!(state.count_object_tasks(Queue::Moves), 0);
        let (project, item) = file(0).item.name();
        check(
            &mut state,
            Command::Items(Items::Remove {
                key: name("k"),
                project,
                item,
            }),
            Ok(()),
        );
        order(
            &mut state,
            Order::Done(Task::Delete(Folder::of(&file(0).item))),
        );
        assert_eq!(state.count_object_tasks(Queue::FileDeletions), 0);

        assert_eq!(apply(&mut state, vec![Command::Objects(late)]).texts, []);
        assert_eq!(state.count_object_tasks(Queue::FileDeletions), 1);
    }
}

#[test]
fn every_restore_gives_up_all_spaces_until_they_are_adopted() {
    let mut state = uploading();
    for life in [2, 3] {
        state.begin_life(life);
        assert_eq!(
            (state.own_space(), state.owns_space(SpaceId(7))),
            (None, false)
        );
        let mut step = Step::new(state.applied + 1, state.latest(), state.latest());
        for order in [
            Order::Open(SpaceId(life)),
            Order::Open(SpaceId(9)),
            Order::Adopt { lost: Vec::new() },
        ] {
            state.change_objects(&mut step, &order).unwrap();
        }
        assert_eq!(
            (state.own_space(), state.owns_space(SpaceId(7))),
            (Some(SpaceId(life)), true)
        );
    }
}

#[test]
fn a_model_file_that_comes_back_is_not_completed_by_the_move_of_the_dropped_one() {
    let mut state = uploading();
    let hash = Hash([5; 32]);
    order(&mut state, Order::BeginModelFile { hash, bytes: 1 });
    let first = state.model_file(&hash).unwrap().clone();
    order(&mut state, Order::DropModelFiles);
    order(&mut state, Order::BeginModelFile { hash, bytes: 1 });
    order(
        &mut state,
        Order::CompleteModelFile {
            hash,
            began: first.began,
        },
    );

    let second = state.model_file(&hash).unwrap();
    assert!(!second.is_complete && second.folder() != first.folder());
    assert_eq!(
        state.object_tasks(Queue::ModelDeletions, None, 9),
        [Task::Delete(first.folder())]
    );
}

#[test]
fn a_replaced_pointer_changes_its_row_for_incremental_backups() {
    let mut state = uploading();
    order(&mut state, Order::Put(file(1), vec![2]));
    let (project, id) = file(1).item.name();
    for command in [
        Command::Items(Items::Import(file(1), vec![3])),
        Command::Objects(Order::Moved(file(1), vec![4])),
    ] {
        let before = state.part(&project, id, 1).unwrap();
        assert_eq!(apply(&mut state, vec![command]).texts.len(), 1);
        assert_ne!(state.part(&project, id, 1).unwrap(), before);
    }
}
