//! `acceptance quality`: what each weight format costs, on a text that the model has not seen.
//!
//! Perplexity says how much each next token surprises the model. Agreement says how often its
//! likeliest token is the same as in f32, with an f32 cache. Both come from the model without an
//! engine, with the cache format that the engine uses; the speed comes from the engine. With `--rounding calibrated`,
//! a format of four bits is read twice: first rounded plainly, and then calibrated.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_agent::bench::arguments::BenchComputeArgs;
use izar_agent::bench::engine;
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_agent::bench::logits::LogitsRunner;
use izar_common::chat::TokenId;
use izar_common::wire::agent::{EngineOptions, WeightQuantization};
use serde::Serialize;

use crate::likely::{best, surprise};
use crate::table;

/// The text that is read if no other is given. It was written for this purpose, so no model knows
/// it.
const PROSE: &str = include_str!("prose.txt");

/// Longer texts would take hours.
const TEXT_LIMIT: u64 = 1 << 20;

#[derive(Debug, Args)]
pub struct Options {
    /// Model to run: a .gguf file, or a folder in Hugging Face format
    #[arg(long)]
    model: PathBuf,
    /// File with a text to read [default: a page of prose]
    #[arg(long)]
    text: Option<PathBuf>,
    /// Weight formats to compare: f32, f16, int8, int4
    #[arg(long, value_delimiter = ',', default_value = "f32,f16,int8,int4")]
    quant: Vec<WeightQuantization>,
    /// Batch sizes at which to measure the speed; 0 skips this
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    batch: Vec<usize>,
    #[command(flatten)]
    engine: BenchComputeArgs,
}

/// The result of `acceptance quality`.
#[derive(Debug, Serialize)]
pub struct Report {
    model: String,
    tokens: usize,
    threads: usize,
    formats: Vec<Format>,
}

/// One weight format.
#[derive(Debug, Serialize)]
struct Format {
    quant: WeightQuantization,
    is_calibrated: bool,
    weights_bytes: u64,
    /// Includes calibrating.
    load_s: f64,
    perplexity: f64,
    /// How much higher the perplexity is than in f32: 0.01 is 1 %.
    perplexity_change: f64,
    /// Share of positions whose likeliest token is the same as in f32.
    agreement: f64,
    decode: Vec<engine::DecodeThroughput>,
}

/// What a model makes of the text.
struct Reading {
    load_s: f64,
    weights_bytes: u64,
    perplexity: f64,
    /// The likeliest token after each position.
    best: Vec<TokenId>,
}

/// Runs the comparison.
pub fn measure(options: &Options) -> anyhow::Result<Report> {
    let model = BenchmarkModelFiles::open(&options.model)?;
    let tokens = model
        .tokenizer()?
        .encode(&text(options)?)
        .context("encode the text")?;
    ensure!(
        tokens.len() >= 2,
        "the text has {} tokens, but at least 2 are needed",
        tokens.len()
    );
    let context = model.config.max_context;
    ensure!(
        tokens.len() <= context,
        "the text has {} tokens, but the context holds {context}",
        tokens.len()
    );
    let exact = read(
        || LogitsRunner::load_f32_reference(&model, &options.engine),
        &tokens,
    )?;
    let mut formats = Vec::new();
    for engine in compared_options(options) {
        let reading = read(|| LogitsRunner::load(&model, &engine), &tokens)?;
        let alike = reading
            .best
            .iter()
            .zip(&exact.best)
            .filter(|(a, b)| a == b)
            .count();
        formats.push(Format {
            quant: engine.quant,
            is_calibrated: engine.is_calibrated,
            weights_bytes: reading.weights_bytes,
            load_s: reading.load_s,
            perplexity: reading.perplexity,
            perplexity_change: reading.perplexity / exact.perplexity - 1.0,
            agreement: alike as f64 / exact.best.len() as f64,
            decode: speed(&model, options, engine.quant)?,
        });
    }
    Ok(Report {
        model: model.name(),
        tokens: tokens.len(),
        threads: options.engine.thread_count(),
        formats,
    })
}

/// The options of each row of the report.
fn compared_options(options: &Options) -> Vec<EngineOptions> {
    let mut rows = Vec::new();
    for quant in &options.quant {
        let chosen = options.engine.engine_options(*quant, 1);
        if chosen.is_calibrated {
            rows.push(EngineOptions {
                is_calibrated: false,
                ..chosen.clone()
            });
        }
        rows.push(chosen);
    }
    rows
}

/// The text to read.
fn text(options: &Options) -> anyhow::Result<String> {
    let Some(path) = &options.text else {
        return Ok(PROSE.to_owned());
    };
    let context = || format!("read the text {}", path.display());
    let bytes = std::fs::metadata(path).with_context(context)?.len();
    ensure!(
        bytes <= TEXT_LIMIT,
        "{} has {bytes} bytes; the limit is {TEXT_LIMIT}",
        path.display()
    );
    std::fs::read_to_string(path).with_context(context)
}

