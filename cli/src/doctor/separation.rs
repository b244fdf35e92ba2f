//! Checks whether one administrator role is enough to read the data of tenants.

use izar_admin_types::access::DutySeparationStatus;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::keys;

const CHECK_NAME: &str = "separation";
const DUTY_SEPARATION_FIX_HINT: &str =
    "read docs/administrators.md, and then run: izar keys separation on";

pub async fn run_check(admin: &AdminClient) -> DoctorFinding {
    match admin.get::<DutySeparationStatus>("/v1/separation").await {
        Ok(view) if view.enabled => DoctorFinding::ok(CHECK_NAME, keys::describe_separation(&view)),
        Ok(view) => DoctorFinding::warning(
            CHECK_NAME,
            keys::describe_separation(&view),
            DUTY_SEPARATION_FIX_HINT,
        ),
        Err(error) => {
            DoctorFinding::warning(CHECK_NAME, format!("{error:#}"), DUTY_SEPARATION_FIX_HINT)
        }
    }
}
