//! When files expire.
//!
//! A file's label has its lifetime, which reaches the state with its `tags`. Each site counts it from the
//! file's arrival, by its own date, so no clock can shorten it. The first site to reach the end erases the
//! file at both.

use izar_tables::SecondaryIndexKind;
use serde::{Deserialize, Serialize};

use super::index::item_id;
use super::{ProjectItem, QualifiedItemId};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::site_date::CLOCK_TOLERANCE_MS;

/// When a lifetime ends, by this site's date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileExpiry {
    pub(super) ms: u64,
    /// Clock jumps no longer move it.
    is_final: bool,
}

impl ReplicatedState {
    /// The files whose lifetime has ended by a date, oldest first.
    pub(crate) fn expired_files(&self, now_ms: u64) -> impl Iterator<Item = QualifiedItemId> {
        let index = SecondaryIndexKind::FileExpiry;
        let range = index
            .key()
            .prefix_range()
            .through(index.key().number(now_ms));
        self.bulk.entries(range).map(|entry| {
            let mut fields = entry.fields();
            let _expires_ms = fields.number();
            (fields.name(), item_id(fields.id()))
        })
    }

    /// Whether a file would expire at the date `now_ms`, and has had its whole lifetime by the clock.
    /// Looks at the first `limit` candidates.
    pub fn has_overdue_file(&self, now_ms: u64, clock_ms: u64, limit: usize) -> bool {
        self.expired_files(now_ms).take(limit).any(|(project, id)| {
            let tags = self
                .stored_item(&project, id)
                .and_then(|file| self.tags_of(&file));
            let lifetime_ms = tags.and_then(|tags| tags.lifetime_ms);
            lifetime_ms.is_some_and(|ms| id.0.ms().saturating_add(ms) <= clock_ms)
        })
    }

    /// Returns the file if it is to be erased now.
    ///
    /// A file that arrived while the date lagged behind the clock has lost a part of its lifetime in the clock jumps
    /// that followed. Its lifetime restarts at the last jump, until that happens under a trusted date.
    pub(crate) fn recheck_file_expiry(
        &mut self,
        journal: &mut ApplyJournal,
        name: &QualifiedItemId,
    ) -> Option<ProjectItem> {
        let file = self.stored_item(&name.0, name.1)?;
        let mut tags = self.tags_of(&file)?;
        let arrival_ms = self.arrival_ms(&file)?;
        let lifetime_ms = tags.lifetime_ms?;
        if self.is_hidden(&file) {
            // An erasure is under way, which may take many commands.
            tags.expiry = None;
        } else if let Some((date, expiry)) = self.site_date.date.as_ref().zip(tags.expiry)
            && !expiry.is_final
            && date.to_date_ms(file.id.0.ms()).abs_diff(arrival_ms) > CLOCK_TOLERANCE_MS
            && date.lag_since_ms + lifetime_ms > expiry.ms
        {
            tags.expiry = Some(FileExpiry {
                ms: date.lag_since_ms + lifetime_ms,
                is_final: date.is_trusted,
            });
        } else {
            return Some(file);
        }
        self.replace_tags(journal, &file, tags);
        None
    }

    /// What was left of a lifetime when a restored file arrived. Its id has the time of the first upload.
    pub fn remaining_lifetime_ms(&self, file: &ProjectItem, lifetime_ms: u64) -> u64 {
        let created_ms = file.id.0.ms();
        let date = self.site_date.date.as_ref();
        let created_ms = date.map_or(created_ms, |date| date.to_date_ms(created_ms));
        let age_ms = self
            .arrival_ms(file)
            .unwrap_or(0)
            .saturating_sub(created_ms);
        lifetime_ms.saturating_sub(age_ms)
    }

    /// The end of a lifetime that has just become known.
    pub(super) fn initial_expiry(
        &self,
        file: &ProjectItem,
        lifetime_ms: u64,
    ) -> Option<FileExpiry> {
        Some(FileExpiry {
            ms: self.arrival_ms(file)? + lifetime_ms,
            is_final: false,
        })
    }

    fn arrival_ms(&self, item: &ProjectItem) -> Option<u64> {
        Some(self.part(&item.project, item.id, item.parts - 1)?.at_ms)
    }

    pub(super) fn index_by_expiry(
        &mut self,
        file: &ProjectItem,
        expires_ms: u64,
        is_present: bool,
    ) {
        let key = SecondaryIndexKind::FileExpiry.key().number(expires_ms);
        self.bulk
            .set_presence(key.name(file.project.as_str()).id(file.id.0.0), is_present);
    }
}
