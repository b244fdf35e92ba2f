//! `izar-agent probe --kernels`: runs a worker's checks of a GPU, and prints a report with timings.
//!
//! Each line is printed as soon as it is known, so the report survives a GPU that hangs.

use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::ensure;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, KvCacheDtype, WeightQuantization};
use izar_kernels::cuda;
use izar_kernels::startup::{self, ModelStartupEvent};

use crate::bench::local::BenchmarkModelFiles;

static FAILED_KERNEL_CHECK_COUNT: AtomicUsize = AtomicUsize::new(0);
static KERNEL_FALLBACK_COUNT: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, clap::Args)]
#[group(id = "kernel-options", requires = "kernels")]
#[command(next_help_heading = "Options of --kernels")]
pub struct KernelProbeArgs {
    /// Check this many cards from --device on, and sums between them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    split: u32,
    /// Format of keys and values: f16, bf16 or f32
    #[arg(long, default_value = "f16")]
    cache_type: KvCacheDtype,
    /// Start this model (a folder or a GGUF file) as a worker would [default: check all formats with
    /// seeded weights]
    #[arg(long)]
    model: Option<PathBuf>,
    /// Format of the model's weights: native, f32, f16, int8 or int4
    #[arg(long, default_value = "native", requires = "model")]
    quant: WeightQuantization,
    /// The most sequences in a step
    #[arg(long, default_value_t = 32, requires = "model", value_parser = clap::value_parser!(u32).range(1..=1024))]
    max_batch: u32,
    /// The most tokens of a sequence, up to the model's own limit [default: 0, all that fit]
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        requires = "model"
    )]
    max_context: u32,
}

/// Fails unless every check passes on its fastest path.
pub fn run(device: ComputeDevice, args: &KernelProbeArgs) -> anyhow::Result<()> {
    ensure!(
        device != ComputeDevice::Cpu,
        "--kernels compares a card with the CPU: name one, such as --device cuda:0"
    );
    let options = EngineOptions {
        device,
        split: args.split,
        cache: args.cache_type,
        quant: args.quant,
        max_batch: args.max_batch,
        max_context: args.max_context,
        cache_bytes: 0,
        ..EngineOptions::default()
    };
    options.check().map_err(anyhow::Error::msg)?;
    let model = args
        .model
        .as_deref()
        .map(BenchmarkModelFiles::open)
        .transpose()?;
    izar_common::logging::init(Some("warn"));
    startup::set_listener(print_event);

    let linux_release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    print_line(
        "program",
        &format!(
            "izar-agent {} on Linux {}",
            env!("CARGO_PKG_VERSION"),
            linux_release.trim()
        ),
    );
    match std::panic::catch_unwind(|| run_checks(&options, model.as_ref())) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => print_failure(&format!("{error:#}")),
        Err(panic) => print_failure(&cuda::panic_message(panic.as_ref())),
    }
    let result = match (
        FAILED_KERNEL_CHECK_COUNT.load(Relaxed),
        KERNEL_FALLBACK_COUNT.load(Relaxed),
    ) {
        (0, 0) => Ok("all checks passed"),
        (0, _) => Err("a worker would serve, but with slower kernels"),
        _ => Err(KERNEL_PROBE_FAILURE_MESSAGE),
    };
    print_line("result", result.unwrap_or_else(|text| text));
    result.map(drop).map_err(anyhow::Error::msg)
}

const KERNEL_PROBE_FAILURE_MESSAGE: &str = "a worker would refuse to serve";

fn run_checks(options: &EngineOptions, model: Option<&BenchmarkModelFiles>) -> anyhow::Result<()> {
    let devices: Vec<_> = match options.device {
        ComputeDevice::Cuda(_) => options.gpus().map(ComputeDevice::Cuda).collect(),
        other => vec![other],
    };
    cuda::configure(devices.len() > 1);
    for device in &devices {
        let _step = startup::begin_stage(*device, "asking the driver");
        print_line("card", &format!("{device}: {}", cuda::describe(*device)?));
    }
    print_line("cache", options.cache.as_str());
    if let Some(model) = model {
        let config = &model.config;
        let quant = options.quant;
        print_line(
            "model",
            &format!(
                "{}, {} layers of width {}, {quant}",
                config.family.name(),
                config.layers.len(),
                config.hidden_size
            ),
        );
        let batch = options.max_batch;
        let context = options.max_context;
        print_line(
            "limits",
            &format!("--max-batch {batch} --max-context {context}"),
        );
        // Calibrating would change no kernel and no shape.
        let mut loaded = model.load_request(options).load_model(None)?;
        return Ok(loaded
            .warm_up
            .run(loaded.model.as_mut(), loaded.vocab_size)?);
    }
    let load_options = izar_models::ModelOptions::from_engine_options(options)?;
    if devices.len() > 1 {
        let connection = cuda::connect(&devices, true, load_options.uses_cuda_graphs)?;
        if let Some(bytes) = connection.graph_all_reduce_bytes {
            print_line(
                "graphs",
                &format!("a sum takes {} KiB of each card", bytes >> 10),
            );
        }
    }
    for device in devices {
        let ops = izar_kernels::DeviceOps::open(device, load_options.kernel_choice, true)?;
        ops.self_test_all_kernels(device, load_options.kv_cache_format, |error| {
            print_failure(&error.to_string())
        });
    }
    Ok(())
}

fn print_event(event: ModelStartupEvent) {
    match event {
        ModelStartupEvent::Began(_) | ModelStartupEvent::Calibrating(_) => {}
        ModelStartupEvent::Ended(step, took) => {
            print_line(&format!("{:.2} s", took.as_secs_f64()), &step)
        }
        ModelStartupEvent::FellBack(reason) => {
            KERNEL_FALLBACK_COUNT.fetch_add(1, Relaxed);
            print_line("SLOWER", &reason);
        }
        ModelStartupEvent::Warning(reason) => print_line("WARNING", &reason),
        ModelStartupEvent::Failed(reason) => {
            print_failure(&reason);
            print_line("result", KERNEL_PROBE_FAILURE_MESSAGE);
            cuda::exit::immediately(1);
        }
    }
}

fn print_failure(reason: &str) {
    FAILED_KERNEL_CHECK_COUNT.fetch_add(1, Relaxed);
    print_line("FAILED", reason);
}

fn print_line(label: &str, text: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{label:>9}  {text}") {
        eprintln!("izar-agent: write the report: {error}");
        cuda::exit::immediately(1);
    }
}
