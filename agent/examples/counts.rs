//! Runs the steps that `tests/gpu/counts.py` evaluates, on simulated GPUs that only count.
//!
//!     counts FOLDER               lists the tensors that its config.json asks for
//!     counts FOLDER QUANT CARDS   runs the steps, and describes each in a line of JSON
//!
//! The first GPU loads FOLDER/first. The others only take part in all-reduces, and load the smaller FOLDER/others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, anyhow, bail};
use izar_common::wire::agent::{ComputeDevice, EngineOptions, KvCacheDtype};
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::weights::WeightSource;
use izar_kernels::{BLOCK_TOKENS, cuda};
use izar_models::tensor_parallel::TensorParallelGroup;
use izar_models::{CausalLm, ForwardBatch, LogitsSelection, ModelOptions};
use serde_json::json;

/// The tokens of each sequence before the counted steps, unless the environment variable CONTEXT is set.
const DEFAULT_CONTEXT_TOKENS: usize = 4096;
const DECODE_BATCH_SIZES: [usize; 4] = [1, 16, 32, 128];
const PROMPT_TOKENS: usize = 512;
/// Sequences grow by this many positions for each computed token, because no kernel needs true keys.
const CONTEXT_FILL_STRIDE: usize = 16;

/// The shards of a model, and the lengths of its sequences.
struct ShardedModelDriver {
    shards: Vec<Box<dyn CausalLm>>,
    lengths: Vec<usize>,
    blocks_per_sequence: usize,
}

fn main() {
    cuda::exit::run_and_exit(run)
}

fn run() -> Result<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [folder] => {
            let text = std::fs::read(Path::new(folder).join("config.json"))?;
            for tensor in DecoderConfig::from_json("config.json", &text)?.tensors() {
                println!("{}", json!([tensor.name, tensor.shape]));
            }
            Ok(())
        }
        [folder, quant, gpus] => {
            let context =
                std::env::var("CONTEXT").map_or(Ok(DEFAULT_CONTEXT_TOKENS), |text| text.parse())?;
            let engine = EngineOptions {
                device: ComputeDevice::Cuda(0),
                quant: quant.parse().map_err(|error| anyhow!("{error}"))?,
                kernels: std::env::var("KERNELS")
                    .as_deref()
                    .unwrap_or("auto")
                    .parse()
                    .map_err(|error| anyhow!("{error}"))?,
                cache: KvCacheDtype::Bf16,
                cache_bytes: 4 << 30,
                max_context: (context + 2 * PROMPT_TOKENS) as u32,
                max_batch: 512,
                split: gpus.parse()?,
                ..EngineOptions::default()
            };
            run_counted_steps(Path::new(folder), &engine, context)
        }
        _ => bail!("usage: counts FOLDER [QUANT CARDS]"),
    }
}

fn run_counted_steps(folder: &Path, engine: &EngineOptions, context: usize) -> Result<()> {
    let label_path = PathBuf::from(std::env::var("FAKE_COUNT").context("FAKE_COUNT")?);
    let devices: Vec<_> = engine.gpus().map(ComputeDevice::Cuda).collect();
    let mut groups = vec![TensorParallelGroup::default(); devices.len()];
    if devices.len() > 1 {
        for (rank, communicator) in cuda::NcclCommunicator::connect(&devices, true)?
            .into_iter()
            .enumerate()
        {
            groups[rank] =
                TensorParallelGroup::with_communicator(rank, devices.len(), Arc::new(communicator));
        }
    }
    std::fs::write(&label_path, "")?;
    cuda::check::SKIP_KERNEL_CHECKS.store(true, Relaxed);
    let build = |(device, tp_group)| {
        let source = &WeightSource::open(&folder.join(if device == engine.device {
            "first"
        } else {
            "others"
        }))?;
        let config = source.check()?;
        Ok(izar_models::build(
            &config,
            source,
            &ModelOptions {
                device,
                tp_group,
                ..ModelOptions::from_engine_options(engine)?
            },
        )?
        .model)
    };
    let mut driver = ShardedModelDriver {
        shards: devices
            .into_iter()
            .zip(groups)
            .map(build)
            .collect::<Result<_>>()?,
        lengths: vec![0; DECODE_BATCH_SIZES[3]],
        blocks_per_sequence: engine.max_context as usize / BLOCK_TOKENS,
    };
    for length in (0..context).step_by(CONTEXT_FILL_STRIDE) {
        driver.lengths.fill(length);
        driver.run_step(DECODE_BATCH_SIZES[3], 1);
    }
    let sizes = DECODE_BATCH_SIZES
        .map(|streams| (streams, 1))
        .into_iter()
        .chain([(1, PROMPT_TOKENS)]);
    // This captures the CUDA graphs.
    DECODE_BATCH_SIZES
        .into_iter()
        .for_each(|streams| driver.run_step(streams, 1));
    let calls = || std::fs::metadata(label_path.with_file_name("calls")).map(|file| file.len());
    for (streams, tokens) in sizes {
        let name = format!("{streams}x{tokens}");
        let before = calls()?;
        std::fs::write(&label_path, &name)?;
        driver.run_step(streams, tokens);
        let weights = driver.shards[0].weight_bytes();
        let positions = driver.lengths[..streams].iter().sum::<usize>();
        println!(
            "{}",
            json!({"name": name, "weights": weights, "positions": positions, "calls": [before, calls()?]})
        );
    }
    cuda::save_kernel_cache();
    Ok(())
}

impl ShardedModelDriver {
    fn run_step(&mut self, streams: usize, tokens: usize) {
        let mut batch = ForwardBatch::default();
        for (stream, length) in self.lengths[..streams].iter_mut().enumerate() {
            let blocks: Vec<_> = (0..self.blocks_per_sequence)
                .map(|block| (block * DECODE_BATCH_SIZES[3] + stream) as u32)
                .collect();
            // Otherwise the last layer would skip most rows of a prompt.
            batch.push(*length, &vec![1; tokens], LogitsSelection::All, &blocks);
            *length += tokens;
        }
        std::thread::scope(|scope| {
            for shard in &mut self.shards {
                scope.spawn(|| shard.forward(&batch).rows().len());
            }
        });
    }
}
