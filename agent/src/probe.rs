//! Runs known-answer tests on a device. A GPU may compute wrong results without any error. The test runs in a process
//! of its own, so that a GPU that hangs does not affect the agent.
//!
//! `izar-agent probe --device cuda:0` prints `ok`, or `skipped: why` if this build cannot use the device, or
//! `wrong: what` with a failure status. Anything else counts as unresponsive: too little memory, a kernel that does not
//! compile, a crash, a timeout. That says nothing about the device's results, so the test is repeated a few times.
//! `izar_kernels::probe` has the tests.

mod kernels;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use izar_common::wire::agent::ComputeDevice;
use izar_kernels::probe::DeviceProbeResult;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::gpu::GpuMonitor;

/// Compiling the kernels takes seconds.
const DEVICE_PROBE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// How many times to probe an unresponsive device, and the wait in between. By then a worker may have freed its memory,
/// or the kernels may have been compiled.
const MAX_DEVICE_PROBE_ATTEMPTS: u32 = 3;
const DEVICE_PROBE_RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// How long all attempts together may take, because a GPU repair has a time limit.
const DEVICE_PROBE_TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How much of a probe process's output is passed on.
const MAX_PROBE_OUTPUT_CHARS: usize = 160;

/// Prefixes of the results that a probe process prints.
const DEVICE_PROBE_SKIPPED_PREFIX: &str = "skipped: ";
const DEVICE_PROBE_WRONG_RESULT_PREFIX: &str = "wrong: ";

#[derive(Debug, clap::Args)]
pub struct DeviceProbeArgs {
    /// `cpu`, or a card: `cuda:0`.
    #[arg(long)]
    device: ComputeDevice,
    /// Compare the card's kernels with the CPU, as a worker does, and print a report with timings.
    #[arg(long)]
    kernels: bool,
    #[command(flatten)]
    kernel_args: kernels::KernelProbeArgs,
}

/// Runs the test in this process and prints the result.
pub fn run(args: &DeviceProbeArgs) -> anyhow::Result<()> {
    if args.kernels {
        return kernels::run(args.device, &args.kernel_args);
    }
    match izar_kernels::probe::run(args.device) {
        DeviceProbeResult::Passed => println!("ok"),
        DeviceProbeResult::Skipped(why) => println!("{DEVICE_PROBE_SKIPPED_PREFIX}{why}"),
        DeviceProbeResult::WrongResult(why) => {
            println!("{DEVICE_PROBE_WRONG_RESULT_PREFIX}{why}");
            anyhow::bail!("{why}")
        }
        DeviceProbeResult::Unresponsive(why) => anyhow::bail!("{why}"),
    }
    Ok(())
}

/// Runs the test in a process of its own, and repeats it if the device is unresponsive. `probe_program` is this
/// program, or one with the same arguments and output.
pub async fn probe_device(probe_program: &Path, device: ComputeDevice) -> DeviceProbeResult {
    probe_with_retries(probe_program, device, DEVICE_PROBE_RETRY_BACKOFF).await
}

async fn probe_with_retries(
    probe_program: &Path,
    device: ComputeDevice,
    backoff: Duration,
) -> DeviceProbeResult {
    let deadline = Instant::now() + DEVICE_PROBE_TOTAL_TIMEOUT;
    let mut attempt = 1;
    loop {
        let attempt_timeout = DEVICE_PROBE_ATTEMPT_TIMEOUT.min(deadline - Instant::now());
        match probe_once(probe_program, device, attempt_timeout).await {
            DeviceProbeResult::Unresponsive(why)
                if attempt == MAX_DEVICE_PROBE_ATTEMPTS || Instant::now() + backoff >= deadline =>
            {
                return DeviceProbeResult::Unresponsive(format!(
                    "no known answer, asked {attempt} times: {why}"
                ));
            }
            DeviceProbeResult::Unresponsive(reason) => {
                log::info!(device:%, attempt, reason; "a device gave no answer; asking again")
            }
            result => return result,
        }
        attempt += 1;
        sleep(backoff).await;
    }
}

