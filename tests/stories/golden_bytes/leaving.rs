//! The commands and rows of planned stops, recovery points and retirements.

use izar_common::wire::Extensible;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::partner::leaves::{SiteHandOver, SiteLeave, SiteLeavePhase};
use izar_state::sites::leave::SiteLeaveStep;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::{ReplicatedState, audit, fixture};

use super::samples::name;
use super::sites::{pairing, shipment};

/// Each with the name of its golden file.
pub fn commands() -> [(&'static str, Command); 9] {
    let number = 300;
    let step = PartnerSiteCommand::Leave;
    let advance = SiteLeaveStep::Advance {
        number,
        from: SiteLeavePhase::Closed,
    };
    let idle = SiteLeaveStep::NoteIdle {
        number,
        node: name("c1"),
    };
    let start = SiteLeaveStep::NoteStart {
        number,
        node: name("c1"),
        members: 3,
    };
    let leave = SiteSharedRow::Leave(Extensible(SiteLeave {
        site: name("west"),
        life: SiteLife(2),
        number,
        phase: SiteLeavePhase::Away,
        grace_s: 5,
        hand_over: Some(SiteHandOver {
            from_ms: 1 << 40,
            last_record: 301,
        }),
    }));
    let merge = shipment(vec![leave], audit::compress_frames(&[]));
    [
        ("leave-begin", step(SiteLeaveStep::Begin { grace_s: 5 })),
        ("leave-advance", step(advance)),
        ("leave-idle", step(idle)),
        ("leave-start", step(start)),
        ("leave-return", step(SiteLeaveStep::Return)),
        ("merge-leave", PartnerSiteCommand::Merge(merge)),
        ("note-complete", PartnerSiteCommand::NoteComplete(1 << 40)),
        ("retire", PartnerSiteCommand::Retire(name("west"))),
        ("note-retired", PartnerSiteCommand::NoteRetired),
    ]
    .map(|(label, command)| (label, Command::Sites(command)))
}

/// The rows of a state whose partner has left, and was then retired.
pub fn rows() -> Vec<EncodedRow> {
    let level = Command::ReportProgram {
        program: ProgramVersion::current(),
        members: vec![name("c1")],
    };
    let mut all = vec![level];
    all.extend(pairing().map(Command::Sites));
    all.extend(commands().map(|(_, command)| command));
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, all);
    state.rows().collect()
}
