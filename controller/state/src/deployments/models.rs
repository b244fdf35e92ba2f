//! Registered models: each revision is one exact set of files.

use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_common::manifest::Manifest;
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Event, State};

/// Registered model revisions of a site.
pub const MODEL_LIMIT: usize = 1_000;

/// A registered model revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Model {
    pub revision: Hash,
    pub manifest: Manifest,
    pub registered: Hlc,
}

impl Wire for Model {
    const TYPE: u16 = rows::FIRST_TYPE + 4;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Model {
    fn id(&self) -> impl AsRef<[u8]> {
        self.revision.0
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.models.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.models.insert(self.revision, self);
        Ok(())
    }
}

impl State {
    /// The manifests of all registered models, by revision.
    pub fn manifests(&self) -> impl Iterator<Item = (&Hash, &Manifest)> {
        let models = self.config.models.iter();
        models.map(|(revision, model)| (revision, &model.manifest))
    }
    pub(crate) fn register_model(
        &mut self,
        step: &mut Step,
        manifest: &Manifest,
    ) -> Result<(), Rejection> {
        let revision = manifest.revision();
        let registered = self.registration_time(step, manifest);
        let models = &mut self.config.models;
        if models.contains_key(&revision) {
            return Ok(());
        }
        check_room(models.len(), MODEL_LIMIT, "models")?;
        let model = Model {
            revision,
            manifest: manifest.clone(),
            registered,
        };
        step.save(&model);
        models.insert(revision, model);
        let name = manifest.name.clone();
        self.audit(step, Event::ModelRegistered { revision, name });
        Ok(())
    }

    /// A name means its newest revision, so a wrong clock must not change their order.
    fn registration_time(&self, step: &Step, manifest: &Manifest) -> Hlc {
        if !self.has_replicated_date() {
            return step.at;
        }
        let models = self.config.models.values();
        models
            .filter(|model| model.manifest.name == manifest.name)
            .map(|model| Hlc(model.registered.0 + 1))
            .fold(self.ageing.plausible(step.at), Hlc::max)
    }

    /// Removes a revision that no deployment wants and no worker runs.
    pub(crate) fn remove_model(
        &mut self,
        step: &mut Step,
        revision: Hash,
    ) -> Result<(), Rejection> {
        let deployments = self.config.deployments.values();
        let wanted = deployments
            .filter(|deployment| deployment.uses(revision))
            .map(|deployment| &deployment.id);
        // A retiring worker may still be finishing its requests.
        let workers = self.config.plan.workers.values();
        let running = workers
            .filter(|place| place.uses(revision))
            .map(|place| &place.deployment);
        if let Some(deployment) = wanted.chain(running).next() {
            return Err(Rejection::ModelInUse {
                revision,
                deployment: deployment.clone(),
            });
        }
        let model = self
            .config
            .models
            .remove(&revision)
            .ok_or(Rejection::UnknownModel(revision))?;
        step.delete(&model);
        let name = model.manifest.name;
        self.audit(step, Event::ModelRemoved { revision, name });
        Ok(())
    }
}
