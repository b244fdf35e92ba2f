//! The commands and rows of routes, guards and hosted providers.

use izar_common::wire::Tagged;
use izar_state::access::controls::{Access, Guard};
use izar_state::audit::{Call, Order};
use izar_state::base::rows::Row;
use izar_state::command::Command;
use izar_state::deployments::routes::Route;
use izar_state::turns::facts::RequestFacts;
use izar_state::turns::usage::{Day, Estimate};
use izar_state::{State, fixture};

use super::samples::name;

pub fn commands() -> [Command; 3] {
    let deployment = fixture::deployment(1).id;
    [
        Command::SetGuard {
            project: name("default"),
            guard: Some(Tagged(Guard {
                service: "names".into(),
                checks_answers: true,
                fails_open: false,
            })),
        },
        Command::SetProviderAccess {
            project: name("default"),
            provider: "far".into(),
            access: Some(Tagged(Access { documents: true })),
        },
        Command::SetRoute {
            name: name("mixed"),
            route: Some(Tagged(Route {
                fallbacks: vec![deployment.clone()],
                hosted: Some(name("far/chat")),
                ..Route::to(deployment)
            })),
        },
    ]
}

/// The rows that these commands add, with their decisions.
pub fn rows() -> Vec<Row> {
    let mut state = State::new(name("east"));
    let model = Command::RegisterModel(fixture::manifest());
    fixture::apply(
        &mut state,
        vec![model, Command::Deploy(fixture::deployment(1))],
    );
    let before: Vec<_> = state.rows().map(|row| row.key).collect();
    fixture::apply(&mut state, commands().into());
    state
        .rows()
        .filter(|row| !before.contains(&row.key))
        .collect()
}

/// A refusal with all facts.
pub fn refusal() -> Command {
    let call = Call {
        turn: izar_common::id::TurnId(7),
        address: [192, 0, 2, 7].into(),
        project: Some(name("desk")),
        key: Some(name("key-1")),
        request: "POST /v1/responses".into(),
        status: 400,
        code: Some("content_filter".into()),
    };
    let facts = RequestFacts {
        provider: Some("far".into()),
        ..RequestFacts::among("via=mixed sent_to=far.example user=1f guard=names+answers")
    };
    Command::Audit(Order::DescribedCalls {
        calls: vec![(call, Tagged(facts))],
        omitted: 2,
    })
}

/// A hosted model with a weight, and an estimate of what it has used.
pub fn of_level_4() -> [Command; 2] {
    let route = Route {
        fallbacks: vec![fixture::deployment(1).id],
        also_hosted: [name("far/chat")].into(),
        ..Route::to(name("far/chat"))
    };
    let estimate = Estimate {
        turn: izar_common::id::TurnId(7),
        project: name("desk"),
        key: name("key-1"),
        model: name("far/chat"),
        day: Day(20_261_224),
        tokens: 120,
    };
    [
        Command::SetRoute {
            name: name("shared"),
            route: Some(Tagged(route)),
        },
        Command::Audit(Order::NoteEstimate(Tagged(estimate))),
    ]
}
