//! Reports what a controller knows about its object store.

use izar_admin_types::storage::ObjectStore;
use izar_client::admin::Admin;

use super::Finding;
use crate::objects::{VERSIONED, VERSIONED_FIX};

const CHECK: &str = "object store";

/// `None` if the site has no object store.
pub async fn examine(admin: &Admin) -> Option<Finding> {
    let store: ObjectStore = match admin.get_if_known("/v1/objects").await {
        Ok(store) => store?,
        Err(error) => {
            return Some(Finding::warning(
                CHECK,
                format!("{error:#}"),
                "try again: izar objects",
            ));
        }
    };
    if let Some(problem) = store.problem {
        let fix = "repair the store or the [objects] table; see docs/object-store.md";
        return Some(Finding::failure(CHECK, problem, fix));
    }
    let url = store.url?;
    Some(if store.needs_adoption {
        let found = format!("erasures do not reach the objects in {url} from before the restore");
        Finding::warning(
            CHECK,
            found,
            "if this site replaces the original, run: izar objects adopt",
        )
    } else if store.versioned {
        Finding::warning(CHECK, VERSIONED, VERSIONED_FIX)
    } else if store.read_only {
        Finding::ok(
            CHECK,
            format!("{url} is only read, because this is a drill"),
        )
    } else if store.active {
        Finding::ok(CHECK, format!("{url} is in use"))
    } else {
        Finding::warning(
            CHECK,
            format!("{url} takes files from feature level 2"),
            "see: izar level",
        )
    })
}
