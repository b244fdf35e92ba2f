//! Bugs that tests plant, one at a time, to show that the simulation finds them. Outside of unit tests
//! and without the feature `planted`, `is_planted` is the constant `false`.

macro_rules! bugs {
    ($($bug:ident,)* ; $($system_bug:ident,)*) => {
        /// A plausible mistake in replication.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum PlantedSiteBug { $($bug,)* $($system_bug,)* }

        #[cfg(test)]
        pub const ALL: &[PlantedSiteBug] = &[$(PlantedSiteBug::$bug,)*];
    };
}

bugs! {
    LifeSurvivesRestore,
    PositionSharedByLives,
    OldLifeAccepted,
    TombstoneDropped,
    KeyMergedWhole,
    RetiredSecretReturns,
    UnchangedFieldsStamped,
    VersionFromClock,
    MergedVersionIgnored,
    ErasedTurnAccepted,
    WipedCopyAccepted,
    OrphanDropped,
    UnreadTextForgotten,
    RestoredSiteServes,
    RestoredSiteKeepsShare,
    GivenRightsKept,
    LostShareTakenUnrecorded,
    ReturningSiteKeepsShare,
    RecoveryWaitsForMidnight,
    RecordsCopiedTwice,
    TrailOvertakesRows,
    LagResetEarly,
    GuardNotShared,
    ExpectedPartnerLimits,
    YoungerSiteWins,
    YoungerSiteAddsRules,
    YoungerSiteWipes,
    OwnRevocationsIgnored,
    RevocationsIgnoreSite,
    // Only the simulation of the whole system has the disks that show these.
    ;
    EndedLivesNotReturned,
}

#[cfg(test)]
thread_local! {
    pub static PLANTED_SITE_BUG: std::cell::Cell<Option<PlantedSiteBug>> = const { std::cell::Cell::new(None) };
}

#[cfg(all(feature = "planted", not(test)))]
static PLANTED_IN_PROCESS: std::sync::OnceLock<PlantedSiteBug> = std::sync::OnceLock::new();

impl PlantedSiteBug {
    /// Switches it on for the rest of the process, for `tests/simulate --bug`.
    #[cfg(all(feature = "planted", not(test)))]
    pub fn plant(self) {
        PLANTED_IN_PROCESS.set(self).expect("one bug is planted");
    }

    #[cfg(all(feature = "planted", not(test)))]
    pub fn is_planted(self) -> bool {
        PLANTED_IN_PROCESS.get() == Some(&self)
    }

    #[cfg(test)]
    pub fn is_planted(self) -> bool {
        PLANTED_SITE_BUG.get() == Some(self)
    }

    #[cfg(not(any(feature = "planted", test)))]
    pub const fn is_planted(self) -> bool {
        false
    }
}
