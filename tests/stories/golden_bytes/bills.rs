//! The commands and rows of archived usage, display names and the last use of keys.

use izar_common::wire::Extensible;
use izar_state::access::tenants::DisplayNameOwner;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::turns::release::TurnTokenReservationRelease;
use izar_state::turns::usage::archive::MonthlyUsageSheet;
use izar_state::turns::usage::{CalendarDay, DailyUsageTally, UsageCounts};
use izar_state::{ReplicatedState, fixture};

use super::samples::{job, name};

pub fn set_display_name() -> Command {
    Command::SetDisplayName {
        of: DisplayNameOwner::Project(name("default"), name("default")),
        name: Some("心内科".into()),
    }
}

pub fn release_tokens() -> Command {
    Command::ReleaseTokens(Extensible(TurnTokenReservationRelease {
        turn: job().turn,
        closing: 7,
        most_tokens: 300,
    }))
}

pub fn shipment() -> Box<CrossSiteRowBatch> {
    let spent = UsageCounts {
        calls: 1,
        prompt_tokens: 300,
        completion_tokens: 3,
        reserved_tokens: 4,
    };
    let sheet = MonthlyUsageSheet::from(&DailyUsageTally {
        day: CalendarDay(20_261_124),
        tenant: name("bank"),
        project: name("desk"),
        key: name("k"),
        model: name("m"),
        life: SiteLife(7),
        version: 2,
        spent,
    });
    let rows = vec![
        SiteSharedRow::Sheet(sheet),
        SiteSharedRow::DroppedDays(CalendarDay(20_261_031)),
    ];
    super::sites::shipment(rows, izar_state::audit::compress_frames(&[]))
}

/// Rows that include a sheet, the gaps and a last use.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    let report = Command::ReportProgram {
        program: ProgramVersion::current(),
        members: vec![name("c1")],
    };
    let mut commands = vec![
        report,
        fixture::create_key("k"),
        fixture::open_turn(1, "k", 1),
    ];
    commands.extend(super::sites::pairing().map(Command::Sites));
    commands.push(Command::Sites(PartnerSiteCommand::Merge(shipment())));
    fixture::apply(&mut state, commands);
    state.forget_partner();
    state.begin_life(2);
    state.rows().collect()
}

/// The decision about a display name.
pub fn decision() -> Option<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, vec![set_display_name()]);
    state.rows().last()
}
