//! An idle cluster uses almost no CPU time, and Ctrl-C leaves nothing behind.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use izar_tests::cluster::Options;
use izar_tests::{process, waiting};

/// How long the idle cluster is measured.
const WATCH: Duration = Duration::from_secs(10);
/// The share of one core that a process of an idle cluster may use. It was measured as 1 to 3 %,
/// and 5 % while the virtual machine's host was busy. A loop that runs without need takes tens of
/// percent.
const SHARE: f64 = 0.08;

pub fn an_idle_cluster_uses_almost_no_cpu_time_and_ends_on_ctrl_c() {
    let cluster = Options::echo(3, 2).start();
    cluster.wait_serving(3, "echo", 2);
    let processes = cluster.ready().processes;
    let count = |role: &str| processes.iter().filter(|p| p.role == role).count();
    assert_eq!(
        (count("controller"), count("agent"), count("worker")),
        (3, 2, 2)
    );

    // The first period may still contain work from the start, so one of several periods must be
    // quiet.
    waiting::until_within("a quiet window", 4 * WATCH, || {
        let used = watch(&processes.iter().map(|p| (p.id.clone(), p.pid)).collect());
        let busy: Vec<_> = used.iter().filter(|(_, share)| **share > SHARE).collect();
        anyhow::ensure!(busy.is_empty(), "share of a core by process: {busy:?}");
        Ok(())
    });
    // `finish` checks that no process is left, including workers.
    cluster.finish(&[]);
}

/// Returns each process's share of a core. This measures time, so it has to sleep.
fn watch(processes: &BTreeMap<String, u32>) -> BTreeMap<String, f64> {
    let used = || -> BTreeMap<String, Duration> {
        let time = |pid: u32| process::cpu_time(pid).expect("the process runs");
        processes
            .iter()
            .map(|(id, pid)| (id.clone(), time(*pid)))
            .collect()
    };
    let begin = Instant::now();
    let before = used();
    std::thread::sleep(WATCH);
    let seconds = begin.elapsed().as_secs_f64();
    let after = used();
    after
        .iter()
        .map(|(id, time)| (id.clone(), (*time - before[id]).as_secs_f64() / seconds))
        .collect()
}
