//! Times the attention of one layer at 8K, on one thread and on all cores in turns. It needs an idle machine.
//!
//!     cargo run --release -p izar-cpu --example attention
//!
//! `apart` is the ratio for threads that each have a context of their own and never wait for each other. It shows
//! what the machine allows: virtual cores often share a physical one.

use std::time::{Duration, Instant};

use half::f16;
use izar_cpu::attention::{
    self, BLOCK_TOKENS, GqaInput, GqaShape, MlaInput, MlaShape, SequenceSpan,
};
use izar_cpu::isa::Isa;
use izar_cpu::tests::numbers;
use izar_cpu::{pool, scaling};

const CONTEXT_TOKENS: usize = 8192;
const BLOCKS_PER_LAYER: usize = CONTEXT_TOKENS / BLOCK_TOKENS;

/// Steps rotate through the KV caches of this many layers, so that they do not fit into the CPU caches.
const KV_CACHE_LAYERS: usize = 16;
const MEASUREMENT_ROUNDS: usize = 15;

/// How long each measurement lasts. Linux may take milliseconds to move a thread that has slept to a free core.
const MEASUREMENT_DURATION: Duration = Duration::from_millis(150);

type AttentionStepFn = Box<dyn FnMut(&[SequenceSpan]) + Send>;

fn main() {
    println!(
        "{}; the medians of {MEASUREMENT_ROUNDS} rounds\n",
        Isa::best().name()
    );
    println!(
        "| shape | tokens | ms on 1 thread | on {} | ratio | apart |",
        pool::threads()
    );
    println!("| --- | --- | --- | --- | --- | --- |");
    for rows in [1, 12] {
        compare("one key head of R1-Distill-7B", rows, gqa_step);
        compare("V2-Lite", rows, mla_step);
    }
}

fn gqa_step(rows: usize) -> AttentionStepFn {
    let shape = GqaShape {
        heads: 7,
        kv_heads: 1,
        head_dim: 128,
        scale: 0.09,
    };
    let mut keys = new_kv_cache(shape.block_lens().0);
    let mut values = new_kv_cache(shape.block_lens().1);
    let qkv = numbers(rows * (shape.heads + 2) * shape.head_dim, 1);
    let angles = numbers(rows * shape.head_dim / 2, 2);
    let mut out = vec![0.0; rows * shape.heads * shape.head_dim];
    Box::new(move |spans| {
        let input = GqaInput {
            qkv: &qkv,
            norms: None,
            cos: &angles,
            sin: &angles,
            spans,
        };
        attention::paged_gqa(Isa::best(), shape, input, &mut keys, &mut values, &mut out);
    })
}

fn mla_step(rows: usize) -> AttentionStepFn {
    let shape = MlaShape {
        heads: 16,
        key_dim: 576,
        value_dim: 512,
        scale: 0.07,
    };
    let mut cache = new_kv_cache(shape.block_len());
    let queries = numbers(rows * shape.heads * shape.key_dim, 1);
    let new_kv = numbers(rows * shape.key_dim, 2);
    let mut out = vec![0.0; rows * shape.heads * shape.value_dim];
    Box::new(move |spans| {
        let input = MlaInput {
            queries: &queries,
            new_kv: &new_kv,
            spans,
            allows_integers: true,
        };
        attention::paged_mla(Isa::best(), shape, input, &mut cache, &mut out);
    })
}

fn new_kv_cache(block_len: usize) -> Vec<f16> {
    let layer = numbers(BLOCKS_PER_LAYER * block_len, 3)
        .into_iter()
        .map(f16::from_f32);
    Vec::from_iter(layer).repeat(KV_CACHE_LAYERS)
}

fn compare(name: &str, rows: usize, make: fn(usize) -> AttentionStepFn) {
    let mut copies = Vec::from_iter((0..pool::threads()).map(|_| make(rows)));
    let mut rounds = [(); MEASUREMENT_ROUNDS].map(|()| {
        let single_thread = scaling::record(1, || steps_per_second(rows, &mut copies[0])).0;
        let all_threads = steps_per_second(rows, &mut copies[0]);
        let apart = pool::map(copies.iter_mut(), |attend| steps_per_second(rows, attend));
        [
            1e3 / single_thread,
            1e3 / all_threads,
            all_threads / single_thread,
            apart.iter().sum::<f64>() / single_thread,
        ]
    });
    let [single_thread, all_threads, ratio, apart] = std::array::from_fn(|column| {
        rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
        rounds[MEASUREMENT_ROUNDS / 2][column]
    });
    println!(
        "| {name} | {rows} | {single_thread:.2} | {all_threads:.2} | {ratio:.2} | {apart:.2} |"
    );
}

/// Steps per second.
fn steps_per_second(rows: usize, attend: &mut AttentionStepFn) -> f64 {
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < MEASUREMENT_DURATION {
        let layer = count % KV_CACHE_LAYERS;
        count += 1;
        let blocks =
            (layer * BLOCKS_PER_LAYER..(layer + 1) * BLOCKS_PER_LAYER).map(|block| block as u32);
        attend(&[SequenceSpan {
            rows: 0..rows,
            start_position: CONTEXT_TOKENS - rows,
            block_table: blocks.collect(),
        }]);
    }
    count as f64 / started.elapsed().as_secs_f64()
}
