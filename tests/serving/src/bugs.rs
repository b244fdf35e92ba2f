//! The bugs that `--bug` plants. A release of Izar had each of them.

use std::fmt;

use clap::ValueEnum;
use izar_scheduler::planted::{self, PlantedBug as Switch};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    ForgetsCrashes,
    SparesNoReplica,
    /// Errors are passed on without a probe
    DeadEngineStaysReady,
    IgnoresResults,
    StaysOnBrokenServer,
    RemembersStall,
    /// A worker's speed is judged beside a long prompt, and only against its peers
    TakesBusyForSlow,
    /// Only output counts as progress, for the controller and for an external worker
    TakesReadingForSilence,
    /// A job that waits at its worker stays there, and times out
    TakesWaitingForFailure,
    /// A likely suspect runs alone until its answer ends
    IsolatesWholeAnswers,
    /// A running answer waits for its crashed replica, however long that loads
    AnswersWaitForLoad,
    /// A job stops 30 s after its first controller has left, although another reads it
    CutsResumedJobs,
    /// A controller that stops cancels its jobs
    StoppingCancelsJobs,
    /// An agent drops the tokens of a cancelled job
    ForgetsCancelledTokens,
    /// Reports wait behind tokens, and only they show that an agent is alive
    TakesBusyAgentForDead,
}

impl Bug {
    pub fn plant(self) -> anyhow::Result<()> {
        let switch = match self {
            Self::ForgetsCrashes => Switch::ForgetsCrashes,
            Self::SparesNoReplica => Switch::SparesNoReplica,
            Self::IgnoresResults => Switch::IgnoresResults,
            Self::StaysOnBrokenServer => Switch::StaysOnBrokenServer,
            Self::RemembersStall => Switch::RemembersStall,
            Self::TakesBusyForSlow => Switch::TakesBusyForSlow,
            // The simulated parts plant these themselves, where they call `World::has_bug`.
            Self::DeadEngineStaysReady
            | Self::TakesReadingForSilence
            | Self::TakesWaitingForFailure
            | Self::IsolatesWholeAnswers
            | Self::AnswersWaitForLoad
            | Self::CutsResumedJobs
            | Self::StoppingCancelsJobs
            | Self::ForgetsCancelledTokens
            | Self::TakesBusyAgentForDead => return Ok(()),
        };
        planted::plant(switch);
        anyhow::ensure!(
            switch.is_planted(),
            "{self} needs the feature `planted`; run tests/simulate-serving"
        );
        Ok(())
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("none is skipped");
        f.write_str(value.get_name())
    }
}
