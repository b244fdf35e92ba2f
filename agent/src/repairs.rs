//! Carries out the GPU repairs that the leader orders, each at most once, and reports the result
//! until the order is gone from the assignment.
//!
//! An order arrives with the assignment, from any controller. The repair begins only when no worker
//! serves on this server any more. First the order's id is written to disk (`journal`), so that
//! neither this process nor the next one ever begins it again. Then the workers end, the monitoring
//! threads release the GPUs, and the repair helper, which runs as root, does the work (`helper`).
//! Afterwards each GPU is read again and tested with known answers (`probe`). If the agent ends in
//! the middle, its next process reports the outcome as unknown. This module never decides on its
//! own to repair anything.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::{
    GpuRepairAction, GpuRepairOrder, GpuRepairOutcome, GpuRepairReport, GpuState,
    UnhealthyGpuPolicy,
};
use izar_common::id::GpuId;
use izar_common::wire::agent::{AgentAssignment, ComputeDevice};
use izar_kernels::probe::DeviceProbeResult;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::gpu::health_tracker::GpuRepairResult;
use crate::gpu::{GpuMonitor, REPAIR_HELPER_SOCKET};
use crate::probe;
use crate::worker::WorkerSupervisor;
use journal::{RepairJournal, RepairJournalEntry};

mod helper;
mod journal;

/// How long the repair helper may take for all requests together. Its programs end at most 90 s
/// later, and the leader's time limits include that.
const REPAIR_HELPER_TOTAL_TIMEOUT: Duration = Duration::from_secs(180);

/// How long the workers may take to end. Each is killed after two seconds.
const REPAIR_WORKER_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the server may take to shut down for a restart.
const HOST_REBOOT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

/// Carries out the leader's repair orders.
pub struct GpuRepairExecutor {
    gpu_monitor: GpuMonitor,
    workers: WorkerSupervisor,
    /// The program that tests GPUs with known answers.
    probe_program: PathBuf,
    helper_socket: PathBuf,
    journal: RepairJournal,
}

/// What to do about an order.
#[derive(Debug, PartialEq, Eq)]
enum RepairOrderNextStep {
    Execute,
    /// The server has restarted since the repair began. Check its GPUs.
    CheckAfterRestart,
    /// The process that began the repair has ended, and the repair helper may still be working.
    WaitForHelper,
    Report(GpuRepairOutcome, String),
}

/// Decides what to do about an order, given the order that was last begun. Pure.
fn decide(
    order: &GpuRepairOrder,
    last: Option<&RepairJournalEntry>,
    mode: UnhealthyGpuPolicy,
    boot_id: &str,
    now_ms: u64,
) -> RepairOrderNextStep {
    let report = |outcome, reason: &str| RepairOrderNextStep::Report(outcome, reason.to_owned());
    match last {
        Some(last) if last.id == order.id => match &last.ended {
            Some((outcome, reason)) => report(*outcome, reason),
            None if last.boot != boot_id => RepairOrderNextStep::CheckAfterRestart,
            None => RepairOrderNextStep::WaitForHelper,
        },
        Some(last) if last.id > order.id => {
            report(GpuRepairOutcome::Unknown, "a later order has already begun")
        }
        _ if mode != UnhealthyGpuPolicy::Act => {
            report(GpuRepairOutcome::Failed, "the agent may not act (gpu.mode)")
        }
        _ if now_ms >= order.begin_by_ms => {
            report(GpuRepairOutcome::Failed, "it could not begin in time")
        }
        _ => RepairOrderNextStep::Execute,
    }
}

impl GpuRepairExecutor {
    /// `probe_program` is the program that `probe` starts. `helper_socket` is the repair helper's socket, if it is not
    /// the default. The id of the last order is stored in `data_dir`.
    pub fn new(
        gpu_monitor: GpuMonitor,
        workers: WorkerSupervisor,
        probe_program: PathBuf,
        helper_socket: Option<PathBuf>,
        data_dir: &Path,
    ) -> Self {
        let helper_socket = helper_socket.unwrap_or_else(|| REPAIR_HELPER_SOCKET.into());
        Self {
            gpu_monitor,
            workers,
            probe_program,
            helper_socket,
            journal: RepairJournal::new(data_dir),
        }
    }

