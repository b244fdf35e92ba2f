//! The bugs that `--bug` plants. A missing sync is planted in the disk, which then ignores that call. The
//! others are switches in Izar's code (`izar_common::planted_bugs` and `izar_state::partner::bugs`), which need
//! the feature `planted`.

use std::fmt;

use clap::ValueEnum;
use izar_common::planted_bugs::PlantedBug as Switch;
use izar_state::partner::bugs::PlantedSiteBug;

use crate::faults::Fault;
use crate::kernel;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    LogNotSynced,
    TextsNotSynced,
    TrailNotSynced,
    FolderNotSynced,
    AcknowledgesBeforeSync,
    VotesAfterLostDisk,
    IgnoresOldCopy,
    TrustsLeadersClock,
    SkipsKeyAtCommit,
    ReadsBeforeApply,
    RepeatsBatches,
    KeepsErasedText,
    SkipsPurge,
    SkipsErasuresAfterRestore,
    SkipsResealing,
    ForgetsLostShipment,
    UnfitLeaderStays,
    EndedLivesNotReturned,
    RecoveryWaitsForMidnight,
    ReturningSiteKeepsShare,
    YoungerSiteWins,
}

/// Where a bug is planted.
enum Place {
    /// Syncs have no effect on the paths that this picks.
    Disk(fn(&str) -> bool),
    Code(&'static [Switch]),
    Sites(PlantedSiteBug),
}

impl Bug {
    pub fn print_all() {
        Self::value_variants()
            .iter()
            .for_each(|bug| println!("{bug}"));
    }

    pub fn can_be_planted(self) -> bool {
        cfg!(feature = "planted") || matches!(self.place(), Place::Disk(_))
    }

    pub fn plant(self) {
        match self.place() {
            Place::Disk(picks) => kernel::with(|kernel| kernel.ignores_sync = picks),
            #[cfg(feature = "planted")]
            Place::Code(switches) => izar_common::planted_bugs::plant(switches),
            #[cfg(not(feature = "planted"))]
            Place::Code(switches) => panic!("{switches:?} needs the feature `planted`"),
            #[cfg(feature = "planted")]
            Place::Sites(bug) => bug.plant(),
            #[cfg(not(feature = "planted"))]
            Place::Sites(bug) => panic!("{bug:?} needs the feature `planted`"),
        }
    }

    /// Whether a fault would reveal another bug than the one that is meant.
    pub fn excludes(self, fault: Fault) -> bool {
        (self, fault) == (Self::VotesAfterLostDisk, Fault::OldCopy)
    }

    fn place(self) -> Place {
        match self {
            Self::LogNotSynced => Place::Disk(|path| path.contains("/raft.")),
            Self::TextsNotSynced => Place::Disk(|path| path.ends_with(".texts")),
            Self::TrailNotSynced => Place::Disk(|path| path.ends_with(".audit")),
            Self::FolderNotSynced => Place::Disk(|path| path.ends_with("/texts/.")),
            Self::AcknowledgesBeforeSync => Place::Code(&[Switch::AcknowledgesBeforeSync]),
            // The defence against old copies would also catch an empty one.
            Self::VotesAfterLostDisk => {
                Place::Code(&[Switch::StartsAfterLostDisk, Switch::IgnoresOldCopy])
            }
            Self::IgnoresOldCopy => Place::Code(&[Switch::IgnoresOldCopy]),
            Self::TrustsLeadersClock => Place::Code(&[Switch::TrustsLeadersClock]),
            Self::SkipsKeyAtCommit => Place::Code(&[Switch::SkipsKeyAtCommit]),
            Self::ReadsBeforeApply => Place::Code(&[Switch::ReadsBeforeApply]),
            Self::RepeatsBatches => Place::Code(&[Switch::RepeatsBatches]),
            Self::KeepsErasedText => Place::Code(&[Switch::KeepsErasedText]),
            Self::SkipsPurge => Place::Code(&[Switch::SkipsPurge]),
            Self::SkipsErasuresAfterRestore => Place::Code(&[Switch::SkipsErasuresAfterRestore]),
            Self::SkipsResealing => Place::Code(&[Switch::SkipsResealing]),
            Self::ForgetsLostShipment => Place::Code(&[Switch::ForgetsLostShipment]),
            Self::UnfitLeaderStays => Place::Code(&[Switch::UnfitLeaderStays]),
            Self::EndedLivesNotReturned => Place::Sites(PlantedSiteBug::EndedLivesNotReturned),
            Self::RecoveryWaitsForMidnight => {
                Place::Sites(PlantedSiteBug::RecoveryWaitsForMidnight)
            }
            Self::ReturningSiteKeepsShare => Place::Sites(PlantedSiteBug::ReturningSiteKeepsShare),
            Self::YoungerSiteWins => Place::Sites(PlantedSiteBug::YoungerSiteWins),
        }
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            self.to_possible_value()
                .expect("none is skipped")
                .get_name(),
        )
    }
}
