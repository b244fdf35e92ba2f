//! The bugs that `--bug` plants. Izar 0.3.0 had them all.

use std::fmt;

use clap::ValueEnum;
use izar_scheduler::planted::{self, PlantedBug as Switch};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    ForgetsCrashes,
    SparesNoReplica,
    DeadEngineStaysReady,
    IgnoresResults,
    StaysOnBrokenServer,
    RemembersStall,
}

impl Bug {
    pub fn plant(self) -> anyhow::Result<()> {
        let switch = match self {
            Self::ForgetsCrashes => Switch::ForgetsCrashes,
            Self::SparesNoReplica => Switch::SparesNoReplica,
            // The simulated replica then passes errors on without a probe.
            Self::DeadEngineStaysReady => return Ok(()),
            Self::IgnoresResults => Switch::IgnoresResults,
            Self::StaysOnBrokenServer => Switch::StaysOnBrokenServer,
            Self::RemembersStall => Switch::RemembersStall,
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
