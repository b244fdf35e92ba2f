//! `acceptance urgent`: how long urgent jobs take beside a full load of batch jobs, from their
//! arrival to their last token.
//!
//! More batch jobs wait than run, so the batch is always full and some of its jobs are always
//! reading their prompts. Urgent jobs arrive at random times.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use izar_agent::bench::arguments::BenchComputeArgs;
use izar_agent::bench::driver::{BenchmarkEngineDriver, EosPolicy};
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_common::chat::{JobEvent, PriorityClass};
use izar_common::wire::agent::WeightQuantization;
use izar_engine::JobEventList;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use crate::Latency;

/// More jobs would take hours.
const MAX_JOBS: usize = 100_000;

/// The load has this many jobs for each place in the batch: one runs, one waits.
const JOBS_PER_PLACE: usize = 2;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Model to run: a .gguf file, or a folder in Hugging Face format
    #[arg(long)]
    model: PathBuf,
    /// Number of jobs to measure
    #[arg(long, default_value_t = 200)]
    jobs: usize,
    /// Class of the measured jobs: urgent, interactive or batch
    #[arg(long, default_value = "urgent")]
    class: PriorityClass,
    /// Length of their prompts, in tokens
    #[arg(long, default_value_t = 128)]
    prompt: usize,
    /// Length of their answers, in tokens
    #[arg(long, default_value_t = 8)]
    tokens: usize,
    /// Average time between two of them, in milliseconds; it varies by half
    #[arg(long, default_value_t = 500)]
    gap_ms: u64,
    /// Size of the batch, which batch jobs fill
    #[arg(long, default_value_t = 32)]
    batch: usize,
    /// Longest prompt of a batch job, in tokens; lengths vary from 1 to this
    #[arg(long, default_value_t = 256)]
    load_prompt: usize,
    /// Longest answer of a batch job, in tokens; lengths vary from 1 to this
    #[arg(long, default_value_t = 128)]
    load_tokens: usize,
    /// Seed of arrival times and lengths
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Weight format: f32, f16, int8 or int4
    #[arg(long, default_value = "int4")]
    quant: WeightQuantization,
    #[command(flatten)]
    engine: BenchComputeArgs,
}

/// The result of `acceptance urgent`.
#[derive(Debug, Serialize)]
pub struct Report {
    model: String,
    threads: usize,
    class: PriorityClass,
    jobs: usize,
    prompt: usize,
    tokens: usize,
    batch: usize,
    seed: u64,
    #[serde(flatten)]
    latency: Latency,
    /// Tokens per second that the batch jobs generated meanwhile.
    load_tokens_per_s: f64,
}

/// Runs the measurement.
pub fn measure(options: &Options) -> Result<Report> {
    let model = BenchmarkModelFiles::open(&options.model)?;
    check(options, &model)?;
    let engine = options.engine.engine_options(options.quant, options.batch);
    let mut driver = BenchmarkEngineDriver::start(&model, &engine)?;
    let mut load = Load {
        options,
        model: &model,
        random: StdRng::seed_from_u64(options.seed),
        prompts: 0,
        open: 0,
    };
    let mut measured: Vec<Job> = Vec::new();

    // Start to measure when the batch is full.
    load.refill(&mut driver);
    while driver.running_sequences() < options.batch as u32 {
        load.take(driver.next_events()?, &mut measured);
        load.refill(&mut driver);
    }

    let begin = Instant::now();
    let mut load_tokens = 0;
    let mut next = begin + load.gap();
    loop {
        let all_sent = measured.len() == options.jobs;
        if all_sent && measured.iter().all(|job| job.took.is_some()) {
            break;
        }
        let events = driver.next_events_until((!all_sent).then_some(next))?;
        load_tokens += load.take(events, &mut measured);
        load.refill(&mut driver);
        if !all_sent && Instant::now() >= next {
            let prompt = load.prompt(options.prompt);
            let id = driver.submit_with_class(
                options.class,
                &prompt,
                options.tokens,
                0.0,
                EosPolicy::Ignore,
            );
            // Its time counts from when it was due, not from when this loop got to it.
            measured.push(Job {
                id,
                due: next,
                took: None,
            });
            next += load.gap();
        }
    }
    let seconds = begin.elapsed().as_secs_f64();
    let times = measured.iter().filter_map(|job| job.took).collect();
    Ok(Report {
        model: model.name(),
        threads: options.engine.thread_count(),
        class: options.class,
        jobs: options.jobs,
        prompt: options.prompt,
        tokens: options.tokens,
        batch: options.batch,
        seed: options.seed,
        latency: Latency::of(times).expect("at least one job was measured"),
        load_tokens_per_s: load_tokens as f64 / seconds,
    })
}

