//! Applications use key pairs, quotas and conversations through the Python package, also while
//! controllers fail. The programs are in `tests/signed`.

use std::process::Command;

use izar_tests::binaries::{self, repository};
use izar_tests::python;

fn run(module: &str) {
    let output = Command::new(python::with_izar_client())
        .args(["-B", "-m", "unittest", module])
        .current_dir(repository().join("tests/signed"))
        .env("IZAR", binaries::path("izar"))
        .output()
        .expect("Python starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn signed_requests_get_what_their_scopes_and_quotas_allow() {
    let _machine = izar_tests::exclusive();
    run("test_api");
}

#[test]
fn quotas_and_conversations_stay_exact_while_controllers_fail() {
    let _machine = izar_tests::exclusive();
    run("test_faults");
}
