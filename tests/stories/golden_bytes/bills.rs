//! The commands and rows of archived usage, display names and the last use of keys.

use izar_common::wire::Tagged;
use izar_state::access::tenants::Named;
use izar_state::base::rows::Row;
use izar_state::cluster::level::Program;
use izar_state::command::Command;
use izar_state::sites::feed::Shipment;
use izar_state::sites::merge::SharedRow;
use izar_state::sites::{Life, Order};
use izar_state::turns::release::Release;
use izar_state::turns::usage::archive::Sheet;
use izar_state::turns::usage::{Day, Spent, Tally};
use izar_state::{State, fixture};

use super::samples::{job, name};

pub fn set_display_name() -> Command {
    Command::SetDisplayName {
        of: Named::Project(name("default"), name("default")),
        name: Some("心内科".into()),
    }
}

pub fn release_tokens() -> Command {
    Command::ReleaseTokens(Tagged(Release {
        turn: job().turn,
        closing: 7,
        most_tokens: 300,
    }))
}

pub fn shipment() -> Box<Shipment> {
    let spent = Spent {
        calls: 1,
        prompt_tokens: 300,
        completion_tokens: 3,
        reserved_tokens: 4,
    };
    let sheet = Sheet::from(&Tally {
        day: Day(20_261_124),
        tenant: name("bank"),
        project: name("desk"),
        key: name("k"),
        model: name("m"),
        life: Life(7),
        version: 2,
        spent,
    });
    let rows = vec![
        SharedRow::Sheet(sheet),
        SharedRow::DroppedDays(Day(20_261_031)),
    ];
    super::sites::shipment(rows, izar_state::audit::pack(&[]))
}

/// Rows that include a sheet, the gaps and a last use.
pub fn rows() -> Vec<Row> {
    let mut state = State::new(name("east"));
    let report = Command::ReportProgram {
        program: Program::own(),
        members: vec![name("c1")],
    };
    let mut commands = vec![report, fixture::key("k"), fixture::open(1, "k", 1)];
    commands.extend(super::sites::pairing().map(Command::Sites));
    commands.push(Command::Sites(Order::Merge(shipment())));
    fixture::apply(&mut state, commands);
    state.forget_partner();
    state.begin_life(2);
    state.rows().collect()
}

/// The decision about a display name.
pub fn decision() -> Option<Row> {
    let mut state = State::new(name("east"));
    fixture::apply(&mut state, vec![set_display_name()]);
    state.rows().last()
}
