//! The indexes of items say what a scan of the items would, in whichever order those come and go.

use izar_common::wire::level;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::*;
use crate::items::PaginationWindow;
use crate::items::knowledge_bases::{
    DocumentStatus, KnowledgeBaseChange, KnowledgeBaseChangeCursor,
};
use crate::items::tags::{FileLookupTag, FileMetadataDigests};

const STORE: u128 = 1;

fn store() -> ProjectItem {
    part(STORE, ItemKind::Store, &[], (0, 1)).item
}

fn with_store() -> ReplicatedState {
    let mut state = state();
    state.head.level = level::FEATURE_LEVEL_2;
    check(&mut state, put(STORE, ItemKind::Store, &[]), Ok(()));
    state
}

fn document(file: u128) -> Vec<Command> {
    vec![
        put(file, FILE, &[]),
        put(file + 1, ItemKind::Document, &[STORE, file]),
        put(file + 2, ItemKind::Passages, &[STORE, file, file + 1]),
    ]
}

/// Applies a command, and all batches of its erasure.
fn complete(state: &mut ReplicatedState, command: Command) {
    apply(state, vec![command]);
    while state.has_pending_erasures() {
        apply(state, vec![Command::Expire]);
    }
}

fn rebuilt(state: &ReplicatedState) -> ReplicatedState {
    let rows = state.rows().map(|row| row.value);
    ReplicatedState::from_rows(state.site().clone(), state.applied_index(), rows).unwrap()
}

/// Reads a whole list in both directions.
fn listed(page: impl Fn(&PaginationWindow) -> Vec<ItemId>) -> Vec<u128> {
    let [up, mut down] = [false, true].map(|is_descending| {
        let mut window = PaginationWindow {
            is_descending,
            ..PaginationWindow::default()
        };
        let pages = std::iter::from_fn(|| Some(page(&window)).filter(|page| window.advance(page)));
        pages.flatten().map(|id| id.0.0).collect::<Vec<_>>()
    });
    down.reverse();
    assert_eq!(up, down);
    up
}

/// Four files, each added at both sites and read again, and some removals.
fn arrivals() -> Vec<Command> {
    let mut all = vec![remove(10), remove(21), remove(35)];
    for file in [10, 20, 30, 40] {
        for (offset, kind, owners) in [
            (0, FILE, vec![]),
            (1, ItemKind::Document, vec![STORE, file]),
            (2, ItemKind::Failure, vec![STORE, file, file + 1]),
            (3, ItemKind::Document, vec![STORE, file, file + 1]),
            (4, ItemKind::Passages, vec![STORE, file, file + 1, file + 3]),
            (5, ItemKind::Document, vec![STORE, file]),
            (6, ItemKind::Passages, vec![STORE, file, file + 5]),
        ] {
            let parts = if kind == ItemKind::Passages { 2 } else { 1 };
            for index in 0..parts {
                let mut part = part(file + offset, kind.clone(), &owners, (index, parts));
                part.item.bytes = offset as u64;
                all.push(Command::Items(ItemCommand::Import(part, vec![1])));
            }
        }
    }
    all
}

/// Compares the indexes with a scan. Returns the searchable readings by their files.
fn compare_with_scan(state: &ReplicatedState) -> BTreeMap<ItemId, ItemId> {
    let find = |number| state.item(&name("default"), id(number)).unwrap();
    let all: Vec<ProjectItem> = visible(state).into_iter().map(find).collect();
    let of_kind = |kind: ItemKind| all.iter().filter(move |item| item.kind == kind);
    let mut by_status = [vec![], vec![], vec![]];
    let mut searchable = BTreeMap::new();
    for original in of_kind(ItemKind::Document).filter(|item| item.owners.len() == 2) {
        let owned = |kind| of_kind(kind).find(|item| item.owners.contains(&original.id));
        let file = original.owners[1];
        let ending = owned(ItemKind::Passages).or(owned(ItemKind::Failure));
        by_status[DocumentStatus::of(ending) as usize].push(file.0.0);
        if let Some(passages) = owned(ItemKind::Passages) {
            searchable.entry(file).or_insert(passages);
        }
    }

    let store = store();
    let totals = state.knowledge_base_totals(&store);
    assert_eq!(
        [totals.in_progress, totals.completed, totals.failed],
        by_status.each_ref().map(|files| files.len() as u64)
    );
    assert_eq!(
        totals.searchable_bytes,
        searchable.values().map(|item| item.bytes).sum::<u64>()
    );
    for (status, mut files) in DocumentStatus::ALL.into_iter().zip(by_status) {
        files.dedup();
        assert_eq!(
            listed(|window| state.knowledge_base_page(&store, Some(status), window)),
            files
        );
    }
    let found = state
        .searchable_files(&store, None)
        .map(|one| one.passages.id);
    assert!(found.eq(searchable.values().map(|item| item.id)));
    assert_eq!(
        state.item_count(&store.project, ItemKindDiscriminant::File),
        of_kind(FILE).count() as u64
    );

    let endings = || of_kind(ItemKind::Passages).chain(of_kind(ItemKind::Failure));
    let open = of_kind(ItemKind::Document)
        .filter(|one| endings().all(|ending| ending.owners.last() != Some(&one.id)));
    assert!(
        open.take(3)
            .eq(&state.backlog(ItemKindDiscriminant::Document, &store.tenant, 3))
    );
    searchable
        .into_iter()
        .map(|(file, passages)| (file, *passages.owners.last().unwrap()))
        .collect()
}

