//! The layers of crates. The compiler forbids circles; these tests keep the order, also through
//! the dependencies of dependencies.

use std::collections::BTreeSet;
use std::process::Command;

use izar_tests::binaries::repository;

use super::{check, in_home, names, sources};

/// A crate may use those before it in its own list, and those of `COMMON`.
const COMMON: &str = "common http spread vision formats sizing text";
const CONTROLLER: &str = "config filter tables state admin-types disk history scheduler consensus backup migration hub s3 cluster node documents search hosted inference services gateway admin api controller";
const AGENT: &str = "cpu kernels models engine external agent";

/// The modules of `cli/src` that work on files or without a cluster, with the controller's own code.
const OFFLINE: &str = "audit/export backup bench/audit bench/filter filters hub migrate models/plan models/pull project_restore restore";

const ANY_DEPTH: u32 = u32::MAX;

/// The direct dependencies decide, because those of a lower layer are lower still.
#[test]
fn a_crate_uses_only_the_layers_below_it() {
    let trees = cargo_tree("", &["--workspace", "--depth=1", "--no-dedupe"]);
    for (folder, layers) in [("common", ""), ("controller", CONTROLLER), ("agent", AGENT)] {
        let order: Vec<&str> = COMMON.split(' ').chain(layers.split(' ')).collect();
        for path in crates().iter().filter(|path| path.starts_with(folder)) {
            let name = path.rsplit('/').next().unwrap();
            let place = order.iter().position(|layer| *layer == name);
            let below = &order[..place.unwrap_or_else(|| panic!("{path} has no layer"))];
            let root = format!("({})", repository().join(path).display());
            let is_own = |tree: &&str| tree.lines().next().unwrap().ends_with(&root);
            let tree = trees.split("\n\n").find(is_own);
            for used in packages_below(tree.unwrap_or_else(|| panic!("{path} has no tree"))) {
                let layer = used.strip_prefix("izar-");
                assert!(
                    layer.is_none_or(|layer| below.contains(&layer)),
                    "{path} uses {used}"
                );
            }
        }
    }
}

#[test]
fn crates_do_not_reach_what_they_are_separated_from() {
    let machinery = "raft redb redis hayro-interpret izar-documents izar-text izar-http axum";
    for (path, forbidden) in [
        ("controller/config", machinery),
        ("controller/admin-types", machinery),
        ("controller/state", machinery),
        ("controller/scheduler", machinery),
        ("controller/inference", "axum"),
        ("controller/services", "axum"),
        ("cli", "izar-inference axum"),
    ] {
        let reached = dependencies(path, ANY_DEPTH);
        assert!(reached.contains("quinn-proto"), "indirect ones are listed");
        for name in forbidden.split(' ') {
            assert!(
                !reached.contains(name),
                "{path} reaches {name}; in that folder, `cargo tree -e normal -i {name}` shows how"
            );
        }
    }
}

/// `izar-common` and the HTTP client bring these along, so only their direct use can be ruled out.
#[test]
fn pure_crates_name_no_runtime_and_services_no_http() {
    for (path, forbidden) in [
        ("controller/state", "tokio"),
        ("controller/scheduler", "tokio"),
        ("controller/inference", "hyper http"),
        ("controller/services", "hyper http"),
    ] {
        let used = dependencies(path, 1);
        for name in forbidden.split(' ') {
            assert!(!used.contains(name), "{path} uses {name}");
        }
    }
}

#[test]
fn only_offline_commands_bypass_the_admin_types() {
    let crates = "izar_state izar_cluster izar_consensus izar_backup izar_migration izar_scheduler izar_inference";
    // Any command may name the file of a tenant's backup.
    let local = ["use izar_backup::tenant;"];
    check("import this through izar_admin_types", |source, line| {
        source.path.strip_prefix("cli/src/").is_some_and(|path| {
            crates.split(' ').any(|name| names(line, name))
                && !OFFLINE.split(' ').any(|module| in_home(path, module))
                && !local.contains(&line)
        })
    });
}

fn crates() -> BTreeSet<&'static str> {
    let paths = sources().iter().map(|source| &source.path);
    let crates: BTreeSet<_> = paths
        .filter_map(|path| Some(path.split_once("/src/")?.0))
        .collect();
    assert!(crates.len() > 10, "the crates are found: {crates:?}");
    crates
}

/// The packages that the crate in a folder needs outside of its tests, at most `depth` steps away.
fn dependencies(path: &str, depth: u32) -> BTreeSet<String> {
    packages_below(&cargo_tree(path, &[&format!("--depth={depth}")]))
}

fn cargo_tree(path: &str, options: &[&str]) -> String {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges=normal", "--prefix=none"])
        .args(options)
        .current_dir(repository().join(path))
        .output()
        .unwrap();
    assert!(tree.status.success(), "{tree:?}");
    String::from_utf8(tree.stdout).unwrap()
}

fn packages_below(tree: &str) -> BTreeSet<String> {
    // The first line is the crate itself.
    let lines = tree.lines().skip(1);
    lines
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}