fn check(options: &Options, model: &BenchmarkModelFiles) -> Result<()> {
    let within = |flag: &str, value: usize, most: usize| {
        ensure!(
            (1..=most).contains(&value),
            "{flag} {value}: use 1 to {most}"
        );
        Ok(())
    };
    within("--jobs", options.jobs, MAX_JOBS)?;
    within("--batch", options.batch, 1024)?;
    within("--gap-ms", options.gap_ms as usize, 60_000)?;
    let context = match options.engine.max_context as usize {
        0 => model.config.max_context,
        wanted => wanted.min(model.config.max_context),
    };
    within("--prompt", options.prompt, context)?;
    within("--tokens", options.tokens, context)?;
    within("--load-prompt", options.load_prompt, context)?;
    within("--load-tokens", options.load_tokens, context)?;
    let longest = (options.prompt + options.tokens).max(options.load_prompt + options.load_tokens);
    ensure!(
        longest <= context,
        "prompt and answer have up to {longest} tokens, but the context holds {context}"
    );
    Ok(())
}

/// A job that is measured.
#[derive(Debug)]
struct Job {
    id: u64,
    due: Instant,
    /// `None` until it ends.
    took: Option<Duration>,
}

/// The batch jobs, and the source of everything random.
struct Load<'a> {
    options: &'a Options,
    model: &'a BenchmarkModelFiles,
    random: StdRng,
    /// Prompts made so far. Each is different, so that none is found in the cache.
    prompts: u64,
    /// Batch jobs that have not ended.
    open: usize,
}

impl Load<'_> {
    /// Time until the next measured job.
    fn gap(&mut self) -> Duration {
        let average = self.options.gap_ms as f64 / 1e3;
        Duration::from_secs_f64(average * self.random.random_range(0.5..1.5))
    }

    fn prompt(&mut self, tokens: usize) -> Vec<u32> {
        self.prompts += 1;
        self.model.synthetic_prompt(self.prompts, tokens)
    }

    /// Submits batch jobs until enough of them run or wait.
    fn refill(&mut self, driver: &mut BenchmarkEngineDriver) {
        while self.open < JOBS_PER_PLACE * self.options.batch {
            let length = self.random.random_range(1..=self.options.load_prompt);
            let prompt = self.prompt(length);
            let tokens = self.random.random_range(1..=self.options.load_tokens);
            driver.submit_with_class(
                PriorityClass::Batch,
                &prompt,
                tokens,
                0.0,
                EosPolicy::Ignore,
            );
            self.open += 1;
        }
    }

    /// Notes which jobs have ended. Returns the number of tokens that batch jobs generated.
    fn take(&mut self, events: JobEventList, measured: &mut [Job]) -> usize {
        let now = Instant::now();
        let mut load_tokens = 0;
        for (id, event) in events {
            let job = measured.iter_mut().rev().find(|job| job.id == id);
            match (event, job) {
                (JobEvent::Tokens { tokens, .. }, None) => load_tokens += tokens.len(),
                (JobEvent::Tokens { .. }, Some(_)) => {}
                (_, None) => self.open -= 1,
                (_, Some(job)) => job.took = Some(now - job.due),
            }
        }
        load_tokens
    }
}

impl Report {
    /// A few lines for people.
    pub fn text(&self) -> String {
        let Latency {
            p50_ms,
            p99_ms,
            p999_ms,
            max_ms,
        } = self.latency;
        format!(
            "{}, {} threads, a batch of {}\n\
             {} {} jobs, {} tokens in, {} out: p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms, \
             p99.9 {p999_ms:.1} ms, at most {max_ms:.1} ms\n\
             batch jobs meanwhile: {:.1} tokens/s\n",
            self.model,
            self.threads,
            self.batch,
            self.jobs,
            self.class,
            self.prompt,
            self.tokens,
            self.load_tokens_per_s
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

    fn options(more: &str) -> Options {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/llama");
        let small = "--jobs 3 --gap-ms 5 --threads 1 --batch 3 --prompt 20 --load-prompt 40 --load-tokens 9";
        let words = small.split(' ').chain(more.split_whitespace());
        Line::try_parse_from(["urgent", "--model", folder].into_iter().chain(words))
            .unwrap()
            .options
    }

    #[test]
    fn jobs_of_every_class_are_measured_beside_the_load() {
        for class in ["urgent", "batch"] {
            let report = measure(&options(&format!("--class {class}"))).unwrap();
            let latency = report.latency;
            assert!(latency.p50_ms > 0.0 && latency.p50_ms <= latency.max_ms);
            let text = report.text();
            assert!(text.contains(&format!("3 {class} jobs")), "{text}");
        }
    }

    #[test]
    fn jobs_that_cannot_be_measured_are_refused() {
        let error = |more: &str| measure(&options(more)).unwrap_err().to_string();
        assert!(error("--tokens 0").contains("--tokens 0"));
        assert!(error("--max-context 48").contains("the context holds 48"));
    }
}
