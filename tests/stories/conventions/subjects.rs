//! Checks the order of the subjects inside a crate, which the compiler does not keep.
//!
//! A subject is a top-level module with its folder. Unit tests may use anything.

use std::collections::{BTreeMap, BTreeSet};

use super::sources;

const STATE: &str = "controller/state/src/";

/// The top-level modules of the state. Each may use only those before it.
const ORDER: &[&str] = &[
    "base",
    "site_date",
    "partner",
    "access",
    "deployments",
    "turns",
    "cluster",
    "erasures",
    "audit",
    "items",
    "conversations",
    "retention",
    "sites",
    // The rest has no rows, and combines the subjects.
    "calendar",
    "reports",
    "config",
    "preconditions",
    "prohibitions",
    "command",
    "tables",
    "apply",
    "fixture",
];

/// What all may take from the state's root: the types that combine the subjects, and a crate. Its
/// other names are re-exports, which would hide where an import leads.
const FROM_ROOT: &[&str] = &[
    "ReplicatedState",
    "SharedReplicatedState",
    "ReplicatedConfig",
    "AuditEvent",
    "filter",
];

/// Methods of a higher subject that a lower one calls. Before adding one, try to make the call in
/// `apply` or in the higher subject.
const UPWARD_CALLS: &[(&str, &str)] = &[
    // A setting that changes as a side effect gets its version for the other site at once.
    ("access", "record_setting_change"),
    ("audit", "record_setting_change"),
    ("deployments", "record_setting_change"),
    // An attachment is kept only if its background request or its exchange is stored.
    ("items", "background_request"),
    ("items", "chain_containing"),
    // A leave and a lent share depend on what the other site has received, which only the outbox knows.
    ("partner", "is_unacknowledged"),
    // A turn's conversation is checked between its key and its quota.
    ("turns", "check_context"),
];

/// A file of a crate, without its tests.
struct File {
    path: &'static str,
    /// Its top-level module, or `lib`.
    subject: &'static str,
    /// How many `super::` lead to the crate's root.
    depth: usize,
    code: String,
}

