//! Decides from probes whether a failed job was a bad request, or its worker is broken. Pure.
//!
//! The failed job waits for the diagnosis. If it has broken the worker, it must not go on to break the next one.

use std::time::Duration;

/// The backoff after each failed probe. The second one lets a dying engine exit, which reveals the cause.
const WORKER_PROBE_BACKOFF_MS: [u64; 5] = [100, 1_500, 2_000, 5_000, 10_000];

/// How long a worker that has jobs may take for a probe. Beyond that it is busy or hangs, which the hang detector finds
/// out.
pub const WORKER_HEALTH_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the failed probes after a failed job.
#[derive(Debug, Default)]
pub struct FailedWorkerProbeCounter {
    failed_probes: usize,
}

/// The outcome of one probe of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerProbeOutcome {
    /// The worker answered it, or other jobs since the previous one.
    Answered,
    Failed,
    TimedOut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerDiagnosisAction {
    /// The worker works. Its failed jobs get their errors, and it takes new ones.
    Resume,
    /// Nothing changes, and the worker is probed again.
    ProbeAgain,
    /// The worker gets no new jobs.
    Suspend,
    /// The worker's jobs continue elsewhere, as after a crash, and it needs a restart.
    MarkBroken,
}

impl FailedWorkerProbeCounter {
    pub fn next_action(&mut self, outcome: WorkerProbeOutcome) -> WorkerDiagnosisAction {
        if outcome == WorkerProbeOutcome::Answered
            || (outcome == WorkerProbeOutcome::TimedOut && self.failed_probes < 2)
        {
            return WorkerDiagnosisAction::Resume;
        }
        self.failed_probes += 1;
        match self.failed_probes {
            2 => WorkerDiagnosisAction::Suspend,
            3 => WorkerDiagnosisAction::MarkBroken,
            _ => WorkerDiagnosisAction::ProbeAgain,
        }
    }

    /// The time until the next probe.
    pub fn backoff(&self) -> Duration {
        Duration::from_millis(
            WORKER_PROBE_BACKOFF_MS[self.failed_probes.clamp(1, WORKER_PROBE_BACKOFF_MS.len()) - 1],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::WorkerDiagnosisAction::*;
    use super::WorkerProbeOutcome::*;
    use super::*;

    fn steps<const N: usize>(probes: [WorkerProbeOutcome; N]) -> [WorkerDiagnosisAction; N] {
        let mut diagnosis = FailedWorkerProbeCounter::default();
        probes.map(|outcome| diagnosis.next_action(outcome))
    }

    #[test]
    fn a_worker_that_answers_or_is_only_busy_stays() {
        assert_eq!(steps([Answered]), [Resume]);
        assert_eq!(steps([Failed, TimedOut]), [ProbeAgain, Resume]);
    }

    #[test]
    fn a_broken_worker_returns_only_with_an_answer() {
        assert_eq!(
            steps([Failed, Failed, Failed, TimedOut, Answered]),
            [ProbeAgain, Suspend, MarkBroken, ProbeAgain, Resume]
        );
    }
}
