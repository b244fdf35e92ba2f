//! Texts in real folders: what can be read, and what is left in the files.

use std::collections::BTreeSet;
use std::path::Path;

use izar_common::id::TurnId;
use proptest::prelude::*;

use super::*;
use crate::state::text::Text;
use crate::state::{Config, Tenant};

/// A writer, and the state that it follows.
struct Member {
    dir: tempfile::TempDir,
    writer: Option<Writer>,
    config: Config,
    named: BTreeSet<u8>,
}

fn text(number: u8) -> Text {
    Text {
        tenant: "ward".parse().unwrap(),
        id: TextId::exchange(TurnId(number.into())),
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
            config: Config::default(),
            named: BTreeSet::new(),
        };
        member.restart();
        member
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn ids(&self) -> impl Fn() -> Vec<TextId> + use<> {
        let named = self.named.clone();
        move || named.iter().map(|number| text(*number).id).collect()
    }

    fn restart(&mut self) {
        self.writer = None;
        self.writer =
            Some(Writer::open(self.path("home"), "c1".into(), &self.config, &self.ids()).unwrap());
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
            .apply(TextChange::Put(text(number)));
        self.settle();
    }

    fn erase(&mut self, number: u8) {
        self.named.remove(&number);
        self.writer
            .as_mut()
            .unwrap()
            .apply(TextChange::Erase(text(number).id));
    }

    fn settle(&mut self) {
        let ids = self.ids();
        let (writer, mut busy) = (self.writer.as_mut().unwrap(), true);
        while busy {
            busy = writer.tidy(&self.config, &ids).unwrap();
            writer.flush(&self.config).unwrap();
        }
    }

    fn readable(&self) -> BTreeSet<u8> {
        let texts = self.writer.as_ref().unwrap().reader();
        (0..20)
            .filter(|number| texts.read(text(*number).id).unwrap() == Some(text(*number).sealed))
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
    let file = std::fs::read_dir(member.path("home"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    member.set_storage(Some("a"));
    member.settle();
    assert_eq!(member.readable(), [1].into());
    assert!(!file.exists());
}

#[test]
fn a_second_controller_of_the_same_name_leaves_the_storage_alone() {
    let (mut live, mut drill) = (Member::new(), Member::new());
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

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn the_files_hold_exactly_the_named_texts_in_the_wanted_folder(
        steps in prop::collection::vec((0..7, 0..9_u8), 0..40),
    ) {
        let (mut member, mut wanted) = (Member::new(), 0);
        for (action, number) in steps {
            match action {
                0..3 => member.put(number),
                3..5 => member.erase(number),
                5 => member.restart(),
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
