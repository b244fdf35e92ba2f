//! A backup from a damaged controller says what it lacks, and a damaged backup is refused.

use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;
use serde_json::Value;

use super::{Harm, Stored, files, seeded, text};

#[test]
fn a_backup_that_lacks_texts_fails_and_replaces_no_complete_one() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(1, false);
    Stored::on(&mut site);
    let admin = site.admin(1);
    let kept = site.path("kept");
    let config = site.config("c1");
    let backup = ["backup", "--to", text(&kept), "--keep", "1"];
    let verify = |file: &str| admin.run(&["backup", "verify", file, "--config", text(&config)]);
    let complete = admin.json(&backup).unwrap();
    let complete = complete["kept_as"].as_str().unwrap();

    for ending in [".izarbak", ".izarerased"] {
        let file = files(&kept, ending).remove(0);
        let intact = std::fs::read(&file).unwrap();
        for harm in Harm::ALL {
            harm.apply(&file, &mut random);
            let said = verify(complete);
            assert!(!said.success && said.stderr.contains(ending), "{said:?}");
            std::fs::write(&file, &intact).unwrap();
        }
    }

    Harm::Zeros.apply(
        &files(&site.data("c1").join("texts"), ".texts")[0],
        &mut random,
    );
    let taken = admin.run(&[&backup[..], &["--json"]].concat());
    let incomplete: Value = serde_json::from_str(&taken.stdout).unwrap();
    let incomplete = incomplete["kept_as"].as_str().unwrap();
    for said in [taken, verify(incomplete)] {
        assert!(
            !said.success && said.stderr.contains("texts of tenant default"),
            "{said:?}"
        );
    }
    assert!(verify(complete).success);
    assert_eq!(admin.status().unwrap()["last_backup"]["kept_as"], complete);

    let empty = site.path("restored");
    let said = admin.run(&[
        "restore",
        incomplete,
        "--config",
        text(&config),
        "--data-dir",
        text(&empty),
    ]);
    assert!(said.success && said.stdout.contains("MISSING"), "{said:?}");
    assert!(said.stderr.contains("repeat the erasures"), "{said:?}");
    site.finish(&["stored texts are", "omits unreadable"]);
}

#[test]
fn a_backup_lists_a_tenants_own_storage_and_succeeds() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    Stored::on(&mut site);
    let volume = site.path("volume");
    std::fs::create_dir(&volume).unwrap();
    let admin = site.admin(1);
    admin
        .json(&["tenants", "set", "default", "--storage", text(&volume)])
        .unwrap();
    let taken = admin
        .json(&["backup", "--to", text(&site.path("kept"))])
        .unwrap();
    assert_eq!(
        taken["omitted"][0],
        "3 of the stored texts of tenant default, which has its own storage"
    );
    site.finish(&[]);
}

#[test]
fn a_damaged_audit_segment_or_backup_of_a_tenant_is_named() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(1, false);
    let stored = Stored::on(&mut site);
    // Enough to seal a segment.
    site.note_backups(1, 1_400);
    until_true("a sealed segment", || {
        !files(&site.data("c1").join("audit/sealed"), "").is_empty()
    });
    let admin = site.admin(1);
    let kept = site.path("kept");
    let config = site.config("c1");
    admin.json(&["backup", "--to", text(&kept)]).unwrap();
    admin
        .json(&["tenants", "backup", "default", "--to", text(&kept)])
        .unwrap();
    let [backup, segment, tenant] =
        [".izarbak", ".izaraudit", ".izartenant"].map(|ending| files(&kept, ending).remove(0));
    let verify = vec!["backup", "verify", text(&backup), "--config", text(&config)];
    let restore = vec!["tenants", "restore", "default", text(&tenant)];

    for (file, command) in [(&segment, verify), (&tenant, restore)] {
        let name = file.file_name().unwrap().to_str().unwrap();
        let intact = std::fs::read(file).unwrap();
        for harm in Harm::ALL {
            harm.apply(file, &mut random);
            let said = admin.run(&command);
            assert!(!said.success && said.stderr.contains(name), "{said:?}");
            std::fs::write(file, &intact).unwrap();
        }
        admin.json(&command).unwrap();
    }
    stored.wait_readable(&site);
    site.finish(&[]);
}
