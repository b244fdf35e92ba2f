//! The options of a load, and the site that they describe. The defaults are those of `tests/bench/routing`.

use std::path::PathBuf;

use anyhow::ensure;
use clap::{Args, ValueEnum, value_parser};
use izar_common::wire::agent::ComputeDevice;

use crate::engine::{EngineKind, EngineProfile};
use crate::scenario::{Fault, Scale, Scenario, Workload};

const SLOTS: u32 = 32;
const PREFILL_TOKENS_PER_S: u32 = 16_000;
const SLOW_REPLICA_FACTOR: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Load {
    /// Conversations with pauses
    Chats,
    /// Short cases behind the same long instructions
    Instructions,
    /// Long documents among short questions
    Documents,
    /// The requests of --trace
    Trace,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Measuring the routing")]
pub struct LoadOptions {
    /// Measure this load on a healthy site, instead of running histories
    #[arg(long, conflicts_with_all = ["from", "count", "minutes", "keep_going", "bug"])]
    pub load: Option<Load>,
    /// A file in Mooncake's format, for --load trace
    #[arg(long, value_name = "FILE", requires = "load")]
    pub trace: Option<PathBuf>,
    /// The number of replicas. Generated loads grow with it
    #[arg(long, requires = "load", default_value_t = 4, value_parser = value_parser!(u32).range(1..=200))]
    pub replicas: u32,
    /// How many of them are three times slower. They come first in the figures
    #[arg(long, requires = "load", default_value_t = 0)]
    slow_replicas: u32,
    /// The number of controllers. Each request goes to a random one
    #[arg(long, requires = "load", default_value_t = 1, value_parser = value_parser!(u32).range(1..=7))]
    controllers: u32,
    /// What the engines tell their agents
    #[arg(long, requires = "load", default_value = "external")]
    engine: EngineKind,
    /// The size of each replica's cache
    #[arg(long, requires = "load", default_value_t = 2_000_000, value_parser = value_parser!(u32).range(1_024..=1 << 30))]
    cache_tokens: u32,
    /// For how long requests arrive, or conversations begin [default: the load's own time]
    #[arg(long, requires = "load", value_parser = value_parser!(u64).range(1..=86_400))]
    pub seconds: Option<u64>,
    /// The resolution of all times. A longer tick runs faster
    #[arg(long, requires = "load", default_value_t = 10, value_parser = value_parser!(u64).range(1..=50))]
    pub tick_ms: u64,
}

impl LoadOptions {
    pub fn scenario(&self, load: Load) -> anyhow::Result<Scenario> {
        ensure!(
            self.slow_replicas <= self.replicas,
            "--slow-replicas is {}, but there are only {} replicas",
            self.slow_replicas,
            self.replicas
        );
        ensure!(
            self.trace.is_none() || load == Load::Trace,
            "--trace needs --load trace"
        );
        Ok(Scenario {
            scale: Scale::Full,
            fault: Fault::None,
            disturbance: None,
            controllers: self.controllers as usize,
            replicas: self.replicas,
            max_replicas: self.replicas,
            max_batch: SLOTS,
            has_fallback: false,
            engine: self.engine_profile(load),
            slow_servers: self.slow_replicas as usize,
            slow_server_factor: SLOW_REPLICA_FACTOR,
            victims: 0,
            outlasts_restart: false,
            has_trial: false,
            poison_after_tokens: 0,
            crawl_factor: 1,
            workload: Workload::default(),
            load_ms: 0,
            hang_timeout_ms: 120_000,
            lag_ms: 0,
        })
    }

    fn engine_profile(&self, load: Load) -> EngineProfile {
        // A step takes twice as long in a full batch.
        let empty_step_us = match load {
            Load::Instructions => 250_000,
            _ => 200_000,
        };
        let further_job_us = empty_step_us / u64::from(SLOTS);
        EngineProfile {
            kind: self.engine,
            device: ComputeDevice::AnyCuda,
            step_us: empty_step_us + further_job_us,
            further_job_us,
            prefill_tokens_per_s: PREFILL_TOKENS_PER_S,
            chunk_tokens: 2_048,
            cache_tokens: self.cache_tokens,
            overlaps_prefill: true,
        }
    }
}
