//! Texts in real folders: what can be read, and what is left in the files.

use std::collections::BTreeSet;
use std::path::Path;

use izar_common::id::TurnId;
use izar_state::{ReplicatedConfig, Tenant};
use proptest::prelude::*;

use super::*;

/// A writer, and the state that it follows.
struct Member {
    dir: tempfile::TempDir,
    writer: Option<SealedTextStoreWriter>,
    config: ReplicatedConfig,
    named: BTreeSet<u8>,
    starts: u64,
}

fn text(number: u8) -> SealedText {
    SealedText {
        tenant: "ward".parse().unwrap(),
        id: SealedTextId::exchange(TurnId(u128::from_be_bytes([number + 100; 16]))),
        sealed: format!("<text {number}>").into(),
    }
}

/// The texts that occur anywhere in the files of a folder.
fn found_in(folder: &Path) -> BTreeSet<u8> {
    let files = std::fs::read_dir(folder).into_iter().flatten();
    let bytes: Vec<u8> = files
        .flat_map(|file| std::fs::read(file.unwrap().path()).unwrap())
        .collect();
    let all = String::from_utf8_lossy(&bytes);
    (0..20)
        .filter(|number| all.contains(&format!("<text {number}>")))
        .collect()
}

impl Member {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for storage in ["a", "b"] {
            std::fs::create_dir(dir.path().join(storage)).unwrap();
        }
        let mut member = Self {
            dir,
            writer: None,
            config: ReplicatedConfig::default(),
            named: BTreeSet::new(),
            starts: 0,
        };
        member.restart();
        member
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn restart(&mut self) {
        self.writer = None;
        self.starts += 1;
        let named = self.named.iter().map(|number| text(*number));
        let named = named.map(|text| (text.tenant, text.id));
        let writer = SealedTextStoreWriter::open(
            self.path("home"),
            "c1".into(),
            Some(self.starts),
            &self.config,
            named,
        );
        self.writer = Some(writer.unwrap());
    }

    /// Does something that reaches the files but not the index, as in a crash or an older version.
    fn without_index(&mut self, change: impl FnOnce(&mut Self)) {
        let path = self.path("home").join(INDEX_FILE);
        let before = std::fs::read(&path).unwrap();
        change(self);
        self.writer = None;
        std::fs::write(path, before).unwrap();
    }

    fn replace(&mut self, new: Vec<SealedText>) {
        let text_store = self.texts();
        let replacing = std::thread::spawn(move || text_store.replace(new).unwrap());
        while !replacing.is_finished() {
            self.settle();
        }
        replacing.join().unwrap();
    }

    fn set_storage(&mut self, name: Option<&str>) {
        let storage = name.map(|name| self.path(name).display().to_string());
        let tenant = Tenant {
            storage,
            ..Tenant::new(text(0).tenant)
        };
        self.config.tenants.insert(tenant.id.clone(), tenant);
    }

    fn put(&mut self, number: u8) {
        self.named.insert(number);
        self.writer
            .as_mut()
            .unwrap()
            .apply(SealedTextChange::Put(text(number)))
            .unwrap();
        self.settle();
    }

    fn erase(&mut self, number: u8) {
        self.named.remove(&number);
        self.writer
            .as_mut()
            .unwrap()
            .apply(SealedTextChange::Erase(text(number).id))
            .unwrap();
        self.settle();
    }

    fn settle(&mut self) {
        let writer = self.writer.as_mut().unwrap();
        let mut busy = true;
        while busy {
            busy = writer.maintenance_step(&self.config).unwrap();
            writer.flush(&self.config).unwrap();
        }
    }

    fn texts(&self) -> SealedTextStore {
        self.writer.as_ref().unwrap().reader()
    }

    fn readable(&self) -> BTreeSet<u8> {
        let text_store = self.texts();
        (0..20)
            .filter(|number| {
                text_store.read(text(*number).id).unwrap() == Some(text(*number).sealed)
            })
            .collect()
    }
}

#[test]
fn storage_that_was_not_mounted_catches_up_with_new_texts_and_erasures() {
    let mut member = Member::new();
    member.set_storage(Some("a"));
    member.put(1);
    member.put(2);
    std::fs::rename(member.path("a/c1"), member.path("away")).unwrap();
    member.put(3);
    member.restart();
    member.erase(1);
    member.put(4);
    assert_eq!(found_in(&member.path("home")), [3, 4].into());
    assert!(!member.path("a/c1").exists());

    std::fs::rename(member.path("away"), member.path("a/c1")).unwrap();
    member.restart();
    member.settle();
    assert_eq!(member.readable(), [2, 3, 4].into());
    assert_eq!(found_in(&member.path("a/c1")), [2, 3, 4].into());
    assert_eq!(found_in(&member.path("home")), [].into());
}

#[test]
fn a_damaged_text_keeps_no_other_from_moving() {
    let mut member = Member::new();
    member.put(1);
    member.put(2);
    let file = member.texts().segment_paths()[&1].clone();
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    member.set_storage(Some("a"));
    member.settle();
    assert_eq!(member.readable(), [1].into());
    assert!(file.exists());
    member.erase(2);
    assert!(!file.exists());
}

