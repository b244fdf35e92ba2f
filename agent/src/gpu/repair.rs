//! Makes the monitoring threads release NVML while GPUs are repaired, and passes the results of a repair to the health
//! tracker.
//!
//! A GPU cannot be reset while any process has it open, and NVML opens all GPUs. So a thread must get a permit from the
//! [`NvmlGate`] before it opens NVML. A repair closes the gate and waits until no thread has a permit. Nothing here
//! decides anything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use izar_common::health::gpu::{GpuRepairOrder, GpuRepairReport};
use izar_common::id::GpuId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::GpuMonitor;
use super::health_tracker::{GPUS_UNDER_REPAIR_FAULT, GPUS_UNREAD_FAULT, GpuRepairResult};

/// How long the threads may take to release NVML. A call that takes longer hangs.
const NVML_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the threads may take to read every GPU again.
const GPU_REREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for clean readings after a repair, and how often to check.
const POST_REPAIR_CLEAN_READINGS_TIMEOUT: Duration = Duration::from_secs(20);
const CLEAN_READINGS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Counts the threads that may have NVML open, and keeps others out while closed.
#[derive(Debug, Default)]
pub(super) struct NvmlGate {
    closed: AtomicBool,
    permit_count: watch::Sender<usize>,
}

/// Allows its owner to have NVML open.
#[derive(Debug)]
pub(super) struct NvmlPermit<'a>(&'a watch::Sender<usize>);

impl NvmlGate {
    /// Returns a permit, unless the gate is closed. The thread must close NVML before it drops the permit.
    pub fn try_acquire(&self) -> Option<NvmlPermit<'_>> {
        // Count this thread before checking the gate. Otherwise a repair that closes it in between could miss the
        // thread.
        self.permit_count.send_modify(|count| *count += 1);
        let permit = NvmlPermit(&self.permit_count);
        (!self.is_closed()).then_some(permit)
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
}

impl Drop for NvmlPermit<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl GpuMonitor {
    /// Makes the threads release NVML. Fails if a thread hangs. Call [`GpuMonitor::reopen_nvml`] afterwards in
    /// either case.
    pub async fn release_nvml(&self) -> Result<(), String> {
        let gate = &self.shared.nvml_gate;
        gate.closed.store(true, Ordering::SeqCst);
        self.shared.update_tracker(|tracker, _, _| {
            tracker.set_nvml_released(true);
            Vec::new()
        });
        let mut permit_count = gate.permit_count.subscribe();
        let released = permit_count.wait_for(|permit_count| *permit_count == 0);
        match timeout(NVML_RELEASE_TIMEOUT, released).await {
            Ok(_) => Ok(()),
            Err(_) => Err(format!(
                "a call to NVML has been hanging for {} s",
                NVML_RELEASE_TIMEOUT.as_secs()
            )),
        }
    }

    /// Lets the threads open NVML again, and waits until they have read every GPU.
    pub async fn reopen_nvml(&self) -> Result<(), String> {
        self.shared.update_tracker(|tracker, _, _| {
            tracker.set_nvml_released(false);
            Vec::new()
        });
        self.shared.nvml_gate.closed.store(false, Ordering::SeqCst);
        self.wait_until_read().await
    }

    /// Waits until every GPU has been read.
    pub async fn wait_until_read(&self) -> Result<(), String> {
        let mut health = self.changes();
        let read = health.wait_for(|health| {
            ![GPUS_UNREAD_FAULT, GPUS_UNDER_REPAIR_FAULT].contains(&health.fault.as_str())
        });
        match timeout(GPU_REREAD_TIMEOUT, read).await {
            Ok(_) => Ok(()),
            Err(_) => Err("the GPUs could not be read".to_owned()),
        }
    }

    /// Waits until several readings in a row have shown nothing wrong with a GPU.
    pub async fn wait_until_clean(&self, gpu: &GpuId) -> Result<(), String> {
        let deadline = Instant::now() + POST_REPAIR_CLEAN_READINGS_TIMEOUT;
        while !self.shared.lock_tracker().is_clean(gpu) {
            if Instant::now() >= deadline {
                return Err("its readings still show a fault".to_owned());
            }
            sleep(CLEAN_READINGS_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Records that a repair begins.
    pub fn begin_repair(&self, order: &GpuRepairOrder) {
        self.shared
            .update_tracker(|tracker, now, wall| tracker.begin_repair(order, now, wall));
    }

    /// Records how the repair of a GPU ended.
    pub fn end_repair(&self, gpu: &GpuId, result: GpuRepairResult) {
        self.shared
            .update_tracker(|tracker, now, wall| tracker.end_repair(gpu, result, now, wall));
    }

    /// Sets how the last ordered repair ended, for the reports; `None` clears it.
    pub fn set_last_repair(&self, report: Option<GpuRepairReport>) {
        self.shared.update_tracker(|tracker, _, _| {
            tracker.set_last_repair(report);
            Vec::new()
        });
    }

    /// Returns the GPUs that have come back and must be tested with known answers. Each is returned
    /// only once.
    pub fn take_gpus_to_probe(&self) -> Vec<(GpuId, Option<u16>)> {
        self.shared.lock_tracker().take_gpus_to_probe()
    }

    /// Records that a GPU failed its known-answer test: it gave a wrong result, or none.
    pub fn record_probe_failure(&self, gpu: &GpuId, why: &str) {
        self.shared
            .update_tracker(|tracker, now, wall| tracker.record_probe_failure(gpu, why, now, wall));
    }
}
