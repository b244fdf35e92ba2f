//! `simulate`: runs whole sites of Izar on simulated machines, one history for each seed.
//!
//! ```text
//! runner ─ one process for each seed ─ history ─┬─ faults    strike the machines
//!                                               ├─ operator  changes members, restores, replaces keys
//!                                               ├─ clients   write and read, and note in the ledger what they are told
//!                                               ├─ sick      keeps a minority sick, while the rest must work
//!                                               └─ ending    ends the faults, and holds the sites to the ledger
//!                         world: servers, each running a controller ─ kernel: threads, clocks, network, disks
//! ```
//! docs/simulation.md says what is checked, and what is left out.
#![deny(unsafe_code)]

mod agent;
mod bugs;
mod checks;
mod clients;
mod commands;
mod controller;
mod coverage;
mod ending;
mod faults;
mod history;
mod kernel;
mod ledger;
mod operator;
mod runner;
mod sick;
mod trace;
mod world;

use std::process::ExitCode;

use clap::Parser;

use bugs::Bug;

/// Run Izar's controllers under simulated faults. Exits with 1 if a check fails.
#[derive(Debug, Parser)]
#[command(name = "tests/simulate")]
struct Arguments {
    /// Run only this seed
    #[arg(long, conflicts_with_all = ["from", "count", "minutes"])]
    seed: Option<u64>,
    /// The first seed [default: a random one]
    #[arg(long)]
    from: Option<u64>,
    /// How many seeds to run [default: 100, or as many as fit into --minutes]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Begin no more seeds after this time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=525_600))]
    minutes: Option<u64>,
    /// Skip the seeds in which the operator follows no procedure for two sites
    #[arg(long, conflicts_with = "seed")]
    site_procedures: bool,
    /// How many histories run at once
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Go on after a failure
    #[arg(long)]
    keep_going: bool,
    /// Print how often each fault, command and rare branch was reached, and fail if one was not
    #[arg(long)]
    coverage: bool,
    /// Print the whole story, with the controllers' logs and the clients' calls
    #[arg(long, conflicts_with_all = ["from", "count", "minutes"], requires = "seed")]
    verbose: bool,
    /// Plant a bug, which a check should find
    #[arg(long)]
    bug: Option<Bug>,
    /// Print the names of the bugs that can be planted
    #[arg(long, exclusive = true)]
    list_bugs: bool,
    /// Run this seed in this process, and print its report as JSON
    #[arg(long, hide = true)]
    history: Option<u64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(seed) = arguments.history {
        history::run(seed, arguments.bug, arguments.verbose);
    }
    if arguments.list_bugs {
        Bug::print_all();
        return ExitCode::SUCCESS;
    }
    match runner::run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("simulate: {error:#}");
            ExitCode::from(2)
        }
    }
}
