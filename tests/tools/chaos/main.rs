//! `chaos` injects faults into a cluster while streams run, and compares every answer with an
//! undisturbed one.
//!
//! Streams of many kinds run against a real cluster all the time: greedy and seeded, with
//! penalties, log-probabilities, two choices, stop strings that match or almost match, a schema,
//! long prompts, and all of these together. Meanwhile workers and agents are killed, workers are
//! stopped, and an agent's link is cut, until a given number of streams has been moved. If there
//! are several controllers, these are killed as well, every second time together with an agent;
//! clients then repeat their request on another controller and resume the stream. Every stream must
//! return the same events as without faults; if one does not, the exit status is 1. All random
//! choices come from the seed, but timing does not.
//!
//! With a real model, the report also compares each pause with the time that an idle worker needs
//! to read the stream's prompt and its answer so far.
#![forbid(unsafe_code)]

mod idle;
mod injector;
mod kinds;
mod reader;
mod sites;
mod tally;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};
use izar_tests::client::Client;
use izar_tests::cluster::{Cluster, Options};
use izar_tests::far::Far;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use injector::Injector;
use kinds::Kind;
use tally::Tally;

/// After this many failures the run ends, because more would show nothing new.
const FAILURES: usize = 20;

/// Kills, stops and disconnects processes that serve running streams, and compares every answer
/// with an undisturbed one.
#[derive(Debug, Parser)]
struct Arguments {
    /// Continue until this many streams were moved or resumed elsewhere [default: 100, unless
    /// --kills or --minutes is given]
    #[arg(long)]
    moves: Option<usize>,
    /// Continue until this many controllers were killed, every second one together with the agent
    /// that computes most of its streams; no other faults happen
    #[arg(long)]
    kills: Option<u64>,
    /// End after this many minutes at the latest
    #[arg(long)]
    minutes: Option<f64>,
    /// Which faults to inject: kill (workers, agents and, if there are at least three,
    /// controllers), stop (SIGSTOP to workers), sever (one agent's link drops everything for
    /// seconds); none only counts false alarms
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,stop")]
    faults: Vec<Fault>,
    /// Also keep every CPU core busy
    #[arg(long)]
    full_load: bool,
    /// Determines which requests are sent and which faults happen
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// echo, or a model with weights that `izar dev` knows
    #[arg(long, default_value = "echo")]
    model: String,
    #[arg(long, default_value_t = 3)]
    agents: usize,
    /// Number of controllers; with three or more, they are killed as well
    #[arg(long, default_value_t = 1)]
    controllers: usize,
    /// With 2, the only faults are --losses and --partitions; --controllers and --agents are per site
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2), conflicts_with_all = ["moves", "kills", "minutes", "faults"])]
    sites: u8,
    /// How many times a whole site is killed
    #[arg(long, default_value_t = 6, requires = "sites")]
    losses: usize,
    /// How many times the link is cut while both sites make changes
    #[arg(long, default_value_t = 3, requires = "sites")]
    partitions: usize,
    /// Number of simultaneous streams
    #[arg(long, default_value_t = 12)]
    streams: usize,
    /// Print the report as JSON on one line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Fault {
    None,
    Kill,
    Stop,
    Sever,
}

impl Arguments {
    fn check(&mut self) -> Result<()> {
        if self.moves.is_none() && self.kills.is_none() && self.minutes.is_none() {
            self.moves = Some(100);
        }
        let none = self.faults.contains(&Fault::None);
        ensure!(
            !none || self.faults.len() == 1,
            "--faults: none stands alone"
        );
        let endless = "--faults none: nothing is moved or killed; say with --minutes when it ends";
        ensure!(
            !none || (self.minutes.is_some() && self.moves.is_none() && self.kills.is_none()),
            endless
        );
        let controllers = self.controllers;
        ensure!(
            self.kills.is_none() || controllers >= 3,
            "--kills: {controllers} controllers have no quorum to spare; use --controllers 3"
        );
        ensure!(
            self.kills.is_none() || self.faults.contains(&Fault::Kill),
            "--kills needs kill among --faults"
        );
        ensure!(
            !self.faults.contains(&Fault::Sever) || self.agents >= 2,
            "--faults sever: use --agents 2 or more, one is cut off"
        );
        ensure!(
            self.minutes.is_none_or(|minutes| minutes > 0.0),
            "--minutes: use more than 0"
        );
        Ok(())
    }
}

