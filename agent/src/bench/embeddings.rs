//! How many texts an embedding model embeds in a second, from the text to its vector.
//! `tests/bench/embeddings.py` compares the speed and the vectors with sentence-transformers.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_common::chat::{INPUTS, JobEvent};
use izar_common::wire::agent::Quant;
use izar_engine::embedder::{Embedder, Facts};
use izar_engine::inputs::Limits;
use izar_formats::model::weights::Source;
use izar_kernels::cpu::pool::Threads;
use izar_models::encoder::Encoder;
use izar_text::{Bundle, Text};
use serde::Serialize;

use super::arguments::EngineArguments;
use super::drive::Drive;
use super::median;

/// What to measure.
#[derive(Debug, Clone, Args)]
pub struct Options {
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
    pub quant: Quant,
    #[command(flatten)]
    pub engine: EngineArguments,
    /// Print JSON, with the vectors, instead of a table
    #[arg(long)]
    pub json: bool,
}

/// The results.
#[derive(Debug, Serialize)]
pub struct Report {
    pub model: String,
    pub quant: Quant,
    pub kernels: String,
    pub threads: usize,
    pub texts: usize,
    pub tokens: usize,
    pub texts_per_s: f64,
    /// Those of each round.
    pub all_rounds: Vec<f64>,
    pub vectors: Vec<Vec<f32>>,
}

/// Runs the benchmark.
pub fn measure(options: &Options) -> anyhow::Result<Report> {
    let read = || format!("read {}", options.texts.display());
    let file = std::fs::read_to_string(&options.texts).with_context(read)?;
    let texts: Vec<&str> = file.lines().filter(|line| !line.is_empty()).collect();
    ensure!(
        (1..=INPUTS).contains(&texts.len()),
        "{} has {} texts; use 1 to {INPUTS}",
        options.texts.display(),
        texts.len()
    );
    ensure!(options.rounds > 0, "--rounds 0: nothing would be measured");
    let (text, mut drive) = start(options)?;
    let (mut rounds, mut tokens, mut vectors) = (Vec::new(), 0, Vec::new());
    // The first round is not counted: it pays for what is set up at first use.
    for _ in 0..=options.rounds {
        let begun = Instant::now();
        let inputs = texts.iter().map(|line| text.encode(line));
        let inputs = inputs
            .collect::<Result<Vec<_>, _>>()
            .context("tokenize the texts")?;
        vectors = embed(&mut drive, &inputs)?;
        rounds.push(texts.len() as f64 / begun.elapsed().as_secs_f64());
        tokens = inputs.iter().map(Vec::len).sum();
    }
    rounds.remove(0);
    Ok(Report {
        model: options.model.display().to_string(),
        quant: options.quant,
        kernels: options.engine.kernels().to_owned(),
        threads: options.engine.threads(),
        texts: texts.len(),
        tokens,
        texts_per_s: median(&rounds).expect("there is at least one round"),
        all_rounds: rounds,
        vectors,
    })
}

/// Reads the tokenizer and starts the engine.
fn start(options: &Options) -> anyhow::Result<(Text, Drive)> {
    let context = || format!("open the model {}", options.model.display());
    let bundle = Bundle::from_encoder_folder(&options.model).with_context(context)?;
    let text = Text::new(&bundle).with_context(context)?;
    let source = Source::open(&options.model).with_context(context)?;
    let embedding = bundle.embedding.context("the model makes no embeddings")?;
    let shape = embedding.check(&source).with_context(context)?;
    let how = izar_models::Options::of(&options.engine.options(options.quant, 1))?;
    let facts = Facts {
        limits: Limits {
            context: embedding
                .context
                .map_or(shape.context, |limit| shape.context.min(limit as usize)),
            vocabulary: shape.vocabulary,
        },
        dimensions: shape.hidden,
    };
    let threads = Threads::any(options.engine.threads());
    let load = move || Ok((Encoder::load(shape, embedding, &source, &how)?, facts));
    let drive = Drive::run(|wake| Ok(Box::new(Embedder::start(threads, 1, load, wake)?)))?;
    Ok((text, drive))
}

fn embed(drive: &mut Drive, inputs: &[Vec<u32>]) -> anyhow::Result<Vec<Vec<f32>>> {
    drive.embed(inputs);
    let mut all = Vec::with_capacity(inputs.len());
    while all.len() < inputs.len() {
        for (_, event) in drive.events()? {
            if let JobEvent::Embeddings { vectors, .. } = event {
                all.extend(vectors);
            }
        }
    }
    Ok(all)
}

impl Report {
    /// Formats the results for people.
    pub fn text(&self) -> String {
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
        options: Options,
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
        assert!(report.texts_per_s > 0.0 && report.text().contains("2 texts with 8 tokens"));
        let decoder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/llama");
        assert!(line(decoder).is_err());
    }
}
