//! Prints the speed-up that the division of a step's work allows on 64 threads. It needs only one core.
//!
//!     cargo run --release -p izar-models --example division -- [SHAPE...]
//!
//! The result is a bound: it sees neither memory bandwidth nor contention. The environment variables
//! `THREADS`, `EXPERTS`, `OPERATION_NS` and `TASK_NS` change the assumptions. `VERBOSE=1` also lists each
//! operation, and the serial time before it.

#![recursion_limit = "256"]

mod shapes;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use izar_common::chat::Token;
use izar_common::prefix::Name;
use izar_formats::model::weights::Source;
use izar_kernels::cpu::division::{self, Costs, Part, Stretch, Trace};
use izar_kernels::cpu::isa::Isa;
use izar_kernels::{Format, TOKENS};
use izar_models::state::StateChange;
use izar_models::{Batch, CausalLm, Options, Wants};

/// The prompt whose keys fill the caches, and the state after it.
const PROMPT: usize = 256;
const AFTER_PROMPT: Name = [0; _];

const STREAMS: [usize; 3] = [1, 2, 8];
const CONTEXTS: [usize; 2] = [8192, 32768];

/// The blocks of each stream.
const BLOCKS: usize = CONTEXTS[1] / TOKENS + 1;

/// A later chunk of a prompt. Beside running answers, a worker takes about this many tokens at a time.
const CHUNK: usize = 64;

/// Steps are repeated, because the first one allocates memory, and one interrupt would decide a short one's result.
const REPEAT_FOR: Duration = Duration::from_secs(5);
const REPEATS: usize = 7;

struct Bench {
    threads: usize,
    costs: Costs,
    is_verbose: bool,
}

fn main() -> Result<()> {
    let bench = Bench {
        threads: setting("THREADS", 64)?,
        costs: Costs {
            operation: Duration::from_nanos(setting("OPERATION_NS", 2000)? as u64),
            task: Duration::from_nanos(setting("TASK_NS", 200)? as u64),
        },
        is_verbose: setting("VERBOSE", 0)? > 0,
    };
    ensure!(bench.threads > 0, "THREADS must be at least 1");
    let experts = setting("EXPERTS", 16)?;
    let mut names: Vec<_> = std::env::args().skip(1).collect();
    if names.is_empty() {
        names = shapes::NAMES.map(String::from).into();
    }

    println!(
        "Bounds for {} threads, at {:?} for an operation and {:?} for a task; int8, {experts} routed experts, {}\n",
        bench.threads,
        bench.costs.operation,
        bench.costs.task,
        Isa::best().name()
    );
    println!("| shape | work | attention | indexer | experts | whole step | CPU ms |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for name in names {
        bench.measure(&name, load(&name, experts)?.as_mut());
    }
    Ok(())
}

fn setting(name: &str, default: usize) -> Result<usize> {
    std::env::var(name).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("read {name}"))
    })
}

fn load(name: &str, experts: usize) -> Result<Box<dyn CausalLm>> {
    let folder = tempfile::tempdir()?;
    shapes::write(&shapes::config(name, experts)?, folder.path())?;
    let source = Source::open(folder.path())?;
    let config = source.check()?;
    let blocks = STREAMS[2] * BLOCKS;
    let options = Options {
        format: Format::Int8,
        // Two bytes for a value, and room for windows.
        cache_bytes: (blocks * config.block_values() * 3) as u64,
        max_batch: STREAMS[2],
        ..Options::default()
    };
    let loaded = izar_models::build(&config, &source, &options)?;
    ensure!(loaded.blocks >= blocks, "the cache is too small");
    Ok(loaded.model)
}

impl Bench {
    fn measure(&self, name: &str, model: &mut dyn CausalLm) {
        let prompt = self.record(model, &step(1, 0, PROMPT));
        self.print(name, &format!("a prompt of {PROMPT}"), &prompt);

        let computed = PROMPT / TOKENS;
        let copy = |block| ((shapes::random(block) % computed) as u32, block as u32);
        model.forward(&Batch {
            copied: (computed..STREAMS[2] * BLOCKS).map(copy).collect(),
            states: vec![StateChange::Save(0, AFTER_PROMPT)],
            ..Batch::default()
        });
        let chunk = self.record(model, &step(1, CONTEXTS[0], CHUNK));
        self.print(name, &format!("{CHUNK} more tokens at 8K"), &chunk);

        for context in CONTEXTS {
            for streams in STREAMS {
                let trace = self.record(model, &step(streams, context, 1));
                let plural = if streams > 1 { "s" } else { "" };
                self.print(
                    name,
                    &format!("{streams} stream{plural} at {}K", context / 1024),
                    &trace,
                );
            }
        }
    }

    fn record(&self, model: &mut dyn CausalLm, batch: &Batch) -> Trace {
        let mut once = || division::record(self.threads, || model.forward(batch)).1;
        let mut trace = once();
        let work: Duration = trace
            .stretches(self.costs)
            .iter()
            .map(|stretch| stretch.work)
            .sum();
        for _ in 0..(REPEAT_FOR.div_duration_f64(work) as usize).clamp(1, REPEATS) {
            trace.repeat(once());
        }
        trace
    }

    fn print(&self, name: &str, work: &str, trace: &Trace) {
        let all = trace.stretches(self.costs);
        if self.is_verbose {
            all.iter().for_each(|stretch| println!("{stretch:?}"));
        }
        let parts = [Part::Attention, Part::Indexer, Part::Experts]
            .map(|part| bound(all.iter().filter(|stretch| stretch.part == Some(part))));
        let time: Duration = all.iter().map(|stretch| stretch.work).sum();
        println!(
            "| {name} | {work} | {} | {} | {} |",
            parts.join(" | "),
            bound(all.iter()),
            time.as_millis()
        );
    }
}

/// A step with some `tokens` of each stream, from the position `start` on.
fn step(streams: usize, start: usize, tokens: usize) -> Batch {
    let mut batch = Batch::default();
    for stream in 0..streams {
        let blocks: Vec<_> = (stream * BLOCKS..(stream + 1) * BLOCKS)
            .map(|block| block as u32)
            .collect();
        let token = |at: usize| ((stream + at) % shapes::VOCABULARY) as Token;
        // With fewer logits, the last of the few layers would skip its experts.
        batch.push(
            start,
            &Vec::from_iter((0..tokens).map(token)),
            Wants::All,
            &blocks,
        );
        if start > 0 {
            batch
                .states
                .push(StateChange::Restore(blocks[0].into(), AFTER_PROMPT));
        }
    }
    batch
}

/// The time on one thread, divided by that on all. Empty if there is no such work.
fn bound<'a>(stretches: impl Iterator<Item = &'a Stretch> + Clone) -> String {
    let work: Duration = stretches.clone().map(|stretch| stretch.work).sum();
    let span: Duration = stretches.map(|stretch| stretch.span).sum();
    match span {
        Duration::ZERO => String::new(),
        _ => format!("{:.1}", work.div_duration_f64(span)),
    }
}
