//! Bulk rows: the same on disk as in memory, erased in batches, and never lost to damage unnoticed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use izar_common::id::{ContextId, ItemId};
use rand::prelude::*;

use super::{Command, Hash, Hlc, State, TurnId, apply, close, key, name, open, origin};
use crate::audit::Event;
use crate::bulk::disk::{DERIVED, ROWS};
use crate::bulk::{Entry, Index, Span};
use crate::command::Batch;
use crate::contexts::{Exchange, Link};
use crate::erasures::{ALL_ITEMS, Erasure};
use crate::items::{self, Kind};
use crate::level::Program;
use crate::sites::feed::Feed;
use crate::sites::{Life, Order};
use crate::store::{Opened, Store, Write};
use crate::{BATCH, Reply};

fn open_store(dir: &Path) -> anyhow::Result<Opened> {
    Store::open(
        &dir.join("state.redb"),
        &dir.join("audit"),
        &name("east"),
        &[1],
    )
}

fn store(disk: &mut Opened, commands: Vec<Command>) -> Vec<Reply> {
    let applied = apply(&mut disk.state, commands);
    disk.store.put(Write {
        applied: disk.state.applied(),
        changes: applied.changes,
        audit: applied.audit,
    });
    applied.replies
}

fn set_up(level: u16) -> Vec<Command> {
    let program = Program {
        level,
        ..Program::own()
    };
    let members = vec![name("c1")];
    vec![key("k"), Command::ReportProgram { program, members }]
}

/// An id from the time of the entry at `index`.
fn id(index: u64) -> TurnId {
    TurnId(u128::from(index) << 80 | u128::from(index * 97))
}

fn chat(turn: TurnId, parent: Option<&Exchange>, sources: Vec<ItemId>) -> Vec<Command> {
    let (Command::OpenTurn(mut opening), Command::CloseTurn { outcome, .. }) =
        (open(turn.0, "k", 1), close(turn.0))
    else {
        unreachable!()
    };
    opening.details.sources = sources;
    opening.terms.link = Some(Link {
        context: parent.map_or(ContextId(turn), |parent| parent.link.context),
        parent: parent.map(|parent| parent.turn),
        branches: true,
    });
    let sealed = vec![0; 10];
    vec![
        Command::OpenTurn(opening),
        Command::AppendTurn {
            turn,
            outcome,
            sealed,
        },
    ]
}

fn erase(turn: Option<TurnId>) -> Command {
    Command::Erase {
        project: name("default"),
        turn,
    }
}

fn exchanges(state: &State) -> Vec<Exchange> {
    state.contexts(&name("default"), None).flatten().collect()
}

fn visible_items(state: &State) -> Vec<items::Item> {
    let project = name("default");
    let all = state.stored_items(&project, ItemId(TurnId(0)));
    all.filter(|item| state.item(&project, item.id).is_some())
        .collect()
}

fn indexes(state: &State) -> Vec<Entry> {
    let span = Span::indexes().after(Index::Stamp.key());
    state.bulk.entries(span).collect()
}

fn random_commands(state: &State, random: &mut SmallRng) -> Vec<Command> {
    let now = state.applied() + 1;
    let turn = exchanges(state).into_iter().choose(random);
    let item = visible_items(state).into_iter().choose(random);
    let command = match (random.random_range(0..100), item) {
        (0..55, item) => {
            let source = item.filter(|_| random.random()).map(|item| item.id);
            let parent = turn.filter(|_| random.random());
            // Some clocks are wrong.
            let turn = id(now).0 ^ random.random_range(0..4_u128) << 80;
            return chat(TurnId(turn), parent.as_ref(), Vec::from_iter(source));
        }
        (55..75, owner) => {
            let owner = owner.filter(|_| random.random());
            let file = Kind::File {
                digest: Hash([1; 32]),
            };
            let mut part = super::items::part(id(now).0, file, &[], (0, 1));
            part.item.owners = owner.map_or(Vec::new(), |owner| owner.lineage());
            Command::Items(items::Order::Put(part, vec![1]))
        }
        (75..81, Some(item)) => Command::Items(items::Order::Remove {
            key: item.key,
            project: item.project,
            item: item.id,
        }),
        (81..85, _) => erase(turn.map(|exchange| exchange.turn)),
        (85..87, _) => erase(None),
        (87..89, _) => Command::RepeatErasures(vec![Erasure {
            tenant: name("default"),
            project: name("default"),
            turn: Some(ALL_ITEMS),
            at_ms: now,
            expires_ms: u64::MAX,
        }]),
        _ => Command::Expire,
    };
    vec![command]
}

