//! A few seconds of fixed seeds. `.ci/run simulation/serving` runs many more, and plants every bug.

use std::process::Command;

/// Returns the exit code and the output.
fn simulate(arguments: &str) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate-serving"))
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), text)
}

#[test]
fn serving_outlasts_each_kind_of_fault() {
    let (code, output) = simulate("--from 0 --count 14");
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("histories: 14 passed"), "{output}");
}

#[test]
fn a_large_model_outlasts_long_prompts_a_crash_and_a_poison() {
    let (code, output) = simulate("--from 14 --count 3");
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("histories: 3 passed"), "{output}");
}

#[test]
fn long_answers_outlast_restarts_broken_connections_and_congestion() {
    for (seed, bugs) in [
        (19, &["cuts-resumed-jobs", "stopping-cancels-jobs"][..]),
        (39, &["forgets-cancelled-tokens"]),
        (17, &["takes-busy-agent-for-dead"]),
    ] {
        let (code, output) = simulate(&format!("--seed {seed}"));
        assert_eq!(code, Some(0), "{output}");
        for bug in bugs {
            let (code, output) = simulate(&format!("--seed {seed} --bug {bug}"));
            assert_eq!(code, Some(1), "{bug}: {output}");
        }
    }
}

#[test]
fn suspects_that_wait_for_a_load_leave_the_spared_replica_to_others() {
    let (code, output) = simulate("--seed 1213985302");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn a_suspect_that_fails_on_its_fall_back_ends() {
    let (code, output) = simulate("--seed 1984463543");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn an_engine_that_is_never_probed_fails_a_check_and_is_replayed_exactly() {
    let arguments = "--seed 2 --bug dead-engine-stays-ready --verbose";
    let (code, output) = simulate(arguments);
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("FAILED"), "{output}");
    assert_eq!(simulate(arguments).1, output);
}
