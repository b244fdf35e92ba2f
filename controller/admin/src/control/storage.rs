//! A tenant's conversations as a whole: their backup, their restore, and how far erasures have got.
//! Also what is damaged on this controller, and which master keys the data needs.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State as Extract};
use axum::response::Response;
use futures_util::StreamExt;
use izar_admin_types::master_key::Replacement;
use izar_admin_types::storage::{Damage, Imported, Progress};
use izar_backup::{erasures, tenant};
use izar_cluster::kms;
use izar_cluster::sites::protocol::Question;
use izar_common::id::{ProjectId, TenantId};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_consensus::pieces::{Given, give};
use izar_consensus::scrub;
use izar_state::base::text::TextId;
use izar_state::command::{Rejection, import_exchanges, import_part};
use izar_state::items::Class;
use izar_state::items::objects::Queue;
use tokio::sync::mpsc;

use super::backup::streamed;
use super::error::Error;
use super::{Control, Shared};

/// The longest pause in an upload.
const STALL: Duration = Duration::from_secs(60);

/// `GET /v1/damage`.
pub(super) async fn damage(Extract(control): Shared) -> Result<Json<Damage>, Error> {
    let parts = &control.parts;
    let found = scrub::damage(
        parts.raft.clone(),
        parts.data_dir.clone(),
        parts.store.clone(),
    )
    .await;
    found
        .map(Json)
        .map_err(|error| Error::Internal(format!("{error:#}")))
}

/// `GET /v1/master-key`.
pub(super) async fn master_key(Extract(control): Shared) -> Json<Replacement> {
    Json(control.parts.rotation.status().await)
}

/// `GET /v1/erasures`.
pub(super) async fn progress(Extract(control): Shared) -> Result<Json<Progress>, Error> {
    control.parts.raft.durable().await?;
    let mut progress = control.erasure_progress();
    if control.partner().is_ok() {
        let answers = control
            .parts
            .sites
            .inquire::<Progress>(Question::Erasures)
            .await;
        let is_complete = |(_, there): &(_, Progress)| {
            there.objects_deleted != Some(false)
                && there.storage_usable
                && there.log_purged
                && there.confirmed_by_partner
                && there.listed_with_backups
        };
        progress.confirmed_by_partner &= !answers.is_empty() && answers.iter().all(is_complete);
    }
    Ok(Json(progress))
}

impl Control {
    /// How far erasures have got, without asking the other site.
    pub(super) fn erasure_progress(&self) -> Progress {
        let site = self.parts.monitor.snapshots().borrow().clone();
        // A controller that does not answer may still have everything.
        let indexes_purged = site
            .controllers
            .iter()
            .filter(|(node, _)| **node != self.parts.raft.origin().node)
            .filter_map(|(_, reading)| reading.as_ref().map_or(Some(0), |it| it.indexes_purged))
            .fold(self.parts.knowledge.purged().load(Relaxed), u64::min);
        self.parts.raft.state().read(|state| Progress {
            storage_usable: !self.parts.raft.texts().may_hold_erased(),
            log_purged: !state.log_has_erased()
                && !state.has_pending_erasures()
                && indexes_purged >= state.last_erasure(),
            listed_with_backups: state
                .last_backup()
                .is_none_or(|backup| backup.applied >= state.last_erasure()),
            objects_deleted: (!state.spaces().is_empty()).then(|| {
                !state.has_pending_erasures() && state.count_object_tasks(Queue::FileDeletions) == 0
            }),
            confirmed_by_partner: state.unacknowledged_erasures() == 0,
        })
    }
}

/// `GET /v1/backup/erasures`: the sealed list.
pub(super) async fn erasures(Extract(control): Shared) -> Response {
    let stored = control.parts.raft.state().read(izar_state::State::detached);
    streamed(give(move |out| {
        erasures::write(stored.erasures(), &control.parts.master_key, out).map(drop)
    }))
}

