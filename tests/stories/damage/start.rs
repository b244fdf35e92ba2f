//! A controller with a damaged file that it cannot fetch again serves the right data or names that file.

use std::path::Path;
use std::process::Command;

use izar_tests::nodes::Site;
use izar_tests::process;
use izar_tests::waiting::{SOON, until_true};

use super::{Harm, Stored, seeded};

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
    let mut random = seeded();
    let mut site = Site::new(1, false);
    let stored = Stored::on(&mut site);
    site.stop("c1");
    let data = site.data("c1");
    let log = site.logs().join("c1.log");
    copy(&data, &site.path("intact"));

    for name in [
        "state.redb",
        "raft.redb",
        "izar.json",
        SEGMENT,
        "scrub.json",
    ] {
        for harm in Harm::ALL {
            std::fs::remove_dir_all(&data).unwrap();
            std::fs::remove_file(&log).unwrap();
            copy(&site.path("intact"), &data);
            harm.apply(&data.join(name), &mut random);
            site.start("izar-controller", "c1");
            until_true("a start or a refusal", SOON, || {
                !process::runs(site.pid("c1")) || site.admin(1).status().is_ok()
            });
            if process::runs(site.pid("c1")) {
                stored.wait_readable(&site);
                let search = site.admin(1).run(&["audit", "search"]);
                assert_eq!(search.success, name != SEGMENT, "{search:?}");
                site.kill("c1");
            } else {
                assert!(!site.wait_ended("c1"));
                assert!(std::fs::read_to_string(&log).unwrap().contains(name));
            }
            assert!(harm == Harm::Remove || data.join(name).exists());
        }
    }
}
