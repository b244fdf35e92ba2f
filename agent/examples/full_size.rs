//! Runs a worker's engine through the steps that `tests/gpu/full_size.py` evaluates, as a dry run.
//!
//!     full_size FOLDER QUANT CARDS MAX_BATCH [prompts]
//!
//! After each workload, a line of JSON has its name and the totals so far. With the argument "prompts", the run ends
//! after the first kind.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, anyhow, bail};
use izar_agent::bench::driver::{BenchmarkEngineDriver, EosPolicy};
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_common::chat::{JobEvent, PriorityClass, TokenId};
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_common::wire::worker::LOADING_TABLES_STEP;
use izar_formats::model::weights::WeightSource;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_kernels::{BLOCK_TOKENS, cuda, dry_run, gpu_counters};
use izar_models::adapter::LoraBaseModel;
use izar_models::ngram_tables::NGRAM_ROW_COUNTER;
use izar_models::training;
use serde_json::{Value, json};

/// How often a short workload is repeated, for its median time.
const TIMING_REPETITIONS: usize = 11;
/// More tokens than an answer generates while the other jobs of a workload run.
const MAX_ANSWER_TOKENS: usize = 256;
/// Two whole prefill chunks.
const PROMPT_TOKENS: usize = 4096;
/// The usual LoRA rank, and enough adapters of it to exceed a GPU's budget.
const ADAPTER_RANK: usize = 16;
const ADAPTER_COUNT: usize = 3;

/// What the worker has said of its n-gram tables, if it has any.
static TABLES_STEP: OnceLock<String> = OnceLock::new();

struct FullSizeDryRun {
    model: BenchmarkModelFiles,
    drive: BenchmarkEngineDriver,
    max_batch: usize,
    prompt_count: u64,
}

fn main() {
    cuda::set_environment();
    cuda::exit::run_and_exit(run)
}

fn run() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [folder, quant, gpus, max_batch, only @ ..] = &arguments[..] else {
        bail!("usage: full_size FOLDER QUANT CARDS MAX_BATCH [prompts]");
    };
    let engine = EngineOptions {
        device: ComputeDevice::Cuda(0),
        quant: quant.parse().map_err(|error| anyhow!("{error}"))?,
        split: gpus.parse()?,
        max_batch: max_batch.parse()?,
        ..EngineOptions::default()
    };
    dry_run::begin();
    izar_common::logging::init(Some("warn"));
    startup::set_listener(|event| {
        if let ModelStartupEvent::Began(step) = &event
            && step.starts_with(LOADING_TABLES_STEP)
        {
            TABLES_STEP.get_or_init(|| step.clone());
        }
        if let ModelStartupEvent::FellBack(reason) | ModelStartupEvent::Failed(reason) = event {
            eprintln!("{reason}");
            cuda::exit::immediately(1);
        }
    });

    let model = BenchmarkModelFiles::open(Path::new(folder))?;
    let mut run = FullSizeDryRun {
        drive: BenchmarkEngineDriver::start(&model, &engine)?,
        model,
        max_batch: engine.max_batch as usize,
        prompt_count: 0,
    };
    run.print_totals("start")?;
    run.run_short_prompts(512)?;
    if only.is_empty() {
        run.run_short_prompts(2048)?;
        run.run_largest_batch()?;
        run.run_longest_context()?;
        if run.model.config.supports_adapters() {
            run.run_adapters(&LoraBaseModel::from_weights(&WeightSource::open(
                Path::new(folder),
            )?)?)?;
        }
    }
    cuda::save_kernel_cache();
    Ok(())
}

impl FullSizeDryRun {
    fn run_short_prompts(&mut self, tokens: usize) -> Result<()> {
        for _ in 0..TIMING_REPETITIONS {
            let prompt = self.next_prompt(tokens);
            self.run_to_completion(PriorityClass::default(), &prompt, 1)?;
            self.print_totals(&format!("a prompt of {tokens} tokens"))?;
        }
        Ok(())
    }

    /// Decodes in every batch slot, then prefills an urgent request and a prompt beside the answers.
    fn run_largest_batch(&mut self) -> Result<()> {
        let mut answers = self.begin_answers(self.max_batch)?;
        self.print_totals("filling the batch")?;
        for _ in 0..TIMING_REPETITIONS {
            self.drive.next_events()?;
        }
        self.print_totals(&format!("{} answers", self.max_batch))?;
        self.drive.cancel(answers.remove(0));
        for (class, tokens) in [
            (PriorityClass::Urgent, BLOCK_TOKENS),
            (PriorityClass::default(), PROMPT_TOKENS),
        ] {
            let prompt = self.next_prompt(tokens);
            self.run_to_completion(class, &prompt, 2)?;
        }
        self.cancel_jobs(answers)?;
        self.print_totals("prompts beside the answers")
    }