#[test]
fn counts_lists_and_changes_agree_with_a_scan_in_any_order() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut commands = arrivals();
        commands.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut state = with_store();
        let mut followed = BTreeMap::new();
        let mut cursor = KnowledgeBaseChangeCursor::default();
        for command in commands {
            complete(&mut state, command);
            let changes;
            (changes, cursor) = state.knowledge_base_changes(&store(), cursor, 100).unwrap();
            for change in changes {
                match change {
                    KnowledgeBaseChange::Added(one) => {
                        followed.insert(one.document.owners[1], one.document.id)
                    }
                    KnowledgeBaseChange::Removed { file, .. } => followed.remove(&file),
                };
            }
            assert_eq!(followed, compare_with_scan(&state));
        }
        let rebuilt = rebuilt(&state);
        assert_eq!(followed, compare_with_scan(&rebuilt));
        let [before, after] = [&state, &rebuilt].map(|state| state.knowledge_base_totals(&store()));
        assert_eq!(
            (before.bytes, before.cursor.sum),
            (after.bytes, after.cursor.sum)
        );

        check(&mut state, remove(STORE), Ok(()));
        assert!(state.has_pending_erasures());
        assert!(listed(|window| state.knowledge_base_page(&store(), None, window)).is_empty());
        assert_eq!(state.searchable_files(&store(), None).next(), None);
        complete(&mut state, Command::Expire);
        assert_eq!(state.knowledge_base_totals(&store()), Default::default());
    }
}

#[test]
fn a_cursor_that_is_too_old_ahead_or_from_another_history_is_refused() {
    let mut state = with_store();
    let mut other = with_store();
    apply(&mut state, document(10));
    let cursor = state.knowledge_base_totals(&store()).cursor;
    for file in [20, 30, 40] {
        assert_eq!(other.knowledge_base_changes(&store(), cursor, 1), None);
        apply(&mut other, document(file));
    }
    for file in [20, 30, 40, 50, 60] {
        assert!(state.knowledge_base_changes(&store(), cursor, 1).is_some());
        apply(&mut state, document(file));
        check(&mut state, remove(file), Ok(()));
    }
    assert_eq!(state.knowledge_base_changes(&store(), cursor, 1), None);
}

#[test]
fn two_lists_are_intersected_in_as_many_pages_as_the_shorter_has() {
    for seed in 0..500 {
        let mut random = StdRng::seed_from_u64(seed);
        let [short, long] = [seed % 12, 12 + seed % 47].map(|count| {
            let mut all: Vec<_> = (0..60).map(id).collect();
            all.shuffle(&mut random);
            all[..count as usize].to_vec()
        });
        let read = |one: &[ItemId], other: &[ItemId]| {
            let mut window = PaginationWindow {
                is_descending: seed < 250,
                ..PaginationWindow::default()
            };
            let pages = std::iter::from_fn(|| {
                let page =
                    window.sparser_page(window.page(one.to_vec()), window.page(other.to_vec()));
                window.advance(&page).then_some(page)
            });
            pages.collect::<Vec<_>>()
        };

        for pages in [read(&short, &long), read(&long, &short)] {
            let mut common = short.iter().filter(|id| long.contains(id));
            assert!(common.all(|id| pages.concat().contains(id)), "seed {seed}");
            assert!(pages.len() <= read(&short, &short).len(), "seed {seed}");
        }
    }
}

