//! The commands and rows that keep simultaneous changes from undoing each other.

use izar_common::id::{ItemId, TurnId};
use izar_common::wire::Tagged;
use izar_state::access::removals::Removal;
use izar_state::command::Command;
use izar_state::deployments::routes::Route;
use izar_state::expected::Expected;
use izar_state::{Project, Tenant, fixture};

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
