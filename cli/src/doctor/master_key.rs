//! Reminds operators of a replacement of the master key that is not finished.

use izar_admin_types::master_key::Replacement;
use izar_client::admin::Admin;

use super::Finding;
use crate::master_key::{next_step, summary};

pub async fn examine(admin: &Admin) -> Option<Finding> {
    // The first release has no such route, and cannot replace its key.
    let status: Replacement = admin.get("/v1/master-key").await.ok()?;
    Some(Finding::warning(
        "master key",
        summary(&status),
        next_step(&status)?,
    ))
}
