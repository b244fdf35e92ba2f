//! An operator upgrades from a release. What it stored opens whole, and what it offered is still
//! there. The programs and the release's data are in `tests/released`.

use crate::signed_api::run_in;

#[test]
fn what_the_release_stored_gives_the_same_answers() {
    let _machine = izar_tests::shared();
    run_in("tests/released", "test_stored", &[]);
}

#[test]
fn released_names_remain_and_released_bytes_are_unchanged() {
    let _machine = izar_tests::shared();
    run_in("tests/released", "test_surface", &[]);
}

#[test]
fn directories_and_backups_of_format_0_are_migrated_whole() {
    let _machine = izar_tests::shared();
    run_in("tests/released", "test_format0", &[]);
}
