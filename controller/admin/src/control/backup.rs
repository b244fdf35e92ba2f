//! `GET /v1/backup`: streams an encrypted backup of this controller's data.
//!
//! A backup from any controller contains everything that the cluster acknowledged before. It is
//! encrypted here, so the client does not need the master key. If the stream ends with an error,
//! the backup is incomplete. After the client has stored a backup, it reports that with `POST
//! /v1/backup`, so that every controller knows the age of the last one.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use izar_admin_types::storage::{AuditSegmentNames, Kept, SentBackupReport};
use izar_backup::contents::IncludedTenants;
use izar_backup::take::{IncrementalBackupOptions, PreparedBackup};
use izar_backup::{BackupHeader, segment};
use izar_cluster::catalog;
use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_consensus::chunk_pipe;
use izar_consensus::store::SealedAuditSegment;
use izar_state::cluster::histories::{BackupLineageCommand, BackupLineageId};
use izar_state::cluster::last_backup::{LastBackup, MAX_BACKUP_LOCATION_BYTES};
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};

/// How many sent backups are remembered. A client asks about its own as soon as it has stored it.
const MAX_REMEMBERED_SENT_BACKUPS: usize = 8;
const POISONED_LOCK_MESSAGE: &str = "no panic while the sent backups are held";

/// The last backups that this controller sent, newest first.
pub(super) type RecentSentBackups = VecDeque<SentBackup>;

pub(super) struct SentBackup {
    header: BackupHeader,
    report: SentBackupReport,
    /// The encrypted revisions whose weights it holds, if it has weights.
    encrypted_weights: Option<BTreeSet<Hash>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupQuery {
    /// Include the weights of models.
    #[serde(default)]
    models: bool,
    /// Leave out sealed audit segments, which the client stores separately (`/v1/backup/segments`).
    #[serde(default)]
    apart: bool,
    /// Use format 2, so that a later backup can inherit from this one.
    #[serde(default)]
    chain: bool,
    /// With `chain`: nonces of earlier backups, separated by commas. If possible, inherit from the
    /// first that this controller took. `NONCE:BYTES` also checks the stored size of its chain.
    bases: Option<String>,
    /// The highest `history.serial` of this history in the place where the backup will be stored.
    #[serde(default)]
    seen: u64,
}

pub async fn create_backup(
    State(control): ControlApiState,
    query: Result<Query<BackupQuery>, QueryRejection>,
) -> Result<Response, Error> {
    let Query(BackupQuery {
        models,
        apart,
        chain,
        bases: base_nonces,
        seen,
    }) = query.map_err(|error| Error::Invalid(error.body_text()))?;
    control.refuse_in_drill()?;
    let permit = control.try_acquire_backup_permit()?;
    let new_id = BackupLineageId(rand::random());
    control
        .propose_history_change(BackupLineageCommand::BeginBackup { new_id, seen })
        .await?;
    control.try_record_local_act("idle", "backup started").await;
    // Before the backup is prepared, so that it holds at least these.
    let encrypted_weights = if models {
        Some(control.encrypted_weights_here().await)
    } else {
        None
    };
    let texts_pin = control.deps.raft.text_store().pin();
    let store = control.deps.raft.wait_for_flush().await?;
    let deps = &control.deps;
    let backup =
        PreparedBackup::prepare(&deps.raft, store, &deps.cluster, &deps.master_key, models).await;
    let backup = backup.map_err(|error| Error::Internal(format!("{error:#}")))?;
    let data_dir = deps.data_dir.clone();
    let backup = backup
        .with_tenants(IncludedTenants::WithoutOwnStorage, texts_pin)
        .with_chain_options(chain.then_some(IncrementalBackupOptions {
            data_dir,
            base_nonces,
        }));
    let backup = if apart {
        backup.with_segments_listed()
    } else {
        backup
    };
    // Keeps the files of models that are removed while the backup runs.
    let blob_store = deps.blob_store.clone();
    let sweep_block = deps.blob_store.block_sweeps().await;
    let on_done = move |header, report| {
        let mut recent = control.sent_backups.lock().expect(POISONED_LOCK_MESSAGE);
        recent.push_front(SentBackup {
            header,
            report,
            encrypted_weights,
        });
        recent.truncate(MAX_REMEMBERED_SENT_BACKUPS);
        drop((permit, sweep_block));
    };
    Ok(streaming_response(backup.start(blob_store, on_done)))
}

/// `GET /v1/backup/sent/{nonce}`: what the backup with this nonce in its header lacks. The client has no
/// key to find that out itself.
pub async fn sent_backup_report(
    State(control): ControlApiState,
    Path(nonce): Path<String>,
) -> Result<Json<SentBackupReport>, Error> {
    let recent = control.sent_backups.lock().expect(POISONED_LOCK_MESSAGE);
    let found = recent.iter().find(|sent| sent.header.nonce == nonce);
    // Not 404, which the command line of 0.5.0 takes for an unknown route.
    let unknown = || Error::Conflict("this controller has not sent that backup recently".into());
    found
        .map(|sent| Json(sent.report.clone()))
        .ok_or_else(unknown)
}

impl ControlApi {
    /// The encrypted revisions of which this controller has all files.
    async fn encrypted_weights_here(&self) -> BTreeSet<Hash> {
        let config = self.deps.raft.config().borrow().clone();
        let store = self.deps.blob_store.clone();
        let found = spawn_blocking(move || {
            let models = config.models.values();
            models
                .filter(|model| model.manifest.encryption.is_some())
                .filter(|model| catalog::has_all_files(&store, &model.manifest))
                .map(|model| model.revision)
                .collect::<BTreeSet<_>>()
        });
        found.await.expect("looking for files does not panic")
    }

