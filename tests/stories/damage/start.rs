//! A controller with a damaged file that it cannot fetch again serves the right data or names that file.

use std::path::Path;
use std::process::Command;

use izar_tests::nodes::Site;
use izar_tests::process;
use izar_tests::waiting::until_true;

use super::{Harm, Stored, files, seeded, text};

const SEGMENT: &str = "audit/000000000001.audit";

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn a_controller_starts_with_all_its_data_or_names_the_damaged_file() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let stored = Stored::on(&mut site);
    let volume = site.path("volume");
    std::fs::create_dir(&volume).unwrap();
    let moving = ["tenants", "set", "default", "--storage", text(&volume)];
    site.admin(1).json(&moving).unwrap();
    until_true("the texts to move", || {
        files(&site.data("c1").join("texts"), ".texts").is_empty()
    });
    site.stop("c1");

    let names = [
        "state.redb",
        "raft.redb",
        "izar.json",
        SEGMENT,
        "scrub.json",
        "texts/folders.json",
    ];
    start_with_each_damaged(&mut site, &names, |site, name| {
        stored.wait_readable(site);
        let search = site.admin(1).run(&["audit", "search"]);
        assert_eq!(search.success, name != SEGMENT, "{search:?}");
    });
}

#[test]
fn damage_after_a_restore_brings_back_nothing_that_was_erased() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let stored = Stored::on(&mut site);
    let admin = site.admin(1);
    let kept = site.path("kept");
    let config = site.config("c1");
    let before = admin.json(&["backup", "--to", text(&kept)]).unwrap();
    admin.json(&["tenants", "erase", "default", "-y"]).unwrap();
    admin.json(&["backup", "--to", text(&kept)]).unwrap();
    site.stop("c1");
    std::fs::remove_dir_all(site.data("c1")).unwrap();
    let before = before["kept_as"].as_str().unwrap();
    admin
        .json(&["restore", before, "--config", text(&config)])
        .unwrap();

    start_with_each_damaged(
        &mut site,
        &["erasures.json", "erasures.sha256"],
        |site, _| {
            let client = site.client(1, Some(&stored.key));
            assert_eq!(client.get(&stored.responses[0].0).unwrap().status, 404);
        },
    );
}

/// Starts the stopped controller with each harm to each file. Calls `check` unless it refuses.
fn start_with_each_damaged(site: &mut Site, names: &[&str], check: impl Fn(&Site, &str)) {
    let mut random = seeded();
    let data = site.data("c1");
    let log = site.logs().join("c1.log");
    copy(&data, &site.path("intact"));

    for name in names {
        for harm in Harm::ALL {
            std::fs::remove_dir_all(&data).unwrap();
            std::fs::remove_file(&log).unwrap();
            copy(&site.path("intact"), &data);
            harm.apply(&data.join(name), &mut random);
            site.start("izar-controller", "c1");
            until_true("a start or a refusal", || {
                !process::runs(site.pid("c1")) || site.admin(1).status().is_ok()
            });
            if process::runs(site.pid("c1")) {
                check(site, name);
                site.kill("c1");
            } else {
                assert!(!site.wait_ended("c1"));
                assert!(std::fs::read_to_string(&log).unwrap().contains(name));
            }
            assert!(harm == Harm::Remove || data.join(name).exists());
        }
    }
}
