//! Runs the draws and choices whose reads `tests/gpu/draws.py` counts. Each is one launch, and prints a
//! line of JSON with its kernel, its row, its options and the bytes of the row.

use anyhow::{Context, Result};
use izar_common::wire::agent::Device;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cuda::Keys;
use izar_kernels::cuda::check::seeded;
use izar_kernels::{Draw, Edit, Ops, Path};
use serde_json::json;

/// The vocabulary of Qwen2.5.
const LENGTH: usize = 152_064;

fn main() -> Result<()> {
    let ops = Ops::open(Device::Cuda(0), Path::Kernels(Isa::Portable), false)?;
    let card = ops.card().context("open a card")?;
    let keys = Keys::first(card, LENGTH, 16);
    for (row, numbers) in rows() {
        let numbers = ops.tensor(numbers, [1, LENGTH]);
        for (options, draw) in draws() {
            card.draw(numbers.clone(), &[draw]);
            println!("{}", json!(["draw", row, options, 4 * LENGTH]));
        }
        card.choose(numbers, &keys, 2048).read_list(card);
        println!("{}", json!(["choose", row, "2,048 keys", 4 * LENGTH]));
    }
    Ok(())
}

/// Equal numbers are the worst case, because every digit of the border must be searched.
fn rows() -> [(&'static str, Vec<f32>); 2] {
    let peaked = seeded(LENGTH, 1).into_iter().map(|x| 12.0 * x.powi(9));
    [("peaked", peaked.collect()), ("equal", vec![1.0; LENGTH])]
}

fn draws() -> [(&'static str, Draw); 6] {
    let draw = |top_k, top_p, min_p| Draw {
        temperature: 0.7,
        top_k,
        top_p,
        min_p,
        at: 0.6,
        ..Draw::default()
    };
    let edit = |token: u32| Edit {
        token: 37 * token,
        bias: 0.0,
        repetition: 1.1,
        penalty: 0.5,
    };
    let all = Draw {
        mask: Some(vec![!1; LENGTH / 32]),
        edits: (0..2000).map(edit).collect(),
        ..draw(5000, 0.9, 0.001)
    };
    [
        ("greedy", Draw::default()),
        ("temperature", draw(0, 1.0, 0.0)),
        ("top-k", draw(40, 1.0, 0.0)),
        ("top-p", draw(0, 0.9, 0.0)),
        ("top-k, top-p, min-p", draw(5000, 0.9, 0.001)),
        ("those, a mask, penalties", all),
    ]
}
