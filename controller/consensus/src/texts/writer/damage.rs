//! What the writer does with bytes that it cannot read.
//!
//! The intact records move to a new segment, and the rest stays in the old one, untouched. It stays while it may be
//! this controller's only copy of a text, and no longer, because a later erasure could not find it. So a record with a
//! legible id is overwritten once that text is repaired or erased. Other bytes, such as a torn end, are overwritten
//! once their tenant lacks no text.

use std::collections::{BTreeMap, BTreeSet};

use izar_state::base::text::SealedTextId;

use super::SealedTextStoreWriter;
use crate::texts::index::{TextLocation, TextSegmentId};
use crate::texts::scan::UnreadableTextSegmentSpan;

/// Damaged segments, each with the texts that can still be read from it.
pub type IntactTextsBySegment = BTreeMap<TextSegmentId, BTreeSet<SealedTextId>>;

/// Entries of the index that one step of a search reads, in some milliseconds.
const LOST_TEXT_SEARCH_BATCH_ENTRIES: usize = if cfg!(test) { 2 } else { 50_000 };

/// A search of the whole index for the texts that a damaged segment has lost.
#[derive(Debug)]
pub struct LostTextSearch {
    pub intact: IntactTextsBySegment,
    pub resume_after: Option<SealedTextId>,
}

impl SealedTextStoreWriter {
    /// Marks the segments in which reads have failed as damaged.
    pub(super) fn mark_suspects_damaged(&mut self) {
        let suspects = std::mem::take(&mut self.text_store.damage().suspect_segments);
        for id in suspects {
            if self.segments.contains_key(&id) {
                self.segment_mut(id).is_damaged = true;
            }
        }
    }

    /// Marks the texts of damaged segments as missing, unless they are `intact`. Reads the whole index.
    pub(super) fn mark_lost_texts(&mut self, intact: &IntactTextsBySegment) -> anyhow::Result<()> {
        if intact.is_empty() {
            return Ok(());
        }
        self.commit_index()?;
        let mut after = None;
        while let Some(last) = self.mark_lost_in_page(intact, after)? {
            after = Some(last);
            self.commit_index_if_large()?;
        }
        self.wipe_candidates.extend(intact.keys());
        self.commit_index()
    }

    /// Takes one step of the same search, so that the state's flush is not kept waiting. Returns whether there was one.
    pub(super) fn continue_lost_text_search(&mut self) -> anyhow::Result<bool> {
        let Some(LostTextSearch {
            intact,
            resume_after,
        }) = self.lost_text_search.take()
        else {
            return Ok(false);
        };
        let resume_after = self.mark_lost_in_page(&intact, resume_after)?;
        self.lost_text_search = resume_after.is_some().then_some(LostTextSearch {
            intact,
            resume_after,
        });
        Ok(true)
    }

    /// Marks the lost texts in one page of the index. Returns where to continue.
    fn mark_lost_in_page(
        &mut self,
        intact: &IntactTextsBySegment,
        after: Option<SealedTextId>,
    ) -> anyhow::Result<Option<SealedTextId>> {
        let page = self
            .text_store
            .index()
            .page(after, LOST_TEXT_SEARCH_BATCH_ENTRIES)?;
        let last = page
            .get(LOST_TEXT_SEARCH_BATCH_ENTRIES - 1)
            .map(|(text, _)| *text);
        for (text, entry) in page {
            if let TextLocation::Stored(id, span) = entry
                && intact.get(&id).is_some_and(|texts| !texts.contains(&text))
            {
                // Not through `set_location`, which would have the text's bytes overwritten.
                let segment = self.segment_mut(id);
                segment.live_bytes -= span.bytes;
                let missing = TextLocation::Missing(segment.tenant.clone());
                self.text_store.index_mut().set(text, Some(missing))?;
            }
        }
        if last.is_none() {
            self.text_store.repair_signal.notify_one();
        }
        Ok(last)
    }

    pub(super) fn keep_unreadable(
        &mut self,
        id: TextSegmentId,
        unreadable: Vec<UnreadableTextSegmentSpan>,
    ) {
        let segment = self.segment_mut(id);
        segment.unreadable = unreadable;
        segment.is_damaged = true;
    }

    /// Makes unreadable bytes stale if they cannot be a missing text, and publishes what remains.
    pub(super) fn release_unreadable(&mut self) -> anyhow::Result<()> {
        if self.lost_text_search.is_some() {
            // It is not known yet which texts are missing.
            return Ok(());
        }
        let reported = self.text_store.damaged_files();
        let mut files = Vec::new();
        let mut has_unidentified = false;
        let index = self.text_store.index();
        for id in &self.wipe_candidates {
            let segment = self.segments.get_mut(id).expect("it exists while listed");
            if segment.unreadable.is_empty() {
                continue;
            }
            for unreadable in std::mem::take(&mut segment.unreadable) {
                let may_be_missing_text = match unreadable.id {
                    Some(text) => matches!(index.get(text)?, Some(TextLocation::Missing(_))),
                    None => index.missing_counts().contains_key(&segment.tenant),
                };
                if may_be_missing_text {
                    segment.unreadable.push(unreadable)
                } else {
                    segment.stale.push(unreadable.span)
                }
            }

            if segment.unreadable.is_empty() {
                log::info!(path:% = segment.path.display(); "overwriting unreadable bytes that hold no missing text");
                continue;
            }
            if !reported.contains(&segment.path) {
                log::warn!(path:% = segment.path.display(); "stored texts are damaged; their file is kept until they are mended or erased");
                izar_common::incidents::record_damage(&segment.path);
            }
            files.push(segment.path.clone());
            has_unidentified |= segment
                .unreadable
                .iter()
                .any(|unreadable| unreadable.id.is_none());
        }
        let mut damage = self.text_store.damage();
        damage.damaged_files = files;
        damage.has_unidentified_bytes = has_unidentified;
        Ok(())
    }
}
