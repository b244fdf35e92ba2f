//! Sorts the backups in a location into a site's own and foreign ones, by their history. Pure.

use std::collections::BTreeSet;

use izar_backup::BackupHeader;
use izar_backup::lineage::{BackupDescendantChecker, SiteLineage};

use crate::location::StoredBackup;

/// The backups in a location, as one site sees them. Backups of other sites, damaged ones, and those that cannot be
/// classified are neither its own nor foreign, so nothing removes them.
#[derive(Debug, Default)]
pub struct BackupsByOwnership {
    pub all: Vec<StoredBackup>,
    /// The names of the backups from the site's past.
    pub own: BTreeSet<String>,
    /// The names of the backups that another history made under the site's name.
    pub foreign: BTreeSet<String>,
}

impl BackupsByOwnership {
    /// Classifies by what a running site knows.
    pub fn by_lineage(all: Vec<StoredBackup>, lineage: &SiteLineage) -> Self {
        Self::new(all, |header, _| {
            lineage
                .owns(header)
                .filter(|_| lineage.is_same_site(header))
        })
    }

    /// Classifies by headers alone, for the site that made `latest`.
    pub fn by_headers(all: Vec<StoredBackup>, latest: &BackupHeader) -> Self {
        Self::new(all, |header, all| {
            let siblings = all.iter().flat_map(|backup| &backup.header);
            let is_own = || BackupDescendantChecker::new(header, siblings).is_ancestor_of(latest);
            header.is_same_site(latest).then(is_own)
        })
    }

    /// The headers of the backups with these names.
    pub fn headers<'a>(
        &'a self,
        names: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = &'a BackupHeader> {
        let named = self
            .all
            .iter()
            .filter(|backup| names.contains(&backup.name));
        named.flat_map(|backup| &backup.header)
    }

    fn new(
        all: Vec<StoredBackup>,
        is_own: impl Fn(&BackupHeader, &[StoredBackup]) -> Option<bool>,
    ) -> Self {
        let mut own = BTreeSet::new();
        let mut foreign = BTreeSet::new();
        for backup in &all {
            match backup
                .header
                .as_ref()
                .and_then(|header| is_own(header, &all))
            {
                Some(true) => {
                    own.insert(backup.name.clone());
                    // The trail does not mention a base that was incomplete.
                    own.extend(backup.base_names(&all).unwrap_or_default());
                }
                Some(false) => {
                    foreign.insert(backup.name.clone());
                }
                None => {}
            }
        }
        foreign.retain(|name| !own.contains(name));
        Self { all, own, foreign }
    }
}
