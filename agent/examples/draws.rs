//! Runs the sampling and top-k kernels whose reads `tests/gpu/draws.py` counts. Each run is one launch, and prints a
//! line of JSON with its kernel, its row, its options and the bytes of the row.

use anyhow::{Context, Result};
use izar_common::wire::agent::ComputeDevice;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cuda::BlockTable;
use izar_kernels::cuda::check::seeded_values;
use izar_kernels::{BackendPreference, DeviceOps, GpuSamplingParams, LogitEdit};
use serde_json::json;

/// The vocabulary of Qwen2.5.
const VOCAB_SIZE: usize = 152_064;

fn main() -> Result<()> {
    let ops = DeviceOps::open(
        ComputeDevice::Cuda(0),
        BackendPreference::Kernels(Isa::Portable),
        false,
    )?;
    let gpu = ops.gpu().context("open a card")?;
    let block_table = BlockTable::contiguous(gpu, VOCAB_SIZE, 16);
    for (row, numbers) in logit_rows() {
        let numbers = ops.tensor(numbers, [1, VOCAB_SIZE]);
        for (options, params) in sampling_cases() {
            gpu.sample(numbers.clone(), &[params]);
            println!("{}", json!(["draw", row, options, 4 * VOCAB_SIZE]));
        }
        gpu.select_top_k(numbers, &block_table, 2048)
            .read_first_list(gpu);
        println!("{}", json!(["choose", row, "2,048 keys", 4 * VOCAB_SIZE]));
    }
    Ok(())
}

/// Equal numbers are the worst case, because radix select must search every digit of the threshold.
fn logit_rows() -> [(&'static str, Vec<f32>); 2] {
    let peaked = seeded_values(VOCAB_SIZE, 1)
        .into_iter()
        .map(|x| 12.0 * x.powi(9));
    [
        ("peaked", peaked.collect()),
        ("equal", vec![1.0; VOCAB_SIZE]),
    ]
}

fn sampling_cases() -> [(&'static str, GpuSamplingParams); 6] {
    let params = |top_k, top_p, min_p| GpuSamplingParams {
        temperature: 0.7,
        top_k,
        top_p,
        min_p,
        uniform: 0.6,
        ..GpuSamplingParams::default()
    };
    let edit = |token: u32| LogitEdit {
        token: 37 * token,
        bias: 0.0,
        repetition_penalty: 1.1,
        penalty: 0.5,
    };
    let all = GpuSamplingParams {
        mask: Some(vec![!1; VOCAB_SIZE / 32]),
        edits: (0..2000).map(edit).collect(),
        ..params(5000, 0.9, 0.001)
    };
    [
        ("greedy", GpuSamplingParams::default()),
        ("temperature", params(0, 1.0, 0.0)),
        ("top-k", params(40, 1.0, 0.0)),
        ("top-p", params(0, 0.9, 0.0)),
        ("top-k, top-p, min-p", params(5000, 0.9, 0.001)),
        ("those, a mask, penalties", all),
    ]
}
