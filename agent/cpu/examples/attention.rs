//! Times the attention of one layer at 8K, on one thread and on all cores in turns. It needs an idle machine.
//!
//!     cargo run --release -p izar-cpu --example attention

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
const ROUNDS: usize = 7;

/// How long each measurement lasts. Linux may take milliseconds to move a thread that has slept to a free core.
const DURATION: Duration = Duration::from_millis(300);

fn main() {
    println!("{}; the medians of {ROUNDS} rounds\n", Isa::best().name());
    println!(
        "| shape | tokens | ms on 1 thread | on {} | ratio |",
        pool::threads()
    );
    println!("| --- | --- | --- | --- | --- |");
    for rows in [1, 12] {
        grouped(rows);
        latent(rows);
    }
}

fn grouped(rows: usize) {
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
    compare("one key head of R1-Distill-7B", rows, |spans| {
        let input = GroupedInput {
            qkv: &qkv,
            norms: None,
            cos: &angles,
            sin: &angles,
            spans,
        };
        attention::grouped(Isa::best(), shape, input, &mut keys, &mut values, &mut out);
    });
}

fn latent(rows: usize) {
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
    compare("V2-Lite", rows, |spans| {
        attention::latent(
            Isa::best(),
            shape,
            &queries,
            &new,
            spans,
            &mut cache,
            &mut out,
        );
    });
}

fn cache(block: usize) -> Vec<f16> {
    let layer = numbers(BLOCKS * block, 3).into_iter().map(f16::from_f32);
    Vec::from_iter(layer).repeat(LAYERS)
}

fn compare(name: &str, rows: usize, mut attend: impl FnMut(&[Span])) {
    let mut step = || {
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
        begun.elapsed() / count as u32
    };
    let (one, all) = (0..ROUNDS)
        .map(|_| (division::record(1, &mut step).0, step()))
        .unzip();
    let [one, all] = [one, all].map(|mut times: Vec<Duration>| {
        times.sort_unstable();
        1e3 * times[ROUNDS / 2].as_secs_f64()
    });
    println!(
        "| {name} | {rows} | {one:.2} | {all:.2} | {:.2} |",
        one / all
    );
}
