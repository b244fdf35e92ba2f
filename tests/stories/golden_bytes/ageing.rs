//! The commands and rows of the site's date.

use izar_common::id::ContextId;
use izar_common::wire::Tagged;
use izar_state::ageing::{Confirmation, Date, Order, Tick, TrailExpiry};
use izar_state::base::rows::Row;
use izar_state::command::Command;
use izar_state::conversations::Link;
use izar_state::{State, fixture};

use super::samples::name;

pub fn label(order: &Order) -> &'static str {
    match order {
        Order::Begin { .. } => "date-begin",
        Order::Tick(_) => "date-tick",
        Order::Confirm(_) => "date-confirm",
        Order::ExpireTrail(_) => "trail-expire",
        Order::BeginSegment => "trail-begin-segment",
    }
}

pub fn commands() -> [Command; 5] {
    let date = Date {
        skew_ms: -7,
        clock_ms: Some(1 << 42),
        ..Date::first(1 << 40, 1 << 41)
    };
    [
        Order::Begin {
            date: Tagged(date),
            unrecorded: 9,
        },
        Order::Tick(Tagged(Tick {
            version: 3,
            elapsed_ms: 300,
            has_gap: true,
            clock_ms: Some(1 << 40),
        })),
        Order::Confirm(Tagged(Confirmation {
            clock_ms: 1 << 40,
            keeps_ages: true,
        })),
        Order::ExpireTrail(Tagged(TrailExpiry {
            segment: 2,
            last: 300,
            last_ms: 1 << 40,
            retention_ms: 1 << 34,
        })),
        Order::BeginSegment,
    ]
    .map(Command::Ageing)
}

/// The rows of a state that has stored a conversation under an unconfirmed date.
pub fn rows() -> Vec<Row> {
    let (Command::OpenTurn(mut opening), Command::CloseTurn { turn, outcome }) =
        (fixture::open(7, "k", 1), fixture::close(7))
    else {
        unreachable!("they open and close a turn")
    };
    opening.terms.link = Some(Link {
        context: ContextId(turn),
        parent: None,
        branches: true,
    });
    let append = Command::AppendTurn {
        turn,
        outcome,
        sealed: vec![9],
    };

    let [begin, ..] = commands();
    let mut state = State::new(name("east"));
    fixture::apply(
        &mut state,
        vec![begin, fixture::key("k"), Command::OpenTurn(opening), append],
    );
    state.rows().collect()
}
