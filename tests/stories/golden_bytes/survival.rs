//! The commands and rows about whether a site could carry on alone.

use izar_common::id::Hash;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::histories::BackupLineageCommand;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn commands() -> [Command; 3] {
    [
        Command::Sites(PartnerSiteCommand::AcceptLack {
            lack: "east/kms/ward".into(),
            accepted: true,
        }),
        Command::Sites(PartnerSiteCommand::AwaitLacks {
            life: SiteLife(1),
            lacks: ["east/kms/ward".to_owned()].into(),
        }),
        Command::History(BackupLineageCommand::NoteWeights([Hash([7; 32])].into())),
    ]
}

/// The rows of an accepted lack, a warm-up, a previous revision, and the weights in a backup.
pub fn rows() -> Vec<EncodedRow> {
    let mut newer = fixture::manifest();
    newer.context += 1;
    let mut changed = fixture::deployment(1);
    changed.revision = newer.revision();
    let mut state = ReplicatedState::new(name("east"));
    let before = vec![
        Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![name("c1")],
        },
        Command::RegisterModel(fixture::manifest()),
        Command::RegisterModel(newer),
        Command::Deploy(fixture::deployment(1)),
    ];
    fixture::apply(&mut state, before);
    let known: Vec<_> = state.rows().map(|row| row.key).collect();

    let mut all = vec![
        Command::Deploy(changed),
        Command::Sites(PartnerSiteCommand::Pair {
            partner: name("west"),
            life: SiteLife(1),
        }),
    ];
    all.extend(commands());
    fixture::apply(&mut state, all);
    state
        .rows()
        .filter(|row| !known.contains(&row.key))
        .collect()
}