/// Meets a new life of the partner, or has it acknowledge a shipment.
fn random_orders(state: &State, random: &mut SmallRng) -> Vec<Command> {
    let shipment = state.next_shipment(Feed::ALL[random.random_range(0..3)], 2_000);
    let orders = match shipment.filter(|_| random.random_bool(0.9)) {
        Some((shipment, records)) => vec![Order::Acknowledge(shipment.receipt(&records, 0, 0))],
        None => vec![
            Order::Pair {
                partner: name("west"),
                life: Life(1),
            },
            Order::Meet {
                was: state.lives().map(|lives| lives.to),
                life: Life(random.random()),
                first_met: None,
            },
        ],
    };
    orders.into_iter().map(Command::Sites).collect()
}

fn edit(dir: &Path, change: impl FnOnce(&redb::WriteTransaction)) {
    let database = redb::Database::open(dir.join("state.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    change(&transaction);
    transaction.commit().unwrap();
}

#[test]
fn a_state_on_disk_equals_one_in_memory_whenever_it_flushes_or_restarts() {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let mut disk = open_store(dir.path()).unwrap();
        let mut memory = State::new(name("east"));
        let mut log = Vec::new();
        for step in 0..200 {
            let commands = match step % 5 {
                _ if step == 0 => set_up(if seed % 3 == 0 { 1 } else { 2 }),
                0 => random_orders(&memory, &mut random),
                _ => random_commands(&memory, &mut random),
            };
            log.push(commands.clone());
            assert_eq!(
                store(&mut disk, commands.clone()),
                apply(&mut memory, commands).replies
            );
            match random.random_range(0..50) {
                0..4 => disk.store.flush().unwrap(),
                4..12 => disk.state.advance(&disk.store.snapshot().unwrap()),
                12 => {
                    drop(disk);
                    if random.random() {
                        edit(dir.path(), |all| {
                            assert!(all.delete_table(DERIVED).unwrap())
                        });
                    }
                    disk = open_store(dir.path()).unwrap();
                    for commands in &log[disk.state.applied() as usize..] {
                        store(&mut disk, commands.clone());
                    }
                }
                _ => continue,
            }
            assert_eq!(disk.state.digest(), memory.digest());
            assert_eq!(indexes(&disk.state), indexes(&memory));

            let mut scans = [&disk.state, &memory].map(|state| {
                state
                    .bulk
                    .entries(crate::bulk::Key::row::<Exchange>().all())
            });
            for _ in 0..40 {
                let [ours, theirs] = match random.random() {
                    true => scans.each_mut().map(Iterator::next),
                    false => scans.each_mut().map(DoubleEndedIterator::next_back),
                };
                assert_eq!(ours, theirs);
            }
        }
        disk.store.flush().unwrap();
        let snapshot = disk.store.snapshot().unwrap();
        assert_eq!(snapshot.digest().unwrap(), memory.digest());
        let texts = snapshot.texts(&[]).map(|text| text.unwrap().id);
        assert!(texts.eq(memory.texts().map(|(_, id)| id)));
    }
}

#[test]
fn an_erasure_in_batches_shows_at_once_what_one_in_a_single_entry_leaves() {
    let mut pending = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let [mut at_once, mut batched] = [1, 2].map(|level| {
            let mut state = State::new(name("east"));
            apply(&mut state, set_up(level));
            state
        });
        for _ in 0..200 {
            let commands = random_commands(&at_once, &mut random);
            assert_eq!(
                apply(&mut batched, commands.clone()).replies,
                apply(&mut at_once, commands).replies
            );
            assert_eq!(exchanges(&batched), exchanges(&at_once));
            assert_eq!(visible_items(&batched), visible_items(&at_once));
            pending += usize::from(batched.has_pending_erasures());
        }
        while batched.has_pending_erasures() {
            apply(&mut batched, vec![Command::Expire]);
        }
        assert!(batched.texts().eq(at_once.texts()));
        let rows = batched.rows().map(|row| row.value);
        let rebuilt = State::from_rows(name("east"), 0, rows).unwrap();
        assert_eq!(indexes(&rebuilt), indexes(&batched));
    }
    assert!(pending > 500, "{pending}");
}

