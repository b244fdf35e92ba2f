//! Removes conversations and items when they are erased or expire, and keeps a tenant's backup from
//! bringing them back.
//!
//! It has no rows of its own: the records and the progress of its work are in `erasures`.

mod command;
mod describe;
mod expiry;
mod rounds;
mod sweep;
mod users;
mod wipes;

use std::collections::BTreeSet;

use izar_common::id::{ApiKeyId, ContextId, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::level;

use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::erasures::wipes::WipeScope;
use crate::erasures::{ErasureRecord, ErasureTarget};
use crate::items::ProjectItem;
use crate::{AuditEvent, ReplicatedState};
pub use command::ErasureCommand;

/// While a project is being erased, its newer conversations are counted one by one, up to this number.
const MAX_COUNTED_CONVERSATIONS: usize = 1_000;

impl ProjectItem {
    /// The erasure that removes it. It never expires, because an old backup can hold the item.
    fn erasure(&self, at_ms: u64) -> ErasureRecord {
        ErasureRecord {
            tenant: self.tenant.clone(),
            project: self.project.clone(),
            turn: Some(self.id.0),
            at_ms,
            expires_ms: u64::MAX,
        }
    }
}

impl ReplicatedState {
    /// How many conversations and unanswered background requests a project has.
    pub fn count_erasable(&self, tenant: &TenantId, project: &ProjectId) -> usize {
        if self.hidden_contexts_below(tenant, project).is_some() {
            return self
                .first_turns(tenant, project)
                .take(MAX_COUNTED_CONVERSATIONS)
                .count();
        }
        self.chain_count(tenant, project) + self.unanswered_backgrounds(tenant, project).count()
    }

    /// Erases a turn and all that follow from it, or with `None` all conversations of a project.
    pub(crate) fn erase(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turn: Option<TurnId>,
    ) -> Result<(), CommandRejection> {
        let owner = self.config.projects.get(project);
        let tenant = owner
            .ok_or_else(|| CommandRejection::UnknownProject(project.to_string()))?
            .tenant
            .clone();
        if turn.is_none() && self.shared_feature_level() >= level::FEATURE_LEVEL_3 {
            self.check_no_legal_hold(project)?;
            self.begin_wipe(journal, WipeScope::Conversations, &tenant, project);
            return Ok(());
        }
        let project_wide = ErasureRecord {
            tenant: tenant.clone(),
            project: project.clone(),
            turn: None,
            at_ms: journal.proposed_at.ms().max(
                self.project_erasure(&tenant, project)
                    .map_or(0, |last| last.at_ms + 1),
            ),
            expires_ms: u64::MAX,
        };

        let mut count = 0;
        let turns = match turn {
            // A client may repeat a request whose answer it lost.
            Some(turn) if self.has_erasure(project, turn) => return Ok(()),
            Some(turn)
                if self
                    .visible_chain_containing(project, turn)
                    .is_some_and(|chain| self.is_readable(&chain))
                    || self
                        .background_request(project, turn)
                        .is_some_and(|request| request.tenant == tenant) =>
            {
                vec![turn]
            }
            Some(turn) => return Err(self.missing_context_rejection(project, ContextId(turn))),
            None => {
                self.check_no_legal_hold(project)?;
                count += self.execute_erasure(journal, &project_wide);
                // The remaining contexts were begun by a clock that is ahead, or can still get an answer.
                self.first_turns(&tenant, project)
                    .chain(self.unfinished_first_turns(&tenant, project))
                    .collect()
            }
        };
        for turn in turns {
            let chain = self.chain_containing(project, turn).unwrap_or_default();
            let stored_expiries = chain.iter().map(|exchange| exchange.expires_ms);
            let background_expiry = self
                .background_request(project, turn)
                .map(|request| request.expires_ms);
            let expires_ms = stored_expiries
                .chain(background_expiry)
                .fold(self.new_expiry_ms(journal, &project_wide.tenant), u64::max);
            count += self.execute_erasure(
                journal,
                &ErasureRecord {
                    turn: Some(turn),
                    expires_ms,
                    ..project_wide.clone()
                },
            );
        }
        self.audit(
            journal,
            AuditEvent::Erased {
                project: project.clone(),
                turn,
                count,
            },
        );
        Ok(())
    }

    /// Erases an item, all that it owns, and the turns that used it.
    pub(crate) fn remove_item(
        &mut self,
        journal: &mut ApplyJournal,
        key: &ApiKeyId,
        project: &ProjectId,
        item: ItemId,
    ) -> Result<(), CommandRejection> {
        // A client may repeat a request whose answer it lost.
        if self.has_erasure(project, item.0) {
            return Ok(());
        }
        let found = self
            .item(project, item)
            .ok_or(CommandRejection::UnknownItem(item))?;
        let count = self.erase_with_earlier_versions(journal, &found);
        let event = AuditEvent::ItemRemoved {
            project: project.clone(),
            key: key.clone(),
            item,
            count,
        };
        self.audit(journal, event);
        Ok(())
    }

    /// Like `remove_item`, for a file whose lifetime has ended.
    fn expire_file(&mut self, journal: &mut ApplyJournal, file: &ProjectItem) {
        let count = self.erase_with_earlier_versions(journal, file);
        let event = AuditEvent::Erased {
            project: file.project.clone(),
            turn: Some(file.id.0),
            count,
        };
        self.audit(journal, event);
    }

    /// Erases an item and the documents that it has replaced. Without their successor, searches would find those again.
    /// From feature level 6 on, their files go too, unless something else needs them.
    fn erase_with_earlier_versions(
        &mut self,
        journal: &mut ApplyJournal,
        item: &ProjectItem,
    ) -> u64 {
        let documents = self.earlier_versions(item);
        let files = if self.level() >= level::FEATURE_LEVEL_6 {
            self.files_used_only_by(&documents)
        } else {
            Vec::new()
        };
        let mut count = 0;
        for erased in documents.iter().rev().chain(&files).chain([item]) {
            count += self.execute_erasure(journal, &erased.erasure(journal.proposed_at.ms()));
        }
        count
    }

    /// Repeats erasures that were made after the backup from which this state was restored.
    pub(crate) fn repeat_erasures(
        &mut self,
        journal: &mut ApplyJournal,
        erasures: &[ErasureRecord],
    ) {
        // The leader has repeated its list before it yielded, but a controller that starts later proposes it again.
        let skips_wipes = self.has_yielded_after_restore();
        for erasure in erasures {
            if skips_wipes && erasure.is_wipe() {
                continue;
            }
            self.merge_erasure(journal, erasure);
            journal.queue_for_partner(erasure);
        }
    }

    /// Carries out an erasure from the other site, or one stored next to a backup. The later times win.
    pub(crate) fn merge_erasure(&mut self, journal: &mut ApplyJournal, theirs: &ErasureRecord) {
        if theirs.is_wipe() {
            return self.merge_wipe(journal, theirs);
        }
        let merged = self.merged_erasure(theirs);
        let ErasureRecord { project, turn, .. } = merged.clone();
        if self.erasure(&merged.erasure_id()).as_ref() == Some(&merged) {
            return;
        }
        let mut count = self.execute_erasure(journal, &merged);
        if merged == *theirs {
            journal.unqueue_for_partner(theirs);
        }

        if let ErasureTarget::User(user) = merged.target() {
            count += self.erase_unanswered(journal, &merged, user);
        }
        if merged.target() == ErasureTarget::EarlierConversations {
            // First turns that are still running here would be stored later.
            let is_unstored = |first: &TurnId| {
                first.ms() < merged.at_ms
                    && self.visible_chain_containing(&project, *first).is_none()
            };
            let expires_ms = self.new_expiry_ms(journal, &merged.tenant);
            for first in self
                .unfinished_first_turns(&merged.tenant, &project)
                .filter(is_unstored)
                .collect::<Vec<_>>()
            {
                count += self.execute_erasure(
                    journal,
                    &ErasureRecord {
                        turn: Some(first),
                        expires_ms,
                        ..merged.clone()
                    },
                );
            }
        }
        self.audit(
            journal,
            AuditEvent::Erased {
                project,
                turn,
                count,
            },
        );
    }

    /// The first turns of a project's contexts in which a turn can still be answered.
    fn unfinished_first_turns(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> impl Iterator<Item = TurnId> {
        let running = self.turns().filter(move |turn| {
            !turn.is_finished()
                && turn.opening.project == *project
                && turn.opening.tenant == *tenant
        });
        running.filter_map(|turn| Some(turn.opening.admission_terms.link?.context.0))
    }

    /// Removes what an erasure covers, and remembers it. Returns the number of removed turns. If a
    /// sweep is left to remove more, it records their number when it ends.
    fn execute_erasure(&mut self, journal: &mut ApplyJournal, erasure: &ErasureRecord) -> u64 {
        let erasure = &self.merged_erasure(erasure);
        let project = &erasure.project;
        // An erasure that expires names a turn, so it covers one context at most.
        let is_swept = self.level() >= level::FEATURE_LEVEL_2 && erasure.expires_ms == u64::MAX;
        let first_turns = match erasure.turn {
            Some(turn) => vec![turn],
            None if is_swept => self
                .unanswered_backgrounds(&erasure.tenant, project)
                .filter(|turn| turn.ms() < erasure.at_ms)
                .collect(),
            None => self
                .first_turns(&erasure.tenant, project)
                .filter(|turn| match self.chain_containing(project, *turn) {
                    Some(chain) => erasure.covers_context_of(&chain[0]),
                    None => turn.ms() < erasure.at_ms,
                })
                .collect(),
        };
        let mut removed = BTreeSet::new();
        for first in &first_turns {
            removed.extend(self.remove_turns(journal, project, *first));
        }
        let count = removed.len() as u64;
        removed.extend(first_turns);
        let count = count + self.erase_background_requests(journal, project, &removed);

        self.record_erasure(journal, erasure);
        self.begin_cache_epoch(journal, &erasure.tenant);
        if erasure.target() == ErasureTarget::EarlierConversations {
            self.destroy_text_keys(journal, erasure);
            self.mark_interrupted_turns(journal, erasure);
            self.drop_erased_attachments(journal, project);
        }
        if is_swept {
            count + self.begin_sweep(journal, erasure)
        } else {
            count + self.erase_item(journal, erasure)
        }
    }

    /// Removes the items that an erasure names, if any, and erases the turns that have their passages.
    fn erase_item(&mut self, journal: &mut ApplyJournal, erasure: &ErasureRecord) -> u64 {
        let named = match erasure.target() {
            ErasureTarget::EarlierItems => self.erased_items(&erasure.project),
            _ => erasure.turn.map(ItemId).into_iter().collect(),
        };
        let removed: BTreeSet<_> = named
            .into_iter()
            .flat_map(|id| self.drop_with_owned(journal, &erasure.project, id))
            .collect();
        if removed.is_empty() {
            return 0;
        }
        let project = &erasure.project;
        let contexts: BTreeSet<_> = removed
            .iter()
            .flat_map(|id| self.contexts_citing(project, *id, 0))
            .collect();
        let exchanges = contexts.iter().flat_map(|id| self.chain(project, *id));
        let citing =
            exchanges.filter(|exchange| exchange.sources.iter().any(|id| removed.contains(id)));
        let mut count = removed.len() as u64;
        for turn in citing
            .map(|exchange| Some(exchange.turn))
            .collect::<Vec<_>>()
        {
            count += self.execute_erasure(
                journal,
                &ErasureRecord {
                    turn,
                    ..erasure.clone()
                },
            );
        }
        count
    }

    /// The roots of all that a project has stored: the first turns of its contexts, and its unanswered background
    /// requests.
    fn first_turns(&self, tenant: &TenantId, project: &ProjectId) -> impl Iterator<Item = TurnId> {
        let hidden = self.hidden_contexts_below(tenant, project);
        self.candidate_chains(project, 1, hidden.unwrap_or(0))
            .filter_map(|chain| self.visible_chain(chain))
            .filter_map(move |chain| (chain[0].tenant == *tenant).then_some(chain[0].turn))
            .chain(self.unanswered_backgrounds(tenant, project))
    }

    /// The background requests of a project that have no answer.
    fn unanswered_backgrounds(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> impl Iterator<Item = TurnId> {
        let requests = self.background_requests.of_project(project);
        requests.filter_map(move |request| (request.tenant == *tenant).then_some(request.turn))
    }
}
