//! Times variants of the CUDA C++ kernels at the shapes of real models, and compares their bits.
//!
//! A variant is a folder with some of the files in `tensor_cores/source`. Each case runs as a CUDA graph that goes
//! through more weights or keys than the L2 cache holds, as a step of a model does.

mod cases;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::ensure;
use izar_common::wire::agent::ComputeDevice;
use rayon::prelude::*;

use self::cases::{Case, Workload};
use super::check::{SKIP_KERNEL_CHECKS, catch_kernel_panic};
use super::gpu::{Gpu, GpuBuffer};
use super::tensor_cores::KernelLibrary;

/// The fastest of this many timings counts.
const ROUNDS: usize = 3;
/// A timing replays its graph for about this long.
const ROUND_SECONDS: f64 = 0.008;

/// What the variants achieve in one case.
pub struct CaseResult {
    pub name: String,
    /// The least traffic and arithmetic that the case needs.
    pub bytes: f64,
    pub operations: f64,
    /// The program's own kernels come first.
    pub variants: Vec<Result<Measurement, String>>,
}

pub struct Measurement {
    pub seconds: f64,
    /// Of the result's bits.
    pub hash: u64,
}

/// Runs the cases whose names contain one of the `filters`, and reports each when it has ended.
pub fn run(
    device: ComputeDevice,
    folders: &[PathBuf],
    filters: &[String],
    mut report: impl FnMut(CaseResult),
) -> anyhow::Result<()> {
    let gpu = Gpu::open(device, true)?;
    ensure!(
        gpu.uses_tensor_cores(),
        "{device} has no tensor cores that Izar uses"
    );
    // A wrong variant should show as such, instead of causing a fall-back.
    SKIP_KERNEL_CHECKS.store(true, std::sync::atomic::Ordering::Relaxed);
    let mut variants = vec![gpu.clone()];
    for folder in folders {
        let mut variant = gpu.clone();
        variant.library = Arc::new(KernelLibrary::new(gpu.library.hardware, Some(folder))?);
        variants.push(variant);
    }
    let is_chosen =
        |case: &Case| filters.is_empty() || filters.iter().any(|filter| case.name.contains(filter));
    let cases: Vec<_> = cases::all().into_iter().filter(is_chosen).collect();
    ensure!(!cases.is_empty(), "no case has such a name");
    let workloads = cases::prepare(&gpu, &cases);

    // The first runs compile, which all cores can do at once.
    let first_run = |workload: &Workload| -> Vec<_> {
        let run = |gpu| catch_kernel_panic(|| hash_of(gpu, workload));
        variants.par_iter().map(run).collect()
    };
    let hashes: Vec<_> = workloads.par_iter().map(first_run).collect();
    super::save_kernel_cache();
    for ((case, workload), hashes) in cases.into_iter().zip(&workloads).zip(hashes) {
        let measure = |(gpu, hash): (&Gpu, Result<u64, String>)| {
            let hash = hash?;
            let seconds = gpu.run_on_gpu_thread(|| catch_kernel_panic(|| time(gpu, workload)))?;
            Ok(Measurement { seconds, hash })
        };
        report(CaseResult {
            name: case.name,
            bytes: workload.bytes,
            operations: workload.flops,
            variants: variants.iter().zip(hashes).map(measure).collect(),
        });
    }
    Ok(())
}

fn hash_of(gpu: &Gpu, workload: &Workload) -> u64 {
    let mut hasher = DefaultHasher::new();
    let result = GpuBuffer::from_any_tensor(workload.run(gpu, 1));
    gpu.read(&result).hash(&mut hasher);
    hasher.finish()
}

/// The seconds of one launch.
fn time(gpu: &Gpu, workload: &Workload) -> f64 {
    let client = &gpu.client;
    client.graph_prepare().expect("the card records graphs");
    for _ in 0..2 {
        gpu.wait_for(workload.run(gpu, workload.launches));
    }
    client.start_capture().expect("the card records graphs");
    let result = workload.run(gpu, workload.launches);
    let graph = client.stop_capture().expect("the case can be recorded");
    let replay = |count: usize| {
        let begun = Instant::now();
        for _ in 0..count {
            // SAFETY: the workload keeps its buffers, and the graph guards the memory in between.
            unsafe { graph.replay() }.expect("the card works");
        }
        gpu.wait_for(result.clone());
        begun.elapsed().as_secs_f64() / count as f64
    };
    let count = (ROUND_SECONDS / replay(1)).ceil() as usize;
    let fastest = (0..ROUNDS).map(|_| replay(count)).fold(f64::MAX, f64::min);
    fastest / workload.launches as f64
}
