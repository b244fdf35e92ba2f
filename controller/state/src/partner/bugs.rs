//! Bugs that tests plant, one at a time, to show that the simulation finds them. Outside of unit tests,
//! `is_planted` is the constant `false`.

macro_rules! bugs {
    ($($bug:ident,)*) => {
        /// A plausible mistake in replication.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum PlantedSiteBug { $($bug,)* }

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
    LostShareTakenAtOnce,
    RecordsCopiedTwice,
    TrailOvertakesRows,
    LagResetEarly,
    GuardNotShared,
}

#[cfg(test)]
thread_local! {
    pub static PLANTED_SITE_BUG: std::cell::Cell<Option<PlantedSiteBug>> = const { std::cell::Cell::new(None) };
}

impl PlantedSiteBug {
    #[cfg(test)]
    pub fn is_planted(self) -> bool {
        PLANTED_SITE_BUG.get() == Some(self)
    }

    #[cfg(not(test))]
    pub const fn is_planted(self) -> bool {
        false
    }
}
