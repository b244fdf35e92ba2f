//! Times the attention of one layer at 8K, on one thread and on all cores in turns. It needs an idle machine.
//!
//!     cargo run --release -p izar-cpu --example attention
//!
//! `apart` is the ratio for threads that each have a context of their own and never wait for each other. It shows
//! what the machine allows: virtual cores often share a physical one.

use std::time::{Duration, Instant};

use half::f16;
use izar_cpu::attention::{self, Grouped, GroupedInput, Latent, Span, TOKENS};
use izar_cpu::isa::Isa;
use izar_cpu::tests::numbers;
use izar_cpu::{division, pool};

const CONTEXT: usize = 8192;
const BLOCKS: usize = CONTEXT / TOKENS;

/// Steps use the caches of this many layers in turn, so that they do not fit into the processor's.
const LAYERS: usize = 16;
const ROUNDS: usize = 15;

/// How long each measurement lasts. Linux may take milliseconds to move a thread that has slept to a free core.
const DURATION: Duration = Duration::from_millis(150);

type Attend = Box<dyn FnMut(&[Span]) + Send>;

fn main() {
    println!("{}; the medians of {ROUNDS} rounds\n", Isa::best().name());
    println!(
        "| shape | tokens | ms on 1 thread | on {} | ratio | apart |",
        pool::threads()
    );
    println!("| --- | --- | --- | --- | --- | --- |");
    for rows in [1, 12] {
        compare("one key head of R1-Distill-7B", rows, grouped);
        compare("V2-Lite", rows, latent);
    }
}

fn grouped(rows: usize) -> Attend {
    let shape = Grouped {
        heads: 7,
        kv_heads: 1,
        dim: 128,
        scale: 0.09,
    };
    let (mut keys, mut values) = (cache(shape.block().0), cache(shape.block().1));
    let qkv = numbers(rows * (shape.heads + 2) * shape.dim, 1);
    let angles = numbers(rows * shape.dim / 2, 2);
    let mut out = vec![0.0; rows * shape.heads * shape.dim];
    Box::new(move |spans| {
        let input = GroupedInput {
            qkv: &qkv,
            norms: None,
            cos: &angles,
            sin: &angles,
            spans,
        };
        attention::grouped(Isa::best(), shape, input, &mut keys, &mut values, &mut out);
    })
}

fn latent(rows: usize) -> Attend {
    let shape = Latent {
        heads: 16,
        width: 576,
        rank: 512,
        scale: 0.07,
    };
    let mut cache = cache(shape.block());
    let queries = numbers(rows * shape.heads * shape.width, 1);
    let new = numbers(rows * shape.width, 2);
    let mut out = vec![0.0; rows * shape.heads * shape.rank];
    Box::new(move |spans| {
        attention::latent(
            Isa::best(),
            shape,
            &queries,
            &new,
            spans,
            &mut cache,
            &mut out,
        );
    })
}

fn cache(block: usize) -> Vec<f16> {
    let layer = numbers(BLOCKS * block, 3).into_iter().map(f16::from_f32);
    Vec::from_iter(layer).repeat(LAYERS)
}

fn compare(name: &str, rows: usize, make: fn(usize) -> Attend) {
    let mut copies = Vec::from_iter((0..pool::threads()).map(|_| make(rows)));
    let mut rounds = [(); ROUNDS].map(|()| {
        let one = division::record(1, || rate(rows, &mut copies[0])).0;
        let all = rate(rows, &mut copies[0]);
        let apart = pool::map(copies.iter_mut(), |attend| rate(rows, attend));
        [
            1e3 / one,
            1e3 / all,
            all / one,
            apart.iter().sum::<f64>() / one,
        ]
    });
    let [one, all, ratio, apart] = std::array::from_fn(|column| {
        rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
        rounds[ROUNDS / 2][column]
    });
    println!("| {name} | {rows} | {one:.2} | {all:.2} | {ratio:.2} | {apart:.2} |");
}

/// Steps per second.
fn rate(rows: usize, attend: &mut Attend) -> f64 {
    let begun = Instant::now();
    let mut count = 0;
    while begun.elapsed() < DURATION {
        let layer = count % LAYERS;
        count += 1;
        let blocks = (layer * BLOCKS..(layer + 1) * BLOCKS).map(|block| block as u32);
        attend(&[Span {
            rows: 0..rows,
            start: CONTEXT - rows,
            blocks: blocks.collect(),
        }]);
    }
    count as f64 / begun.elapsed().as_secs_f64()
}
