//! `izar-agent bench`: measures the engine in this process, without a cluster.
//!
//! It measures exactly what a worker runs: the same engine, with jobs and events, so
//! every figure includes batching, paging and sampling. The acceptance tools in `tests` drive the
//! engine through the public modules.

pub mod arguments;
pub mod driver;
pub mod embeddings;
pub mod engine;
pub mod interference;
#[cfg(feature = "cuda-tests")]
mod kernels;
mod ledger;
pub mod local;
pub mod logits;

use std::io::{ErrorKind, Write as _};

use anyhow::Context;
use clap::Subcommand;
use serde::Serialize;

/// The available measurements.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure the engine's prefill and decode rates, time to first token and memory
    Engine(engine::EngineBenchArgs),
    /// Measure how many texts the engine embeds in a second
    Embeddings(embeddings::EmbeddingBenchArgs),
    /// Time variants of the GPU's kernels at the shapes of real models, and compare their bits
    #[cfg(feature = "cuda-tests")]
    Kernels(kernels::KernelBenchArgs),
}

/// Runs a measurement and prints the result.
pub fn run(command: BenchCommand) -> anyhow::Result<()> {
    match command {
        #[cfg(feature = "cuda-tests")]
        BenchCommand::Kernels(options) => kernels::run(&options),
        BenchCommand::Engine(options) => print_report(
            options.json,
            &engine::measure(&options)?,
            engine::EngineBenchReport::to_text,
        ),
        BenchCommand::Embeddings(options) => print_report(
            options.json,
            &embeddings::measure(&options)?,
            embeddings::EmbeddingBenchReport::to_text,
        ),
    }
}

fn print_report<T: Serialize>(
    json: bool,
    report: &T,
    to_text: impl FnOnce(&T) -> String,
) -> anyhow::Result<()> {
    let text = if json {
        serde_json::to_string_pretty(report)? + "\n"
    } else {
        to_text(report)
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
        _command: BenchCommand,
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
