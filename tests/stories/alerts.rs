//! Checks that alerts, runbooks and metrics fit together: every alert has a section in the runbook
//! in both languages and a test that causes its fault, and only uses metrics that a controller
//! has.

use std::collections::BTreeSet;
use std::path::Path;

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

const RULES: &str = "ansible/roles/monitoring/files/alerts.yml";

/// The names that follow a word in a text.
fn after<'a>(text: &'a str, word: &str) -> BTreeSet<&'a str> {
    let name = |at: usize| {
        let rest = &text[at..];
        &rest[..rest
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(rest.len())]
    };
    text.match_indices(word)
        .map(|(at, word)| name(at + word.len()))
        .collect()
}

#[test]
fn every_alert_has_a_runbook_in_both_languages_and_a_test_that_makes_it_fire() {
    let rules = read(RULES);
    let alerts = after(&rules, "- alert: ");
    assert!(
        alerts.len() >= 17 && alerts.contains("IzarNoLeader"),
        "{alerts:?}"
    );
    for file in ["docs/operating.md", "docs/zh-CN/operating.md"] {
        let text = read(file);
        let told: BTreeSet<&str> = after(&text, "\n| `Izar").into_iter().collect();
        let expected: BTreeSet<&str> = alerts
            .iter()
            .map(|alert| alert.strip_prefix("Izar").unwrap())
            .collect();
        assert_eq!(told, expected, "{file}");
    }

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("alerts");
    let mut tests = String::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if name.starts_with("test_") {
            tests += &read(&format!("tests/alerts/{name}"));
        }
    }
    let calls = tests.split(".proving(").skip(1);
    let arguments = calls.filter_map(|rest| rest.split(')').next());
    let mut proven: BTreeSet<_> = arguments.flat_map(|text| after(text, "\"")).collect();
    let exceptions = read("tests/alerts/unproven.txt");
    proven.extend(after(&exceptions, "\n"));
    proven.retain(|name| name.starts_with("Izar"));
    let unmatched: Vec<_> = proven.symmetric_difference(&alerts).collect();
    assert!(
        unmatched.is_empty(),
        "{unmatched:?}: a rule needs a test in tests/alerts, and a test its rule"
    );
}

#[test]
fn every_metric_in_an_alert_exists() {
    let rules = read(RULES);
    let named = after(&rules, "izar_");
    assert!(named.len() >= 12, "{named:?}");
    let mut sources = String::new();
    let mut folders = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../controller")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            if entry.extension().is_some_and(|end| end == "rs") {
                sources += &std::fs::read_to_string(&entry).unwrap();
            } else if entry.is_dir() {
                folders.push(entry);
            }
        }
    }
    // The library appends `_total` and `_bucket` only to the metrics that are declared in this file.
    let declared = read("controller/cluster/src/metrics.rs");
    let known = |name: &&str| {
        let registered = name.trim_end_matches("_total").trim_end_matches("_bucket");
        sources.contains(&format!("\"izar_{name}\""))
            || declared.contains(&format!("\"izar_{registered}\""))
    };
    let unknown: Vec<_> = named.iter().filter(|name| !known(name)).collect();
    assert!(unknown.is_empty(), "nobody counts {unknown:?}");
}
