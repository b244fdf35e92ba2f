//! `izar-agent bench`: measures the engine in this process, without a cluster.
//!
//! It measures exactly what a worker runs: the same engine, with jobs and events, so
//! every figure includes batching, paging and sampling. The acceptance tools in `tests` drive the
//! engine through the public modules.

pub mod arguments;
pub mod beside;
pub mod drive;
pub mod embeddings;
pub mod engine;
mod ledger;
pub mod local;
pub mod logits;
pub mod moved;

use std::io::{ErrorKind, Write as _};

use anyhow::Context;
use clap::Subcommand;
use serde::Serialize;

/// The available measurements.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Measure the engine's prefill and decode rates, time to first token and memory
    Engine(engine::Options),
    /// Measure how many texts the engine embeds in a second
    Embeddings(embeddings::Options),
    #[command(hide = true, disable_help_flag = true)]
    Quality(moved::Options),
    #[command(hide = true, disable_help_flag = true)]
    Greedy(moved::Options),
    #[command(hide = true, disable_help_flag = true)]
    Urgent(moved::Options),
}

/// Runs a measurement and prints the result.
pub fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Quality(options) => moved::run("quality", options),
        Command::Greedy(options) => moved::run("greedy", options),
        Command::Urgent(options) => moved::run("urgent", options),
        Command::Engine(options) => print(
            options.json,
            &engine::measure(&options)?,
            engine::Report::text,
        ),
        Command::Embeddings(options) => print(
            options.json,
            &embeddings::measure(&options)?,
            embeddings::Report::text,
        ),
    }
}

fn print<T: Serialize>(
    json: bool,
    value: &T,
    human: impl FnOnce(&T) -> String,
) -> anyhow::Result<()> {
    let text = if json {
        serde_json::to_string_pretty(value)? + "\n"
    } else {
        human(value)
    };
    match std::io::stdout().write_all(text.as_bytes()) {
        // The reader has closed the pipe (`| head`).
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("print the figures"),
    }
}

/// The middle value, or the mean of the two middle ones. `None` if there are no values.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        n if n % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(subcommand)]
        _command: Command,
    }

    #[test]
    fn the_command_line_is_consistent() {
        <Line as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 9.0]), Some(3.0));
        assert_eq!(median(&[4.0, 1.0, 9.0, 2.0]), Some(3.0));
    }
}
