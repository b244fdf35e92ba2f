//! Erased texts that enter the log again: from a tenant's backup, in a late shipment, or as a late answer.
//!
//! The state does not store them, but their entry stays in each member's log file. The purge that followed the erasure
//! may be over by then. So such an entry makes another purge due, and until that purge, no erasure counts as complete.

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::text::SealedTextChange;
use crate::command::CommandBatch;
use crate::command::footprint::SealedTextsInCommand;
use crate::sites::merge::{ErasableContent, SiteSharedRow};

impl ReplicatedState {
    /// Makes a purge due if a command carried texts that may be erased and were not stored. The journal had
    /// `earlier_changes` changes to texts before the command.
    pub(super) fn record_discarded_texts(
        &mut self,
        journal: &mut ApplyJournal,
        texts: SealedTextsInCommand<'_>,
        earlier_changes: usize,
        rejection: Option<&CommandRejection>,
    ) {
        // New data that hits a limit is not erased data, and its client must not keep erasures pending. A key that is
        // revoked along with an erasure may still have had a part or an answer in flight.
        let may_be_erased = rejection.is_none_or(|rejection| {
            matches!(texts, SealedTextsInCommand::Imported(_))
                || matches!(
                    rejection,
                    CommandRejection::UnknownContext(_)
                        | CommandRejection::UnknownItem(_)
                        | CommandRejection::UnknownTurn(_)
                        | CommandRejection::KeyRevoked(_)
                        | CommandRejection::UnknownKey(_)
                        | CommandRejection::Sites(_)
                )
        });
        let changes = journal.output.text_changes[earlier_changes..].iter();
        let stored = changes.filter(|change| matches!(change, SealedTextChange::Put(_)));
        if may_be_erased && stored.count() < self.count_texts_to_store(texts) {
            self.mark_discarded(journal);
        }
    }

    /// Makes a purge due if an ignored batch, such as a proposal that arrived twice, carried texts.
    pub(super) fn record_ignored_batch(
        &mut self,
        journal: &mut ApplyJournal,
        batch: &CommandBatch,
    ) {
        let mut command_texts = batch
            .commands
            .iter()
            .filter_map(|command| command.footprint().texts);
        if command_texts.any(|texts| self.count_texts_to_store(texts) > 0) {
            self.mark_discarded(journal);
            for (key, value) in self.bulk.finish_log_entry(journal.index) {
                journal.push_change(key, value);
            }
        }
    }

    /// Counts the texts in a command, and those of its audit text keys that the state does not have.
    fn count_texts_to_store(&self, texts: SealedTextsInCommand<'_>) -> usize {
        let is_counted = |erasable: &ErasableContent<'_>| match erasable {
            ErasableContent::Text(sealed) => !sealed.is_empty(),
            ErasableContent::Key(key) => !self.config.text_keys.contains_key(&key.id),
        };
        match texts {
            SealedTextsInCommand::New => 1,
            SealedTextsInCommand::Imported(count) => count,
            SealedTextsInCommand::Shipped(rows) => rows
                .iter()
                .filter_map(SiteSharedRow::erasable_content)
                .filter(is_counted)
                .count(),
            SealedTextsInCommand::Keys => 0,
        }
    }
}