/// `GET /v1/tenants/{name}/backup`.
pub(super) async fn backup(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Response, Error> {
    control.refuse_in_drill()?;
    let (tenant, projects) = find(&control, &name).await?;
    let place = control.backup_place()?;
    control.note_local("idle", "backup started").await;
    Ok(streamed(give(move |out| {
        let _place = place;
        let objects = &control.parts.objects;
        let runtime = tokio::runtime::Handle::current();
        tenant::write(
            &control.parts.raft,
            &tenant,
            &projects,
            &control.parts.master_key,
            |part, sealed| Ok(runtime.block_on(objects.full_text(part, sealed))?),
            out,
        )
    })))
}

/// The items that a restore counts: as for an erasure, those that users see as a whole.
const COUNTED: [Class; 5] = [
    Class::File,
    Class::Store,
    Class::Job,
    Class::Adapter,
    Class::BatchJob,
];

/// `PUT /v1/tenants/{name}/backup`. If it fails halfway, it can be repeated.
pub(super) async fn restore(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Imported>, Error> {
    let (tenant, _) = find(&control, &name).await?;
    let _place = control.backup_place()?;
    let ((pieces, given), (put, batches)) = (Given::queue(), mpsc::channel(1));
    let key = control.parts.master_key.clone();

    let receiving = async move {
        let mut body = body.into_data_stream();
        while let Ok(Some(Ok(piece))) = tokio::time::timeout(STALL, body.next()).await {
            // After an error, the rest is still read, so that the client gets to see the error.
            let _ = pieces.send(piece).await;
        }
    };
    let reading = spawn_blocking(move || {
        tenant::read(given, &tenant, &key, |mut batch| {
            adopt(&key, &tenant, &mut batch)?;
            Ok(put.blocking_send(batch)?)
        })
    });
    let ((), read, imported) = tokio::join!(receiving, reading, import(&control, batches));

    let imported = imported?;
    read.expect("reading does not panic")
        .map_err(|error| Error::Invalid(format!("the backup is unusable: {error:#}")))?;
    Ok(Json(imported))
}

/// A backup may be from the time of the previous master key.
fn adopt(key: &MasterKey, tenant: &TenantId, batch: &mut tenant::Batch) -> Result<(), kms::Error> {
    match batch {
        tenant::Batch::Wipe(_) => Ok(()),
        tenant::Batch::Part(part, sealed) => kms::adopt(key, tenant, part.text(), sealed),
        tenant::Batch::Exchanges(all) => all.iter_mut().try_for_each(|(exchange, sealed)| {
            kms::adopt(key, tenant, TextId::exchange(exchange.turn), sealed)
        }),
    }
}

async fn import(
    control: &Control,
    mut batches: mpsc::Receiver<tenant::Batch>,
) -> Result<Imported, Error> {
    let mut imported = Imported::default();
    let mut wipes = Vec::new();
    let mut item_names = BTreeSet::new();
    while let Some(batch) = batches.recv().await {
        let batch = match batch {
            tenant::Batch::Wipe(wipe) => {
                wipes.push(wipe);
                continue;
            }
            tenant::Batch::Exchanges(batch) => batch,
            tenant::Batch::Part(part, sealed) => {
                if COUNTED.contains(&part.item.kind.class()) {
                    item_names.insert(part.item.name());
                }
                super::objects::wait_for_room(control).await?;
                let _room = control
                    .parts
                    .raft
                    .reserve(Some(&part.item.tenant), sealed.len())
                    .await?;
                control.order(import_part(&wipes, *part, sealed)).await?;
                continue;
            }
        };
        let tenant = batch.first().map(|(exchange, _)| &exchange.tenant);
        let bytes = batch.iter().map(|(_, sealed)| sealed.len()).sum();
        let _room = control.parts.raft.reserve(tenant, bytes).await?;
        control
            .order(import_exchanges(&wipes, batch.clone()))
            .await?;
        control.parts.raft.state().read(|state| {
            for (exchange, _) in &batch {
                let chain = state
                    .context(&exchange.project, exchange.link.context, 0)
                    .unwrap_or_default();
                match chain.iter().any(|stored| stored.turn == exchange.turn) {
                    true => imported.restored += 1,
                    false => imported.skipped += 1,
                }
            }
        });
    }
    for (project, id) in item_names {
        let state = control.parts.raft.state();
        let counts = imported.items.get_or_insert_default();
        match state.read(|state| state.item(&project, id).is_some()) {
            true => counts.restored += 1,
            false => counts.skipped += 1,
        }
    }
    Ok(imported)
}

/// A tenant and its projects.
pub(super) async fn find(
    control: &Control,
    name: &str,
) -> Result<(TenantId, Vec<ProjectId>), Error> {
    let tenant = TenantId::new(name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let config = control.current().await?;
    if !config.tenants.contains_key(&tenant) {
        return Err(Rejection::UnknownTenant(tenant).into());
    }
    let projects = config
        .projects
        .values()
        .filter(|project| project.tenant == tenant);
    let projects = projects.map(|project| project.id.clone()).collect();
    Ok((tenant, projects))
}
