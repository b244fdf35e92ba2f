//! Bulk rows are the same on disk as in memory, and are never lost to damage unnoticed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use izar_common::id::TurnId;
use izar_state::ReplicatedState;
use izar_state::command::{Command, CommandReply};
use izar_state::conversations::ConversationExchange;
use izar_state::fixture::{apply, name};
use izar_state::partner::PartnerReplicationFeed;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::turns::usage::{CalendarDay, DailyUsageTally};
use izar_tables::{EncodedTableKey, KeyRange, TableEntry};
use rand::prelude::*;

use crate::commit::{ROWS_TABLE, SECONDARY_INDEX_TABLE, with_checksum};
use crate::{OpenedStateStore, StateStore, StateWriteBatch};
use workload::*;

#[path = "../../../state/src/tests/workload.rs"]
mod workload;

fn open_store(dir: &Path) -> anyhow::Result<OpenedStateStore> {
    StateStore::open(
        &dir.join("state.redb"),
        &dir.join("audit"),
        &name("east"),
        &[1],
    )
}

fn store(disk: &mut OpenedStateStore, commands: Vec<Command>) -> Vec<CommandReply> {
    let applied = apply(&mut disk.state, commands);
    disk.store.put(StateWriteBatch {
        applied_index: disk.state.applied_index(),
        changes: applied.changes,
        audit: applied.audit,
    });
    applied.replies
}

/// Meets a new life of the partner, or has it send or acknowledge a shipment.
fn random_orders(state: &ReplicatedState, random: &mut SmallRng) -> Vec<Command> {
    let shipment = state.next_shipment(
        PartnerReplicationFeed::ALL[random.random_range(0..3)],
        2_000,
    );
    let orders = match shipment.filter(|_| random.random_bool(0.9)) {
        Some((shipment, _)) if state.level() >= 3 && random.random() => {
            vec![PartnerSiteCommand::Merge(Box::new(CrossSiteRowBatch {
                lives: shipment.lives.reversed(),
                after: 0,
                through: state.applied_index(),
                rows: vec![archived_usage(random)],
                trail: izar_state::audit::compress_frames(&[]),
                ..shipment
            }))]
        }
        Some((shipment, records)) => {
            vec![PartnerSiteCommand::Acknowledge(
                shipment.to_ack(&records, 0, 0),
            )]
        }
        None => vec![
            PartnerSiteCommand::Pair {
                partner: name("west"),
                life: SiteLife(1),
            },
            PartnerSiteCommand::Meet {
                was: state.lives().map(|lives| lives.to),
                life: SiteLife(random.random()),
                first_met: None,
            },
        ],
    };
    orders.into_iter().map(Command::Sites).collect()
}

fn archived_usage(random: &mut SmallRng) -> SiteSharedRow {
    let tally = DailyUsageTally {
        day: CalendarDay(random.random_range(20_270_101..20_270_104)),
        tenant: name("default"),
        project: name("default"),
        key: name("k"),
        model: name("m"),
        life: SiteLife(2),
        version: random.random(),
        spent: Default::default(),
    };
    SiteSharedRow::Sheet((&tally).into())
}