async fn probe_once(
    probe_program: &Path,
    device: ComputeDevice,
    attempt_timeout: Duration,
) -> DeviceProbeResult {
    let mut command = Command::new(probe_program);
    // Number the GPUs as workers do.
    command
        .args(["probe", "--device", &device.to_string()])
        .env("CUDA_DEVICE_ORDER", "PCI_BUS_ID");
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = match timeout(attempt_timeout, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => {
            return DeviceProbeResult::Skipped(format!(
                "{} cannot be started: {error}",
                probe_program.display()
            ));
        }
        Err(_) => {
            return DeviceProbeResult::Unresponsive(format!(
                "none within {} s",
                attempt_timeout.as_secs()
            ));
        }
    };
    let last_line = |bytes: &[u8]| -> String {
        let text = String::from_utf8_lossy(bytes);
        text.lines()
            .rev()
            .find(|line| !line.trim().is_empty())
            .unwrap_or_default()
            .chars()
            .take(MAX_PROBE_OUTPUT_CHARS)
            .collect()
    };
    let result_line = last_line(&output.stdout);
    match (
        result_line.strip_prefix(DEVICE_PROBE_SKIPPED_PREFIX),
        result_line.strip_prefix(DEVICE_PROBE_WRONG_RESULT_PREFIX),
    ) {
        (_, Some(why)) => {
            DeviceProbeResult::WrongResult(format!("a known answer came out wrong: {why}"))
        }
        (Some(why), _) if output.status.success() => DeviceProbeResult::Skipped(why.to_owned()),
        _ if output.status.success() && result_line == "ok" => DeviceProbeResult::Passed,
        _ => DeviceProbeResult::Unresponsive(format!(
            "{}: {}",
            output.status,
            last_line(&output.stderr)
        )),
    }
}

/// Probes every GPU that comes back after a fault, until the agent ends. A GPU with a wrong result, or none, is
/// cordoned.
pub async fn probe_recovered_gpus(gpu_monitor: GpuMonitor, probe_program: std::path::PathBuf) {
    let mut changes = gpu_monitor.changes();
    loop {
        changes.mark_unchanged();
        for (gpu, cuda) in gpu_monitor.take_gpus_to_probe() {
            let Some(cuda) = cuda else { continue };
            match probe_device(&probe_program, ComputeDevice::Cuda(cuda)).await {
                DeviceProbeResult::Passed => {
                    log::info!(gpu:%; "a GPU that came back passed its test")
                }
                DeviceProbeResult::Skipped(reason) => {
                    log::info!(gpu:%, reason; "a GPU cannot be tested with known answers")
                }
                DeviceProbeResult::WrongResult(why) | DeviceProbeResult::Unresponsive(why) => {
                    gpu_monitor.record_probe_failure(&gpu, &why)
                }
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Returns the answer of a program that runs `script`, and how many times it ran.
    async fn answer_of(script: &str) -> (DeviceProbeResult, usize) {
        let dir = tempfile::tempdir().unwrap();
        let exe = dir.path().join("probe");
        let runs = dir.path().join("runs");
        std::fs::write(
            &exe,
            format!(
                "#!/bin/sh\ncd {}\necho >>runs\n{script}\n",
                dir.path().display()
            ),
        )
        .unwrap();
        std::fs::set_permissions(&exe, PermissionsExt::from_mode(0o700)).unwrap();
        let result = probe_with_retries(&exe, ComputeDevice::Cuda(3), Duration::ZERO).await;
        (
            result,
            std::fs::read_to_string(runs).unwrap().lines().count(),
        )
    }

    #[tokio::test]
    async fn the_output_of_a_process_is_the_answer() {
        assert_eq!(answer_of("echo ok").await, (DeviceProbeResult::Passed, 1));
        assert_eq!(
            answer_of("echo skipped: no card").await,
            (DeviceProbeResult::Skipped("no card".into()), 1)
        );
        assert_eq!(
            answer_of(r#"test "$*" = "probe --device cuda:3" && echo ok"#).await,
            (DeviceProbeResult::Passed, 1)
        );
        let wrong = "a known answer came out wrong: 5 for 4".to_owned();
        assert_eq!(
            answer_of("echo wrong: 5 for 4; exit 1").await,
            (DeviceProbeResult::WrongResult(wrong), 1)
        );
        let missing = probe_device(Path::new("/nowhere/probe"), ComputeDevice::Cpu).await;
        assert!(
            matches!(missing, DeviceProbeResult::Skipped(_)),
            "{missing:?}"
        );
    }

    #[tokio::test]
    async fn no_answer_is_not_a_wrong_one_and_is_asked_for_again() {
        // Ways in which a process ends without an answer: an error, a panic, the out-of-memory
        // killer.
        for (script, why) in [
            ("echo out of memory >&2; exit 1", "out of memory"),
            (
                "echo thread main panicked >&2; exit 101",
                "exit status: 101",
            ),
            ("kill -9 $$", "signal: 9"),
            ("true", "exit status: 0"),
        ] {
            let (result, runs) = answer_of(script).await;
            assert!(
                matches!(&result, DeviceProbeResult::Unresponsive(reason) if reason.contains(why)),
                "{script}: {result:?}"
            );
            assert_eq!(runs, MAX_DEVICE_PROBE_ATTEMPTS as usize, "{script}");
        }
        let second = answer_of("test -e tried && echo ok; touch tried").await;
        assert_eq!(second, (DeviceProbeResult::Passed, 2));
    }
}
