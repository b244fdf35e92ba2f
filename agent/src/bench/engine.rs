//! `bench engine`: the engine's prefill and decode rates, compared with the machine's memory bandwidth.
//!
//! Each figure is the median of several rounds. Every round measures everything once, so that a
//! disturbance does not affect a single figure only. Decoding is measured from the moment when
//! every stream has its first token, until the streams have generated their number of tokens on
//! average; then they are cancelled. Prompts are pseudo-random and differ in every round, so that
//! nothing comes from the cache unless intended.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_common::chat::{JobEvent, TokenId};
use izar_common::wire::agent::{ComputeDevice, KvCacheDtype, WeightQuantization};
use izar_engine::token_budget;
use izar_kernels::cpu::machine;
use izar_kernels::cuda;
use izar_kernels::gpu_counters::{self, GpuCounters};
use serde::Serialize;

use super::arguments::BenchComputeArgs;
use super::driver::{BenchmarkEngineDriver, EosPolicy};
use super::interference::{self, MAX_BENCH_BACKGROUND_PROMPT_TOKENS, PrefillInterference};
use super::ledger::DecodeStepCost;
use super::local::BenchmarkModelFiles;
use super::median;

/// The default numbers of prompt tokens, and of tokens that each stream generates.
const DEFAULT_BENCH_PROMPT_TOKENS: usize = 128;
const DEFAULT_BENCH_DECODE_TOKENS: usize = 64;

/// The longest prompt that warms up a CPU: one full step.
const MAX_BENCH_CPU_WARM_UP_TOKENS: usize = 512;

/// More than any deployment's batch.
const MAX_BENCH_STREAMS: usize = 1024;

/// More rounds would take hours.
const MAX_BENCH_ROUNDS: usize = 1000;

/// What to measure.
#[derive(Debug, Clone, Args)]
pub struct EngineBenchArgs {
    /// A .gguf file, or a folder in Hugging Face's format
    #[arg(long)]
    pub model: PathBuf,
    /// Number of prompt tokens
    #[arg(long, default_value_t = DEFAULT_BENCH_PROMPT_TOKENS)]
    pub prompt: usize,
    /// Numbers of parallel streams
    #[arg(long, value_delimiter = ',', default_value = "1,8,32")]
    pub batch: Vec<usize>,
    /// Tokens that each stream generates
    #[arg(long, default_value_t = DEFAULT_BENCH_DECODE_TOKENS)]
    pub tokens: usize,
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Sampling temperature; 0 always takes the most probable token, as most benchmarks do
    #[arg(long, default_value_t = 0.0)]
    pub temperature: f32,
    /// With a temperature, draw only from the most probable tokens that add up to this probability
    #[arg(long, default_value_t = 1.0)]
    pub top_p: f32,
    /// Also measure the first token beside these numbers of running answers, and their longest pause
    #[arg(long, value_delimiter = ',')]
    pub beside: Vec<usize>,
    /// Give all streams the same prompt, so that they share its cache
    #[arg(long)]
    pub shared_prefix: bool,
    /// Format of the weights: f32, f16, int8, int4, or on a card native
    #[arg(long, default_value = "int4")]
    pub quant: WeightQuantization,
    #[command(flatten)]
    pub engine: BenchComputeArgs,
    /// Also print the ledger of a decode step on a card: kernels, bytes and waits
    #[arg(long)]
    pub ledger: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    pub json: bool,
}

