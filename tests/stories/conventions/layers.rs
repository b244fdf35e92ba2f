//! The layers of crates. The compiler forbids circles; these tests keep the order.

use std::collections::BTreeSet;

use izar_tests::binaries::repository;

use super::{check, in_home, names, sources};

/// A crate may use those before it in its own list, and those of `COMMON`.
const COMMON: &str = "common http spread vision formats sizing text";
const CONTROLLER: &str = "config filter tables state admin-types disk scheduler consensus backup migration hub s3 cluster documents search inference services gateway admin api controller";
const AGENT: &str = "cpu kernels models engine external agent";

/// The modules of `cli/src` that work on files or without a cluster, with the controller's own code.
const OFFLINE: &str = "audit/export backup bench/audit bench/filter filters hub migrate models/plan models/pull restore";

#[test]
fn a_crate_uses_only_the_layers_below_it() {
    for (folder, layers) in [("common", ""), ("controller", CONTROLLER), ("agent", AGENT)] {
        let order: Vec<&str> = COMMON.split(' ').chain(layers.split(' ')).collect();
        for path in crates().iter().filter(|path| path.starts_with(folder)) {
            let name = path.rsplit('/').next().unwrap();
            let place = order.iter().position(|layer| *layer == name);
            let below = &order[..place.unwrap_or_else(|| panic!("{path} has no layer"))];
            for used in dependencies(path) {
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
fn crates_do_not_know_what_they_are_separated_from() {
    let http = &["axum", "hyper", "http"][..];
    for (path, forbidden) in [
        ("controller/state", &["tokio", "izar-text"][..]),
        ("controller/scheduler", &["tokio"]),
        ("controller/inference", http),
        ("controller/services", http),
        ("cli", &["izar-admin", "izar-api", "izar-controller"]),
    ] {
        for used in dependencies(path) {
            assert!(!forbidden.contains(&&*used), "{path} uses {used}");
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

fn dependencies(path: &str) -> Vec<String> {
    let manifest = std::fs::read_to_string(repository().join(path).join("Cargo.toml")).unwrap();
    let (_, section) = manifest.split_once("[dependencies]\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    lines
        .filter_map(|line| Some(line.split_once(['.', ' '])?.0.to_owned()))
        .collect()
}
