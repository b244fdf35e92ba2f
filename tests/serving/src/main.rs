//! `simulate-serving`: serves requests with workers that are busy, crash, fail, hang and crawl, one history for each
//! seed. With `--load`, it measures the routing on a healthy site instead.
//!
//! ```text
//! clients ─► controller ─ turn ─► agent ─ worker ─► engine ◄─ history: applies the scenario's fault
//!    └─────── world: the time, the replicated state, messages on their way ───────► checks
//! ```
//! The decisions come from the shipped code. `controller` and `agent` stand in for the tasks around it, and name
//! the files that they follow. docs/simulation.md says what is checked, and what is left out.
#![forbid(unsafe_code)]

mod agent;
mod bugs;
mod checks;
mod clients;
mod controller;
mod engine;
mod history;
mod loads;
mod scenario;
mod site;
mod world;

use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use rand::SeedableRng;
use rand::rngs::StdRng;

use bugs::Bug;
use loads::LoadOptions;
use scenario::Scenario;
use world::World;

/// A load has a fixed seed, so that two policies get the same requests.
const DEFAULT_LOAD_SEED: u32 = 1;

/// Serve requests with simulated busy and sick workers. Exits with 1 if a check fails.
#[derive(Debug, Parser)]
#[command(name = "tests/simulate-serving")]
struct Arguments {
    /// Run only this seed [default with --load: 1]
    #[arg(long, conflicts_with_all = ["from", "count", "minutes"])]
    seed: Option<u32>,
    /// The first seed [default: a random one]
    #[arg(long)]
    from: Option<u32>,
    /// How many seeds to run [default: 100, or as many as fit into --minutes]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Begin no more seeds after this time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// Go on after a failure
    #[arg(long)]
    keep_going: bool,
    /// Print the whole story, with every job
    #[arg(long, requires = "seed")]
    verbose: bool,
    /// Plant a bug, which a check should find
    #[arg(long)]
    bug: Option<Bug>,
    /// Print the names of the bugs that can be planted
    #[arg(long, exclusive = true)]
    list_bugs: bool,
    #[command(flatten)]
    routing: LoadOptions,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list_bugs {
        Bug::value_variants()
            .iter()
            .for_each(|bug| println!("{bug}"));
        return ExitCode::SUCCESS;
    }
    if let Some(load) = arguments.routing.load {
        let seed = arguments.seed.unwrap_or(DEFAULT_LOAD_SEED);
        return match loads::run(load, &arguments.routing, seed, arguments.verbose) {
            Ok(figures) => {
                print!("{figures}");
                ExitCode::SUCCESS
            }
            Err(error) => refuse(&error),
        };
    }
    if let Some(Err(error)) = arguments.bug.map(Bug::plant) {
        return refuse(&error);
    }
    run_histories(&arguments)
}

fn refuse(error: &anyhow::Error) -> ExitCode {
    eprintln!("simulate-serving: {error:#}");
    ExitCode::from(2)
}

fn run_histories(arguments: &Arguments) -> ExitCode {
    let first = arguments
        .seed
        .or(arguments.from)
        .unwrap_or_else(rand::random);
    let count = match (arguments.seed, arguments.minutes) {
        (Some(_), _) => 1,
        (None, Some(_)) => arguments.count.unwrap_or(u32::MAX),
        (None, None) => arguments.count.unwrap_or(100),
    };
    let began = Instant::now();
    let mut passed = 0;
    let mut failed = 0;
    for seed in (0..count).map(|nth| first.wrapping_add(nth)) {
        if passes(seed, arguments) {
            passed += 1;
        } else {
            failed += 1;
        }
        let minutes = began.elapsed().as_secs() / 60;
        if (failed > 0 && !arguments.keep_going)
            || arguments.minutes.is_some_and(|limit| minutes >= limit)
        {
            break;
        }
    }
    println!("histories: {passed} passed, {failed} failed, from seed {first}");
    ExitCode::from(u8::from(failed > 0))
}

fn passes(seed: u32, arguments: &Arguments) -> bool {
    let mut rng = StdRng::seed_from_u64(seed.into());
    let scenario = Scenario::draw(seed, &mut rng);
    let mut world = World::new(scenario, rng, arguments.bug, arguments.verbose);
    let run = std::panic::AssertUnwindSafe(|| history::run(&mut world));
    let result = std::panic::catch_unwind(run).unwrap_or_else(|_| Err(anyhow::anyhow!("a panic")));
    if result.is_err() || arguments.seed.is_some() {
        print!("seed {seed}: {:?}\n{}", world.scenario, world.story);
    }
    let digest = world.digest();
    match &result {
        Ok(()) => println!("seed {seed}: ok, digest {digest:016x}"),
        Err(error) => {
            let bug = arguments
                .bug
                .map_or_else(String::new, |bug| format!(" --bug {bug}"));
            println!("seed {seed}: FAILED, digest {digest:016x}: {error:#}");
            println!("replay it with: tests/simulate-serving --seed {seed}{bug} --verbose");
        }
    }
    result.is_ok()
}
