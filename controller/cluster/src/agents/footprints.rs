//! Reads how much memory each deployed language model needs, for the planner.
//!
//! Every controller can read every model's files, so footprints are soft state, and cover models that an earlier
//! release imported. Only headers are read. That runs outside the planner's loop, which a slow disk or KMS must not
//! delay. This loop also forgets the crash loops of deployments whose settings have changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use izar_common::engines::ModelEngineKind;
use izar_common::tasks::spawn_blocking;
use izar_formats::ModelFileLocation;
use izar_formats::model::weights::WeightSource;
use izar_scheduler::fleet::UnknownFootprintReason;
use izar_sizing::ModelFootprint;
use izar_state::RegisteredModel;

use super::AgentPoolShared;

/// How often to poll for files that are still being fetched, and to retry those that could not be read.
const MISSING_MODEL_FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MODEL_FOOTPRINT_READ_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the controller stops.
pub(super) async fn run(shared: &AgentPoolShared) {
    let mut config_rx = shared.raft.config();
    let mut previous_config = config_rx.borrow().clone();
    loop {
        let config = config_rx.borrow_and_update().clone();
        shared.registry.with_fleet(|fleet| {
            fleet.forget_crash_loops(&previous_config, &config);
            fleet
                .footprints
                .retain(|revision, _| config.models.contains_key(revision))
        });
        previous_config = config.clone();
        let deployed: BTreeSet<_> = config
            .deployments
            .values()
            .flat_map(|deployment| deployment.revisions())
            .collect();
        let models = deployed
            .iter()
            .filter_map(|revision| config.models.get(revision));
        let mut retry_after = Duration::MAX;
        for model in models.filter(|model| model.manifest.engine() == ModelEngineKind::Decoder) {
            match get_or_read(shared, model).await {
                Ok(_) => {}
                Err(UnknownFootprintReason::Unreadable(_)) => {
                    retry_after = retry_after.min(MODEL_FOOTPRINT_READ_RETRY_INTERVAL)
                }
                Err(_) => retry_after = MISSING_MODEL_FILE_POLL_INTERVAL,
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(retry_after, config_rx.changed()).await {
            return;
        }
    }
}

/// Returns a model's footprint, and reads it unless that has succeeded before.
pub(super) async fn get_or_read(
    shared: &AgentPoolShared,
    model: &RegisteredModel,
) -> Result<Arc<ModelFootprint>, UnknownFootprintReason> {
    let cached = shared
        .registry
        .with_fleet(|fleet| fleet.footprints.get(&model.revision).cloned());
    if let Some(Ok(footprint)) = cached {
        return Ok(footprint);
    }
    let footprint_result =
        if model.manifest.files.iter().all(|file| {
            shared.blob_store.has(&file.hash) || shared.blob_store.is_remote(&file.hash)
        }) {
            read_footprint(shared, model.clone())
                .await
                .map_err(|error| UnknownFootprintReason::Unreadable(format!("{error:#}")))
        } else {
            Err(UnknownFootprintReason::FilesMissing)
        };
    shared.registry.with_fleet(|fleet| {
        fleet
            .footprints
            .insert(model.revision, footprint_result.clone())
    });
    shared.registry.fleet_changed.notify_one();
    footprint_result
}

async fn read_footprint(
    shared: &AgentPoolShared,
    model: RegisteredModel,
) -> anyhow::Result<Arc<ModelFootprint>> {
    let RegisteredModel {
        revision, manifest, ..
    } = model;
    let wrapped_key = shared
        .raft
        .state()
        .read(|state| state.model_key(revision, &manifest));
    let key = match &wrapped_key {
        Some(wrapped_key) => Some(shared.keyring.open_model_key(wrapped_key).await?),
        None => None,
    };
    let store = shared.blob_store.clone();
    let read = move || -> anyhow::Result<ModelFootprint> {
        let readers = manifest
            .files
            .iter()
            .map(|file| store.reader(&file.hash).map(ModelFileLocation::Open));
        let files = readers.collect::<Result<Vec<_>, _>>()?;
        Ok(ModelFootprint::read(&WeightSource::from_manifest(
            &manifest,
            &files,
            key.as_ref(),
        )?)?)
    };
    Ok(Arc::new(spawn_blocking(read).await??))
}