#[test]
fn a_subject_of_the_state_imports_only_those_before_it() {
    let mut wrong = Vec::new();
    for file in files(STATE).filter(|file| file.subject != "lib") {
        let allowed = &ORDER[..=rank(file.subject)];
        for name in imports(&file.code, file.depth) {
            if !allowed.contains(&name) && !FROM_ROOT.contains(&name) {
                wrong.push(format!("{} imports crate::{name}", file.path));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The methods and fields of `State` need no import, so they could bypass the order.
#[test]
fn a_subject_of_the_state_calls_upward_only_where_listed() {
    let (root, files): (Vec<_>, Vec<_>) = files(STATE).partition(|file| file.subject == "lib");
    let mut upward = BTreeSet::new();
    for (kind, variable) in [("ReplicatedState", "state"), ("ReplicatedConfig", "config")] {
        let header = format!("impl {kind} {{");
        let fields = field_owners(&root[0].code, kind);
        let mut methods = BTreeMap::new();
        for file in &files {
            for block in blocks(&file.code, &header) {
                let names = block.split(" fn ").skip(1).map(|rest| tokens(rest)[0]);
                methods.extend(names.map(|name| (name, file.subject)));
            }
        }

        for file in &files {
            let own = blocks(&file.code, &header).flat_map(|block| members(block, "self"));
            for (name, is_call) in own.chain(members(&file.code, variable)) {
                let owners = if is_call { &methods } else { &fields };
                if let Some(owner) = owners.get(name)
                    && rank(owner) > rank(file.subject)
                {
                    upward.insert((file.subject, name));
                }
            }
        }
    }
    assert_eq!(upward, UPWARD_CALLS.iter().copied().collect());
}

#[test]
fn no_circle_joins_two_subjects_of_the_scheduler() {
    let (root, files): (Vec<_>, Vec<_>) =
        files("controller/scheduler/src/").partition(|file| file.subject == "lib");
    let subjects: Vec<_> = files.iter().map(|file| file.subject).collect();
    let mut edges = BTreeSet::new();
    for file in &files {
        let names = imports(&file.code, file.depth).into_iter();
        let used = names.filter_map(|name| owner(&root[0].code, &subjects, name));
        edges.extend(used.map(|other| (file.subject, other)));
    }
    assert_eq!(circles(edges), BTreeSet::new());
}

#[test]
fn imports_and_circles_are_found_however_they_are_written() {
    let code = "use crate::{a::{X, y}, B};\nuse super::sibling;\nsuper::super::c::f(crate::d::Z);";
    assert_eq!(imports(code, 2), ["a", "B", "c", "d"]);
    assert_eq!(imports("use super::*;", 1), ["*"]);
    assert_eq!(owner("pub use a::{\n X,\n Y};", &["a"], "Y"), Some("a"));
    let edges = [("a", "b"), ("b", "c"), ("c", "b"), ("c", "d"), ("d", "d")];
    assert_eq!(circles(edges.into()), [("b", "c"), ("c", "b")].into());
}

fn rank(subject: &str) -> usize {
    let found = ORDER.iter().position(|other| *other == subject);
    found.unwrap_or_else(|| panic!("give {subject} a place in ORDER, or move it into a subject"))
}

fn files(folder: &str) -> impl Iterator<Item = File> {
    sources().iter().filter_map(move |source| {
        let module = source.path.strip_prefix(folder)?.strip_suffix(".rs")?;
        let parts: Vec<_> = module.split('/').collect();
        let lines = source.code.split(|line| line == "mod tests {").next()?;
        (!parts.contains(&"tests")).then(|| File {
            path: &source.path,
            subject: parts[0],
            depth: parts.len(),
            code: lines.join("\n"),
        })
    })
}

/// The names that a module at this depth takes from its crate's root.
fn imports(code: &str, depth: usize) -> Vec<&str> {
    let mut names = Vec::new();
    let tokens = tokens(code);
    let supers = ["super", ":", ":"].repeat(depth);
    for at in 0..tokens.len() {
        let rest = &tokens[at..];
        let absolute = rest.strip_prefix(&["crate", ":", ":"]);
        match absolute.or(rest.strip_prefix(&supers[..])) {
            Some(group @ ["{", ..]) => names.extend(first_names(group)),
            Some([name, ..]) => names.push(*name),
            _ => {}
        }
    }
    names
}

/// The first name of each path in a group such as `{a::{b, c}, d}`.
fn first_names<'a>(group: &[&'a str]) -> Vec<&'a str> {
    let mut names = Vec::new();
    let mut nesting = 0;
    for pair in group.windows(2) {
        match pair[0] {
            "{" => nesting += 1,
            "}" if nesting == 1 => break,
            "}" => nesting -= 1,
            _ => {}
        }
        if nesting == 1 && matches!(pair[0], "{" | ",") && pair[1] != "}" {
            names.push(pair[1]);
        }
    }
    names
}

/// The subject behind a name in a crate's root: the module itself, or the one that it is imported from.
fn owner<'a>(root: &'a str, subjects: &[&str], name: &'a str) -> Option<&'a str> {
    let mut statements = root.split(';').map(tokens);
    let import = statements.find(|words| words.contains(&"use") && words.contains(&name));
    let mut words = [name].into_iter().chain(import.unwrap_or_default());
    words.find(|word| subjects.contains(word))
}

/// The fields of a struct in the state's root, with the subjects that their types come from.
fn field_owners<'a>(root: &'a str, kind: &str) -> BTreeMap<&'a str, &'a str> {
    let header = format!("pub struct {kind} {{");
    let body = blocks(root, &header).next().expect("it is in the root");
    let field = |line: &'a str| {
        let (name, written_type) = line.split_once(": ")?;
        let words = tokens(written_type).into_iter();
        let mut names = words.filter(|word| word.starts_with(char::is_alphabetic));
        let subject = names.find_map(|word| owner(root, ORDER, word))?;
        Some((tokens(name).pop()?, subject))
    };
    body.lines().filter_map(field).collect()
}

/// The bodies of the top-level blocks with this first line.
fn blocks<'a>(code: &'a str, header: &str) -> impl Iterator<Item = &'a str> {
    let starts = code.split(header).skip(1);
    starts.filter_map(|rest| rest.split("\n}").next())
}

/// Each name that follows `receiver.`, and whether it is called.
fn members<'a>(code: &'a str, receiver: &str) -> Vec<(&'a str, bool)> {
    tokens(code)
        .windows(4)
        .filter(|words| words[..2] == [receiver, "."])
        .map(|words| (words[2], words[3] == "("))
        .collect()
}

/// Drops the edges that begin or end a path, until only circles and what connects them are left.
fn circles<'a>(mut edges: BTreeSet<(&'a str, &'a str)>) -> BTreeSet<(&'a str, &'a str)> {
    loop {
        let before = edges.len();
        let (starts, ends): (Vec<_>, Vec<_>) = edges.iter().copied().unzip();
        edges.retain(|(from, to)| from != to && ends.contains(from) && starts.contains(to));
        if edges.len() == before {
            return edges;
        }
    }
}

/// Splits code into words and single other characters.
fn tokens(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
        let (token, after) = rest.split_at(end.unwrap_or(rest.len()).max(first.len_utf8()));
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}
