//! The rules for the items of a batch of requests.
//!
//! A batch collects results, may get a stop, and finally gets its output files and its end. The end drops
//! the results, because the files hold the same. It does so in whichever order the items arrive, so both
//! sites and every restore keep the same ones.

use izar_common::id::{ItemId, ProjectId};

use super::index::{key, last_id};
use super::{Class, Item, Kind};
use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::bulk::Index;

/// The most batches of a project that have not ended. Each has a task on the leader.
pub const UNFINISHED_LIMIT: usize = 100;

impl State {
    /// The batches that this site has to work on, by project, oldest first.
    pub fn unfinished_batches(&self) -> impl Iterator<Item = Item> {
        let entries = self.bulk.entries(Index::UnfinishedBatches.key().all());
        let batches = entries.filter_map(|entry| {
            let project = entry.fields().name();
            self.item(&project, last_id(entry))
        });
        batches.filter(|batch| self.works_for(&batch.site))
    }

    /// The first [`Kind::BatchStop`] or [`Kind::BatchEnd`] of a batch.
    pub fn batch_mark(&self, batch: &Item, kind: &Kind) -> Option<Item> {
        self.mark(&batch.project, batch.id, kind)
    }

    /// If `item` ends a batch, drops the batch's results, whole or not.
    pub(super) fn drop_replaced_results(&mut self, step: &mut Step, item: &Item) {
        let (Kind::BatchEnd, Some(batch)) = (&item.kind, item.owners.last()) else {
            return;
        };
        let results = self.owned_ids_of(&item.project, *batch, Class::BatchResults);
        for id in results.collect::<Vec<_>>() {
            self.drop_item(step, &(item.project.clone(), id));
        }
    }

    /// Checks that a new item may be a batch, or may be added to one.
    pub(super) fn check_batch(&self, item: &Item) -> Result<(), Rejection> {
        if item.kind == Kind::BatchJob {
            let unfinished = Index::UnfinishedBatches.key().name(item.project.as_str());
            if self.bulk.entries(unfinished.all()).count() >= UNFINISHED_LIMIT {
                return Err(Rejection::Full {
                    what: "unfinished batches".into(),
                    limit: UNFINISHED_LIMIT as u64,
                });
            }
        }
        let is_second_stop =
            item.kind == Kind::BatchStop && self.parent_has(item, &Kind::BatchStop);
        match is_second_stop || self.parent_has(item, &Kind::BatchEnd) {
            true => Err(Rejection::Finished),
            false => Ok(()),
        }
    }

    /// Whether it is a file that takes the place of results, which already had room.
    pub(super) fn is_batch_output(&self, item: &Item) -> bool {
        let is_batch = |id: &ItemId| {
            self.bulk
                .has(&key(Index::UnfinishedBatches, &item.project, *id))
        };
        matches!(item.kind, Kind::File { .. }) && item.owners.last().is_some_and(is_batch)
    }

    /// Whether it holds results of a batch that has ended.
    pub(super) fn is_late_result(&self, item: &Item) -> bool {
        item.kind == Kind::BatchResults && self.parent_has(item, &Kind::BatchEnd)
    }

    /// Updates the index after an item has changed.
    pub(super) fn index_in_batch(&mut self, item: &Item) {
        let batch = match (&item.kind, item.owners.last()) {
            (Kind::BatchJob, _) => item.id,
            (Kind::BatchEnd, Some(&batch)) => batch,
            _ => return,
        };
        let has_ended = self.mark(&item.project, batch, &Kind::BatchEnd).is_some();
        let is_unfinished = self.is_whole(&item.project, batch) && !has_ended;
        self.bulk.mark(
            key(Index::UnfinishedBatches, &item.project, batch),
            is_unfinished,
        );
    }

    fn parent_has(&self, item: &Item, kind: &Kind) -> bool {
        let parent = item.owners.last();
        parent.is_some_and(|parent| self.mark(&item.project, *parent, kind).is_some())
    }

    fn mark(&self, project: &ProjectId, batch: ItemId, kind: &Kind) -> Option<Item> {
        self.children(project, batch, kind.class()).next()
    }
}
