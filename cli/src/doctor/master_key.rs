//! Reminds operators of an unfinished rotation of the master key.

use izar_admin_types::master_key::MasterKeyRotationStatus;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::master_key::{describe_stage, next_step};

pub async fn run_check(admin: &AdminClient) -> Option<DoctorFinding> {
    // The first release has no such route, and cannot replace its key.
    let status: MasterKeyRotationStatus = admin.get("/v1/master-key").await.ok()?;
    Some(DoctorFinding::warning(
        "master key",
        describe_stage(&status),
        next_step(&status)?,
    ))
}
