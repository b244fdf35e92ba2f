//! Draws a site with a large model, on GPUs or CPUs, with the shipped timeouts.

use izar_common::wire::agent::ComputeDevice;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Disturbance, Fault, MINUTE_MS, Scale, Scenario, Workload, pick};
use crate::engine::{
    CONTEXT_TOKENS, EngineKind, EngineProfile, FailureMode, UNLIMITED_CACHE_TOKENS,
};

/// The rounds of seeds take these in turn, so that a hundred seeds meet each fault with each number of replicas.
const REPLICAS_BY_ROUND: [u32; 5] = [2, 1, 3, 2, 4];

/// Izar's engine sizes its chunks so that they pause the running answers for about this long.
const IZAR_CHUNK_MS: u32 = 250;

/// Even the slowest server reads a chunk well within `hang_timeout_s`, as the guide requires.
const HARDWARE: [Hardware; 4] = [
    Hardware {
        device: ComputeDevice::AnyCuda,
        step_ms: 30,
        prefill_tokens_per_s: 2_200,
        slow_server_factors: &[1, 1, 2, 8],
    },
    Hardware {
        device: ComputeDevice::AnyCuda,
        step_ms: 60,
        prefill_tokens_per_s: 700,
        slow_server_factors: &[1, 1, 2, 8],
    },
    Hardware {
        device: ComputeDevice::Cpu,
        step_ms: 150,
        prefill_tokens_per_s: 60,
        slow_server_factors: &[1, 2],
    },
    Hardware {
        device: ComputeDevice::Cpu,
        step_ms: 250,
        prefill_tokens_per_s: 26,
        slow_server_factors: &[1],
    },
];

#[derive(Clone, Copy)]
struct Hardware {
    device: ComputeDevice,
    step_ms: u64,
    prefill_tokens_per_s: u32,
    slow_server_factors: &'static [u64],
}

pub fn draw(
    fault: Fault,
    disturbance: Option<Disturbance>,
    round: usize,
    rng: &mut StdRng,
) -> Scenario {
    let has_fault = fault != Fault::None;
    let replicas = REPLICAS_BY_ROUND[round % REPLICAS_BY_ROUND.len()];
    let hardware = pick(rng, &HARDWARE);
    Scenario {
        scale: Scale::Full,
        fault,
        disturbance,
        controllers: rng.random_range(1..=2),
        replicas,
        max_replicas: replicas,
        // With a fault, every replica has room for all answers, so that only the fault can delay them.
        max_batch: if has_fault {
            32
        } else {
            pick(rng, &[4, 8, 32])
        },
        has_fallback: false,
        engine: draw_engine(fault, hardware, rng),
        slow_servers: 1,
        slow_server_factor: if has_fault || replicas == 1 {
            1
        } else {
            pick(rng, hardware.slow_server_factors)
        },
        victims: u32::from(has_fault),
        outlasts_restart: false,
        has_trial: false,
        poison_after_tokens: 0,
        crawl_factor: 1,
        workload: Workload {
            call_every_ms: if has_fault { 30_000 } else { 20_000 },
            shared_prefix_tokens: if hardware.is_cpu() { 512 } else { 2_048 },
            first_long_answers: if has_fault {
                replicas + 1
            } else if disturbance.is_some() {
                2 * replicas
            } else {
                pick(rng, &[0, replicas + 1, 2 * replicas])
            },
            burst_calls: if round.is_multiple_of(2) {
                0
            } else {
                replicas + 2
            },
            document_every_ms: MINUTE_MS * if hardware.is_cpu() { 10 } else { 2 },
            impatient_every_ms: pick(rng, &[15_000, 3 * MINUTE_MS, 10 * MINUTE_MS]),
        },
        load_ms: pick(rng, &[150_000, 15 * MINUTE_MS, 20 * MINUTE_MS]),
        hang_timeout_ms: 120_000,
        lag_ms: pick(rng, &[0, 100, 400]),
    }
}

fn draw_engine(fault: Fault, hardware: Hardware, rng: &mut StdRng) -> EngineProfile {
    use EngineKind::{ExternalWithMetrics, ExternalWithoutMetrics, Izar};
    // Without metrics, a hang beside a prompt has no fixed limit that a check could expect.
    let kind = if fault == Fault::Once(FailureMode::Hangs) {
        pick(rng, &[Izar, ExternalWithMetrics])
    } else {
        pick(rng, &[Izar, ExternalWithMetrics, ExternalWithoutMetrics])
    };
    let chunk_tokens = match kind {
        Izar => hardware.prefill_tokens_per_s * IZAR_CHUNK_MS / 1_000,
        _ if hardware.is_cpu() => 512,
        _ => 2_048,
    };
    // Without metrics, a job that waits for cache cannot be told from a stuck one.
    let cache_tokens = if fault != Fault::None || kind == ExternalWithoutMetrics {
        UNLIMITED_CACHE_TOKENS
    } else {
        pick(rng, &[CONTEXT_TOKENS, CONTEXT_TOKENS, 330_000])
    };
    let step_us = 1_000 * hardware.step_ms;
    EngineProfile {
        kind,
        device: hardware.device,
        step_us,
        further_job_us: step_us / 50,
        prefill_tokens_per_s: hardware.prefill_tokens_per_s,
        chunk_tokens,
        cache_tokens,
        overlaps_prefill: false,
    }
}

impl Hardware {
    fn is_cpu(self) -> bool {
        matches!(self.device, ComputeDevice::Cpu)
    }
}
