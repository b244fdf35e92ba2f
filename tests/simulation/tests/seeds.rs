//! About a minute of fixed seeds. `.ci/run simulation` runs many more, and plants every bug.

use std::process::Command;

/// Returns the exit code and the output.
fn simulate(arguments: &str) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), text)
}

fn digest(output: &str) -> &str {
    &output.split_once("digest ").expect(output).1[..16]
}

#[test]
fn the_fixed_seeds_pass() {
    let (code, output) = simulate("--from 1 --count 10");
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("histories: 10 passed"), "{output}");
}

#[test]
fn a_missing_sync_fails_with_a_story_and_is_replayed_exactly() {
    let (code, found) = simulate("--from 1 --count 200 --bug log-not-synced");
    assert_eq!(code, Some(1), "{found}");
    let (_, failure) = found.split_once("FAILED").expect(&found);
    let (_, replay) = failure.split_once("tests/simulate ").expect(&found);
    let has_lost_power = found.contains("power cut") || found.contains("switched off");
    assert!(has_lost_power, "{found}");

    let (code, replayed) = simulate(replay.lines().next().unwrap());
    assert_eq!(code, Some(1), "{replayed}");
    let (_, again) = replayed.split_once("FAILED").expect(&replayed);
    assert_eq!(digest(again), digest(failure));
}
