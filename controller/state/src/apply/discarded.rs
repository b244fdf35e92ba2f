//! Erased texts that enter the log again: from a tenant's backup, in a late shipment, or as a late answer.
//!
//! The state does not store them, but their entry stays in each member's log file. The purge that followed
//! the erasure may be over by then. So such an entry makes another one due, and until that, no erasure counts
//! as complete.

use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::text::TextChange;
use crate::command::{Batch, Command, Effect};
use crate::sites::merge::SharedRow;
use crate::{State, items, sites};

impl State {
    /// Follows a command that has texts. The step had `earlier` changes to texts before it.
    pub(super) fn note_discarded(
        &mut self,
        step: &mut Step,
        command: &Command,
        earlier: usize,
        rejection: Option<&Rejection>,
    ) {
        // New data that meets a limit is not erased data, and its client must not keep erasures pending.
        // A key that is revoked along with an erasure may still have had a part or an answer on its way.
        let command = unwrapped(command);
        let may_be_erased = rejection.is_none_or(|rejection| {
            is_import(command)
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
        if may_be_erased && stored.count() < self.texts_to_store(command) {
            self.mark_discarded(step);
        }
    }

    /// Follows a batch that had no effect, such as a proposal that arrived twice.
    pub(super) fn note_ignored(&mut self, step: &mut Step, batch: &Batch) {
        let mut commands = batch.commands.iter();
        if commands.any(|command| self.texts_to_store(unwrapped(command)) > 0) {
            self.mark_discarded(step);
            for (key, value) in self.bulk.finish(step.index) {
                step.push(key, value);
            }
        }
    }

    /// The texts in a command, and its keys of audited texts that the state does not have.
    fn texts_to_store(&self, command: &Command) -> usize {
        let counts = |row: &&SharedRow| match row {
            SharedRow::Exchange(_, sealed) | SharedRow::Part(_, sealed) => !sealed.is_empty(),
            SharedRow::Decision(decision) => decision
                .text_key()
                .is_some_and(|key| !self.config.text_keys.contains_key(&key.id)),
            _ => false,
        };
        match command {
            Command::AppendTurn { .. } | Command::Submit { .. } | Command::SubmitForUser { .. } => {
                1
            }
            Command::ImportExchanges(all) => all.len(),
            Command::Erasures(order) => order.text_count(),
            Command::Items(order) => order.text().iter().len(),
            Command::Objects(order) => order.text().iter().len(),
            Command::Sites(sites::Order::Merge(shipment)) => {
                shipment.rows.iter().filter(counts).count()
            }
            _ => 0,
        }
    }
}

/// A command without its caller and its record.
fn unwrapped(command: &Command) -> &Command {
    match command {
        Command::Authorized { command, .. }
        | Command::IfUnchanged { command, .. }
        | Command::Administer {
            effect: Effect::Change(command),
            ..
        } => unwrapped(command),
        _ => command,
    }
}

fn is_import(command: &Command) -> bool {
    matches!(
        command,
        Command::ImportExchanges(_)
            | Command::Erasures(_)
            | Command::Items(items::Order::Import(..))
    )
}
