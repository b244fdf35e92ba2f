//! Decides which backups belong to one history. Pure.
//!
//! A running site knows its own history ([`SiteLineage`]). Without a running site, the headers decide
//! ([`BackupDescendantChecker`]): exactly if they name their history, and otherwise by their order.

use std::collections::BTreeSet;

use izar_common::id::{ClusterId, SiteId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BackupHeader, SiteBackupLineage};

/// `GET /v1/backup/history`: what a site knows about its past.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SiteLineage {
    pub cluster: ClusterId,
    pub site: SiteId,
    /// `None` before its first backup at feature level 3.
    pub history: Option<SiteBackupLineage>,
    /// `None` if the audit trail was not searched.
    pub recorded: Option<BackupsInAuditTrail>,
}

/// The backups that a site's audit trail mentions.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct BackupsInAuditTrail {
    /// The file names of those that it made.
    pub names: BTreeSet<String>,
    /// The last entries of those that it was restored from.
    pub restored: Vec<u64>,
}

/// Decides which backups descend from a given one.
pub struct BackupDescendantChecker<'a> {
    ancestor: &'a BackupHeader,
    /// When a site of the same name was first seen at an earlier position, which means that it had started from
    /// scratch.
    restart_ms: u64,
}

impl SiteLineage {
    /// Whether a backup names this cluster and site.
    pub fn is_same_site(&self, backup: &BackupHeader) -> bool {
        (&backup.cluster, &backup.site) == (&self.cluster, &self.site)
    }

    /// Whether a backup that names this site is from its own past. `None` if only the audit trail can tell.
    pub fn owns(&self, backup: &BackupHeader) -> Option<bool> {
        match (&self.history, &backup.history) {
            (Some(own), Some(other)) => Some(own.includes(other)),
            (None, Some(_)) => Some(false),
            (Some(own), None) if backup.applied > own.unnamed_until => Some(false),
            (_, None) => self.recorded.as_ref().map(|recorded| {
                recorded.names.contains(&backup.file_name())
                    || recorded.restored.contains(&backup.applied)
            }),
        }
    }
}

impl<'a> BackupDescendantChecker<'a> {
    /// `siblings` are the backups in the same location.
    pub fn new<'b>(
        ancestor: &'a BackupHeader,
        siblings: impl IntoIterator<Item = &'b BackupHeader>,
    ) -> Self {
        let restarts = siblings.into_iter().filter(|other| {
            other.taken_ms > ancestor.taken_ms
                && other.position() < ancestor.position()
                && other.history.is_none()
                && other.is_same_site(ancestor)
        });
        let first_ms = restarts.map(|other| other.taken_ms).min();
        Self {
            ancestor,
            restart_ms: first_ms.unwrap_or(u64::MAX),
        }
    }

    /// Whether `later` is the same backup, or was made by a site that has it in its past.
    pub fn is_ancestor_of(&self, later: &BackupHeader) -> bool {
        let from = self.ancestor;
        let is_related = match (&from.history, &later.history) {
            (Some(earlier), Some(history)) => history.includes(earlier),
            (Some(_), None) => false,
            (None, Some(history)) => {
                from.applied <= history.unnamed_until && later.taken_ms < self.restart_ms
            }
            (None, None) => (from.taken_ms..self.restart_ms).contains(&later.taken_ms),
        };
        is_related && from.position() <= later.position()
    }

    /// Whether `other` descends from the backup, or both from an earlier one.
    pub fn has_common_past(&self, other: &BackupHeader) -> bool {
        let history_ids = |header: &BackupHeader| -> BTreeSet<_> {
            let ancestors = header.history.iter().flat_map(|history| &history.ancestors);
            let ids = ancestors.map(|(id, _)| *id);
            ids.chain(header.history_id()).collect()
        };
        self.is_ancestor_of(other) || !history_ids(self.ancestor).is_disjoint(&history_ids(other))
    }
}

/// Explains why a location holds foreign backups, and what to do about them.
pub fn foreign_backups_advice(location: &str, count: u64) -> String {
    format!(
        "{location} holds backups of another history of this site ({count}), left by a reinstallation, a \
         restore or a copy. --keep never removes them, and erased data stays in them. Check them with: izar \
         backup list --to {location}. Then move them away, or run: izar backup --to {location} --remove-foreign"
    )
}
