//! The commands and rows that keep simultaneous changes from undoing each other.

use izar_common::id::{ItemId, TurnId};
use izar_common::wire::Extensible;
use izar_state::access::external_services::ProjectGuardRule;
use izar_state::access::removals::RemovedTenantOrProjectId;
use izar_state::audit::LegalHold;
use izar_state::base::head::ProgramVersion;
use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::deployments::routes::ModelRoute;
use izar_state::preconditions::CommandPrecondition;
use izar_state::sites::PartnerSiteCommand;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::{Project, ReplicatedState, Tenant, fixture};

use super::samples::name;

pub fn if_unchanged() -> Command {
    let [owner, item] = [7, 8].map(|id| ItemId(TurnId(id)));
    let project = Project::new(name("desk"), name("bank"));
    Command::IfUnchanged {
        expected: vec![
            CommandPrecondition::Tenant(name("bank"), Some(Tenant::new(name("bank")).into())),
            CommandPrecondition::Project(name("desk"), Some(project.into())),
            CommandPrecondition::Policy(name("key-1"), Box::default()),
            CommandPrecondition::Deployment(name("m"), Some(fixture::deployment(1).into())),
            CommandPrecondition::Options(name("m"), Extensible::default()),
            CommandPrecondition::Route(
                name("chat"),
                Extensible(ModelRoute::single_target(name("m"))),
            ),
            CommandPrecondition::Empty(RemovedTenantOrProjectId::Project(name("desk"))),
            CommandPrecondition::NoSafeguards,
            CommandPrecondition::StoreSettings((name("desk"), owner), item),
            CommandPrecondition::Attributes((name("desk"), owner), Some(item)),
            CommandPrecondition::NoDocument((name("desk"), owner), item),
        ],
        command: Command::Expire.into(),
    }
}

pub fn if_guard_and_hold_unchanged() -> Command {
    let guard = ProjectGuardRule {
        service: "names".into(),
        checks_answers: true,
        fails_open: false,
    };
    let hold = LegalHold {
        name: name("case"),
        reason: "court".into(),
        since_ms: 7,
    };
    Command::Expire.with_preconditions(vec![
        CommandPrecondition::Guard(name("desk"), Some(Extensible(guard))),
        CommandPrecondition::Hold(name("case"), Some(hold)),
    ])
}

/// A deployment and its options, with a version for each field.
pub fn shipment() -> Box<CrossSiteRowBatch> {
    let state = scaled("west", 2);
    let rows = state
        .shared_row_names()
        .filter_map(|name| state.shared_row(&name));
    super::sites::shipment(rows.collect(), izar_state::audit::compress_frames(&[]))
}

/// Rows that include a recent conflict.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = scaled("east", 3);
    let orders = super::sites::pairing()
        .into_iter()
        .chain([PartnerSiteCommand::Merge(shipment())]);
    fixture::apply(&mut state, orders.map(Command::Sites).collect());
    state.rows().collect()
}

fn scaled(site: &str, replicas: u32) -> ReplicatedState {
    let mut state = ReplicatedState::new(name(site));
    let commands = vec![
        Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![name("c1")],
        },
        Command::RegisterModel(fixture::manifest()),
        Command::Deploy(fixture::deployment(1)),
        Command::Deploy(fixture::deployment(replicas)),
        fixture::allow_scaling(4),
    ];
    fixture::apply(&mut state, commands);
    state
}
