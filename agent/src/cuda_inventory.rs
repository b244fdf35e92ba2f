//! Finds out which GPUs this agent's workers can use, so that no model is sent here in vain.
//!
//! A separate process queries CUDA: a driver that hangs must not stop the agent, and one that failed to start never
//! tries again in the same process. The process computes nothing, and takes no memory on the GPUs.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use izar_common::wire::agent::CudaInventory;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::gpu::GpuMonitor;
use crate::worker::WorkerSupervisor;

/// Without persistence mode, the driver takes several seconds to start each GPU.
const CUDA_QUERY_TIMEOUT: Duration = Duration::from_secs(120);

/// How soon a repaired installation is noticed, such as a Fabric Manager that started late.
const CUDA_RECHECK_INTERVAL: Duration = Duration::from_secs(20);

/// `izar-agent cards`.
pub fn print() -> anyhow::Result<()> {
    println!("{}", serde_json::to_string(&izar_kernels::cuda::gpus())?);
    Ok(())
}

/// Queries CUDA once, and again while the server has GPUs and something is missing.
pub async fn watch(
    exe: PathBuf,
    gpu_monitor: GpuMonitor,
    workers: WorkerSupervisor,
    inventory_tx: watch::Sender<Option<CudaInventory>>,
) {
    let publish = |inventory| {
        inventory_tx.send_replace(Some(inventory));
        workers.report_now();
    };
    if !izar_kernels::cuda::IS_CUDA_BUILT {
        return publish(izar_kernels::cuda::gpus());
    }
    loop {
        let result = query_cuda(&exe).await;
        let has_responded = result.is_ok();
        let inventory =
            result.unwrap_or_else(|error| CudaInventory::unusable(format!("{error:#}")));
        let usable = inventory.cards.iter().flatten().count();
        let is_incomplete = match usable {
            0 => inventory.has_driver || !has_responded,
            1 => false,
            _ => inventory.split_problem.is_some(),
        };
        publish(inventory);

        let visible = || {
            gpu_monitor
                .health()
                .gpus
                .iter()
                .filter(|gpu| gpu.cuda.is_some())
                .count()
        };
        sleep(CUDA_RECHECK_INTERVAL).await;
        while !is_incomplete && usable >= visible() {
            sleep(CUDA_RECHECK_INTERVAL).await;
        }
    }
}

async fn query_cuda(exe: &Path) -> anyhow::Result<CudaInventory> {
    let mut command = Command::new(exe);
    command
        .arg("cards")
        .env("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(CUDA_QUERY_TIMEOUT, command.output()).await.ok();
    let output =
        output.context("the driver does not answer; look at `nvidia-smi` and the kernel log")?;
    let output = output.with_context(|| format!("run {}", exe.display()))?;
    // Libraries may print other lines before the JSON.
    let text = String::from_utf8_lossy(&output.stdout);
    let inventory = text
        .lines()
        .find_map(|line| serde_json::from_str(line).ok());
    inventory.with_context(|| {
        format!(
            "`izar-agent cards` failed ({}); run it on the server",
            output.status
        )
    })
}
