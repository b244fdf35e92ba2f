//! `GET /v1/backup`: streams an encrypted backup of this controller's data.
//!
//! A backup from any controller contains everything that the cluster acknowledged before. It is
//! encrypted here, so the client does not need the master key. If the stream ends with an error,
//! the backup is incomplete. After the client has stored a backup, it reports that with `POST
//! /v1/backup`, so that every controller knows the age of the last one.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State as Extract};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use izar_admin_types::storage::{Kept, Names, Sent};
use izar_backup::contents::Tenants;
use izar_backup::take::{Chaining, Taking};
use izar_backup::{Header, segment};
use izar_common::tasks::spawn_blocking;
use izar_consensus::pieces;
use izar_consensus::store::Sealed;
use izar_state::cluster::histories::{HistoryId, Order};
use izar_state::cluster::last_backup::{LastBackup, PLACE_BYTES};
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::error::Error;
use super::orders::{JsonBody, read};
use super::{Control, Shared};

/// How many sent backups are remembered. A client asks about its own as soon as it has stored it.
const RECENT: usize = 8;
const NO_PANIC: &str = "no panic while the sent backups are held";

/// The last backups that this controller sent, newest first.
pub(super) type Recent = VecDeque<(Header, Sent)>;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Asked {
    /// Include the weights of models.
    #[serde(default)]
    models: bool,
    /// Leave out sealed audit segments, which the client stores separately (`/v1/backup/segments`).
    #[serde(default)]
    apart: bool,
    /// Use format 2, so that a later backup can inherit from this one. Ignored at feature level 1.
    #[serde(default)]
    chain: bool,
    /// With `chain`: nonces of earlier backups, separated by commas. If possible, inherit from the
    /// first that this controller took. `NONCE:BYTES` also checks the stored size of its chain.
    bases: Option<String>,
    /// The highest `history.serial` of this history in the place where the backup will be stored.
    #[serde(default)]
    seen: u64,
}

pub async fn backup(
    Extract(control): Shared,
    asked: Result<Query<Asked>, QueryRejection>,
) -> Result<Response, Error> {
    let Query(Asked {
        models,
        apart,
        chain,
        bases,
        seen,
    }) = asked.map_err(|error| Error::Invalid(error.body_text()))?;
    control.refuse_in_drill()?;
    let place = control.backup_place()?;
    let new_id = HistoryId(rand::random());
    control
        .change_history(Order::BeginBackup { new_id, seen })
        .await?;
    control.note_local("idle", "backup started").await;
    let texts = control.parts.raft.texts().pin();
    let store = control.parts.raft.durable().await?;
    let parts = &control.parts;
    let taking = Taking::of(
        &parts.raft,
        store,
        &parts.cluster,
        &parts.master_key,
        models,
    )
    .await;
    let taking = taking.map_err(|error| Error::Internal(format!("{error:#}")))?;
    let data_dir = parts.data_dir.clone();
    let taking = taking
        .of_tenants(Tenants::WithoutStorage, texts)
        .with_chaining(chain.then_some(Chaining { data_dir, bases }));
    let taking = if apart {
        taking.with_trail_listed()
    } else {
        taking
    };
    // Keeps the files of models that are removed while the backup runs.
    let (files, hold) = (parts.store.clone(), parts.store.hold().await);
    let done = move |header, sent| {
        let mut recent = control.sent_backups.lock().expect(NO_PANIC);
        recent.push_front((header, sent));
        recent.truncate(RECENT);
        drop((place, hold));
    };
    Ok(streamed(taking.start(files, done)))
}

/// `GET /v1/backup/sent/{nonce}`: what the backup with this nonce in its header lacks. The client has no
/// key to find that out itself.
pub async fn sent(
    Extract(control): Shared,
    Path(nonce): Path<String>,
) -> Result<Json<Sent>, Error> {
    let recent = control.sent_backups.lock().expect(NO_PANIC);
    let found = recent.iter().find(|(header, _)| header.nonce == nonce);
    // Not 404, which means that the controller is too old for this route.
    let unknown = || Error::Conflict("this controller has not sent that backup recently".into());
    found
        .map(|(_, sent)| Json(sent.clone()))
        .ok_or_else(unknown)
}

