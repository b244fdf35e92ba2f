//! Runs each seed in a process of its own, so that no history leaves anything behind, and adds up the reports.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

use crate::trace::Report;
use crate::{Arguments, coverage, history};

/// Seeds to run if neither a count nor a time is given.
const USUAL_COUNT: u64 = 100;

/// The seeds that are left, and the results of the others.
struct Run {
    seeds: std::ops::RangeInclusive<u64>,
    deadline: Option<Instant>,
    passed: u64,
    failed: Vec<u64>,
    simulated_s: u64,
    counts: BTreeMap<String, u64>,
}

/// Returns whether every check has passed.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    if let Some(bug) = arguments.bug {
        ensure!(
            bug.can_be_planted(),
            "this build lacks the feature `planted`; run tests/simulate"
        );
    }
    let first = arguments.seed.or(arguments.from);
    let first = first.unwrap_or_else(|| rand::random::<u32>().into());
    let count = match (arguments.seed, arguments.count, arguments.minutes) {
        (Some(_), ..) => 1,
        (_, Some(count), _) => count,
        (_, _, Some(_)) => u64::MAX,
        _ => USUAL_COUNT,
    };
    let began = Instant::now();
    let run = Mutex::new(Run {
        seeds: first..=first.saturating_add(count - 1),
        deadline: arguments
            .minutes
            .map(|minutes| began + Duration::from_secs(60 * minutes)),
        passed: 0,
        failed: Vec::new(),
        simulated_s: 0,
        counts: BTreeMap::new(),
    });

    std::thread::scope(|scope| {
        let run = &run;
        let start = |job| scope.spawn(move || work(arguments, job, run));
        let jobs: Vec<_> = (0..arguments.jobs).map(start).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("a job does not panic"))
    })?;

    let mut run = run.into_inner().expect("no job has panicked");
    let is_covered = !arguments.coverage || coverage::print(&run.counts);
    println!(
        "from seed {first}: {} simulated seconds in {} s",
        run.simulated_s,
        began.elapsed().as_secs()
    );
    if run.failed.len() > 1 {
        run.failed.sort_unstable();
        println!("failed seeds: {:?}", run.failed);
    }
    println!(
        "histories: {} passed, {} failed",
        run.passed,
        run.failed.len()
    );
    Ok(run.failed.is_empty() && is_covered)
}

fn work(arguments: &Arguments, job: u16, run: &Mutex<Run>) -> anyhow::Result<()> {
    let lock = || run.lock().expect("no job has panicked");
    // A hand-over between two cores takes several times as long. Without the right to pin, it still works.
    let _ = pin(job, arguments.jobs);
    loop {
        let Some(seed) = lock().next_seed(arguments.keep_going) else {
            return Ok(());
        };
        if arguments.site_procedures && !history::has_site_task(seed) {
            continue;
        }
        let report = run_history(seed, arguments)?;
        let mut run = lock();
        print(seed, &report, arguments);
        run.add(seed, report);
    }
}

/// Keeps this thread and its child processes on one core.
fn pin(job: u16, jobs: u16) -> nix::Result<()> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let cores = (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true));
    let core = match cores.cycle().nth(job.into()) {
        Some(core) if jobs > 1 => core,
        _ => sched_getcpu()?,
    };
    let mut one = CpuSet::new();
    one.set(core)?;
    sched_setaffinity(Pid::from_raw(0), &one)
}

fn run_history(seed: u64, arguments: &Arguments) -> anyhow::Result<Report> {
    // The path of the running program, even if a new build has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg(format!("--history={seed}"));
    command.args(arguments.bug.map(|bug| format!("--bug={bug}")));
    if arguments.verbose {
        command.args([&format!("--seed={seed}"), "--verbose"]);
    }
    // The environment must not change a history.
    command.env_clear().stderr(Stdio::inherit());
    let output = command.output().context("start a history")?;

    Ok(
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| Report {
            failure: Some(format!(
                "the history ended without a report ({}); SIGXCPU means that a thread never waited",
                output.status
            )),
            ..Report::default()
        }),
    )
}

fn print(seed: u64, report: &Report, arguments: &Arguments) {
    let Report { shape, digest, .. } = report;
    if report.failure.is_none() && !arguments.verbose {
        return println!("seed {seed}: ok, digest {digest:016x}, {shape}");
    }
    println!("seed {seed}: {shape}");
    for line in &report.story {
        println!("  {line}");
    }
    let Some(failure) = &report.failure else {
        return println!("seed {seed}: ok, digest {digest:016x}");
    };
    let bug = arguments
        .bug
        .map_or(String::new(), |bug| format!(" --bug {bug}"));
    println!("seed {seed}: FAILED, digest {digest:016x}: {failure}");
    println!("replay it with: tests/simulate --seed {seed}{bug} --verbose");
}

impl Run {
    fn next_seed(&mut self, keep_going: bool) -> Option<u64> {
        let is_late = self.deadline.is_some_and(|at| Instant::now() >= at);
        if is_late || !(keep_going || self.failed.is_empty()) {
            return None;
        }
        self.seeds.next()
    }

    fn add(&mut self, seed: u64, report: Report) {
        match report.failure {
            Some(_) => self.failed.push(seed),
            None => self.passed += 1,
        }
        self.simulated_s += report.simulated_s;
        for (what, count) in report.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}
