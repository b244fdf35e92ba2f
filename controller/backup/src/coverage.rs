//! Compares what a backup holds with what its own state names. Pure.
//!
//! Taking, verifying and restoring a backup all use this, so they agree on what is complete.

use std::collections::BTreeMap;

use izar_admin_types::storage::BackupGaps;
use izar_common::id::{Hash, TenantId};
use izar_state::ReplicatedState;

use super::BackupHeader;
use super::archive::BackupSummary;

/// A number of texts for each tenant.
#[derive(Debug, Default)]
pub struct TextCountsByTenant(BTreeMap<TenantId, i64>);

impl TextCountsByTenant {
    pub fn add(&mut self, tenant: &TenantId, count: i64) {
        *self.0.entry(tenant.clone()).or_default() += count;
    }

    /// The tenants whose count is positive.
    pub fn iter(&self) -> impl Iterator<Item = (&TenantId, &i64)> {
        self.0.iter().filter(|(_, count)| **count > 0)
    }
}

/// Computes the coverage of a backup that lacks the `absent` texts. `has_file` says which model files it has.
pub fn compute(
    state: &ReplicatedState,
    header: &BackupHeader,
    summary: &BackupSummary,
    absent: &TextCountsByTenant,
    has_file: impl Fn(&Hash) -> bool,
) -> BackupGaps {
    let config = state.config_snapshot();
    let mut missing = Vec::new();
    let mut omitted = Vec::new();

    for (tenant, count) in absent.iter() {
        let texts = format!("{count} of the stored texts of tenant {tenant}");
        match config
            .tenants
            .get(tenant)
            .and_then(|tenant| tenant.storage.as_ref())
        {
            Some(_) => omitted.push(format!("{texts}, which has its own storage")),
            None => missing.push(texts),
        }
    }

    if !state.spaces().is_empty() {
        omitted.push(BackupGaps::OMITTED_OBJECTS_PHRASE.to_owned());
    }

    for (revision, manifest) in state.manifests() {
        let name = &manifest.name;
        if !has_file(&manifest.text.hash) {
            missing.push(format!(
                "the tokenizer of model {name} ({})",
                manifest.text.hash
            ));
        }
        let absent: Vec<_> = manifest
            .files
            .iter()
            .filter(|file| !has_file(&file.hash))
            .collect();
        if absent.is_empty() {
            continue;
        }
        // Weights only come from the other site once they are deployed here.
        let is_elsewhere = state.partner().is_some()
            && header.damaged_files.max(summary.damaged_files) == 0
            && absent.len() == manifest.files.len()
            && config
                .deployments
                .values()
                .all(|deployment| !deployment.uses_revision(*revision));
        if !header.models {
            omitted.push(format!("the weights of model {name}"));
        } else if is_elsewhere {
            omitted.push(format!(
                "the weights of model {name}, which is not deployed at this site"
            ));
        } else {
            missing.extend(
                absent
                    .iter()
                    .map(|file| format!("{} of model {name} ({})", file.name, file.hash)),
            );
        }
    }
    BackupGaps { missing, omitted }
}
