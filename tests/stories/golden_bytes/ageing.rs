//! The commands and rows of the site's date.

use izar_common::id::ContextId;
use izar_common::wire::Extensible;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::conversations::TurnConversationLink;
use izar_state::site_date::{
    AuditSegmentExpiryCommand, ClockConfirmation, ReplicatedSiteClock,
    SiteClockOrAuditExpiryCommand, SiteClockTick,
};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn label(order: &SiteClockOrAuditExpiryCommand) -> &'static str {
    match order {
        SiteClockOrAuditExpiryCommand::Begin { .. } => "date-begin",
        SiteClockOrAuditExpiryCommand::Tick(_) => "date-tick",
        SiteClockOrAuditExpiryCommand::Confirm(_) => "date-confirm",
        SiteClockOrAuditExpiryCommand::ExpireTrail(_) => "trail-expire",
        SiteClockOrAuditExpiryCommand::BeginSegment => "trail-begin-segment",
    }
}

pub fn commands() -> [Command; 5] {
    let date = ReplicatedSiteClock {
        skew_ms: -7,
        clock_ms: Some(1 << 42),
        ..ReplicatedSiteClock::initial(1 << 40, 1 << 41)
    };
    [
        SiteClockOrAuditExpiryCommand::Begin {
            date: Extensible(date),
            unrecorded: 9,
        },
        SiteClockOrAuditExpiryCommand::Tick(Extensible(SiteClockTick {
            version: 3,
            elapsed_ms: 300,
            has_gap: true,
            clock_ms: Some(1 << 40),
        })),
        SiteClockOrAuditExpiryCommand::Confirm(Extensible(ClockConfirmation {
            clock_ms: 1 << 40,
            keeps_ages: true,
        })),
        SiteClockOrAuditExpiryCommand::ExpireTrail(Extensible(AuditSegmentExpiryCommand {
            segment: 2,
            last: 300,
            last_ms: 1 << 40,
            retention_ms: 1 << 34,
        })),
        SiteClockOrAuditExpiryCommand::BeginSegment,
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
    opening.admission_terms.link = Some(TurnConversationLink {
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