/// The results. Rates are in tokens per second, sizes in bytes.
#[derive(Debug, Serialize)]
pub struct EngineBenchReport {
    pub model: String,
    pub architecture: String,
    pub instruction_sets: String,
    pub quant: WeightQuantization,
    pub device: String,
    pub kernels: String,
    pub cache: KvCacheDtype,
    pub threads: usize,
    pub prompt: usize,
    pub tokens: usize,
    pub rounds: usize,
    pub temperature: f32,
    pub top_p: f32,
    pub shared_prefix: bool,
    /// The time until the engine is ready, including the warm-up.
    pub load_s: f64,
    pub resident_loaded_bytes: u64,
    /// The largest memory use, while loading or computing.
    pub resident_peak_bytes: u64,
    pub parameters: u64,
    pub stored_bytes: u64,
    /// The size of the weights in memory.
    pub weights_bytes: u64,
    /// The weights that are read to compute one token. Of a model's experts, only those that it uses count.
    pub read_bytes: u64,
    pub prefill_tokens_per_s: f64,
    pub ttft_ms: f64,
    /// The time to the first token when the same prompt comes a second time.
    pub ttft_again_ms: f64,
    pub decode: Vec<DecodeThroughput>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub beside: Vec<PrefillInterference>,
    pub bandwidth_bytes_per_s: f64,
    /// The rate at which a single stream reads weights, as a share of the bandwidth.
    pub bandwidth_share: Option<f64>,
    /// With `--ledger`: a decode step for each number of streams, on the first GPU.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ledger: Vec<DecodeStepCost>,
    /// The figures of each round.
    pub all_rounds: Vec<BenchRound>,
}

/// The total decode rate of several parallel streams.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct DecodeThroughput {
    pub streams: usize,
    pub tokens_per_s: f64,
}

/// One measurement of everything.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BenchRound {
    pub ttft_s: f64,
    pub ttft_again_s: f64,
    pub decode: Vec<DecodeThroughput>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub beside: Vec<PrefillInterference>,
    /// The last step of each `decode`.
    #[serde(skip)]
    last_steps: Vec<GpuCounters>,
}

/// Runs the benchmark.
pub fn measure(args: &EngineBenchArgs) -> anyhow::Result<EngineBenchReport> {
    let model = BenchmarkModelFiles::open(&args.model)?;
    check_args(args, &model)?;
    let streams = args
        .batch
        .iter()
        .copied()
        .max()
        .context("--batch: no number of streams")?;
    let with_prompt = args.beside.iter().map(|answers| answers + 1);
    let streams = with_prompt.fold(streams, usize::max);
    let started = Instant::now();
    let engine = args.engine.engine_options(args.quant, streams);
    let mut driver = BenchmarkEngineDriver::start(&model, &engine)?;
    let load_s = started.elapsed().as_secs_f64();
    driver.top_p = args.top_p;
    let (resident_loaded_bytes, _) = machine::resident_bytes()?;
    let mut bench = EngineBench {
        options: args,
        model: &model,
        drive: &mut driver,
        prompt_count: 0,
    };
    bench.warm_up()?;
    let rounds = (0..args.rounds)
        .map(|_| bench.run_round())
        .collect::<anyhow::Result<Vec<_>>>()?;
    let (_, resident_peak_bytes) = machine::resident_bytes()?;
    let weights_bytes = driver.weight_bytes() * u64::from(args.engine.split);
    drop(driver);
    let threads = args.engine.thread_count();
    let bandwidth = match cuda::memory_stats(args.engine.device) {
        Some(gpu) => gpu.bytes_per_s * f64::from(args.engine.split),
        None => machine::read_bandwidth(threads),
    };
    let median_of = |figure: &dyn Fn(&BenchRound) -> f64| {
        let values: Vec<f64> = rounds.iter().map(figure).collect();
        median(&values).context("--rounds 0: nothing would be measured")
    };
    let ttft = median_of(&|r| r.ttft_s)?;
    let mut decode = Vec::new();
    for (i, streams) in args.batch.iter().enumerate() {
        decode.push(DecodeThroughput {
            streams: *streams,
            tokens_per_s: median_of(&|r| r.decode[i].tokens_per_s)?,
        });
    }
    let mut interference = Vec::new();
    for (i, streams) in args.beside.iter().enumerate() {
        interference.push(PrefillInterference {
            streams: *streams,
            ttft_ms: median_of(&|r| r.beside[i].ttft_ms)?,
            pause_ms: median_of(&|r| r.beside[i].pause_ms)?,
        });
    }
    let read_bytes = model.read_bytes(weights_bytes, &engine);
    let single = decode.iter().find(|d| d.streams == 1);
    let step_cost = |(streams, step): (&usize, &GpuCounters)| {
        DecodeStepCost::new(
            &model.config,
            args,
            *streams,
            *step,
            read_bytes / u64::from(args.engine.split),
            bandwidth / f64::from(args.engine.split),
        )
    };
    let steps = args.batch.iter().zip(&rounds[rounds.len() - 1].last_steps);
    Ok(EngineBenchReport {
        ledger: steps.filter(|_| args.ledger).map(step_cost).collect(),
        model: model.name(),
        architecture: model.manifest.architecture.clone(),
        instruction_sets: machine::instruction_sets(),
        quant: args.quant,
        device: args.engine.device.to_string(),
        kernels: args.engine.kernels_name().to_owned(),
        cache: args.engine.cache_type,
        threads,
        prompt: args.prompt,
        tokens: args.tokens,
        rounds: args.rounds,
        temperature: args.temperature,
        top_p: args.top_p,
        shared_prefix: args.shared_prefix,
        load_s,
        resident_loaded_bytes,
        resident_peak_bytes,
        parameters: model.parameters,
        stored_bytes: model.stored_bytes,
        weights_bytes,
        read_bytes,
        prefill_tokens_per_s: args.prompt as f64 / ttft,
        ttft_ms: ttft * 1e3,
        ttft_again_ms: median_of(&|r| r.ttft_again_s)? * 1e3,
        bandwidth_share: single.map(|d| d.tokens_per_s * read_bytes as f64 / bandwidth),
        decode,
        beside: interference,
        bandwidth_bytes_per_s: bandwidth,
        all_rounds: rounds,
    })
}

