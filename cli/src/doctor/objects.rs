//! Reports what a controller knows about its object store.

use izar_admin_types::storage::ObjectStoreStatus;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::objects::{VERSIONED_BUCKET_ADVICE, VERSIONED_BUCKET_WARNING};

const CHECK_NAME: &str = "object store";

/// `None` if the site has no object store.
pub async fn run_check(admin: &AdminClient) -> Option<DoctorFinding> {
    let store: ObjectStoreStatus = match admin.get("/v1/objects").await {
        Ok(store) => store,
        Err(error) => {
            return Some(DoctorFinding::warning(
                CHECK_NAME,
                format!("{error:#}"),
                "try again: izar objects",
            ));
        }
    };
    if let Some(problem) = store.problem {
        let fix = "repair the store or the [objects] table; see docs/backup.md#object-store";
        return Some(DoctorFinding::failure(CHECK_NAME, problem, fix));
    }
    let url = store.url?;
    Some(if store.needs_adoption {
        let found = format!("erasures do not reach the objects in {url} from before the restore");
        DoctorFinding::warning(
            CHECK_NAME,
            found,
            "if this site replaces the original, run: izar objects adopt",
        )
    } else if store.versioned {
        DoctorFinding::warning(
            CHECK_NAME,
            VERSIONED_BUCKET_WARNING,
            VERSIONED_BUCKET_ADVICE,
        )
    } else if store.read_only {
        DoctorFinding::ok(
            CHECK_NAME,
            format!("{url} is only read, because this is a drill"),
        )
    } else {
        DoctorFinding::ok(CHECK_NAME, format!("{url} is in use"))
    })
}
