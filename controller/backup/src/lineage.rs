//! Decides which backups belong to one history. Pure.
//!
//! A running site knows its own ([`Lineage`]). Without one, headers decide ([`Descent`]): exactly if they name
//! their history, and otherwise by their order.

use std::collections::BTreeSet;

use izar_common::id::{ClusterId, SiteId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Header, History};

/// `GET /v1/backup/history`: what a site knows about its past.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "consensus.backup.lineage.Lineage")]
pub struct Lineage {
    pub cluster: ClusterId,
    pub site: SiteId,
    /// `None` before its first backup at feature level 3.
    pub history: Option<History>,
    /// `None` if the audit trail was not searched.
    pub recorded: Option<Recorded>,
}

/// The backups that a site's audit trail mentions.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "consensus.backup.lineage.Recorded")]
pub struct Recorded {
    /// The file names of those that it made.
    pub names: BTreeSet<String>,
    /// The last entries of those that it was restored from.
    pub restored: Vec<u64>,
}

/// Finds the backups that continue a given one.
pub struct Descent<'a> {
    from: &'a Header,
    /// When a site of its name was first seen at an earlier position, and so had begun anew.
    restart_ms: u64,
}

impl Lineage {
    /// Whether a backup has this site's name.
    pub fn is_namesake(&self, backup: &Header) -> bool {
        (&backup.cluster, &backup.site) == (&self.cluster, &self.site)
    }

    /// Whether a backup with this site's name is from its past. `None` if only the trail can tell.
    pub fn owns(&self, backup: &Header) -> Option<bool> {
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

impl<'a> Descent<'a> {
    /// `beside` are the backups in the same place.
    pub fn of<'b>(from: &'a Header, beside: impl IntoIterator<Item = &'b Header>) -> Self {
        let restarts = beside.into_iter().filter(|other| {
            other.taken_ms > from.taken_ms
                && other.position() < from.position()
                && other.history.is_none()
                && other.is_namesake(from)
        });
        let first_ms = restarts.map(|other| other.taken_ms).min();
        Self {
            from,
            restart_ms: first_ms.unwrap_or(u64::MAX),
        }
    }

    /// Whether `later` is the same backup, or was made by a site that has it in its past.
    pub fn leads_to(&self, later: &Header) -> bool {
        let from = self.from;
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
}

/// The cause of foreign backups in a place, and the remedy.
pub fn advice(place: &str, count: u64) -> String {
    format!(
        "{place} holds backups of another history of this site ({count}), left by a reinstallation, a \
         restore or a copy. --keep never removes them, and erased data stays in them. Check them with: izar \
         backup list --to {place}. Then move them away, or run: izar backup --to {place} --remove-foreign"
    )
}
