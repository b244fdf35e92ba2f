//! `bench kernels`: times variants of the CUDA C++ kernels beside the program's own. Only builds for tests have it.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use izar_common::wire::agent::ComputeDevice;
use izar_kernels::cuda::{self, kernel_bench};

#[derive(Debug, Clone, Args)]
pub struct KernelBenchArgs {
    /// Folders with .cu files, which replace those of the same name, or a tiles.toml with the keys to change
    variants: Vec<PathBuf>,
    /// The GPU
    #[arg(long, default_value = "cuda:0")]
    device: ComputeDevice,
    /// Run only the cases whose names contain one of these, such as "awq rows=32 " or gqa
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// The peak of the tensor cores in bf16: 312 for an A100, 989 for an H100 or H200
    #[arg(long)]
    peak_tflops: std::num::NonZeroU32,
}

/// Prints a line for each case. Fails if a variant does not run.
pub fn run(args: &KernelBenchArgs) -> anyhow::Result<()> {
    izar_common::logging::init(Some("warn"));
    println!("{}", cuda::describe(args.device)?);
    let memory = cuda::memory_stats(args.device).context("--device: name a GPU, such as cuda:0")?;
    println!(
        "Microseconds, and the share of the peak of the memory (m) or of the tensor cores (t); ! marks other bits."
    );
    let names = args
        .variants
        .iter()
        .map(|folder| folder.file_name().unwrap_or_default().to_string_lossy());
    let header: String = std::iter::once("built in".into())
        .chain(names)
        .map(|name| format!("{name:>14}"))
        .collect();
    println!("{:28}{header}", "");

    let mut errors = std::collections::BTreeSet::new();
    kernel_bench::run(args.device, &args.variants, &args.cases, |case| {
        let memory_s = case.bytes / memory.bytes_per_s;
        let tensor_s = case.operations / (1e12 * f64::from(args.peak_tflops.get()));
        let bound = if memory_s > tensor_s { 'm' } else { 't' };
        let own_hash = case.variants[0].as_ref().ok().map(|own| own.hash);
        let mut line = format!("{:28}", case.name);
        for variant in case.variants {
            line += &match variant {
                Ok(kernel_bench::Measurement { seconds, hash }) => {
                    let share = 100.0 * memory_s.max(tensor_s) / seconds;
                    let mark = if Some(hash) == own_hash { ' ' } else { '!' };
                    format!("{:>8.1} {share:>2.0}%{bound}{mark}", 1e6 * seconds)
                }
                Err(error) => {
                    errors.insert(error);
                    format!("{:>14}", "failed ")
                }
            };
        }
        println!("{line}");
    })?;
    ensure!(errors.is_empty(), "{}", Vec::from_iter(errors).join("\n"));
    Ok(())
}
