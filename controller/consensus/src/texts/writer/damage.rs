//! What the writer does with bytes that it cannot read.
//!
//! The intact records move to a new file, and the rest stays in the old one, untouched. It stays while
//! it may be this controller's only copy of a text, and no longer, because a later erasure could not
//! find it. So a record with a legible id is overwritten once that text is mended or erased. Other
//! bytes, such as a torn end, are overwritten once their tenant misses no text.

use std::collections::{BTreeMap, BTreeSet};

use izar_state::base::text::TextId;

use super::Writer;
use crate::texts::index::{Entry, SegmentId};
use crate::texts::scan::Unreadable;

/// Damaged files, each with the texts that can still be read from it.
pub type Intact = BTreeMap<SegmentId, BTreeSet<TextId>>;

/// Entries of the index that one step of a search reads, in some milliseconds.
const SEARCHED_AT_ONCE: usize = if cfg!(test) { 2 } else { 50_000 };

/// A search of the whole index for the texts that a damaged file has lost.
#[derive(Debug)]
pub struct Search {
    pub intact: Intact,
    pub after: Option<TextId>,
}

impl Writer {
    /// Takes the files in which reads have failed.
    pub(super) fn take_suspects(&mut self) {
        let suspects = std::mem::take(&mut self.texts.damage().suspects);
        for id in suspects {
            if self.segments.contains_key(&id) {
                self.segment(id).is_damaged = true;
            }
        }
    }

    /// Marks the other texts of damaged files as missing. Reads the whole index.
    pub(super) fn unindex_lost(&mut self, intact: &Intact) -> anyhow::Result<()> {
        if intact.is_empty() {
            return Ok(());
        }
        self.commit()?;
        let mut after = None;
        while let Some(last) = self.unindex_some(intact, after)? {
            after = Some(last);
            self.commit_if_large()?;
        }
        self.untidy.extend(intact.keys());
        self.commit()
    }

    /// The same in steps, so that the state is not kept waiting. Returns whether there was one.
    pub(super) fn continue_search(&mut self) -> anyhow::Result<bool> {
        let Some(Search { intact, after }) = self.search.take() else {
            return Ok(false);
        };
        let after = self.unindex_some(&intact, after)?;
        self.search = after.is_some().then_some(Search { intact, after });
        Ok(true)
    }

    /// Returns where to continue.
    fn unindex_some(
        &mut self,
        intact: &Intact,
        after: Option<TextId>,
    ) -> anyhow::Result<Option<TextId>> {
        let page = self.texts.index().page(after, SEARCHED_AT_ONCE)?;
        let last = page.get(SEARCHED_AT_ONCE - 1).map(|(text, _)| *text);
        for (text, entry) in page {
            if let Entry::At(id, span) = entry
                && intact.get(&id).is_some_and(|texts| !texts.contains(&text))
            {
                // Not through `set`, which would have its bytes overwritten.
                let segment = self.segment(id);
                segment.live_bytes -= span.bytes;
                let missing = Entry::Missing(segment.tenant.clone());
                self.texts.index_mut().set(text, Some(missing))?;
            }
        }
        if last.is_none() {
            self.texts.missed.notify_one();
        }
        Ok(last)
    }

    pub(super) fn keep_unreadable(&mut self, id: SegmentId, unreadable: Vec<Unreadable>) {
        let segment = self.segment(id);
        segment.unreadable = unreadable;
        segment.is_damaged = true;
    }

    /// Makes unreadable bytes stale if they cannot be a missing text, and publishes what remains.
    pub(super) fn release_unreadable(&mut self) -> anyhow::Result<()> {
        if self.search.is_some() {
            // It is not known yet which texts are missing.
            return Ok(());
        }
        let reported = self.texts.damaged_files();
        let mut files = Vec::new();
        let mut has_unidentified = false;
        let index = self.texts.index();
        for id in &self.untidy {
            let segment = self.segments.get_mut(id).expect("it exists while listed");
            if segment.unreadable.is_empty() {
                continue;
            }
            for bytes in std::mem::take(&mut segment.unreadable) {
                let is_missed = match bytes.id {
                    Some(text) => matches!(index.get(text)?, Some(Entry::Missing(_))),
                    None => index.missing().contains_key(&segment.tenant),
                };
                match is_missed {
                    true => segment.unreadable.push(bytes),
                    false => segment.stale.push(bytes.span),
                }
            }

            if segment.unreadable.is_empty() {
                log::info!(path:% = segment.path.display(); "overwriting unreadable bytes that hold no missing text");
                continue;
            }
            if !reported.contains(&segment.path) {
                log::warn!(path:% = segment.path.display(); "stored texts are damaged; their file is kept until they are mended or erased");
                izar_common::incidents::damaged(&segment.path);
            }
            files.push(segment.path.clone());
            has_unidentified |= segment.unreadable.iter().any(|bytes| bytes.id.is_none());
        }
        let mut damage = self.texts.damage();
        damage.files = files;
        damage.has_unidentified = has_unidentified;
        Ok(())
    }
}
