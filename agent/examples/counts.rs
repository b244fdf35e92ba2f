//! Runs the steps that `tests/gpu/counts.py` judges, on simulated cards that only count.
//!
//!     counts FOLDER               lists the tensors that its config.json asks for
//!     counts FOLDER QUANT CARDS   runs the steps, and describes each in a line of JSON
//!
//! The first card loads FOLDER/first. The others only take part in sums, and load the smaller FOLDER/others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, anyhow, bail};
use izar_common::wire::agent::{CacheType, Device, EngineOptions};
use izar_formats::model::config::Config;
use izar_formats::model::weights::Source;
use izar_kernels::{TOKENS, cuda};
use izar_models::group::Group;
use izar_models::{Batch, CausalLm, Options, Wants};
use serde_json::json;

/// The tokens of each sequence before the counted steps, unless `CONTEXT` says otherwise.
const CONTEXT: usize = 4096;
const STREAMS: [usize; 4] = [1, 16, 32, 128];
const PROMPT: usize = 512;
/// Sequences reach their length by leaps, because no kernel needs true keys.
const LEAP: usize = 16;

/// The parts of a model, and the lengths of its sequences.
struct Steps {
    parts: Vec<Box<dyn CausalLm>>,
    lengths: Vec<usize>,
    blocks: usize,
}

fn main() {
    cuda::exit::after(run)
}

fn run() -> Result<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [folder] => {
            let text = std::fs::read(Path::new(folder).join("config.json"))?;
            for tensor in Config::from_json("config.json", &text)?.tensors() {
                println!("{}", json!([tensor.name, tensor.shape]));
            }
            Ok(())
        }
        [folder, quant, cards] => {
            let context = std::env::var("CONTEXT").map_or(Ok(CONTEXT), |text| text.parse())?;
            let engine = EngineOptions {
                device: Device::Cuda(0),
                quant: quant.parse().map_err(|error| anyhow!("{error}"))?,
                kernels: std::env::var("KERNELS")
                    .as_deref()
                    .unwrap_or("auto")
                    .parse()
                    .map_err(|error| anyhow!("{error}"))?,
                cache: CacheType::Bf16,
                cache_bytes: 4 << 30,
                max_context: (context + 2 * PROMPT) as u32,
                max_batch: 512,
                split: cards.parse()?,
                ..EngineOptions::default()
            };
            count(Path::new(folder), &engine, context)
        }
        _ => bail!("usage: counts FOLDER [QUANT CARDS]"),
    }
}

fn count(folder: &Path, engine: &EngineOptions, context: usize) -> Result<()> {
    let label = PathBuf::from(std::env::var("FAKE_COUNT").context("FAKE_COUNT")?);
    let devices: Vec<_> = engine.cards().map(Device::Cuda).collect();
    let mut groups = vec![Group::default(); devices.len()];
    if devices.len() > 1 {
        for (rank, ring) in cuda::Ring::connect(&devices, true)?.into_iter().enumerate() {
            groups[rank] = Group::linked(rank, devices.len(), Arc::new(ring));
        }
    }
    std::fs::write(&label, "")?;
    cuda::check::TRUSTS_ALL.store(true, Relaxed);
    let build = |(device, group)| {
        let source = &Source::open(&folder.join(if device == engine.device {
            "first"
        } else {
            "others"
        }))?;
        let config = source.check()?;
        Ok(izar_models::build(
            &config,
            source,
            &Options {
                device,
                group,
                ..Options::of(engine)?
            },
        )?
        .model)
    };
    let mut steps = Steps {
        parts: devices
            .into_iter()
            .zip(groups)
            .map(build)
            .collect::<Result<_>>()?,
        lengths: vec![0; STREAMS[3]],
        blocks: engine.max_context as usize / TOKENS,
    };
    for length in (0..context).step_by(LEAP) {
        steps.lengths.fill(length);
        steps.run(STREAMS[3], 1);
    }
    let sizes = STREAMS
        .map(|streams| (streams, 1))
        .into_iter()
        .chain([(1, PROMPT)]);
    // This records the graphs.
    STREAMS
        .into_iter()
        .for_each(|streams| steps.run(streams, 1));
    let calls = || std::fs::metadata(label.with_file_name("calls")).map(|file| file.len());
    for (streams, tokens) in sizes {
        let (name, before) = (format!("{streams}x{tokens}"), calls()?);
        std::fs::write(&label, &name)?;
        steps.run(streams, tokens);
        let (weights, positions) = (
            steps.parts[0].weight_bytes(),
            steps.lengths[..streams].iter().sum::<usize>(),
        );
        println!(
            "{}",
            json!({"name": name, "weights": weights, "positions": positions, "calls": [before, calls()?]})
        );
    }
    cuda::save_kernels();
    Ok(())
}

impl Steps {
    fn run(&mut self, streams: usize, tokens: usize) {
        let mut batch = Batch::default();
        for (stream, length) in self.lengths[..streams].iter_mut().enumerate() {
            let blocks: Vec<_> = (0..self.blocks)
                .map(|block| (block * STREAMS[3] + stream) as u32)
                .collect();
            // Otherwise the last layer would skip most rows of a prompt.
            batch.push(*length, &vec![1; tokens], Wants::All, &blocks);
            *length += tokens;
        }
        std::thread::scope(|scope| {
            for part in &mut self.parts {
                scope.spawn(|| part.forward(&batch).rows().len());
            }
        });
    }
}
