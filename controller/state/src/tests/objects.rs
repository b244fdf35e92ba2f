//! Objects: every way in which a file goes orders a deletion, and only an owner may delete.

use super::items::part;
use super::*;
use crate::base::journal::ApplyJournal;
use crate::items::objects::{
    ObjectStoreCommand, ObjectStoreFolder, ObjectStoreNamespaceId, ObjectStoreTask,
    ObjectStoreTaskKind,
};
use crate::items::{ItemCommand as Items, ItemKind, ProjectItemPart};

fn file(index: u16) -> ProjectItemPart {
    part(
        1,
        ItemKind::File {
            digest: Hash([1; 32]),
        },
        &[],
        (index, 2),
    )
}

fn order(state: &mut ReplicatedState, command: ObjectStoreCommand) {
    check(state, Command::Objects(command), Ok(()));
}

/// A site with a space, and the label of a file.
fn uploading() -> ReplicatedState {
    let mut state = state();
    order(
        &mut state,
        ObjectStoreCommand::Open(ObjectStoreNamespaceId(7)),
    );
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
    let mut journal = ApplyJournal::new(
        state.applied_index + 1,
        Hlc::from_ms(25 * 3_600_000),
        state.latest_change_time(),
    );
    state.expire(&mut journal);
    let rows = state.rows().map(|row| row.value);
    let mut state = ReplicatedState::from_rows(name("east"), state.applied_index, rows).unwrap();

    let folder = ObjectStoreFolder::of_item(&file(0).item);
    let deletion = ObjectStoreTask::Delete(folder.clone());
    assert_eq!(
        state.object_tasks(ObjectStoreTaskKind::FileDeletions, None, 9),
        std::slice::from_ref(&deletion)
    );
    assert_eq!(
        state.object_tasks(ObjectStoreTaskKind::FileDeletions, Some(&deletion), 9),
        []
    );
    for _ in 0..2 {
        order(&mut state, ObjectStoreCommand::Done(deletion.clone()));
    }
    assert_eq!(
        state.count_object_tasks(ObjectStoreTaskKind::FileDeletions),
        0
    );
    assert_eq!(state.count_object_tasks(ObjectStoreTaskKind::Rechecks), 1);

    // It was not erased, so it may come again.
    assert!(!state.needs_folder(&folder));
    check(
        &mut state,
        Command::Items(Items::Import(file(1), vec![1])),
        Ok(()),
    );
    assert!(state.needs_folder(&folder));
    assert_eq!(state.count_object_tasks(ObjectStoreTaskKind::Moves), 1);
}

#[test]
fn an_object_that_is_written_after_its_erasure_is_deleted_again() {
    for late in [
        ObjectStoreCommand::Put(file(1), vec![2]),
        ObjectStoreCommand::Moved(file(1), vec![2]),
    ] {
        let mut state = uploading();
        order(&mut state, ObjectStoreCommand::Put(file(1), vec![2]));
        assert_eq!(state.count_object_tasks(ObjectStoreTaskKind::Moves), 0);
        let (project, item) = file(0).item.qualified_id();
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
            ObjectStoreCommand::Done(ObjectStoreTask::Delete(ObjectStoreFolder::of_item(
                &file(0).item,
            ))),
        );
        assert_eq!(
            state.count_object_tasks(ObjectStoreTaskKind::FileDeletions),
            0
        );

        assert_eq!(
            apply(&mut state, vec![Command::Objects(late)]).text_changes,
            []
        );
        assert_eq!(
            state.count_object_tasks(ObjectStoreTaskKind::FileDeletions),
            1
        );
    }
}

#[test]
fn every_restore_gives_up_all_spaces_until_they_are_adopted() {
    let mut state = uploading();
    for life_number in [2, 3] {
        state.begin_life(life_number);
        assert_eq!(
            (
                state.own_space(),
                state.owns_space(ObjectStoreNamespaceId(7))
            ),
            (None, false)
        );
        let mut journal = ApplyJournal::new(
            state.applied_index + 1,
            state.latest_change_time(),
            state.latest_change_time(),
        );
        for command in [
            ObjectStoreCommand::Open(ObjectStoreNamespaceId(life_number)),
            ObjectStoreCommand::Open(ObjectStoreNamespaceId(9)),
            ObjectStoreCommand::Adopt { lost: Vec::new() },
        ] {
            state.apply_object_command(&mut journal, &command).unwrap();
        }
        assert_eq!(
            (
                state.own_space(),
                state.owns_space(ObjectStoreNamespaceId(7))
            ),
            (Some(ObjectStoreNamespaceId(life_number)), true)
        );
    }
}

#[test]
fn a_model_file_that_comes_back_is_not_completed_by_the_move_of_the_dropped_one() {
    let mut state = uploading();
    let hash = Hash([5; 32]);
    order(
        &mut state,
        ObjectStoreCommand::BeginModelFile { hash, bytes: 1 },
    );
    let first = state.model_file(&hash).unwrap().clone();
    order(&mut state, ObjectStoreCommand::DropModelFiles);
    order(
        &mut state,
        ObjectStoreCommand::BeginModelFile { hash, bytes: 1 },
    );
    order(
        &mut state,
        ObjectStoreCommand::CompleteModelFile {
            hash,
            began: first.began,
        },
    );

    let second = state.model_file(&hash).unwrap();
    assert!(!second.is_complete && second.folder() != first.folder());
    assert_eq!(
        state.object_tasks(ObjectStoreTaskKind::ModelDeletions, None, 9),
        [ObjectStoreTask::Delete(first.folder())]
    );
}

#[test]
fn a_replaced_pointer_changes_its_row_for_incremental_backups() {
    let mut state = uploading();
    order(&mut state, ObjectStoreCommand::Put(file(1), vec![2]));
    let (project, id) = file(1).item.qualified_id();
    for command in [
        Command::Items(Items::Import(file(1), vec![3])),
        Command::Objects(ObjectStoreCommand::Moved(file(1), vec![4])),
    ] {
        let before = state.part(&project, id, 1).unwrap();
        assert_eq!(apply(&mut state, vec![command]).text_changes.len(), 1);
        assert_ne!(state.part(&project, id, 1).unwrap(), before);
    }
}
