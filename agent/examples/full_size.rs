//! Runs a worker's engine through the steps that `tests/gpu/full_size.py` judges, as a dry run.
//!
//!     full_size FOLDER QUANT CARDS MAX_BATCH [prompts]
//!
//! After each piece of work, a line of JSON has its name and the totals so far. `prompts` ends after the first kind.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use izar_agent::bench::drive::{Drive, Ends};
use izar_agent::bench::local::Local;
use izar_common::chat::{Class, JobEvent, Token};
use izar_common::wire::agent::{Device, EngineOptions};
use izar_formats::model::weights::Source;
use izar_kernels::startup::{self, Event};
use izar_kernels::{TOKENS, cuda, dry_run, ledger};
use izar_models::adapter::Base;
use izar_models::training;
use serde_json::{Value, json};

/// How often a short piece of work is repeated, for its median time.
const ROUNDS: usize = 11;
/// More than an answer computes while the other jobs of a piece run.
const ANSWER_TOKENS: usize = 256;
/// Two whole chunks.
const PROMPT_TOKENS: usize = 4096;
/// The usual rank, and enough adapters of it to exceed a card's budget.
const ADAPTER_RANK: usize = 16;
const ADAPTERS: usize = 3;

struct Run {
    model: Local,
    drive: Drive,
    max_batch: usize,
    prompts: u64,
}

fn main() {
    cuda::set_environment();
    cuda::exit::after(run)
}

fn run() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [folder, quant, cards, max_batch, only @ ..] = &arguments[..] else {
        bail!("usage: full_size FOLDER QUANT CARDS MAX_BATCH [prompts]");
    };
    let engine = EngineOptions {
        device: Device::Cuda(0),
        quant: quant.parse().map_err(|error| anyhow!("{error}"))?,
        split: cards.parse()?,
        max_batch: max_batch.parse()?,
        ..EngineOptions::default()
    };
    dry_run::begin();
    izar_common::logging::init(Some("warn"));
    startup::listen(|event| {
        if let Event::FellBack(reason) | Event::Failed(reason) = event {
            eprintln!("{reason}");
            cuda::exit::now(1);
        }
    });

    let model = Local::open(Path::new(folder))?;
    let mut run = Run {
        drive: Drive::start(&model, &engine)?,
        model,
        max_batch: engine.max_batch as usize,
        prompts: 0,
    };
    run.report("start")?;
    run.short_prompts(512)?;
    if only.is_empty() {
        run.short_prompts(2048)?;
        run.largest_batch()?;
        run.longest_context()?;
        if run.model.config.takes_adapters() {
            run.adapters(&Base::of(&Source::open(Path::new(folder))?)?)?;
        }
    }
    cuda::save_kernels();
    Ok(())
}

impl Run {
    fn short_prompts(&mut self, tokens: usize) -> Result<()> {
        for _ in 0..ROUNDS {
            let prompt = self.prompt(tokens);
            self.answer(Class::default(), &prompt, 1)?;
            self.report(&format!("a prompt of {tokens} tokens"))?;
        }
        Ok(())
    }

    /// Decodes in every place, then computes an urgent request and a prompt beside the answers.
    fn largest_batch(&mut self) -> Result<()> {
        let mut answers = self.begin_answers(self.max_batch)?;
        self.report("filling the batch")?;
        for _ in 0..ROUNDS {
            self.drive.events()?;
        }
        self.report(&format!("{} answers", self.max_batch))?;
        self.drive.cancel(answers.remove(0));
        for (class, tokens) in [(Class::Urgent, TOKENS), (Class::default(), PROMPT_TOKENS)] {
            let prompt = self.prompt(tokens);
            self.answer(class, &prompt, 2)?;
        }
        self.end(answers)?;
        self.report("prompts beside the answers")
    }

    /// One prompt grows three times, and finds its beginning in the cache. Its last chunks meet a full batch.
    fn longest_context(&mut self) -> Result<()> {
        let context = self.model.config.context.min(self.cache_tokens());
        let for_answers = self.max_batch * (ANSWER_TOKENS + TOKENS);
        let shared = (context - 2).min(self.cache_tokens() - for_answers);
        let prompt = self.prompt(context - 2);

        self.answer(Class::default(), &prompt[..shared - 2 * PROMPT_TOKENS], 1)?;
        let answers = self.begin_answers(self.max_batch - 1)?;
        self.answer(Class::default(), &prompt[..shared], 2)?;
        self.end(answers)?;
        self.answer(Class::default(), &prompt, 2)?;
        self.report(&format!("a context of {context} tokens"))
    }

    /// Each adapter computes whole chunks. Its rows have larger tensors, because they cannot fuse the gate.
    fn adapters(&mut self, base: &Base) -> Result<()> {
        let adapter = training::Run::new(base, ADAPTER_RANK).adapter;
        let file = adapter.to_bytes();
        drop(adapter);
        for _ in 0..ADAPTERS {
            self.drive.adapt(&file)?;
            let prompt = self.prompt(PROMPT_TOKENS);
            self.answer(Class::default(), &prompt, 2)?;
        }
        self.report("adapters")
    }

    /// Returns their jobs once each has a token.
    fn begin_answers(&mut self, count: usize) -> Result<Vec<u64>> {
        let mut jobs = Vec::new();
        for _ in 0..count {
            let prompt = self.prompt(2);
            let job = self
                .drive
                .submit(&prompt, ANSWER_TOKENS, 1.0, Ends::Ignored);
            jobs.push(job);
        }
        let mut waiting = jobs.clone();
        while !waiting.is_empty() {
            let events = self.drive.events()?;
            waiting.retain(|own| events.iter().all(|(job, _)| job != own));
        }
        Ok(jobs)
    }

    fn end(&mut self, jobs: Vec<u64>) -> Result<()> {
        jobs.into_iter().for_each(|job| self.drive.cancel(job));
        self.drive.settle()
    }

    fn answer(&mut self, class: Class, prompt: &[Token], tokens: usize) -> Result<()> {
        let own = self
            .drive
            .submit_as(class, prompt, tokens, 1.0, Ends::Ignored);
        loop {
            for (job, event) in self.drive.events()? {
                match event {
                    JobEvent::Done { .. } if job == own => return Ok(()),
                    JobEvent::Refused { reason } => bail!(reason),
                    _ => {}
                }
            }
        }
    }

    fn prompt(&mut self, tokens: usize) -> Vec<Token> {
        self.prompts += 1;
        self.model.prompt(self.prompts, tokens)
    }

    fn cache_tokens(&self) -> usize {
        self.drive.load().blocks as usize * TOKENS
    }

    fn report(&self, name: &str) -> Result<()> {
        // The simulator writes its totals whenever it is asked for memory.
        cuda::memory(Device::Cuda(0));
        let folder = std::env::var("FAKE_FOLDER").context("FAKE_FOLDER")?;
        let totals = std::fs::read_to_string(Path::new(&folder).join("totals"))?;
        let mut line: Value = serde_json::from_str(totals.lines().last().unwrap_or_default())?;
        let ledger = ledger::total();
        line["name"] = name.into();
        line["steps"] = ledger.steps.into();
        line["barriers"] = ledger.barriers.into();
        line["sizes"] = json!({
            "weight_bytes": self.drive.weight_bytes(),
            "cache_tokens": self.cache_tokens(),
        });
        println!("{line}");
        Ok(())
    }
}