#[test]
fn a_file_is_a_candidate_until_it_has_tags_under_the_current_key() {
    let mut state = with_store();
    let project = store().project;
    apply(
        &mut state,
        (2..=7).map(|file| put(file, FILE, &[])).collect(),
    );
    let tag = |file, key, purpose| {
        let tags = FileMetadataDigests {
            key,
            purpose,
            ..FileMetadataDigests::empty_for(&part(file, FILE, &[], (0, 1)).item)
        };
        Command::Items(ItemCommand::Tag(vec![Extensible(tags)]))
    };
    let candidates = |state: &ReplicatedState| {
        listed(|window| state.tagged_page(&project, 2, FileLookupTag::Purpose(8), window))
    };
    apply(
        &mut state,
        vec![
            tag(2, 2, 8),
            tag(3, 2, 9),
            tag(4, 1, 8),
            tag(5, 1, 9),
            tag(6, 2, 8),
        ],
    );
    assert_eq!(candidates(&state), [2, 4, 5, 6, 7]);
    assert_eq!(state.untagged_projects(2), [project.clone()].into());

    apply(
        &mut state,
        vec![
            tag(4, 2, 9),
            tag(5, 2, 8),
            tag(7, 2, 9),
            remove(6),
            tag(6, 2, 8),
        ],
    );
    for state in [&state, &rebuilt(&state)] {
        assert_eq!(candidates(state), [2, 5]);
        assert!(state.untagged_projects(2).is_empty());
        let rows =
            izar_tables::EncodedTableKey::row::<crate::items::tags::FileMetadataDigestsRow>()
                .prefix_range();
        assert_eq!(state.bulk.entries(rows).count(), 5);
    }
}

#[test]
fn an_attribute_finds_a_file_while_any_of_its_documents_may_have_it() {
    const OTHER_STORE: u128 = 2;
    let mut state = with_store();
    let project = store().project;
    let tag = |item, attributes: &[u64]| {
        Command::Items(ItemCommand::Tag(vec![Extensible(FileMetadataDigests {
            key: 1,
            attributes: attributes.to_vec(),
            ..FileMetadataDigests::empty_for(&part(item, FILE, &[], (0, 1)).item)
        })]))
    };
    let wanted = FileLookupTag::Attribute(id(STORE), 8);
    let candidates =
        |state: &ReplicatedState| listed(|window| state.tagged_page(&project, 1, wanted, window));

    // Both sites have added each file.
    apply(&mut state, vec![put(OTHER_STORE, ItemKind::Store, &[])]);
    for file in [10, 20, 30, 40, 50] {
        apply(&mut state, vec![put(file, FILE, &[]), tag(file, &[])]);
        let store = if file == 40 { OTHER_STORE } else { STORE };
        for document in [file + 1, file + 2] {
            let part = part(document, ItemKind::Document, &[store, file], (0, 1));
            apply(
                &mut state,
                vec![Command::Items(ItemCommand::Import(part, vec![1]))],
            );
        }
    }
    assert_eq!(candidates(&state), [10, 20, 30, 40, 50]);

    for document in [11, 12, 21, 22, 31, 41, 42] {
        apply(&mut state, vec![tag(document, &[7, 8])]);
    }
    apply(&mut state, vec![tag(32, &[7]), tag(51, &[7])]);
    assert_eq!(candidates(&state), [10, 20, 30, 50]);
    assert_eq!(state.untagged_items(&project, 1, id(50)), [id(52)]);
    assert_eq!(
        state.untagged_items(&project, 2, id(10)),
        [10, 11, 12].map(id)
    );

    for command in [tag(52, &[]), remove(11), remove(20), remove(31)] {
        complete(&mut state, command);
    }
    for state in [&state, &rebuilt(&state)] {
        assert_eq!(candidates(state), [10]);
        assert!(state.untagged_projects(1).is_empty());
    }
}

/// Three versions of one document in the files 10, 20 and 30, of which the last has new attributes.
fn versions() -> Vec<Command> {
    let mut all = [10, 20, 30].map(document).concat();
    all.extend([
        put(23, ItemKind::Replacement, &[STORE, 10, 11, 20, 21]),
        put(33, ItemKind::Replacement, &[STORE, 20, 21, 30, 31]),
        put(34, ItemKind::Attributes, &[STORE, 30, 31]),
        put(35, ItemKind::Attributes, &[STORE, 30, 31]),
    ]);
    all
}

fn with_store_at_level_3() -> ReplicatedState {
    let mut state = with_store();
    state.head.level = level::FEATURE_LEVEL_3;
    state
}