/// Measures only decoding, once.
pub fn measure_decode_only(
    model: &BenchmarkModelFiles,
    batch: &[usize],
    engine: &BenchComputeArgs,
    quant: WeightQuantization,
) -> anyhow::Result<Vec<DecodeThroughput>> {
    let prompt = DEFAULT_BENCH_PROMPT_TOKENS;
    let tokens = DEFAULT_BENCH_DECODE_TOKENS;
    let batch = batch.to_vec();
    let args = EngineBenchArgs {
        model: model.path.clone(),
        prompt,
        batch,
        tokens,
        rounds: 1,
        temperature: 0.0,
        top_p: 1.0,
        beside: Vec::new(),
        shared_prefix: false,
        quant,
        engine: engine.clone(),
        ledger: false,
        json: false,
    };
    check_args(&args, model)?;
    let streams = args
        .batch
        .iter()
        .copied()
        .max()
        .context("no number of streams")?;
    let mut options = engine.engine_options(quant, streams);
    // The speed is the same with either rounding.
    options.is_calibrated = false;
    let mut driver = BenchmarkEngineDriver::start(model, &options)?;
    let mut bench = EngineBench {
        options: &args,
        model,
        drive: &mut driver,
        prompt_count: 0,
    };
    bench.warm_up()?;
    Ok(bench.run_round()?.decode)
}

