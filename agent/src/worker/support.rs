//! Collects an agent's part of a support bundle.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use izar_common::wire::logs::{Collected, REPORT_BYTES, WORKERS, WorkerLines};

use super::Workers;

impl Workers {
    pub fn collect(&self, with_engine_output: bool) -> Collected {
        let options = &self.inner.options;
        let kernel_report = read_report(&options.kernel_report)
            .map_err(|error| format!("{}: {error}", options.kernel_report.display()));

        let slots = self.inner.slots();
        let mut running: Vec<_> = slots.running.values().map(|slot| &slot.replica).collect();
        running.sort_by_cached_key(|replica| replica.report().restarts == 0);
        let running = running.iter().map(|one| (&one.spec.worker, &one.tail));
        let removed = slots.removed.iter().map(|(worker, tail)| (worker, tail));
        let mut tails = removed.chain(running);
        let workers = tails
            .by_ref()
            .take(WORKERS)
            .map(|(worker, tail)| WorkerLines {
                worker: worker.clone(),
                lines: match with_engine_output {
                    true => tail.lines(),
                    false => tail.shareable_lines(),
                },
            });
        Collected {
            workers: workers.collect(),
            more_workers: tails.count() as u32,
            kernel_report,
        }
    }
}

fn read_report(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(REPORT_BYTES as u64)
        .read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
