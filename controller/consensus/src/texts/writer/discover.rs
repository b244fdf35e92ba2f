//! Reconciles the index with the segment files, at a start and when a tenant's storage appears.
//!
//! Only files that are new to the index, or changed since its last commit, are read. Progress is
//! committed on the way, so a start that was interrupted continues where it was.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::id::TenantId;
use izar_common::service;
use izar_state::ReplicatedConfig;
use izar_state::base::text::SealedTextId;

use super::damage::IntactTextsBySegment;
use super::{MAX_UNCOMMITTED_TEXT_INDEX_CHANGES, SealedTextStoreWriter, TextStoreSegmentFile};
use crate::texts::index::{TextLocation, TextSegmentId};
use crate::texts::segment;

/// Segments that are read between two progress lines in the log: about 4 GiB.
const TEXT_SEGMENTS_PER_PROGRESS_LOG: usize = 1000;

impl SealedTextStoreWriter {
    /// Fills an empty index. Every text is missing until its file is read.
    pub(super) fn load_referenced_texts(
        &mut self,
        referenced_texts: impl Iterator<Item = (TenantId, SealedTextId)>,
    ) -> anyhow::Result<()> {
        for (done, (tenant, id)) in (1..).zip(referenced_texts) {
            if done % MAX_UNCOMMITTED_TEXT_INDEX_CHANGES == 0 {
                service::report_progress(&format!("listing stored texts: {done}"));
            }
            self.set_location(id, Some(TextLocation::Missing(tenant)))?;
            self.commit_index_if_large()?;
        }
        Ok(())
    }

    /// Loads the segments that the index knows. Readers do not use them before `discover`.
    pub(super) fn load_segments(&mut self) -> anyhow::Result<()> {
        let mut unlisted = IntactTextsBySegment::new();
        for (id, summary) in self.text_store.index().segments()? {
            let path = self.folders.local_dir.join(summary.path);
            let tenant = segment::tenant_of(&path).context("the index names a foreign file")?;
            let segment = TextStoreSegmentFile {
                bytes: summary.bytes,
                live_bytes: summary.live_bytes,
                clean_modified_at: summary.settled_at,
                ..TextStoreSegmentFile::new(tenant, path)
            };
            let folder = segment.folder();
            if folder != self.folders.local_dir && !self.folders.external_folders().contains(folder)
            {
                unlisted.insert(id, BTreeSet::new());
            }
            self.segments.insert(id, segment);
            self.last_segment_id = id;
        }
        self.mark_lost_texts(&unlisted)?;
        unlisted.into_keys().for_each(|id| self.remove_segment(id));
        Ok(())
    }

    /// Starts to use storage that has become available, and lets go of storage that was left.
    pub(super) fn reconcile_folders(&mut self, config: &ReplicatedConfig) -> anyhow::Result<()> {
        let tenants = config.tenants.values();
        let storages: BTreeMap<_, _> = tenants
            .filter(|tenant| tenant.storage.is_some())
            .map(|tenant| (tenant.id.clone(), self.folders.folder_for(Some(tenant))))
            .collect();
        let configured_folders: BTreeSet<_> = storages.values().cloned().collect();
        if storages != self.tenant_folders {
            self.tenant_folders = storages;
            self.move_candidates.extend(self.segments.keys());
        }

        for folder in &configured_folders | self.folders.external_folders() {
            if self.folders.is_failing(&folder) {
                continue;
            }
            let is_new = !self.folders.is_claimed(&folder);
            let is_elsewhere = |segment: &TextStoreSegmentFile| segment.folder() != folder;
            let result = if is_new {
                self.folders.claim(&folder)
            } else if !configured_folders.contains(&folder)
                && self.segments.values().all(is_elsewhere)
            {
                self.folders.unlist(&folder)
            } else {
                folder.metadata().map(drop)
            };
            match result {
                Ok(()) if is_new => self.discover(&folder)?,
                Ok(()) => {}
                Err(error) => self.folders.report_failure(&folder, error)?,
            }
        }
        Ok(())
    }

    /// Makes the segments of a folder readable. Records that the state does not reference become stale.
    pub(super) fn discover(&mut self, folder: &Path) -> anyhow::Result<()> {
        let files = match list_segment_files(folder) {
            Ok(files) => files,
            Err(error) => return self.folders.report_failure(folder, error),
        };
        let mut indexed_segments: BTreeMap<_, _> = (self.segments.iter())
            .filter(|(_, segment)| segment.folder() == folder)
            .map(|(id, segment)| (segment.path.clone(), *id))
            .collect();
        let mut unread = Vec::new();
        for (tenant, path) in files {
            let id = indexed_segments.remove(&path);
            let id = id.unwrap_or_else(|| self.add_segment(tenant, path));
            if self.is_published(id) || self.segments[&id].is_unchanged() {
                self.publish(id)
            } else {
                unread.push(id)
            }
        }

        // A file that goes away while the controller runs may come back.
        let gone = indexed_segments
            .into_values()
            .filter(|id| !self.is_published(*id));
        let mut damaged: IntactTextsBySegment = gone.map(|id| (id, BTreeSet::new())).collect();
        for (done, id) in (1..).zip(&unread) {
            match std::fs::read(&self.segments[id].path) {
                Ok(file) => self.reindex_segment(*id, file, &mut damaged)?,
                Err(error) => {
                    self.folders.report_failure(folder, error)?;
                    break;
                }
            }
            self.commit_index_if_large()?;
            if done % TEXT_SEGMENTS_PER_PROGRESS_LOG == 0 {
                log::info!(folder:% = folder.display(), done, files = unread.len(); "indexing stored texts");
                service::report_progress(&format!(
                    "indexing stored texts: {done} of {} files",
                    unread.len()
                ));
            }
        }
        self.move_candidates.extend(self.segments.keys());
        self.mark_lost_texts(&damaged)
    }

    /// Indexes the records of a segment. Adds it to `damaged` if the index expects others there, too.
    fn reindex_segment(
        &mut self,
        id: TextSegmentId,
        file: Vec<u8>,
        damaged: &mut IntactTextsBySegment,
    ) -> anyhow::Result<()> {
        self.segment_mut(id).bytes = file.len() as u32;
        self.publish(id);
        let scan = self.scan_file(file);
        for record in &scan.records {
            // Of two copies, the indexed one is newer. But it may have been moved away.
            let is_needed = match self.location_of(record.id)? {
                None => false,
                Some(TextLocation::Missing(_)) => true,
                Some(TextLocation::Stored(file, span)) => {
                    (file, span) != (id, record.span)
                        && segment::read(&self.segments[&file].path, record.id, span).is_err()
                }
            };
            if is_needed {
                self.set_location(record.id, Some(TextLocation::Stored(id, record.span)))?;
            }
        }

        let (live, stale) = self.partition_live(id, scan.records)?;
        let segment = self.segment_mut(id);
        segment.stale = stale.iter().map(|record| record.span).collect();
        if segment.has_lost_records(&live) {
            segment.is_damaged = true;
            damaged.insert(id, live.iter().map(|record| record.id).collect());
        }
        if !scan.unreadable.is_empty() {
            self.keep_unreadable(id, scan.unreadable);
        }
        Ok(())
    }
}

/// The segment files in a folder, with their tenants.
fn list_segment_files(folder: &Path) -> io::Result<Vec<(TenantId, PathBuf)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        files.extend(segment::tenant_of(&path).map(|tenant| (tenant, path)));
    }
    Ok(files)
}
