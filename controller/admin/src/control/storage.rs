//! A tenant's conversations as a whole: their backup, their restore, and how far erasures have got.
//! Also what is damaged on this controller, and which master keys the data needs.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::Response;
use futures_util::StreamExt;
use izar_admin_types::master_key::MasterKeyRotationStatus;
use izar_admin_types::storage::{DataDamageReport, ErasureProgress, TenantRestoreResult};
use izar_backup::{erasures, tenant};
use izar_cluster::kms;
use izar_cluster::sites::protocol::PartnerStatusQuery;
use izar_common::id::{ProjectId, TenantId};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_consensus::chunk_pipe::{BlockingChannelReader, spawn_chunk_writer};
use izar_consensus::scrub;
use izar_state::base::text::SealedTextId;
use izar_state::command::{CommandRejection, import_exchanges, import_part};
use izar_state::items::ItemKindDiscriminant;
use izar_state::items::objects::ObjectStoreTaskKind;
use tokio::sync::mpsc;

use super::backup::streaming_response;
use super::error::Error;
use super::{ControlApi, ControlApiState};

/// The longest wait for the next chunk of an uploaded backup.
const RESTORE_UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// `GET /v1/damage`.
pub(super) async fn damage(
    State(control): ControlApiState,
) -> Result<Json<DataDamageReport>, Error> {
    let deps = &control.deps;
    let found = scrub::collect_damage(
        deps.raft.clone(),
        deps.data_dir.clone(),
        deps.blob_store.clone(),
    )
    .await;
    found
        .map(Json)
        .map_err(|error| Error::Internal(format!("{error:#}")))
}

/// `GET /v1/master-key`.
pub(super) async fn master_key(State(control): ControlApiState) -> Json<MasterKeyRotationStatus> {
    Json(control.deps.rotation.status().await)
}

/// `GET /v1/erasures`.
pub(super) async fn show_erasure_progress(
    State(control): ControlApiState,
) -> Result<Json<ErasureProgress>, Error> {
    control.deps.raft.wait_for_flush().await?;
    let mut progress = control.erasure_progress();
    // A partner that has never been met has none of the data.
    let state = control.deps.raft.state();
    if control.partner_site().is_ok() && !state.read(|state| state.is_partner_expected()) {
        let responses = control
            .deps
            .partner_link
            .query_all::<ErasureProgress>(PartnerStatusQuery::Erasures)
            .await;
        let is_complete = |(_, partner_progress): &(_, ErasureProgress)| {
            partner_progress.objects_deleted != Some(false)
                && partner_progress.storage_usable
                && partner_progress.log_purged
                && partner_progress.confirmed_by_partner
                && partner_progress.listed_with_backups
        };
        progress.confirmed_by_partner &= !responses.is_empty() && responses.iter().all(is_complete);
    }
    Ok(Json(progress))
}

impl ControlApi {
    /// How far erasures have got, without asking the other site.
    pub(super) fn erasure_progress(&self) -> ErasureProgress {
        let snapshot = self.deps.monitor.snapshots().borrow().clone();
        // A controller that does not respond may still have everything.
        let indexes_purged = snapshot
            .controllers
            .iter()
            .filter(|(node, _)| **node != self.deps.raft.origin().node)
            .map(|(_, reading)| reading.as_ref().map_or(0, |reading| reading.indexes_purged))
            .fold(
                self.deps
                    .knowledge_service
                    .purged_erasure_index()
                    .load(Relaxed),
                u64::min,
            );
        self.deps.raft.state().read(|state| ErasureProgress {
            storage_usable: !self.deps.raft.text_store().may_hold_erased(),
            log_purged: !state.log_has_erased_texts()
                && !state.has_pending_erasures()
                && indexes_purged >= state.last_erasure_index(),
            listed_with_backups: state
                .last_backup()
                .is_none_or(|backup| backup.applied >= state.last_erasure_index()),
            objects_deleted: (!state.spaces().is_empty()).then(|| {
                !state.has_pending_erasures()
                    && state.count_object_tasks(ObjectStoreTaskKind::FileDeletions) == 0
            }),
            confirmed_by_partner: state.unacknowledged_erasures() == 0,
        })
    }
}

/// `GET /v1/backup/erasures`: the sealed list of erasures and prohibitions.
pub(super) async fn erasures(State(control): ControlApiState) -> Response {
    let texts = control.deps.raft.text_store().pin();
    let state_copy = control
        .deps
        .raft
        .state()
        .read(izar_state::ReplicatedState::detached_copy_with_prohibitions);
    streaming_response(spawn_chunk_writer(move |out| {
        erasures::write(&state_copy, &texts, &control.deps.master_key, out).map(drop)
    }))
}

/// `GET /v1/tenants/{name}/backup`.
pub(super) async fn backup_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Response, Error> {
    control.refuse_in_drill()?;
    let (tenant, projects) = find_tenant(&control, &name).await?;
    let permit = control.try_acquire_backup_permit()?;
    control.try_record_local_act("idle", "backup started").await;
    Ok(streaming_response(spawn_chunk_writer(move |out| {
        let _permit = permit;
        let objects = &control.deps.objects;
        let runtime = tokio::runtime::Handle::current();
        tenant::write(
            &control.deps.raft,
            &tenant,
            &projects,
            &control.deps.master_key,
            |part, sealed| Ok(runtime.block_on(objects.full_text(part, sealed))?),
            out,
        )
    })))
}

