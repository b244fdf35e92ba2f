//! What a long run must reach. A fault that never strikes, or a branch that never runs, proves nothing.

use std::collections::BTreeMap;

use crate::checks::quota;
use crate::commands;
use crate::faults::{self, Fault};
use crate::kernel::{disk, net};
use crate::operator::{self, Task};
use crate::sick::{self, Sickness};

/// What the faults cause, and the log lines of the controllers' rare branches.
const BRANCHES: &[&str] = &[
    disk::DROPPED_WRITE,
    disk::TORN_WRITE,
    disk::DROPPED_NAME,
    disk::DROPPED_RENAME,
    net::LOST,
    net::LATE,
    net::REPEATED,
    faults::OVERLOADED_START,
    sick::HANDS_OVER,
    operator::restore::INTERRUPTED,
    quota::BUDGET_RENEWED,
    "storage or state failed, the process ends",
    "the log is slow to record the commit index",
    "no leader; the cluster cannot commit changes",
    "closing a connection that a pause has slowed down",
    "this controller fell behind or caught up",
    "this member has no data and is waiting for the group's state",
    "this member had lost its data and received the group's state",
    "this member was away for longer than the leader's log reaches back",
    "this member was away for too long and is waiting for the state of another one",
    "this member was away for too long and takes the state of another one",
    "this controller has rejoined after its data directory was rolled back",
    "this controller stops for good",
    "removed a database whose creation was interrupted",
    "the index of texts is out of date; making it again",
    "overwriting unreadable bytes that hold no missing text",
    "fetched audit segments from other controllers",
    "removed expired audit segments",
    "resealing stored data under the new master key",
    "a clock cannot be trusted; see docs/operating.md#clocks",
    "problem with the other site",
];

/// Prints the counts. Returns whether none is zero.
pub fn print(counts: &BTreeMap<String, u64>) -> bool {
    let groups: [(&str, Vec<String>); 5] = [
        (
            "faults",
            Fault::ALL.iter().map(|it| format!("{it:?}")).collect(),
        ),
        (
            "sicknesses",
            Sickness::ALL.iter().map(|it| format!("{it:?}")).collect(),
        ),
        (
            "procedures",
            Task::ORDINARY
                .iter()
                .chain(Task::FOR_TWO_SITES)
                .map(|it| format!("{it:?}"))
                .collect(),
        ),
        (
            "commands that took effect, once for each replica",
            commands::names().map(Into::into).collect(),
        ),
        (
            "rare branches",
            BRANCHES.iter().map(|it| it.to_string()).collect(),
        ),
    ];
    let mut missed = Vec::new();
    for (title, names) in groups {
        println!("{title}:");
        for name in names {
            let count = counts.get(&name).copied().unwrap_or(0);
            println!("{count:10}  {name}");
            missed.extend((count == 0).then_some(name));
        }
    }
    if !missed.is_empty() {
        println!("never reached: {}", missed.join("; "));
    }
    missed.is_empty()
}
