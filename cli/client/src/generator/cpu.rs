//! Reads the CPU time of processes from /proc.

use serde::Serialize;

/// Units per second of the times in /proc/PID/stat (USER_HZ), on every architecture that Izar
/// supports.
const CLOCK_TICKS_PER_SECOND: f64 = 100.0;

/// A process whose CPU time is shown.
#[derive(Debug, Clone)]
pub struct WatchedProcess {
    pub name: String,
    pub pid: u32,
}

impl WatchedProcess {
    pub fn from_pid(pid: u32) -> Self {
        Self {
            name: format!("pid {pid}"),
            pid,
        }
    }
}

/// CPU seconds of a process while it was measured.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProcessCpuUsage {
    pub name: String,
    pub pid: u32,
    /// `None` if the process ended meanwhile.
    pub cpu_s: Option<f64>,
}

/// CPU seconds of a process since its start, including threads that have ended.
pub fn process_seconds(pid: u32) -> Option<f64> {
    parse_stat_seconds(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// CPU seconds of the threads in this process with a given name.
pub fn own_thread_seconds(name: &str) -> f64 {
    let Ok(tasks) = std::fs::read_dir("/proc/self/task") else {
        return 0.0;
    };
    let thread_ns = |task: std::fs::DirEntry| {
        let comm = std::fs::read_to_string(task.path().join("comm")).ok()?;
        if comm.trim_end() != name {
            return None;
        }
        let times = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
        times.split(' ').next()?.parse::<f64>().ok()
    };
    tasks.flatten().filter_map(thread_ns).sum::<f64>() / 1e9
}

/// The sum of fields 14 (utime) and 15 (stime). The command name in field 2 may contain spaces and
/// parentheses.
fn parse_stat_seconds(stat: &str) -> Option<f64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / CLOCK_TICKS_PER_SECOND)
}

/// The CPU time used between two readings.
pub fn difference(
    watched: &[WatchedProcess],
    before: &[Option<f64>],
    after: &[Option<f64>],
) -> Vec<ProcessCpuUsage> {
    let usage = |((watched, before), after): ((&WatchedProcess, &Option<f64>), &Option<f64>)| {
        ProcessCpuUsage {
            name: watched.name.clone(),
            pid: watched.pid,
            cpu_s: before.zip(*after).map(|(before, after)| after - before),
        }
    };
    watched.iter().zip(before).zip(after).map(usage).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_found_after_any_command_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 1 0 5 1 1";
        assert_eq!(parse_stat_seconds(stat), Some(3.0));
        assert_eq!(parse_stat_seconds("nonsense"), None);
        assert!(process_seconds(std::process::id()).is_some());
    }
}
