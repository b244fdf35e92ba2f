//! A controller whose state differs from the others' raises an alert, and new data mends it.

use izar_consensus::store::{OpenedStateStore, StateStore, StateWriteBatch};
use izar_state::command::{Command, ControllerIncarnation};
use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;
use serde_json::Value;

use crate::golden_bytes::commands::batch;
use crate::golden_bytes::samples::name;

/// Gives a stopped controller a row and an audit record that are in no log, as a bug would.
fn diverge(site: &Site, node: &str) {
    let data = site.data(node);
    let marker: Value =
        serde_json::from_slice(&std::fs::read(data.join("izar.json")).unwrap()).unwrap();
    let site = name(marker["site"].as_str().unwrap());
    let OpenedStateStore {
        mut store,
        mut state,
        ..
    } = StateStore::open(&data.join("state.redb"), &data.join("audit"), &site, &[]).unwrap();

    let applied_index = state.applied_index();
    let origin = ControllerIncarnation {
        node: name("c9"),
        incarnation: 1,
    };
    let mut stray = batch(&origin, vec![Command::Readmit { node: name("c8") }]);
    stray.proposed_at = state.latest_change_time();
    let result = state.apply(applied_index + 1, &stray);
    store.put(StateWriteBatch {
        applied_index,
        changes: result.changes,
        audit: result.audit,
    });
    store.flush().unwrap();
}

fn wait_for_output(site: &Site, command: &[&str], text: &str) {
    until_true(text, || site.admin(1).run(command).stdout.contains(text));
}

#[test]
fn a_controller_that_differs_is_named_until_it_has_the_state_of_the_others() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    site.start_controllers();
    site.admin(3).create_key(&[]).unwrap();
    wait_for_output(&site, &["metrics"], "izar_controller_differences 0");

    site.stop("c3");
    diverge(&site, "c3");
    site.start("izar-controller", "c3");
    wait_for_output(
        &site,
        &["alerts", "list", "--json"],
        "the states of c1 and c3 differ",
    );

    // An export signs a checkpoint, which adds the audit trail to the two pairs of states.
    let folder = site.path("export").display().to_string();
    site.admin(1)
        .json(&["audit", "export", "--to", &folder])
        .unwrap();
    wait_for_output(&site, &["metrics"], "izar_controller_differences 3");

    site.stop("c3");
    std::fs::remove_dir_all(site.data("c3")).unwrap();
    site.start("izar-controller", "c3");
    wait_for_output(&site, &["metrics"], "izar_controller_differences 0");
    site.finish(&[
        "controllers have different data",
        "IzarControllersDiffer",
        "this member had lost its data",
    ]);
}

/// Controllers of two versions would otherwise sign different records.
#[test]
fn a_reworded_error_keeps_its_released_words_in_the_audit_trail() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let said = site.admin(1).run(&["models", "undeploy", "nothing"]);
    assert!(said.stderr.contains("see izar models list"), "{said:?}");
    until_true("the record", || {
        let trail = site.admin(1).run(&["audit", "search", "--json"]).stdout;
        trail.contains(r#""there is no deployment nothing""#)
    });
    site.finish(&[]);
}
