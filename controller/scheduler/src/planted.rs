//! Bugs that `tests/simulate-serving --bug` switches on, to show that the simulation's checks find them.
//!
//! Without the feature `planted`, [`PlantedBug::is_planted`] is the constant `false`, so no program contains them.

use std::sync::OnceLock;

/// A mistake that an earlier version had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A request is routed no matter how many workers it has crashed.
    ForgetsCrashes,
    /// A suspect may run on the last ready replica.
    SparesNoReplica,
    /// A worker that fails or is slow is never ejected.
    IgnoresResults,
    /// A worker that keeps failing is never moved, and scaling waits for it.
    StaysOnBrokenServer,
    /// An estimate is a plain average, which a rare probe corrects a little.
    RemembersStall,
    /// A worker's speed is judged while it reads a long prompt, and only against its peers.
    TakesBusyForSlow,
}

static PLANTED_BUG: OnceLock<PlantedBug> = OnceLock::new();

/// Switches a bug on for the rest of the process.
pub fn plant(bug: PlantedBug) {
    PLANTED_BUG.set(bug).expect("one bug is planted");
}

impl PlantedBug {
    #[inline(always)]
    pub fn is_planted(self) -> bool {
        cfg!(feature = "planted") && PLANTED_BUG.get() == Some(&self)
    }
}
