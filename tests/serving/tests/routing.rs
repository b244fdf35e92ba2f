//! What the routing achieves under the benchmark's loads, and how bad input is refused.

use std::fmt;
use std::path::PathBuf;
use std::process::{Command, Output};

const TOKENS_PER_ID: usize = 512;

/// One run of a load.
struct Run {
    controllers: u32,
    arguments: String,
    output: String,
}

/// The lines of a trace.
#[derive(Default)]
struct Trace(String);

#[test]
fn chats_find_nearly_all_their_earlier_turns() {
    for run in run_on_all_sites("--load chats --replicas 2") {
        // Each of 24 users adds 3,000 tokens and five times 300, and 512 are shared. That allows 79.5 %.
        assert!(run.figure("hits, %") >= 78.0, "{run}");
    }
}

#[test]
fn shared_instructions_use_all_replicas_and_nobody_waits_beside_a_free_slot() {
    for run in run_on_all_sites("--load instructions") {
        let even_share = run.figure("requests") / 4.0;
        let counts = run.figures("requests per replica");
        assert!(
            counts.iter().all(|count| *count >= even_share / 2.0),
            "{run}"
        );
        assert_eq!(
            run.figure("waited beside a replica with room"),
            0.0,
            "{run}"
        );
    }
}

#[test]
fn short_questions_do_not_wait_behind_documents() {
    for run in run_on_all_sites("--load documents") {
        let max_percent = if run.controllers == 1 { 1.0 } else { 5.0 };
        assert!(
            run.figure("short questions over 1 s, %") <= max_percent,
            "{run}"
        );
    }
}

#[test]
fn fast_replicas_get_most_documents() {
    for run in run_on_all_sites("--load documents --slow-replicas 2") {
        let counts = run.figures("documents per replica");
        assert!(
            counts[2] + counts[3] >= 2.0 * (counts[0] + counts[1]),
            "{run}"
        );
    }
}

#[test]
fn conversations_behind_shared_instructions_spread_over_caches_that_only_together_hold_them() {
    // 32 conversations begin with the same 8 ids and 4 of their own, and add one in each of three later turns.
    let mut trace = Trace::default();
    for turn in 0..4 {
        for user in 1..=32 {
            let own_ids = 100 * user..100 * user + 4 + turn;
            trace.add(20_000 * turn + 500 * user, (0..8).chain(own_ids));
        }
    }
    let needed_tokens = ((2 * 8 + 32 * 7) * TOKENS_PER_ID) as f64;
    let earlier_turn_tokens = (32 * (4 + 5 + 6) * TOKENS_PER_ID) as f64;

    let arguments = trace.save("conversations") + " --replicas 2 --cache-tokens 80000";
    for run in run_on_all_sites(&arguments) {
        let recomputed_tokens = run.figure("computed prompt tokens") - needed_tokens;
        assert!(recomputed_tokens <= 0.05 * earlier_turn_tokens, "{run}");
    }
}

#[test]
fn a_long_document_with_ten_short_questions_is_computed_once() {
    let mut trace = Trace::default();
    for question in 0..10 {
        trace.add(3_000 * question, (0..195).chain([1_000 + question]));
    }
    for run in run_on_all_sites(&trace.save("document")) {
        assert!(run.figure("computed prompt tokens") < 110_000.0, "{run}");
    }
}

#[test]
fn an_idle_engine_takes_the_benchmarks_times_and_evicts_the_end_of_its_oldest_prompt() {
    let mut trace = Trace::default();
    trace.add(0, 0..25);
    let run = Run::new(&trace.save("one-prompt"), 1);
    assert_eq!(run.figure("first token, mean, s"), 0.8, "{run}");

    // The cache holds 40 ids, so the second prompt takes the place of the last 10 of the first.
    trace.add(5_000, 100..125);
    trace.add(10_000, 0..25);
    let arguments = trace.save("three-prompts") + " --replicas 1 --cache-tokens 20480";
    let run = Run::new(&arguments, 1);
    assert_eq!(run.figure("hits, %"), 20.0, "{run}");
}

#[test]
fn a_seed_gives_the_same_figures_again() {
    let run = || Run::new("--load documents --seconds 10 --seed 5", 3).output;
    assert_eq!(run(), run());
}

