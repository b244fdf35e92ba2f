//! Commands that erase say everything that would go, and ask first at a terminal.

use std::process::Command;

use izar_tests::cluster::Options;
use izar_tests::waiting::until_true;
use izar_tests::{binaries, cli};
use serde_json::json;

/// Types its first argument into a terminal, runs the others there, and prints the screen.
const TERMINAL: &str = "
import os, subprocess, sys
ours, theirs = os.openpty()
os.write(ours, sys.argv[1].encode() + bytes([10]))
subprocess.run(sys.argv[2:], stdin=theirs, stdout=theirs, stderr=theirs, timeout=180)
os.write(theirs, bytes(1))
print(b''.join(iter(lambda: os.read(ours, 1), bytes(1))).decode())
";

#[test]
fn an_erasure_lists_everything_and_asks_at_a_terminal() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).start();
    let script = |words: &str| {
        let said = cli::run_in(
            "izar",
            &words.split(' ').collect::<Vec<_>>(),
            &cluster.environment(),
        );
        assert!(said.success, "{said:?}");
        said.stdout
    };
    let person = |words: &str, answer: &str, expected: &str| {
        let output = Command::new("python3")
            .args(["-c", TERMINAL, answer])
            .arg(binaries::path("izar"))
            .args(words.split(' '))
            .envs(cluster.environment())
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(expected),
            "{output:?}"
        );
    };
    let document = cluster.dir().join("hours.txt");
    std::fs::write(&document, "Visitors are welcome until eight.").unwrap();
    script("knowledge create ward --model echo");
    script(&format!("knowledge add ward {}", document.display()));

    let everything = "0 conversations, 1 file, 1 knowledge base";
    person("tenants erase default", "", everything);
    let from_backup = "only from an earlier backup.";
    for (words, warning) in [
        ("knowledge remove ward --all", from_backup),
        ("contexts remove default --all", "It cannot be undone."),
        ("tune remove any", from_backup),
    ] {
        person(words, "n", "nothing was changed");
        person(words, "n", warning);
    }
    let dry_run = || script("tenants erase default --dry-run");
    assert!(dry_run().contains(everything));

    script("projects set default --audit-texts true");
    let body = json!({"model": "echo", "prompt": "Hello", "max_tokens": 2});
    cluster.client().post("/v1/completions", &body).unwrap();
    script("audit hold case --reason case --since 2020-01-01");
    until_true("audited texts to be listed", || {
        dry_run().contains("texts of project default (under a legal hold")
    });
    script("audit release case --yes");

    person(
        "tenants erase default",
        "y",
        &format!("deleted {everything}"),
    );
    person(
        "tenants erase default --yes",
        "n",
        "deleted 0 conversations and",
    );
    cluster.finish(&[]);
}