fn edit(dir: &Path, change: impl FnOnce(&redb::WriteTransaction)) {
    let database = redb::Database::open(dir.join("state.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    change(&transaction);
    transaction.commit().unwrap();
}

#[test]
fn a_state_on_disk_equals_one_in_memory_whenever_it_flushes_or_restarts() {
    for seed in 0..4 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let mut disk = open_store(dir.path()).unwrap();
        let mut memory = ReplicatedState::new(name("east"));
        let mut log = Vec::new();
        for step in 0..200 {
            let commands = match step % 5 {
                _ if step == 0 => set_up(1 + (seed % 3) as u16),
                // An erasure of several batches.
                _ if step == 101 && seed < 2 => (1..600)
                    .flat_map(|turn| chat(TurnId(turn), None, Vec::new()))
                    .collect(),
                _ if step == 121 => vec![erase(None)],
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
                4..12 => disk
                    .store
                    .row_snapshot()
                    .unwrap()
                    .drop_flushed_changes(&mut disk.state),
                12 => {
                    drop(disk);
                    if random.random() {
                        edit(dir.path(), |all| {
                            assert!(all.delete_table(SECONDARY_INDEX_TABLE).unwrap())
                        });
                    }
                    disk = open_store(dir.path()).unwrap();
                    for commands in &log[disk.state.applied_index() as usize..] {
                        store(&mut disk, commands.clone());
                    }
                }
                _ => continue,
            }
            assert_eq!(disk.state.digest(), memory.digest());
            assert_eq!(indexes(&mut disk.state), indexes(&mut memory));

            let mut scans = [&mut disk.state, &mut memory].map(|state| {
                state
                    .bulk_mut()
                    .entries(EncodedTableKey::row::<ConversationExchange>().prefix_range())
            });
            for _ in 0..40 {
                let [ours, theirs] = if random.random() {
                    scans.each_mut().map(Iterator::next)
                } else {
                    scans.each_mut().map(DoubleEndedIterator::next_back)
                };
                assert_eq!(ours, theirs);
            }
        }
        disk.store.flush().unwrap();
        let snapshot = disk.store.row_snapshot().unwrap();
        assert_eq!(snapshot.digest().unwrap(), memory.digest());
        let texts = snapshot.texts(&[]).map(|text| text.unwrap().id);
        assert!(texts.eq(memory.texts().map(|(_, id)| id)));
    }
}

/// A closed store with contexts on several pages.
fn filled() -> (tempfile::TempDir, Vec<ConversationExchange>) {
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
        let mut table = transaction.open_table(ROWS_TABLE).unwrap();
        let row = izar_state::describe_row(&izar_common::wire::to_bytes(&all[9])).unwrap();
        table.remove(&*row.key).unwrap();
    });
    let snapshot = open_store(dir.path())
        .unwrap()
        .store
        .row_snapshot()
        .unwrap();
    let error = snapshot.digest().unwrap_err();
    assert!(format!("{error:#}").contains("rows are missing"));
}

#[test]
fn indexes_are_rebuilt_after_a_version_without_them_has_changed_the_rows() {
    let (dir, all) = filled();
    let mut disk = open_store(dir.path()).unwrap();
    let outdated: Vec<_> = disk.state.bulk_mut().entries(KeyRange::indexes()).collect();
    store(&mut disk, vec![erase(Some(all[0].turn))]);
    disk.store.flush().unwrap();
    let expected = (indexes(&mut disk.state), disk.store.flushed_digest());
    drop(disk);

    edit(dir.path(), |transaction| {
        transaction.delete_table(SECONDARY_INDEX_TABLE).unwrap();
        let mut table = transaction.open_table(SECONDARY_INDEX_TABLE).unwrap();
        for TableEntry { key, value } in outdated {
            table.insert(&*key, &*with_checksum(&key, &value)).unwrap();
        }
    });
    let mut disk = open_store(dir.path()).unwrap();
    assert_eq!(
        (indexes(&mut disk.state), disk.store.flushed_digest()),
        expected
    );
}

#[test]
fn a_new_partner_is_sent_every_row_page_by_page_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open_store(dir.path()).unwrap();
    store(&mut disk, set_up(2));
    for number in 1..=520 {
        let erased = TurnId(number.into());
        store(&mut disk, chat(erased, None, Vec::new()));
        store(
            &mut disk,
            vec![erase(Some(erased)), upload(id(number), None)],
        );
    }
    let meeting = random_orders(&disk.state, &mut SmallRng::seed_from_u64(0));
    store(&mut disk, meeting);

    let mut sent = 0;
    for feed in PartnerReplicationFeed::ALL {
        let mut ends = Vec::new();
        while ends.last() != Some(&true) {
            let (shipment, records) = disk.state.next_shipment(feed, usize::MAX).unwrap();
            sent += shipment.rows.len();
            ends.push(shipment.reaches_head);
            let mut receipt = shipment.to_ack(&records, 0, 0);
            // This test adds no texts, which would have the parts sent again.
            receipt.unread.clear();
            store(
                &mut disk,
                vec![Command::Sites(PartnerSiteCommand::Acknowledge(receipt))],
            );
            disk.store.flush().unwrap();
            drop(disk);
            disk = open_store(dir.path()).unwrap();
        }
        assert_eq!(
            ends.len(),
            if feed == PartnerReplicationFeed::Traffic {
                1
            } else {
                2
            }
        );
    }
    assert_eq!(sent, disk.state.shared_row_names().count());
}
