//! `izar-agent probe --kernels`: runs a worker's checks of a card, and prints a report with timings.
//!
//! Each line is printed as soon as it is known, so the report survives a card that hangs.

use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::ensure;
use izar_common::wire::agent::{CacheType, Device, EngineOptions, Quant};
use izar_kernels::cuda;
use izar_kernels::startup::{self, Event};

use crate::bench::local::Local;

static FAILURES: AtomicUsize = AtomicUsize::new(0);
static FALL_BACKS: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, clap::Args)]
#[group(id = "kernel-options", requires = "kernels")]
#[command(next_help_heading = "Options of --kernels")]
pub struct Arguments {
    /// Check this many cards from --device on, and sums between them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    split: u32,
    /// Format of keys and values: f16, bf16 or f32
    #[arg(long, default_value = "f16")]
    cache_type: CacheType,
    /// Start this model (a folder or a GGUF file) as a worker would [default: check all formats with
    /// seeded weights]
    #[arg(long)]
    model: Option<PathBuf>,
    /// Format of the model's weights: native, f32, f16, int8 or int4
    #[arg(long, default_value = "native", requires = "model")]
    quant: Quant,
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
pub fn run(device: Device, arguments: &Arguments) -> anyhow::Result<()> {
    ensure!(
        device != Device::Cpu,
        "--kernels compares a card with the CPU: name one, such as --device cuda:0"
    );
    let options = EngineOptions {
        device,
        split: arguments.split,
        cache: arguments.cache_type,
        quant: arguments.quant,
        max_batch: arguments.max_batch,
        max_context: arguments.max_context,
        cache_bytes: 0,
        ..EngineOptions::default()
    };
    options.check().map_err(anyhow::Error::msg)?;
    let model = arguments.model.as_deref().map(Local::open).transpose()?;
    izar_common::logging::init(Some("warn"));
    startup::listen(print_event);

    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    print(
        "program",
        &format!(
            "izar-agent {} on Linux {}",
            env!("CARGO_PKG_VERSION"),
            kernel.trim()
        ),
    );
    match std::panic::catch_unwind(|| check(&options, model.as_ref())) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => print_failure(&format!("{error:#}")),
        Err(panic) => print_failure(&cuda::panic_message(panic.as_ref())),
    }
    let result = match (FAILURES.load(Relaxed), FALL_BACKS.load(Relaxed)) {
        (0, 0) => Ok("all checks passed"),
        (0, _) => Err("a worker would serve, but with slower kernels"),
        _ => Err(REFUSAL),
    };
    print("result", result.unwrap_or_else(|text| text));
    result.map(drop).map_err(anyhow::Error::msg)
}

const REFUSAL: &str = "a worker would refuse to serve";

fn check(options: &EngineOptions, model: Option<&Local>) -> anyhow::Result<()> {
    let devices: Vec<_> = match options.device {
        Device::Cuda(_) => options.cards().map(Device::Cuda).collect(),
        other => vec![other],
    };
    cuda::configure(devices.len() > 1);
    for device in &devices {
        let _step = startup::step(*device, "asking the driver");
        print("card", &format!("{device}: {}", cuda::describe(*device)?));
    }
    print("cache", options.cache.as_str());
    if let Some(model) = model {
        let (config, quant) = (&model.config, options.quant);
        print(
            "model",
            &format!(
                "{}, {} layers of width {}, {quant}",
                config.family.name(),
                config.layers.len(),
                config.hidden
            ),
        );
        let (batch, context) = (options.max_batch, options.max_context);
        print(
            "limits",
            &format!("--max-batch {batch} --max-context {context}"),
        );
        let mut loaded = model.load(options).model()?;
        return Ok(loaded
            .warm_up
            .run(loaded.model.as_mut(), loaded.vocabulary)?);
    }
    let whole = izar_models::Options::of(options)?;
    if devices.len() > 1 {
        let connection = cuda::connect(&devices, true, whole.graphs)?;
        if let Some(bytes) = connection.graph_sum_bytes {
            print(
                "graphs",
                &format!("a sum takes {} KiB of each card", bytes >> 10),
            );
        }
    }
    for device in devices {
        let ops = izar_kernels::Ops::open(device, whole.path, true)?;
        ops.survey(device, whole.cache, |error| {
            print_failure(&error.to_string())
        });
    }
    Ok(())
}

fn print_event(event: Event) {
    match event {
        Event::Began(_) => {}
        Event::Ended(step, took) => print(&format!("{:.2} s", took.as_secs_f64()), &step),
        Event::FellBack(reason) => {
            FALL_BACKS.fetch_add(1, Relaxed);
            print("SLOWER", &reason);
        }
        Event::Warning(reason) => print("WARNING", &reason),
        Event::Failed(reason) => {
            print_failure(&reason);
            print("result", REFUSAL);
            cuda::exit::now(1);
        }
    }
}

fn print_failure(reason: &str) {
    FAILURES.fetch_add(1, Relaxed);
    print("FAILED", reason);
}

fn print(label: &str, text: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{label:>9}  {text}") {
        eprintln!("izar-agent: write the report: {error}");
        cuda::exit::now(1);
    }
}