/// The size of a record whose number has one digit.
const RECORD: usize = 33;

/// A member with the texts 0 to 3 in one file, which `damage` changes.
fn damaged(damage: impl FnOnce(&mut Vec<u8>)) -> (Member, PathBuf) {
    let mut member = Member::new();
    (0..4).for_each(|number| member.put(number));
    let file = member.texts().segment_paths()[&1].clone();
    let mut bytes = std::fs::read(&file).unwrap();
    damage(&mut bytes);
    std::fs::write(&file, bytes).unwrap();
    (member, file)
}

#[test]
fn texts_that_do_not_decode_are_kept_until_each_is_erased_or_mended() {
    let (mut member, file) =
        damaged(|bytes| (0..4).for_each(|number| bytes[number * RECORD + 4] ^= 1));
    let before = std::fs::read(&file).unwrap();
    member.restart();
    member.settle();
    assert_eq!(std::fs::read(&file).unwrap(), before);
    assert_eq!(member.texts().damaged_files(), [file.as_path()]);

    member.erase(1);
    member.restart();
    member.settle();
    assert_eq!(found_in(&member.path("home")), [0, 2, 3].into());
    assert!(!member.texts().may_hold_erased());

    // The other controller sent its copy before the erasure.
    member.replace((0..4).map(text).collect());
    assert_eq!(member.readable(), [0, 2, 3].into());
    assert!(!file.exists());
}

#[test]
fn an_erasure_is_pending_while_damage_hides_which_bytes_it_covers() {
    let (mut member, file) =
        damaged(|bytes| (1..3).for_each(|number| bytes[number * RECORD + 9] ^= 1));
    assert!(member.texts().read(text(1).id).is_err());
    member.settle();
    member.erase(0);
    member.erase(1);
    assert_eq!(found_in(&member.path("home")), [1, 2, 3].into());
    assert!(member.texts().may_hold_erased());

    member.erase(2);
    assert_eq!(member.readable(), [3].into());
    assert!(!file.exists() && !member.texts().may_hold_erased());
}

#[test]
fn a_torn_end_is_dropped() {
    let (mut member, _) = damaged(|bytes| bytes.extend_from_within(..RECORD / 2));
    member.restart();
    member.settle();
    assert_eq!(member.readable(), [0, 1, 2, 3].into());
    assert!(member.texts().damaged_files().is_empty());
}

#[test]
fn damage_at_any_position_costs_only_the_records_that_it_touches() {
    let (_member, file) = damaged(|_| ());
    let intact = std::fs::read(file).unwrap();
    let ids = [0, 1, 2, 3].map(|number| text(number).id);
    for at in 0..intact.len() {
        for (length, value) in [
            (1, 0),
            (1, 5),
            (1, 62),
            (1, 255),
            (7, 0),
            (RECORD, 0),
            (50, 0),
        ] {
            let mut bytes = intact.clone();
            bytes[at..intact.len().min(at + length)].fill(value);
            let found = scan::scan_segment(&bytes.clone().into(), |id| ids.contains(&id));
            for ((now, was), id) in bytes.chunks(RECORD).zip(intact.chunks(RECORD)).zip(ids) {
                let is_found = found.records.iter().any(|record| record.id == id);
                assert!(is_found || now != was, "{length} times {value} at {at}");
            }
        }
    }
}

#[test]
fn a_second_controller_of_the_same_name_leaves_the_storage_alone() {
    let mut live = Member::new();
    let mut drill = Member::new();
    live.set_storage(Some("a"));
    live.put(1);
    drill.config = live.config.clone();
    drill.put(2);
    assert_eq!(found_in(&live.path("a/c1")), [1].into());
}

#[test]
fn storage_that_was_moved_by_hand_keeps_its_texts() {
    let mut member = Member::new();
    member.set_storage(Some("a"));
    member.put(1);
    std::fs::rename(member.path("a/c1"), member.path("b/c1")).unwrap();
    member.set_storage(Some("b"));
    member.settle();
    assert_eq!(member.readable(), [1].into());
}

#[test]
fn a_running_backup_still_reads_a_text_that_is_erased_on_disk() {
    let mut member = Member::new();
    member.put(1);
    let pinned = member.texts().pin();
    member.erase(1);
    assert_eq!(found_in(&member.path("home")), [].into());
    assert_eq!(pinned.read(text(1).id), Some(text(1).sealed));
    assert_eq!(member.texts().pin().read(text(1).id), None);
}

#[test]
fn a_file_that_was_away_for_a_while_is_read_again() {
    let (mut member, file) = damaged(|_| ());
    std::fs::rename(&file, member.path("away")).unwrap();
    assert!(member.texts().read(text(1).id).is_err());
    member.settle();
    std::fs::rename(member.path("away"), &file).unwrap();
    assert_eq!(member.readable(), [0, 1, 2, 3].into());
}

