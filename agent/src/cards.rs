//! Finds out which cards this agent's workers can use, so that no model is sent here in vain.
//!
//! A process of its own asks CUDA: a driver that hangs must not stop the agent, and one that failed to
//! start never tries again in the same process. It computes nothing, and takes no memory on the cards.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use izar_common::wire::agent::Cards;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::gpu::Gpus;
use crate::worker::Workers;

/// Without persistence mode, the driver takes several seconds to start each card.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How soon a repaired installation is noticed, such as a Fabric Manager that started late.
const RETRY: Duration = Duration::from_secs(20);

/// `izar-agent cards`.
pub fn print() -> anyhow::Result<()> {
    println!("{}", serde_json::to_string(&izar_kernels::cuda::cards())?);
    Ok(())
}

/// Asks once, and again while the server has GPUs and something is missing.
pub async fn watch(
    exe: PathBuf,
    gpus: Gpus,
    workers: Workers,
    found: watch::Sender<Option<Cards>>,
) {
    let publish = |cards| {
        found.send_replace(Some(cards));
        workers.report_now();
    };
    if !izar_kernels::cuda::IS_BUILT {
        return publish(izar_kernels::cuda::cards());
    }
    loop {
        let answer = ask(&exe).await;
        let is_answered = answer.is_ok();
        let cards = answer.unwrap_or_else(|error| Cards::unusable(format!("{error:#}")));
        let usable = cards.cards.iter().flatten().count();
        let is_incomplete = match usable {
            0 => cards.has_driver || !is_answered,
            1 => false,
            _ => cards.split_problem.is_some(),
        };
        publish(cards);

        let visible = || {
            gpus.health()
                .gpus
                .iter()
                .filter(|gpu| gpu.cuda.is_some())
                .count()
        };
        sleep(RETRY).await;
        while !is_incomplete && usable >= visible() {
            sleep(RETRY).await;
        }
    }
}

async fn ask(exe: &Path) -> anyhow::Result<Cards> {
    let mut command = Command::new(exe);
    command
        .arg("cards")
        .env("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(TIMEOUT, command.output()).await.ok();
    let output =
        output.context("the driver does not answer; look at `nvidia-smi` and the kernel log")?;
    let output = output.with_context(|| format!("run {}", exe.display()))?;
    // Libraries may print before the answer.
    let text = String::from_utf8_lossy(&output.stdout);
    let cards = text
        .lines()
        .find_map(|line| serde_json::from_str(line).ok());
    cards.with_context(|| {
        format!(
            "`izar-agent cards` failed ({}); run it on the server",
            output.status
        )
    })
}