#[test]
fn no_entry_removes_more_than_a_batch_and_the_audit_trail_counts_all() {
    for (first, at_ms, recorded) in [(erase(None), 100, 30), (Command::Expire, 1 << 40, 0)] {
        let mut state = State::new(name("east"));
        apply(&mut state, set_up(2));
        for index in 1..=30 {
            apply(&mut state, chat(id(index), None, Vec::new()));
        }
        let mut counted = 0;
        let mut next = Some(first);
        while let Some(command) = next {
            let seq = state.applied() + 1;
            let batch = Batch {
                origin: origin(1),
                seq,
                floor: seq,
                at: Hlc::from_ms(at_ms),
                commands: vec![command],
            };
            let applied = state.apply(seq, &batch);
            assert!(applied.texts.len() <= BATCH);
            assert_eq!(
                state.context(&name("default"), ContextId(id(30)), at_ms),
                None
            );
            for record in applied.audit.decoded() {
                if let Event::Erased { count, .. } = record.what {
                    counted += count;
                }
            }
            next = state.has_expired(at_ms).then_some(Command::Expire);
        }
        assert_eq!((state.texts().count(), counted), (0, recorded));
    }
}

/// A closed store with contexts on several pages.
fn filled() -> (tempfile::TempDir, Vec<Exchange>) {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open_store(dir.path()).unwrap();
    store(&mut disk, set_up(2));
    for index in 1..=80 {
        store(&mut disk, chat(id(index), None, Vec::new()));
    }
    disk.store.flush().unwrap();
    (dir, exchanges(&disk.state))
}

#[test]
fn a_damaged_row_stops_the_store_and_is_never_taken_as_absent() {
    let (dir, all) = filled();
    let path = dir.path().join("state.redb");
    let intact = std::fs::read(&path).unwrap();
    // Keys in leaves and in branches, and values.
    let is_row = |at: &usize| intact[*at] == 0x13 && intact[at + 1..].starts_with(b"default\0");
    let is_value = |at: &usize| intact[*at] == b'I' && intact[*at..].starts_with(b"IZ\x01\x13");
    let places: Vec<_> = (0..intact.len())
        .filter(|at| is_row(at) || is_value(at))
        .collect();
    let mut random = SmallRng::seed_from_u64(1);
    let mut noticed = 0;
    for at in places.into_iter().step_by(4) {
        let mut bytes = intact.clone();
        bytes[at + random.random_range(0..25)] ^= 1 << random.random_range(0..8);
        std::fs::write(&path, bytes).unwrap();
        let read = open_store(dir.path()).and_then(|mut disk| {
            for exchange in &all {
                let read = || {
                    disk.state
                        .context(&exchange.project, exchange.link.context, 0)
                };
                if let Ok(found) = catch_unwind(AssertUnwindSafe(read)) {
                    assert_eq!(found, Some(vec![exchange.clone()]));
                }
            }
            disk.store.flush()
        });
        if let Err(error) = read {
            assert!(
                format!("{error:#}").contains("state.redb is damaged"),
                "{error:#}"
            );
            noticed += 1;
        }
    }
    assert!(noticed > 30, "{noticed}");
}

#[test]
fn a_snapshot_that_lacks_a_row_ends_with_an_error() {
    let (dir, all) = filled();
    edit(dir.path(), |transaction| {
        let mut table = transaction.open_table(ROWS).unwrap();
        table.remove(&*crate::rows::key(&all[9])).unwrap();
    });
    let snapshot = open_store(dir.path()).unwrap().store.snapshot().unwrap();
    let error = snapshot.digest().unwrap_err();
    assert!(format!("{error:#}").contains("rows are missing"));
}
