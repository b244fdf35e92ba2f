//! Reminds operators of an unfinished rotation of the master key.

use izar_admin_types::master_key::MasterKeyRotationStatus;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::master_key::{describe_stage, next_step};

pub async fn run_check(admin: &AdminClient) -> Option<DoctorFinding> {
    // A controller that does not answer has its own finding.
    let status: MasterKeyRotationStatus = admin.get("/v1/master-key").await.ok()?;
    Some(DoctorFinding::warning(
        "master key",
        describe_stage(&status),
        next_step(&status)?,
    ))
}
