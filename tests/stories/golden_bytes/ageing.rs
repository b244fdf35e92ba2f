//! The commands and rows of the site's date.

use izar_common::id::ContextId;
use izar_common::wire::Extensible;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::conversations::ContextLink;
use izar_state::site_date::{
    AuditTrailExpiry, ClockConfirmation, ReplicatedSiteClock, SiteDateCommand, SiteDateTick,
};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn label(order: &SiteDateCommand) -> &'static str {
    match order {
        SiteDateCommand::Begin { .. } => "date-begin",
        SiteDateCommand::Tick(_) => "date-tick",
        SiteDateCommand::Confirm(_) => "date-confirm",
        SiteDateCommand::ExpireTrail(_) => "trail-expire",
        SiteDateCommand::BeginSegment => "trail-begin-segment",
    }
}

pub fn commands() -> [Command; 5] {
    let date = ReplicatedSiteClock {
        skew_ms: -7,
        clock_ms: Some(1 << 42),
        ..ReplicatedSiteClock::initial(1 << 40, 1 << 41)
    };
    [
        SiteDateCommand::Begin {
            date: Extensible(date),
            unrecorded: 9,
        },
        SiteDateCommand::Tick(Extensible(SiteDateTick {
            version: 3,
            elapsed_ms: 300,
            has_gap: true,
            clock_ms: Some(1 << 40),
        })),
        SiteDateCommand::Confirm(Extensible(ClockConfirmation {
            clock_ms: 1 << 40,
            keeps_ages: true,
        })),
        SiteDateCommand::ExpireTrail(Extensible(AuditTrailExpiry {
            segment: 2,
            last: 300,
            last_ms: 1 << 40,
            retention_ms: 1 << 34,
        })),
        SiteDateCommand::BeginSegment,
    ]
    .map(Command::Ageing)
}

/// The rows of a state that has stored a conversation under an unconfirmed date.
pub fn rows() -> Vec<EncodedRow> {
    let (Command::OpenTurn(mut opening), Command::CloseTurn { turn, outcome }) =
        (fixture::open_turn(7, "k", 1), fixture::close_turn(7))
    else {
        unreachable!("they open and close a turn")
    };
    opening.admission_terms.link = Some(ContextLink {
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
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(
        &mut state,
        vec![
            begin,
            fixture::create_key("k"),
            Command::OpenTurn(opening),
            append,
        ],
    );
    state.rows().collect()
}