fn check_args(args: &EngineBenchArgs, model: &BenchmarkModelFiles) -> anyhow::Result<()> {
    ensure!(
        (1..=MAX_BENCH_ROUNDS).contains(&args.rounds),
        "--rounds {}: use 1 to {MAX_BENCH_ROUNDS}",
        args.rounds
    );
    ensure!(
        args.prompt >= 1,
        "--prompt 0: a prompt has at least one token"
    );
    ensure!(
        !args.ledger || args.engine.device != ComputeDevice::Cpu,
        "--ledger counts the work of a card; add --device cuda:0 or --device wgpu"
    );
    ensure!(args.tokens >= 1, "--tokens 0: nothing would be measured");
    ensure!(
        args.top_p > 0.0 && args.top_p <= 1.0,
        "--top-p {}: use more than 0, and at most 1",
        args.top_p
    );
    for streams in &args.beside {
        ensure!(
            (1..=MAX_BENCH_STREAMS).contains(streams),
            "--beside {streams}: use 1 to {MAX_BENCH_STREAMS} streams"
        );
        let tokens = interference::answer_tokens(*streams, args.prompt);
        let context = max_context(args, model);
        ensure!(
            args.prompt.min(MAX_BENCH_BACKGROUND_PROMPT_TOKENS) + tokens <= context,
            "--beside {streams}: answers of up to {tokens} tokens do not fit the context of {context}"
        );
    }
    for streams in &args.batch {
        ensure!(
            (1..=MAX_BENCH_STREAMS).contains(streams),
            "--batch {streams}: use 1 to {MAX_BENCH_STREAMS} streams"
        );
        let longest = args.prompt + answer_tokens(args, *streams);
        let context = max_context(args, model);
        ensure!(
            longest <= context,
            "--batch {streams}: prompts of {} and answers of up to {} tokens do not fit the context of {context}",
            args.prompt,
            answer_tokens(args, *streams)
        );
    }
    Ok(())
}

fn max_context(args: &EngineBenchArgs, model: &BenchmarkModelFiles) -> usize {
    match args.engine.max_context as usize {
        0 => model.config.max_context,
        requested => requested.min(model.config.max_context),
    }
}

/// Returns the length of the answers: the tokens that are measured, plus those that a stream may
/// generate while others are still starting.
fn answer_tokens(args: &EngineBenchArgs, streams: usize) -> usize {
    let ahead = (streams - 1) * args.prompt.div_ceil(token_budget::MIN_PREFILL_TOKENS);
    args.tokens + 2 + ahead
}

struct EngineBench<'a> {
    options: &'a EngineBenchArgs,
    model: &'a BenchmarkModelFiles,
    drive: &'a mut BenchmarkEngineDriver,
    /// How many prompts have been created.
    prompt_count: u64,
}

