//! `GET /v1/backup/history`: what a client needs to tell this site's backups from those of other histories.
//!
//! Backups from before feature level 3 do not name their history. For those, the audit trail is the proof.

use axum::Json;
use axum::extract::State as Extract;
use izar_backup::lineage::{Lineage, Recorded};
use izar_cluster::audit::search::{self, Query, Start};
use izar_common::wire::level;
use izar_config::drill;
use izar_state::State;
use izar_state::audit::{Event, Record};
use izar_state::cluster::histories::Order;
use izar_state::command::{Command, Reply};
use schemars::JsonSchema;
use serde::Deserialize;

use super::audit::blocking;
use super::error::Error;
use super::listings::{Asked, query};
use super::{Control, Shared};

/// The most records of each kind that are returned: hourly backups for over a year.
const RECORDS: usize = 10_000;

/// The time in which to look for records of backups. Without it, the trail is not searched.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Period {
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

pub(super) async fn show(
    Extract(control): Shared,
    asked: Asked<Period>,
) -> Result<Json<Lineage>, Error> {
    let period = query(asked)?;
    let raft = &control.parts.raft;
    raft.read_index().await?;
    let mut lineage = raft.state().read(|state| Lineage {
        cluster: control.parts.cluster.clone(),
        site: state.site().clone(),
        history: state.history().cloned(),
        recorded: None,
    });
    if period.since_ms.or(period.until_ms).is_some() {
        lineage.recorded = Some(recorded(&control, lineage.site.to_string(), period).await?);
    }
    Ok(Json(lineage))
}

/// Says so if the latest backup was stored among those of another history.
pub fn foreign_backups(state: &State) -> Option<String> {
    let count = Some(state.foreign_backups()).filter(|count| *count > 0)?;
    let kept_as = &state.last_backup()?.kept_as;
    let place = kept_as.rsplit_once('/').map_or(".", |(place, _)| place);
    // The place comes last, because an alert cuts a long text.
    Some(format!(
        "move away the backups of another history of this site ({count}), or remove them with izar backup \
         --remove-foreign --to PLACE; they are in {place}"
    ))
}

impl Control {
    /// Does nothing below feature level 3.
    pub(super) async fn change_history(&self, order: Order) -> Result<(), Error> {
        let raft = &self.parts.raft;
        raft.read_index().await?;
        if raft.state().read(State::level) < level::THIRD {
            return Ok(());
        }
        match raft.propose(Command::History(order)).await? {
            Reply::Done => Ok(()),
            Reply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    pub(super) fn is_drill(&self) -> bool {
        drill::is_marked(&self.parts.data_dir)
    }

    /// Guards the calls whose results end up in a backup folder or an object store.
    pub(super) fn refuse_in_drill(&self) -> Result<(), Error> {
        if self.is_drill() {
            return Err(Error::Conflict(drill::REFUSAL.into()));
        }
        Ok(())
    }
}

async fn recorded(control: &Control, site: String, period: Period) -> Result<Recorded, Error> {
    let restores = Query {
        site: Some(site),
        event: Some("cluster_rebuilt".to_owned()),
        ..Query::default()
    };
    let backups = Query {
        event: Some("backup_kept".to_owned()),
        since_ms: period.since_ms,
        until_ms: period.until_ms,
        ..restores.clone()
    };
    let disk = control.trail(false).await?;
    let indexes = control.parts.audit.indexes();
    blocking(move || {
        let mut recorded = Recorded::default();
        for wanted in [restores, backups] {
            for entry in search::page(&disk, &indexes, &wanted, Start::NEWEST, RECORDS)?.records {
                match serde_json::from_str::<Record>(entry.record.get())?.what {
                    Event::BackupKept { backup } => {
                        let name = backup.kept_as.rsplit('/').next();
                        recorded.names.extend(name.map(str::to_owned));
                    }
                    Event::ClusterRebuilt { applied, .. } => recorded.restored.push(applied),
                    _ => {}
                }
            }
        }
        Ok(recorded)
    })
    .await
}