    /// Carries out orders, one after another. If the future is dropped during a repair, the outcome
    /// of that repair is unknown.
    pub async fn run(self) {
        let mut assignments = self.workers.assignments();
        loop {
            let order = current_order(&assignments);
            match &order {
                Some(order) => {
                    let report = self.handle_order(order, &mut assignments).await;
                    if let Some(report) = &report {
                        log::info!(order = report.id, outcome:% = report.outcome, reason = report.reason; "GPU repair ended");
                    }
                    self.gpu_monitor.set_last_repair(report);
                }
                None => self.gpu_monitor.set_last_repair(None),
            }
            if assignments
                .wait_for(|assignment| order_of(assignment) != order.as_ref())
                .await
                .is_err()
            {
                return;
            }
        }
    }

    /// Carries out an order, or returns its earlier result. Returns `None` if the order was
    /// withdrawn.
    async fn handle_order(
        &self,
        order: &GpuRepairOrder,
        assignments: &mut watch::Receiver<Option<AgentAssignment>>,
    ) -> Option<GpuRepairReport> {
        let health = self.gpu_monitor.health();
        let last = match self.journal.last_entry() {
            Ok(last) => last,
            // If it is unknown which order was begun last, none may begin.
            Err(error) => {
                return Some(order_report(
                    order,
                    GpuRepairOutcome::Failed,
                    format!("{error:#}"),
                ));
            }
        };
        match decide(order, last.as_ref(), health.mode, &health.boot, wall_ms()) {
            RepairOrderNextStep::Report(outcome, reason) => {
                Some(order_report(order, outcome, reason))
            }
            RepairOrderNextStep::CheckAfterRestart => {
                Some(self.finish_repair(order, self.verify_after_reboot(order).await))
            }
            RepairOrderNextStep::WaitForHelper => Some(self.wait_for_helper(order).await),
            RepairOrderNextStep::Execute => {
                // Check this first, so that workers are not moved away for nothing.
                if let Err(why) = self.check_helper_allows(order.action).await {
                    self.gpu_monitor.begin_repair(order);
                    return Some(order_report(
                        order,
                        GpuRepairOutcome::Failed,
                        self.fail_all_gpus(order, why),
                    ));
                }
                let withdrawn =
                    assignments.wait_for(|assignment| order_of(assignment) != Some(order));
                let time_left = Duration::from_millis(order.begin_by_ms.saturating_sub(wall_ms()));
                tokio::select! {
                    emptied = timeout(time_left, self.until_no_worker_ready()) => if emptied.is_err() {
                        return Some(order_report(order, GpuRepairOutcome::Failed, "its workers could not be moved elsewhere in time".into()));
                    },
                    _ = withdrawn => return None,
                }
                Some(self.pause_workers_and_repair(order).await)
            }
        }
    }

    /// Waits until the repair helper has finished, then reports the outcome as unknown. Until then
    /// no worker may open a GPU, and the order stays open, so that no other repair exceeds the
    /// budget.
    async fn wait_for_helper(&self, order: &GpuRepairOrder) -> GpuRepairReport {
        let why = "the agent was restarted during the repair".to_owned();
        if helper::check_socket(&self.helper_socket).is_ok() {
            // If a worker does not end in time, it at least opens no GPU again.
            let _ = self.workers.pause(REPAIR_WORKER_STOP_TIMEOUT).await;
            if let Err(reason) = helper::send_request(&self.helper_socket, "idle").await {
                log::warn!(order = order.id, reason; "it is unknown whether the repair still runs");
            }
            self.workers.resume();
        }
        order_report(order, GpuRepairOutcome::Unknown, why)
    }

    /// Fails if the repair helper is not available or would refuse.
    async fn check_helper_allows(&self, action: GpuRepairAction) -> Result<(), String> {
        helper::check_socket(&self.helper_socket)?;
        match action {
            GpuRepairAction::Reset => Ok(()),
            GpuRepairAction::Restart => {
                helper::send_request(&self.helper_socket, "may-reboot").await
            }
        }
    }