impl EngineBench<'_> {
    /// Runs a few jobs first, so that one-time setup is not measured.
    fn warm_up(&mut self) -> anyhow::Result<()> {
        let mut prompt = self.next_prompt();
        // A GPU compiles further kernels for longer contexts.
        if self.options.engine.device == ComputeDevice::Cpu {
            prompt.truncate(MAX_BENCH_CPU_WARM_UP_TOKENS);
        }
        self.measure_ttft(&prompt)?;
        Ok(())
    }
    fn run_round(&mut self) -> anyhow::Result<BenchRound> {
        let prompt = self.next_prompt();
        let ttft_s = self.measure_ttft(&prompt)?;
        let ttft_again_s = self.measure_ttft(&prompt)?;
        let mut decode = Vec::new();
        let mut last_steps = Vec::new();
        for streams in &self.options.batch {
            let (tokens_per_s, step) = self.measure_decode(*streams, &prompt)?;
            decode.push(DecodeThroughput {
                streams: *streams,
                tokens_per_s,
            });
            last_steps.push(step);
        }
        let mut interference = Vec::new();
        for streams in &self.options.beside {
            interference.push(self.measure_interference(*streams)?);
        }
        Ok(BenchRound {
            ttft_s,
            ttft_again_s,
            decode,
            beside: interference,
            last_steps,
        })
    }
    /// Returns a new prompt.
    fn next_prompt(&mut self) -> Vec<TokenId> {
        self.prompt_count += 1;
        self.model
            .synthetic_prompt(self.prompt_count, self.options.prompt)
    }
    /// Measures the time to the first token, in seconds.
    fn measure_ttft(&mut self, prompt: &[TokenId]) -> anyhow::Result<f64> {
        let started = Instant::now();
        self.drive
            .submit(prompt, 1, self.options.temperature, EosPolicy::Ignore);
        self.drive.next_events()?;
        let seconds = started.elapsed().as_secs_f64();
        self.drive.wait_until_idle()?;
        Ok(seconds)
    }
    /// Measures the prefill of a new prompt while this many answers are running.
    fn measure_interference(&mut self, streams: usize) -> anyhow::Result<PrefillInterference> {
        let mut background_prompts: Vec<_> = (0..streams).map(|_| self.next_prompt()).collect();
        for other in &mut background_prompts {
            other.truncate(MAX_BENCH_BACKGROUND_PROMPT_TOKENS);
        }
        let prompt = self.next_prompt();
        interference::measure(
            self.drive,
            &background_prompts,
            &prompt,
            self.options.temperature,
        )
    }
    /// Measures the total speed of several streams, in tokens per second. Also returns their last step.
    /// The first stream has the `cached` prompt, which saves time.
    fn measure_decode(
        &mut self,
        streams: usize,
        cached: &[TokenId],
    ) -> anyhow::Result<(f64, GpuCounters)> {
        let max_tokens = answer_tokens(self.options, streams);
        let mut jobs = Vec::new();
        for stream in 0..streams {
            let prompt = if self.options.shared_prefix || stream == 0 {
                cached.to_vec()
            } else {
                self.next_prompt()
            };
            jobs.push(self.drive.submit(
                &prompt,
                max_tokens,
                self.options.temperature,
                EosPolicy::Ignore,
            ));
        }
        self.drive.await_first_tokens(&jobs)?;
        let started = Instant::now();
        let target_tokens = streams * self.options.tokens;
        let mut counted = 0;
        while counted < target_tokens {
            for (_, event) in self.drive.next_events()? {
                match event {
                    JobEvent::Tokens { tokens, .. } => counted += tokens.len(),
                    // On a GPU, the step after the last one that counts may have ended, too.
                    _ if counted >= target_tokens => {}
                    _ => anyhow::bail!("a stream ended while it was measured"),
                }
            }
        }
        let rate = counted as f64 / started.elapsed().as_secs_f64();
        let step = gpu_counters::last_step();
        jobs.into_iter().for_each(|job| self.drive.cancel(job));
        self.drive.wait_until_idle()?;
        Ok((rate, step))
    }
}

impl EngineBenchReport {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let mut out = String::new();
        let mut line = |name: &str, value: String| {
            writeln!(out, "{name:<16}{value}").expect("a string takes all")
        };
        let mb = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
        line(
            "model",
            format!(
                "{}, {:.1} million parameters",
                self.model,
                self.parameters as f64 / 1e6
            ),
        );
        line(
            "machine",
            format!(
                "{}, {} threads, {}, kernels {}",
                self.device, self.threads, self.instruction_sets, self.kernels
            ),
        );
        line(
            "weights",
            format!(
                "{}, {}; a token reads {}",
                self.quant,
                mb(self.weights_bytes),
                mb(self.read_bytes)
            ),
        );
        line("cache", self.cache.to_string());
        line("load", format!("{:.2} s", self.load_s));
        line(
            "memory",
            format!(
                "{} when loaded, {} at most; {} in files",
                mb(self.resident_loaded_bytes),
                mb(self.resident_peak_bytes),
                mb(self.stored_bytes)
            ),
        );
        line(
            "first token",
            format!("{:.2} ms after {} tokens", self.ttft_ms, self.prompt),
        );
        line(
            "  again",
            format!("{:.2} ms for the same prompt", self.ttft_again_ms),
        );
        for interference in &self.beside {
            line(
                &format!("  beside {}", interference.streams),
                format!(
                    "{:.2} ms; the answers pause for up to {:.2} ms",
                    interference.ttft_ms, interference.pause_ms
                ),
            );
        }
        line(
            "prefill",
            format!("{:.1} tokens/s", self.prefill_tokens_per_s),
        );
        for decode in &self.decode {
            let each = decode.tokens_per_s / decode.streams as f64;
            line(
                &format!("decode {}", decode.streams),
                format!(
                    "{:.1} tokens/s, {each:.1} for each stream",
                    decode.tokens_per_s
                ),
            );
        }
        let share = self
            .bandwidth_share
            .map(|share| format!(", of which one stream uses {:.1} %", share * 100.0));
        line(
            "memory reads",
            format!(
                "{:.1} GB/s{}",
                self.bandwidth_bytes_per_s / 1e9,
                share.unwrap_or_default()
            ),
        );
        for (name, value) in self.ledger.iter().flat_map(DecodeStepCost::table_rows) {
            line(&name, value);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use izar_formats::model::config::FeedForwardSpec;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: EngineBenchArgs,
    }

