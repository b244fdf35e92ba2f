//! The commands and rows that tell histories apart.

use izar_common::wire::level;
use izar_state::base::rows::Row;
use izar_state::cluster::histories::{HistoryId, Order};
use izar_state::cluster::level::Program;
use izar_state::command::Command;
use izar_state::sites::{self, Life};
use izar_state::{State, fixture};

use super::samples::name;

pub fn commands() -> [Command; 4] {
    [
        Command::History(Order::BeginBackup {
            new_id: HistoryId(1 << 60),
            seen: 300,
        }),
        Command::History(Order::NoteForeign(300)),
        Command::Sites(sites::Order::NoteRival(Life(300))),
        Command::Sites(sites::Order::TakeBack(Life(2))),
    ]
}

/// The rows of a state with an ancestor, foreign backups, a rival and displaced lives.
pub fn rows() -> Vec<Row> {
    let meet = |was, life| {
        let first_met = None;
        Command::Sites(sites::Order::Meet {
            was,
            life,
            first_met,
        })
    };
    let mut all = vec![
        Command::ReportProgram {
            program: Program {
                level: level::THIRD,
                ..Program::own()
            },
            members: vec![name("c1")],
        },
        Command::Sites(sites::Order::Pair {
            partner: name("west"),
            life: Life(1),
        }),
        meet(None, Life(2)),
        meet(Some(Life(2)), Life(3)),
        Command::History(Order::BeginBackup {
            new_id: HistoryId(7),
            seen: 0,
        }),
    ];
    all.extend(commands());
    let mut state = State::new(name("east"));
    fixture::apply(&mut state, all);
    state.rows().collect()
}
