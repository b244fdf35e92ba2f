//! Prints the grids that the agent launches for the matrices of published models, for `grids.py`.
//!
//! Each line has a deployment, a matrix, the bits of a weight, the rows, the tile, the blocks with
//! work, and the share of the busiest processor's time that all of them use.

#[path = "../../../agent/kernels/src/cuda/tensor_cores/product/layout.rs"]
mod layout;

use layout::{MatmulWeightShape, busy_tiles};

const ASSUMED_SM_COUNT: usize = 108;
/// The longest chunk, beside a full batch of answers.
const ROWS: usize = 2048 + 256;
/// A launch is large if it moves this many bytes, or has this many multiply-adds. `counts.py` has the same limits.
const LARGE_BYTES: usize = 8 << 20;
const LARGE_WORK: usize = 1_000_000_000;

/// A name, the outputs and the inputs on one GPU, and how many such matrices a token meets.
type Matrix = (&'static str, usize, usize, usize);

fn main() {
    for gpus in [1, 2, 4] {
        let name = format!("32B on {gpus}");
        print_dense(&name, &grouped(5120, 27648, 152064, gpus));
    }
    for gpus in [2, 4, 8] {
        let name = format!("70B on {gpus}");
        print_dense(&name, &grouped(8192, 28672, 128256, gpus));
    }
    print_dense("R1 on 8", &r1(8));
    print_experts("R1 on 8", 7168, 8, 8);
    for gpus in [4, 8] {
        let name = format!("V4-Flash on {gpus}");
        print_dense(&name, &v4(gpus));
        print_experts(&name, 4096, 6, gpus);
    }
}

fn grouped(hidden: usize, inner: usize, vocabulary: usize, gpus: usize) -> Vec<Matrix> {
    vec![
        ("qkv", (hidden + 2048) / gpus, hidden, 1),
        ("o", hidden, hidden / gpus, 1),
        ("gate_up", 2 * inner / gpus, hidden, 1),
        ("down", hidden, inner / gpus, 1),
        ("head", vocabulary / gpus, hidden, 1),
    ]
}

fn r1(gpus: usize) -> Vec<Matrix> {
    let heads = 128 / gpus;
    vec![
        ("q_a", 1536, 7168, 1),
        ("q_b", heads * 192, 1536, 1),
        ("kv_a", 576, 7168, 1),
        ("absorb", 512, 128, heads),
        ("expand", 128, 512, heads),
        ("o", 7168, heads * 128, 1),
        ("gate_up", 2 * 18432 / gpus, 7168, 1),
        ("down", 7168, 18432 / gpus, 1),
        ("router", 256, 7168, 1),
        ("shared gate_up", 2 * 2048 / gpus, 7168, 1),
        ("shared down", 7168, 2048 / gpus, 1),
        ("head", 129280 / gpus, 7168, 1),
    ]
}

fn v4(gpus: usize) -> Vec<Matrix> {
    vec![
        ("wq_a", 1024, 4096, 1),
        ("wq_b", 64 * 512 / gpus, 1024, 1),
        ("wkv", 512, 4096, 1),
        ("wo_a", 1024, 4096, 1),
        ("wo_a of all groups", 1024, 4096, 8 / gpus),
        ("wo_b", 4096, 8192 / gpus, 1),
        ("compressor", 2048, 4096, 1),
        ("indexer", 8192, 1024, 1),
        ("indexer's compressor", 512, 4096, 1),
        ("indexer's weights", 64, 4096, 1),
        ("router", 256, 4096, 1),
        ("shared gate_up", 2 * 2048 / gpus, 4096, 1),
        ("shared down", 4096, 2048 / gpus, 1),
        ("head", 129280 / gpus, 4096, 1),
    ]
}

fn print_dense(deployment: &str, all: &[Matrix]) {
    for &(name, outputs, inputs, matrices) in all {
        let is_f32 = name == "router" || name == "indexer's weights";
        for &bits in if is_f32 { &[32][..] } else { &[16, 8, 4] } {
            let shape = MatmulWeightShape {
                outputs,
                inputs,
                bits,
                group: 32,
                matrices,
            };
            for rows in 1..=ROWS {
                let bytes = matrices * outputs * (inputs * bits / 8 + 4 * rows);
                if bytes < LARGE_BYTES && matrices * outputs * inputs * rows < LARGE_WORK {
                    continue;
                }
                let tile = shape.tile(rows);
                let tiles = rows.div_ceil(tile) * matrices;
                let layout = shape.layout(tiles);
                let blocks = tiles * layout.blocks();
                let balance = layout.balance(tiles);
                println!("{deployment}\t{name}\t{bits}\t{rows}\t{tile}\t{blocks}\t{balance}");
            }
        }
    }
}

/// The router decides how many tiles have rows, so this takes the worst of all counts within 30 % of the expected one.
fn print_experts(deployment: &str, hidden: usize, per_token: usize, gpus: usize) {
    for (name, outputs, inputs) in [
        ("experts' gate_up", 4096, hidden),
        ("experts' down", hidden, 2048),
    ] {
        for bits in [16, 8, 4] {
            let shape = MatmulWeightShape {
                outputs,
                inputs,
                bits,
                group: 32,
                matrices: 1,
            };
            for rows in 1..=ROWS {
                let tile = shape.fitting_tile((rows * per_token).div_ceil(256));
                let expected = busy_tiles(256 / gpus, (rows * per_token) as f32 / 256.0, tile);
                let layout = shape.layout_for_about(expected);
                let tiles = ((7 * expected / 10).max(1)..=(13 * expected / 10).max(per_token))
                    .min_by(|a, b| layout.balance(*a).total_cmp(&layout.balance(*b)))
                    .expect("the range has the expected count");
                let blocks = tiles * layout.blocks();
                let balance = layout.balance(tiles);
                println!("{deployment}\t{name}\t{bits}\t{rows}\t{tile}\t{blocks}\t{balance}");
            }
        }
    }
}
