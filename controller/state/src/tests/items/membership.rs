//! A file that was in a knowledge base stays known as such, however it has left.

use izar_common::wire::level;
use rand::prelude::*;

use super::{FILE, id, put, remove, visible};
use crate::ReplicatedState;
use crate::command::Command;
use crate::fixture::{apply, name};
use crate::items::knowledge_bases::KnowledgeBaseMembership::{self, Current, Former, Never};
use crate::items::{ItemCommand, ItemKind, PaginationWindow};
use crate::tests::state;

const STORE: u128 = 1;
const OLD_FILE: u128 = 10;
const NEW_FILE: u128 = 20;
const NEW_DOCUMENT: u128 = 21;
const OTHER_FILE: u128 = 30;

/// Each removal, with the files that it takes out of the knowledge base and leaves behind.
const REMOVALS: [(u128, &[u128]); 3] = [
    (STORE, &[OLD_FILE, NEW_FILE]),
    (NEW_DOCUMENT, &[OLD_FILE, NEW_FILE]),
    (NEW_FILE, &[OLD_FILE]),
];

fn empty_state() -> ReplicatedState {
    let mut state = state();
    state.head.level = level::FEATURE_LEVEL_5;
    state
}

/// Two versions of a document, stored without marks.
fn with_two_versions() -> ReplicatedState {
    let mut state = empty_state();
    let replacement = [STORE, OLD_FILE, 11, NEW_FILE, NEW_DOCUMENT];
    let commands = vec![
        put(STORE, ItemKind::Store, &[]),
        put(OLD_FILE, FILE, &[]),
        put(11, ItemKind::Document, &[STORE, OLD_FILE]),
        put(NEW_FILE, FILE, &[]),
        put(NEW_DOCUMENT, ItemKind::Document, &[STORE, NEW_FILE]),
        put(22, ItemKind::Passages, &[STORE, NEW_FILE, NEW_DOCUMENT]),
        put(23, ItemKind::Replacement, &replacement),
        put(OTHER_FILE, FILE, &[]),
    ];
    apply(&mut state, commands);
    state
}

fn mark(file: u128) -> Command {
    put(file + 9, ItemKind::KnowledgeBaseMark, &[file])
}

fn membership(state: &ReplicatedState, file: u128) -> KnowledgeBaseMembership {
    state.knowledge_base_membership(&state.item(&name("default"), id(file)).unwrap())
}

#[test]
fn the_files_that_a_removal_would_leave_without_a_mark_are_known() {
    for (removed, expected) in REMOVALS {
        let mut state = with_two_versions();
        let unmarked = |state: &ReplicatedState| {
            let files = state.unmarked_files_left_by(&name("default"), id(removed));
            Vec::from_iter(files.iter().map(|file| file.0.0))
        };
        assert_eq!(membership(&state, OLD_FILE), Current);
        assert_eq!(unmarked(&state), expected);

        apply(&mut state, vec![mark(OLD_FILE), mark(NEW_FILE)]);
        assert!(unmarked(&state).is_empty());
    }
}

#[test]
fn the_pages_of_unmarked_files_have_each_file_that_only_its_document_protects() {
    let mut state = with_two_versions();
    // These fill a page that has no such file.
    apply(
        &mut state,
        Vec::from_iter((40..44).map(|file| put(file, FILE, &[]))),
    );
    let unmarked = |state: &ReplicatedState| {
        let mut window = PaginationWindow {
            is_descending: true,
            ..PaginationWindow::default()
        };
        let pages = std::iter::from_fn(|| state.next_unmarked_files(&name("default"), &mut window));
        Vec::from_iter(pages.flatten())
    };
    assert_eq!(unmarked(&state), [id(NEW_FILE), id(OLD_FILE)]);

    apply(&mut state, vec![mark(NEW_FILE)]);
    assert_eq!(unmarked(&state), [id(OLD_FILE)]);
}

#[test]
fn a_mark_outlasts_every_removal_and_a_backup_and_goes_with_its_file() {
    for (seed, (removed, left)) in (0..30).zip(REMOVALS.into_iter().cycle()) {
        let mut state = with_two_versions();
        apply(&mut state, vec![mark(OLD_FILE), mark(NEW_FILE)]);
        apply(&mut state, vec![remove(removed)]);

        let mut backup = Vec::from_iter(state.exported_parts());
        backup.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut restored = empty_state();
        for part in backup {
            let import = Command::Items(ItemCommand::Import(part, vec![1]));
            apply(&mut restored, vec![import]);
        }
        for state in [&state, &restored] {
            for file in left {
                assert_eq!(membership(state, *file), Former, "seed {seed}");
            }
            assert_eq!(membership(state, OTHER_FILE), Never);
        }

        apply(&mut state, vec![remove(OLD_FILE)]);
        assert!(!visible(&state).contains(&(OLD_FILE + 9)));
    }
}
