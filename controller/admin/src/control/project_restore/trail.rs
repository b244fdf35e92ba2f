//! Writes a restore into the audit trail, and reads from it what has happened to a project's items since a backup.
//!
//! The records name items by their ids alone, because names may be personal. Later restores read these texts, so they
//! are a format.

use izar_admin_types::project_restore::{ItemRestoreOutcome, ProjectRestoreReport};
use izar_backup::project::plan::{DocumentMarker, TrailFacts};
use izar_cluster::audit::search::{self, AuditScanStart, AuditSearchQuery};
use izar_common::id::{ItemId, ProjectId};
use izar_state::audit::acts::AdminCallAuditRecord;
use izar_state::audit::{AuditEvent, AuditRecord};
use izar_state::command::{AdminCallEffect, CommandReply};
use izar_state::items::ItemKind;

use crate::control::ControlApi;
use crate::control::audit::read_blocking;
use crate::control::error::Error;

const START_RECORD_PREFIX: &str = "restoring from ";
const END_RECORD_PREFIX: &str = "finished restoring from ";
/// The most items in a record, which keeps it below 16 KiB.
const ITEMS_PER_RECORD: usize = 100;
/// The trail is read from this long before the backup, which may lack what the other site had not sent yet.
const TRAIL_LOOKBACK_MS: u64 = 24 * 3_600_000;
const RECORDS_PER_PAGE: usize = 1_000;

/// The facts, and what is needed to compute `restored_and_wiped`.
#[derive(Default)]
struct TrailReader {
    facts: TrailFacts,
    /// New ids, each with the time at which its restore began.
    started: Vec<(u64, ItemId)>,
    finished_ms: Vec<u64>,
}

/// A listing shows the names of files, so nobody gets one without a record.
pub async fn record_listing(control: &ControlApi, backup: &str) -> Result<(), Error> {
    record(control, format!("read the deleted items in {backup}")).await
}

/// Records every new id before its item exists.
pub async fn record_start(
    control: &ControlApi,
    report: &ProjectRestoreReport,
) -> Result<(), Error> {
    let pairs: Vec<String> = report
        .with_outcome(ItemRestoreOutcome::Restorable)
        .filter_map(|item| Some(format!("{} as {}", item.id, item.new_id.as_ref()?)))
        .collect();
    for pairs in pairs.chunks(ITEMS_PER_RECORD) {
        let text = format!(
            "{START_RECORD_PREFIX}{}: {}",
            report.backup,
            pairs.join(", ")
        );
        record(control, text).await?;
    }
    Ok(())
}

pub async fn record_end(control: &ControlApi, backup: &str) -> Result<(), Error> {
    record(control, format!("{END_RECORD_PREFIX}{backup}")).await
}

/// Reads the records of both sites.
pub async fn read_facts(
    control: &ControlApi,
    project: &ProjectId,
    backup_ms: u64,
) -> Result<TrailFacts, Error> {
    let mut query = AuditSearchQuery {
        project: Some(project.to_string()),
        since_ms: Some(backup_ms.saturating_sub(TRAIL_LOOKBACK_MS)),
        ..AuditSearchQuery::default()
    };
    let disk = control.audit_reader(false).await?;
    let indexes = control.deps.audit.indexes();
    read_blocking(move || {
        let mut reader = TrailReader::default();
        for event in ["item_removed", "item_stored", "administered"] {
            query.event = Some(event.to_owned());
            let mut start = Some(AuditScanStart::FROM_NEWEST);
            while let Some(from) = start {
                let page = search::find_page(&disk, &indexes, &query, from, RECORDS_PER_PAGE)?;
                for entry in &page.records {
                    reader.add(serde_json::from_str(entry.record.get())?);
                }
                start = page.next_position().map(AuditScanStart::Before);
            }
        }
        Ok(reader.finish())
    })
    .await
}

async fn record(control: &ControlApi, after: String) -> Result<(), Error> {
    let before = String::new();
    let act = AdminCallEffect::Local { before, after };
    match control.propose_admin_call(act).await? {
        CommandReply::Done => Ok(()),
        CommandReply::Rejected(rejection) => Err(rejection.into()),
    }
}

impl TrailReader {
    fn add(&mut self, record: AuditRecord) {
        match record.what {
            AuditEvent::ItemRemoved { item, key, .. } => {
                self.facts.removed_by.insert(item, key);
            }
            AuditEvent::ItemStored {
                item: id,
                kind: kind @ (ItemKind::Withdrawal { .. } | ItemKind::Replacement),
                owners,
                ..
            } => self.facts.markers.push(DocumentMarker { id, kind, owners }),
            AuditEvent::ItemStored {
                kind: ItemKind::Document,
                owners,
                ..
            } => self
                .facts
                .knowledge_base_files
                .extend(owners.get(1).copied()),
            AuditEvent::Administered { act } if act.refused.is_none() => {
                self.add_act(record.at.ms(), *act);
            }
            _ => {}
        }
    }

    fn add_act(&mut self, at_ms: u64, act: AdminCallAuditRecord) {
        let request = act.call.request.split('?').next().unwrap_or_default();
        let text = act.after.as_str().unwrap_or_default();
        if request.starts_with("DELETE ") && request.ends_with("/data") {
            self.facts.wiped_by.push((at_ms, act.call.actor));
        } else if text.starts_with(END_RECORD_PREFIX) {
            self.finished_ms.push(at_ms);
        } else if text.starts_with(START_RECORD_PREFIX) {
            // Each pair ends with a new id. A document's is that of its file, and says nothing about that file.
            let pairs = text.split(", ").filter(|pair| !pair.contains('/'));
            let ids = pairs.filter_map(|pair| pair.rsplit(['-', '_']).next()?.parse().ok());
            self.started.extend(ids.map(|id| (at_ms, id)));
        }
    }

    fn finish(mut self) -> TrailFacts {
        let wiped_ms = self.facts.wiped_by.iter().map(|(at_ms, _)| *at_ms).max();
        let finished = self.finished_ms.into_iter();
        let finished_ms = finished.filter(|at_ms| Some(*at_ms) <= wiped_ms).max();
        self.started
            .retain(|(at_ms, _)| Some(*at_ms) <= finished_ms);
        self.facts.restored_and_wiped = self.started.into_iter().map(|(_, id)| id).collect();
        self.facts
    }
}
