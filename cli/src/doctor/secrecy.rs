//! Whether secrets in a daemon's memory can reach a disk, in a core file or through swap.

use std::path::Path;

use super::DoctorFinding;

/// The kernel's settings for core dumps and swap, for one process and its machine.
#[derive(Debug, Clone, Copy)]
struct CoreDumpAndSwapSettings<'a> {
    /// `/proc/<pid>/limits`
    limits: &'a str,
    /// `/proc/sys/kernel/core_pattern`
    core_pattern: &'a str,
    /// `/proc/swaps`
    swaps: &'a str,
    /// `memory.swap.max` of its control group, if it exists
    swap_max: Option<&'a str>,
}

/// Checks a running daemon.
pub fn run_checks(daemon: &str, pid: u32) -> Vec<DoctorFinding> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let groups = read(&format!("/proc/{pid}/cgroup"));
    let swap_max = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .and_then(|group| {
            let group = Path::new("/sys/fs/cgroup").join(group.trim_start_matches('/'));
            std::fs::read_to_string(group.join("memory.swap.max")).ok()
        });
    let settings = CoreDumpAndSwapSettings {
        limits: &read(&format!("/proc/{pid}/limits")),
        core_pattern: &read("/proc/sys/kernel/core_pattern"),
        swaps: &read("/proc/swaps"),
        swap_max: swap_max.as_deref(),
    };
    vec![
        check_core_dumps(daemon, settings),
        check_swap(daemon, settings),
    ]
}

fn check_core_dumps(daemon: &str, settings: CoreDumpAndSwapSettings<'_>) -> DoctorFinding {
    const CHECK_NAME: &str = "core files";
    let Some(limit) = parse_core_limit(settings.limits) else {
        let found = format!("cannot read the limits of the {daemon}");
        return DoctorFinding::warning(CHECK_NAME, found, "run this as root");
    };
    let pattern = settings.core_pattern.trim();
    let fix =
        format!("set LimitCORE=1 in the unit of the {daemon} and restart it (docs/systemd.md)");
    match (pattern.chars().next(), limit) {
        // The kernel ignores the limit in this case.
        (Some('@'), _) => {
            let found = format!(
                "core_pattern sends core files to the socket {pattern}, regardless of the limit"
            );
            let fix = "set kernel.core_pattern (sysctl) to a file or a program, for which the limit works";
            DoctorFinding::warning(CHECK_NAME, found, fix)
        }
        (_, 1) => DoctorFinding::ok(CHECK_NAME, format!("the {daemon} writes none")),
        (Some('|'), 0) => {
            let found = format!(
                "the {daemon} has a limit of 0, which does not stop the program in core_pattern from getting a core file"
            );
            DoctorFinding::warning(CHECK_NAME, found, fix)
        }
        (_, 0) => DoctorFinding::ok(CHECK_NAME, format!("the {daemon} writes none")),
        _ => DoctorFinding::failure(
            CHECK_NAME,
            format!("a core file of the {daemon} would contain prompts and keys"),
            fix,
        ),
    }
}

/// The soft limit of core files in bytes, in the text of `/proc/<pid>/limits`.
fn parse_core_limit(limits: &str) -> Option<u64> {
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max core file size"))?;
    let word = line.split_whitespace().next()?;
    if word == "unlimited" {
        Some(u64::MAX)
    } else {
        word.parse().ok()
    }
}

fn check_swap(daemon: &str, settings: CoreDumpAndSwapSettings<'_>) -> DoctorFinding {
    const CHECK_NAME: &str = "swap";
    // zram is compressed memory, not a disk.
    let on_disk = |line: &&str| !line.starts_with("/dev/zram");
    let disks: Vec<&str> = settings
        .swaps
        .lines()
        .skip(1)
        .filter(on_disk)
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    if disks.is_empty() {
        return DoctorFinding::ok(CHECK_NAME, "this machine does not swap to a disk");
    }
    if settings.swap_max.is_some_and(|max| max.trim() == "0") {
        return DoctorFinding::ok(CHECK_NAME, format!("the {daemon} may not be swapped out"));
    }
    let found = format!(
        "memory of the {daemon}, which contains secrets, may be written to {}",
        disks.join(", ")
    );
    let fix = "turn off swap (swapoff -a, and /etc/fstab), or set MemorySwapMax=0 in the unit, which needs cgroup v2";
    DoctorFinding::warning(CHECK_NAME, found, fix)
}

#[cfg(test)]
mod tests {
    use super::super::DoctorVerdict;
    use super::*;

    const NO_SWAP: &str = "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n";

    fn core(limit: &str, core_pattern: &str) -> DoctorVerdict {
        let limits = format!(
            "Limit   Soft Limit   Hard Limit   Units\nMax core file size        {limit}      unlimited    bytes\n"
        );
        check_core_dumps(
            "agent",
            CoreDumpAndSwapSettings {
                limits: &limits,
                core_pattern,
                swaps: "",
                swap_max: None,
            },
        )
        .verdict
    }

    #[test]
    fn a_limit_of_0_stops_core_files_but_only_1_stops_programs_too() {
        let judged = |pattern: &str| ["1", "0", "unlimited"].map(|limit| core(limit, pattern));
        assert_eq!(
            judged("core\n"),
            [DoctorVerdict::Ok, DoctorVerdict::Ok, DoctorVerdict::Failure]
        );
        assert_eq!(
            judged("|/usr/share/apport/apport %p\n"),
            [
                DoctorVerdict::Ok,
                DoctorVerdict::Warning,
                DoctorVerdict::Failure
            ]
        );
        assert_eq!(core("1", "@/run/core.sock\n"), DoctorVerdict::Warning);
        let unseen = CoreDumpAndSwapSettings {
            limits: "",
            core_pattern: "core",
            swaps: "",
            swap_max: None,
        };
        assert_eq!(
            check_core_dumps("agent", unseen).verdict,
            DoctorVerdict::Warning
        );
    }

    #[test]
    fn swap_on_a_disk_is_a_warning_unless_the_unit_forbids_it() {
        let judged = |device: &str, swap_max| {
            let swaps = format!("{NO_SWAP}{device}   partition\t8388604\t\t0\t\t-2\n");
            check_swap(
                "agent",
                CoreDumpAndSwapSettings {
                    limits: "",
                    core_pattern: "",
                    swaps: &swaps,
                    swap_max,
                },
            )
            .verdict
        };
        assert_eq!(judged("/dev/sda2", None), DoctorVerdict::Warning);
        assert_eq!(judged("/dev/sda2", Some("max\n")), DoctorVerdict::Warning);
        assert_eq!(judged("/dev/sda2", Some("0\n")), DoctorVerdict::Ok);
        assert_eq!(judged("/dev/zram0", None), DoctorVerdict::Ok);
        let none = CoreDumpAndSwapSettings {
            limits: "",
            core_pattern: "",
            swaps: NO_SWAP,
            swap_max: None,
        };
        assert_eq!(check_swap("agent", none).verdict, DoctorVerdict::Ok);
    }
}
