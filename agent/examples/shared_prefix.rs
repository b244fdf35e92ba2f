//! Answers prompts that share a part of a block, for `tests/gpu/test_refusals.py`.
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
use izar_agent::bench::drive::{Drive, Ends};
use izar_agent::bench::local::Local;
use izar_common::chat::JobEvent;
use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_engine::executor::Executor;
use izar_engine::sampler::Grammars;
use izar_engine::{Lm, split};
use izar_kernels::cpu::pool::Threads;
use izar_kernels::{TOKENS, cuda};
use izar_models::{Loaded, WarmUp};

const SHARED_TOKENS: usize = 19;

/// Each request, and the tokens that it adds to the shared ones. A single one is computed by a graph.
const REQUESTS: [(&str, usize); 4] = [
    // Only a full block is kept for others to copy.
    ("first", 2 * TOKENS - SHARED_TOKENS),
    ("recorded", 1),
    ("launched", 2),
    ("replayed", 1),
];

fn main() {
    cuda::set_environment();
    cuda::exit::after(run)
}

fn run() -> Result<()> {
    let [folder, cards] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        bail!("usage: shared_prefix FOLDER CARDS");
    };
    cuda::check::TRUSTS_ALL.store(true, Relaxed);
    let model = Local::open(Path::new(folder))?;
    let order = model.load(&EngineOptions {
        device: Device::Cuda(0),
        quant: Quant::F16,
        split: cards.parse()?,
        max_batch: 1,
        max_context: 48,
        cache_bytes: 8 << 20,
        ..EngineOptions::default()
    });
    let mut drive = Drive::run(|wake| {
        let executor = Executor::start(Threads::any(1), move || load(&order), wake)?;
        Ok(Box::new(Lm::new(executor, Grammars::new(None), 1)))
    })?;
    finished("loaded")?;

    for (stream, (name, tokens)) in (1..).zip(REQUESTS) {
        let prompt = [model.prompt(0, SHARED_TOKENS), model.prompt(stream, tokens)];
        drive.submit(&prompt.concat(), 1, 0.0, Ends::Ignored);
        let is_token = |(_, event): &(u64, JobEvent)| matches!(event, JobEvent::Tokens { .. });
        while !drive.events()?.iter().any(is_token) {}
        finished(name)?;
    }
    cuda::save_kernels();
    Ok(())
}

fn load(order: &split::Load) -> Result<Loaded, izar_models::Error> {
    let source = order.source()?;
    let loaded = match order.engine.split {
        1 => izar_models::build(&source.check()?, &source, &order.options()?)?,
        _ => order.model()?,
    };
    Ok(Loaded {
        warm_up: WarmUp::NONE,
        ..loaded
    })
}

fn finished(stage: &str) -> Result<()> {
    println!("{stage}");
    let folder = std::env::var("FAKE_FOLDER").context("FAKE_FOLDER")?;
    let mut calls = File::options()
        .append(true)
        .open(Path::new(&folder).join("calls"))?;
    Ok(calls.write_all(format!("0 finished {stage}\n").as_bytes())?)
}
