//! The commands and rows of routes, guards and hosted providers.

use izar_common::wire::Extensible;
use izar_state::access::external_services::{ProjectGuardRule, ProviderAccess};
use izar_state::audit::{AuditCommand, AuditedApiCall, TruncatedProviderPrompt};
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::deployments::routes::ModelRoute;
use izar_state::turns::facts::RequestRoutingFacts;
use izar_state::turns::usage::{CalendarDay, UnreportedProviderUsage};
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn commands() -> [Command; 3] {
    let deployment = fixture::deployment(1).id;
    [
        Command::SetGuard {
            project: name("default"),
            guard: Some(Extensible(ProjectGuardRule {
                service: "names".into(),
                checks_answers: true,
                fails_open: false,
            })),
        },
        Command::SetProviderAccess {
            project: name("default"),
            provider: "far".into(),
            access: Some(Extensible(ProviderAccess {
                documents: true,
                real_numbers: None,
            })),
        },
        Command::SetRoute {
            name: name("mixed"),
            route: Some(Extensible(ModelRoute {
                fallbacks: vec![deployment.clone()],
                hosted: Some(name("far/chat")),
                ..ModelRoute::single_target(deployment)
            })),
        },
    ]
}

/// The rows that these commands add, with their decisions.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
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
    let call = AuditedApiCall {
        turn: izar_common::id::TurnId(7),
        address: [192, 0, 2, 7].into(),
        project: Some(name("desk")),
        key: Some(name("key-1")),
        request: "POST /v1/responses".into(),
        status: 400,
        code: Some("content_filter".into()),
    };
    let facts = RequestRoutingFacts {
        provider: Some("far".into()),
        ..RequestRoutingFacts::from_parameters(
            "via=mixed sent_to=far.example user=1f guard=names+answers",
        )
    };
    Command::Audit(AuditCommand::DescribedCalls {
        calls: vec![(call, Extensible(facts))],
        omitted: 2,
    })
}

/// A hosted model with a weight, and an estimate of what it has used.
pub fn of_level_4() -> [Command; 2] {
    let route = ModelRoute {
        fallbacks: vec![fixture::deployment(1).id],
        also_hosted: [name("far/chat")].into(),
        ..ModelRoute::single_target(name("far/chat"))
    };
    let estimate = UnreportedProviderUsage {
        turn: izar_common::id::TurnId(7),
        project: name("desk"),
        key: name("key-1"),
        model: name("far/chat"),
        day: CalendarDay(20_261_224),
        tokens: 120,
    };
    [
        Command::SetRoute {
            name: name("shared"),
            route: Some(Extensible(route)),
        },
        Command::Audit(AuditCommand::NoteEstimate(Extensible(estimate))),
    ]
}

/// A prompt that a provider has cut.
pub fn note_truncation() -> Command {
    let prompt = TruncatedProviderPrompt {
        turn: izar_common::id::TurnId(7),
        project: name("desk"),
        key: name("key-1"),
        model: name("far/chat"),
        estimated_tokens: 13_000,
        reported_tokens: 2_048,
    };
    Command::Audit(AuditCommand::NoteTruncation(Extensible(prompt)))
}

/// A route that truncates, and a deployment that trusts token ids.
pub fn of_level_6() -> [Command; 2] {
    let deployment = fixture::deployment(1).id;
    let route = ModelRoute {
        truncate_inputs: true,
        ..ModelRoute::single_target(deployment.clone())
    };
    let options = Extensible(ServingOptions {
        trust_token_ids: Some(true),
        ..ServingOptions::default()
    });
    [
        Command::SetRoute {
            name: name("forgetful"),
            route: Some(Extensible(route)),
        },
        Command::SetOptions {
            was: Extensible::default(),
            new: DeploymentOptions {
                deployment,
                options,
            },
        },
    ]
}