    /// The encrypted weights in a backup with weights that this controller has sent recently.
    fn encrypted_weights_in(&self, taken_ms: u64, applied: u64) -> Option<BTreeSet<Hash>> {
        let recent = self.sent_backups.lock().expect(POISONED_LOCK_MESSAGE);
        let is_it =
            |sent: &&SentBackup| sent.header.taken_ms == taken_ms && sent.header.applied == applied;
        recent.iter().find(is_it)?.encrypted_weights.clone()
    }

    /// Takes this controller's one permit to create or restore a backup. Fails if it is taken.
    pub(super) fn try_acquire_backup_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = self.backup_slot.clone().try_acquire_owned();
        permit.map_err(|_| {
            Error::Conflict("this controller is already creating or restoring a backup".into())
        })
    }
}

/// Streams the chunks from `chunks` as a response body.
pub(super) fn streaming_response(chunks: mpsc::Receiver<io::Result<Bytes>>) -> Response {
    // An empty chunk marks the end. Without it, the stream must end with an error.
    let body_stream = stream::unfold(chunks, |mut chunks| async {
        let broken = || Err(io::Error::other("the backup ended early"));
        match chunks.recv().await.unwrap_or_else(broken) {
            Ok(chunk) if chunk.is_empty() => None,
            chunk => Some((chunk, chunks)),
        }
    });
    (
        [(CONTENT_TYPE, "application/octet-stream")],
        Body::from_stream(body_stream),
    )
        .into_response()
}

/// This controller's sealed audit segments, with their file names next to a backup.
async fn sealed_segments(control: &ControlApi) -> Result<Vec<(String, SealedAuditSegment)>, Error> {
    control.refuse_in_drill()?;
    let store_reader = control.deps.raft.disk_reader();
    let listed = spawn_blocking(move || store_reader.local_segments())
        .await
        .expect("reading does not panic");
    let listed = listed.map_err(|error| Error::Internal(format!("{error:#}")))?;
    let deps = &control.deps;
    let key = deps.master_key.fingerprint();
    let named = |sealed: SealedAuditSegment| {
        let name = deps
            .raft
            .state()
            .read(|state| segment::file_name_for_key(&deps.cluster, state, &key, &sealed));
        (name, sealed)
    };
    Ok(listed.into_iter().map(named).collect())
}

pub async fn segment_names(
    State(control): ControlApiState,
) -> Result<Json<AuditSegmentNames>, Error> {
    Ok(Json(AuditSegmentNames {
        names: sealed_segments(&control)
            .await?
            .into_iter()
            .map(|(name, _)| name)
            .collect(),
    }))
}

/// `GET /v1/backup/segments/{name}`: one sealed audit segment, encrypted with the master key.
pub async fn get_segment(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Response, Error> {
    let found = sealed_segments(&control)
        .await?
        .into_iter()
        .find(|(known, _)| *known == name);
    let (_, sealed) = found
        .ok_or_else(|| Error::NotFound(format!("this controller has no audit segment {name}")))?;
    // A segment is stored only once, so a damaged copy would never be replaced.
    let store_reader = control.deps.raft.disk_reader();
    let checked = store_reader
        .sealed_store()
        .verify(sealed.hash, Duration::ZERO)
        .await;
    if !checked.map_err(|error| Error::Internal(format!("read {name}: {error}")))? {
        return Err(Error::NotFound(format!(
            "this controller's copy of {name} is damaged"
        )));
    }
    let path = control
        .deps
        .raft
        .disk_reader()
        .sealed_store()
        .path(&sealed.hash);
    let key = control.deps.master_key.clone();
    Ok(streaming_response(chunk_pipe::spawn_chunk_writer(
        move |out| segment::write(&sealed, &path, &key, out).map(drop),
    )))
}

/// `POST /v1/backup`: records where the client has stored a backup.
pub async fn record_stored_backup(
    State(control): ControlApiState,
    body: UnreadJsonBody<Kept>,
) -> Result<Json<LastBackup>, Error> {
    let Kept {
        taken_ms,
        applied,
        kept_as,
        foreign,
    } = read_json(body).await?;
    if kept_as.len() > MAX_BACKUP_LOCATION_BYTES {
        return Err(Error::Invalid(format!(
            "kept_as: longer than {MAX_BACKUP_LOCATION_BYTES} bytes"
        )));
    }
    let backup = LastBackup {
        node: control.deps.raft.origin().node.clone(),
        taken_ms,
        applied,
        kept_as,
    };
    control.propose(Command::NoteBackup(backup.clone())).await?;
    if let Some(count) = foreign {
        control
            .propose_history_change(BackupLineageCommand::NoteForeign(count))
            .await?;
    }
    // `--keep` removes a backup with weights only for a later one with weights, so the latest one counts.
    if let Some(revisions) = control.encrypted_weights_in(taken_ms, applied) {
        control
            .propose_history_change(BackupLineageCommand::NoteWeights(revisions))
            .await?;
    }
    Ok(Json(backup))
}
