//! `acceptance`: measures whether Izar keeps promises that take minutes to check.
//!
//! `overload` asks a running cluster for more than it can do, and `fleet` gives it a thousand agents.
//! The others compute in this process,
//! with the engine that workers run: `urgent` measures urgent jobs beside a full batch, `quality`
//! compares weight formats, and `greedy` compares answers with those of another program.
#![forbid(unsafe_code)]

mod api;
mod fleet;
mod greedy;
mod likely;
mod overload;
mod quality;
mod urgent;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use serde::Serialize;

/// Measure what Izar promises about overload, urgent requests and answers
#[derive(Debug, Parser)]
struct Arguments {
    /// Print JSON instead of a table
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send a cluster more requests than it can serve, with deadlines and several keys
    Overload(Box<overload::Options>),
    /// Measure the latency of urgent jobs beside a full load of batch jobs
    Urgent(urgent::Options),
    /// Compare the memory, perplexity and speed of weight formats
    Quality(quality::Options),
    /// Compare greedy answers with those of another program for the same weights
    Greedy(greedy::Options),
    /// Connect simulated agents to a controller
    Fleet(fleet::Options),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("acceptance: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(Arguments { json, command }: Arguments) -> Result<()> {
    match command {
        Command::Overload(options) => {
            print(json, &overload::measure(&options)?, overload::Report::text)
        }
        Command::Fleet(options) => fleet::run(&options),
        Command::Urgent(options) => print(json, &urgent::measure(&options)?, urgent::Report::text),
        Command::Quality(options) => {
            print(json, &quality::measure(&options)?, quality::Report::text)
        }
        Command::Greedy(options) => {
            let report = greedy::measure(&options)?;
            print(json, &report, greedy::Report::text)?;
            let failed = report.failed();
            let all = report.answers.len();
            ensure!(failed == 0, "{failed} of {all} answers differ too much");
            Ok(())
        }
    }
}

fn print<T: Serialize>(json: bool, report: &T, text: impl FnOnce(&T) -> String) -> Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        print!("{}", text(report));
    }
    Ok(())
}

/// A Markdown table, as the documentation shows it.
fn table(head: &[String], rows: &[Vec<String>]) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let rule = vec!["---".to_owned(); head.len()];
    let rows: String = rows.iter().map(|row| line(row)).collect();
    line(head) + &line(&rule) + &rows
}

/// Percentiles of latencies, in milliseconds.
#[derive(Debug, Clone, Copy, Serialize)]
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

impl Latency {
    /// `None` if nothing was measured.
    fn of(mut times: Vec<std::time::Duration>) -> Option<Self> {
        times.sort_unstable();
        let at = |share: f64| {
            let rank = (share * times.len() as f64).ceil() as usize;
            times[rank.max(1) - 1].as_secs_f64() * 1e3
        };
        (!times.is_empty()).then(|| Self {
            p50_ms: at(0.5),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: at(1.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use std::time::Duration;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn percentiles_are_measured_values() {
        assert!(Latency::of(Vec::new()).is_none());
        let latency = Latency::of((1..=1000).rev().map(Duration::from_millis).collect()).unwrap();
        let all = [
            latency.p50_ms,
            latency.p99_ms,
            latency.p999_ms,
            latency.max_ms,
        ];
        assert_eq!(all, [500.0, 990.0, 999.0, 1000.0]);
    }
}
