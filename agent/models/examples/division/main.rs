//! Prints the speed-up that the division of a step's work into tasks allows on 64 threads. It needs only one core.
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
use izar_common::chat::TokenId;
use izar_common::prefix::PrefixBlockHash;
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::scaling::{
    self, ProfileSection, ThreadPoolOverhead, ThreadScalingPhase, ThreadScalingTrace,
};
use izar_kernels::{BLOCK_TOKENS, PackedWeightFormat};
use izar_models::state::SequenceStateChange;
use izar_models::{CausalLm, ForwardBatch, LogitsSelection, ModelOptions};

/// The length of the prompt whose keys fill the KV caches, and the name of the state checkpoint after it.
const PROMPT_TOKENS: usize = 256;
const PROMPT_CHECKPOINT_HASH: PrefixBlockHash = [0; _];

const DECODE_BATCH_SIZES: [usize; 3] = [1, 2, 8];
const CONTEXT_LENGTHS: [usize; 2] = [8192, 32768];

const KV_BLOCKS_PER_SEQUENCE: usize = CONTEXT_LENGTHS[1] / BLOCK_TOKENS + 1;

/// A later prefill chunk. While other sequences decode, a worker prefills about this many tokens in a step.
const PREFILL_CHUNK_TOKENS: usize = 64;

/// Steps are repeated, because the first one allocates memory, and one interrupt would decide a short one's result.
const TARGET_REPEAT_DURATION: Duration = Duration::from_secs(5);
const MAX_STEP_REPEATS: usize = 7;

struct ScalingBenchmark {
    threads: usize,
    overhead: ThreadPoolOverhead,
    is_verbose: bool,
}

fn main() -> Result<()> {
    let bench = ScalingBenchmark {
        threads: env_setting("THREADS", 64)?,
        overhead: ThreadPoolOverhead {
            per_operation: Duration::from_nanos(env_setting("OPERATION_NS", 2000)? as u64),
            per_task: Duration::from_nanos(env_setting("TASK_NS", 200)? as u64),
        },
        is_verbose: env_setting("VERBOSE", 0)? > 0,
    };
    ensure!(bench.threads > 0, "THREADS must be at least 1");
    let experts = env_setting("EXPERTS", 16)?;
    let mut names: Vec<_> = std::env::args().skip(1).collect();
    if names.is_empty() {
        names = shapes::MODEL_SHAPE_NAMES.map(String::from).into();
    }

    println!(
        "Bounds for {} threads, at {:?} for an operation and {:?} for a task; int8, {experts} routed experts, {}\n",
        bench.threads,
        bench.overhead.per_operation,
        bench.overhead.per_task,
        Isa::best().name()
    );
    println!("| shape | work | attention | indexer | experts | whole step | CPU ms |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for name in names {
        bench.measure(&name, load(&name, experts)?.as_mut());
    }
    Ok(())
}

fn env_setting(name: &str, default: usize) -> Result<usize> {
    std::env::var(name).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("read {name}"))
    })
}

fn load(name: &str, experts: usize) -> Result<Box<dyn CausalLm>> {
    let folder = tempfile::tempdir()?;
    shapes::write_checkpoint(&shapes::config(name, experts)?, folder.path())?;
    let source = WeightSource::open(folder.path())?;
    let config = source.check()?;
    let blocks = DECODE_BATCH_SIZES[2] * KV_BLOCKS_PER_SEQUENCE;
    let options = ModelOptions {
        weight_format: PackedWeightFormat::Int8,
        // Two bytes for a value, and room for windows.
        kv_cache_bytes: (blocks * config.kv_block_elements() * 3) as u64,
        max_batch: DECODE_BATCH_SIZES[2],
        ..ModelOptions::default()
    };
    let loaded = izar_models::build(&config, &source, &options)?;
    ensure!(loaded.kv_blocks >= blocks, "the cache is too small");
    Ok(loaded.model)
}

