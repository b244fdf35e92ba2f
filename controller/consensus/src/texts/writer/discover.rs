//! Brings the index in line with the files, at a start and when a tenant's storage appears.
//!
//! Only files that are new to the index, or changed since its last commit, are read. Progress is
//! committed on the way, so a start that was interrupted continues where it was.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::id::TenantId;
use izar_common::service;
use izar_state::Config;
use izar_state::base::text::TextId;

use super::damage::Intact;
use super::{Segment, UNCOMMITTED, Writer};
use crate::texts::index::{Entry, SegmentId};
use crate::texts::segment;

/// Files that are read between two lines in the log: about 4 GiB.
const LOG_EVERY: usize = 1000;

impl Writer {
    /// Fills an empty index. Every text is missing until its file is read.
    pub(super) fn load_names(
        &mut self,
        named: impl Iterator<Item = (TenantId, TextId)>,
    ) -> anyhow::Result<()> {
        for (done, (tenant, id)) in (1..).zip(named) {
            if done % UNCOMMITTED == 0 {
                service::progress(&format!("listing stored texts: {done}"));
            }
            self.set(id, Some(Entry::Missing(tenant)))?;
            self.commit_if_large()?;
        }
        Ok(())
    }

    /// Takes over the files that the index knows. Readers do not use them before `discover`.
    pub(super) fn load_segments(&mut self) -> anyhow::Result<()> {
        let mut unlisted = Intact::new();
        for (id, summary) in self.texts.index().segments()? {
            let path = self.folders.home.join(summary.path);
            let tenant = segment::tenant_of(&path).context("the index names a foreign file")?;
            let segment = Segment {
                bytes: summary.bytes,
                live_bytes: summary.live_bytes,
                settled_at: summary.settled_at,
                ..Segment::new(tenant, path)
            };
            let folder = segment.folder();
            if folder != self.folders.home && !self.folders.listed().contains(folder) {
                unlisted.insert(id, BTreeSet::new());
            }
            self.segments.insert(id, segment);
            self.next_id = id;
        }
        self.unindex_lost(&unlisted)?;
        unlisted.into_keys().for_each(|id| self.remove_segment(id));
        Ok(())
    }

    /// Starts to use storage that has become available, and lets go of storage that was left.
    pub(super) fn attach(&mut self, config: &Config) -> anyhow::Result<()> {
        let tenants = config.tenants.values();
        let storages: BTreeMap<_, _> = tenants
            .filter(|tenant| tenant.storage.is_some())
            .map(|tenant| (tenant.id.clone(), self.folders.of(Some(tenant))))
            .collect();
        let wanted: BTreeSet<_> = storages.values().cloned().collect();
        if storages != self.storages {
            self.storages = storages;
            self.may_move.extend(self.segments.keys());
        }

        for folder in &wanted | self.folders.listed() {
            if self.folders.is_failing(&folder) {
                continue;
            }
            let is_new = !self.folders.is_claimed(&folder);
            let is_elsewhere = |segment: &Segment| segment.folder() != folder;
            let done = if is_new {
                self.folders.claim(&folder)
            } else if !wanted.contains(&folder) && self.segments.values().all(is_elsewhere) {
                self.folders.forget(&folder)
            } else {
                folder.metadata().map(drop)
            };
            match done {
                Ok(()) if is_new => self.discover(&folder)?,
                Ok(()) => {}
                Err(error) => self.folders.fail(&folder, error)?,
            }
        }
        Ok(())
    }

    /// Makes the files of a folder readable. What the state does not name becomes stale.
    pub(super) fn discover(&mut self, folder: &Path) -> anyhow::Result<()> {
        let files = match list(folder) {
            Ok(files) => files,
            Err(error) => return self.folders.fail(folder, error),
        };
        let mut known: BTreeMap<_, _> = (self.segments.iter())
            .filter(|(_, segment)| segment.folder() == folder)
            .map(|(id, segment)| (segment.path.clone(), *id))
            .collect();
        let mut unread = Vec::new();
        for (tenant, path) in files {
            let id = known.remove(&path);
            let id = id.unwrap_or_else(|| self.add_segment(tenant, path));
            match self.is_published(id) || self.segments[&id].is_unchanged() {
                true => self.publish(id),
                false => unread.push(id),
            }
        }

        // A file that goes away while the controller runs may come back.
        let gone = known.into_values().filter(|id| !self.is_published(*id));
        let mut damaged: Intact = gone.map(|id| (id, BTreeSet::new())).collect();
        for (done, id) in (1..).zip(&unread) {
            match std::fs::read(&self.segments[id].path) {
                Ok(file) => self.read_again(*id, file, &mut damaged)?,
                Err(error) => {
                    self.folders.fail(folder, error)?;
                    break;
                }
            }
            self.commit_if_large()?;
            if done % LOG_EVERY == 0 {
                log::info!(folder:% = folder.display(), done, files = unread.len(); "indexing stored texts");
                service::progress(&format!(
                    "indexing stored texts: {done} of {} files",
                    unread.len()
                ));
            }
        }
        self.may_move.extend(self.segments.keys());
        self.unindex_lost(&damaged)
    }

    /// Indexes the records of a file. Adds it to `damaged` if the index expects others there, too.
    fn read_again(
        &mut self,
        id: SegmentId,
        file: Vec<u8>,
        damaged: &mut Intact,
    ) -> anyhow::Result<()> {
        self.segment(id).bytes = file.len() as u32;
        self.publish(id);
        let found = self.scan(file);
        for record in &found.records {
            // Of two copies, the indexed one is newer. But it may have been moved away.
            let is_needed = match self.entry(record.id)? {
                None => false,
                Some(Entry::Missing(_)) => true,
                Some(Entry::At(file, span)) => {
                    (file, span) != (id, record.span)
                        && segment::read(&self.segments[&file].path, record.id, span).is_err()
                }
            };
            if is_needed {
                self.set(record.id, Some(Entry::At(id, record.span)))?;
            }
        }

        let (live, others) = self.partition(id, found.records)?;
        let segment = self.segment(id);
        segment.stale = others.iter().map(|record| record.span).collect();
        if segment.has_more_than(&live) {
            segment.is_damaged = true;
            damaged.insert(id, live.iter().map(|record| record.id).collect());
        }
        if !found.unreadable.is_empty() {
            self.keep_unreadable(id, found.unreadable);
        }
        Ok(())
    }
}

/// The files of texts in a folder, with their tenants.
fn list(folder: &Path) -> io::Result<Vec<(TenantId, PathBuf)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        files.extend(segment::tenant_of(&path).map(|tenant| (tenant, path)));
    }
    Ok(files)
}
