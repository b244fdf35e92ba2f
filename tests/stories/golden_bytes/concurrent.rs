//! The commands and rows that keep simultaneous changes from undoing each other.

use izar_common::id::{ItemId, TurnId};
use izar_common::wire::Tagged;
use izar_state::access::removals::Removal;
use izar_state::base::head::Program;
use izar_state::base::rows::Row;
use izar_state::command::Command;
use izar_state::deployments::routes::Route;
use izar_state::expected::Expected;
use izar_state::sites::Order;
use izar_state::sites::feed::Shipment;
use izar_state::{Project, State, Tenant, fixture};

use super::samples::name;

pub fn if_unchanged() -> Command {
    let [owner, item] = [7, 8].map(|id| ItemId(TurnId(id)));
    let project = Project::new(name("desk"), name("bank"));
    Command::IfUnchanged {
        expected: vec![
            Expected::Tenant(name("bank"), Some(Tenant::new(name("bank")).into())),
            Expected::Project(name("desk"), Some(project.into())),
            Expected::Policy(name("key-1"), Box::default()),
            Expected::Deployment(name("m"), Some(fixture::deployment(1).into())),
            Expected::Options(name("m"), Tagged::default()),
            Expected::Route(name("chat"), Tagged(Route::to(name("m")))),
            Expected::Empty(Removal::Project(name("desk"))),
            Expected::NoSafeguards,
            Expected::StoreSettings((name("desk"), owner), item),
            Expected::Attributes((name("desk"), owner), Some(item)),
            Expected::NoDocument((name("desk"), owner), item),
        ],
        command: Command::Expire.into(),
    }
}

/// A deployment and its options, with a version for each field.
pub fn shipment() -> Box<Shipment> {
    let state = scaled("west", 2);
    let rows = state
        .shared_names()
        .filter_map(|name| state.shared_row(&name));
    super::sites::shipment(rows.collect(), izar_state::audit::pack(&[]))
}

/// Rows that include a recent conflict.
pub fn rows() -> Vec<Row> {
    let mut state = scaled("east", 3);
    let orders = super::sites::pairing()
        .into_iter()
        .chain([Order::Merge(shipment())]);
    fixture::apply(&mut state, orders.map(Command::Sites).collect());
    state.rows().collect()
}

fn scaled(site: &str, replicas: u32) -> State {
    let mut state = State::new(name(site));
    let commands = vec![
        Command::ReportProgram {
            program: Program::own(),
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
