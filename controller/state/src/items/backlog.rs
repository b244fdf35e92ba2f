//! The work queue of documents and tuning jobs: those that have neither a result nor a failure, by tenant and age.

use izar_common::id::{ItemId, ProjectId, SiteId, TenantId};
use izar_tables::{EncodedTableKey, SecondaryIndexKind, TableEntry};

use super::index::item_id;
use super::{ItemKind, ItemKindDiscriminant, ProjectItem};
use crate::ReplicatedState;
use crate::partner::leaves::SiteAdmission;

/// How many hidden items one read of a backlog skips. Work behind more of them waits until they are dropped.
const MAX_SKIPPED_HIDDEN_ITEMS: usize = 100;

/// What the key of a backlog entry says.
struct ItemBacklogKey {
    tenant: TenantId,
    site: SiteId,
    id: ItemId,
    project: ProjectId,
}

impl ReplicatedState {
    /// The result of a document or a job, or else its failure.
    pub fn result_or_failure(&self, item: &ProjectItem) -> Option<ProjectItem> {
        [
            ItemKindDiscriminant::Passages,
            ItemKindDiscriminant::Adapter,
            ItemKindDiscriminant::Failure,
        ]
        .into_iter()
        .find_map(|category| self.children(&item.project, item.id, category).next())
    }

    /// The tenants that have unfinished documents, or jobs.
    pub fn tenants_with_backlog(&self, category: ItemKindDiscriminant) -> Vec<TenantId> {
        self.distinct_field_values(
            &backlog_prefix(category),
            |entry| parse_backlog_key(entry).tenant,
            |key, tenant| key.name(tenant.as_str()),
        )
    }

    /// A tenant's oldest documents, or jobs, that this site has to work on.
    pub fn backlog(
        &self,
        category: ItemKindDiscriminant,
        tenant: &TenantId,
        limit: usize,
    ) -> Vec<ProjectItem> {
        // This work is interrupted before a hand-over, so that all it has stored is sent.
        if self.site_admission() == SiteAdmission::Closed {
            return Vec::new();
        }
        let tenant_prefix = backlog_prefix(category).name(tenant.as_str());
        let sites = self.distinct_field_values(
            &tenant_prefix,
            |entry| parse_backlog_key(entry).site,
            |key, site| key.name(site.as_str()),
        );
        let entry_limit = if self.has_pending_erasures() {
            limit.saturating_add(MAX_SKIPPED_HIDDEN_ITEMS)
        } else {
            usize::MAX
        };
        let mut oldest = Vec::new();
        for site in sites.iter().filter(|site| self.does_work_of(site)) {
            let entries = self
                .bulk
                .entries(tenant_prefix.clone().name(site.as_str()).prefix_range());
            let items = entries.take(entry_limit).filter_map(|entry| {
                let fields = parse_backlog_key(&entry);
                self.item(&fields.project, fields.id)
            });
            oldest.extend(items.take(limit));
        }
        oldest.sort_unstable_by_key(|item| item.id);
        oldest.truncate(limit);
        oldest
    }

    /// Whether this site does the work that was submitted at `site`.
    pub(super) fn does_work_of(&self, site: &SiteId) -> bool {
        if matches!(
            self.site_admission(),
            SiteAdmission::Away | SiteAdmission::Retired
        ) {
            return false;
        }
        self.partner().is_none_or(|partner| partner.site != *site) || self.is_partner_lost()
    }

    pub(super) fn is_in_backlog(&self, project: &ProjectId, id: ItemId) -> bool {
        self.complete_item(project, id)
            .is_some_and(|item| self.bulk.has(&backlog_key(&item)))
    }

    pub(super) fn index_in_backlog(&mut self, item: &ProjectItem) {
        if matches!(item.kind, ItemKind::Document | ItemKind::Job) {
            let is_unfinished = self.is_item_complete(&item.project, item.id)
                && self.result_or_failure(item).is_none();
            self.bulk.set_presence(backlog_key(item), is_unfinished);
        } else if item.kind.completes_parent()
            && let Some(parent) = item.owners.last()
            && let Some(parent) = self.complete_item(&item.project, *parent)
            && !parent.kind.completes_parent()
        {
            self.index_in_backlog(&parent);
        }
    }
}

fn backlog_prefix(category: ItemKindDiscriminant) -> EncodedTableKey {
    SecondaryIndexKind::Backlog.key().bytes(&[category as u8])
}

fn backlog_key(item: &ProjectItem) -> EncodedTableKey {
    backlog_prefix(item.kind.category())
        .name(item.tenant.as_str())
        .name(item.site.as_str())
        .id(item.id.0.0)
        .name(item.project.as_str())
}

fn parse_backlog_key(entry: &TableEntry) -> ItemBacklogKey {
    let mut fields = entry.fields();
    let _category = fields.byte();
    ItemBacklogKey {
        tenant: fields.name(),
        site: fields.name(),
        id: item_id(fields.id()),
        project: fields.name(),
    }
}
