//! Bugs that `tests/simulate --bug` switches on, to show that the simulation's checks find them.
//!
//! Without the feature `planted`, [`PlantedBug::is_planted`] is the constant `false`, so no program contains them.

/// A plausible mistake, or one that an earlier version had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// Entries are acknowledged before they are written to the log.
    AcknowledgesBeforeSync,
    /// A member without data starts at once, instead of copying the state first.
    StartsAfterLostDisk,
    /// A member ignores all evidence that it has forgotten its promises.
    IgnoresOldCopy,
    /// The site's date follows the leader's clock, whatever that shows.
    TrustsLeadersClock,
    /// A change does not check its key when it is committed.
    SkipsKeyAtCommit,
    /// A read does not wait until the committed entries are applied.
    ReadsBeforeApply,
    /// A batch that was sent twice takes effect twice.
    RepeatsBatches,
    /// An erased text stays in its file.
    KeepsErasedText,
    /// A purge leaves the log's file as it is.
    SkipsPurge,
    /// A restored site does not repeat the erasures that followed its backup.
    SkipsErasuresAfterRestore,
    /// Replacing the master key leaves texts under the old one.
    SkipsResealing,
    /// A shipment that the other site has not answered counts as delivered.
    ForgetsLostShipment,
    /// A leader that cannot do its work keeps leading.
    UnfitLeaderStays,
}

#[cfg(feature = "planted")]
static PLANTED_BUGS: std::sync::OnceLock<&[PlantedBug]> = std::sync::OnceLock::new();

/// Switches these bugs on for the rest of the process.
#[cfg(feature = "planted")]
pub fn plant(bugs: &'static [PlantedBug]) {
    PLANTED_BUGS.set(bugs).expect("bugs are planted once");
}

impl PlantedBug {
    #[cfg(feature = "planted")]
    pub fn is_planted(self) -> bool {
        PLANTED_BUGS.get().is_some_and(|bugs| bugs.contains(&self))
    }

    #[cfg(not(feature = "planted"))]
    #[inline(always)]
    pub const fn is_planted(self) -> bool {
        false
    }
}