    /// One prompt grows three times, and finds its beginning in the prefix cache. Its last chunks meet a full batch.
    fn run_longest_context(&mut self) -> Result<()> {
        let context = self.model.config.max_context.min(self.cache_tokens());
        let answer_reserve_tokens = self.max_batch * (MAX_ANSWER_TOKENS + BLOCK_TOKENS);
        let shared = (context - 2).min(self.cache_tokens() - answer_reserve_tokens);
        let prompt = self.next_prompt(context - 2);

        self.run_to_completion(
            PriorityClass::default(),
            &prompt[..shared - 2 * PROMPT_TOKENS],
            1,
        )?;
        let answers = self.begin_answers(self.max_batch - 1)?;
        self.run_to_completion(PriorityClass::default(), &prompt[..shared], 2)?;
        self.cancel_jobs(answers)?;
        self.run_to_completion(PriorityClass::default(), &prompt, 2)?;
        self.print_totals(&format!("a context of {context} tokens"))
    }

    /// Each adapter computes whole chunks. Its rows have larger tensors, because SwiGLU cannot be fused into their
    /// matmul.
    fn run_adapters(&mut self, base: &LoraBaseModel) -> Result<()> {
        let adapter = training::LoraTrainingState::new(base, ADAPTER_RANK).adapter;
        let file = adapter.to_bytes();
        drop(adapter);
        for _ in 0..ADAPTER_COUNT {
            self.drive.load_adapter(&file)?;
            let prompt = self.next_prompt(PROMPT_TOKENS);
            self.run_to_completion(PriorityClass::default(), &prompt, 2)?;
        }
        self.print_totals("adapters")
    }

    /// Starts `count` answers, and returns their jobs once each has a token.
    fn begin_answers(&mut self, count: usize) -> Result<Vec<u64>> {
        let mut jobs = Vec::new();
        for _ in 0..count {
            let prompt = self.next_prompt(2);
            let job = self
                .drive
                .submit(&prompt, MAX_ANSWER_TOKENS, 1.0, EosPolicy::Ignore);
            jobs.push(job);
        }
        let mut waiting = jobs.clone();
        while !waiting.is_empty() {
            let events = self.drive.next_events()?;
            waiting.retain(|waiting_job| events.iter().all(|(job, _)| job != waiting_job));
        }
        Ok(jobs)
    }

    fn cancel_jobs(&mut self, jobs: Vec<u64>) -> Result<()> {
        jobs.into_iter().for_each(|job| self.drive.cancel(job));
        self.drive.wait_until_idle()
    }

    fn run_to_completion(
        &mut self,
        class: PriorityClass,
        prompt: &[TokenId],
        tokens: usize,
    ) -> Result<()> {
        let submitted_job =
            self.drive
                .submit_with_class(class, prompt, tokens, 1.0, EosPolicy::Ignore);
        loop {
            for (job, event) in self.drive.next_events()? {
                match event {
                    JobEvent::Done { .. } if job == submitted_job => return Ok(()),
                    JobEvent::Refused { reason } => bail!(reason),
                    _ => {}
                }
            }
        }
    }

    fn next_prompt(&mut self, tokens: usize) -> Vec<TokenId> {
        self.prompt_count += 1;
        self.model.synthetic_prompt(self.prompt_count, tokens)
    }

    fn cache_tokens(&self) -> usize {
        self.drive.load().blocks as usize * BLOCK_TOKENS
    }

    fn print_totals(&self, name: &str) -> Result<()> {
        // The simulator writes its totals whenever it is asked for memory.
        cuda::memory_stats(ComputeDevice::Cuda(0));
        let folder = std::env::var("FAKE_FOLDER").context("FAKE_FOLDER")?;
        let totals = std::fs::read_to_string(Path::new(&folder).join("totals"))?;
        let mut line: Value = serde_json::from_str(totals.lines().last().unwrap_or_default())?;
        let counters = gpu_counters::total();
        line["name"] = name.into();
        line["steps"] = counters.steps.into();
        line["barriers"] = counters.barriers.into();
        line["table_rows"] = NGRAM_ROW_COUNTER.load(Relaxed).into();
        line["tables_step"] = json!(TABLES_STEP.get());
        line["sizes"] = json!({
            "weight_bytes": self.drive.weight_bytes(),
            "cache_tokens": self.cache_tokens(),
        });
        println!("{line}");
        Ok(())
    }
}