    fn options(more: &[&str]) -> EngineBenchArgs {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/llama");
        let line = [
            "bench",
            "--model",
            folder,
            "--prompt",
            "20",
            "--tokens",
            "4",
            "--rounds",
            "1",
            "--threads",
            "1",
        ];
        Line::try_parse_from(line.iter().chain(more))
            .unwrap()
            .options
    }

    #[test]
    fn a_small_model_is_measured_whole() {
        let report = measure(&options(&["--batch", "1,3"])).unwrap();
        assert_eq!(
            report.decode.iter().map(|d| d.streams).collect::<Vec<_>>(),
            [1, 3]
        );
        let rates = report.decode.iter().map(|d| d.tokens_per_s);
        assert!(
            rates
                .chain([report.prefill_tokens_per_s, report.bandwidth_bytes_per_s])
                .all(|r| r > 0.0)
        );
        assert!(
            report.to_text().contains("decode 3 "),
            "{}",
            report.to_text()
        );
        assert_eq!(report.all_rounds.len(), 1);
    }

    #[test]
    fn a_token_reads_only_its_own_experts() {
        let mut args = options(&["--batch", "1", "--quant", "f32"]);
        args.model.set_file_name("deepseek-v2-lite");
        let report = measure(&args).unwrap();
        let config = BenchmarkModelFiles::open(&args.model).unwrap().config;
        let mut unused = if config.has_tied_embeddings {
            0
        } else {
            config.vocab_size
        };
        for layer in &config.layers {
            if let FeedForwardSpec::Moe(rule) = layer.feed_forward {
                unused += 3 * rule.intermediate_size * (rule.count - rule.per_token);
            }
        }
        let ratio = (report.weights_bytes - report.read_bytes) as f64
            / (4 * unused * config.hidden_size) as f64;
        // Such narrow experts are counted with some padding.
        assert!((0.9..1.1).contains(&ratio), "{ratio}");
    }

    #[test]
    fn a_prompt_is_measured_beside_running_answers() {
        let sampled = ["--temperature", "1", "--top-p", "0.9"];
        let more = [&sampled[..], &["--batch", "1", "--beside", "1,3"]].concat();
        let report = measure(&options(&more)).unwrap();
        let streams: Vec<_> = report.beside.iter().map(|own| own.streams).collect();
        assert_eq!(streams, [1, 3]);
        for own in &report.beside {
            assert!(0.0 < own.pause_ms && own.pause_ms <= own.ttft_ms, "{own:?}");
        }
        assert!(
            report.to_text().contains("beside 3 "),
            "{}",
            report.to_text()
        );
    }

    #[test]
    fn what_cannot_be_measured_is_refused() {
        let error = |more: &[&str]| measure(&options(more)).unwrap_err().to_string();
        assert!(error(&["--batch", "0"]).contains("--batch 0"));
        assert!(error(&["--max-context", "21", "--batch", "1"]).contains("the context of 21"));
        assert!(error(&["--beside", "0"]).contains("--beside 0"));
        assert!(error(&["--beside", "600"]).contains("--beside 600: answers"));
        assert!(error(&["--top-p", "0"]).contains("--top-p 0"));
        assert!(error(&["--ledger"]).contains("--device"));
        assert!(error(&["--batch", "600"]).contains("do not fit"));
    }
}
