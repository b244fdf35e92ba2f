//! The indexes of items say what a scan of the items would, in whichever order those come and go.

use izar_common::wire::level;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::*;
use crate::items::Window;
use crate::items::stores::{Change, Cursor, Status};
use crate::items::tags::{Tag, Tags};

const STORE: u128 = 1;

fn store() -> Item {
    part(STORE, Kind::Store, &[], (0, 1)).item
}

fn with_store() -> State {
    let mut state = state();
    state.head.level = level::SECOND;
    check(&mut state, put(STORE, Kind::Store, &[]), Ok(()));
    state
}

fn document(file: u128) -> Vec<Command> {
    vec![
        put(file, FILE, &[]),
        put(file + 1, Kind::Document, &[STORE, file]),
        put(file + 2, Kind::Passages, &[STORE, file, file + 1]),
    ]
}

/// Applies a command, and all batches of its erasure.
fn complete(state: &mut State, command: Command) {
    apply(state, vec![command]);
    while state.has_pending_erasures() {
        apply(state, vec![Command::Expire]);
    }
}

fn rebuilt(state: &State) -> State {
    let rows = state.rows().map(|row| row.value);
    State::from_rows(state.site().clone(), state.applied(), rows).unwrap()
}

/// Reads a whole list in both directions.
fn listed(page: impl Fn(&Window) -> Vec<ItemId>) -> Vec<u128> {
    let [up, mut down] = [false, true].map(|is_descending| {
        let mut window = Window {
            is_descending,
            ..Window::default()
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
            (1, Kind::Document, vec![STORE, file]),
            (2, Kind::Failure, vec![STORE, file, file + 1]),
            (3, Kind::Document, vec![STORE, file, file + 1]),
            (4, Kind::Passages, vec![STORE, file, file + 1, file + 3]),
            (5, Kind::Document, vec![STORE, file]),
            (6, Kind::Passages, vec![STORE, file, file + 5]),
        ] {
            let parts = if kind == Kind::Passages { 2 } else { 1 };
            for index in 0..parts {
                let mut part = part(file + offset, kind.clone(), &owners, (index, parts));
                part.item.bytes = offset as u64;
                all.push(Command::Items(Order::Import(part, vec![1])));
            }
        }
    }
    all
}

/// Compares the indexes with a scan. Returns the searchable readings by their files.
fn compare_with_scan(state: &State) -> BTreeMap<ItemId, ItemId> {
    let find = |number| state.item(&name("default"), id(number)).unwrap();
    let all: Vec<Item> = visible(state).into_iter().map(find).collect();
    let of_kind = |kind: Kind| all.iter().filter(move |item| item.kind == kind);
    let mut by_status = [vec![], vec![], vec![]];
    let mut searchable = BTreeMap::new();
    for original in of_kind(Kind::Document).filter(|item| item.owners.len() == 2) {
        let owned = |kind| of_kind(kind).find(|item| item.owners.contains(&original.id));
        let file = original.owners[1];
        let ending = owned(Kind::Passages).or(owned(Kind::Failure));
        by_status[Status::of(ending) as usize].push(file.0.0);
        if let Some(passages) = owned(Kind::Passages) {
            searchable.entry(file).or_insert(passages);
        }
    }

    let store = store();
    let totals = state.store_totals(&store);
    assert_eq!(
        [totals.in_progress, totals.completed, totals.failed],
        by_status.each_ref().map(|files| files.len() as u64)
    );
    assert_eq!(
        totals.searchable_bytes,
        searchable.values().map(|item| item.bytes).sum::<u64>()
    );
    for (status, mut files) in Status::ALL.into_iter().zip(by_status) {
        files.dedup();
        assert_eq!(
            listed(|window| state.store_page(&store, Some(status), window)),
            files
        );
    }
    let found = state.searchable(&store, None).map(|one| one.passages.id);
    assert!(found.eq(searchable.values().map(|item| item.id)));
    assert_eq!(
        state.item_count(&store.project, Class::File),
        of_kind(FILE).count() as u64
    );

    let endings = || of_kind(Kind::Passages).chain(of_kind(Kind::Failure));
    let open = of_kind(Kind::Document)
        .filter(|one| endings().all(|ending| ending.owners.last() != Some(&one.id)));
    assert!(
        open.take(3)
            .eq(&state.backlog(Class::Document, &store.tenant, 3))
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
        let mut cursor = Cursor::default();
        for command in commands {
            complete(&mut state, command);
            let changes;
            (changes, cursor) = state.store_changes(&store(), cursor, 100).unwrap();
            for change in changes {
                match change {
                    Change::Added(one) => followed.insert(one.reading.owners[1], one.reading.id),
                    Change::Removed { file, .. } => followed.remove(&file),
                };
            }
            assert_eq!(followed, compare_with_scan(&state));
        }
        let rebuilt = rebuilt(&state);
        assert_eq!(followed, compare_with_scan(&rebuilt));
        let [before, after] = [&state, &rebuilt].map(|state| state.store_totals(&store()));
        assert_eq!(
            (before.bytes, before.cursor.sum),
            (after.bytes, after.cursor.sum)
        );

        check(&mut state, remove(STORE), Ok(()));
        assert!(state.has_pending_erasures());
        assert!(listed(|window| state.store_page(&store(), None, window)).is_empty());
        assert_eq!(state.searchable(&store(), None).next(), None);
        complete(&mut state, Command::Expire);
        assert_eq!(state.store_totals(&store()), Default::default());
    }
}

#[test]
fn a_cursor_that_is_too_old_ahead_or_from_another_history_is_refused() {
    let [mut state, mut other] = [with_store(), with_store()];
    apply(&mut state, document(10));
    let cursor = state.store_totals(&store()).cursor;
    for file in [20, 30, 40] {
        assert_eq!(other.store_changes(&store(), cursor, 1), None);
        apply(&mut other, document(file));
    }
    for file in [20, 30, 40, 50, 60] {
        assert!(state.store_changes(&store(), cursor, 1).is_some());
        apply(&mut state, document(file));
        check(&mut state, remove(file), Ok(()));
    }
    assert_eq!(state.store_changes(&store(), cursor, 1), None);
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
            let mut window = Window {
                is_descending: seed < 250,
                ..Window::default()
            };
            let pages = std::iter::from_fn(|| {
                let page = window.sparser(window.page(one.to_vec()), window.page(other.to_vec()));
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
        let tags = Tags {
            key,
            purpose,
            ..Tags::of(&part(file, FILE, &[], (0, 1)).item)
        };
        Command::Items(Order::Tag(vec![Tagged(tags)]))
    };
    let candidates =
        |state: &State| listed(|window| state.tagged_page(&project, 2, Tag::Purpose(8), window));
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
        let rows = crate::bulk::Key::row::<crate::items::tags::Stored>().all();
        assert_eq!(state.bulk.entries(rows).count(), 5);
    }
}

#[test]
fn an_attribute_finds_a_file_while_any_of_its_documents_may_have_it() {
    const OTHER_STORE: u128 = 2;
    let mut state = with_store();
    let project = store().project;
    let tag = |item, attributes: &[u64]| {
        Command::Items(Order::Tag(vec![Tagged(Tags {
            key: 1,
            attributes: attributes.to_vec(),
            ..Tags::of(&part(item, FILE, &[], (0, 1)).item)
        })]))
    };
    let wanted = Tag::Attribute(id(STORE), 8);
    let candidates =
        |state: &State| listed(|window| state.tagged_page(&project, 1, wanted, window));

    // Both sites have added each file.
    apply(&mut state, vec![put(OTHER_STORE, Kind::Store, &[])]);
    for file in [10, 20, 30, 40, 50] {
        apply(&mut state, vec![put(file, FILE, &[]), tag(file, &[])]);
        let store = if file == 40 { OTHER_STORE } else { STORE };
        for document in [file + 1, file + 2] {
            let part = part(document, Kind::Document, &[store, file], (0, 1));
            apply(
                &mut state,
                vec![Command::Items(Order::Import(part, vec![1]))],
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
        put(23, Kind::Replacement, &[STORE, 10, 11, 20, 21]),
        put(33, Kind::Replacement, &[STORE, 20, 21, 30, 31]),
        put(34, Kind::Attributes, &[STORE, 30, 31]),
        put(35, Kind::Attributes, &[STORE, 30, 31]),
    ]);
    all
}

fn with_store_at_level_3() -> State {
    let mut state = with_store();
    state.head.level = level::THIRD;
    state
}

/// The searchable readings, each with its newest attributes.
fn found(state: &State) -> Vec<(u128, Option<u128>)> {
    let store = store();
    let all = state.searchable(&store, None);
    all.map(|one| (one.reading.id.0.0, one.attributes.map(|item| item.id.0.0)))
        .collect()
}

#[test]
fn only_the_newest_version_is_found_in_whichever_order_the_items_arrive() {
    for seed in 0..40 {
        let mut commands = versions();
        commands.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut state = with_store_at_level_3();
        for command in commands {
            let Command::Items(Order::Put(part, sealed)) = command else {
                unreachable!()
            };
            apply(
                &mut state,
                vec![Command::Items(Order::Import(part, sealed))],
            );
        }
        for state in [&state, &rebuilt(&state)] {
            assert_eq!(found(state), [(31, Some(35))], "seed {seed}");
            assert_eq!(
                listed(|window| state.store_page(&store(), None, window)),
                [30]
            );
            assert_eq!(state.store_totals(&store()).completed, 1);
        }
    }
}

fn withdrawal(id: u128, is_withdrawn: bool, [file, original]: [u128; 2]) -> Command {
    put(
        id,
        Kind::Withdrawal { is_withdrawn },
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
            put(14, Kind::Document, &[STORE, 10]),
            put(15, Kind::Passages, &[STORE, 10, 14]),
            put(16, Kind::Document, &[STORE, 10, 11]),
            put(17, Kind::Passages, &[STORE, 10, 11, 16]),
            put(18, Kind::Attributes, &[STORE, 10, 11]),
            withdrawal(23, true, [20, 21]),
            withdrawal(24, false, [20, 21]),
        ]);
        commands.shuffle(&mut StdRng::seed_from_u64(seed));
        let mut state = with_store();
        state.head.level = level::FOURTH;
        for command in commands {
            let Command::Items(Order::Put(part, sealed)) = command else {
                unreachable!()
            };
            apply(
                &mut state,
                vec![Command::Items(Order::Import(part, sealed))],
            );
        }
        for state in [&state, &rebuilt(&state)] {
            assert_eq!(found(state), [(21, None)], "seed {seed}");
            assert_eq!(
                listed(|window| state.store_page(&store(), None, window)),
                [10, 20]
            );
            assert_eq!(state.store_totals(&store()).searchable, 1);
        }
        complete(&mut state, remove(10));
        assert_eq!(visible(&state), [STORE, 20, 21, 22, 23, 24]);
    }
}

#[test]
fn a_version_stays_until_its_successor_has_passages_and_is_erased_with_it() {
    let mut state = with_store_at_level_3();
    apply(&mut state, document(10));
    for (file, ending) in [(20, Kind::Failure), (30, Kind::Passages)] {
        apply(&mut state, document(file)[..2].to_vec());
        let owners = [STORE, 10, 11, file, file + 1];
        check(
            &mut state,
            put(file + 3, Kind::Replacement, &owners),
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
