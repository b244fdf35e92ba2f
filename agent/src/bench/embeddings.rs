//! How many texts an embedding model embeds in a second, from the text to its vector.
//! `tests/bench/embeddings.py` compares the speed and the vectors with sentence-transformers.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_common::chat::{JobEvent, MAX_EMBEDDING_INPUTS};
use izar_common::wire::agent::WeightQuantization;
use izar_engine::embedder::{EmbeddingEngine, EmbeddingModelProperties};
use izar_engine::inputs::EmbeddingInputLimits;
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_models::encoder::TextEncoder;
use izar_text::{ModelTokenizer, TokenizerBundle};
use serde::Serialize;

use super::arguments::BenchComputeArgs;
use super::driver::BenchmarkEngineDriver;
use super::median;

/// What to measure.
#[derive(Debug, Clone, Args)]
pub struct EmbeddingBenchArgs {
    /// A folder in the format of sentence-transformers
    #[arg(long)]
    pub model: PathBuf,
    /// A file with a text on each line
    #[arg(long)]
    pub texts: PathBuf,
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Format of the weights: f32, f16, int16, int8 or int4
    #[arg(long, default_value = "int16")]
    pub quant: WeightQuantization,
    #[command(flatten)]
    pub engine: BenchComputeArgs,
    /// Print JSON, with the vectors, instead of a table
    #[arg(long)]
    pub json: bool,
}

/// The results of `bench embeddings`.
#[derive(Debug, Serialize)]
pub struct EmbeddingBenchReport {
    pub model: String,
    pub quant: WeightQuantization,
    pub kernels: String,
    pub threads: usize,
    pub texts: usize,
    pub tokens: usize,
    pub texts_per_s: f64,
    /// The texts per second of each round.
    pub all_rounds: Vec<f64>,
    pub vectors: Vec<Vec<f32>>,
}

/// Runs the benchmark.
pub fn measure(args: &EmbeddingBenchArgs) -> anyhow::Result<EmbeddingBenchReport> {
    let read = || format!("read {}", args.texts.display());
    let file = std::fs::read_to_string(&args.texts).with_context(read)?;
    let texts: Vec<&str> = file.lines().filter(|line| !line.is_empty()).collect();
    ensure!(
        (1..=MAX_EMBEDDING_INPUTS).contains(&texts.len()),
        "{} has {} texts; use 1 to {MAX_EMBEDDING_INPUTS}",
        args.texts.display(),
        texts.len()
    );
    ensure!(args.rounds > 0, "--rounds 0: nothing would be measured");
    let (tokenizer, mut driver) = start_engine(args)?;
    let mut rounds = Vec::new();
    let mut tokens = 0;
    let mut vectors = Vec::new();
    // The first round is not counted: it pays for what is set up at first use.
    for _ in 0..=args.rounds {
        let started = Instant::now();
        let inputs = texts.iter().map(|line| tokenizer.encode(line));
        let inputs = inputs
            .collect::<Result<Vec<_>, _>>()
            .context("tokenize the texts")?;
        vectors = embed(&mut driver, &inputs)?;
        rounds.push(texts.len() as f64 / started.elapsed().as_secs_f64());
        tokens = inputs.iter().map(Vec::len).sum();
    }
    rounds.remove(0);
    Ok(EmbeddingBenchReport {
        model: args.model.display().to_string(),
        quant: args.quant,
        kernels: args.engine.kernels_name().to_owned(),
        threads: args.engine.thread_count(),
        texts: texts.len(),
        tokens,
        texts_per_s: median(&rounds).expect("there is at least one round"),
        all_rounds: rounds,
        vectors,
    })
}

/// Reads the tokenizer and starts the engine.
fn start_engine(
    options: &EmbeddingBenchArgs,
) -> anyhow::Result<(ModelTokenizer, BenchmarkEngineDriver)> {
    let context = || format!("open the model {}", options.model.display());
    let bundle = TokenizerBundle::from_encoder_folder(&options.model).with_context(context)?;
    let tokenizer = ModelTokenizer::new(&bundle).with_context(context)?;
    let source = WeightSource::open(&options.model).with_context(context)?;
    let embedding = bundle.embedding.context("the model makes no embeddings")?;
    let shape = embedding.check_weights(&source).with_context(context)?;
    let load_options = izar_models::ModelOptions::from_engine_options(
        &options.engine.engine_options(options.quant, 1),
    )?;
    let facts = EmbeddingModelProperties {
        limits: EmbeddingInputLimits {
            max_context: embedding.context.map_or(shape.max_context, |limit| {
                shape.max_context.min(limit as usize)
            }),
            vocab_size: shape.vocab_size,
        },
        dimensions: shape.hidden_size,
    };
    let threads = ThreadPoolConfig::unpinned(options.engine.thread_count());
    let load = move || {
        Ok((
            TextEncoder::load(shape, embedding, &source, &load_options)?,
            facts,
        ))
    };
    let driver = BenchmarkEngineDriver::start_with(|wake| {
        Ok(Box::new(EmbeddingEngine::start(threads, 1, load, wake)?))
    })?;
    Ok((tokenizer, driver))
}

fn embed(driver: &mut BenchmarkEngineDriver, inputs: &[Vec<u32>]) -> anyhow::Result<Vec<Vec<f32>>> {
    driver.submit_embeddings(inputs);
    let mut embeddings = Vec::with_capacity(inputs.len());
    while embeddings.len() < inputs.len() {
        for (_, event) in driver.next_events()? {
            if let JobEvent::Embeddings { vectors, .. } = event {
                embeddings.extend(vectors);
            }
        }
    }
    Ok(embeddings)
}

impl EmbeddingBenchReport {
    /// Formats the results for people.
    pub fn to_text(&self) -> String {
        format!(
            "{}, {}, kernels {}, {} threads\n{} texts with {} tokens: {:.1} texts/s, {:.0} tokens/s\n",
            self.model,
            self.quant,
            self.kernels,
            self.threads,
            self.texts,
            self.tokens,
            self.texts_per_s,
            self.texts_per_s * self.tokens as f64 / self.texts as f64
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: EmbeddingBenchArgs,
    }

    #[test]
    fn a_small_model_embeds_every_line() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/bert");
        let texts = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(texts.path(), "the cat\n\nthe dog\n").unwrap();
        let line = |model: &str| {
            let texts = texts.path().to_str().unwrap();
            let words = ["bench", "--model", model, "--texts", texts, "--rounds", "1"];
            measure(&Line::try_parse_from(words).unwrap().options)
        };
        let report = line(folder).unwrap();
        assert_eq!(
            (report.texts, report.tokens, report.vectors.len()),
            (2, 8, 2)
        );
        assert!(report.texts_per_s > 0.0 && report.to_text().contains("2 texts with 8 tokens"));
        let decoder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/llama");
        assert!(line(decoder).is_err());
    }
}
