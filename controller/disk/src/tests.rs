//! What survives a crash at any step, and what expires.

use std::fs;
use std::path::PathBuf;

use izar_common::clock::Hlc;
use izar_common::id::ApiKeyId;
use izar_state::audit::{self, AuditEvent, AuditRecord};
use izar_state::fixture::{open_turn_write, two_turn_writes};

use super::trail::segment_path;
use super::*;

const DAY_MS: u64 = 86_400_000;

mod bulk;

struct Place(tempfile::TempDir);

impl Place {
    fn open(&self) -> anyhow::Result<OpenedStateStore> {
        let site = "east".parse().unwrap();
        StateStore::open(
            &self.0.path().join("state.redb"),
            &self.audit(),
            &site,
            &[1, 2, 3],
        )
    }
    fn audit(&self) -> PathBuf {
        self.0.path().join("audit")
    }
    fn segment(&self) -> Vec<u8> {
        fs::read(segment_path(&self.audit(), 1)).unwrap()
    }
    fn sealed(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.audit().join(SEALED_AUDIT_SEGMENTS_DIR))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

fn place() -> Place {
    Place(tempfile::tempdir().unwrap())
}

/// One audit record on each of these days, numbered from `first` on.
fn on_days(applied_index: u64, first: u64, days: impl IntoIterator<Item = u64>) -> StateWriteBatch {
    let mut audit = AuditFrameBuffer::default();
    for (seq, day) in (first..).zip(days) {
        let what = AuditEvent::KeyRevoked {
            key: ApiKeyId::new("k").unwrap(),
        };
        audit.push(&AuditRecord {
            site: "east".parse().unwrap(),
            seq,
            at: Hlc::from_ms(day * DAY_MS),
            what,
        });
    }
    StateWriteBatch {
        applied_index,
        changes: Vec::new(),
        audit,
    }
}

/// The numbers of all records that are there.
fn trail(store: &StateStore) -> Vec<u64> {
    let trail = store.reader().audit_trail().unwrap();
    let frames = trail.segments.iter().map(|segment| segment.read().unwrap());
    frames
        .flat_map(|frames| audit::decode(&frames).unwrap())
        .map(|record| record.seq)
        .collect()
}

#[test]
fn a_new_store_holds_the_state_that_every_site_begins_with() {
    let place = place();
    let first = place.open().unwrap();
    assert_eq!(first.voters, [1, 2, 3]);
    assert_eq!(
        first.state.digest(),
        ReplicatedState::new("east".parse().unwrap()).digest()
    );
    drop(first);
    let other = StateStore::open(
        &place.0.path().join("state.redb"),
        &place.audit(),
        &"west".parse().unwrap(),
        &[1],
    );
    assert!(other.is_err(), "rows of another site are refused");
}

#[test]
fn what_was_flushed_is_there_after_a_crash_and_the_rest_is_replayed() {
    let place = place();
    let OpenedStateStore {
        mut store,
        mut state,
        ..
    } = place.open().unwrap();
    for write in two_turn_writes(&mut state) {
        store.put(write);
    }
    store.flush().unwrap();
    let durable = state.digest();
    // These changes reach the segment, but no transaction names them.
    let later = open_turn_write(&mut state, 99);
    let audit = later.audit.clone();
    store.put(later);
    store.trail_writer.append(&audit).unwrap();
    let full = place.segment();
    let replayed = state.digest();
    drop((store, state));

    let OpenedStateStore {
        mut store,
        state: reopened,
        ..
    } = place.open().unwrap();
    assert_eq!(reopened.digest(), durable);
    assert_eq!(
        place.segment().len(),
        full.len() - audit.bytes().len(),
        "boot cuts off what no transaction names"
    );
    let mut reopened = reopened;
    store.put(open_turn_write(&mut reopened, 99));
    store.flush().unwrap();
    assert_eq!(place.segment(), full, "the replay writes the same bytes");
    drop((store, reopened));
    let again = place.open().unwrap();
    assert_eq!(again.state.digest(), replayed);
    let records = trail(&again.store);
    assert_eq!(records, (1..=records.len() as u64).collect::<Vec<_>>());
}

#[test]
fn a_segment_that_lost_bytes_is_refused() {
    let place = place();
    let OpenedStateStore {
        mut store,
        mut state,
        ..
    } = place.open().unwrap();
    for write in two_turn_writes(&mut state) {
        store.put(write);
    }
    store.flush().unwrap();
    drop((store, state));
    let path = segment_path(&place.audit(), 1);
    let whole = fs::read(&path).unwrap();
    fs::write(&path, &whole[..whole.len() - 1]).unwrap();
    assert!(format!("{:#}", place.open().unwrap_err()).contains("the disk lost some"));
    fs::remove_file(&path).unwrap();
    assert!(place.open().is_err());
}

#[test]
fn members_seal_the_same_segments_however_their_writes_were_grouped() {
    let days = [1, 2, 7, 8, 8, 9, 30, 30, 31];
    let one = place();
    let other = place();
    let mut store = one.open().unwrap().store;
    store.put(on_days(1, 1, days));
    store.flush().unwrap();
    assert_eq!(trail(&store), (1..=9).collect::<Vec<_>>());
    drop(store);
    for (applied, day) in (1..).zip(days) {
        // This time, the store is reopened before each write.
        let mut store = other.open().unwrap().store;
        store.put(on_days(applied, applied, [day]));
        store.flush().unwrap();
    }
    assert_eq!(one.sealed(), other.sealed());
    assert_eq!(one.sealed().len(), 2, "a week each: days 1 to 7, 8 to 9");
    let left = |place: &Place| fs::read(segment_path(&place.audit(), 3)).unwrap();
    assert_eq!(left(&one), left(&other));
    assert_eq!(
        fs::read_dir(one.audit()).unwrap().count(),
        2,
        "the open segment and the folder of the others"
    );
}

#[test]
fn a_crash_between_sealing_a_segment_and_naming_it_loses_no_record_and_leaves_no_file() {
    let place = place();
    let mut store = place.open().unwrap().store;
    store.put(on_days(1, 1, [1, 2]));
    store.flush().unwrap();
    let late = on_days(2, 3, [20]);
    assert_eq!(store.trail_writer.append(&late.audit).unwrap().len(), 1);
    assert_eq!(place.sealed().len(), 1);
    drop(store);
    let mut store = place.open().unwrap().store;
    assert_eq!((place.sealed().len(), trail(&store)), (0, vec![1, 2]));
    store.put(on_days(2, 3, [20]));
    store.flush().unwrap();
    assert_eq!((place.sealed().len(), trail(&store)), (1, vec![1, 2, 3]));
    // The opposite case: the segment is named, and the file that it was made from still exists.
    drop(store);
    fs::write(segment_path(&place.audit(), 1), "left").unwrap();
    let store = place.open().unwrap().store;
    assert!(!segment_path(&place.audit(), 1).exists());
    assert_eq!(trail(&store), [1, 2, 3]);
}

#[test]
fn a_segment_that_is_sealed_while_it_is_read_stays_until_the_reader_is_done() {
    let place = place();
    let mut store = place.open().unwrap().store;
    store.put(on_days(1, 1, [1, 2]));
    store.flush().unwrap();
    let audit_trail_snapshot = store.reader().audit_trail().unwrap();
    store.put(on_days(2, 3, [20]));
    store.flush().unwrap();
    assert_eq!(place.sealed().len(), 1);
    let [open] = &audit_trail_snapshot.segments[..] else {
        panic!("{:?}", audit_trail_snapshot.segments)
    };
    assert_eq!(audit::decode(&open.read().unwrap()).unwrap().len(), 2);
    drop(audit_trail_snapshot);
    store.put(on_days(3, 4, [20]));
    store.flush().unwrap();
    assert!(!segment_path(&place.audit(), 1).exists());
    assert_eq!(trail(&store), [1, 2, 3, 4]);
}

#[test]
fn segments_expire_as_a_whole_and_not_while_they_are_read() {
    let place = place();
    let mut store = place.open().unwrap().store;
    store.put(on_days(1, 1, [1, 2, 8, 14, 20, 21]));
    store.flush().unwrap();
    assert_eq!(place.sealed().len(), 2);
    assert_eq!(store.expire_audit_segments(0).unwrap(), Some(0));
    let audit_trail_snapshot = store.reader().audit_trail().unwrap();
    assert_eq!(
        store.expire_audit_segments(1).unwrap(),
        None,
        "it is being read"
    );
    drop(audit_trail_snapshot);
    assert_eq!(store.expire_audit_segments(1).unwrap(), Some(1));
    assert_eq!((trail(&store), place.sealed().len()), (vec![3, 4, 5, 6], 1));
    assert_eq!(
        store.expire_audit_segments(99).unwrap(),
        Some(1),
        "the open segment stays"
    );
    drop(store);
    assert_eq!(trail(&place.open().unwrap().store), [5, 6]);
}