struct Run<'a> {
    arguments: &'a Arguments,
    /// The deployment's name.
    served: &'a str,
    kinds: Vec<Kind>,
    tally: Mutex<Tally>,
    begun: Instant,
    stop: AtomicBool,
}

impl Run<'_> {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().expect("no panic while the tally is held")
    }

    /// Whether everything requested has been done.
    fn is_over(&self) -> bool {
        let Arguments {
            moves,
            kills,
            minutes,
            ..
        } = self.arguments;
        let tally = self.tally();
        let killed = tally
            .by_fault
            .get("controller killed")
            .copied()
            .unwrap_or_default();
        let late = minutes
            .is_some_and(|minutes| self.begun.elapsed() >= Duration::from_secs_f64(60.0 * minutes));
        let goal = moves.is_some() || kills.is_some();
        let reached = moves.is_none_or(|moves| tally.moved.len() >= moves)
            && kills.is_none_or(|kills| killed >= kills);
        late || tally.failed.len() >= FAILURES || (goal && reached)
    }

    /// One client, which sends one request after the other.
    fn client(&self, number: usize, clients: &[Client]) {
        let clients: Vec<&Client> = (0..clients.len())
            .map(|i| &clients[(number + i) % clients.len()])
            .collect();
        let mut random = StdRng::seed_from_u64(self.arguments.seed * 1000 + number as u64);
        while !self.stop.load(Relaxed) {
            let kind = &self.kinds[random.random_range(0..self.kinds.len())];
            let sent = Instant::now();
            let recording = reader::read_stream(&clients, &kind.body);
            let mut tally = self.tally();
            tally.answered.insert(number, Instant::now());
            recording
                .iter()
                .for_each(|recording| tally.time_retries(recording, sent));
            tally.streams += 1;
            match recording {
                Ok(recording) => tally.judge(kind, recording),
                Err(error) => tally.failed.push(format!("{}: {error:#}", kind.name)),
            }
        }
    }

    /// Keeps a CPU core busy.
    fn keep_busy(&self) {
        let mut x = 1_u64;
        while !self.stop.load(Relaxed) {
            for _ in 0..100_000 {
                x = std::hint::black_box(x.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1));
            }
        }
    }

    /// Runs the clients while faults are injected, until the run is over.
    fn inject_faults(
        &self,
        cluster: &Cluster,
        far: Option<&Far>,
        clients: &[Client],
    ) -> Result<()> {
        let busy_threads = if self.arguments.full_load {
            std::thread::available_parallelism()?.get()
        } else {
            0
        };
        std::thread::scope(|scope| {
            for number in 0..self.arguments.streams {
                scope.spawn(move || self.client(number, clients));
            }
            (0..busy_threads).for_each(|_| drop(scope.spawn(|| self.keep_busy())));
            let random = StdRng::seed_from_u64(self.arguments.seed);
            // Also after a panic; otherwise the other threads would run forever.
            let _stop = StopAll(&self.stop);
            if self.arguments.sites == 2 {
                return sites::Disasters::run_all(self, cluster, random);
            }
            Injector {
                run: self,
                cluster,
                far,
                random,
                queue: Vec::new(),
            }
            .run_all()
        })
    }
}

/// Stops the clients and busy loops when it is dropped.
struct StopAll<'a>(&'a AtomicBool);