#[test]
fn a_start_reads_neither_the_state_nor_unchanged_files() {
    let mut member = Member::new();
    member.put(1);
    let path = member.texts().segment_paths()[&1].clone();
    let modified = path.metadata().unwrap().modified().unwrap();
    std::fs::write(&path, [7; RECORD]).unwrap();
    std::fs::File::open(path)
        .unwrap()
        .set_modified(modified)
        .unwrap();
    member.named.clear();
    member.restart();
    assert!(member.texts().contains(text(1).id));

    // The first read finds the damage.
    assert!(member.texts().read(text(1).id).is_err());
    member.settle();
    assert_eq!(
        member.texts().missing_counts(),
        [(text(1).tenant, 1)].into()
    );
}

#[test]
fn the_texts_of_a_file_that_is_gone_at_a_start_are_missing() {
    let (mut member, file) = damaged(|_| ());
    std::fs::remove_file(file).unwrap();
    member.restart();
    let missing = member
        .texts()
        .list_missing(&[text(0).tenant].into(), 9)
        .unwrap();
    assert!(missing.into_keys().eq((0..4).map(|number| text(number).id)));
}

#[test]
fn a_text_whose_row_came_first_is_missing_until_it_follows() {
    let mut member = Member::new();
    member.put(1);
    for SealedText { tenant, id, .. } in [text(1), text(2)] {
        member
            .writer
            .as_mut()
            .unwrap()
            .apply(SealedTextChange::Expect(tenant, id))
            .unwrap();
    }
    assert_eq!(
        member.texts().missing_counts(),
        [(text(2).tenant, 1)].into()
    );
    member.put(2);
    assert!(member.texts().missing_counts().is_empty());
}

#[test]
fn a_replacement_does_not_undo_a_later_change_of_content() {
    let mut member = Member::new();
    member.put(1);
    member.replace(vec![SealedText {
        sealed: text(19).sealed,
        ..text(1)
    }]);
    assert_eq!(found_in(&member.path("home")), [1].into());
}

#[test]
fn an_older_copy_in_storage_that_returns_does_not_undo_a_replacement() {
    let mut member = Member::new();
    member.set_storage(Some("a"));
    member.put(1);
    std::fs::rename(member.path("a/c1"), member.path("away")).unwrap();
    member.replace(vec![SealedText {
        sealed: text(9).sealed,
        ..text(1)
    }]);
    std::fs::rename(member.path("away"), member.path("a/c1")).unwrap();
    member.restart();
    member.settle();
    assert_eq!(found_in(&member.path("a/c1")), [9].into());
}

#[test]
fn a_damaged_index_is_made_again() {
    let (mut member, _) = damaged(|_| ());
    member.writer = None;
    let path = member.path("home").join(INDEX_FILE);
    let mut bytes = std::fs::read(&path).unwrap();
    for at in 0..bytes.len() {
        bytes[at] ^= u8::from(bytes[at..].starts_with(&text(2).id.0));
    }
    std::fs::write(path, bytes).unwrap();
    member.restart();
    member.settle();
    assert_eq!(member.readable(), [0, 1, 2, 3].into());
}

#[test]
fn a_replaced_text_leaves_no_copy_even_while_its_file_moves() {
    let (mut member, _) = damaged(|_| ());
    let (done, _is_done) = sync_channel(1);
    let texts = vec![SealedText {
        sealed: text(9).sealed,
        ..text(1)
    }];
    member
        .texts()
        .replacements
        .send(TextReplacement { texts, done })
        .unwrap();
    member.set_storage(Some("a"));
    member.settle();
    assert_eq!(found_in(&member.path("home")), [].into());
    assert_eq!(found_in(&member.path("a/c1")), [0, 2, 3, 9].into());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn the_files_hold_exactly_the_named_texts_in_the_wanted_folder(
        steps in prop::collection::vec((0..9, any::<bool>(), 0..9_u8), 0..30),
    ) {
        let mut member = Member::new();
        let mut wanted = 0;
        for (action, is_put, number) in steps {
            let change = |member: &mut Member| {
                if is_put {
                    member.put(number)
                } else {
                    member.erase(number)
                }
            };
            match action {
                0..2 => member.put(number),
                2..5 => change(&mut member),
                5 => member.restart(),
                // A crash, after which the log is replayed.
                6 => {
                    member.without_index(change);
                    member.restart();
                    change(&mut member);
                }
                // A rollback to a version without an index.
                7 => {
                    member.without_index(change);
                    member.starts += 1;
                    member.restart();
                }
                _ => wanted = usize::from(number % 3),
            }
            member.set_storage([None, Some("a"), Some("b")][wanted]);
            prop_assert_eq!(&member.readable(), &member.named);
        }
        member.settle();
        for (at, folder) in ["home", "a/c1", "b/c1"].into_iter().enumerate() {
            let expected = if at == wanted { member.named.clone() } else { BTreeSet::new() };
            prop_assert_eq!(found_in(&member.path(folder)), expected);
        }
    }
}
