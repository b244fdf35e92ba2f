//! Collects an agent's part of a support bundle.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use izar_common::wire::logs::{
    AgentSupportBundle, MAX_GPU_KERNEL_REPORT_BYTES, MAX_SUPPORT_BUNDLE_WORKERS, WorkerLogLines,
};

use super::WorkerSupervisor;

impl WorkerSupervisor {
    pub fn support_bundle(&self, with_engine_output: bool) -> AgentSupportBundle {
        let options = &self.shared.options;
        let kernel_report = read_kernel_report(&options.kernel_report)
            .map_err(|error| format!("{}: {error}", options.kernel_report.display()));

        let replicas = self.shared.replicas();
        let mut running: Vec<_> = replicas
            .running
            .values()
            .map(|entry| &entry.replica)
            .collect();
        running.sort_by_cached_key(|replica| replica.report().restarts == 0);
        let running = running
            .iter()
            .map(|replica| (&replica.spec.worker, &replica.log_tail));
        let removed = replicas
            .removed_logs
            .iter()
            .map(|(worker, tail)| (worker, tail));
        let mut tails = removed.chain(running);
        let workers = tails
            .by_ref()
            .take(MAX_SUPPORT_BUNDLE_WORKERS)
            .map(|(worker, tail)| WorkerLogLines {
                worker: worker.clone(),
                lines: if with_engine_output {
                    tail.lines()
                } else {
                    tail.shareable_lines()
                },
            });
        AgentSupportBundle {
            workers: workers.collect(),
            more_workers: tails.count() as u32,
            kernel_report,
        }
    }
}

fn read_kernel_report(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_GPU_KERNEL_REPORT_BYTES as u64)
        .read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