impl Drop for StopAll<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Starts the cluster. If links can be cut, one of its agents connects through relays. Returns the
/// name of the deployment to test.
fn start(arguments: &Arguments) -> Result<(Cluster, Option<Far>, String)> {
    let severs = arguments.faults.contains(&Fault::Sever);
    let near = arguments.agents - usize::from(severs);
    let options = match arguments.model.as_str() {
        "echo" => Options::echo(arguments.controllers, near),
        model => Options::model(model, arguments.controllers, near),
    };
    let cluster = if arguments.sites == 2 {
        options.two_sites()
    } else {
        options
    }
    .start();
    let far = severs.then(|| Far::start(&cluster, "far"));
    let replicas = arguments.agents;
    let served = if arguments.model == "echo" {
        // Slow enough that faults hit streams in the middle.
        cluster.admin().deploy_echo("slow", replicas, 50, 20);
        "slow"
    } else {
        cluster.admin().json(&[
            "models",
            "deploy",
            &arguments.model,
            "--replicas",
            &replicas.to_string(),
        ])?;
        &arguments.model
    };
    cluster.wait_serving(
        arguments.controllers * usize::from(arguments.sites),
        served,
        replicas as u64,
    );
    Ok((cluster, far, served.to_owned()))
}

fn run(arguments: &Arguments) -> Result<bool> {
    let (cluster, far, served) = start(arguments)?;
    let clients: Vec<Client> = cluster
        .clients()
        .into_iter()
        .map(|(_, client)| client)
        .collect();
    let kinds = kinds::undisturbed(&clients[0], &served, arguments.model != "echo")?;
    let mut tally = Tally::default();
    if arguments.model != "echo" {
        tally.idle_reads = idle::measure(&clients[0], &served, &kinds, arguments.seed)?;
    }
    let stop = AtomicBool::new(false);
    let begun = Instant::now();
    let run = Run {
        arguments,
        served: &served,
        kinds,
        tally: Mutex::new(tally),
        begun,
        stop,
    };
    run.inject_faults(&cluster, far.as_ref(), &clients)?;
    let tally = run.tally();
    let mut report = json!({
        "model": arguments.model, "seed": arguments.seed, "seconds": begun.elapsed().as_secs(),
        "controllers": arguments.controllers, "agents": arguments.agents, "clients": arguments.streams,
    });
    report
        .as_object_mut()
        .expect("an object")
        .extend(tally.report().as_object().expect("an object").clone());
    let mut good = tally.different.is_empty() && tally.failed.is_empty();
    if arguments.faults == [Fault::None] {
        let alarms = injector::alarms(&cluster, &clients)?;
        good &= alarms.iter().all(|(_, count)| *count == 0);
        report["false_alarms"] = json!(
            alarms
                .into_iter()
                .collect::<std::collections::BTreeMap<_, _>>()
        );
    }
    if arguments.json {
        println!("{report}");
    } else {
        println!("{report:#}");
    }
    for what in tally.different.iter().chain(&tally.failed).take(5) {
        eprintln!("{}", what.chars().take(600).collect::<String>());
    }
    Ok(good)
}

fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    match arguments.check().and_then(|()| run(&arguments)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(line: &str) -> Result<Arguments> {
        let mut arguments =
            Arguments::try_parse_from(["chaos"].into_iter().chain(line.split_whitespace()))?;
        arguments.check().map(|()| arguments)
    }

    #[test]
    fn endless_and_contradictory_options_are_refused() {
        assert_eq!(checked("").unwrap().moves, Some(100));
        assert_eq!(checked("--kills 5 --controllers 3").unwrap().moves, None);
        assert_eq!(
            checked("--faults none --minutes 1").unwrap().faults,
            [Fault::None]
        );
        for (line, part) in [
            ("--faults none", "--minutes"),
            ("--faults none,kill --minutes 1", "none stands alone"),
            ("--faults none --minutes 1 --moves 3", "--minutes"),
            ("--kills 5", "--controllers 3"),
            (
                "--kills 5 --controllers 3 --faults stop",
                "--kills needs kill",
            ),
            ("--faults sever --agents 1", "--agents 2"),
            ("--minutes 0", "--minutes"),
        ] {
            let error = checked(line).unwrap_err().to_string();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
