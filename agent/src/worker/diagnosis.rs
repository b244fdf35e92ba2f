//! Decides from probes whether a failed job was a bad request, or its worker is broken. Pure.
//!
//! The job waits for the answer. If it has broken the worker, it must not go on to break the next one.

use std::time::Duration;

/// The pause after each failed probe. The second one lets a dying engine exit, and so tell its cause.
const PAUSES_MS: [u64; 5] = [100, 1_500, 2_000, 5_000, 10_000];

/// How long a worker that has jobs may take for a probe. Beyond that it is busy or hangs, which its silence tells.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The probes after a failed job.
#[derive(Debug, Default)]
pub struct Diagnosis {
    failures: usize,
}

/// What became of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// The worker answered it, or other jobs since the previous one.
    Answered,
    Failed,
    TimedOut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The worker works. Its failed jobs get their errors, and it takes new ones.
    Resume,
    /// Nothing changes.
    Repeat,
    /// It gets no new jobs.
    TakeOut,
    /// Its jobs go on elsewhere, as after a crash, and it needs a restart.
    GiveUp,
}

impl Diagnosis {
    pub fn after(&mut self, probe: Probe) -> Step {
        if probe == Probe::Answered || (probe == Probe::TimedOut && self.failures < 2) {
            return Step::Resume;
        }
        self.failures += 1;
        match self.failures {
            2 => Step::TakeOut,
            3 => Step::GiveUp,
            _ => Step::Repeat,
        }
    }

    /// The time until the next probe.
    pub fn pause(&self) -> Duration {
        Duration::from_millis(PAUSES_MS[self.failures.clamp(1, PAUSES_MS.len()) - 1])
    }
}

#[cfg(test)]
mod tests {
    use super::Probe::*;
    use super::Step::*;
    use super::*;

    fn steps<const N: usize>(probes: [Probe; N]) -> [Step; N] {
        let mut diagnosis = Diagnosis::default();
        probes.map(|probe| diagnosis.after(probe))
    }

    #[test]
    fn a_worker_that_answers_or_is_only_busy_stays() {
        assert_eq!(steps([Answered]), [Resume]);
        assert_eq!(steps([Failed, TimedOut]), [Repeat, Resume]);
    }

    #[test]
    fn a_broken_worker_returns_only_with_an_answer() {
        assert_eq!(
            steps([Failed, Failed, Failed, TimedOut, Answered]),
            [Repeat, TakeOut, GiveUp, Repeat, Resume]
        );
    }
}
