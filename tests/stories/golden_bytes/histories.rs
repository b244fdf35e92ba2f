//! The commands and rows that tell histories apart.

use izar_common::wire::level;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::histories::{BackupLineageCommand, BackupLineageId};
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::sites::{self, SiteLife};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn commands() -> [Command; 4] {
    [
        Command::History(BackupLineageCommand::BeginBackup {
            new_id: BackupLineageId(1 << 60),
            seen: 300,
        }),
        Command::History(BackupLineageCommand::NoteForeign(300)),
        Command::Sites(sites::PartnerSiteCommand::NoteRival(SiteLife(300))),
        Command::Sites(sites::PartnerSiteCommand::TakeBack(SiteLife(2))),
    ]
}

/// The rows of a state with an ancestor, foreign backups, a rival and displaced lives.
pub fn rows() -> Vec<EncodedRow> {
    let meet = |was, life| {
        let first_met = None;
        Command::Sites(sites::PartnerSiteCommand::Meet {
            was,
            life,
            first_met,
        })
    };
    let mut all = vec![
        Command::ReportProgram {
            program: ProgramVersion {
                level: level::FEATURE_LEVEL_3,
                ..ProgramVersion::current()
            },
            members: vec![name("c1")],
        },
        Command::Sites(sites::PartnerSiteCommand::Pair {
            partner: name("west"),
            life: SiteLife(1),
        }),
        meet(None, SiteLife(2)),
        meet(Some(SiteLife(2)), SiteLife(3)),
        Command::History(BackupLineageCommand::BeginBackup {
            new_id: BackupLineageId(7),
            seen: 0,
        }),
    ];
    all.extend(commands());
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, all);
    state.rows().collect()
}
