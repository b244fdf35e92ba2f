//! Replays the inputs that the fuzz targets keep: seeds, and inputs that once caused a failure.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use izar_fuzz::{TARGETS, corpus};

fn list(folder: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn each_folder_of_the_corpus_has_a_target() {
    let folders = TARGETS.iter().map(|target| corpus().join(target.name));
    assert_eq!(list(&corpus()), folders.collect());
}

#[test]
fn every_input_is_accepted_or_refused() {
    let mut failed = Vec::new();
    for target in TARGETS {
        for file in list(&corpus().join(target.name)) {
            let input = std::fs::read(&file).unwrap();
            if std::panic::catch_unwind(|| (target.run)(&input)).is_err() {
                failed.push(file);
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
