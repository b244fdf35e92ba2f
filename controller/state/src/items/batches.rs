//! The rules for the items of a batch of requests (the Batch API).
//!
//! A batch collects results, may get a stop, and finally gets its output files and its end. The end drops
//! the results, because the files hold the same. It does so in whichever order the items arrive, so both
//! sites and every restore keep the same ones.

use izar_common::id::{ItemId, ProjectId};
use izar_tables::SecondaryIndexKind;

use super::index::{item_key, last_id};
use super::{ItemKind, ItemKindDiscriminant, ProjectItem};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;

/// The limit on a project's unfinished batches. Each has a task on the leader.
pub const MAX_UNFINISHED_BATCHES: usize = 100;

impl ReplicatedState {
    /// The batches that this site has to work on, by project, oldest first.
    pub fn unfinished_batches(&self) -> impl Iterator<Item = ProjectItem> {
        let entries = self
            .bulk
            .entries(SecondaryIndexKind::UnfinishedBatches.key().prefix_range());
        let batches = entries.filter_map(|entry| {
            let project = entry.fields().name();
            self.item(&project, last_id(entry))
        });
        batches.filter(|batch| self.does_work_of(&batch.site))
    }

    /// The first [`ItemKind::BatchStop`] or [`ItemKind::BatchEnd`] of a batch.
    pub fn batch_marker(&self, batch: &ProjectItem, kind: &ItemKind) -> Option<ProjectItem> {
        self.find_marker(&batch.project, batch.id, kind)
    }

    /// If `item` ends a batch, drops the batch's results, complete or not.
    pub(super) fn drop_replaced_results(&mut self, journal: &mut ApplyJournal, item: &ProjectItem) {
        let (ItemKind::BatchEnd, Some(batch)) = (&item.kind, item.owners.last()) else {
            return;
        };
        let results =
            self.owned_ids_in_category(&item.project, *batch, ItemKindDiscriminant::BatchResults);
        for id in results.collect::<Vec<_>>() {
            self.drop_item(journal, &(item.project.clone(), id));
        }
    }

    /// Checks that a new item may be a batch, or may be added to one.
    pub(super) fn check_batch(&self, item: &ProjectItem) -> Result<(), CommandRejection> {
        if item.kind == ItemKind::BatchJob {
            let unfinished = SecondaryIndexKind::UnfinishedBatches
                .key()
                .name(item.project.as_str());
            if self.bulk.entries(unfinished.prefix_range()).count() >= MAX_UNFINISHED_BATCHES {
                return Err(CommandRejection::Full {
                    what: "unfinished batches".into(),
                    limit: MAX_UNFINISHED_BATCHES as u64,
                });
            }
        }
        let is_second_stop =
            item.kind == ItemKind::BatchStop && self.parent_has_marker(item, &ItemKind::BatchStop);
        if is_second_stop || self.parent_has_marker(item, &ItemKind::BatchEnd) {
            Err(CommandRejection::Finished)
        } else {
            Ok(())
        }
    }

    /// Whether an item is a batch's output file. It replaces results that already fit the storage limit.
    pub(super) fn is_batch_output(&self, item: &ProjectItem) -> bool {
        let is_batch = |id: &ItemId| {
            self.bulk.has(&item_key(
                SecondaryIndexKind::UnfinishedBatches,
                &item.project,
                *id,
            ))
        };
        matches!(item.kind, ItemKind::File { .. }) && item.owners.last().is_some_and(is_batch)
    }

    /// Whether an item holds results of a batch that has already ended.
    pub(super) fn is_late_result(&self, item: &ProjectItem) -> bool {
        item.kind == ItemKind::BatchResults && self.parent_has_marker(item, &ItemKind::BatchEnd)
    }

    /// Updates the index of unfinished batches after an item has changed.
    pub(super) fn index_in_batch(&mut self, item: &ProjectItem) {
        let batch = match (&item.kind, item.owners.last()) {
            (ItemKind::BatchJob, _) => item.id,
            (ItemKind::BatchEnd, Some(&batch)) => batch,
            _ => return,
        };
        let has_ended = self
            .find_marker(&item.project, batch, &ItemKind::BatchEnd)
            .is_some();
        let is_unfinished = self.is_item_complete(&item.project, batch) && !has_ended;
        self.bulk.set_presence(
            item_key(SecondaryIndexKind::UnfinishedBatches, &item.project, batch),
            is_unfinished,
        );
    }

    fn parent_has_marker(&self, item: &ProjectItem, kind: &ItemKind) -> bool {
        let parent = item.owners.last();
        parent.is_some_and(|parent| self.find_marker(&item.project, *parent, kind).is_some())
    }

    fn find_marker(
        &self,
        project: &ProjectId,
        batch: ItemId,
        kind: &ItemKind,
    ) -> Option<ProjectItem> {
        self.children(project, batch, kind.category()).next()
    }
}