impl ScalingBenchmark {
    fn measure(&self, name: &str, model: &mut dyn CausalLm) {
        let prompt = self.record(model, &build_batch(1, 0, PROMPT_TOKENS));
        self.print_row(name, &format!("a prompt of {PROMPT_TOKENS}"), &prompt);

        let prefilled_blocks = PROMPT_TOKENS / BLOCK_TOKENS;
        let copy = |block| {
            (
                (shapes::pseudo_random(block) % prefilled_blocks) as u32,
                block as u32,
            )
        };
        model.forward(&ForwardBatch {
            block_copies: (prefilled_blocks..DECODE_BATCH_SIZES[2] * KV_BLOCKS_PER_SEQUENCE)
                .map(copy)
                .collect(),
            state_changes: vec![SequenceStateChange::Save(0, PROMPT_CHECKPOINT_HASH)],
            ..ForwardBatch::default()
        });
        let chunk = self.record(
            model,
            &build_batch(1, CONTEXT_LENGTHS[0], PREFILL_CHUNK_TOKENS),
        );
        self.print_row(
            name,
            &format!("{PREFILL_CHUNK_TOKENS} more tokens at 8K"),
            &chunk,
        );

        for context in CONTEXT_LENGTHS {
            for streams in DECODE_BATCH_SIZES {
                let trace = self.record(model, &build_batch(streams, context, 1));
                let plural = if streams > 1 { "s" } else { "" };
                self.print_row(
                    name,
                    &format!("{streams} stream{plural} at {}K", context / 1024),
                    &trace,
                );
            }
        }
    }

    fn record(&self, model: &mut dyn CausalLm, batch: &ForwardBatch) -> ThreadScalingTrace {
        let mut record_once = || scaling::record(self.threads, || model.forward(batch)).1;
        let mut trace = record_once();
        let work: Duration = trace
            .simulate(self.overhead)
            .iter()
            .map(|phase| phase.serial_time)
            .sum();
        for _ in
            0..(TARGET_REPEAT_DURATION.div_duration_f64(work) as usize).clamp(1, MAX_STEP_REPEATS)
        {
            trace.merge_rerun(record_once());
        }
        trace
    }

    fn print_row(&self, name: &str, work: &str, trace: &ThreadScalingTrace) {
        let phases = trace.simulate(self.overhead);
        if self.is_verbose {
            phases.iter().for_each(|phase| println!("{phase:?}"));
        }
        let section_bounds = [
            ProfileSection::Attention,
            ProfileSection::Indexer,
            ProfileSection::Experts,
        ]
        .map(|section| speedup_bound(phases.iter().filter(|phase| phase.section == Some(section))));
        let time: Duration = phases.iter().map(|phase| phase.serial_time).sum();
        println!(
            "| {name} | {work} | {} | {} | {} |",
            section_bounds.join(" | "),
            speedup_bound(phases.iter()),
            time.as_millis()
        );
    }
}

/// A batch with some `tokens` of each sequence, from the position `start` on.
fn build_batch(streams: usize, start: usize, tokens: usize) -> ForwardBatch {
    let mut batch = ForwardBatch::default();
    for stream in 0..streams {
        let blocks: Vec<_> = (stream * KV_BLOCKS_PER_SEQUENCE
            ..(stream + 1) * KV_BLOCKS_PER_SEQUENCE)
            .map(|block| block as u32)
            .collect();
        let token = |at: usize| ((stream + at) % shapes::VOCAB_SIZE) as TokenId;
        // With fewer logits, the last of the few layers would skip its experts.
        batch.push(
            start,
            &Vec::from_iter((0..tokens).map(token)),
            LogitsSelection::All,
            &blocks,
        );
        if start > 0 {
            batch.state_changes.push(SequenceStateChange::Restore(
                blocks[0].into(),
                PROMPT_CHECKPOINT_HASH,
            ));
        }
    }
    batch
}

/// The time on one thread, divided by that on all. Empty if there is no such work.
fn speedup_bound<'a>(phases: impl Iterator<Item = &'a ThreadScalingPhase> + Clone) -> String {
    let work: Duration = phases.clone().map(|phase| phase.serial_time).sum();
    let span: Duration = phases.map(|phase| phase.parallel_time).sum();
    match span {
        Duration::ZERO => String::new(),
        _ => format!("{:.1}", work.div_duration_f64(span)),
    }
}
