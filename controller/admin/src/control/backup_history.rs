//! `GET /v1/backup/history`: what a client needs to tell this site's backups from those of other histories.
//!
//! Backups from before feature level 3 do not name their history. For those, the audit trail is the proof.

use axum::Json;
use axum::extract::State;
use izar_backup::lineage::{BackupsInAuditTrail, SiteLineage};
use izar_cluster::audit::search::{self, AuditScanStart, AuditSearchQuery};
use izar_config::drill;
use izar_state::ReplicatedState;
use izar_state::audit::{AuditEvent, AuditRecord};
use izar_state::cluster::histories::BackupLineageCommand;
use izar_state::command::{Command, CommandReply};
use schemars::JsonSchema;
use serde::Deserialize;

use super::audit::read_blocking;
use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::{ControlApi, ControlApiState};

/// The most records of each kind that are returned: hourly backups for over a year.
const MAX_LISTED_BACKUP_HISTORY_RECORDS: usize = 10_000;

/// The time in which to look for records of backups. Without it, the trail is not searched.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupHistoryQuery {
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

pub(super) async fn show(
    State(control): ControlApiState,
    query: QueryParams<BackupHistoryQuery>,
) -> Result<Json<SiteLineage>, Error> {
    let period = parse_query(query)?;
    let raft = &control.deps.raft;
    raft.read_index().await?;
    let mut lineage = raft.state().read(|state| SiteLineage {
        cluster: control.deps.cluster.clone(),
        site: state.site().clone(),
        history: state.history().cloned(),
        recorded: None,
    });
    if period.since_ms.or(period.until_ms).is_some() {
        lineage.recorded =
            Some(find_audited_backups(&control, lineage.site.to_string(), period).await?);
    }
    Ok(Json(lineage))
}

/// An alarm's text, if the latest backup was stored among those of another history.
pub fn foreign_backups_alarm(state: &ReplicatedState) -> Option<String> {
    let count = Some(state.foreign_backups()).filter(|count| *count > 0)?;
    let kept_as = &state.last_backup()?.kept_as;
    let location = kept_as
        .rsplit_once('/')
        .map_or(".", |(location, _)| location);
    // The location comes last, because an alert cuts a long text.
    Some(format!(
        "move away the backups of another history of this site ({count}), or remove them with izar backup \
         --remove-foreign --to PLACE; they are in {location}"
    ))
}

impl ControlApi {
    /// Proposes a change of the site's history directly, not as an administrator's act.
    pub(super) async fn propose_history_change(
        &self,
        command: BackupLineageCommand,
    ) -> Result<(), Error> {
        let raft = &self.deps.raft;
        match raft.propose(Command::History(command)).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    pub(super) fn is_drill(&self) -> bool {
        drill::is_marked(&self.deps.data_dir)
    }

    /// Refuses, during a drill, the calls whose results end up in a backup folder or an object store.
    pub(super) fn refuse_in_drill(&self) -> Result<(), Error> {
        if self.is_drill() {
            return Err(Error::Conflict(drill::RESTORE_DRILL_REFUSAL_MESSAGE.into()));
        }
        Ok(())
    }
}

async fn find_audited_backups(
    control: &ControlApi,
    site: String,
    period: BackupHistoryQuery,
) -> Result<BackupsInAuditTrail, Error> {
    let restores = AuditSearchQuery {
        site: Some(site),
        event: Some("cluster_rebuilt".to_owned()),
        ..AuditSearchQuery::default()
    };
    let backups = AuditSearchQuery {
        event: Some("backup_kept".to_owned()),
        since_ms: period.since_ms,
        until_ms: period.until_ms,
        ..restores.clone()
    };
    let store_reader = control.audit_reader(false).await?;
    let indexes = control.deps.audit.indexes();
    read_blocking(move || {
        let mut recorded = BackupsInAuditTrail::default();
        for search_query in [restores, backups] {
            for entry in search::find_page(
                &store_reader,
                &indexes,
                &search_query,
                AuditScanStart::FROM_NEWEST,
                MAX_LISTED_BACKUP_HISTORY_RECORDS,
            )?
            .records
            {
                match serde_json::from_str::<AuditRecord>(entry.record.get())?.what {
                    AuditEvent::BackupKept { backup } => {
                        let name = backup.kept_as.rsplit('/').next();
                        recorded.names.extend(name.map(str::to_owned));
                    }
                    AuditEvent::ClusterRebuilt { applied, .. } => recorded.restored.push(applied),
                    _ => {}
                }
            }
        }
        Ok(recorded)
    })
    .await
}
