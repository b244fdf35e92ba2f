//! Erased texts that enter the log again: from a tenant's backup, in a late shipment, or as a late answer.
//!
//! The state does not store them, but their entry stays in each member's log file. The purge that followed
//! the erasure may be over by then. So such an entry makes another one due, and until that, no erasure counts
//! as complete.

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::text::TextChange;
use crate::command::Batch;
use crate::command::footprint::Texts;
use crate::sites::merge::{Erasable, SharedRow};

impl State {
    /// Follows a command that has texts. The step had `earlier` changes to texts before it.
    pub(super) fn note_discarded(
        &mut self,
        step: &mut Step,
        texts: Texts<'_>,
        earlier: usize,
        rejection: Option<&Rejection>,
    ) {
        // New data that meets a limit is not erased data, and its client must not keep erasures pending.
        // A key that is revoked along with an erasure may still have had a part or an answer on its way.
        let may_be_erased = rejection.is_none_or(|rejection| {
            matches!(texts, Texts::Imported(_))
                || matches!(
                    rejection,
                    Rejection::UnknownContext(_)
                        | Rejection::UnknownItem(_)
                        | Rejection::UnknownTurn(_)
                        | Rejection::KeyRevoked(_)
                        | Rejection::UnknownKey(_)
                        | Rejection::Sites(_)
                )
        });
        let changes = step.applied.texts[earlier..].iter();
        let stored = changes.filter(|change| matches!(change, TextChange::Put(_)));
        if may_be_erased && stored.count() < self.texts_to_store(texts) {
            self.mark_discarded(step);
        }
    }

    /// Follows a batch that had no effect, such as a proposal that arrived twice.
    pub(super) fn note_ignored(&mut self, step: &mut Step, batch: &Batch) {
        let mut all = batch
            .commands
            .iter()
            .filter_map(|command| command.footprint().texts);
        if all.any(|texts| self.texts_to_store(texts) > 0) {
            self.mark_discarded(step);
            for (key, value) in self.bulk.finish(step.index) {
                step.push(key, value);
            }
        }
    }

    /// The texts in a command, and its keys of audited texts that the state does not have.
    fn texts_to_store(&self, texts: Texts<'_>) -> usize {
        let counts = |erasable: &Erasable<'_>| match erasable {
            Erasable::Text(sealed) => !sealed.is_empty(),
            Erasable::Key(key) => !self.config.text_keys.contains_key(&key.id),
        };
        match texts {
            Texts::New => 1,
            Texts::Imported(count) => count,
            Texts::Shipped(rows) => rows
                .iter()
                .filter_map(SharedRow::erasable)
                .filter(counts)
                .count(),
            Texts::Keys => 0,
        }
    }
}