/// The items that a restore counts: as for an erasure, those that users see as a whole.
const RESTORE_COUNTED_CATEGORIES: [ItemKindDiscriminant; 5] = [
    ItemKindDiscriminant::File,
    ItemKindDiscriminant::Store,
    ItemKindDiscriminant::Job,
    ItemKindDiscriminant::Adapter,
    ItemKindDiscriminant::BatchJob,
];

/// `PUT /v1/tenants/{name}/backup`. If it fails halfway, it can be repeated.
pub(super) async fn restore_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<TenantRestoreResult>, Error> {
    let (tenant, _) = find_tenant(&control, &name).await?;
    let _permit = control.try_acquire_backup_permit()?;
    let (chunk_sender, upload) = BlockingChannelReader::channel();
    let (batch_sender, batches) = mpsc::channel(1);
    let key = control.deps.master_key.clone();

    let receiving = async move {
        let mut body = body.into_data_stream();
        while let Ok(Some(Ok(chunk))) =
            tokio::time::timeout(RESTORE_UPLOAD_IDLE_TIMEOUT, body.next()).await
        {
            // After an error, the rest is still read, so that the client gets to see the error.
            let _ = chunk_sender.send(chunk).await;
        }
    };
    let reading = spawn_blocking(move || {
        tenant::read(upload, &tenant, &key, |mut batch| {
            reseal_batch(&key, &tenant, &mut batch)?;
            Ok(batch_sender.blocking_send(batch)?)
        })
    });
    let ((), read, imported) = tokio::join!(receiving, reading, import_batches(&control, batches));

    let imported = imported?;
    read.expect("reading does not panic")
        .map_err(|error| Error::Invalid(format!("the backup is unusable: {error:#}")))?;
    Ok(Json(imported))
}

/// Reseals a batch under the current master key, because a backup may be from the time of the previous one.
fn reseal_batch(
    key: &MasterKey,
    tenant: &TenantId,
    batch: &mut tenant::TenantRestoreBatch,
) -> Result<(), kms::Error> {
    match batch {
        tenant::TenantRestoreBatch::Wipe(_) => Ok(()),
        tenant::TenantRestoreBatch::ItemPart(part, sealed) => {
            kms::reseal_incoming(key, tenant, part.text_id(), sealed)
        }
        tenant::TenantRestoreBatch::Exchanges(all) => {
            all.iter_mut().try_for_each(|(exchange, sealed)| {
                kms::reseal_incoming(key, tenant, SealedTextId::exchange(exchange.turn), sealed)
            })
        }
    }
}

async fn import_batches(
    control: &ControlApi,
    mut batches: mpsc::Receiver<tenant::TenantRestoreBatch>,
) -> Result<TenantRestoreResult, Error> {
    let mut imported = TenantRestoreResult::default();
    let mut wipes = Vec::new();
    let mut item_names = BTreeSet::new();
    while let Some(batch) = batches.recv().await {
        let batch = match batch {
            tenant::TenantRestoreBatch::Wipe(wipe) => {
                wipes.push(wipe);
                continue;
            }
            tenant::TenantRestoreBatch::Exchanges(batch) => batch,
            tenant::TenantRestoreBatch::ItemPart(part, sealed) => {
                if RESTORE_COUNTED_CATEGORIES.contains(&part.item.kind.category()) {
                    item_names.insert(part.item.qualified_id());
                }
                super::objects::wait_for_upload_backlog(control).await?;
                let _reservation = control
                    .deps
                    .raft
                    .reserve_disk_space(Some(&part.item.tenant), sealed.len())
                    .await?;
                control.propose(import_part(&wipes, *part, sealed)).await?;
                continue;
            }
        };
        let tenant = batch.first().map(|(exchange, _)| &exchange.tenant);
        let bytes = batch.iter().map(|(_, sealed)| sealed.len()).sum();
        let _reservation = control.deps.raft.reserve_disk_space(tenant, bytes).await?;
        control
            .propose(import_exchanges(&wipes, batch.clone()))
            .await?;
        control.deps.raft.state().read(|state| {
            for (exchange, _) in &batch {
                let chain = state
                    .context(&exchange.project, exchange.link.context, 0)
                    .unwrap_or_default();
                if chain.iter().any(|stored| stored.turn == exchange.turn) {
                    imported.restored += 1;
                } else {
                    imported.skipped += 1;
                }
            }
        });
    }
    for (project, id) in item_names {
        let state = control.deps.raft.state();
        let counts = imported.items.get_or_insert_default();
        if state.read(|state| state.item(&project, id).is_some()) {
            counts.restored += 1;
        } else {
            counts.skipped += 1;
        }
    }
    Ok(imported)
}

/// A tenant and its projects.
pub(super) async fn find_tenant(
    control: &ControlApi,
    name: &str,
) -> Result<(TenantId, Vec<ProjectId>), Error> {
    let tenant = TenantId::new(name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let config = control.linearizable_config().await?;
    if !config.tenants.contains_key(&tenant) {
        return Err(CommandRejection::UnknownTenant(tenant).into());
    }
    let projects = config
        .projects
        .values()
        .filter(|project| project.tenant == tenant);
    let projects = projects.map(|project| project.id.clone()).collect();
    Ok((tenant, projects))
}