    /// Waits until no worker is ready for jobs.
    async fn until_no_worker_ready(&self) {
        let mut changes = self.workers.changes();
        while self.workers.has_ready_worker() {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn pause_workers_and_repair(&self, order: &GpuRepairOrder) -> GpuRepairReport {
        let is_uncordoned = |gpu: &&GpuId| {
            self.gpu_state(gpu)
                .is_some_and(|state| state != GpuState::Cordoned)
        };
        if let Some(gpu) = order.gpus.iter().find(is_uncordoned) {
            return order_report(
                order,
                GpuRepairOutcome::Failed,
                format!("GPU {gpu} is no longer cordoned"),
            );
        }
        let repair_report = match (
            self.workers.pause(REPAIR_WORKER_STOP_TIMEOUT).await,
            order.action,
        ) {
            (Err(stuck_workers), GpuRepairAction::Reset) => {
                let stuck_workers: Vec<&str> =
                    stuck_workers.iter().map(|worker| worker.as_str()).collect();
                let stuck_workers = stuck_workers.join(", ");
                let why = format!(
                    "{stuck_workers} cannot be ended (its process may hang in the driver): restart the server"
                );
                order_report(order, GpuRepairOutcome::Failed, why)
            }
            // A restart also ends workers that hang.
            _ => self.repair(order).await,
        };
        self.workers.resume();
        repair_report
    }

    /// Records the beginning of a repair, carries it out, and records its result.
    async fn repair(&self, order: &GpuRepairOrder) -> GpuRepairReport {
        if wall_ms() >= order.begin_by_ms {
            return order_report(
                order,
                GpuRepairOutcome::Failed,
                "its workers did not end in time".into(),
            );
        }
        if let Err(error) = self
            .journal
            .record_start(order.id, &self.gpu_monitor.health().boot)
        {
            return order_report(order, GpuRepairOutcome::Failed, format!("{error:#}"));
        }
        log::warn!(order = order.id, action:% = order.action, gpus = order.gpus.len(); "GPU repair started");
        self.gpu_monitor.begin_repair(order);
        let result = match order.action {
            GpuRepairAction::Reset => self.reset_gpus(order).await,
            GpuRepairAction::Restart => self.reboot_server(order).await,
        };
        self.finish_repair(order, result)
    }

    fn finish_repair(
        &self,
        order: &GpuRepairOrder,
        (outcome, reason): (GpuRepairOutcome, String),
    ) -> GpuRepairReport {
        if let Err(error) =
            self.journal
                .record_end(order.id, &self.gpu_monitor.health().boot, outcome, &reason)
        {
            log::error!(order = order.id, reason = format!("{error:#}"); "cannot save the result of a GPU repair");
        }
        order_report(order, outcome, reason)
    }

    /// Resets GPUs, and checks each one when the monitoring threads read them again.
    async fn reset_gpus(&self, order: &GpuRepairOrder) -> (GpuRepairOutcome, String) {
        let resets = self.request_resets(&order.gpus).await;
        let reopened = self.gpu_monitor.reopen_nvml().await;
        let results = order.gpus.iter().zip(resets).map(|(gpu, reset)| {
            let reopened = reopened.clone();
            async move {
                let outcome = match reset.and(reopened) {
                    Ok(()) => self.verify_gpu(gpu).await,
                    Err(why) => GpuRepairResult::Failed(why),
                };
                self.gpu_monitor.end_repair(gpu, outcome.clone());
                outcome
            }
        });
        combine_results(order, join_all(results).await)
    }

    /// Asks the repair helper to free and reset each GPU. Returns the result for each.
    async fn request_resets(&self, gpus: &[GpuId]) -> Vec<Result<(), String>> {
        let too_slow = || {
            Err(format!(
                "it took longer than {} s",
                REPAIR_HELPER_TOTAL_TIMEOUT.as_secs()
            ))
        };
        let mut results = vec![too_slow(); gpus.len()];
        let requests = async {
            if let Err(why) = self.gpu_monitor.release_nvml().await {
                results.fill(Err(why));
                return;
            }
            // First free every GPU, then reset those that are free.
            for (gpu, result) in gpus.iter().zip(&mut results) {
                *result = self.call_helper("release", gpu).await;
            }
            for (gpu, result) in gpus.iter().zip(&mut results) {
                if result.is_ok() {
                    *result = self.call_helper("reset", gpu).await;
                }
            }
        };
        if timeout(REPAIR_HELPER_TOTAL_TIMEOUT, requests)
            .await
            .is_err()
        {
            // After a timeout it is unknown which GPUs were reset.
            return vec![too_slow(); gpus.len()];
        }
        results
    }

    async fn call_helper(&self, verb: &str, gpu: &GpuId) -> Result<(), String> {
        helper::send_request(
            &self.helper_socket,
            &format!("{verb} {}", helper::driver_uuid(gpu)),
        )
        .await
    }

    /// Checks whether a GPU is healthy: first its readings, then a known-answer test.
    async fn verify_gpu(&self, gpu: &GpuId) -> GpuRepairResult {
        if let Err(why) = self.gpu_monitor.wait_until_clean(gpu).await {
            return GpuRepairResult::Failed(why);
        }
        let health = self.gpu_monitor.health();
        let Some(cuda) = health
            .gpus
            .iter()
            .find(|status| status.id == *gpu)
            .and_then(|status| status.cuda)
        else {
            return GpuRepairResult::Repaired;
        };
        match probe::probe_device(&self.probe_program, ComputeDevice::Cuda(cuda)).await {
            DeviceProbeResult::Passed => GpuRepairResult::Repaired,
            DeviceProbeResult::Skipped(reason) => {
                log::info!(gpu:%, reason; "a GPU cannot be tested with known answers");
                GpuRepairResult::Repaired
            }
            DeviceProbeResult::WrongResult(why) => GpuRepairResult::WrongResult(why),
            DeviceProbeResult::Unresponsive(why) => GpuRepairResult::Failed(why),
        }
    }

    /// Requests a restart of the server, which ends this process.
    async fn reboot_server(&self, order: &GpuRepairOrder) -> (GpuRepairOutcome, String) {
        let why = match timeout(
            REPAIR_HELPER_TOTAL_TIMEOUT,
            helper::send_request(&self.helper_socket, "reboot"),
        )
        .await
        {
            Ok(Ok(())) => {
                tokio::time::sleep(HOST_REBOOT_SHUTDOWN_TIMEOUT).await;
                format!(
                    "the server has not restarted within {} s",
                    HOST_REBOOT_SHUTDOWN_TIMEOUT.as_secs()
                )
            }
            Ok(Err(why)) => why,
            Err(_) => format!(
                "it took longer than {} s",
                REPAIR_HELPER_TOTAL_TIMEOUT.as_secs()
            ),
        };
        (GpuRepairOutcome::Failed, self.fail_all_gpus(order, why))
    }

    fn fail_all_gpus(&self, order: &GpuRepairOrder, why: String) -> String {
        order.gpus.iter().for_each(|gpu| {
            self.gpu_monitor
                .end_repair(gpu, GpuRepairResult::Failed(why.clone()))
        });
        why
    }

    /// Checks the GPUs after a restart of the server.
    async fn verify_after_reboot(&self, order: &GpuRepairOrder) -> (GpuRepairOutcome, String) {
        if let Err(why) = self.gpu_monitor.wait_until_read().await {
            return (GpuRepairOutcome::Failed, why);
        }
        let check = |gpu| async move {
            match self.gpu_state(gpu) {
                None => GpuRepairResult::Failed("it is missing after the restart".into()),
                Some(state) if state.work_share_percent() == 0 => {
                    GpuRepairResult::Failed(format!("it is {state} after the restart"))
                }
                Some(_) => self.verify_gpu(gpu).await,
            }
        };
        let results = join_all(order.gpus.iter().map(check)).await;
        for (gpu, result) in order.gpus.iter().zip(&results) {
            match result {
                GpuRepairResult::WrongResult(_) => self.gpu_monitor.end_repair(gpu, result.clone()),
                // Its good readings have already brought it back, but it has failed its test.
                GpuRepairResult::Failed(why)
                    if self
                        .gpu_state(gpu)
                        .is_some_and(|state| state.work_share_percent() > 0) =>
                {
                    self.gpu_monitor.record_probe_failure(gpu, why)
                }
                GpuRepairResult::Failed(_) | GpuRepairResult::Repaired => {}
            }
        }
        combine_results(order, results)
    }

    fn gpu_state(&self, gpu: &GpuId) -> Option<GpuState> {
        self.gpu_monitor
            .health()
            .gpus
            .iter()
            .find(|status| status.id == *gpu)
            .map(|status| status.state)
    }
}

fn order_of(assignment: &Option<AgentAssignment>) -> Option<&GpuRepairOrder> {
    assignment.as_ref()?.order.as_ref()
}

fn current_order(assignments: &watch::Receiver<Option<AgentAssignment>>) -> Option<GpuRepairOrder> {
    order_of(&assignments.borrow()).cloned()
}

fn order_report(
    order: &GpuRepairOrder,
    outcome: GpuRepairOutcome,
    reason: String,
) -> GpuRepairReport {
    GpuRepairReport {
        id: order.id,
        outcome,
        reason,
    }
}

/// Returns the worst outcome among an order's GPUs, with the reasons. Pure.
fn combine_results(
    order: &GpuRepairOrder,
    results: Vec<GpuRepairResult>,
) -> (GpuRepairOutcome, String) {
    let mut outcome = GpuRepairOutcome::Done;
    let mut reasons = Vec::new();
    for (gpu, result) in order.gpus.iter().zip(results) {
        let why = match result {
            GpuRepairResult::Repaired => continue,
            GpuRepairResult::Failed(why) => {
                outcome = if outcome == GpuRepairOutcome::Wrong {
                    outcome
                } else {
                    GpuRepairOutcome::Failed
                };
                why
            }
            GpuRepairResult::WrongResult(why) => {
                outcome = GpuRepairOutcome::Wrong;
                why
            }
        };
        reasons.push(format!("{gpu}: {why}"));
    }
    (outcome, reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(id: u64) -> GpuRepairOrder {
        let gpus = vec!["gpu-1".parse().unwrap(), "gpu-2".parse().unwrap()];
        GpuRepairOrder {
            id,
            action: GpuRepairAction::Reset,
            gpus,
            begin_by_ms: 1_000,
        }
    }

    /// Returns the decision about order 7, given the last order: its id, the server's boot at the
    /// time, and its outcome if it ended.
    fn check(
        last: Option<(u64, &str, Option<GpuRepairOutcome>)>,
        mode: UnhealthyGpuPolicy,
        now_ms: u64,
    ) -> String {
        let last = last.map(|(id, boot, outcome)| {
            let ended = outcome.map(|outcome| (outcome, "so it was".to_owned()));
            RepairJournalEntry {
                id,
                boot: boot.into(),
                ended,
            }
        });
        match decide(&order(7), last.as_ref(), mode, "b2", now_ms) {
            RepairOrderNextStep::Execute => "carry out".into(),
            RepairOrderNextStep::CheckAfterRestart => "look".into(),
            RepairOrderNextStep::WaitForHelper => "wait".into(),
            RepairOrderNextStep::Report(outcome, reason) => format!("{outcome}: {reason}"),
        }
    }

    #[test]
    fn a_repair_never_begins_twice() {
        let act = |last| check(last, UnhealthyGpuPolicy::Act, 0);
        assert_eq!(act(None), "carry out");
        assert_eq!(act(Some((6, "b2", None))), "carry out");
        assert_eq!(
            act(Some((7, "b2", None))),
            "wait",
            "the process that began it has ended"
        );
        assert_eq!(
            act(Some((7, "b1", None))),
            "look",
            "a restart of the server resets its GPUs, too"
        );
        assert_eq!(
            act(Some((7, "b2", Some(GpuRepairOutcome::Done)))),
            "done: so it was"
        );
        assert_eq!(
            act(Some((8, "b2", Some(GpuRepairOutcome::Done)))),
            "unknown: a later order has already begun"
        );
    }

    #[test]
    fn no_repair_begins_without_permission_or_too_late() {
        for mode in [UnhealthyGpuPolicy::Observe, UnhealthyGpuPolicy::Advise] {
            assert_eq!(
                check(None, mode, 0),
                "failed: the agent may not act (gpu.mode)"
            );
        }
        assert_eq!(
            check(None, UnhealthyGpuPolicy::Act, 1_000),
            "failed: it could not begin in time"
        );
        // The result of an earlier repair is reported at any time.
        assert_eq!(
            check(
                Some((7, "b2", Some(GpuRepairOutcome::Failed))),
                UnhealthyGpuPolicy::Advise,
                9_000
            ),
            "failed: so it was"
        );
    }

    #[test]
    fn an_order_has_the_worst_outcome_of_its_gpus() {
        let no = || GpuRepairResult::Failed("in use".into());
        let wrong = || GpuRepairResult::WrongResult("5 for 4".into());
        assert_eq!(
            combine_results(
                &order(1),
                vec![GpuRepairResult::Repaired, GpuRepairResult::Repaired]
            ),
            (GpuRepairOutcome::Done, String::new())
        );
        assert_eq!(
            combine_results(&order(1), vec![GpuRepairResult::Repaired, no()]),
            (GpuRepairOutcome::Failed, "gpu-2: in use".into())
        );
        let both = "gpu-1: 5 for 4; gpu-2: in use";
        assert_eq!(
            combine_results(&order(1), vec![wrong(), no()]),
            (GpuRepairOutcome::Wrong, both.into())
        );
    }
}