impl Control {
    /// Permission to make or read a backup.
    pub(super) fn backup_place(&self) -> Result<OwnedSemaphorePermit, Error> {
        let place = self.backing_up.clone().try_acquire_owned();
        place.map_err(|_| {
            Error::Conflict("this controller is already creating or restoring a backup".into())
        })
    }
}

pub(super) fn streamed(taken: mpsc::Receiver<io::Result<Bytes>>) -> Response {
    // An empty piece marks the end. Without it, the stream must end with an error.
    let pieces = stream::unfold(taken, |mut taken| async {
        let broken = || Err(io::Error::other("the backup ended early"));
        match taken.recv().await.unwrap_or_else(broken) {
            Ok(piece) if piece.is_empty() => None,
            piece => Some((piece, taken)),
        }
    });
    (
        [(CONTENT_TYPE, "application/octet-stream")],
        Body::from_stream(pieces),
    )
        .into_response()
}

/// This controller's sealed audit segments, with their file names next to a backup.
async fn segments(control: &Control) -> Result<Vec<(String, Sealed)>, Error> {
    control.refuse_in_drill()?;
    let disk = control.parts.raft.on_disk();
    let listed = spawn_blocking(move || disk.here())
        .await
        .expect("reading does not panic");
    let listed = listed.map_err(|error| Error::Internal(format!("{error:#}")))?;
    let parts = &control.parts;
    let key = parts.master_key.fingerprint();
    let named = |sealed: Sealed| {
        let name = parts
            .raft
            .state()
            .read(|state| segment::name_under(&parts.cluster, state, &key, &sealed));
        (name, sealed)
    };
    Ok(listed.into_iter().map(named).collect())
}

pub async fn segment_names(Extract(control): Shared) -> Result<Json<Names>, Error> {
    Ok(Json(Names {
        names: segments(&control)
            .await?
            .into_iter()
            .map(|(name, _)| name)
            .collect(),
    }))
}

/// `GET /v1/backup/segments/{name}`: one of them, encrypted with the master key.
pub async fn one_segment(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Response, Error> {
    let found = segments(&control)
        .await?
        .into_iter()
        .find(|(known, _)| *known == name);
    let (_, sealed) = found
        .ok_or_else(|| Error::NotFound(format!("this controller has no audit segment {name}")))?;
    // A segment is stored only once, so a damaged copy would never be replaced.
    let disk = control.parts.raft.on_disk();
    let checked = disk.sealed().verify(sealed.hash, Duration::ZERO).await;
    if !checked.map_err(|error| Error::Internal(format!("read {name}: {error}")))? {
        return Err(Error::NotFound(format!(
            "this controller's copy of {name} is damaged"
        )));
    }
    let (path, key) = (
        control.parts.raft.on_disk().sealed().path(&sealed.hash),
        control.parts.master_key.clone(),
    );
    Ok(streamed(pieces::give(move |out| {
        segment::write(&sealed, &path, &key, out).map(drop)
    })))
}

pub async fn kept(
    Extract(control): Shared,
    body: JsonBody<Kept>,
) -> Result<Json<LastBackup>, Error> {
    let Kept {
        taken_ms,
        applied,
        kept_as,
        foreign,
    } = read(body).await?;
    if kept_as.len() > PLACE_BYTES {
        return Err(Error::Invalid(format!(
            "kept_as: longer than {PLACE_BYTES} bytes"
        )));
    }
    let backup = LastBackup {
        node: control.parts.raft.origin().node.clone(),
        taken_ms,
        applied,
        kept_as,
    };
    control.order(Command::NoteBackup(backup.clone())).await?;
    if let Some(count) = foreign {
        control.change_history(Order::NoteForeign(count)).await?;
    }
    Ok(Json(backup))
}
