//! The rules for the items of a batch of requests.
//!
//! A batch collects results, may get a stop, and finally gets its output files and its end. The end drops
//! the results, because the files hold the same. It does so in whichever order the items arrive, so both
//! sites and every restore keep the same ones.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, ProjectId};

use super::{FIRST, Item, Items, Kind, LAST, Name};
use crate::rejection::Rejection;
use crate::{State, Step};

/// The most batches of a project that have not ended. Each has a task on the leader.
pub const UNFINISHED_LIMIT: usize = 100;

/// What is derived about batches, so that nobody searches their thousands of results.
#[derive(Debug, Default)]
pub(super) struct Index {
    unfinished: BTreeSet<Name>,
    /// Each batch with its stops and ends. Two sites can each add one.
    marks: BTreeSet<(ItemId, ItemId)>,
}

impl State {
    /// The batches that this site has to work on, by project, oldest first.
    pub fn unfinished_batches(&self) -> impl Iterator<Item = &Item> {
        self.work_of_site(&self.items.batches.unfinished)
    }

    /// The first [`Kind::BatchStop`] or [`Kind::BatchEnd`] of a batch.
    pub fn batch_mark(&self, batch: &Item, kind: &Kind) -> Option<&Item> {
        self.items.mark(&batch.project, batch.id, kind)
    }

    /// If `item` ends a batch, drops the batch's results, whole or not.
    pub(super) fn drop_replaced_results(&mut self, step: &mut Step, item: &Item) {
        let (Kind::BatchEnd, Some(batch)) = (&item.kind, item.owners.last()) else {
            return;
        };
        let is_results = |name: &Name| {
            let parts = self.items.all.get(name);
            parts.is_some_and(|parts| parts[0].item.kind == Kind::BatchResults)
        };
        let owned = self
            .items
            .owned_by(*batch)
            .map(|id| (item.project.clone(), id));
        for name in owned.filter(is_results).collect::<Vec<_>>() {
            self.drop_item(step, &name);
        }
    }
}

impl Items {
    /// Checks that a new item may be a batch, or may be added to one.
    pub(super) fn check_batch(&self, item: &Item) -> Result<(), Rejection> {
        if item.kind == Kind::BatchJob {
            let names = (item.project.clone(), FIRST)..=(item.project.clone(), LAST);
            if self.batches.unfinished.range(names).count() >= UNFINISHED_LIMIT {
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
            self.batches
                .unfinished
                .contains(&(item.project.clone(), *id))
        };
        matches!(item.kind, Kind::File { .. }) && item.owners.last().is_some_and(is_batch)
    }

    /// Whether it holds results of a batch that has ended.
    pub(super) fn is_late_result(&self, item: &Item) -> bool {
        item.kind == Kind::BatchResults && self.parent_has(item, &Kind::BatchEnd)
    }

    /// Updates the index after an item has changed.
    pub(super) fn refresh_batch(&mut self, item: &Item) {
        let batch = match (&item.kind, item.owners.last()) {
            (Kind::BatchJob, _) => item.id,
            (Kind::BatchStop | Kind::BatchEnd, Some(&batch)) => {
                match self.get(&item.name()).is_some() {
                    true => self.batches.marks.insert((batch, item.id)),
                    false => self.batches.marks.remove(&(batch, item.id)),
                };
                batch
            }
            _ => return,
        };
        let name = (item.project.clone(), batch);
        let has_ended = self.mark(&item.project, batch, &Kind::BatchEnd).is_some();
        match self.get(&name).is_some() && !has_ended {
            true => self.batches.unfinished.insert(name),
            false => self.batches.unfinished.remove(&name),
        };
    }

    fn parent_has(&self, item: &Item, kind: &Kind) -> bool {
        let parent = item.owners.last();
        parent.is_some_and(|parent| self.mark(&item.project, *parent, kind).is_some())
    }

    fn mark(&self, project: &ProjectId, batch: ItemId, kind: &Kind) -> Option<&Item> {
        let marks = self.batches.marks.range((batch, FIRST)..=(batch, LAST));
        marks
            .filter_map(|(_, id)| self.get(&(project.clone(), *id)))
            .find(|mark| mark.kind == *kind)
    }
}
