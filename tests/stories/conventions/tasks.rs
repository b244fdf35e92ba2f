//! Keeps every task of the daemons under the supervisor, `izar_common::tasks`.

use super::sources;

/// A worker is a process of its own, which the agent supervises as a whole.
const DAEMONS: [&str; 3] = ["common/", "controller/", "agent/src/"];
const EXEMPT: [&str; 3] = ["common/src/tasks.rs", "tests", "interleavings"];

const KINDS: [&str; 5] = [
    "process_critical",
    "process_critical_until_done",
    "restarting",
    "reporting_panic",
    "catching_panic_blocking",
];
/// A child process, a thread whose panic reaches its caller, and the supervisor's own function.
const OTHERS: [&str; 3] = ["Process::", "scope.", "tasks::"];

#[test]
fn every_task_of_a_daemon_is_supervised() {
    let mut found = Vec::new();
    for source in sources() {
        let is_daemon = DAEMONS.iter().any(|folder| source.path.starts_with(folder));
        if is_daemon && !EXEMPT.iter().any(|part| source.path.contains(part)) {
            let shipped = source
                .code
                .iter()
                .take_while(|line| !line.ends_with("mod tests {"));
            let code: String = shipped.map(|line| line.trim()).collect();
            found.extend(unsupervised(&code).map(|call| format!("{}: {call:.80}", source.path)));
        }
    }
    assert!(
        found.is_empty(),
        "use izar_common::tasks for:\n{}",
        found.join("\n")
    );
}

#[test]
fn a_bare_spawn_is_found() {
    for (code, count) in [
        ("tokio::spawn(run());", 1),
        ("set.spawn(run());tasks::reporting_panic(a, b)", 1),
        (
            "spawn(async { tokio::spawn(tasks::reporting_panic(a, b)) })",
            1,
        ),
        ("use tokio::task::{JoinSet, spawn_blocking};", 1),
        ("tokio::task::spawn_blocking(work)", 1),
        ("set.spawn(end.until(tasks::restarting(a, b, c)))", 0),
        (
            "use izar_common::tasks::spawn_blocking;spawn_blocking(work)",
            0,
        ),
        ("command.spawn()", 0),
    ] {
        assert_eq!(unsupervised(code).count(), count, "{code}");
    }
}

/// The code from each `spawn` on whose argument does not begin with a function of the supervisor.
fn unsupervised(code: &str) -> impl Iterator<Item = &str> {
    code.match_indices("spawn").filter_map(|(at, _)| {
        let (before, call) = code.split_at(at);
        if call.starts_with("spawn_blocking") && !before.ends_with('.') {
            let statement = before.rsplit(';').next()?;
            return (before.ends_with("task::") || statement.starts_with("use tokio"))
                .then_some(call);
        }
        let names = ["spawn(", "spawn_on(", "spawn_local(", "spawn_blocking("];
        let argument = names.iter().find_map(|name| call.strip_prefix(name))?;
        let head = argument.split([';', ',']).next()?;
        let is_wrapped = !head.contains("spawn")
            && KINDS
                .iter()
                .any(|kind| head.contains(&format!("tasks::{kind}(")));
        let is_other = argument.starts_with(')')
            || before.ends_with("fn ")
            || OTHERS.iter().any(|other| before.ends_with(other));
        (!is_wrapped && !is_other).then_some(call)
    })
}