/// Reads the text with a model that `load` brings into memory.
fn read(
    load: impl FnOnce() -> anyhow::Result<LogitsRunner>,
    tokens: &[TokenId],
) -> anyhow::Result<Reading> {
    let begun = Instant::now();
    let mut plain = load()?;
    let load_s = begun.elapsed().as_secs_f64();
    let mut surprises = 0.0;
    let mut likeliest = Vec::with_capacity(tokens.len());
    plain.for_each_logits(tokens, |at, logits| {
        likeliest.push(best(logits));
        surprises += tokens
            .get(at + 1)
            .map_or(0.0, |next| surprise(logits, *next));
    })?;
    let perplexity = (surprises / (tokens.len() - 1) as f64).exp();
    Ok(Reading {
        load_s,
        weights_bytes: plain.weights_bytes(),
        perplexity,
        best: likeliest,
    })
}

/// Measures the engine with this weight format.
fn speed(
    model: &BenchmarkModelFiles,
    options: &Options,
    quant: WeightQuantization,
) -> anyhow::Result<Vec<engine::DecodeThroughput>> {
    if options.batch.contains(&0) {
        return Ok(Vec::new());
    }
    engine::measure_decode_only(model, &options.batch, &options.engine, quant)
}

impl Report {
    /// A table for people.
    pub fn text(&self) -> String {
        let mut head: Vec<String> = ["weights", "memory", "perplexity", "change", "best token"]
            .map(str::to_owned)
            .into();
        let speeds = self
            .formats
            .first()
            .map_or(&[][..], |format| &format.decode);
        head.extend(speeds.iter().map(|d| format!("decode {}", d.streams)));
        let rows = self.formats.iter().map(|format| {
            let rounding = if format.is_calibrated {
                ", calibrated"
            } else {
                ""
            };
            let mut cells = vec![
                format!("{}{rounding}", format.quant),
                format!("{:.1} MB", format.weights_bytes as f64 / 1e6),
                format!("{:.3}", format.perplexity),
                format!("{:+.2} %", format.perplexity_change * 100.0),
                format!("{:.1} %", format.agreement * 100.0),
            ];
            let speeds = format.decode.iter();
            cells.extend(speeds.map(|d| format!("{:.0}", d.tokens_per_s)));
            cells
        });
        format!(
            "{}, {} tokens of text, {} threads\n\n{}",
            self.model,
            self.tokens,
            self.threads,
            table(&head, &rows.collect::<Vec<_>>())
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn report(more: &[&str]) -> anyhow::Result<Report> {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/llama");
        let line = [
            "quality",
            "--model",
            folder,
            "--batch",
            "0",
            "--threads",
            "1",
        ];
        measure(
            &Line::try_parse_from(line.iter().chain(more))
                .unwrap()
                .options,
        )
    }

    #[test]
    fn a_text_is_read_as_f32_reads_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "the sea is calm and far from here").unwrap();
        let path = file.path().to_str().unwrap();
        let report = report(&["--text", path, "--quant", "f32"]).unwrap();
        let form = &report.formats[0];
        assert!(
            report.tokens >= 2 && form.perplexity.is_finite() && form.perplexity > 1.0,
            "{form:?}"
        );
        assert!(
            form.agreement > 0.9 && form.perplexity_change.abs() < 1e-3,
            "{form:?}"
        );
        assert!(
            report.text().contains("| f32 | 0.7 MB |"),
            "{}",
            report.text()
        );
        std::fs::write(file.path(), "a").unwrap();
        assert!(
            super::tests::report(&["--text", path])
                .unwrap_err()
                .to_string()
                .contains("at least 2 are needed")
        );
    }

    #[test]
    fn calibrated_rounding_is_shown_beside_plain_rounding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "the sea is calm and far from here").unwrap();
        let path = file.path().to_str().unwrap();
        let report =
            report(&["--text", path, "--quant=int8,int4", "--rounding=calibrated"]).unwrap();
        let rows = &report.formats;
        let calibrated: Vec<bool> = rows.iter().map(|row| row.is_calibrated).collect();
        assert_eq!(calibrated, [false, false, true]);
        assert_ne!(rows[1].perplexity, rows[2].perplexity);
        assert!(report.text().contains("| int4, calibrated |"));
    }

    #[test]
    fn a_text_longer_than_the_context_is_refused() {
        let said = report(&["--quant", "f32"]).unwrap_err().to_string();
        assert!(said.contains("the context holds 512"), "{said}");
    }
}