/// The searchable readings, each with its newest attributes.
fn found(state: &ReplicatedState) -> Vec<(u128, Option<u128>)> {
    let store = store();
    let all = state.searchable_files(&store, None);
    all.map(|one| (one.document.id.0.0, one.attributes.map(|item| item.id.0.0)))
        .collect()
}

#[test]
fn only_the_newest_version_is_found_in_whichever_order_the_items_arrive() {
    for seed in 0..40 {
        let mut commands = versions();
        commands.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut state = with_store_at_level_3();
        for command in commands {
            let Command::Items(ItemCommand::Put(part, sealed)) = command else {
                unreachable!()
            };
            apply(
                &mut state,
                vec![Command::Items(ItemCommand::Import(part, sealed))],
            );
        }
        for state in [&state, &rebuilt(&state)] {
            assert_eq!(found(state), [(31, Some(35))], "seed {seed}");
            assert_eq!(
                listed(|window| state.knowledge_base_page(&store(), None, window)),
                [30]
            );
            assert_eq!(state.knowledge_base_totals(&store()).completed, 1);
        }
    }
}

fn withdrawal(id: u128, is_withdrawn: bool, [file, original]: [u128; 2]) -> Command {
    put(
        id,
        ItemKind::Withdrawal { is_withdrawn },
        &[STORE, file, original],
    )
}

#[test]
fn the_newest_withdrawal_counts_in_whichever_order_the_items_arrive() {
    for seed in 0..40 {
        let mut commands = [10, 20].map(document).concat();
        commands.extend([
            withdrawal(13, true, [10, 11]),
            // Neither the other site's original, nor a new reading, nor new attributes bring it back.
            put(14, ItemKind::Document, &[STORE, 10]),
            put(15, ItemKind::Passages, &[STORE, 10, 14]),
            put(16, ItemKind::Document, &[STORE, 10, 11]),
            put(17, ItemKind::Passages, &[STORE, 10, 11, 16]),
            put(18, ItemKind::Attributes, &[STORE, 10, 11]),
            withdrawal(23, true, [20, 21]),
            withdrawal(24, false, [20, 21]),
        ]);
        commands.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut state = with_store();
        state.head.level = level::FEATURE_LEVEL_4;
        for command in commands {
            let Command::Items(ItemCommand::Put(part, sealed)) = command else {
                unreachable!()
            };
            apply(
                &mut state,
                vec![Command::Items(ItemCommand::Import(part, sealed))],
            );
        }
        for state in [&state, &rebuilt(&state)] {
            assert_eq!(found(state), [(21, None)], "seed {seed}");
            assert_eq!(
                listed(|window| state.knowledge_base_page(&store(), None, window)),
                [10, 20]
            );
            assert_eq!(state.knowledge_base_totals(&store()).searchable, 1);
        }
        complete(&mut state, remove(10));
        assert_eq!(visible(&state), [STORE, 20, 21, 22, 23, 24]);
    }
}

#[test]
fn a_version_stays_until_its_successor_has_passages_and_is_erased_with_it() {
    let mut state = with_store_at_level_3();
    apply(&mut state, document(10));
    for (file, ending) in [(20, ItemKind::Failure), (30, ItemKind::Passages)] {
        apply(&mut state, document(file)[..2].to_vec());
        let owners = [STORE, 10, 11, file, file + 1];
        check(
            &mut state,
            put(file + 3, ItemKind::Replacement, &owners),
            Ok(()),
        );
        assert_eq!(found(&state), [(11, None)]);
        check(
            &mut state,
            put(file + 2, ending, &[STORE, file, file + 1]),
            Ok(()),
        );
    }
    assert_eq!(found(&state), [(31, None)]);

    complete(&mut state, remove(20));
    assert_eq!(visible(&state), [STORE, 10, 11, 12, 30, 31, 32, 33]);
    complete(&mut state, remove(30));
    assert_eq!(visible(&state), [STORE, 10]);
}

#[test]
fn from_level_6_on_the_files_of_earlier_versions_are_erased_unless_another_base_has_them() {
    const OTHER_STORE: u128 = 2;
    for (removed, left) in [(30, vec![]), (31, vec![30])] {
        let mut state = with_store();
        state.head.level = level::FEATURE_LEVEL_6;
        apply(&mut state, versions());
        let other_base = vec![
            put(OTHER_STORE, ItemKind::Store, &[]),
            put(40, ItemKind::Document, &[OTHER_STORE, 10]),
        ];
        apply(&mut state, other_base);

        complete(&mut state, remove(removed));
        let expected = [vec![STORE, OTHER_STORE, 10], left, vec![40]].concat();
        assert_eq!(visible(&state), expected);
    }
}
