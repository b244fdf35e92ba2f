//! The scrub finds damage that no request has met, and the doctor reports what cannot be mended.

use anyhow::ensure;
use izar_common::blob::hash_file;
use izar_tests::nodes::Site;
use izar_tests::tiny;
use izar_tests::waiting::{until, until_true};

use super::{Harm, Stored, files, seeded, text};

fn scrub_often(site: &Site, node: &str) {
    site.edit_config(node, "[log]", "[scrub]\npause_s = 1\n[log]");
}

#[test]
fn the_doctor_names_damaged_files_that_have_no_other_copy() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(1, false);
    scrub_often(&site, "c1");
    Stored::on(&mut site);
    scrub_often(&site, "a1");
    site.start("izar-agent", "a1");
    let admin = site.admin(1);
    let model = tiny::copy(&site.path("tiny"), None);
    tiny::deploy(&admin, &model, "tiny", 1);
    admin.wait_ready("tiny", 1);
    let configs = ["c1", "a1"].map(|node| site.config(node));
    let doctor = || {
        admin
            .run(&[
                "doctor",
                "--config",
                text(&configs[0]),
                "--agent-config",
                text(&configs[1]),
            ])
            .stdout
    };
    until_true("both scrubs to end", || {
        doctor().matches("the last scrub ended").count() == 2
    });

    let (hash, _) = hash_file(&model.join("model.safetensors")).unwrap();
    let victims = [
        files(&site.data("c1").join("texts"), ".texts").remove(0),
        files(&site.data("c1").join("audit"), ".audit").remove(0),
        site.data("c1").join(format!("blobs/{hash}")),
        site.data("a1").join(format!("blobs/{hash}")),
    ];
    for path in &victims {
        Harm::Flip.apply(path, &mut random);
    }
    until("the doctor to name them", || {
        let said = doctor();
        ensure!(
            victims.iter().all(|path| said.contains(text(path))),
            "{said}"
        );
        Ok(())
    });
    until_true("the worker to stop", || {
        admin.ready_replicas("tiny").unwrap() == 0
    });

    admin
        .json(&["models", "import", text(&model), "--name", "tiny"])
        .unwrap();
    admin.wait_ready("tiny", 1);
    assert!(!doctor().contains(".damaged"));
    site.finish(&[
        "stored texts are",
        "a stored file",
        "worker fail",
        "cannot be fetched yet",
    ]);
}

#[test]
fn a_damaged_audit_segment_is_fetched_from_another_controller() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(3, false);
    scrub_often(&site, "c1");
    site.start_controllers();
    // A restore seals the open segment.
    let admin = site.admin(1);
    admin.create_key(&[]).unwrap();
    let taken = admin
        .json(&["backup", "--to", text(&site.path("kept"))])
        .unwrap();
    for node in ["c1", "c2", "c3"] {
        site.kill(node);
        std::fs::remove_dir_all(site.data(node)).unwrap();
        admin
            .json(&[
                "restore",
                taken["kept_as"].as_str().unwrap(),
                "--config",
                text(&site.config(node)),
            ])
            .unwrap();
    }
    site.start_controllers();

    let segment = files(&site.data("c1").join("audit/sealed"), "").remove(0);
    let intact = std::fs::read(&segment).unwrap();
    for harm in Harm::ALL {
        harm.apply(&segment, &mut random);
        until_true("an intact segment", || {
            std::fs::read(&segment).is_ok_and(|now| now == intact)
        });
    }
    site.finish(&["a stored file is damaged", "no leader"]);
}
