//! Files are replaced only through `izar_common::durable`, which syncs in the right order.

use super::{check, in_home};

/// The modules that rename for another purpose.
const RENAMING: [&str; 5] = [
    "common/src/durable",
    // Sets a damaged file aside. After a power cut, the next check does so again.
    "common/src/blob/check",
    // Moves files that are synced already, and then syncs each folder once.
    "controller/consensus/src/raft/rebuild",
    // A cache whose files are named by their hash, so a torn one is never used.
    "agent/kernels/src/cuda/compiled",
    // A link to a running cluster, which no power cut leaves running.
    "cli/dev/src/discovery",
];

#[test]
fn one_function_replaces_files() {
    check("use izar_common::durable", |source, line| {
        let persists = line.contains(".persist(") && !line.contains(".persist()");
        (line.contains("fs::rename") || persists)
            && !source.path.contains("tests")
            && !RENAMING.iter().any(|home| in_home(&source.path, home))
    });
}
