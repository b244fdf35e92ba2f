//! Registered models: each revision is one exact set of files.

use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_common::manifest::ModelManifest;
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// Registered model revisions per site.
pub const MAX_MODEL_REVISIONS_PER_SITE: usize = 1_000;

/// A registered model revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredModel {
    pub revision: Hash,
    pub manifest: ModelManifest,
    pub registered: Hlc,
}

impl RegisteredModel {
    /// Names the revision for operators, as `MODEL@REVISION` with the digits that `izar models list` shows.
    pub fn short_name(&self) -> String {
        format!("{}@{:.12}", self.manifest.name, self.revision.to_string())
    }
}

impl WireMessage for RegisteredModel {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 4;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RegisteredModel {
    fn id(&self) -> impl AsRef<[u8]> {
        self.revision.0
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.models.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.models.insert(self.revision, self);
        Ok(())
    }
}

impl ReplicatedState {
    /// The manifests of all registered models, by revision.
    pub fn manifests(&self) -> impl Iterator<Item = (&Hash, &ModelManifest)> {
        let models = self.config.models.iter();
        models.map(|(revision, model)| (revision, &model.manifest))
    }
    pub(crate) fn register_model(
        &mut self,
        journal: &mut ApplyJournal,
        manifest: &ModelManifest,
    ) -> Result<(), CommandRejection> {
        let revision = manifest.revision();
        let registered = self.registration_time(journal, manifest);
        let models = &mut self.config.models;
        if models.contains_key(&revision) {
            return Ok(());
        }
        check_capacity(models.len(), MAX_MODEL_REVISIONS_PER_SITE, "models")?;
        let model = RegisteredModel {
            revision,
            manifest: manifest.clone(),
            registered,
        };
        journal.save(&model);
        models.insert(revision, model);
        let name = manifest.name.clone();
        self.audit(journal, AuditEvent::ModelRegistered { revision, name });
        Ok(())
    }

    /// A model's name stands for its newest revision, so a wrong clock must not change the order of revisions.
    fn registration_time(&self, journal: &ApplyJournal, manifest: &ModelManifest) -> Hlc {
        if !self.has_replicated_date() {
            return journal.proposed_at;
        }
        let models = self.config.models.values();
        models
            .filter(|model| model.manifest.name == manifest.name)
            .map(|model| Hlc(model.registered.0 + 1))
            .fold(self.site_date.plausible_time(journal.proposed_at), Hlc::max)
    }

    /// Removes a revision that no deployment uses and no worker runs.
    pub(crate) fn remove_model(
        &mut self,
        journal: &mut ApplyJournal,
        revision: Hash,
    ) -> Result<(), CommandRejection> {
        let deployments = self.config.deployments.values();
        let deployed = deployments
            .filter(|deployment| deployment.uses_revision(revision))
            .map(|deployment| &deployment.id);
        // A retiring worker may still be finishing its requests.
        let workers = self.config.plan.workers.values();
        let running = workers
            .filter(|placement| placement.uses_revision(revision))
            .map(|placement| &placement.deployment);
        if let Some(deployment) = deployed.chain(running).next() {
            return Err(CommandRejection::ModelInUse {
                revision,
                deployment: deployment.clone(),
            });
        }
        let model = self
            .config
            .models
            .remove(&revision)
            .ok_or(CommandRejection::UnknownModel(revision))?;
        journal.delete(&model);
        let name = model.manifest.name;
        self.audit(journal, AuditEvent::ModelRemoved { revision, name });
        Ok(())
    }
}