#[test]
fn a_bad_trace_is_refused_with_its_line() {
    let good = r#"{"timestamp": 0, "input_length": 513, "output_length": 1, "hash_ids": [1, 2]}"#;
    let mistakes = [
        ("}", "", "expected one JSON object"),
        ("timestamp", "time", "`timestamp` is missing"),
        (
            ": 0",
            ": 1700000000000",
            "`timestamp` must be a number from 0 to",
        ),
        ("513", "0", "`input_length` must be a number from 1 to"),
        (
            ": 1,",
            ": -1,",
            "`output_length` must be a number from 0 to",
        ),
        ("2]", "2.5]", "`hash_ids` must be a list of integers"),
        (
            ", 2]",
            "]",
            "`hash_ids` needs an id for every 512 of the 513",
        ),
        (
            "2]",
            "2, 3]",
            "`hash_ids` needs an id for every 512 of the 513 tokens, but has 3",
        ),
    ];
    for (right, wrong, message) in mistakes {
        let trace = Trace(format!(
            "\u{feff}{good}\r\n\n{}\n",
            good.replace(right, wrong)
        ));
        assert_refused(&trace.save("bad"), &format!("bad.jsonl, line 3: {message}"));
    }
    assert_refused(&Trace::default().save("empty"), "has no requests");
    assert_refused(
        "--load trace --trace missing.jsonl",
        "cannot read the trace missing.jsonl",
    );
}

#[test]
fn options_that_do_not_fit_together_are_refused() {
    assert_refused("--load trace", "needs --trace FILE");
    assert_refused(
        "--load chats --trace any.jsonl",
        "--trace needs --load trace",
    );
    assert_refused("--load chats --slow-replicas 5", "only 4 replicas");
    assert_refused("--load chats --count 5", "cannot be used with");
    assert_refused("--replicas 2", "--load");
}

/// Runs a load through one and three controllers, on Izar's engine and on an external one.
fn run_on_all_sites(arguments: &str) -> [Run; 4] {
    let sites = [(1, "izar"), (3, "izar"), (1, "external"), (3, "external")];
    sites.map(|(controllers, engine)| {
        Run::new(&format!("{arguments} --engine {engine}"), controllers)
    })
}

fn assert_refused(arguments: &str, message: &str) {
    let output = simulate(arguments);
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{arguments}: {error}");
    assert!(error.contains(message), "{arguments}: {error}");
}

fn simulate(arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulate-serving"));
    command.current_dir(env!("CARGO_TARGET_TMPDIR"));
    command.args(arguments.split(' ')).output().unwrap()
}

impl Run {
    /// Every request must be answered.
    fn new(arguments: &str, controllers: u32) -> Self {
        let arguments = format!("{arguments} --controllers {controllers} --tick-ms 50");
        let output = simulate(&arguments);
        assert!(output.status.success(), "{arguments}: {output:?}");
        let output = String::from_utf8(output.stdout).unwrap();
        let run = Self {
            controllers,
            arguments,
            output,
        };
        assert_eq!(run.figure("failed"), 0.0, "{run}");
        run
    }

    fn figure(&self, name: &str) -> f64 {
        self.figures(name)[0]
    }

    fn figures(&self, name: &str) -> Vec<f64> {
        let mut lines = self.output.lines().filter_map(|line| line.split_once("  "));
        let (_, values) = lines.find(|(label, _)| *label == name).expect(name);
        values
            .split_whitespace()
            .map(|value| value.parse().unwrap())
            .collect()
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "tests/simulate-serving {}\n{}",
            self.arguments, self.output
        )
    }
}

impl Trace {
    fn add(&mut self, at_ms: usize, ids: impl Iterator<Item = usize>) {
        let ids = Vec::from_iter(ids);
        let row = serde_json::json!({
            "timestamp": at_ms,
            "input_length": ids.len() * TOKENS_PER_ID,
            "output_length": 40,
            "hash_ids": ids,
        });
        self.0 += &format!("{row}\n");
    }

    /// Returns the arguments that replay it.
    fn save(&self, name: &str) -> String {
        let file = format!("routing-{name}.jsonl");
        std::fs::write(
            PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(&file),
            &self.0,
        )
        .unwrap();
        format!("--load trace --trace {file}")
    }
}
