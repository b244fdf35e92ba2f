//! Answers prompts that share a part of a KV block, for `tests/gpu/test_refusals.py`.
//!
//!     shared_prefix FOLDER CARDS
//!
//! It prints each stage that it has finished, and notes it among the simulator's `calls`. It runs hundreds of
//! times, so it does without the warm-up and most checks of the kernels.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, bail};
use izar_agent::bench::driver::{BenchmarkEngineDriver, EosPolicy};
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_common::chat::JobEvent;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_engine::executor::ModelExecutor;
use izar_engine::sampler::GrammarMaskService;
use izar_engine::{LanguageModelEngine, split};
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_kernels::{BLOCK_TOKENS, cuda};
use izar_models::{LoadedModel, WarmUpPlan};

const SHARED_PREFIX_TOKENS: usize = 19;

/// Each request, and the tokens that it adds to the shared prefix. A single token is computed by a CUDA graph.
const REQUEST_SUFFIX_LENGTHS: [(&str, usize); 4] = [
    // Only a full block is kept for others to copy.
    ("first", 2 * BLOCK_TOKENS - SHARED_PREFIX_TOKENS),
    ("recorded", 1),
    ("launched", 2),
    ("replayed", 1),
];

fn main() {
    cuda::set_environment();
    cuda::exit::run_and_exit(run)
}

fn run() -> Result<()> {
    let [folder, gpus] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        bail!("usage: shared_prefix FOLDER CARDS");
    };
    cuda::check::SKIP_KERNEL_CHECKS.store(true, Relaxed);
    let model = BenchmarkModelFiles::open(Path::new(folder))?;
    let request = model.load_request(&EngineOptions {
        device: ComputeDevice::Cuda(0),
        quant: WeightQuantization::F16,
        split: gpus.parse()?,
        max_batch: 1,
        max_context: 48,
        cache_bytes: 8 << 20,
        ..EngineOptions::default()
    });
    let mut driver = BenchmarkEngineDriver::start_with(|wake| {
        let executor =
            ModelExecutor::start(ThreadPoolConfig::unpinned(1), move || load(&request), wake)?;
        Ok(Box::new(LanguageModelEngine::new(
            executor,
            GrammarMaskService::new(None),
            1,
        )))
    })?;
    report_stage("loaded")?;

    for (stream, (name, tokens)) in (1..).zip(REQUEST_SUFFIX_LENGTHS) {
        let prompt = [
            model.synthetic_prompt(0, SHARED_PREFIX_TOKENS),
            model.synthetic_prompt(stream, tokens),
        ];
        driver.submit(&prompt.concat(), 1, 0.0, EosPolicy::Ignore);
        let is_token = |(_, event): &(u64, JobEvent)| matches!(event, JobEvent::Tokens { .. });
        while !driver.next_events()?.iter().any(is_token) {}
        report_stage(name)?;
    }
    cuda::save_kernel_cache();
    Ok(())
}

fn load(request: &split::ModelLoadSpec) -> Result<LoadedModel, izar_models::Error> {
    let source = request.open_weights()?;
    let loaded = match request.engine.split {
        1 => izar_models::build(&source.check()?, &source, &request.model_options()?)?,
        _ => request.load_model(None)?,
    };
    Ok(LoadedModel {
        warm_up: WarmUpPlan::NONE,
        ..loaded
    })
}

fn report_stage(stage: &str) -> Result<()> {
    println!("{stage}");
    let folder = std::env::var("FAKE_FOLDER").context("FAKE_FOLDER")?;
    let mut calls = File::options()
        .append(true)
        .open(Path::new(&folder).join("calls"))?;
    Ok(calls.write_all(format!("0 finished {stage}\n").as_bytes())?)
}
