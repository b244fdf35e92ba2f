//! Reads how much memory each deployed language model needs, for the planner.
//!
//! Every controller can read every model's files, so this is soft state, and covers models that an earlier
//! release imported. Only headers are read, beside the planner's loop, which a slow disk or KMS must
//! not delay. The same loop drops what the fleet knows of settings that have changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use izar_common::engines::EngineKind;
use izar_common::tasks::spawn_blocking;
use izar_formats::Location;
use izar_formats::model::weights::Source;
use izar_scheduler::fleet::Unsized;
use izar_sizing::Footprint;
use izar_state::Model;

use super::Inner;

/// How often to look for files that are on their way, and to retry those that could not be read.
const ABSENT_RETRY: Duration = Duration::from_secs(1);
const UNREADABLE_RETRY: Duration = Duration::from_secs(30);

/// Runs until the controller stops.
pub(super) async fn run(inner: &Inner) {
    let mut changes = inner.raft.config();
    let mut before = changes.borrow().clone();
    loop {
        let config = changes.borrow_and_update().clone();
        inner.roster.with_fleet(|fleet| {
            fleet.forget_setbacks(&before, &config);
            fleet
                .footprints
                .retain(|revision, _| config.models.contains_key(revision))
        });
        before = config.clone();
        let deployed: BTreeSet<_> = config
            .deployments
            .values()
            .flat_map(|deployment| deployment.revisions())
            .collect();
        let models = deployed
            .iter()
            .filter_map(|revision| config.models.get(revision));
        let mut retry = Duration::MAX;
        for model in models.filter(|model| model.manifest.engine() == EngineKind::Decoder) {
            match get(inner, model).await {
                Ok(_) => {}
                Err(Unsized::Unreadable(_)) => retry = retry.min(UNREADABLE_RETRY),
                Err(_) => retry = ABSENT_RETRY,
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(retry, changes.changed()).await {
            return;
        }
    }
}

/// Returns a model's footprint, and reads it unless that has succeeded before.
pub(super) async fn get(inner: &Inner, model: &Model) -> Result<Arc<Footprint>, Unsized> {
    let known = inner
        .roster
        .with_fleet(|fleet| fleet.footprints.get(&model.revision).cloned());
    if let Some(Ok(footprint)) = known {
        return Ok(footprint);
    }
    let found = match model
        .manifest
        .files
        .iter()
        .all(|file| inner.store.has(&file.hash) || inner.store.is_remote(&file.hash))
    {
        true => read(inner, model.clone())
            .await
            .map_err(|error| Unsized::Unreadable(format!("{error:#}"))),
        false => Err(Unsized::Absent),
    };
    inner
        .roster
        .with_fleet(|fleet| fleet.footprints.insert(model.revision, found.clone()));
    inner.roster.moved.notify_one();
    found
}

async fn read(inner: &Inner, model: Model) -> anyhow::Result<Arc<Footprint>> {
    let Model {
        revision, manifest, ..
    } = model;
    let wrapped = inner
        .raft
        .state()
        .read(|state| state.model_key(revision, &manifest));
    let key = match &wrapped {
        Some(wrapped) => Some(inner.keyring.open_model_key(wrapped).await?),
        None => None,
    };
    let store = inner.store.clone();
    let read = move || -> anyhow::Result<Footprint> {
        let opened = manifest
            .files
            .iter()
            .map(|file| store.reader(&file.hash).map(Location::Open));
        let files = opened.collect::<Result<Vec<_>, _>>()?;
        Ok(Footprint::read(&Source::of(
            &manifest,
            &files,
            key.as_ref(),
        )?)?)
    };
    Ok(Arc::new(spawn_blocking(read).await??))
}
